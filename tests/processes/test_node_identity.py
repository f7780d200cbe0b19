"""Tests for nodes whose certificates are each valid only for that node's address.

No node is registered at bootstrap, and no node can register while most nodes have addresses that
the others do not know yet.
"""

import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from shardkv.settings.tls import TlsFiles
from tests.support.certs import Authority, variables
from tests.support.platforms import needs_linux
from tests.support.processes import ROOT, environment, free_base_port, run_program, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(280), needs_linux("several loopback addresses")]


class Hosts:
    """Nodes that each have their own loopback address, starting at 127.0.0.2."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.ca = Authority(directory / "ca")
        self.client = variables(self.ca.sign("client", ("someone",)))
        self.port = free_base_port(1)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def at(self, *hosts: int) -> str:
        """Return the client addresses of the nodes on these hosts."""
        return ",".join(f"127.0.0.{host}:{self.port}" for host in hosts)

    def start(
        self, node: str, host: int, seeds: str, files: TlsFiles | None = None, **more: str
    ) -> None:
        files = files or self.ca.sign(f"{node}-{host}", (f"IP:127.0.0.{host}",))
        given = {
            "SHARDKV_NODE": node,
            "SHARDKV_CLIENT": self.at(host),
            "SHARDKV_SEEDS": seeds,
            "SHARDKV_SHARDS": "8",
            "SHARDKV_BALLAST_BYTES": "65536",
            **variables(files),
            **more,
        }
        self.processes[node] = subprocess.Popen(
            [
                sys.executable,
                "-m",
                "shardkv",
                "auto",
                "--data",
                self.directory / node,
                "--groups=1",
            ],
            stdin=subprocess.DEVNULL,
            cwd=ROOT,
            env=environment(**given),
        )

    def stop(self) -> None:
        for process in self.processes.values():
            process.send_signal(signal.SIGTERM)
        for process in self.processes.values():
            process.wait(20)

    def says(self, endpoints: str, *words: str) -> str | None:
        """Return a command's output, or None if it failed."""
        done = run_program(*words, SHARDKV_ENDPOINTS=endpoints, **self.client)
        return done.out.decode() if done.status == 0 else None

    def log(self, node: str) -> str:
        path = self.directory / node / "node.log"
        return path.read_text() if path.exists() else ""


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    made = Hosts(tmp_path)
    try:
        yield made
    except BaseException:
        for node in made.processes:
            print(f"--- {node}", *made.log(node).splitlines()[-30:], sep="\n")
        raise
    finally:
        for process in made.processes.values():
            process.kill()
            process.wait()


def test_nodes_bootstrap_join_and_move_with_per_node_certificates(hosts: Hosts) -> None:
    seeds = hosts.at(2, 3, 4)
    for number in (1, 2, 3):
        hosts.start(f"n{number}", number + 1, seeds)
    wait_for(lambda: hosts.says(seeds, "put", "a", "one", "--timeout", "5"), "the founding", 60)

    assert hosts.says(seeds, "ctl", "growth", "off") is not None
    hosts.start("n4", 5, seeds)
    wait_for(lambda: "n4" in (hosts.says(seeds, "status") or ""), "n4 registered", 60)
    assert hosts.says(seeds, "ctl", "replace", "n3", "n4", "--timeout", "60") is not None
    hosts.stop()

    # All have new addresses, and no certificate names the old ones.
    del hosts.processes["n3"]
    moved = hosts.at(12, 13, 15)
    for node, host in (("n1", 12), ("n2", 13), ("n4", 15)):
        hosts.start(node, host, moved)

    wait_for(lambda: hosts.says(moved, "get", "a", "--timeout", "5") == "one", "the move", 60)
    assert hosts.says(moved, "put", "a", "two") is not None


def test_certificate_for_the_wrong_host_is_logged_by_node_and_peers(
    hosts: Hosts,
) -> None:
    """The node itself is healthy, but no peer can reach it."""
    seeds = hosts.at(2, 3, 4)
    for number in (1, 2, 3):
        hosts.start(f"n{number}", number + 1, seeds)
    wait_for(lambda: hosts.says(seeds, "put", "a", "one", "--timeout", "5"), "the founding", 60)
    hosts.processes["n3"].terminate()
    hosts.processes["n3"].wait(20)

    hosts.start("n3", 4, seeds, hosts.ca.sign("wrong", ("IP:127.0.0.44",)))

    wait_for(
        lambda: f"clients cannot connect to client {hosts.at(4)}" in hosts.log("n3"), "its own log"
    )
    kept_out = "the peer's certificate is not valid for the requested host name"
    wait_for(lambda: kept_out in hosts.log("n1"), "the log of another", 30)
