"""Tests for the listener, on loopback sockets and with a clock that only the test advances."""

import asyncio
import errno
import socket
from contextlib import ExitStack
from struct import pack

import pytest

from labrpc.admission import listener
from labrpc.admission.flood import (
    FIRST_SHARE,
    FLOOD_DROPS,
    FLOOD_SECONDS,
    ROUND_SECONDS,
    FloodState,
)
from labrpc.admission.listener import ACCEPT_RETRY_SECONDS, POLL_SECONDS, WAIT_SECONDS_MAX, Listener
from labrpc.admission.pending_connections import URGENT
from labrpc.system.syn_filter import ADDRESSES_MAX, filter_syns
from tests.support.platforms import needs_linux
from tests.support.steady_loop import SteadyLoop

pytestmark = needs_linux("TCP_INFO")

PENDING_MAX = 40
SECONDS = 5.0


class Port:
    """A listener, and a server that takes connections until it has `capacity` of them."""

    def __init__(self, stack: ExitStack) -> None:
        self.now = self.seconds_per_drop = 0.0
        self.capacity = 0
        self.served: dict[bytes, float] = {}
        self.dropped: list[bool] = []
        self._stack = stack
        self._runner = stack.enter_context(asyncio.Runner(loop_factory=SteadyLoop))
        self._runner.run(self._open())
        stack.callback(self.listener.close)

    async def _open(self):
        self.listener = Listener(
            self, pending_max=PENDING_MAX, half_close_seconds=60, clock=lambda: self.now
        )
        await self.listener.open("127.0.0.1", 0, backlog=128)

    def classify(self, head):
        return URGENT if head == b"probe" else head.startswith(b"light")

    def allowance(self, is_flooded):
        return max(0, self.capacity - len(self.served))

    def serve(self, connection, waited):
        with connection:
            self.served[connection.recv(100)] = waited

    def rejection(self, head):
        return b"busy"

    def on_dropped(self, has_left):
        self.now += self.seconds_per_drop
        self.dropped.append(has_left)

    def connect(self, request, source="127.0.0.1"):
        address = self.listener.sockets[0].getsockname()
        client = self._stack.enter_context(socket.create_connection(address, SECONDS, (source, 0)))
        client.sendall(request)
        return client

    def connect_many(self, count):
        return [self.connect(b"%d" % number) for number in range(count)]

    def run(self, seconds=0.1):
        self.now += seconds
        for _ in range(3):
            self._runner.get_loop().advance(POLL_SECONDS)
            self._runner.run(asyncio.sleep(0))

    def abandon(self, count, request=b"abandoned"):
        clients = [self.connect(request) for _ in range(count)]
        self.run()
        for client in clients:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, pack("ii", 1, 0))
            client.close()
        self.run()


@pytest.fixture
def port():
    with ExitStack() as stack:
        yield Port(stack)


def test_a_burst_of_patient_clients_is_served_in_order(port):
    port.abandon(FLOOD_DROPS, request=b"")  # TCP health checks are not a flood.
    port.connect_many(2 * PENDING_MAX)
    port.run()
    port.run(30)
    port.capacity = 2 * PENDING_MAX
    port.run()

    assert list(port.served) == [b"%d" % number for number in range(2 * PENDING_MAX)]
    assert port.served[b"0"] == pytest.approx(30.1)
    assert not port.dropped


def test_more_patient_clients_than_a_listen_queue_holds_do_not_block_a_probe(port):
    port.listener._backlog = PENDING_MAX
    port.connect_many(2 * PENDING_MAX)
    port.connect(b"probe")
    port.run()

    assert list(port.served) == [b"probe"]


def test_an_abandoned_connection_is_dropped_but_a_half_closed_one_is_served(port):
    port.connect(b"half-closed").shutdown(socket.SHUT_WR)
    port.abandon(1)
    port.capacity = 2
    port.run()

    assert (list(port.served), port.dropped) == ([b"half-closed"], [True])


def test_a_client_that_closed_late_still_gets_a_rejection(port):
    port.listener._half_close_seconds = 0
    port.capacity = 1
    client = port.connect(b"late")
    client.shutdown(socket.SHUT_WR)
    port.run()

    assert (port.served, client.recv(100)) == ({}, b"busy")


