"""Tests that segmented collections behave like small ones, survive crashes and leave no garbage."""

import asyncio
from collections.abc import Sequence
from random import Random
from typing import Any

import pytest

from shardkv.common.limits import KIB, VALUE_BYTES_MAX
from shardkv.errors import InvalidArgument
from shardkv.protocol.internal_keys import SWEEPER_KEY
from shardkv.protocol.redis_segments import is_segment_key
from shardkv.redis import committer, segment_gc, segment_staging
from shardkv.redis.commands.table import Call
from shardkv.redis.data import values
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.values import decode_value
from tests.support.redis_cluster import Client, World, gateway_test, run_with_gateways
from tests.support.redis_keys import Keys, format_reply, needed, use_tiny_segments
from tests.support.redis_large import rename_in_place

MANY = " m" * 12
COMMANDS = {
    "list": f"""RPUSH k{MANY}|LPUSH k{MANY}|RPUSH k m|LPUSH k m|LPOP k|RPOP k|LPOP k c|RPOP k c
        LSET k i m|LINSERT k AFTER m m|LINSERT k BEFORE m m|LREM k i m|LTRIM k c -1|LTRIM k 1 -4
        LMOVE k k LEFT RIGHT|RPOPLPUSH k k|LRANGE k i i|LINDEX k i|LLEN k|LPOS k m RANK -2
        LPOS k m COUNT 0 MAXLEN 30""",
    "hash": f"""HSET k{MANY}|HSET k{MANY}|HSET k m m|HDEL k m|HDEL k{MANY}|HINCRBY k m 3|HLEN k
        HSETNX k m m|HGET k m|HMGET k m m m|HEXISTS k m|HRANDFIELD k 1000""",
    "set": f"""SADD k{MANY}|SADD k m|SREM k m|SREM k{MANY}|SMOVE k k m|SCARD k|SISMEMBER k m
        SMISMEMBER k m m m|SINTER k k|SDIFF k k|SUNION k k|SINTERCARD 2 k k|SRANDMEMBER k 1000""",
    "zset": f"""ZADD k{" c m" * 12}|ZADD k{" i m" * 9}|ZADD k GT i m|ZINCRBY k i m|ZREM k m m m
        ZPOPMIN k c|ZPOPMAX k|ZREMRANGEBYRANK k c 9|ZREMRANGEBYSCORE k c 5|ZRANK k m|ZREVRANK k m
        ZSCORE k m|ZCOUNT k i i|ZRANGE k i i|ZREVRANGEBYSCORE k i i LIMIT c c|ZINTER 2 k k
        ZDIFF 2 k k WITHSCORES|ZUNION 2 k k WITHSCORES""",
    "stream": """XADD k * m m|XADD k * m m|XADD k * m m|XADD k * m m|XADD k MAXLEN 70 * m m|XLEN k
        XGROUP CREATE k g 0 MKSTREAM|XREADGROUP GROUP g u COUNT c STREAMS k >|XDEL k d d
        XREADGROUP GROUP g u COUNT 3 STREAMS k d|XACK k g d d d|XAUTOCLAIM k g u 0 d COUNT 2
        XCLAIM k g u 0 d d FORCE|XPENDING k g|XPENDING k g d + c u|XPENDING k g IDLE 9000 - d 5
        XRANGE k d d|XREVRANGE k d - COUNT c|XREAD COUNT c STREAMS k d|XINFO CONSUMERS k g
        XINFO GROUPS k""",
}
RARE = {
    "list": "SORT k ALPHA STORE k|LTRIM k i i",
    "hash": "GETSET k m",
    "set": "SUNIONSTORE k k k|SDIFFSTORE k k k",
    "zset": "ZUNIONSTORE k 2 k k|ZRANGESTORE k k c -1|ZREMRANGEBYRANK k 0 -1",
    "stream": "XTRIM k MINID d|XGROUP DESTROY k g|XGROUP DELCONSUMER k g u",
}
READ_ALL = {
    "list": "LRANGE 0 -1",
    "hash": "HGETALL",
    "set": "SMEMBERS",
    "zset": "ZRANGE 0 -1 WITHSCORES",
    "stream": "XINFO FULL COUNT 0",
}
UNORDERED = {"hgetall", "hrandfield", "smembers", "sinter", "sdiff", "sunion", "srandmember"}


