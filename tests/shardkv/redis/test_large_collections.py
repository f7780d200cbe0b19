"""Tests for unusual uses of large collections: random picks, long batches and long names."""

import asyncio

import pytest

from shardkv.common.limits import KEY_BYTES_MAX
from shardkv.protocol.redis_segments import MARK, is_segment_key
from shardkv.redis import committer, evaluation, row_reader, segment_gc
from shardkv.redis.commands.table import Call
from shardkv.redis.data.values import pack_effects
from tests.support.exports import row_exporter
from tests.support.redis_cluster import World, gateway_test, run_with_gateways
from tests.support.redis_keys import Keys, needed, use_tiny_segments

MEMBERS = [f"{at:04}" for at in range(600)]


@pytest.fixture
def tiny(monkeypatch: pytest.MonkeyPatch) -> None:
    use_tiny_segments(monkeypatch)


@pytest.mark.long
@pytest.mark.usefixtures("tiny")
def test_a_random_pick_reads_only_the_leaves_of_its_members(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reads = []
    read_segment = row_reader.RowReader._read_segment

    def counted(*arguments):
        reads.append(arguments[1])
        return read_segment(*arguments)

    async def scenario(world: World) -> None:
        await world.client().ask(["SADD", "s", *MEMBERS])
        monkeypatch.setattr(row_reader.RowReader, "_read_segment", counted)
        assert len(await world.client(1).ask("SRANDMEMBER s 4")) == 4

    run_with_gateways(scenario)
    assert 0 < len(reads) <= 4 * 4  # The tree has four levels of segments.


@pytest.mark.long_except("lpop-1")
@pytest.mark.parametrize(("name", "step"), [("lpop", 1), ("rpop", -1)])
def test_many_pops_in_one_transaction_read_ahead(name: str, step: int) -> None:
    store, items = Keys(), [b"%04d" % at * 250 for at in range(3_000)]
    store.ask(b"RPUSH", b"q", *items)
    store.rounds = store.reads = 0

    assert store.run(*[Call(name, [b"q"])] * 1_000) == items[::step][:1_000]
    assert store.rounds <= 10 and store.reads < 90  # The items fill 67 leaves.


@pytest.mark.long
@gateway_test
async def test_a_collection_with_the_longest_name_grows(world: World) -> None:
    client, items = world.client(), ["x" * 20_000] * 3
    keys = ["k" * (KEY_BYTES_MAX - 1) + end for end in "ab"]
    for key in keys:
        assert await client.ask(["RPUSH", key, *items]) == 3
    await segment_gc.sweep(world.kv, b"{")

    for key in keys:
        assert await world.client(1).ask(["LRANGE", key, "0", "-1"]) == items


@pytest.mark.long
@pytest.mark.usefixtures("tiny")
def test_deleting_several_collections_leaves_no_segment(monkeypatch: pytest.MonkeyPatch) -> None:

    async def scenario(world: World) -> None:
        client = world.client()
        for key in "abc":
            await client.ask(["SADD", key, *MEMBERS[:60]])
        await asyncio.sleep(1)
        assert await client.ask("DEL a b c") == 3
        await asyncio.sleep(1)
        assert not [row.key async for row in world.kv._internals.list_stored(b"{")]

    monkeypatch.setattr(committer, "DROPPED_MAX", 2)
    run_with_gateways(scenario)


def test_a_long_list_of_version_0_3_is_read_and_modified() -> None:
    store, home = Keys(), b"{q}/list/00000000000000ff"
    parts = [[b"%d-%d" % (number, at) for at in range(5)] for number in range(12)]
    for number, items in enumerate(parts):
        store.stored[b"%b/%d" % (home, number)] = MARK + pack_effects([("RPUSH", *items)])
    effects = [
        ("LHOME", home, b"q", 11),
        ("RPUSH", b"a", b"b"),
        ("RPIECES", 0, 2, 5, *[each for number in range(1, 11) for each in (number, 0, 5)]),
        ("LPOP", 3),
        ("LPUSH", b"d", b"c"),
        ("RPUSH", *parts[11]),
        ("LCUT", 54, 5, 11),
        ("RPOP", 2),
        ("RPUSH", b"y", b"z"),
        ("LPUT", 58, 0, b"between"),
    ]
    store.stored |= {home: b"q", b"q": (head := MARK + pack_effects(effects))}
    middle = [item for items in parts for item in items][3:-2]
    model = [b"c", b"d", *middle, b"y", b"between", b"z"]

    assert store.ask(b"LRANGE", b"q", b"0", b"-1") == model
    assert store.stored[b"q"] == head

    assert store.ask(b"LPUSH", b"q", b"first") == len(model) + 1
    assert b"%b/6" % home in needed(store.stored)  # The conversion has kept the segments.
    store.ask(b"LSET", b"q", b"20", b"set")
    store.ask(b"LINSERT", b"q", b"AFTER", b"7-4", b"inserted")
    store.ask(b"LREM", b"q", b"0", b"9-2")
    store.ask(b"LTRIM", b"q", b"12", b"-5")
    model.insert(0, b"first")
    model[20] = b"set"
    model.insert(model.index(b"7-4") + 1, b"inserted")
    model.remove(b"9-2")

    assert store.ask(b"LRANGE", b"q", b"0", b"-1") == model[12:-4]
    assert needed(store.stored) == {*filter(is_segment_key, store.stored)}


@pytest.mark.long
@pytest.mark.usefixtures("tiny")
@gateway_test
async def test_export_is_consistent_while_the_collection_changes(world: World) -> None:
    client, exported = world.client(), {}
    await client.ask(["RPUSH", "q", *MEMBERS[:300]])
    (head,) = [row async for row in world.kv.list("q", values=True)]

    async for row, _ in row_exporter(world.kv).complete(head, None):
        if not exported:
            await client.ask("LTRIM q 100 199")
            await asyncio.sleep(1)
        exported[row.key] = row.value

    store = Keys()
    store.stored = exported
    assert store.ask(b"LRANGE", b"q", b"0", b"-1") == [each.encode() for each in MEMBERS[100:200]]
    assert needed(exported) <= exported.keys()


@pytest.mark.long
@pytest.mark.usefixtures("tiny")
@gateway_test
async def test_a_read_never_returns_a_stale_cached_collection(world: World) -> None:
    reader, writer = world.client(), world.client(1)
    await writer.ask(["ZADD", "z", *[word for member in MEMBERS for word in ("1", member)]])
    assert await reader.ask("ZRANK z 0300") == 300

    # The reader has the head and all segments that it needs.
    await writer.ask("ZREM z 0000")
    assert await reader.ask("ZRANK z 0300") == 299
    # It has the head, and needs other segments.
    await writer.ask("ZREM z 0001")
    assert await reader.ask("ZRANK z 0500") == 498
    # The segments that its head refers to have been deleted.
    await writer.ask("ZREMRANGEBYRANK z 0 199")
    await asyncio.sleep(1)
    assert await reader.ask("ZRANK z 0100") is None

    # A TTL changes while the version stays the same.
    await writer.ask("PEXPIRE z 500")
    assert await reader.ask("ZCARD z") == 398
    await writer.ask("PERSIST z")
    await asyncio.sleep(1)
    assert await reader.ask("ZCARD z") == 398
    await writer.ask("PEXPIRE z 1")
    await asyncio.sleep(0.1)
    assert await reader.ask("ZCARD z") == 0


@pytest.mark.long
@pytest.mark.usefixtures("tiny")
@gateway_test
async def test_a_stale_cached_collection_causes_no_error(world: World) -> None:
    reader, writer = world.client(), world.client(1)
    await reader.ask(["RPUSH", "q", *MEMBERS[:100]])
    await writer.ask("LTRIM q 0 0")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(evaluation, "REPLY_BYTES_MAX", 200)
        assert await reader.ask("MULTI", "LRANGE q 0 -1", "LLEN q", "EXEC") == [["0000"], 1]


@pytest.mark.long
@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize("command", ["LRANGE q 0 -1", "LREM q 0 none"])
def test_the_segments_of_a_stale_cached_head_do_not_count_toward_the_limit(
    command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(world: World) -> None:
        reader, writer = world.client(), world.client(1)
        await writer.ask(["RPUSH", "q", *MEMBERS[:100]])
        await reader.ask("LLEN q")
        await world.kv.delete("q")  # This leaves the segments in place.
        monkeypatch.setattr(row_reader, "ROWS_BYTES_MAX", 20)

        assert await reader.ask(command) in ([], 0)

    run_with_gateways(scenario)


@pytest.mark.long
@gateway_test
async def test_a_cached_head_is_validated_in_the_request_for_its_segment(world: World) -> None:
    reader, kv = world.client(1), world.account(1).kv
    await world.client().ask(["RPUSH", "q", *[member * 25 for member in MEMBERS]])
    assert await reader.ask("LINDEX q 0") == MEMBERS[0] * 25
    transport, calls = kv._internals.engine._transport, []
    call = transport.call

    def counted(*arguments, **options):
        calls.append(arguments[1])
        return call(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(transport, "call", counted)
        assert await reader.ask("LINDEX q 599") == MEMBERS[599] * 25
    assert len(calls) == 1
