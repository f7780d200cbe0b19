"""Tests that clients, commands, nodes and backups work with TLS over a long round trip.

Every packet between two processes is delayed, including those of TCP's handshake.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from bench import network
from bench.delay_proxy import NODE_HOST, PROXY_HOST
from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from shardkv.settings.tls import of_environment
from tests.support import certs
from tests.support.certs import Authority, variables
from tests.support.processes import PROGRAM, ProgramResult, environment, run_program, wait_for
from tests.support.wire import CLUSTER, echo, run

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

ROUND_TRIP_SECONDS = 0.5
ADDRESSES = [f"{PROXY_HOST}:{port}" for port in (7400, 7410, 7420)]
TIMEOUTS = {"HEARTBEAT_MS": "400", "ELECTION_MIN_MS": "2000", "ELECTION_MAX_MS": "4000"}
CLIENT = """
import shardkv
with shardkv.connect() as kv:
    kv.put("greeting", "hello", ttl=600)  # This needs a raised feature level.
    assert kv.get("greeting") == b"hello"
"""
"""It needs its own process, because gRPC's threads from earlier tests are outside the network."""


@pytest.fixture
def tls(tmp_path: Path) -> Iterator[dict[str, str]]:
    """Enter a network with the delay, and yield the variables of a process that uses TLS."""
    if not network.is_supported():
        pytest.skip(f"needs {network.REQUIREMENTS}")
    tls = variables(Authority(tmp_path).sign("node", [f"IP:{PROXY_HOST}"]))
    with network.private_network(), network.delayed(ROUND_TRIP_SECONDS / 2):
        yield tls


@pytest.mark.timing
def test_the_first_call_of_a_new_process_succeeds(tls) -> None:
    """The port closes idle connections, as a peer port does."""
    settings = certs.tls(of_environment(tls))
    port = Address(f"{NODE_HOST}:7400")

    async def scenario() -> None:
        node = GrpcTransport(CLUSTER, "n1", address=port, tls=settings)
        node.serve("echo", echo)
        caller = GrpcTransport(CLUSTER, "ctl", tls=settings, connects_first=True)
        await node.start()
        try:
            assert await caller.call(Address(ADDRESSES[0]), "echo", b"far", timeout=1.5) == b"far"
        finally:
            await caller.close()
            await node.close()

    run(scenario())


def test_a_cluster_forms_grows_serves_and_is_backed_up(tls, tmp_path: Path) -> None:
    """n1 and n2 are the seeds, and n3 joins them."""

    def command(*words: str) -> ProgramResult:
        return run_program(*words, seconds=90, SHARDKV_ENDPOINTS=ADDRESSES[0], **tls)

    def is_complete() -> bool:
        done = command("status", "--json")
        groups = json.loads(done.out)["groups"] if done.status == 0 else []
        return [len(group["voters"]) for group in groups] == [3, 3]

    with ExitStack() as stack:
        for number, address in enumerate(ADDRESSES, 1):
            settings = TIMEOUTS | {
                "NODE": f"n{number}", "CLIENT": address, "LISTEN_HOST": NODE_HOST,
                "SEEDS": ",".join(ADDRESSES[:2]), "DATA": str(tmp_path / f"n{number}"),
                "BALLAST_BYTES": "65536",
            }  # fmt: skip
            own = {f"SHARDKV_{name}": text for name, text in settings.items()}
            node = subprocess.Popen([*PROGRAM, "auto"], env=environment(**tls, **own))
            stack.enter_context(node)
            stack.callback(node.kill)
        wait_for(is_complete, "a healthy cluster with three voters in each group", 150)

        lines = ["put a b", "list", "ctl wait", "ctl plan"]
        lines += [f"backup {tmp_path}/single", f"backup file://{tmp_path}/history"]
        with ThreadPoolExecutor(len(lines)) as pool:
            results = pool.map(lambda line: command(*line.split()), lines)
            variables = environment(SHARDKV_ENDPOINTS=ADDRESSES[2], **tls)
            subprocess.run([sys.executable, "-c", CLIENT], env=variables, check=True)
        ends = zip(lines, results, strict=True)
        assert not {line: done.err for line, done in ends if done.status != 0}
