"""Tests for hinted handoff while a quorum is unavailable.

Random runs check that every value is accounted for, and scripted scenarios cover rare cases.
`tests/scorecard/hinted_handoff.py` has mutations that the random runs must detect.
"""

import asyncio

import pytest

import shardkv.node.hinted_handoff.queue
import shardkv.node.hinted_handoff.view
from shardkv.client.hint_nodes import ASSUME_ALIVE_SECONDS
from shardkv.client.siblings import SiblingsChanged, merge_seen, read_siblings
from shardkv.common.routing import hash_tag
from shardkv.errors import CheckFailed, InvalidArgument, Unavailable
from shardkv.node.hinted_handoff.rows import decode_hints
from shardkv.protocol.hinted_handoff import HintedStatus, original_of, sibling_prefix
from simulator.node import HINTS as KEPT_DISK
from simulator.scenario import ScenarioConfig, play
from tests.support.hinted import IDLE_SECONDS, KEPT, Sides, crash_after_delivery, run_scenario


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 9))
def test_no_hinted_write_is_silently_lost(seed: int) -> None:
    play(f"hinted_handoff/{seed}", ScenarioConfig(also=("hinted-handoff",)))


def test_conflict_keeps_siblings_and_merge_removes_only_seen_ones() -> None:
    async def body(sides: Sides) -> None:
        here, there, clock = sides.here, sides.there, asyncio.get_running_loop().time
        await sides.partition()
        began = clock()  # this client has no configuration yet
        assert await here._internals.write_with_handoff("cart/7", "tea, milk") == KEPT
        assert clock() - began < 0.7
        assert await here.get_row("cart/7", consistency="one") == (b"tea, milk", 0)
        await there.put("cart/7", "tea, rum")
        await sides.heal()

        assert await sides.values(b"cart/7") == (b"tea, rum", [b"tea, milk"])
        assert await there.with_copies("cart/") == await there.with_copies() == [b"cart/7"]
        assert await there.with_copies("cart/8") == []
        before = await read_siblings(there, b"cart/7")
        with pytest.raises(InvalidArgument, match="copies must be"):
            await there.merge("cart/8", None, before.copies)
        await there.put(before.copies[0].key, "tea, milk, salt")
        with pytest.raises(CheckFailed):
            await there.merge("cart/7", "all", before.copies)
        with pytest.raises(SiblingsChanged):
            await merge_seen(there, b"cart/7", b"all", before.seen)
        await merge_seen(there, b"cart/7", b"all", (await read_siblings(there, b"cart/7")).seen)
        assert await sides.values(b"cart/7") == (b"all", [])

    run_scenario(body)


@pytest.mark.long
def test_only_plain_writes_to_configured_prefixes_are_hinted() -> None:
    async def body(sides: Sides) -> None:
        here = sides.here
        await sides.partition()

        for write in (
            here.put("stock/7", "1", consistency="one", timeout=1),
            here.put("cart/7", "1", timeout=1),
            here.put("cart/7", "1", consistency="one", if_version=1, timeout=1),
            here.put("cart/7", "1", consistency="one", ttl=5, timeout=1),
            here.delete("cart/7", consistency="one", idempotency_key="a", timeout=1),
        ):
            with pytest.raises(Unavailable):
                await write
        assert sides.local_queue.status().keys == 0

    run_scenario(body)


@pytest.mark.long
def test_without_hinting_unresponsive_node_delays_only_first_call() -> None:
    async def body(sides: Sides) -> None:
        clock = asyncio.get_running_loop().time
        await sides.partition()
        await sides.there.put("cart/7", "rum", consistency="one")
        await asyncio.sleep(ASSUME_ALIVE_SECONDS + 1)

        began = clock()
        assert await sides.there.put("cart/7", "gin", consistency="one") > 0
        assert clock() - began < 0.2

    run_scenario(body, keeps=())


def test_hinted_write_is_durable_before_it_is_acknowledged() -> None:
    async def body(sides: Sides) -> None:
        await sides.partition()

        assert (await sides.local_queue.write(b"cart/8", b"salt", 5)).status is HintedStatus.HINTED
        rows = sides.n1.drive.image().volumes[KEPT_DISK].values()
        assert [held and held.head.value for held in map(decode_hints, rows)] == [b"salt"]

    run_scenario(body)


def test_isolated_node_keeps_keys_and_hints_across_restart() -> None:
    async def body(sides: Sides) -> None:
        await sides.partition()
        assert await sides.here._internals.write_with_handoff("cart/8", "salt") == KEPT
        sides.n1.crash()
        await sides.n1.start()

        assert await sides.here.get("cart/7", consistency="one") == b"tea"
        assert await sides.here._internals.write_with_handoff("cart/7", None) == KEPT
        await sides.heal()
        assert await sides.values(b"cart/7") == (None, [])
        assert await sides.values(b"cart/8") == (b"salt", [])

    run_scenario(body)


def test_redelivered_hinted_write_is_deduplicated() -> None:
    async def body(sides: Sides) -> None:
        await crash_after_delivery(sides)

        await sides.n1.start()
        await sides.heal()
        assert await sides.values(b"cart/8") == (None, [])

    run_scenario(body)


def test_redelivery_after_session_expiry_does_not_resurrect_key() -> None:
    async def body(sides: Sides) -> None:
        await crash_after_delivery(sides)
        await asyncio.sleep(3 * IDLE_SECONDS)

        await sides.n1.start()
        await sides.heal()
        assert await sides.values(b"cart/8") == (None, [b"salt"])

    run_scenario(body)


