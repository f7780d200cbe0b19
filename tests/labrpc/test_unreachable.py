"""Tests that the probe finds a machine that drops its packets, and never one that is only busy.

Both ends are real processes in a private network namespace.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from bench import network
from bench.builds import ROOT
from bench.delay_proxy import NODE_HOST, PROXY_HOST
from bench.failover import stopped
from tests.support.certs import Authority

pytestmark = [pytest.mark.long, pytest.mark.timing]

PORT, OWN_PORT = 7401, 7411
both_transports = pytest.mark.parametrize("direct", [True, False], ids=["direct", "grpc"])


class Pair:
    """A process that probes, and its peer."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack

    def start(self, listen=f"{NODE_HOST}:{PORT}", dial=None, *, direct=True, tls=None) -> None:
        common = {"direct": direct, "tls": tls}
        self.peer = self._spawn(name="peer", address=listen, peer=None, **common).pid
        own = f"{NODE_HOST}:{OWN_PORT}"
        self._prober = self._spawn(name="me", address=own, peer=dial or listen, **common)

    def _spawn(self, **settings) -> subprocess.Popen[str]:
        command, pipe = [sys.executable, "-m", "tests.support.probing_peer"], subprocess.PIPE
        process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, cwd=ROOT)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        print(json.dumps(settings), file=process.stdin, flush=True)
        assert process.stdout.readline() == "ready\n"
        return process

    def is_unreachable(self, command: str = "probe") -> bool:
        print(command, file=self._prober.stdin, flush=True)
        return {"True\n": True, "False\n": False}[self._prober.stdout.readline()]

    def is_ever_unreachable(self, command: str = "probe") -> bool:
        """Probe three times, as a follower would, because a late packet refutes one probe."""
        return any(self.is_unreachable(command) for _ in range(3))


@pytest.fixture
def pair() -> Iterator[Pair]:
    if not network.is_supported():
        pytest.skip(f"needs {network.REQUIREMENTS}")
    with network.private_network(), ExitStack() as stack:
        yield Pair(stack)


@both_transports
@pytest.mark.parametrize(
    ("host", "uses_tls"), [(NODE_HOST, False), ("[::1]", False), ("localhost", True)]
)
def test_only_a_machine_that_drops_its_packets_is_unreachable(
    pair: Pair, tmp_path: Path, host: str, uses_tls: bool, direct: bool
) -> None:
    tls = None
    if uses_tls:
        files = Authority(tmp_path).sign("node", ["localhost"])
        tls = [str(path) for path in files]
    pair.start(f"{host}:{PORT}", direct=direct, tls=tls)

    assert not pair.is_ever_unreachable()
    with stopped(pair.peer):
        assert not pair.is_ever_unreachable()
        with network.dropped("meta l4proto tcp"):
            assert pair.is_ever_unreachable()


def test_a_machine_is_unreachable_if_packets_cannot_even_be_sent(pair: Pair) -> None:
    pair.start()

    with network.dropped("meta l4proto tcp", hook="output"):
        assert pair.is_ever_unreachable()


@both_transports
def test_a_paused_peer_is_reachable_although_new_connections_are_dropped(pair: Pair, direct: bool):
    """A firewall does this, and so does a kernel whose accept queue is full."""
    pair.start(direct=direct)

    with stopped(pair.peer), network.dropped("tcp flags syn"):
        assert not pair.is_ever_unreachable()


@both_transports
def test_a_paused_peer_whose_receive_buffer_is_full_is_reachable(pair: Pair, direct: bool) -> None:
    pair.start(direct=direct)

    with stopped(pair.peer):
        assert not pair.is_ever_unreachable("flood")
        assert not any(pair.is_unreachable() for _ in range(20))


@both_transports
@pytest.mark.parametrize("lost", [0, 1], ids=["ping", "acknowledgment"])
def test_one_lost_packet_is_tolerated(pair: Pair, direct: bool, lost: int) -> None:
    pair.start(direct=direct)
    assert not pair.is_unreachable()

    with stopped(pair.peer), network.dropped(f"meta l4proto tcp numgen inc mod 1000 {lost}"):
        assert not pair.is_unreachable()


def test_a_blocked_event_loop_does_not_make_the_peer_unreachable(pair: Pair) -> None:
    pair.start()

    with stopped(pair.peer):
        assert not pair.is_ever_unreachable("block")


@both_transports
def test_the_wait_grows_with_the_round_trip_time(pair: Pair, direct: bool) -> None:
    with network.delayed(0.1):
        pair.start(dial=f"{PROXY_HOST}:{PORT}", direct=direct)

        with stopped(pair.peer):
            for _ in range(3):
                assert not pair.is_unreachable()
            with network.dropped("meta l4proto tcp"):
                assert pair.is_ever_unreachable()


def test_the_peer_of_a_unix_socket_is_never_unreachable(pair: Pair, tmp_path: Path) -> None:
    pair.start(f"unix:{tmp_path}/peer")

    with stopped(pair.peer):
        assert not pair.is_ever_unreachable()
