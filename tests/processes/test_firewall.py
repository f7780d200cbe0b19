"""Tests that direct connections pass a real firewall, and that a node reports when they do not.

Each test runs three nodes and a client in a network namespace of its own, with nftables rules.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.certs import Authority, variables
from tests.support.containers import Namespace
from tests.support.processes import PROGRAM, environment, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(180)]

BOUND, MAPPED = "127.0.0.1", "127.0.0.2"
BASES = (7400, 7410, 7420)
"""The nodes' client ports."""
CLIENT = """
import sys, shardkv
with shardkv.connect() as kv:
    for number in range(50):
        kv.put("key", b"%d" % number)
        assert kv.get("key") == b"%d" % number
    print("done", flush=True)
    sys.stdin.read()
"""
METRICS = """
import os, ssl, sys, urllib.request
context = ssl.create_default_context(cafile=os.environ["SHARDKV_TLS_CA"])
context.load_cert_chain(os.environ["SHARDKV_TLS_CERT"], os.environ["SHARDKV_TLS_KEY"])
opener = urllib.request.build_opener(
    urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
)
for address in sys.argv[1:]:
    print(opener.open(f"https://{address}/metrics").read().decode())
"""


class Machine:
    """A network namespace in which `shardkv auto --processes 3` runs with TLS."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._directory, self._stack = directory, stack
        self._namespace = Namespace()
        stack.callback(self._namespace.close)
        files = Authority(directory).sign("node", (f"IP:{BOUND}", f"IP:{MAPPED}"))
        self._variables = environment(**variables(files))
        self._host = BOUND

    def admit_only(self, *distances: int) -> None:
        """Drop new connections, except to the ports at these distances from the client ports."""
        self._nft(
            "type filter hook input priority 0",
            f"tcp flags & (syn | ack) == syn tcp dport != {_ports(distances)} drop",
        )

    def map_only(self, *distances: int) -> None:
        """Make the nodes advertise another address, and forward these of its ports to them."""
        self._host = MAPPED
        self._nft(
            "type nat hook output priority -100",
            f"ip daddr {MAPPED} tcp dport {_ports(distances)} dnat to {BOUND}",
        )

    def start(self) -> subprocess.Popen[bytes]:
        """Start the cluster, and return a client that has used it and stays connected."""
        first = f"{self._host}:{BASES[0]}"
        self._variables["SHARDKV_ENDPOINTS"] = first
        settings = {
            "NODE": "n", "DATA": str(self._directory / "n"), "CLIENT": first, "SEEDS": first,
            "LISTEN_HOST": BOUND, "PROCESSES": "3", "GROUPS": "1", "BALLAST_BYTES": "65536",
        }  # fmt: skip
        own = self._variables | {f"SHARDKV_{key}": text for key, text in settings.items()}
        nodes = subprocess.Popen([*self._namespace.enter, *PROGRAM, "auto"], env=own)
        self._stack.enter_context(nodes)
        self._stack.callback(nodes.terminate)
        self.run(*PROGRAM, "ctl", "wait", "--timeout", "90")
        assert len(json.loads(self.run(*PROGRAM, "status", "--json"))["nodes"]) == len(BASES)
        client = subprocess.Popen(
            [*self._namespace.enter, sys.executable, "-c", CLIENT],
            env=self._variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self._stack.enter_context(client)
        assert client.stdout.readline() == b"done\n"
        return client

    def run(self, *command: str) -> str:
        """Return the output of a command, which must succeed."""
        whole = [*self._namespace.enter, *command]
        return subprocess.check_output(whole, env=self._variables, text=True)

    def dialed_ports(self, pid: int | None = None) -> set[int]:
        """Return the nodes' ports to which a process, or any process, has a connection."""
        rows = self.run("ss", "-Htnp", "state", "established").splitlines()
        own = (row for row in rows if pid is None or f"pid={pid}," in row)
        ports = {int(row.split()[3].rpartition(":")[2]) for row in own}
        return {port for port in ports if BASES[0] <= port < BASES[-1] + 10}

    def fallback_streams(self) -> dict[str, int]:
        """Return the sum of the nodes' gauges, for each kind of port."""
        text = self.run(sys.executable, "-c", METRICS, *(f"{self._host}:{b + 2}" for b in BASES))
        found = re.findall(r'(?m)^shardkv_direct_fallback_streams\{port="(\w+)"\} (\d+)', text)
        return {port: sum(int(n) for kind, n in found if kind == port) for port, _ in found}

    def warnings(self) -> str:
        return "\n".join(json.loads(self.run(*PROGRAM, "status", "--json"))["warnings"])

    def _nft(self, hook: str, rule: str) -> None:
        rules = f"table ip test {{\n chain test {{\n {hook}\n {rule}\n }}\n}}\n"
        subprocess.run([*self._namespace.enter, "nft", "-f", "-"], input=rules.encode(), check=True)


def _ports(distances: tuple[int, ...]) -> str:
    return "{ " + ", ".join(str(base + by) for base in BASES for by in distances) + " }"


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    if os.geteuid() != 0 or not all(map(shutil.which, ("nft", "ss", "unshare", "nsenter"))):
        pytest.skip("needs root, nftables and iproute2")
    if subprocess.run(["unshare", "--net", "nft", "list", "ruleset"], check=False).returncode:
        pytest.skip("cannot use nftables in a new network namespace")
    with ExitStack() as stack:
        yield Machine(tmp_path, stack)


@pytest.mark.parametrize("obstacle", ["firewall", "port mapping"])
def test_peers_and_clients_connect_directly_through_fixed_ports(
    machine: Machine, obstacle: str
) -> None:
    if obstacle == "firewall":
        machine.admit_only(*range(10))
    else:
        machine.map_only(0, 1, 2, 4, 5)

    client = machine.start()

    wait_for(lambda: {base + 5 for base in BASES} <= machine.dialed_ports(), "direct peers")
    wait_for(lambda: {b + 4 for b in BASES} & machine.dialed_ports(client.pid), "a direct client")
    assert machine.fallback_streams() == {"client": 0, "peer": 0}
    assert "fell back" not in machine.warnings()


def test_blocked_direct_ports_are_reported_and_the_cluster_stays_healthy(machine: Machine) -> None:
    machine.admit_only(0, 1, 2)

    machine.start()

    wait_for(lambda: min(machine.fallback_streams().values()) > 0, "fallbacks on both ports")
    assert {port % 10 for port in machine.dialed_ports()} <= {0, 1, 2}
    warnings = machine.warnings()
    assert re.search(r"on port 74(\d)0 fell back .* open TCP port 74(?:\1)4 ", warnings)
    assert re.search(r"on port 74(\d)1 fell back .* open TCP port 74(?:\1)5 ", warnings)
    machine.run(*PROGRAM, "ctl", "wait")
