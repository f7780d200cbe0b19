"""Tests for hinted handoff while a quorum is unavailable.

Random runs check that every value is accounted for, and scripted scenarios cover rare cases.
`tests/scorecard/hinted_handoff.py` has the mutations that these tests must detect.
"""

import asyncio

import pytest

import shardkv.hinted_handoff.queue
import shardkv.hinted_handoff.view
from shardkv.client.hint_nodes import SURE_SECONDS
from shardkv.client.siblings import COPIES_MAX, NotAllSeen, merge_seen, siblings
from shardkv.errors import CheckFailed, InvalidArgument, Unavailable
from shardkv.hinted_handoff.rows import decoded
from shardkv.protocol.hinted_handoff import HintedStatus, original_of, sibling_prefix
from shardkv.routing import slot_of
from simulator.node import KEPT as KEPT_DISK
from simulator.scenario import ScenarioConfig, play
from tests.support.hinted import IDLE_SECONDS, KEPT, Sides, done_and_not_heard_of, told
from tests.support.seeds import some


@pytest.mark.slow
@pytest.mark.parametrize("seed", some(range(1, 9)))
def test_every_value_is_accounted_for(seed: int) -> None:
    play(f"hinted_handoff/{seed}", ScenarioConfig(also=("hinted-handoff",)))


def test_two_sides_leave_both_values_and_a_merge_takes_only_what_it_has_seen() -> None:
    async def story(sides: Sides) -> None:
        here, there, clock = sides.here, sides.there, asyncio.get_running_loop().time
        await sides.part()
        began = clock()  # this client has never heard of a configuration
        assert await here.write_or_keep("cart/7", "tea, milk") == KEPT
        assert clock() - began < 0.7
        assert await here.get_row("cart/7", consistency="one") == (b"tea, milk", 0)
        await there.put("cart/7", "tea, rum")
        await sides.heal()

        assert await sides.values(b"cart/7") == (b"tea, rum", [b"tea, milk"])
        assert await there.with_copies("cart/") == await there.with_copies() == [b"cart/7"]
        assert await there.with_copies("cart/8") == []
        before = await siblings(there, b"cart/7")
        with pytest.raises(InvalidArgument, match="copies must be"):
            await there.merge("cart/8", None, before.copies)
        await there.put(before.copies[0].key, "tea, milk, salt")
        with pytest.raises(CheckFailed):
            await there.merge("cart/7", "all", before.copies)
        with pytest.raises(NotAllSeen):
            await merge_seen(there, b"cart/7", b"all", before.seen)
        await merge_seen(there, b"cart/7", b"all", (await siblings(there, b"cart/7")).seen)
        assert await sides.values(b"cart/7") == (b"all", [])

    told(story)


def test_only_plain_writes_of_the_named_keys_are_kept() -> None:
    async def story(sides: Sides) -> None:
        here = sides.here
        await sides.part()

        for write in (
            here.put("stock/7", "1", consistency="one", timeout=1),
            here.put("cart/7", "1", timeout=1),
            here.put("cart/7", "1", consistency="one", if_version=1, timeout=1),
            here.put("cart/7", "1", consistency="one", ttl=5, timeout=1),
            here.delete("cart/7", consistency="one", once="a", timeout=1),
        ):
            with pytest.raises(Unavailable):
                await write
        assert sides.keeper.about().keys == 0

    told(story)


def test_where_nothing_is_kept_a_silent_node_holds_up_the_first_call_alone() -> None:
    async def story(sides: Sides) -> None:
        clock = asyncio.get_running_loop().time
        await sides.part()
        await sides.there.put("cart/7", "rum", consistency="one")
        await asyncio.sleep(SURE_SECONDS + 1)

        began = clock()
        assert await sides.there.put("cart/7", "gin", consistency="one") > 0
        assert clock() - began < 0.2

    told(story, keeps=())


def test_a_write_is_on_the_disk_when_it_is_answered() -> None:
    async def story(sides: Sides) -> None:
        await sides.part()

        assert (await sides.keeper.write(b"cart/8", b"salt", 5)).end is HintedStatus.KEPT
        rows = sides.n1.drive.image().volumes[KEPT_DISK].values()
        assert [held and held.head.value for held in map(decoded, rows)] == [b"salt"]

    told(story)


def test_a_node_that_starts_alone_knows_its_keys_and_what_it_kept() -> None:
    async def story(sides: Sides) -> None:
        await sides.part()
        assert await sides.here.write_or_keep("cart/8", "salt") == KEPT
        sides.n1.crash()
        await sides.n1.start()

        assert await sides.here.get("cart/7", consistency="one") == b"tea"
        assert await sides.here.write_or_keep("cart/7", None) == KEPT
        await sides.heal()
        assert await sides.values(b"cart/7") == (None, [])
        assert await sides.values(b"cart/8") == (b"salt", [])

    told(story)


@pytest.mark.slow
def test_a_write_that_is_handed_over_again_is_not_done_again() -> None:
    async def story(sides: Sides) -> None:
        await done_and_not_heard_of(sides)

        await sides.n1.start()
        await sides.heal()
        assert await sides.values(b"cart/8") == (None, [])

    told(story)


def test_a_write_whose_number_is_forgotten_does_not_bring_back_what_was_deleted() -> None:
    async def story(sides: Sides) -> None:
        await done_and_not_heard_of(sides)
        await asyncio.sleep(3 * IDLE_SECONDS)

        await sides.n1.start()
        await sides.heal()
        assert await sides.values(b"cart/8") == (None, [b"salt"])

    told(story)


