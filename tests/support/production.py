"""Follows the manual's procedures on the systemd deployment of `docs/deployment.md`.

Each machine is a set of namespaces with its own address, /etc, /opt and /var/lib, and no link to
the real network. `machine_commands/` stands in for ssh, rsync and systemctl. Every command must
succeed at its first attempt, unless it follows `<!-- tried: soon -->`. Two remarks are special:

- `production` follows the deployment's steps, and writes a key that must survive the procedure.
- `lose n2 n3` destroys machines with their disks, and prepares empty ones under the same names.
"""

import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.support.console_blocks import Command, matches
from tests.support.containers import Host, Namespace, require_tools
from tests.support.documented_procedures import COMMAND_SECONDS_MAX, Act, Reader, Step, steps_of
from tests.support.processes import ROOT

PRODUCTION = Act(("production",))
DATA_SURVIVED = Command("shardkv get canary", ("alive",))

_SUBNET = "10.0.0"
_ADDRESSES = {f"n{number}": f"{_SUBNET}.1{number}" for number in range(1, 6)}
_PATH = "/opt/shardkv/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_PYTHON = Path(sys.base_prefix).resolve()
_KEPT = _PYTHON.relative_to("/") if _PYTHON.is_relative_to("/opt") else "opt/unused"
"""Where the interpreter stays visible if it is installed in `/opt`, which each machine replaces."""
_MOUNTS = f"""set -e
mkdir -p {_KEPT} && mount --bind {_PYTHON} {_KEPT}
mount --bind {ROOT} opt/clone
mount --bind {sys.prefix} opt/venv
mount --rbind opt /opt
mount --bind lib /var/lib
mount --bind etc /etc
echo mounted
cat || true  # While it waits, the shell reaps orphans as an init process does.
"""


class Machine:
    """A process that holds a machine's namespaces until its standard input is closed."""

    def __init__(self, host: Host, network: Namespace, *unshare_options: str) -> None:
        self.disk = Path(tempfile.mkdtemp(dir=host.directory))
        shutil.copytree(host.directory / "etc", self.disk / "etc")
        shutil.copytree(ROOT / "tests/support/machine_commands", self.disk / "opt/shardkv/bin")
        for name in ("lib", "opt/clone", "opt/venv", "etc/ssl"):
            (self.disk / name).mkdir()
        shutil.copy("/etc/ssl/openssl.cnf", self.disk / "etc/ssl")
        self.holder = subprocess.Popen(
            [*network.enter, "unshare", "--mount", *unshare_options, "sh", "-c", _MOUNTS],
            cwd=self.disk,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self.holder.stdout is not None
        assert self.holder.stdout.readline() == b"mounted\n"

    def power_off(self) -> None:
        """End the holder, which kills every process in its PID namespace, and show the log."""
        self.holder.communicate()
        journal = self.disk / "lib/journal"
        if journal.exists():
            sys.stderr.write(journal.read_text()[-3000:] + "\n")


class Workstation(Reader):
    """An operator's shell, with five machines that can run nodes."""

    def __init__(self, directory: Path) -> None:
        require_tools("groupadd")
        super().__init__(directory)
        (directory / "machines").mkdir()
        self._host = Host(directory / "machines", _SUBNET)
        self._host.publish({f"{name}.example.org": ip for name, ip in _ADDRESSES.items()})
        self._networks = {name: self._host.attach(ip) for name, ip in _ADDRESSES.items()}
        self._machines = {"workstation": Machine(self._host, self._host.namespace)}

    def follow(self, step: Step) -> None:
        match step:
            case Act(("production",)):
                self._deploy()
            case Act(("lose", *names)):
                for name in names:
                    self._machines.pop(name).power_off()
                    self._prepare(name)
            case Act(("goes", "on")):
                pass
            case _:
                super().follow(step)

    def _deploy(self) -> None:
        section = (ROOT / "docs/deployment.md").read_text().split("\n## systemd\n")[1]
        steps = list(steps_of(section.split("\n## ")[0]))
        first_command = [isinstance(step, Command) for step in steps].index(True)
        for step in steps[:first_command]:
            self.follow(step)
        for name in _ADDRESSES:
            self._prepare(name)
        for step in steps[first_command:]:
            self.follow(step)
        self.run("shardkv put canary alive")

    def _prepare(self, name: str) -> None:
        machine = Machine(self._host, self._networks[name], "--pid", "--fork", "--mount-proc")
        self._machines[name] = machine
        (self._host.directory / f"{name}.pid").write_text(str(machine.holder.pid))
        self.run(f"grep -v 'pip install' prepare.sh | ssh {name} 'cd /opt/clone && sh -e'", ())

    def exchanged(self, text: str) -> str:
        return text.replace("$PWD", str(self.directory))

    def start(self, line: str) -> subprocess.Popen[bytes]:
        """Start one command in the background."""
        return self._spawn(f"exec {line}", None)

    def _spawn(self, line: str, output: int | None) -> subprocess.Popen[bytes]:
        target = self._machines["workstation"].holder.pid
        enter = ["nsenter", f"--target={target}", "--net", "--mount"]
        variables = {
            "PATH": _PATH,
            "HOME": str(self.directory),
            "MACHINES": str(self._host.directory),
            "COLUMNS": "160",
        }
        process = subprocess.Popen(
            [*enter, "sh", "-ec", f"cd; {line}"],
            env=variables | self.exported,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            process_group=0,
        )
        self.background.append(process)
        return process

    def run(self, line: str, prints: tuple[str, ...] = ("...",)) -> None:
        deadline = time.monotonic() + COMMAND_SECONDS_MAX
        while True:
            process = self._spawn(line, subprocess.PIPE)
            output = process.communicate(timeout=COMMAND_SECONDS_MAX)[0].decode()
            sys.stdout.write(f"$ {line}\n{output}")
            if process.returncode == 0 and matches(prints, output.splitlines()):
                return
            assert self.patient and time.monotonic() < deadline, (
                f"`{line}` exited with status {process.returncode}, and the page says {prints}"
            )
            time.sleep(0.5)

    def close(self) -> None:
        super().close()
        for machine in self._machines.values():
            machine.power_off()
        self._host.close()
