"""Tests that every interface survives a leader that hangs or loses power, on real processes.

Each test runs in a private network namespace. gRPC's threads would not follow the test there, so
all clients are separate processes. Run with `-s` to see the outages.
"""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import redis

from bench import network
from bench.failover import PORTS_PER_NODE, stopped
from tests.support.processes import ROOT, Cluster, environment, running, wait_for
from tests.support.redis_gateways import gateway, is_served

pytestmark = pytest.mark.long

both_transports = pytest.mark.parametrize("direct", ["true", "false"], ids=["direct", "grpc"])


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    if not network.is_supported():
        pytest.skip(f"needs {network.REQUIREMENTS}")
    with network.private_network(), ExitStack() as stack:
        yield stack


class Writer:
    """A running `front_end_writer.py`."""

    def __init__(self, stack: ExitStack, interface: str, address: str) -> None:
        command = [sys.executable, "-m", "tests.support.front_end_writer", interface, address]
        pipe = subprocess.PIPE
        self._process = stack.enter_context(
            subprocess.Popen(
                command, stdin=pipe, stdout=pipe, text=True, cwd=ROOT, env=environment()
            )
        )
        stack.callback(self._process.kill)

    def start_append(self, text: str) -> None:
        print(text, file=self._process.stdin, flush=True)

    def wait(self) -> float:
        """Return how long the append took."""
        line = self._process.stdout.readline()
        assert line, "the append failed; see the captured standard error"
        return float(line)


def append_through_all(writers: dict[str, Writer], text: str) -> dict[str, float]:
    for writer in writers.values():
        writer.start_append(text)
    return {interface: round(writer.wait(), 2) for interface, writer in writers.items()}


@contextmanager
def first_node_failed(cluster: Cluster, fault: str) -> Iterator[None]:
    """Fail `n1`, which bootstrapped the controller and the group and still leads both."""
    with stopped(cluster.nodes["n1"].pid), ExitStack() as stack:
        if fault == "power loss":
            last_port = cluster.base_port + PORTS_PER_NODE - 1
            stack.enter_context(network.disconnected(cluster.base_port, last_port))
        yield


@both_transports
@pytest.mark.parametrize("fault", ["hang", "power loss"])
def test_every_interface_applies_a_write_once_across_the_failover(
    stack: ExitStack, tmp_path: Path, fault: str, direct: str
) -> None:
    settings = {"SHARDKV_DIRECT_CONNECTIONS": direct, "SHARDKV_HEAL": "false"}
    cluster = stack.enter_context(running(tmp_path, settings=settings))
    url = stack.enter_context(gateway(cluster))
    gateway_client = stack.enter_context(redis.Redis.from_url(url))
    wait_for(lambda: is_served(gateway_client), "the gateway")
    addresses = {
        "blocking": ",".join(cluster.endpoints),
        "asyncio": ",".join(cluster.endpoints),
        "http": f"127.0.0.1:{cluster.base_port + PORTS_PER_NODE + 2}",
        "grpc": cluster.nodes["n3"].client,
        "redis": url,
    }
    writers = {name: Writer(stack, name, address) for name, address in addresses.items()}
    for text in "ab":
        append_through_all(writers, text)

    with first_node_failed(cluster, fault):
        print(f"\n{fault}, direct={direct}:", append_through_all(writers, "c"))
        print("the next write:", append_through_all(writers, "d"))

    assert gateway_client.mget(list(writers)) == [b"abcd"] * len(writers)


@both_transports
def test_a_leader_that_loses_power_is_replaced_before_any_election_timeout(
    stack: ExitStack, tmp_path: Path, direct: str
) -> None:
    settings = {
        "SHARDKV_DIRECT_CONNECTIONS": direct,
        "SHARDKV_ELECTION_MIN_MS": "10000",
        "SHARDKV_ELECTION_MAX_MS": "11000",
        "SHARDKV_HEAL": "false",
    }
    cluster = stack.enter_context(running(tmp_path, settings=settings))
    writers = {"blocking": Writer(stack, "blocking", ",".join(cluster.endpoints))}
    append_through_all(writers, "a")

    with first_node_failed(cluster, "power loss"):
        assert append_through_all(writers, "b")["blocking"] < 9.9

    for name in ("n2", "n3"):
        assert (cluster.nodes[name].data / "node.log").read_text().count(" is unreachable: ") == 1