def normalized(call: Call, answer: Any) -> str:
    if call.name in UNORDERED and not isinstance(answer, ErrorReply):
        return repr(sorted(answer.items() if isinstance(answer, dict) else answer))
    return format_reply(answer)


@pytest.mark.long
@pytest.mark.parametrize("kind", COMMANDS)
@pytest.mark.parametrize("seed", range(4))
def test_a_segmented_collection_answers_like_a_small_one(
    kind: str, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng, whole, cut = Random(seed), Keys(now=1000), Keys(now=1000)
    rarely = f"{RARE[kind]}|RENAME k k|COPY k k REPLACE|DEL k|EXPIRE k 100"
    often, rare = (
        [t.split() for t in x.replace("\n", "|").split("|")] for x in (COMMANDS[kind], rarely)
    )
    picks = {
        "k": lambda: rng.choice((b"a", b"a", b"{b}")),
        "m": lambda: b"%d" % rng.randrange(50) * rng.choice((1, 1, 1, 9)),
        "i": lambda: b"%d" % rng.randint(-40, 40),
        "c": lambda: b"%d" % rng.randrange(9),
        "d": lambda: b"%d000" % rng.randint(int(cut.now) - 60, int(cut.now)),
        "g": lambda: rng.choice((b"g", b"g", b"g\0")),
        "u": lambda: rng.choice((b"ada", b"bo")),
    }
    use_tiny_segments(monkeypatch)
    name, *options = READ_ALL[kind].lower().encode().split()
    before_key = [b"stream"] * (kind == "stream")
    read_all = [Call(name.decode(), [*before_key, key, *options]) for key in (b"a", b"{b}")]
    height = 0
    for _ in range(200):
        calls = []
        for _ in range(rng.choice((1, 1, 6))):
            command, *words = rng.choice(rare if rng.random() < 0.02 else often)
            calls.append(Call(command.lower(), [picks.get(w, w.encode)() for w in words]))
        cut.now = whole.now = cut.now + 1
        monkeypatch.setattr(values, "INLINE_BYTES_MAX", VALUE_BYTES_MAX)
        expected = [*whole.run(*calls), *whole.run(*read_all)]
        monkeypatch.setattr(values, "INLINE_BYTES_MAX", 30)
        found = [*cut.run(*calls), *cut.run(*read_all)]

        for call, one, other in zip([*calls, *read_all], found, expected, strict=True):
            assert normalized(call, one) == normalized(call, other), calls
        assert needed(cut.stored) == {*filter(is_segment_key, cut.stored)}, calls
        trees = getattr(decode_value(cut.stored.get(b"a", b"")), "trees", ())
        height = max([height, *[tree.root.height for tree in trees]])
    assert height >= 2


def member(number: int) -> bytes:
    return b"%032x" % (number * 0x9E3779B97F4A7C15F39CC0605CEDC835 % 2**128)


ADD = {
    "hash": lambda numbers: Call("hset", [b"k", *[w for n in numbers for w in (member(n), b"v")]]),
    "set": lambda numbers: Call("sadd", [b"k", *map(member, numbers)]),
    "zset": lambda numbers: Call(
        "zadd", [b"k", *[w for n in numbers for w in (b"%d" % (n * 7919 % 10007), member(n))]]
    ),
    "list": lambda numbers: Call("rpush", [b"k", *map(member, numbers)]),
}


@pytest.mark.long
@pytest.mark.parametrize("kind", ADD)
def test_a_write_to_a_large_collection_reads_and_writes_little(kind: str) -> None:
    store = Keys()
    for at in range(0, 60_000, 20_000):
        store.run(ADD[kind](range(at, at + 20_000)))
    store.reads = store.written = 0

    for number in range(60_000, 60_500):
        store.run(ADD[kind]([number]))

    assert len(store.stored[b"k"]) < 16 * KIB
    assert store.reads < 500 * 4 and store.written < 500 * 16 * KIB


@pytest.mark.long
def test_pipelined_commands_read_their_segments_together() -> None:
    store = Keys()
    store.run(ADD["hash"](range(30_000)))
    store.rounds = 0

    assert store.run(*[Call("hget", [b"k", member(n)]) for n in range(300)]) == [b"v"] * 300
    assert store.rounds == 3  # The head, the branches and the leaves.


def test_scan_returns_every_member_present_throughout(monkeypatch: pytest.MonkeyPatch) -> None:
    use_tiny_segments(monkeypatch)
    # Few distinct hashes, including the highest, so that pages end among equal ones.
    monkeypatch.setattr("shardkv.redis.data.members.crc32", lambda text: 2**32 - 1 - sum(text) % 40)
    store, found, cursor, pages = Keys(), [], b"0", 0
    store.run(ADD["set"](range(700)))
    while cursor != b"0" or not pages:
        cursor, page = store.ask(b"SSCAN", b"k", cursor)
        found += page
        pages += 1
        store.ask(b"SREM", b"k", *page[::2])
        store.run(ADD["set"](range(1000 + 10 * pages, 1010 + 10 * pages)))

    assert pages > 4 and len(found) == len(set(found))
    assert set(found) >= set(map(member, range(700)))


def test_inserts_at_the_middle_of_a_list_keep_its_keys_short() -> None:
    store, model = Keys(), [b"x" * 20_000, b"y" * 20_000]
    store.ask(b"RPUSH", b"q", *model)
    for number in range(400):
        at = len(model) // 2
        store.ask(b"LINSERT", b"q", b"BEFORE", model[at], b"%d" % number)
        model.insert(at, b"%d" % number)

    assert store.ask(b"LRANGE", b"q", b"0", b"-1") == model
    assert sum(map(len, store.stored.values())) < 40_000 + 400 * 40


@pytest.mark.long
def test_a_drained_queue_leaves_nothing_behind() -> None:
    store, items = Keys(), [b"%04d" % at * 2_500 for at in range(150)]
    for item in items:
        store.ask(b"RPUSH", b"q", item)

    assert len(store.stored[b"q"]) < 8 * KIB and store.written < 3 * 150 * 10_000
    assert [store.ask(b"LPOP", b"q") for _ in items] == items
    assert not store.stored


def test_an_element_that_fits_no_segment_is_rejected() -> None:
    store = Keys()
    assert store.ask(b"HSET", b"h", b"a", bytes(1_000_000), b"b", bytes(1_000_000)) == 2
    with pytest.raises(ErrorReply, match="ERR value too long: an element"):
        store.ask(b"HSET", b"h", b"c", b"small", b"d", bytes(VALUE_BYTES_MAX))
    assert store.ask(b"HLEN", b"h") == 2


@pytest.mark.parametrize("damage", [None, b"", b"\xc1redis1\x92\xa4NODE\x92\x01\x90"])
def test_a_damaged_segment_fails_the_whole_run(damage: bytes | None) -> None:
    store = Keys()
    store.run(ADD["zset"](range(2_000)))
    for name in [name for name in store.stored if name.count(b"/") == 3]:
        store.stored[name] = damage
    before = dict(store.stored)

    with pytest.raises(ErrorReply, match="ERR this value was changed"):
        store.run(ADD["zset"]([5_000]), Call("zpopmin", [b"k"]))
    assert store.stored == before


def test_head_copied_to_another_key_cannot_access_the_segments() -> None:
    store = Keys()
    store.ask(b"RPUSH", b"q", *[b"x" * 20_000] * 3)
    store.stored[b"copy"] = store.stored[b"q"]

    assert format_reply(store.ask(b"LPOP", b"copy")).startswith("ERR this value was changed")
    assert store.ask(b"DEL", b"copy") == 1
    assert store.ask(b"LRANGE", b"q", b"0", b"-1") == [b"x" * 20_000] * 3
    assert format_reply(store.ask(b"GET", max(store.stored))).startswith("ERR keys of this form")


@pytest.mark.long
@gateway_test
async def test_lists_of_any_length_are_renamed(world: World) -> None:
    client, item = world.client(), "x" * 1000
    for key, count in (("a", 880), ("b", 880), ("c", 2400)):
        for _ in range(4):
            await filled(client, key, [item] * (count // 4))
    for command in ("MULTI", "RENAME c z", "RENAME a x", "RENAME b y"):
        await client.ask(command)

    assert await client.ask("EXEC") == ["OK"] * 3
    await asyncio.sleep(1)
    assert [await client.ask(f"LLEN {key}") for key in "xyz"] == [880, 880, 2400]
    left = await stored(world)
    assert {name[:3] for name in needed(left)} == {b"{x}", b"{y}", b"{z}"}
    assert needed(left) == {*filter(is_segment_key, left)}


ITEMS = [f"{at:03}" * 30 for at in range(100)]


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """A leaf holds two of the items, and a commit writes and deletes few segments."""
    use_tiny_segments(monkeypatch)
    monkeypatch.setattr(segment_staging, "UNSTAGED_MAX", 4)
    monkeypatch.setattr(committer, "DROPPED_MAX", 4)


async def stored(world: World) -> dict[bytes, bytes]:
    rows = [
        row async for row in world.kv._internals.list_stored(values=True) if row.key != SWEEPER_KEY
    ]
    return {row.key: row.value or b"" for row in rows}


async def filled(client: Client, key: str = "q", items: Sequence[str] = ITEMS) -> Any:
    return await client.ask(["RPUSH", key, *items])


@pytest.mark.long
@pytest.mark.usefixtures("small")
@gateway_test
async def test_segments_are_hidden_and_deleted_with_their_list(world: World) -> None:
    one, other = world.client(), world.client(1)
    await filled(one)
    assert await other.ask("KEYS *") == ["q"] and await other.ask("DBSIZE") == 1
    assert await other.ask("RENAME q r") == "OK"
    assert await one.ask("LRANGE r 0 -1") == ITEMS

    for command in ("DEL r", "SET r x", "FLUSHDB"):
        await one.ask(command)
        await asyncio.sleep(1)
        assert not any(map(is_segment_key, await stored(world))), command
        await one.ask("DEL r")
        await filled(one, "r")

    await world.kv.delete("r")  # This bypasses the gateways.
    await filled(other, "r", ITEMS[:9])
    await asyncio.sleep(1)
    left = await stored(world)
    assert needed(left) == left.keys() - {b"r"}


@pytest.mark.long
@pytest.mark.usefixtures("small")
@gateway_test
async def test_reader_retries_if_its_segments_are_deleted_concurrently(world: World) -> None:
    takes, reads = world.client(), world.client(1)
    await filled(takes)

    async def take() -> None:
        for at in range(0, 96, 4):
            assert await takes.ask("LPOP q 4") == ITEMS[at : at + 4]

    taking = asyncio.ensure_future(take())
    while not taking.done():
        world.account(1).batcher.cache.resize(0)
        found = await reads.ask("LRANGE q 0 -1")
        assert found == ITEMS[-len(found) :]
    await taking


@pytest.mark.long
@pytest.mark.usefixtures("small")
def test_queue_stays_consistent_wherever_its_gateway_crashes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(committer, "DROPPED_MAX", 0)  # Every segment is deleted after the commit.

    async def scenario(world: World) -> None:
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
        assert needed(left) == {*filter(is_segment_key, left)}

    run_with_gateways(scenario, gateways=1)


@pytest.mark.usefixtures("small")
def test_queue_stays_consistent_if_its_commit_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(committer, "DROPPED_MAX", 0)  # Every segment is deleted after the commit.

    async def fail(*args: Any, **options: Any) -> None:
        raise InvalidArgument("the store rejects the commit")

    async def scenario(world: World) -> None:
        await filled(world.client(), "q", ITEMS[:30])
        monkeypatch.setattr(world.account().kv, "txn", fail)

        assert (await world.client().ask("LTRIM q 20 -1")).endswith("rejects the commit")

        await asyncio.sleep(0.5)
        assert await world.client(1).ask("LRANGE q 0 -1") == ITEMS[:30]

    run_with_gateways(scenario)


@pytest.mark.long
@pytest.mark.usefixtures("small")
def test_segments_of_an_expired_list_are_collected(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        client = world.client()
        await filled(client, "ends", ITEMS[:9])
        await filled(client, "a", ITEMS[:9])
        await client.ask("PEXPIRE ends 1")
        for _ in range(20):  # The head keeps moving between keys.
            await client.ask("RENAME a b")
            await client.ask("RENAME b a")
            await asyncio.sleep(0.5)

        left = await stored(world)
        assert needed(left) == left.keys() - {b"a"}
        assert await world.client(1).ask("LRANGE a 0 -1") == ITEMS[:9]

    rename_in_place(monkeypatch)
    monkeypatch.setattr(segment_gc, "SWEEP_SECONDS", 2)
    monkeypatch.setattr(segment_gc, "RECHECK_SECONDS", 1)
    run_with_gateways(scenario)


@pytest.mark.long
@pytest.mark.usefixtures("small")
@pytest.mark.parametrize("exists", [False, True])
def test_a_sweep_between_staging_and_commit_loses_nothing(
    exists: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(world: World) -> None:
        client, stagings = world.client(), []
        first = ITEMS[:10] * exists
        if exists:
            await filled(client, "q", first)

        async def stage_and_sweep(*arguments: Any) -> segment_staging.StagedWrites:
            staged = await segment_staging.stage_segments(*arguments)
            stagings.append(len(staged.versions))
            if len(stagings) == 1:
                await segment_gc.sweep(world.kv, b"{")
            return staged

        monkeypatch.setattr(committer, "stage_segments", stage_and_sweep)
        await filled(client)

        assert await world.client(1).ask("LRANGE q 0 -1") == first + ITEMS
        assert len(stagings) == 2 and min(stagings) > 4
        await asyncio.sleep(1)
        left = await stored(world)
        assert needed(left) == left.keys() - {b"q"}

    run_with_gateways(scenario)


@pytest.mark.long
@pytest.mark.usefixtures("small")
@pytest.mark.parametrize("seed", range(6))
def test_concurrent_writers_and_sweeps_lose_nothing_while_leaders_die(seed: int) -> None:
    async def scenario(world: World) -> None:
        added: set[str] = set()
        unknown: set[str] = set()

        async def add(writer: int) -> None:
            client, rng = world.client(writer % 2), Random(f"{seed}/{writer}")
            for step in range(12):
                members = [f"{writer}/{step}/{n}" for n in range(rng.choice((1, 3, 30)))]
                reply = await client.ask(["ZADD", "z", *[w for m in members for w in ("1", m)]])
                if reply == len(members):
                    added.update(members)
                elif reply.startswith("OUTCOMEUNKNOWN"):
                    unknown.update(members)
                else:
                    assert reply.startswith("TRYAGAIN"), reply
                await asyncio.sleep(rng.uniform(0, 1))

        async def sweep() -> None:
            for _ in range(25):
                await segment_gc.sweep(world.kv, b"{")
                await asyncio.sleep(0.3)

        await asyncio.gather(*map(add, range(4)), sweep(), world.kill_leaders(1))

        reader = world.client()
        members = await reader.ask("ZRANGE z 0 -1")
        assert len(added) > 200 and added <= set(members) <= added | unknown
        assert await reader.ask(["ZMSCORE", "z", *members]) == ["1"] * len(members)
        await asyncio.sleep(1)
        await segment_gc.sweep(world.kv, b"{")
        left = await stored(world)
        assert needed(left) == left.keys() - {b"z"}

    run_with_gateways(scenario, seed=seed)


@pytest.mark.long
@pytest.mark.usefixtures("small")
@gateway_test
async def test_a_large_command_may_outlast_the_timeout_while_it_makes_progress(
    world: World,
) -> None:
    client, kv = world.client(), world.account().kv
    put_many, time = kv.put_many, asyncio.get_running_loop().time

    async def slow_put_many(*arguments: Any, **options: Any) -> Any:
        await asyncio.sleep(1)
        return await put_many(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(segment_staging, "IN_FLIGHT_BYTES_MAX", 500)
        patch.setattr(kv, "put_many", slow_put_many)
        begun = time()
        assert await filled(client) == len(ITEMS)
    assert time() - begun > 1.5 * kv._internals.engine.resolve_timeout(None)
    assert await world.client(1).ask("LRANGE q 0 -1") == ITEMS
