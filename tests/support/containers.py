"""Run processes as containers would, in network and mount namespaces that the test creates.

The namespaces have no names and no link to the machine's network. Each is held by a child process,
so nothing is left behind when the test is killed. Needs root.
"""

import ctypes
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from shardkv.common.version import __version__
from tests.support.processes import ROOT

TOOLS = ("ip", "unshare", "nsenter", "setpriv", "mount", "openssl", "tar", "getent")
IMAGE = f"shardkv:{__version__}"
DATA = "/var/lib/shardkv"
COMMAND_SECONDS = 400
_CLONE_NEWNET = 0x40000000


def require_tools(*more: str | Path) -> None:
    """Skip unless the tests run as root. For root, a missing tool is a failure."""
    if os.geteuid() != 0:
        pytest.skip("only root may create network namespaces")
    if missing := [str(tool) for tool in (*TOOLS, *more) if shutil.which(tool) is None]:
        pytest.fail(f"not installed: {', '.join(missing)}; see .ci/deploy and .ci/run")


def image_environment() -> dict[str, str]:
    """Return the variables that the Dockerfile sets, except PATH."""
    text = (ROOT / "deploy" / "Dockerfile").read_text().replace("\\\n", "")
    (line,) = (line for line in text.splitlines() if line.startswith("ENV "))
    return dict(word.split("=", 1) for word in line.split()[1:] if not word.startswith("PATH="))


