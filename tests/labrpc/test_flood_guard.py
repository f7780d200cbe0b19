"""Tests for the rules by which a port suspends and releases flooding connections."""

import asyncio
from collections import Counter

from labrpc.grpc.server import flood_guard
from labrpc.grpc.server.connections import PortConnections
from labrpc.grpc.server.flood_guard import BACKLOG_BYTES, QUIET_SECONDS, FloodGuard
from labrpc.limits import PortLimits
from labrpc.sim.loop import run


class Port:
    """A guard with imitated sockets. Calls are always waiting, unless a test says otherwise."""

    def __init__(self):
        self.is_lagging = True
        self.is_gate_closed = False
        self.connections = PortConnections(PortLimits())
        self.guard = FloodGuard(self.connections, lambda: self.is_lagging)
        self.guard.begin_wait("other")
        self.suspended, self.resets, self.unread = set(), [], Counter()

    def peers(self):
        return ["a", "b", "c", "light"]

    def set_gate(self, *, is_closed):
        self.is_gate_closed = is_closed

    def is_suspended(self, peer):
        return peer in self.suspended

    def suspend(self, peer):
        self.suspended.add(peer)

    def unread_bytes(self, peer):
        return self.unread[peer]

    def release(self, peer, *, reset):
        self.suspended.remove(peer)
        if reset:
            self.resets.append(peer)

    def flood(self, peers="abc"):
        for peer in peers:
            for _ in range(100):
                self.guard.record_waste(peer)

    async def keep_sending(self, seconds):
        for _ in range(round(seconds / 0.2)):
            self.unread.update(dict.fromkeys("abc", BACKLOG_BYTES))
            await asyncio.sleep(0.2)


def guard_test(scenario):
    async def main():
        port = Port()
        guarding = asyncio.create_task(port.guard.run(port))
        await asyncio.sleep(0)
        await scenario(port)
        guarding.cancel()
        await asyncio.wait([guarding])
        assert guarding.cancelled()
        assert not port.suspended and not port.is_gate_closed

    return lambda: run(main(), seed=1)


@guard_test
async def test_all_flooding_connections_but_one_are_suspended(port):
    port.flood()
    port.guard.record_waste("light")

    assert port.suspended == {"b", "c"}


@guard_test
async def test_failures_on_an_idle_node_suspend_nothing(port):
    port.is_lagging = False
    port.flood()
    port.guard.check_starvation()

    assert not port.suspended


@guard_test
async def test_a_busy_connection_is_suspended_only_if_its_calls_are_not_served(port):
    port.flood("a")
    for _ in range(100):
        port.guard.record_arrival("b")
        port.guard.record_arrival("c")
        port.guard.record_success("c")

    assert port.suspended == {"b"}


@guard_test
async def test_streams_and_renewals_protect_their_connections(port):
    port.connections.begin("b", is_client=False)
    port.guard.record_control_call("c")
    port.flood()
    port.guard.check_starvation()

    assert port.suspended == {"a", "light"}


@guard_test
async def test_starvation_suspends_a_light_client_only_briefly(port):
    port.flood("a")
    port.guard.check_starvation()
    assert port.suspended == set(port.peers())

    await port.keep_sending(QUIET_SECONDS + 0.2)

    assert (port.suspended, port.resets) == (set("abc"), [])


@guard_test
async def test_a_burst_delays_new_connections_but_resets_none(port):
    for _ in range(flood_guard.GATE_CALLS):
        port.guard.record_arrival("a")
    assert port.is_gate_closed and not port.suspended

    port.suspended |= {"b", "light"}
    await port.keep_sending(0.6)
    assert port.suspended == {"b"}

    port.guard.end_wait("other")
    await port.keep_sending(0.2)
    assert (port.suspended, port.resets) == (set(), [])
    await asyncio.sleep(flood_guard.GATE_SECONDS)
    assert not port.is_gate_closed


@guard_test
async def test_spare_capacity_ends_the_flood(port):
    port.flood()
    await port.keep_sending(3)
    assert port.suspended == {"b", "c"}

    port.guard.end_wait("other")
    await port.keep_sending(2)

    assert port.resets == ["b", "c"]
    assert not port.guard.is_flooded


@guard_test
async def test_a_suspension_ends_without_a_reset_if_a_call_is_running(port):
    port.connections.begin("b", is_client=True)
    port.flood()
    await port.keep_sending(flood_guard.ROTATION_SECONDS + 2)

    assert (port.suspended, port.resets) == (set(), ["c"])
