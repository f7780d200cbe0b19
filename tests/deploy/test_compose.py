"""Tests for the Compose services, run as processes with their networks and published ports."""

import json
import re
import select
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from tests.support.containers import DATA, Host, Namespace, require_tools, succeeded
from tests.support.processes import ROOT, run_program, wait_for
from tests.support.restore_commands import packed, unpacking

pytestmark = [pytest.mark.long, pytest.mark.retryable, pytest.mark.timeout(600)]

COMPOSE = ROOT / "deploy" / "compose"
NODES = ("kv-0", "kv-1", "kv-2")


class Project:
    """One Compose file.

    Args:
        user: The namespace of programs on the user's machine, where the ports are published.
    """

    def __init__(self, host: Host, file: str, user: Namespace) -> None:
        self._host, self._user = host, user
        self._services = YAML(typ="safe").load(COMPOSE / file)["services"]
        self.config = host.directory / "config.yaml"
        self.config.write_text("ballast_bytes: 0\nfree_percent_min: 0\n")
        self._namespaces: dict[str, Namespace] = {}
        self._nodes: list[subprocess.Popen[bytes]] = []
        self._routes: dict[socket.socket, tuple[str, int]] = {}
        for name, service in self._services.items():
            if "network_mode" not in service:
                self._attach(name, service)
        self._stop = threading.Event()
        self._proxy = threading.Thread(target=self._forward)
        self._proxy.start()

    def _attach(self, name: str, service: dict[str, Any]) -> None:
        network = service.get("networks", {}).get("shardkv", {})
        ip = network.get("ipv4_address", f"{self._host.subnet}.2")
        self._namespaces[name] = self._host.attach(ip)
        for published in service.get("ports", ()):
            address, outer, inner = published.split(":")
            listener = self._user.socket()
            listener.bind((address, int(outer)))
            listener.listen()
            self._routes[listener] = (ip, int(inner))

    def _forward(self) -> None:
        """Relay connections from the published ports, as Docker's proxy does."""
        peers: dict[socket.socket, socket.socket] = {}
        while not self._stop.is_set():
            for ready in select.select([*self._routes, *peers], [], [], 0.1)[0]:
                if ready in self._routes:
                    outer, inner = ready.accept()[0], self._host.namespace.socket()
                    peers |= {outer: inner, inner: outer}
                    inner.connect_ex(self._routes[ready])  # a failure shows at the next recv
                elif ready in peers:
                    with suppress(OSError):
                        if data := ready.recv(65536):
                            peers[ready].sendall(data)
                            continue
                    peers.pop(peers[ready]).close()
                    peers.pop(ready).close()
        for one in (*self._routes, *peers):
            one.close()

    def _container(self, name: str) -> tuple[Namespace, dict[str, Any]]:
        service = self._services[name]
        volume = self._host.directory / "volumes" / name
        volume.mkdir(parents=True, exist_ok=True)
        owner = service.get("network_mode", name).removeprefix("service:")
        return self._namespaces[owner], {
            "image": service["image"],
            "environment": service["environment"],
            "mounts": {DATA: volume, service["volumes"][1].split(":")[1]: self.config},
        }

    def run(self, name: str, *command: str, stdin: bytes = b"") -> bytes:
        namespace, given = self._container(name)
        return succeeded(self._host.run(namespace, command, stdin=stdin, **given))

    def up(self) -> None:
        """Start the nodes, and wait for the image's health check."""
        for name in NODES:
            namespace, given = self._container(name)
            with (self._host.directory / f"{name}.log").open("ab") as log:
                streams = {"stdout": log, "stderr": log}
                self._nodes.append(
                    self._host.start(namespace, ["shardkv", "auto"], **given, **streams)
                )
        for name in NODES:
            wait_for(lambda name=name: self._is_healthy(name), f"{name} is healthy", 120, pause=0.5)

    def _is_healthy(self, name: str) -> bool:
        namespace, given = self._container(name)
        return self._host.run(namespace, ["shardkv", "probe", "ready"], **given).returncode == 0

    def down(self) -> None:
        for node in self._nodes:
            node.terminate()
        while self._nodes:
            assert self._nodes.pop().wait(60) == 0

    def run_readme_example(self) -> bytes:
        """Run the README's example for a cluster on the user's machine."""
        blocks = re.findall(r"(?s)```python\n(.*?)```", (ROOT / "README.md").read_text())
        [example] = [block for block in blocks if "shardkv.connect(" in block]
        given = {"environment": {"PYTHONPATH": str(ROOT)}, "mounts": {}}
        return succeeded(self._host.run(self._user, [sys.executable, "-c", example], **given))

    def close(self) -> None:
        self._stop.set()
        self._proxy.join()


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    require_tools()
    with closing(Host(tmp_path, "10.74.74")) as host:
        yield host


def test_the_readme_example_works_on_a_host_without_a_route_to_containers(host: Host) -> None:
    with closing(Project(host, "compose.desktop.yaml", host.attach(None))) as project:
        project.up()

        assert project.run_readme_example() == b"b'Ada'\n"


def test_what_the_readme_example_wrote_is_restored_into_new_volumes(
    host: Host, tmp_path: Path
) -> None:
    with closing(Project(host, "compose.3.yaml", host.namespace)) as project:
        project.config.write_text(
            "ballast_bytes: 0\nfree_percent_min: 0\nkeep_writes: [cart/]\nheal: false\n"
        )
        project.up()
        assert project.run_readme_example() == b"b'Ada'\n"
        project.run("kv-0", "shardkv", "backup", "backup-1")
        project.down()
        backup = (tmp_path / "volumes").rename(tmp_path / "lost") / "kv-0" / "backup-1"
        project.config.write_text("ballast_bytes: 0\nfree_percent_min: 0\n")

        done = run_program("restore", str(backup), "--data", str(tmp_path / "new"), seconds=120)
        assert done.status == 0, done
        for name in NODES:
            project.run(name, *unpacking(name), stdin=packed(tmp_path / "new", name))
        project.up()

        log = tmp_path / "kv-0.log"
        wait_for(lambda: "the restore is complete" in log.read_text(), "the restore", 120)
        assert project.run("kv-1", "shardkv", "ctl", "wait") == b"every group is healthy\n"
        assert project.run("kv-1", "shardkv", "get", "visits").strip() == b"1"
        recorded = project.run("kv-2", "shardkv", "backup", "backup-2", "--json")
        settings = json.loads(recorded)["settings"]
        assert (settings["heal"], settings["keep_writes"]) == (["false"], ["cart/"])
