"""Tests for each case of what a hinted write may supersede (`hinted_handoff/writes.py`)."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

import shardkv.node.hinted_handoff.queue
from labrpc.admission.time_slice import TimeSlice
from labrpc.errors import Refused
from shardkv.client.siblings import merge_seen, read_siblings
from shardkv.common.types import Delete, Put
from shardkv.errors import OutcomeUnknown
from shardkv.node.hinted_handoff.service import HintedHandoffService
from shardkv.protocol import hinted_handoff
from shardkv.protocol.hinted_handoff import HintedStatus
from shardkv.protocol.kv import encode_message
from shardkv.store.async_store import AsyncStore
from tests.support.hinted import KEPT, Sides, run_scenario

OLD, NEW = b"cart/7", b"cart/8"
"""A key that has the value "tea" at the start, and one that is absent."""


async def deletions(sides: Sides, key: bytes) -> list[bool]:
    return [sibling.is_deletion for sibling in await sides.there.copies(key)]


async def make_n1_follow(sides: Sides) -> None:
    await sides.partition(6)
    await sides.heal()


async def isolate_every_node(sides: Sides) -> None:
    """Leave every node without a quorum. Clients still reach all of them."""
    sides.cluster.network.partition(*[[node.address] for node in sides.cluster.nodes.values()])
    await asyncio.sleep(3)


async def deliver_all(sides: Sides) -> None:
    await sides.heal()
    assert not any(
        node.hint_queue and node.hint_queue.status().keys for node in sides.cluster.nodes.values()
    )


# Requests that arrive late


@pytest.mark.long_except("present-put")
@pytest.mark.parametrize("value", [b"late", None], ids=["put", "delete"])
@pytest.mark.parametrize("key", [OLD, NEW], ids=["present", "absent"])
def test_a_stalled_first_attempt_does_not_replace_a_newer_write(
    key: bytes, value: bytes | None
) -> None:
    async def scenario(sides: Sides) -> None:
        await make_n1_follow(sides)
        await sides.local_queue.write(b"{%s}session" % key, b"opens one", 5)
        sides.cluster.network.retransmits = True
        await sides.partition(0)

        writing = asyncio.create_task(sides.local_queue.write(key, value, 1))
        await asyncio.sleep(0.05)
        sides.cluster.network.retransmits = False  # no retry may overtake the first attempt
        assert (await writing).status is HintedStatus.HINTED
        sides.n1.pause()
        await sides.there.put(key, "newer")
        sides.cluster.network.heal()
        await asyncio.sleep(2)
        sides.n1.resume()
        await sides.heal()

        assert await sides.values(key) == (b"newer", [value or b""])
        assert await deletions(sides, key) == [value is None]

    run_scenario(scenario)


def test_write_with_quorum_replaces_locally_unapplied_version() -> None:
    async def scenario(sides: Sides) -> None:
        await make_n1_follow(sides)
        await sides.there.put(OLD, "rum")
        assert sides.local_queue.peek(OLD).value == b"tea"

        assert (await sides.here._internals.write_with_handoff(OLD, "gin")).version > 0
        assert await sides.values(OLD) == (b"gin", [])

    run_scenario(scenario)


@pytest.mark.long
def test_contended_key_is_still_written_through_its_group() -> None:
    async def scenario(sides: Sides) -> None:
        async def hammer() -> None:
            while True:
                await sides.there.put(OLD, "theirs")

        await make_n1_follow(sides)
        others = [asyncio.create_task(hammer()) for _ in range(8)]
        for _ in range(5):
            assert (await sides.here._internals.write_with_handoff(OLD, "ours")).version > 0
        for other in others:
            other.cancel()
        await asyncio.wait(others)
        assert await sides.there.copies(OLD) == []

    run_scenario(scenario)


def test_an_unconditional_attempt_is_never_reported_as_hinted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(sides: Sides) -> None:
        await make_n1_follow(sides)
        await sides.local_queue.write(OLD, b"opens a session", 5)
        monkeypatch.setattr(shardkv.node.hinted_handoff.queue, "CONDITIONAL_ATTEMPTS", 0)
        sides.cluster.network.retransmits = True
        await sides.partition(0)

        with pytest.raises(OutcomeUnknown):
            await sides.local_queue.write(OLD, b"late", 1)
        assert sides.local_queue.status().keys == 0

    run_scenario(scenario)


# A client's own writes

OWN_WRITES: dict[str, Callable[[AsyncStore, bytes], Awaitable[object]]] = {
    "put one": lambda kv, key: kv.put(key, "first", consistency="one"),
    "delete one": lambda kv, key: kv.delete(key, consistency="one"),
    "put": lambda kv, key: kv.put(key, "first"),
    "append": lambda kv, key: kv.append(key, "first"),
    "delete": lambda kv, key: kv.delete(key),
    "ttl": lambda kv, key: kv.put(key, "first", ttl=3600),
    "batch": lambda kv, key: kv.batch([Put(key, "first")]),
    "transaction": lambda kv, key: kv.txn([], [Put(key, "first")]),
}


@pytest.mark.long
@pytest.mark.parametrize("first", OWN_WRITES)
def test_write_after_failover_supersedes_own_unapplied_write(first: str) -> None:
    async def scenario(sides: Sides) -> None:
        kv, writes = sides.here, {OLD: b"second", NEW: None, b"cart/9": b"second"}
        for key in reversed(writes):
            await OWN_WRITES[first](kv, key)
        sides.n1.crash()  # the leader, and the client's node
        await isolate_every_node(sides)
        n2 = sides.cluster.nodes["n2"].hint_queue
        assert n2 is not None and n2.peek(OLD).value == b"tea"

        for key, value in writes.items():
            assert (await kv._internals.write_with_handoff(key, value)).kept_by == "n2"
        await sides.n1.start()
        await deliver_all(sides)

        for key, value in writes.items():
            assert await sides.values(key) == (value, [])

    run_scenario(scenario)


@pytest.mark.long_except("n2-(b'1', b'2')-present")
@pytest.mark.parametrize("key", [OLD, NEW], ids=["present", "absent"])
@pytest.mark.parametrize("values", [(b"1", b"2"), (b"1", None), (None, b"2")], ids=str)
@pytest.mark.parametrize("stays_down", ["n1", "n2"])
def test_a_clients_hinted_writes_on_two_nodes_arrive_in_either_order(
    key: bytes, values: tuple[bytes | None, bytes | None], stays_down: str
) -> None:
    async def scenario(sides: Sides) -> None:
        kv, nodes = sides.here, sides.cluster.nodes
        await isolate_every_node(sides)
        for name, value in zip(("n1", "n2"), values, strict=True):
            assert (await kv._internals.write_with_handoff(key, value)).kept_by == name
            nodes[name].crash()

        sides.cluster.network.heal()
        for name in sorted(("n1", "n2"), key=stays_down.__eq__):
            await nodes[name].start()
            await asyncio.sleep(8)
        await deliver_all(sides)
        assert await sides.values(key) == (values[1], [])

    run_scenario(scenario)


@pytest.mark.long
@pytest.mark.parametrize("is_hinted", [False, True], ids=["applied", "hinted"])
def test_a_read_modify_write_across_a_failover_loses_no_update(is_hinted: bool) -> None:
    async def scenario(sides: Sides) -> None:
        kv = sides.here
        if is_hinted:
            await isolate_every_node(sides)
        await kv.put(OLD, "tea, milk", consistency="one")
        sides.n1.crash()
        await isolate_every_node(sides)

        await kv.put(OLD, await kv.get(OLD, b"", consistency="one") + b", rum", consistency="one")
        await sides.n1.start()
        await deliver_all(sides)
        assert await sides.values(OLD) == (b"tea, milk, rum", [])

    run_scenario(scenario)


@pytest.mark.parametrize("consistency", ["one", "linearizable"])
def test_client_does_not_supersede_own_write_that_its_read_missed(
    consistency: str,
) -> None:
    async def scenario(sides: Sides) -> None:
        kv = sides.here
        await sides.partition()
        assert await kv._internals.write_with_handoff(OLD, "tea, milk") == KEPT
        sides.n1.crash()
        sides.cluster.network.heal()
        await sides.there.put(OLD, "gin")
        await asyncio.sleep(1)

        read = await kv.get(OLD, b"", consistency=consistency)
        await kv.put(OLD, read + b", rum", consistency="one")
        await sides.n1.start()
        await deliver_all(sides)
        assert await sides.values(OLD) == (b"gin, rum", [b"tea, milk"])

    run_scenario(scenario)


def test_client_does_not_supersede_later_write_of_another_client() -> None:
    async def scenario(sides: Sides) -> None:
        await sides.here.put(OLD, "first", consistency="one")
        await sides.partition()
        await sides.there.put(OLD, "theirs")

        assert await sides.here._internals.write_with_handoff(OLD, "second") == KEPT
        await sides.heal()
        assert await sides.values(OLD) == (b"theirs", [b"second"])

    run_scenario(scenario)


def test_concurrent_writes_of_one_client_each_get_their_own_version() -> None:
    async def scenario(sides: Sides) -> None:
        puts = [sides.here.put(OLD, b"%d" % at, consistency="one") for at in range(12)]
        versions = await asyncio.gather(*puts)

        assert len(set(versions) - {0}) == len(puts)
        assert await sides.values(OLD) == (b"%d" % versions.index(max(versions)), [])

    run_scenario(scenario)


# Deletes


async def expire(kv: AsyncStore, key: bytes) -> None:
    await kv.expire(key, 1)
    await asyncio.sleep(8)


DELETES: dict[str, Callable[[AsyncStore, bytes], Awaitable[object]]] = {
    "delete": lambda kv, key: kv.delete(key),
    "delete one": lambda kv, key: kv.delete(key, consistency="one"),
    "batch": lambda kv, key: kv.batch([Delete(key)]),
    "transaction": lambda kv, key: kv.txn([], [Delete(key), Put("other", "")]),
    "expiry": expire,
}


@pytest.mark.parametrize("how", DELETES)
def test_hinted_put_does_not_resurrect_key_deleted_by_others(how: str) -> None:
    async def scenario(sides: Sides) -> None:
        await sides.partition()
        assert await sides.here._internals.write_with_handoff(NEW, "salt") == KEPT
        assert await sides.here._internals.write_with_handoff("{cart/8}x", "x") == KEPT
        await sides.there.put(NEW, "pepper")
        await DELETES[how](sides.there, NEW)

        await sides.heal()
        assert await sides.values(NEW) == (None, [b"salt"])
        assert await sides.values(b"{cart/8}x") == (b"x", []), "the same shard, but another key"

    run_scenario(scenario, keeps=("cart/", "{cart/"))


@pytest.mark.long
@pytest.mark.parametrize("has_replica", [True, False], ids=["replica", "no replica"])
def test_a_put_recreates_a_key_whose_delete_its_node_has_seen(
    has_replica: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(sides: Sides) -> None:
        await sides.there.delete(OLD)
        await asyncio.sleep(3)
        cluster = sides.cluster
        if not has_replica:
            monkeypatch.setattr(sides.local_queue._replicas, "_groups", {})
        await sides.local_queue.read(OLD, 5)  # it learns the configuration
        for name in ("n2", "n3"):
            cluster.nodes[name].crash()
        await asyncio.sleep(3)
        await cluster.nodes["n2"].start()
        monkeypatch.setitem(sides.local_queue._unresponsive, sides.local_queue._routing(OLD), None)

        assert await sides.here._internals.write_with_handoff(OLD, "again") == KEPT
        await sides.heal()
        assert await sides.values(OLD) == (b"again", [])

    run_scenario(scenario)


@pytest.mark.long
def test_a_delete_that_conflicts_is_a_sibling_until_it_is_merged() -> None:
    async def scenario(sides: Sides) -> None:
        await sides.partition()
        assert await sides.here._internals.write_with_handoff(OLD, None) == KEPT
        await sides.there.put(OLD, "rum")
        await sides.heal()

        assert await sides.there.with_copies("cart/") == [OLD]
        assert (await sides.values(OLD), await deletions(sides, OLD)) == ((b"rum", [b""]), [True])
        assert sides.local_queue.counts["dropped"] == 1
        await merge_seen(sides.there, OLD, None, (await read_siblings(sides.there, OLD)).seen)
        assert await sides.values(OLD) == (b"rum", [])

    run_scenario(scenario)


@pytest.mark.long
def test_two_deletes_do_not_conflict_and_an_empty_value_is_no_deletion() -> None:
    async def scenario(sides: Sides) -> None:
        await sides.partition()
        await sides.here.delete(OLD, consistency="one")
        await sides.here.put(NEW, "", consistency="one")
        await sides.there.delete(OLD)
        await sides.there.put(NEW, "salt")
        await sides.heal()

        assert await sides.values(OLD) == (None, [])
        assert await deletions(sides, NEW) == [False]

    run_scenario(scenario)


# Handoff and shutdown


def test_write_during_handoff_does_not_overwrite_conflicting_value() -> None:
    async def scenario(sides: Sides) -> None:
        local_queue = sides.local_queue
        await sides.partition()
        await local_queue.write(OLD, b"ours", 5)
        await sides.there.put(OLD, "theirs")
        sides.cluster.network.heal()
        while not local_queue._is_responsive(OLD):  # noqa: ASYNC110  (no event marks this moment)
            await asyncio.sleep(0.0001)
        assert local_queue.status().keys == 1

        await local_queue.write(OLD, b"ours again", 5)
        await sides.heal()
        value, siblings = await sides.values(OLD)
        assert value == b"theirs" and b"ours again" in siblings

    run_scenario(scenario)


def test_a_client_moves_to_the_next_node_when_its_node_shuts_down() -> None:
    async def scenario(sides: Sides) -> None:
        kv, local_queue = sides.here, sides.local_queue
        await kv.put(OLD, "first", consistency="one")
        in_flight = asyncio.create_task(local_queue.write(NEW, b"salt", 5))
        await asyncio.sleep(0)
        await local_queue.close()

        assert (await in_flight).status is HintedStatus.DONE
        assert await kv.put(OLD, "second", consistency="one") > 0
        assert await kv.get(OLD, consistency="one") == b"second"
        with pytest.raises(Refused, match="shutting down") as refusal:  # as a 0.3.0 client asks
            await HintedHandoffService(local_queue).handle_request(
                encode_message(hinted_handoff.HintedRequest(3, OLD, None, 1000)),
                TimeSlice(lambda: 0.0),
            )
        assert refusal.value.code == "UNAVAILABLE"

    run_scenario(scenario)


# Shard moves and upgrades


def test_tombstones_move_with_their_shard() -> None:
    async def scenario(sides: Sides) -> None:
        await sides.partition()
        assert await sides.here._internals.write_with_handoff(NEW, "salt") == KEPT
        assert await sides.here._internals.write_with_handoff("{cart/8}x", "x") == KEPT
        await sides.there.put(NEW, "pepper")
        await sides.there.delete(NEW)
        config, shard = sides.there._internals.config, sides.local_queue._routing(NEW)
        assert config is not None
        await sides.controller.move(shard, 3 - config.shards[shard])
        await asyncio.sleep(5)

        await sides.heal()
        assert await sides.values(NEW) == (None, [b"salt"])
        assert await sides.values(b"{cart/8}x") == (b"x", [])

    run_scenario(scenario, keeps=("cart/", "{cart/"), groups=2)


def test_below_level_5_writes_stay_hinted_until_the_level_rises() -> None:
    async def scenario(sides: Sides) -> None:
        assert {machine.level for machine in sides.cluster.machines(1)} == {4}
        assert await sides.here.put(NEW, "salt", consistency="one") == 0
        assert await sides.here.get(NEW, consistency="one") == b"salt"

        sides.cluster.nodes["n3"].crash()
        await sides.cluster.nodes["n3"].start()
        await asyncio.sleep(30)

        assert await sides.values(NEW) == (b"salt", [])

    run_scenario(scenario, older="n3")