class Namespace:
    """A network namespace. A new one has only a loopback interface."""

    def __init__(self) -> None:
        self._holder = subprocess.Popen(
            ["unshare", "--net", "sh", "-c", "ip link set lo up && echo up && exec cat"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._holder.stdout is not None
        assert self._holder.stdout.readline() == b"up\n", "cannot create a network namespace"
        self.pid = self._holder.pid
        self.enter = ["nsenter", f"--net=/proc/{self.pid}/ns/net"]

    def ip(self, *commands: str) -> None:
        text = "\n".join(commands)
        subprocess.run([*self.enter, "ip", "-batch", "-"], input=text, text=True, check=True)

    def socket(self) -> socket.socket:
        """Return a TCP socket that belongs to this namespace."""

        def create() -> socket.socket:
            with Path(f"/proc/{self.pid}/ns/net").open() as file:
                assert ctypes.CDLL(None).setns(file.fileno(), _CLONE_NEWNET) == 0
            return socket.socket()

        with ThreadPoolExecutor(1) as thread:  # setns moves only the calling thread
            return thread.submit(create).result()

    def close(self) -> None:
        if self._holder.returncode is None:
            self._holder.communicate()


class Host:
    """A machine with a bridge, images and DNS records, on which containers run.

    Args:
        subnet: The first three numbers of the bridge's addresses.
    """

    def __init__(self, directory: Path, subnet: str) -> None:
        self.directory, self.subnet = directory, subnet
        self.namespace = Namespace()
        self.namespace.ip(
            "link add br0 type bridge", f"addr add {subnet}.1/24 dev br0", "link set br0 up"
        )
        self._namespaces = [self.namespace]
        self._processes: list[subprocess.Popen[bytes]] = []
        self._etc = directory / "etc"
        self._etc.mkdir()
        (directory / "lib" / "shardkv").mkdir(parents=True)
        (self._etc / "nsswitch.conf").write_text("hosts: files\n")
        (self._etc / "resolv.conf").write_text("nameserver 127.0.0.1\n")
        for name in ("passwd", "group", "ld.so.cache"):
            with suppress(FileNotFoundError):
                shutil.copy(Path("/etc", name), self._etc)
        self.publish({})
        self._images: dict[str, Path] = {}
        self.add_image(IMAGE, (sys.executable, "-m", "shardkv"), ROOT)

    def add_image(self, name: str, program: Sequence[str], sources: Path) -> None:
        """Define an image in which `shardkv` runs `program`."""
        # Containers cannot write bytecode, and would compile every module at every start.
        packages = [sources / one for one in ("raft", "labrpc", "shardctrler", "shardkv")]
        subprocess.run([sys.executable, "-m", "compileall", "-q", *packages], check=True)
        directory = self._images[name] = self.directory / f"image-{len(self._images)}"
        directory.mkdir()
        script = f'#!/bin/sh\nPYTHONPATH={sources} exec {shlex.join(program)} "$@"\n'
        (directory / "shardkv").write_text(script)
        (directory / "shardkv").chmod(0o755)

    def publish(self, records: Mapping[str, str]) -> None:
        """Replace the DNS records, which map host names to IP addresses."""
        lines = ["127.0.0.1 localhost\n", *(f"{ip} {name}\n" for name, ip in records.items())]
        (self._etc / "hosts.new").write_text("".join(lines))
        (self._etc / "hosts.new").replace(self._etc / "hosts")

    def attach(self, ip: str | None) -> Namespace:
        """Create a namespace with this address on the bridge, or an isolated one."""
        namespace = Namespace()
        self._namespaces.append(namespace)
        if ip is not None:
            link = f"veth{len(self._namespaces)}"
            self.namespace.ip(
                f"link add {link} type veth peer name eth0 netns {namespace.pid}",
                f"link set {link} master br0 up",
            )
            # The MAC address follows the IP address, so ARP caches stay valid when it is reused.
            mac = "02:00:" + socket.inet_aton(ip).hex(":")
            namespace.ip(f"link set eth0 address {mac} up", f"addr add {ip}/24 dev eth0")
        return namespace

    def start(
        self,
        namespace: Namespace,
        command: Sequence[str],
        *,
        image: str = IMAGE,
        environment: Mapping[str, str],
        mounts: Mapping[str, Path],
        **streams: Any,
    ) -> subprocess.Popen[bytes]:
        """Start a container, with a read-only root and no capabilities.

        Args:
            mounts: Maps paths below /var/lib or /etc to the files or directories mounted there.
        """
        binds = {"/etc": self._etc, "/var/lib": self.directory / "lib", **mounts}
        for target, source in mounts.items():
            if target.startswith("/var/lib/"):
                (self.directory / target.removeprefix("/var/")).mkdir(exist_ok=True)
            else:
                point = self._etc / Path(target).relative_to("/etc")
                (point if source.is_dir() else point.parent).mkdir(parents=True, exist_ok=True)
                point.touch()
        script = " && ".join(
            [
                *(shlex.join(["mount", "-n", "--bind", str(s), t]) for t, s in binds.items()),
                "mount -n -o remount,bind,ro /",
                f"cd {DATA}",
                'exec setpriv --inh-caps=-all --bounding-set=-all --pdeathsig KILL "$@"',
            ]
        )
        path = f"{self._images[image]}:{os.environ['PATH']}"
        process = subprocess.Popen(
            [*namespace.enter, "unshare", "--mount", "sh", "-c", script, "sh", *command],
            env={"PATH": path, **image_environment(), **environment},
            start_new_session=True,
            **{"stdin": subprocess.DEVNULL, **streams},
        )
        self._processes.append(process)
        return process

    def run(
        self, namespace: Namespace, command: Sequence[str], *, stdin: bytes = b"", **container: Any
    ) -> subprocess.CompletedProcess[bytes]:
        """Run a container to its end. Takes the arguments of `start`."""
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        process = self.start(namespace, command, **container, **pipes)
        out, err = process.communicate(stdin, timeout=COMMAND_SECONDS)
        assert b"Traceback" not in err, err.decode()
        return subprocess.CompletedProcess(command, process.returncode, out, err)

    def close(self) -> None:
        """Stop everything, and print the end of each log for pytest to show after a failure."""
        for process in self._processes:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
            with process:
                pass
        for namespace in self._namespaces:
            namespace.close()
        for log in sorted(self.directory.glob("*.log")):
            tail = [line[:300] for line in log.read_text().splitlines()[-30:]]
            print(f"--- {log.name}", *tail, sep="\n")


def succeeded(done: subprocess.CompletedProcess[bytes]) -> bytes:
    """Return the output of a command that must have exited with status 0."""
    assert done.returncode == 0, (done.args, done.stdout.decode(), done.stderr.decode())
    return done.stdout
