"""Tests expiry, renaming, overwriting, `WATCH` and blocking commands on large collections."""

import asyncio
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest
import redis

from shardkv.datadir.disk_space import DiskUsage
from shardkv.protocol.redis_segments import is_immutable
from shardkv.redis import segment_gc, segment_moves, segment_staging
from shardkv.redis.data.segments import encode_segment
from shardkv.redis.data.tree import Leaf
from shardkv.redis.store_client import allow_collection
from tests.support.redis_cluster import World, gateway_test, run_with_gateways
from tests.support.redis_large import (
    ADD,
    KINDS,
    MEMBERS,
    READ_ALL,
    fill,
    filling,
    leaked,
    members,
    stored,
    tiny,  # noqa: F401
)
from tests.support.redis_wire import real_server

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("tiny")]
REPLACING = [
    "DEL k",
    "UNLINK k other",
    "SET k v",
    "SET k v EX 100",
    "SET k v KEEPTTL",
    "SETEX k 100 v",
    "MSET k v other v",
    "EXPIRE k 0",
    "EXPIREAT k 1",
    "RENAME s k",
    "COPY s k REPLACE",
    "SUNIONSTORE k s",
    "SINTERSTORE k none",
    "ZUNIONSTORE k 1 s",
    "ZRANGESTORE k none 0 -1",
    "SORT s ALPHA STORE k",
    "BITOP NOT k none",
    "MOVE k 1",
    "FLUSHDB",
    "FLUSHALL",
]


@pytest.mark.parametrize("way", ["alone", "multi"])
def test_replacing_a_key_that_the_gateway_has_used_frees_its_segments(way: str) -> None:
    async def scenario(world: World) -> None:
        client, leaking = world.client(), []
        for at, command in enumerate(REPLACING if way == "alone" else REPLACING[:-2]):
            await client.ask("FLUSHALL", "SADD s 1")
            await fill(client, KINDS[at % len(KINDS)], "k")
            reply = await client.ask(*[command] if way == "alone" else ["MULTI", command, "EXEC"])
            assert comparable(reply) not in ("ERR", ["ERR"]), command
            leaking += [command] * bool(await leaked(world.kv))
        assert not leaking

    run_with_gateways(scenario, gateways=1)


@pytest.mark.parametrize("command", ["DEL k", "SET k v"])
def test_a_gateway_remembers_a_large_key_whose_value_it_has_not_cached(command: str) -> None:
    async def scenario(world: World) -> None:
        one, other = world.client(), world.client(1)
        for use in ("GET k", "TYPE k", "SADD k x"):
            await one.ask("DEL k")
            await fill(one, "set", "k")
            await other.ask(use)
            world.account(1).batcher.cache.resize(0)
            await other.ask(command)
            assert not await leaked(world.kv), use

    run_with_gateways(scenario)


@pytest.mark.parametrize("kind", KINDS)
def test_a_ttl_follows_a_large_key_until_it_expires(kind: str) -> None:
    async def scenario(world: World) -> None:
        one, other = world.client(), world.client(1)
        await fill(one, kind, "a")
        assert await other.ask("PEXPIRE a 3000") == 1
        await one.ask(ADD[kind].format("a", "new", 99), "RENAME a b", "COPY b c", "COPY b kept")
        assert await other.ask("PERSIST kept") == 1
        assert [await one.ask(f"TTL {key}") for key in ("a", "b", "c", "kept")] == [-2, 3, 3, -1]
        assert await members(other, kind, "b") == [*MEMBERS, "new"]

        await asyncio.sleep(4)
        assert [await members(each, kind, "b") for each in (one, other)] == [[], []]
        await one.ask(ADD[kind].format("c", "again", 1))
        assert await members(other, kind, "c") == ["again"] and await other.ask("TTL c") == -1
        await segment_gc.sweep(world.kv, b"{")
        assert not await leaked(world.kv)
        assert await members(one, kind, "kept") == [*MEMBERS, "new"]

    run_with_gateways(scenario)


GENERIC = """RENAME k k|RENAME k k|RENAMENX k k|COPY k k|COPY k k REPLACE|COPY k k DB d REPLACE
    MOVE k d|MOVE k d|DEL k|UNLINK k k|SET k v|SETNX k v|MSET k v k v|GETDEL k|EXPIRE k 9000
    EXPIRE k 0|PERSIST k|TYPE k|EXISTS k k|SUNIONSTORE k k k|ZUNIONSTORE k 2 k k|LTRIM k 9 -1
    LMOVE k k LEFT RIGHT|ZPOPMIN k 9|XTRIM k MAXLEN 9|SMOVE k k member-001|INCR k"""


def comparable(reply: Any) -> Any:
    """Reduce an error to its code, which redis-py does not report for `ERR`."""
    if isinstance(reply, list):
        return [comparable(each) for each in reply]
    if isinstance(reply, Exception) or type(reply).__name__ == "Error":
        return "WRONGTYPE" if "WRONGTYPE" in str(reply) else "ERR"
    return reply