def test_cancelled_write_is_not_delivered_later() -> None:
    async def body(sides: Sides) -> None:
        await sides.partition(0)  # n1 has not yet noticed the partition
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(sides.local_queue.write(b"cart/7", b"late", 10), 0.3)
        await asyncio.sleep(3)

        await sides.heal()
        assert await sides.values(b"cart/7") == (b"tea", [])

    run_scenario(body)


@pytest.mark.parametrize("key", [b"cart/7", b"cart/8"], ids=["there", "absent"])
def test_node_reads_its_recent_write_while_its_replica_lags(key: bytes) -> None:
    async def body(sides: Sides) -> None:
        here = sides.here
        await sides.partition(6)
        await sides.heal()  # n1 is now a follower, so it responds to a write before applying it
        await sides.there.put("{cart/8}gone", "with a version above that of any other")
        await sides.there.delete("{cart/8}gone")
        assert (await sides.local_queue.write(key, b"milk", 5)).version > 0  # like HTTP
        await sides.partition()

        assert sides.local_queue.peek(key).value in (b"tea", None)
        assert await here.get(key, consistency="one") == b"milk"
        assert await here._internals.write_with_handoff(key, "milk, rum") == KEPT
        await sides.heal()
        assert await sides.values(key) == (b"milk, rum", [])

    run_scenario(body)


@pytest.mark.long
def test_hinted_write_does_not_replace_value_it_could_not_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(shardkv.node.hinted_handoff.view, "RECENT_BYTES_MAX", 0)

    async def body(sides: Sides) -> None:
        await sides.partition(6)
        await sides.heal()
        await sides.local_queue.write(b"cart/7", b"tea", 5)  # it finds the leader
        await asyncio.sleep(1)
        await sides.local_queue.write(b"cart/7", b"tea, milk", 5)  # like the HTTP API
        await sides.partition()

        assert await sides.here.get("cart/7", consistency="one") == b"tea"
        assert await sides.here._internals.write_with_handoff("cart/7", "tea, rum") == KEPT
        await sides.heal()
        assert await sides.values(b"cart/7") == (b"tea, milk", [b"tea, rum"])

    run_scenario(body)


def test_node_sees_delete_of_key_that_it_wrote() -> None:
    async def body(sides: Sides) -> None:
        await sides.here._internals.write_with_handoff("cart/8", "salt")
        await sides.there.delete("cart/8")
        await asyncio.sleep(1)
        await sides.partition()

        assert await sides.here.get("cart/8", consistency="one") is None
        assert await sides.here._internals.write_with_handoff("cart/8", "pepper") == KEPT
        await sides.heal()
        assert await sides.values(b"cart/8") == (b"pepper", [])

    run_scenario(body)


def test_node_without_replica_expires_its_cached_write(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(sides: Sides) -> None:
        monkeypatch.setattr(sides.local_queue._replicas, "_groups", {})
        await sides.here._internals.write_with_handoff("cart/8", "salt")
        assert await sides.here.get("cart/8", consistency="one") == b"salt"

        await sides.there.delete("cart/8")
        await asyncio.sleep(1)
        assert await sides.here.get("cart/8", consistency="one") is None

    run_scenario(body)


def test_continuously_written_key_is_still_handed_off() -> None:
    async def body(sides: Sides) -> None:
        await sides.partition()
        await sides.here._internals.write_with_handoff("cart/7", "0")
        await sides.there.put("cart/7", "theirs")
        sides.cluster.network.heal()

        async with asyncio.timeout(8):
            while await sides.here._internals.write_with_handoff("cart/7", "ours") == KEPT:
                pass
        value, copies = await sides.values(b"cart/7")
        assert (value, set(copies)) == (b"ours", {b"ours"})

    run_scenario(body)


@pytest.mark.long
def test_merge_handles_more_siblings_than_fit_one_command() -> None:
    async def body(sides: Sides) -> None:
        many = {f"{{cart/7}}/copy/{n:016x}": "salt" for n in range(600)}
        await sides.there.put_many(many)

        seen = (await read_siblings(sides.there, b"cart/7")).seen
        assert (await merge_seen(sides.there, b"cart/7", b"all", seen))[1] == len(many)
        assert await sides.values(b"cart/7") == (b"all", [])

    run_scenario(body)


def test_full_hint_queue_rejects_new_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shardkv.node.hinted_handoff.queue, "HINTED_KEYS_MAX", 1)

    async def body(sides: Sides) -> None:
        await sides.partition()
        await sides.here.put("cart/7", "rum", consistency="one")

        with pytest.raises(Unavailable, match="hinted writes on n1 are at their limit"):
            await sides.here.put("cart/8", "salt", consistency="one")
        for value in ("gin", "a longer value", "", None):
            assert await sides.here._internals.write_with_handoff("cart/7", value) == KEPT

    run_scenario(body)


@pytest.mark.parametrize(
    ("key", "place"),
    [
        (b"cart/7", b"{cart/7}/copy/"),
        (b"a{b", b"{a{b}/copy/"),
        (b"{7}cart", b"{7}cart/copy/"),
        (b"{a}b}", b"{a}b}/copy/"),
        (b"a}b", None),  # its sibling prefix would collide with the previous key's
        (b"{cart/7}", None),
        (b"k" * 4073, None),
    ],
    ids=lambda value: repr(value)[:20],
)
def test_sibling_keys_share_slot_and_map_back_to_their_key(key: bytes, place: bytes | None) -> None:
    assert sibling_prefix(key) == place
    if place is not None:
        copy = place + b"0123456789abcdef"
        assert (original_of(copy), hash_tag(copy)) == (key, hash_tag(key))
        assert original_of(copy + b"0") is None
