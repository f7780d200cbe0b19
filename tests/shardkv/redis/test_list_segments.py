"""Tests that segmented lists behave like short ones, survive crashes and leave no garbage."""

import asyncio
from collections.abc import Sequence
from random import Random
from typing import Any

import pytest

from shardkv.limits import KIB, VALUE_BYTES_MAX
from shardkv.redis import executor, segment_gc
from shardkv.redis.commands.table import Call
from shardkv.redis.data import long_list
from shardkv.redis.data.list_segments import is_piece, piece_name
from shardkv.redis.data.long_list import List
from shardkv.redis.data.rows import ReadRow, Rows
from shardkv.redis.data.values import decode_value
from shardkv.types import Put
from tests.support.redis_cluster import Client, World, played, story
from tests.support.redis_keys import Keys, told
from tests.support.seeds import some

RANDOM = """
RPUSH k m m m m m m m|LPUSH k m m m m m m m|RPUSH k m|LPUSH k m|RPUSH k m m m m m m m m m m m m
LPOP k|RPOP k|LPOP k c|RPOP k c|LSET k i m|LINSERT k AFTER m m|LINSERT k BEFORE m m|LREM k i m
LTRIM k c -1|LTRIM k 1 -4|LMOVE k k LEFT RIGHT|RPOPLPUSH k k|LRANGE k i i|LINDEX k i|LLEN k
LPOS k m RANK -2|LPOS k m COUNT 0 MAXLEN 30|EXPIRE k 100
"""
RARE = "RENAME k k|COPY k k REPLACE|SORT k ALPHA STORE k|DEL k|GETSET k m|LTRIM k i i|MOVE k 0"


def needed(stored: dict[bytes, bytes]) -> set[bytes]:
    """The homes and pieces that the lists among these refer to."""
    names = set()
    for name, data in stored.items():
        if not is_piece(name) and isinstance(value := decode_value(data), List) and value.home:
            assert stored[value.home] == name
            names |= {value.home, *[piece_name(value.home, number) for number in value.pieces]}
    return names


