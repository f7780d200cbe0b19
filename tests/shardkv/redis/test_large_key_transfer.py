"""Tests backups, exports and imports of large collections that clients keep changing."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from labrpc.transport import Address
from shardkv import aio
from shardkv.cli.failures import Failure
from shardkv.cli.import_command import put_rows
from shardkv.cluster.backup.create import BackupCreator
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.protocol.lists import ListEntry
from shardkv.protocol.redis_collections import CollectionSurvey
from shardkv.redis import segment_gc
from shardkv.transfer.formats.rows import Record
from shardkv.transfer.row_import import RowImporter
from shardkv.util.rate_limit import RateLimit
from simulator.cluster import SimCluster
from simulator.memory_backups import MemorySink
from tests.support import redis_cluster
from tests.support.clerks import on_the_loop
from tests.support.exports import ExportWriter, row_exporter
from tests.support.redis_cluster import World, gateway_test, run_with_gateways
from tests.support.redis_keys import Keys, needed
from tests.support.redis_large import (
    ADD,
    KINDS,
    MEMBERS,
    READ_ALL,
    fill,
    leaked,
    members,
    rename_in_place,
    stored,
    tiny,  # noqa: F401
)
from tests.support.simulated_backups import keys_in

pytestmark = pytest.mark.usefixtures("tiny")
Row = tuple[bytes, bytes]
REMOVE = {
    "hash": "HDEL {0} {1}",
    "set": "SREM {0} {1}",
    "zset": "ZPOPMIN {0}",
    "list": "LPOP {0}",
    "stream": "XTRIM {0} MAXLEN 30",
}
KEYS = {kind: f"app/{kind}{{{at}}}" for at, kind in enumerate(KINDS)}
"""A hash tag after the start of a name puts the head and its segments in different shards."""


@asynccontextmanager
async def sliding_windows(world: World) -> AsyncIterator[None]:
    """Keep replacing the oldest members of each of `KEYS`, which always has 30 consecutive ones."""
    is_over = False

    async def slide(kind: str, gateway: int) -> None:
        client, key = world.client(gateway), KEYS[kind]
        for first in count(len(MEMBERS), 10):
            if is_over:
                return
            commands = []
            for at in range(first, first + 10):
                commands.append(ADD[kind].format(key, f"member-{at:03}", at + 1))
                commands.append(REMOVE[kind].format(key, f"member-{at - 30:03}"))
            assert isinstance(await client.ask("MULTI", *commands, "EXEC"), list)

    await asyncio.gather(*[fill(world.client(), kind, key) for kind, key in KEYS.items()])
    writers = asyncio.gather(*[slide(kind, at % 2) for at, kind in enumerate(KINDS)])
    try:
        yield
    finally:
        is_over = True
        await writers


def first_of_window(found: Sequence[str]) -> int:
    numbers = sorted(int(member.removeprefix("member-")) for member in found)
    assert numbers == [*range(numbers[0], numbers[0] + len(MEMBERS))]
    return numbers[0]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_backup_contains_consistent_collections(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        transport = world.cluster.network.transport(Address("operator"))
        creator = BackupCreator(transport, world.opened[1], RateLimit(10**9), lambda _: None)
        firsts = set()
        async with sliding_windows(world):
            for _ in range(5):
                await asyncio.sleep(0.05)
                memory, restored = MemorySink(), Keys()
                restored.stored = keys_in(
                    await creator.read_cut(memory, settle_seconds=10.0), memory
                )
                assert needed(restored.stored) <= restored.stored.keys()
                for kind, key in KEYS.items():
                    assert restored.ask(*READ_ALL[kind].format(key).encode().split())
                items = restored.ask(b"LRANGE", KEYS["list"].encode(), b"0", b"-1")
                firsts.add(first_of_window([item.decode() for item in items]))
        assert len(firsts) > 2

    def with_operator_commands(*arguments: Any, **options: Any) -> SimCluster:
        return SimCluster(*arguments, **options, heal=HealPolicy(heal=False, uneven_seconds=1e6))

    monkeypatch.setattr(redis_cluster, "SimCluster", with_operator_commands)
    run_with_gateways(scenario, seed=seed)


async def exported(world: World, prefix: str = "") -> list[Row]:
    exporter = row_exporter(world.kv)
    return [
        (row.key, row.value or b"")
        async for listed in world.kv._internals.list_stored(prefix.encode(), values=True)
        async for row, _ in exporter.complete(listed, None)
    ]


async def imported(
    world: World, rows: list[Row], prefix: bytes = b"", keeps_segments: bool = False
) -> list[str]:
    """Import rows, and return the keys that were skipped."""
    survey = CollectionSurvey()
    for row in rows:
        survey.add(*row)
    writer = RowImporter(world.kv, prefix, survey, keeps_segments)
    await writer.prepare(reads_store=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio, "to_thread", on_the_loop)
        tally = await put_rows(world.kv, [Record(1, *row) for row in rows], writer)
    return [each.name for each in tally.skipped]


@pytest.mark.long
@gateway_test
async def test_export_contains_consistent_collections(world: World) -> None:
    async with sliding_windows(world):
        await asyncio.sleep(0.1)
        rows = await exported(world, "app/")

    await imported(world, rows, b"copy/")
    await segment_gc.sweep(world.kv, b"{")

    for kind, key in KEYS.items():
        assert first_of_window(await members(world.client(), kind, f"copy/{key}")) > 0
    assert not await leaked(world.kv)


@pytest.mark.long
@gateway_test
async def test_an_import_replaces_a_collection_that_is_in_use(world: World) -> None:
    client, items = world.client(), [f"{at:03}" * 30 for at in range(300)]
    await client.ask(["RPUSH", "q{a}", *items])
    rows = await exported(world)

    importing = asyncio.ensure_future(imported(world, rows))
    while not importing.done():
        assert len(await client.ask("RPOP q{a} 10")) == 10
    await importing
    await segment_gc.sweep(world.kv, b"{")

    found = await world.client(1).ask("LRANGE q{a} 0 -1")
    assert len(found) > 250 and found == items[: len(found)]
    assert not await leaked(world.kv)


@pytest.mark.long
def test_an_import_shares_no_segments_with_a_renamed_collection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(world: World) -> None:
        client = world.client()
        await fill(client, "set", "a")
        rows = await exported(world)
        await client.ask("RENAME a b")
        rows += await exported(world)  # An export that runs during a rename has both keys.
        await client.ask("RENAME b c")

        await imported(world, rows)
        await segment_gc.sweep(world.kv, b"{")

        for key in "abc":
            assert await members(world.client(1), "set", key) == MEMBERS
            await world.client(1).ask(f"DEL {key}")
            assert not await leaked(world.kv)

    rename_in_place(monkeypatch)
    run_with_gateways(scenario)


@pytest.mark.long
@gateway_test
async def test_an_import_fails_if_its_segments_are_collected_before_their_head(
    world: World,
) -> None:
    client, put = world.client(), world.kv.put
    await fill(client, "list", "q")
    rows = await exported(world)
    await client.ask("DEL q", "RPUSH q old")
    written = count(1)

    async def put_and_sweep(*arguments: Any, **options: Any) -> Any:
        version = await put(*arguments, **options)
        if next(written) == 3:
            await segment_gc.sweep(world.account().kv, b"{")
        return version

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(world.kv, "put", put_and_sweep)
        with pytest.raises(Failure, match="garbage collection deleted"):
            await imported(world, rows)
    assert await members(client, "list", "q") == ["old"]

    await imported(world, rows)
    assert await members(client, "list", "q") == MEMBERS


@pytest.mark.long
@gateway_test
async def test_an_import_accepts_segments_that_follow_their_head(world: World) -> None:
    """Version 0.3.0 exported all rows in the order of their keys."""
    await fill(world.client(), "list", "q")

    await imported(world, sorted((await stored(world.kv)).items()), b"copy/")
    await segment_gc.sweep(world.kv, b"{")

    assert await members(world.client(), "list", "copy/q") == MEMBERS


@pytest.mark.long
@gateway_test
async def test_a_head_and_its_segments_may_be_imported_separately(world: World) -> None:
    """In version 0.3.0, an export of a collection's key did not include its segments."""
    client = world.client()
    await fill(client, "list", "q")
    *parts, head = await exported(world, "q")

    await imported(world, [head])
    assert await members(world.client(1), "list", "q") == MEMBERS

    await segment_gc.sweep(world.kv, b"{")
    await client.ask("DEL q")
    assert not await leaked(world.kv)
    assert await imported(world, [head]) == ["q"]
    assert await client.ask("EXISTS q") == 0
    await imported(world, parts, keeps_segments=True)
    await imported(world, [head])
    await segment_gc.sweep(world.kv, b"{")
    assert await members(client, "list", "q") == MEMBERS