@pytest.mark.parametrize("rival", ["push", "trim", "sweep", "damage"])
def test_a_rename_loses_nothing_that_happens_while_it_copies(
    rival: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(world: World) -> None:
        client, expected, rounds = world.client(), [*MEMBERS], count()
        await fill(client, "list", "a")

        async def write_and_interfere(*arguments: Any) -> None:
            await segment_staging.write_segments(*arguments)
            if next(rounds):
                return
            if rival == "push":
                expected.append("new")
                await world.client(1).ask("RPUSH a new")
            elif rival == "trim":
                del expected[8:]
                await world.client(1).ask("LTRIM a 0 7")
                await asyncio.sleep(0.3)
            elif rival == "sweep":
                await segment_gc.sweep(world.kv, b"{")
            else:
                rows = await stored(world.kv)
                names = [n for n in rows if n.startswith(b"{a}") and is_immutable(n)]
                await segment_gc.delete_segments(world.kv, names)

        monkeypatch.setattr(segment_moves, "READ_AT_ONCE", 1)
        monkeypatch.setattr(segment_moves, "write_segments", write_and_interfere)
        reply = await client.ask("RENAME a b")

        if rival == "damage":
            assert reply.startswith("ERR this value was changed")
            assert await client.ask("DEL a b") == 1
        else:
            assert reply == "OK"
            assert await world.client(1).ask("LRANGE b 0 -1") == expected
        assert not await leaked(world.kv)

    run_with_gateways(scenario)


def test_a_rename_that_fills_the_disk_leaves_no_partial_copy(monkeypatch) -> None:
    async def scenario(world: World) -> None:
        client = world.client()
        await fill(client, "list", "a")

        async def write_and_fill(*arguments: Any) -> None:
            await segment_staging.write_segments(*arguments)
            for node in world.cluster.nodes.values():
                node.space = DiskUsage(1, 2**30)
                node.disk_space.start()
            await asyncio.sleep(3)

        monkeypatch.setattr(segment_moves, "READ_AT_ONCE", 1)
        monkeypatch.setattr(segment_moves, "write_segments", write_and_fill)

        assert "disk" in await client.ask("RENAME a b")

        await asyncio.sleep(1)
        assert not [name for name in await stored(world.kv) if name.startswith(b"{b}")]
        assert await client.ask("LRANGE a 0 -1") == [*MEMBERS]

    run_with_gateways(scenario)


@pytest.mark.parametrize("seed", range(4))
def test_generic_commands_on_large_keys_reply_as_redis_does(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng, names = Random(seed), ("a", "b", "c{tag}")
    picks = {"k": lambda: rng.choice(names), "d": lambda: rng.choice("01")}
    templates = GENERIC.replace("\n", "|").split("|")

    def some_commands() -> list[str]:
        if rng.random() < 0.3:
            return [f"DEL {(key := rng.choice(names))}", *filling(rng.choice(KINDS), key)]
        return [" ".join(picks[w]() if w in picks else w for w in rng.choice(templates).split())]

    async def scenario(world: World) -> None:
        clients = [world.client(), world.client(1)]

        async def same(*commands: str, is_sorted: bool = False) -> Any:
            client = rng.choice(clients)
            for command in commands:
                try:
                    expected = real.execute_command(*command.split())
                except redis.ResponseError as error:
                    expected = error
            found, expected = comparable(await client.ask(*commands)), comparable(expected)
            assert sorted(found) == sorted(expected) if is_sorted else found == expected, commands
            return found

        for _ in range(40):
            select = f"SELECT {rng.choice('001')}"
            commands = [each for _ in range(rng.choice((1, 1, 4))) for each in some_commands()]
            await same(select, *commands if len(commands) == 1 else ["MULTI", *commands, "EXEC"])
            for key in names:
                if (kind := await same(select, f"TYPE {key}")) in KINDS:
                    read = READ_ALL[kind].format(key)
                    await same(select, read, is_sorted=kind in ("hash", "set"))
                    has_ttl = await rng.choice(clients).ask(select, f"TTL {key}") > 0
                    assert has_ttl == (real.execute_command("TTL", key) > 0)
        await leaked(world.kv)
        await segment_gc.sweep(world.kv, b"{")
        assert not await leaked(world.kv)

    options = {"protocol": 2, "decode_responses": True, "single_connection_client": True}
    with real_server(tmp_path) as port, redis.Redis("127.0.0.1", port, **options) as real:
        real.response_callbacks.clear()
        run_with_gateways(scenario, seed=seed)


@pytest.mark.parametrize("kind", KINDS)
def test_watch_sees_changes_to_a_large_key_but_not_garbage_collection(kind: str) -> None:
    async def scenario(world: World) -> None:
        one, other = world.client(), world.client(1)
        for change in (ADD[kind].format("k", "new", 99), "RENAME k gone", "DEL k"):
            await one.ask("DEL k")
            await fill(one, kind, "k")
            await one.ask("WATCH k")
            await other.ask("TYPE k")
            await other.ask(change)
            assert await one.ask("MULTI", "COPY k c", *filling(kind, "n"), "EXEC") is None
            assert await one.ask("EXISTS c n") == 0 and not await leaked(world.kv)

        await fill(one, kind, "k")
        await one.ask("WATCH k")
        await other.ask("COPY k c")
        assert await members(other, kind, "k") == MEMBERS
        (home,) = [
            row.key
            async for row in world.kv._internals.list_stored(b"{k}/")
            if row.key.count(b"/") == 2
        ]
        await world.kv.put(home + b"/1", allow_collection(encode_segment(Leaf())))
        await segment_gc.sweep(world.kv, b"{")
        assert await one.ask("MULTI", ADD[kind].format("k", "new", 99), "EXEC") is not None
        assert await members(other, kind, "k") == [*MEMBERS, "new"]
        assert not await leaked(world.kv)

    run_with_gateways(scenario)


@gateway_test
async def test_watched_increments_of_a_large_hash_are_not_lost(world: World) -> None:
    await fill(world.client(), "hash", "k")

    async def increment(number: int) -> None:
        client, left = world.client(number % 2), 5
        while left:
            count = int(await client.ask("WATCH k", "HGET k count") or 0)
            grow = f"HSET k {' '.join(f'{number}/{left}/{n} v' for n in range(12))}"
            left -= bool(await client.ask("MULTI", f"HSET k count {count + 1}", grow, "EXEC"))

    await asyncio.gather(*map(increment, range(4)))

    assert await world.client().ask("HGET k count") == "20"
    assert await world.client(1).ask("HLEN k") == len(MEMBERS) + 1 + 20 * 12
    assert not await leaked(world.kv)


BLOCKING = {
    "BLPOP k 2": ("list", lambda reply: [reply[1]]),
    "BLMOVE k done LEFT RIGHT 2": ("list", lambda reply: [reply]),
    "BZPOPMIN k 2": ("zset", lambda reply: [reply[1]]),
    "XREADGROUP GROUP g me COUNT 2 BLOCK 2000 STREAMS k >": (
        "stream",
        lambda reply: [fields[1] for _, fields in reply[0][1]],
    ),
}


@pytest.mark.parametrize("command", BLOCKING)
@pytest.mark.parametrize("is_renamed", [False, True])
def test_blocked_clients_get_each_element_of_a_large_key_once(
    command: str, is_renamed: bool
) -> None:
    kind, taken = BLOCKING[command]

    async def scenario(world: World) -> None:
        producer = world.client()
        if kind == "stream":
            await producer.ask(*[f"XGROUP CREATE {key} g 0 MKSTREAM" for key in ("k", "new")])

        async def consume(number: int) -> list[str]:
            client, found = world.client(number % 2), []
            while (reply := await client.ask(command)) is not None:
                found += taken(reply)
            assert found == sorted(found)
            return found

        consumers = asyncio.gather(*map(consume, range(4)))
        await asyncio.sleep(0.5)
        await fill(producer, kind, "new" if is_renamed else "k")
        if is_renamed:
            await producer.ask("RENAME new k")

        assert sorted(each for found in await consumers for each in found) == MEMBERS
        if command.startswith("BLMOVE"):
            assert await producer.ask("LRANGE done 0 -1") == MEMBERS
        if kind == "stream":
            assert (await producer.ask("XPENDING k g"))[0] == len(MEMBERS)
        assert not await leaked(world.kv)

    run_with_gateways(scenario)


@gateway_test
async def test_xread_follows_a_large_stream_that_is_being_trimmed(world: World) -> None:
    producer, reader = world.client(), world.client(1)
    await fill(producer, "stream", "k")
    reader.send("XREAD BLOCK 0 STREAMS k $")
    await asyncio.sleep(0.5)
    await producer.ask("XTRIM k MAXLEN 20")
    await asyncio.sleep(0.5)
    assert not reader.heard

    for number in range(100, 120):
        await producer.ask(f"XADD k MAXLEN 20 {number}-1 f v")
        assert await reader.next() == [["k", [[f"{number}-1", ["f", "v"]]]]]
        reader.send(f"XREAD BLOCK 0 STREAMS k {number}-1")
    assert not await leaked(world.kv)


@gateway_test
async def test_missing_segment_gives_an_error_and_del_still_works(
    world: World,
) -> None:
    await fill(world.client(), "list", "k")
    await world.kv.delete(max([row.key async for row in world.kv._internals.list_stored(b"{k}/")]))
    client = world.client(1)

    for commands in (["LRANGE k 0 -1"], ["COPY k c"], ["MULTI", "LREM k 0 x", "EXEC"]):
        assert (await client.ask(*commands)).startswith("ERR this value was changed")
    assert await client.ask("DEL k") == 1
    assert not await leaked(world.kv)