def test_a_flooded_port_serves_the_newest_and_rejects_the_oldest_until_the_flood_ends(port):
    port.abandon(FLOOD_DROPS)
    oldest, *_ = port.connect_many(PENDING_MAX + 1)
    port.capacity = 1
    port.run()
    assert (oldest.recv(100), oldest.recv(100)) == (b"busy", b"")

    port.capacity = 2
    port.run(0.3)
    assert len(port.served) == 1, "the other clients are about to give up"
    port.run(FLOOD_SECONDS)
    assert list(port.served) == [b"%d" % PENDING_MAX, b"1"]


def test_a_flooded_port_does_not_leave_a_patient_client_waiting(port):
    client = port.connect(b"patient")
    for _ in range(round(WAIT_SECONDS_MAX / 0.1) + 2):
        for _ in range(FLOOD_DROPS):
            port.listener.record_refusal("127.0.0.1")
        port.run()

    assert client.recv(100) == b"busy"


def test_probes_and_light_sources_pass_a_flood(port):
    port.abandon(FLOOD_DROPS)
    port.connect_many(30)
    port.connect(b"light")
    port.connect(b"elsewhere", source="127.0.0.2")
    slow_probe = port.connect(b"")
    port.run()
    slow_probe.sendall(b"probe")
    port.run()

    assert list(port.served) == [b"light", b"elsewhere", b"probe"]


def test_a_listener_that_falls_behind_throttles_the_flood_and_later_stops(port, monkeypatch):
    filters = []
    monkeypatch.setattr(listener, "filter_syns", lambda _, *arguments: filters.append(arguments))
    port.abandon(FLOOD_DROPS)
    port.seconds_per_drop = 0.01
    port.connect_many(120)
    port.run()
    assert port.dropped.count(False) <= listener.BATCH, "the rest of the time is for requests"
    port.run(0.2)
    assert filters[0] == (["127.0.0.1"], FIRST_SHARE)

    port.seconds_per_drop, port.capacity = 0, 120
    for _ in range(20):
        port.run()
    assert filters[-1] == ([], 1)


def test_accepting_resumes_after_a_lack_of_descriptors(port, monkeypatch):
    failures = []

    def fail(*_):
        failures.append(port.now)
        raise OSError(errno.EMFILE, "Too many open files")

    port.capacity = 1
    port.connect(b"request")
    with monkeypatch.context() as patch:
        patch.setattr(listener, "accept", fail)
        port.run()
    port.run(2 * ACCEPT_RETRY_SECONDS)

    assert (len(failures), list(port.served)) == (1, [b"request"])


def test_close_ends_pending_connections(port):
    client = port.connect(b"")
    port.run()
    port.listener.close()

    assert client.recv(1) == b""


def test_throttling_settles_at_a_small_surplus_and_spares_other_addresses():
    flood = FloodState(0.0)
    for address in ["192.0.2.1"] * 20 * FLOOD_DROPS + ["192.0.2.2"] * FLOOD_DROPS:
        flood.record_drop(address, 1.0)
    flood.record_backlog(True, 0.5)
    assert not flood.update(1.0), "a pause of the event loop is not a reason to throttle"
    flood.record_backlog(True, 1.0)
    for step in range(20):
        now = 1.0 + step * ROUND_SECONDS
        flood.accepted = round(4000 * ROUND_SECONDS * flood.share)
        assert flood.update(now)
        flood.record_backlog(False, now)

    assert 40 < 4000 * flood.share < 60
    assert flood.is_flooded
    assert flood.heavy_addresses() == ["192.0.2.1"]
    assert not flood.is_overrun

    for now in (10.0, 15.0):
        flood.record_backlog(True, now)
        flood.update(now)
    assert flood.is_overrun


@pytest.mark.parametrize(
    ("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")]
)
def test_the_syn_filter_ignores_only_new_connections_of_its_addresses(family, host):
    others = [f"192.0.2.{number}" for number in range(ADDRESSES_MAX)]
    with socket.create_server((host, 0), family=family) as listening:
        address = listening.getsockname()[:2]
        filter_syns(listening, [host, *others], 0)
        with pytest.raises(TimeoutError):
            socket.create_connection(address, 0.02)

        for addresses, share in ((others, 0), ([host], 1), ([], 1)):
            filter_syns(listening, addresses, share)
            with (
                socket.create_connection(address, SECONDS) as client,
                listening.accept()[0] as server,
            ):
                filter_syns(server, [host], 0)  # As if it had inherited this filter.
                server.settimeout(SECONDS)
                client.sendall(b"data")
                assert server.recv(4) == b"data"
