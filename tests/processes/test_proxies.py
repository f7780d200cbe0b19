"""Tests clusters behind real nginx and HAProxy, with the configurations in the manual."""

import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

import shardkv
from labrpc.limits import MIB
from tests.support.platforms import needs_linux
from tests.support.ports import free_base_port
from tests.support.processes import PROGRAM, ROOT, environment, listens, run_program, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(240), needs_linux("several loopback addresses")]

NODES = (1, 2, 3)
MANUAL = (ROOT / "docs/deployment.md").read_text().split("\n## Proxies\n")[1].split("\n## ")[0]


class Deployment:
    """Three nodes that advertise a proxy on 127.0.0.1, and listen on other loopback addresses."""

    def __init__(self, proxy: str, directory: Path, stack: ExitStack) -> None:
        self._kind, self.directory, self._stack = proxy, directory, stack
        base = free_base_port(len(NODES))
        self._ports = {number: base + 10 * (number - 1) for number in NODES}
        self._hosts = dict.fromkeys(NODES, "127.0.0.2")
        self.endpoints = [f"127.0.0.1:{port}" for port in self._ports.values()]
        self.nodes: dict[int, subprocess.Popen[bytes]] = {}
        self._config = directory / "proxy.conf"
        self._write_config()
        flags = ["-e", "stderr", "-p", str(directory), "-c"] if proxy == "nginx" else ["-W", "-f"]
        self._proxy = subprocess.Popen([proxy, *flags, self._config], start_new_session=True)
        stack.enter_context(self._proxy)
        stack.callback(os.killpg, self._proxy.pid, signal.SIGKILL)
        wait_for(lambda: all(map(listens, self.endpoints)), f"{proxy} listening")

    def _write_config(self) -> None:
        (example,) = re.findall(rf"```{self._kind}\n(.*?)```", MANUAL, re.DOTALL)
        text = "".join(
            example.replace("7400", str(port + offset))
            .replace("10.0.1.1", "127.0.0.1")
            .replace("10.0.2.1", self._hosts[number])
            for number, port in self._ports.items()
            for offset in (0, 1)
        )
        if self._kind == "nginx":
            kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
            paths = "".join(f"{kind}_temp_path {kind};" for kind in kinds)
            text = (
                f"{'user root;' if os.geteuid() == 0 else ''} daemon off; pid nginx.pid;"
                f"error_log stderr; events {{}} http {{ access_log off; {paths} {text} }}"
            )
        else:
            text = f"global\n nbthread 1\n maxconn 200\n{text}"
        self._config.write_text(text)

    def start(self, number: int, program: Sequence[str] = PROGRAM) -> None:
        settings = dict(re.findall(r"`(SHARDKV_\w+)=(\S+)`", MANUAL)) | {
            "SHARDKV_NODE": f"n{number}",
            "SHARDKV_CLIENT": self.endpoints[number - 1],
            "SHARDKV_LISTEN_HOST": self._hosts[number],
            "SHARDKV_SEEDS": ",".join(self.endpoints),
            "SHARDKV_BALLAST_BYTES": "65536",
        }
        command = [*program, "auto", "--data", str(self._data(number))]
        node = self.nodes[number] = subprocess.Popen(command, env=environment(**settings))
        self._stack.enter_context(node)
        self._stack.callback(node.kill)

    def start_all(self, program_of_last: Sequence[str] = PROGRAM) -> None:
        for number, program in zip(NODES, (PROGRAM, PROGRAM, program_of_last), strict=True):
            self.start(number, program)
        wait_for(self.is_healthy, "three healthy nodes", 60, pause=1)

    def kill(self, number: int) -> None:
        self.nodes[number].kill()
        self.nodes[number].wait()

    def move(self, number: int) -> None:
        """Freeze a node with its connections open, and give its data to a new address."""
        self.nodes[number].send_signal(signal.SIGSTOP)
        os.waitpid(self.nodes[number].pid, os.WUNTRACED)
        before = self._data(number)
        self._hosts[number] = "127.0.0.3"
        shutil.copytree(before, self._data(number))
        self._write_config()
        self._proxy.send_signal(signal.SIGHUP if self._kind == "nginx" else signal.SIGUSR2)

    def is_healthy(self) -> bool:
        status = run_program("status", "--json", SHARDKV_ENDPOINTS=",".join(self.endpoints))
        return status.status == 0 and len(json.loads(status.out)["nodes"]) == len(NODES)

    def lost_channels(self) -> int:
        logs = [(self._data(number) / "node.log").read_text() for number in NODES]
        return len(re.findall("lost the channel|stopped responding", "".join(logs)))

    def _data(self, number: int) -> Path:
        return self.directory / f"n{number}-{self._hosts[number]}"


@pytest.fixture(params=["nginx", "haproxy"])
def deployment(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Deployment]:
    with ExitStack() as stack:
        yield Deployment(request.param, tmp_path, stack)


def test_large_values_pass_and_a_restarted_node_catches_up(deployment: Deployment) -> None:
    deployment.start_all()
    values = {f"key{number}": Random(number).randbytes(MIB) for number in range(24)}
    with shardkv.connect(deployment.endpoints, timeout=30) as kv:
        lost = deployment.lost_channels()
        for key, value in values.items():
            kv.put(key, value)
        assert deployment.lost_channels() == lost
        deployment.kill(3)
        kv.put("missed", values["key0"])
        assert wait_for(lambda: deployment.lost_channels() > lost, "a report of the lost node")
        deployment.start(3)
        deployment.kill(1)  # Every quorum now includes the restarted node.
        assert kv.get("missed") == values["key0"]
        assert [key for key, value in values.items() if kv.get(key) != value] == []


def test_idle_streams_stay_open(deployment: Deployment) -> None:
    deployment.start_all()
    with shardkv.connect(deployment.endpoints) as kv:
        kv.put("key", b"value")
        lost = deployment.lost_channels()
        time.sleep(65)  # nginx's default timeouts are 60 s.
        assert deployment.lost_channels() == lost
        assert kv.get("key") == b"value"


@pytest.mark.timing
def test_streams_to_a_vanished_node_are_replaced(deployment: Deployment) -> None:
    deployment.start_all()
    with shardkv.connect(deployment.endpoints, timeout=45) as kv:
        kv.put("key", b"before")
        deployment.move(3)
        kv.put("key", b"meanwhile")
        deployment.start(3)
        deployment.kill(2)  # Every quorum now needs the stream from n1 to n3.
        kv.append("key", b", after")
        assert kv.get("key") == b"meanwhile, after"