def test_a_write_whose_caller_has_left_does_not_come_later() -> None:
    async def story(sides: Sides) -> None:
        await sides.part(0)  # n1 does not know it yet
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(sides.keeper.write(b"cart/7", b"late", 10), 0.3)
        await asyncio.sleep(3)

        await sides.heal()
        assert await sides.values(b"cart/7") == (b"tea", [])

    told(story)


@pytest.mark.parametrize("key", [b"cart/7", b"cart/8"], ids=["there", "absent"])
def test_a_node_shows_what_it_replaces_though_its_replica_is_behind(key: bytes) -> None:
    async def story(sides: Sides) -> None:
        here = sides.here
        await sides.part(6)
        await sides.heal()  # n1 follows now, so it answers a write before it applies it
        await sides.there.put("{cart/8}gone", "with a version above that of any other")
        await sides.there.delete("{cart/8}gone")
        assert (await sides.keeper.write(key, b"milk", 5)).version > 0  # as by HTTP
        await sides.part()

        assert sides.keeper.peek(key).value in (b"tea", None)
        assert await here.get(key, consistency="one") == b"milk"
        assert await here.write_or_keep(key, "milk, rum") == KEPT
        await sides.heal()
        assert await sides.values(key) == (b"milk, rum", [])

    told(story)


def test_a_write_that_a_node_cannot_show_is_not_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shardkv.hinted_handoff.view, "RECENT_BYTES_MAX", 0)

    async def story(sides: Sides) -> None:
        await sides.part(6)
        await sides.heal()
        await sides.keeper.write(b"cart/7", b"tea", 5)  # it finds the leader
        await asyncio.sleep(1)
        await sides.keeper.write(b"cart/7", b"tea, milk", 5)  # as by HTTP
        await sides.part()

        assert await sides.here.get("cart/7", consistency="one") == b"tea"
        assert await sides.here.write_or_keep("cart/7", "tea, rum") == KEPT
        await sides.heal()
        assert await sides.values(b"cart/7") == (b"tea, milk", [b"tea, rum"])

    told(story)


def test_a_key_that_was_deleted_since_a_node_wrote_it_is_absent_to_that_node() -> None:
    async def story(sides: Sides) -> None:
        await sides.here.write_or_keep("cart/8", "salt")
        await sides.there.delete("cart/8")
        await asyncio.sleep(1)
        await sides.part()

        assert await sides.here.get("cart/8", consistency="one") is None
        assert await sides.here.write_or_keep("cart/8", "pepper") == KEPT
        await sides.heal()
        assert await sides.values(b"cart/8") == (b"pepper", [])

    told(story)


def test_a_node_without_a_replica_does_not_show_its_own_write_for_ever(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def story(sides: Sides) -> None:
        monkeypatch.setattr(sides.keeper._replicas, "_groups", {})
        await sides.here.write_or_keep("cart/8", "salt")
        assert await sides.here.get("cart/8", consistency="one") == b"salt"

        await sides.there.delete("cart/8")
        await asyncio.sleep(1)
        assert await sides.here.get("cart/8", consistency="one") is None

    told(story)


def test_a_key_that_is_written_all_the_time_is_handed_over_all_the_same() -> None:
    async def story(sides: Sides) -> None:
        await sides.part()
        await sides.here.write_or_keep("cart/7", "0")
        await sides.there.put("cart/7", "theirs")
        sides.cluster.network.heal()

        async with asyncio.timeout(8):
            while await sides.here.write_or_keep("cart/7", "ours") == KEPT:
                pass
        value, copies = await sides.values(b"cart/7")
        assert (value, set(copies)) == (b"ours", {b"ours"})

    told(story)


def test_more_copies_are_merged_than_a_transaction_takes() -> None:
    async def story(sides: Sides) -> None:
        many = {f"{{cart/7}}/copy/{n:016x}": "salt" for n in range(2 * COPIES_MAX + 1)}
        await sides.there.put_many(many)

        assert (await merge_seen(sides.there, b"cart/7", b"all", None))[1] == len(many)
        assert await sides.values(b"cart/7") == (b"all", [])

    told(story)


def test_a_node_that_keeps_its_fill_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shardkv.hinted_handoff.queue, "HINTED_KEYS_MAX", 1)

    async def story(sides: Sides) -> None:
        await sides.part()
        await sides.here.put("cart/7", "rum", consistency="one")

        with pytest.raises(Unavailable, match="hinted writes on n1 are at their limit"):
            await sides.here.put("cart/8", "salt", consistency="one")
        assert await sides.here.write_or_keep("cart/7", "gin") == KEPT

    told(story)


@pytest.mark.parametrize(
    ("key", "place"),
    [
        (b"cart/7", b"{cart/7}/copy/"),
        (b"a{b", b"{a{b}/copy/"),
        (b"{7}cart", b"{7}cart/copy/"),
        (b"{a}b}", b"{a}b}/copy/"),
        (b"a}b", None),  # that would be the place of the one before
        (b"{cart/7}", None),
        (b"k" * 4073, None),
    ],
    ids=lambda value: repr(value)[:20],
)
def test_copies_lie_in_the_shard_of_their_key_and_are_its_alone(
    key: bytes, place: bytes | None
) -> None:
    assert sibling_prefix(key) == place
    if place is not None:
        copy = place + b"0123456789abcdef"
        assert (original_of(copy), slot_of(copy)) == (key, slot_of(key))
        assert original_of(copy + b"0") is None
