"""Tests that a client reads and supersedes its own writes when nodes respond late or not at all."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random

import pytest

from labrpc.errors import Refused, Unknown
from labrpc.transport import Address
from shardctrler.client import ControllerClient
from shardkv.client.engine.row_reads import read_row
from shardkv.client.hint_nodes import ASSUME_ALIVE_SECONDS
from shardkv.errors import OutcomeUnknown, ShardKVError, Unauthenticated, Unavailable
from shardkv.protocol.hinted_handoff import HINT, HINT_STATUS
from shardkv.store.async_store import AsyncStore
from tests.support.hinted import KEPT, Sides, run_scenario

OLD, NEW = b"cart/7", b"cart/8"
"""A key that has the value "tea" at the start, and one that is absent."""
TIMEOUT_SECONDS = 4.0


@contextmanager
def unresponsive(sides: Sides) -> Iterator[None]:
    """Make the nodes turn away requests with `one`, while their groups continue to respond."""
    queues = [
        node.hint_queue for node in sides.cluster.nodes.values() if node.hint_queue is not None
    ]
    for queue in queues:
        queue.is_stopping = True
    try:
        yield
    finally:
        for queue in queues:
            queue.is_stopping = False


async def strand_on_n1(sides: Sides, key: bytes, value: bytes | None) -> None:
    """Hint a write on n1 and pause that node. The client can reach the quorum afterwards."""
    await sides.partition()
    assert await sides.here._internals.write_with_handoff(key, value) == KEPT
    sides.n1.pause()
    sides.cluster.network.heal()


async def deliver(sides: Sides) -> None:
    sides.n1.resume()
    await sides.heal()


@pytest.mark.long
@pytest.mark.parametrize("timeout", [0.4, TIMEOUT_SECONDS])
@pytest.mark.parametrize(("key", "value"), [(OLD, b"rum"), (OLD, None), (NEW, b"salt")], ids=str)
def test_a_client_reads_and_supersedes_its_write_on_a_node_that_hangs(
    key: bytes, value: bytes | None, timeout: float
) -> None:
    async def scenario(sides: Sides) -> None:
        kv = sides.here
        await strand_on_n1(sides, key, value)

        assert await kv.get(key, consistency="one", timeout=timeout) == value
        await kv.put(key, "second", consistency="one")
        await deliver(sides)
        assert await sides.values(key) == (b"second", [])

    run_scenario(scenario)


def test_a_read_fails_over_within_its_timeout_and_finds_a_newer_value() -> None:
    async def scenario(sides: Sides) -> None:
        await sides.here.put(OLD, "ours", consistency="one")
        sides.n1.pause()
        await sides.there.put(OLD, "theirs")

        assert await sides.here.get(OLD, consistency="one", timeout=TIMEOUT_SECONDS) == b"theirs"
        sides.n1.resume()

    run_scenario(scenario)


def test_only_own_writes_are_read_from_client_memory_in_outage() -> None:
    async def scenario(sides: Sides) -> None:
        await strand_on_n1(sides, NEW, b"salt")
        with unresponsive(sides):
            found = await sides.here.get_many([NEW, OLD], consistency="one")

        assert found == {NEW: b"salt", OLD: b"tea"}
        await deliver(sides)

    run_scenario(scenario)


@pytest.mark.long
@pytest.mark.parametrize("value", [b"second", None], ids=["put", "delete"])
def test_write_does_not_overtake_own_hinted_write(
    value: bytes | None,
) -> None:
    async def scenario(sides: Sides) -> None:
        kv = sides.here
        await strand_on_n1(sides, OLD, b"first")
        await asyncio.sleep(ASSUME_ALIVE_SECONDS + 1)
        with unresponsive(sides):
            with pytest.raises(Unavailable, match="the write was not applied"):
                await kv._internals.write_with_handoff(OLD, value, timeout=TIMEOUT_SECONDS)
            assert await kv.get(OLD, consistency="one") == b"first"
            writing = asyncio.create_task(kv._internals.write_with_handoff(OLD, value, timeout=20))
            await asyncio.sleep(TIMEOUT_SECONDS)
        await writing

        await deliver(sides)
        assert await sides.values(OLD) == (value, [])

    run_scenario(scenario)


def test_late_response_does_not_suspend_node_discovery() -> None:
    async def scenario(sides: Sides) -> None:
        kv = sides.here
        await strand_on_n1(sides, OLD, b"first")
        slow = asyncio.create_task(kv.get(NEW, consistency="one"))
        with pytest.raises(OutcomeUnknown):
            await kv.put("cart/9", "late", consistency="one", timeout=0.2)
        sides.n1.resume()
        await slow

        assert await kv._internals.write_with_handoff(OLD, "second", timeout=1) == KEPT
        await sides.heal()
        assert await sides.values(OLD) == (b"second", [])

    run_scenario(scenario)


@pytest.mark.long
def test_a_client_with_one_endpoint_discovers_the_nodes_to_fail_over_to() -> None:
    async def scenario(sides: Sides) -> None:
        transport = sides.cluster.network.transport(Address("newcomer"))
        controller = ControllerClient(transport, [sides.n1.address], Random(1))
        kv = AsyncStore(transport, controller, rng=Random(2), nodes=lambda: controller.endpoints)
        await kv.put(OLD, "first", consistency="one")
        await asyncio.sleep(ASSUME_ALIVE_SECONDS + 1)
        sides.n1.crash()

        await kv.put(OLD, "second", consistency="one")
        await asyncio.sleep(8)
        assert await sides.values(OLD) == (b"second", [])
        await kv.close()
        await controller.close()

    run_scenario(scenario)


def test_closing_the_client_ends_a_write_that_waits_for_a_node() -> None:
    async def scenario(sides: Sides) -> None:
        await sides.here.put(OLD, "first", consistency="one")
        with unresponsive(sides):
            writing = asyncio.create_task(
                sides.here._internals.write_with_handoff(OLD, "second", timeout=60)
            )
            await asyncio.sleep(1)
            await sides.here.close()
            with pytest.raises(ShardKVError, match="closed"):
                await asyncio.wait_for(writing, 1)

    run_scenario(scenario)


def test_a_rejected_login_is_not_mistaken_for_unresponsive_nodes() -> None:
    async def scenario(sides: Sides) -> None:
        async def reject(_: bytes) -> bytes:
            raise Refused("UNAUTHENTICATED", "the token was revoked")

        await sides.here.put(OLD, "first", consistency="one")
        await asyncio.sleep(ASSUME_ALIVE_SECONDS + 1)
        for node in sides.cluster.nodes.values():
            assert node.assembly is not None
            node.assembly.transport.serve(HINT_STATUS, reject)

        with pytest.raises(Unauthenticated):
            await sides.here.get(OLD, consistency="one")
        with pytest.raises(Unauthenticated):
            await sides.here.put(OLD, "second", consistency="one")

    run_scenario(scenario)


async def read_through_n2_without_a_replica(
    sides: Sides, key: bytes, monkeypatch: pytest.MonkeyPatch
) -> bytes | None:
    """Read through n2, whose first query of each replica is lost. Ordinary reads succeed."""
    queue = sides.cluster.nodes["n2"].hint_queue
    assert queue is not None
    transport = queue._view._network.transport
    call, queried = transport.call, set[str]()

    async def lossy(to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        if method == HINT and to not in queried:
            queried.add(to)
            raise Unknown("the connection was reset")
        return await call(to, method, body, timeout=timeout)

    await read_row(queue._reads, key)  # it learns the leader
    with monkeypatch.context() as patch:
        patch.setattr(queue._replicas, "_groups", {})
        patch.setattr(transport, "call", lossy)
        value = await sides.here.get(key, consistency="one")
    assert queried
    return value


@pytest.mark.parametrize("has_written", [False, True], ids=["new key", "cached write"])
def test_a_node_without_a_replica_does_not_hide_a_clients_hinted_write(
    has_written: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(sides: Sides) -> None:
        queue = sides.cluster.nodes["n2"].hint_queue
        assert queue is not None
        if has_written:
            await queue.write(NEW, b"pepper", 5)
            await sides.there.delete(NEW)
            await asyncio.sleep(1)
        await sides.partition()
        assert await sides.here._internals.write_with_handoff(NEW, "salt") == KEPT
        sides.n1.crash()
        sides.cluster.network.heal()
        await asyncio.sleep(ASSUME_ALIVE_SECONDS + 1)

        assert await read_through_n2_without_a_replica(sides, NEW, monkeypatch) == b"salt"

    run_scenario(scenario)