@pytest.mark.long
@gateway_test
async def test_importing_segments_without_their_head_leaves_their_collection_intact(
    world: World,
) -> None:
    client = world.client()
    await fill(client, "list", "q")
    *parts, home, _ = await exported(world, "q")
    with pytest.MonkeyPatch.context() as patch:
        rename_in_place(patch)
        await client.ask("RENAME q r")

    await imported(world, [*parts, home], keeps_segments=True)
    await imported(world, [*parts, home])
    await imported(world, [home])
    await segment_gc.sweep(world.kv, b"{")

    assert await members(world.client(1), "list", "r") == MEMBERS


@pytest.mark.long
@gateway_test
async def test_a_collection_that_is_replaced_during_its_export_has_the_new_ttl(
    world: World,
) -> None:
    await fill(world.client(), "list", "q")
    (head,) = [row async for row in world.kv.list("q", values=True)]
    await world.client().ask("DEL q", "SET q new EX 60")
    assert not await leaked(world.kv)

    ((row, ttl),) = [each async for each in row_exporter(world.kv).complete(head, None)]

    assert row.value == b"new" and ttl is not None and 50 < ttl <= 60


@gateway_test
async def test_an_import_keeps_other_keys_that_look_like_segments(world: World) -> None:
    rows = [(b"{user}/list/0123456789abcdef", b"a"), (b"{user}/list/0123456789abcdef/1", b"b")]

    await imported(world, rows)

    assert await stored(world.kv) == dict(rows)


def test_the_python_api_imports_a_collection_with_its_ttl(tmp_path: Path) -> None:
    source, items = Keys(), [member.encode() for member in MEMBERS]
    source.ask(b"RPUSH", b"q", *items)
    with ExportWriter(tmp_path / "out", b"") as writer:
        for key, value in sorted(source.stored.items(), reverse=True):
            writer.add(ListEntry(key, 1, value), 1000 if key == b"q" else None)

    async def load() -> dict[bytes, bytes]:
        async with aio.open(tmp_path / "store", shards=2) as kv:
            await kv.import_file(tmp_path / "out" / "keys.jsonl", prefix="copy/")
            assert await kv.remaining("copy/q") is not None
            return await stored(kv)

    target = Keys()
    target.stored = asyncio.run(load())
    assert target.ask(b"LRANGE", b"copy/q", b"0", b"-1") == items
    assert needed(target.stored) == target.stored.keys() - {b"copy/q"}