@pytest.mark.slow
@pytest.mark.parametrize("seed", some(range(8)))
def test_a_list_in_pieces_answers_as_a_whole_one(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng, whole, cut = Random(seed), Keys(), Keys()
    often, rare = (
        [t.split() for t in x.replace("\n", "|").split("|") if t] for x in (RANDOM, RARE)
    )
    picks = {
        "k": lambda: rng.choice((b"a", b"{b}")),
        "m": lambda: b"%d" % rng.randrange(30) * rng.choice((1, 1, 1, 9)),
        "i": lambda: b"%d" % rng.randint(-40, 40),
        "c": lambda: b"%d" % rng.randrange(9),
    }
    most = 0
    if seed % 2:  # as if each were too long to be written anew
        monkeypatch.setattr("shardkv.redis.data.rows.MOVED_BYTES_MAX", 0)
    for _ in range(200):
        calls = []
        for _ in range(rng.choice((1, 1, 4))):
            name, *words = rng.choice(rare if rng.random() < 0.03 else often)
            calls.append(Call(name.lower(), [picks.get(w, w.encode)() for w in words]))
        calls += [Call("lrange", [key, b"0", b"-1"]) for key in (b"a", b"{b}")]
        cut.now += 1
        monkeypatch.setattr(long_list, "PIECE_BYTES", VALUE_BYTES_MAX)
        expected = told(whole.run(*calls))
        monkeypatch.setattr(long_list, "PIECE_BYTES", 40)

        assert told(cut.run(*calls)) == expected, calls
        assert needed(cut.stored) == {*filter(is_piece, cut.stored)}, calls
        most = max(most, len(cut.stored))
    assert most > 12


@pytest.mark.slow
def test_a_queue_has_no_end_at_a_megabyte_and_a_push_costs_its_own_size() -> None:
    store, items = Keys(), [b"%04d" % at * 2_500 for at in range(150)]
    for item in items:
        store.ask(b"RPUSH", b"q", item)

    assert len(store.stored[b"q"]) < 70 * KIB and store.written < 3 * 150 * 10_000
    before = store.written
    assert [store.ask(b"LPOP", b"q") for _ in items] == items
    assert store.written - before < 70 * KIB and not store.stored


def test_bytes_that_were_copied_to_another_key_have_no_right_to_the_pieces() -> None:
    store = Keys()
    store.ask(b"RPUSH", b"q", *[b"x" * 20_000] * 3)
    store.stored[b"copy"] = store.stored[b"q"]

    assert told(store.ask(b"LPOP", b"copy")).startswith("ERR this value was changed")
    assert store.ask(b"DEL", b"copy") == 1
    assert store.ask(b"LRANGE", b"q", b"0", b"-1") == [b"x" * 20_000] * 3
    assert told(store.ask(b"GET", max(store.stored))).startswith("ERR keys of this form")


def test_a_list_takes_its_pieces_to_its_new_name() -> None:
    """Rights to pieces are those to the name in their keys."""
    store, items = Keys(), [b"%04d" % at * 250 for at in range(100)]
    store.ask(b"RPUSH", b"tmp/r", *items)
    for words in ((b"RENAME", b"tmp/r", b"new/r"), (b"RENAMENX", b"new/r", b"web/r")):
        store.ask(*words)
        assert all(name.startswith(b"{%b}" % words[2]) for name in store.stored.keys() - {words[2]})
    assert store.ask(b"LRANGE", b"web/r", b"0", b"-1") == items

    seen = {name: ReadRow(data, 1, None) for name, data in store.stored.items()}
    rows = Rows(seen | {b"\0\1web/r": ReadRow(None, 0, None)}, store.now)
    assert executor.execute_calls([Call("move", [b"web/r", b"1"])], rows) == [1]
    put = [write.key for write in rows.commit({})[1] if isinstance(write, Put)]
    assert len(put) > 2 and all(b"\0\1web/r" in name for name in put)


@pytest.mark.release
@story
async def test_lists_of_any_length_are_renamed(world: World) -> None:
    """What one transaction cannot write anew stays where it is."""
    client, item = world.client(), "x" * 1000
    for key, count in (("a", 880), ("b", 880), ("c", 1200)):
        for _ in range(4):
            await filled(client, key, [item] * (count // 4))
    for command in ("MULTI", "RENAME c z", "RENAME a x", "RENAME b y"):
        await client.ask(command)

    assert await client.ask("EXEC") == ["OK"] * 3
    await asyncio.sleep(1)
    assert [await client.ask(f"LLEN {key}") for key in "xyz"] == [880, 880, 1200]
    left = await stored(world)
    assert {name[:3] for name in needed(left)} == {b"{x}", b"{b}", b"{c}"}
    assert needed(left) == {*filter(is_piece, left)}


ITEMS = [f"{at:03}" * 30 for at in range(100)]


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """A piece has two of the items, and a commit deletes few."""
    monkeypatch.setattr(long_list, "PIECE_BYTES", 150)
    monkeypatch.setattr(executor, "DROPPED_MAX", 4)


async def stored(world: World) -> dict[bytes, bytes]:
    rows = [row async for row in world.kv.list(values=True) if row.key != segment_gc.SWEEPER]
    return {row.key: row.value or b"" for row in rows}


async def filled(client: Client, key: str = "q", items: Sequence[str] = ITEMS) -> Any:
    return await client.ask(["RPUSH", key, *items])


@pytest.mark.release
@pytest.mark.usefixtures("small")
@story
async def test_pieces_are_out_of_sight_and_go_with_their_list(world: World) -> None:
    one, other = world.client(), world.client(1)
    await filled(one)
    assert await other.ask("KEYS *") == ["q"] and await other.ask("DBSIZE") == 1
    assert await other.ask("RENAME q r") == "OK"
    assert await one.ask("LRANGE r 0 -1") == ITEMS

    for command in ("DEL r", "SET r x", "FLUSHDB"):
        await one.ask(command)
        await asyncio.sleep(1)
        assert not any(map(is_piece, await stored(world))), command
        await one.ask("DEL r")
        await filled(one, "r")

    await world.kv.delete("r")  # by another door
    await filled(other, "r", ITEMS[:9])
    await asyncio.sleep(1)
    left = await stored(world)
    assert needed(left) == left.keys() - {b"r"}


@pytest.mark.release
@pytest.mark.usefixtures("small")
@story
async def test_a_reader_whose_pieces_are_dropped_meanwhile_reads_again(world: World) -> None:
    takes, reads = world.client(), world.client(1)
    await filled(takes)

    async def take() -> None:
        for at in range(0, 96, 4):
            assert await takes.ask("LPOP q 4") == ITEMS[at : at + 4]

    taking = asyncio.ensure_future(take())
    while not taking.done():
        world.account(1).runner.remembered.resize(0)
        found = await reads.ask("LRANGE q 0 -1")
        assert found == ITEMS[-len(found) :]
    await taking


@pytest.mark.release
@pytest.mark.usefixtures("small")
def test_a_queue_is_whole_wherever_its_gateway_dies() -> None:
    async def tell(world: World) -> None:
        other, lengths = world.client(), set()
        for step in range(1, 9):
            await world.add_gateway()
            await filled(other, f"q{step}", ITEMS[:30])
            dies, clerk = world.client(step), world.account(step).kv
            await dies.ask(f"LSET q{step} 0 {ITEMS[0]}")
            dies.send(f"LTRIM q{step} 20 -1")
            await asyncio.sleep(0.0002 * (2**step - 2))
            await clerk.close()
            await world.end_gateway(step)
            await asyncio.sleep(0.5)

            found = await world.client().ask(f"LRANGE q{step} 0 -1")
            assert found in (ITEMS[:30], ITEMS[20:30]), step
            lengths.add(len(found))
        assert lengths == {10, 30}
        await segment_gc.sweep(world.kv, b"{")
        left = await stored(world)
        assert needed(left) == {*filter(is_piece, left)}

    played(tell, gateways=1)


@pytest.mark.release
@pytest.mark.usefixtures("small")
def test_pieces_of_a_list_that_has_ended_are_swept(monkeypatch: pytest.MonkeyPatch) -> None:
    async def tell(world: World) -> None:
        client = world.client()
        await filled(client, "ends", ITEMS[:9])
        await filled(client, "a", ITEMS[:9])
        await client.ask("PEXPIRE ends 1")
        for _ in range(20):  # it is never where it was
            await client.ask("RENAME a b")
            await client.ask("RENAME b a")
            await asyncio.sleep(0.5)

        left = await stored(world)
        assert needed(left) == left.keys() - {b"a"}
        assert await world.client(1).ask("LRANGE a 0 -1") == ITEMS[:9]

    monkeypatch.setattr(
        "shardkv.redis.data.rows.MOVED_BYTES_MAX", 0
    )  # its pieces stay where they are
    monkeypatch.setattr(segment_gc, "SWEEP_SECONDS", 2)
    monkeypatch.setattr(segment_gc, "SECOND_LOOK_SECONDS", 1)
    played(tell)
