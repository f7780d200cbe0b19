"""Tests that exports and imports never damage or half-restore data that spans several keys."""

import asyncio
import functools
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest

import shardkv
from shardkv import aio
from shardkv.cli.export_command import NAME
from shardkv.common.types import KeyVersion
from shardkv.protocol.files import HEAD, HIDDEN
from shardkv.protocol.hinted_handoff import ID_BYTES
from shardkv.protocol.lists import ListEntry
from shardkv.protocol.redis_collections import parse_head
from shardkv.protocol.redis_segments import MARK, is_segment_key
from shardkv.redis.data.values import decode_value, pack_effects
from shardkv.transfer.formats.writers import WRITERS
from tests.support.exports import ExportWriter, export_directory
from tests.support.internal_rows import raw_rows
from tests.support.redis_keys import Keys, needed
from tests.support.redis_large import stored, tiny  # noqa: F401

pytestmark = pytest.mark.usefixtures("tiny")
ITEMS = [b"item-%03d" % number for number in range(30)]
HOME = b"{q}/list/00000000000000ff"
SIBLING = b"/copy/" + b"00" * ID_BYTES
any_format = pytest.mark.parametrize("kind", WRITERS)
binary_formats = pytest.mark.parametrize("kind", ["shardkv", "csv", "jsonl"])


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    with asyncio.Runner() as runner:
        yield runner


@pytest.fixture
def kv(runner: asyncio.Runner) -> Iterator[aio.Store]:
    opening = aio.open(":memory:", shards=4)
    loop = runner.get_loop()
    yield loop.run_until_complete(opening.__aenter__())
    loop.run_until_complete(opening.__aexit__(None, None, None))


def on_store(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run a test on the event loop of its `kv` fixture."""

    @functools.wraps(test)
    def run(kv: aio.Store, **fixtures: Any) -> None:
        kv._loop.run_until_complete(test(kv, **fixtures))

    return run


@contextmanager
def warned() -> Iterator[list[str]]:
    messages: list[str] = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield messages
    messages += [str(warning.message).partition(": ")[2] for warning in caught]


async def export(kv: aio.Store, place: Path, kind: str, prefix: bytes = b"") -> Path:
    await kv.export_file(place / f"out.{kind}", prefix)
    return place / f"out.{kind}"


def old_export(place: Path, kind: str, rows: Mapping[bytes, bytes], ttl: int | None = None) -> Path:
    """Write rows unfiltered and in key order, as earlier versions did."""
    if kind == "shardkv":
        with ExportWriter(place, b"") as out:
            for key in sorted(rows):
                out.add(ListEntry(key, KeyVersion(1), rows[key]), ttl)
        return place / NAME
    writer, path = WRITERS[kind](), place / f"old.{kind}"
    path.write_bytes(writer.begin() + b"".join(writer.row(k, rows[k], ttl) for k in sorted(rows)))
    return path


def large_list(key: bytes = b"q") -> dict[bytes, bytes]:
    source = Keys()
    source.ask(b"RPUSH", key, *ITEMS)
    return raw_rows(source.stored)


def legacy_list() -> dict[bytes, bytes]:
    """Return a list of version 0.3.0, whose first segment has been popped and deleted."""
    effects = [("LHOME", HOME, b"q", 3), ("RPIECES", 0, 0, 5, 1, 0, 15, 2, 0, 15), ("LPOP", 5)]
    rows = {
        b"q": MARK + pack_effects(effects),
        HOME: b"q",
        HOME + b"/1": MARK + pack_effects([("RPUSH", *ITEMS[:15])]),
        HOME + b"/2": MARK + pack_effects([("RPUSH", *ITEMS[15:])]),
    }
    return raw_rows(rows)


any_list = pytest.mark.parametrize("make", [large_list, legacy_list])
MakeList = Callable[[], dict[bytes, bytes]]


async def items_of(kv: aio.Store, key: bytes) -> Any:
    target = Keys()
    target.stored = await stored(kv)
    return target.ask(b"LRANGE", key, b"0", b"-1")


async def versions(kv: aio.Store) -> dict[bytes, int]:
    return {row.key: row.version async for row in kv.list()}


@pytest.mark.long_except("q-csv-legacy_list")
@any_list
@binary_formats
@pytest.mark.parametrize("prefix", [b"", b"q"])
@on_store
async def test_an_export_has_its_large_collections(
    kv: aio.Store, tmp_path: Path, make: MakeList, kind: str, prefix: bytes
) -> None:
    await kv.put_many(make() | large_list("qé".encode()))

    await kv.import_file(await export(kv, tmp_path, kind, prefix), "new/")

    assert await items_of(kv, b"new/q") == await items_of(kv, "new/qé".encode()) == ITEMS


@pytest.mark.long_except("one-shardkv-legacy_list")
@any_list
@binary_formats
@pytest.mark.parametrize("lost", ["all", "one"])
@on_store
async def test_a_head_without_all_its_segments_fails_an_import_of_the_other_keys(
    kv: aio.Store, tmp_path: Path, make: MakeList, kind: str, lost: str
) -> None:
    rows = make()
    del rows[max(rows)]
    path = old_export(
        tmp_path, kind, {b"a": b"1"} | (rows if lost == "one" else {b"q": rows[b"q"]})
    )
    await kv.put("q", "newer")
    before = await versions(kv)

    with pytest.raises(shardkv.InvalidArgument, match="imported all but 'q': the file lacks"):
        await kv.import_file(path)
    assert await versions(kv) == before | {b"a": (await kv.get_row("a")).version}


@pytest.mark.long
@any_list
@binary_formats
@pytest.mark.parametrize("prefix", [b"", b"copy/"])
@on_store
async def test_collection_in_old_export_is_restored_under_new_segment_keys(
    kv: aio.Store, tmp_path: Path, make: MakeList, kind: str, prefix: bytes
) -> None:
    rows = make()
    await kv.put_many(rows)
    await kv.expire("q", 60)
    before = {key: at for key, at in (await versions(kv)).items() if key != b"q"}

    await kv.import_file(old_export(tmp_path, kind, rows), prefix)

    assert await items_of(kv, prefix + b"q") == ITEMS
    assert await kv.remaining(prefix + b"q") is None
    assert before.items() <= (await versions(kv)).items()


@binary_formats
@on_store
async def test_an_interrupted_import_leaves_a_collection_as_it_was(
    kv: aio.Store, tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows, put = large_list(), kv.put
    await kv.put("q", "old")

    async def failing(key: bytes, value: bytes, **options: Any) -> KeyVersion:
        if value == rows[max(rows)]:
            raise shardkv.Closed
        return await put(key, value, **options)

    monkeypatch.setattr(kv, "put", failing)
    with pytest.raises(shardkv.Closed):
        await kv.import_file(old_export(tmp_path, kind, rows))

    assert await kv.get("q") == b"old"


@binary_formats
@on_store
async def test_segments_without_a_head_are_neither_exported_nor_imported(
    kv: aio.Store, tmp_path: Path, kind: str
) -> None:
    rows = {key: value for key, value in large_list().items() if key != b"q"}

    await kv.import_file(old_export(tmp_path, kind, rows))
    assert await stored(kv) == {}

    await kv.put_many(rows)
    path = await export(kv, tmp_path, kind)
    assert await kv.import_file(path) == (0, 0)


@pytest.mark.parametrize("key", [b"q", b"copied"])
@on_store
async def test_a_damaged_collection_fails_an_export(kv: aio.Store, tmp_path: Path, key) -> None:
    rows = large_list()
    if key == b"q":
        del rows[max(rows)]
    await kv.put_many(rows | {key: rows[b"q"], b"a": b"1"})

    with pytest.raises(shardkv.InvalidArgument, match=f"'{key.decode()}'.*values_only=True"):
        await export(kv, tmp_path, "shardkv")

    assert (await kv.export_file(tmp_path / "out.shardkv", values_only=True)).rows == 1


@any_format
@pytest.mark.parametrize("prefix", [b"", b"copy/"])
@on_store
async def test_keys_that_only_look_internal_are_ordinary(
    kv: aio.Store, tmp_path: Path, kind: str, prefix: bytes
) -> None:
    rows = {
        b"q": b"text",
        HOME: b"q",
        HOME + b"/1": b"item",
        b"{x}/list/0123456789abcdef": b"v" * 5000,
        b"{y}/list/0123456789abcdef": b"",
        b"{x}/lock/" + b"0" * 32: b"permanent",
    }
    await kv.put_many(rows)
    path = await export(kv, tmp_path, kind)
    await kv.put_many(dict.fromkeys(rows, b"changed"))

    await kv.import_file(path, prefix)

    assert (await stored(kv)).items() >= {prefix + key: rows[key] for key in rows}.items()


@binary_formats
@on_store
async def test_a_lock_is_neither_taken_from_its_holder_nor_restored(
    kv: aio.Store, tmp_path: Path, kind: str
) -> None:
    async with kv.lock("job"):
        before = await versions(kv)
        old = old_export(tmp_path, kind, await stored(kv), ttl=60)
        new = await export(kv, tmp_path, kind)
        assert (await kv.import_file(old)).rows == 0
        assert await versions(kv) == before

    assert await kv.import_file(new) == (0, 0)


@any_format
@on_store
async def test_siblings_stay_with_their_key(kv: aio.Store, tmp_path: Path, kind: str) -> None:
    await kv.put_many({b"cart": b"1", b"{cart}" + SIBLING: b"2"})
    path = await export(kv, tmp_path, kind, b"cart")

    await kv.import_file(path, "new/")

    assert [row.value for row in await kv.copies("new/cart")] == [b"2"]
    with pytest.raises(shardkv.MalformedFile, match="'cart' has siblings"):
        await kv.import_file(path, "}")


@binary_formats
@on_store
async def test_the_rows_of_a_file_are_not_transferred_separately(
    kv: aio.Store, tmp_path: Path, kind: str
) -> None:
    async with kv.files.open("file", "wb") as file:
        await file.write(b"x" * 20_000)
    internal = {row.key: b"stale" async for row in kv.list(HIDDEN)}

    assert await kv.import_file(await export(kv, tmp_path, kind, HIDDEN)) == (0, 0)
    await kv.import_file(old_export(tmp_path / "a", "shardkv", internal))
    with pytest.raises(shardkv.MalformedFile, match="reserved for files"):
        await kv.import_file(old_export(tmp_path / "b", "shardkv", {b"file": HEAD}))

    async with kv.files.open("file") as source:
        assert await source.read() == b"x" * 20_000


@pytest.mark.long_except("19")
@pytest.mark.parametrize("seed", range(20))
def test_the_segments_of_an_old_list_are_those_that_the_gateway_reads(seed: int) -> None:
    rng, effects = Random(seed), [("LHOME", HOME, b"q", 0), ("RPIECES", 0, 1, 9, 1, 0, 4)]
    for number in range(2, 40):
        length = len(decode_value(MARK + pack_effects(effects)))
        at = rng.randrange(length + 1)
        count, items = rng.randint(0, min(length - at, 4)), [b"x"] * rng.randint(1, 6)
        choices = [("LPUSH", *items), ("RPUSH", *items), ("LPOP", count), ("RPOP", count)]
        choices += [("LPUT", at, count, *items), *[("LCUT", at, count, number)] * count]
        effects.append(rng.choice(choices))
        value = MARK + pack_effects(effects)

        head = parse_head(value)
        children = decode_value(value).trees[0].children
        assert head is not None
        assert set(head.children()) == {child.number for child in children} - {None}


@on_store
async def test_an_export_has_only_the_segments_that_its_heads_need(
    kv: aio.Store, tmp_path: Path
) -> None:
    rows = large_list(b"~q")  # Its segments are listed before it.
    await kv.put_many(rows | {min(rows) + b"/1": rows[max(filter(is_segment_key, rows))]})
    path = await export(kv, tmp_path, "shardkv")
    await kv.delete_many(await stored(kv))

    assert (await kv.import_file(path)).rows == len(rows)

    restored = await stored(kv)
    assert restored.keys() == needed(restored) | {b"~q"}


@pytest.mark.parametrize(
    ("before", "after"), [("file", "value"), ("file", "list"), ("list", "file")]
)
@on_store
async def test_export_includes_a_key_that_changes_its_kind_after_it_is_listed(
    kv: aio.Store, tmp_path: Path, before: str, after: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def write(kind: str) -> None:
        await kv.delete_prefix("q")
        if kind == "file":
            async with kv.files.open("q", "wb") as file:
                await file.write(b"content")
        else:
            await kv.put_many(large_list() if kind == "list" else {b"q": b"content"})

    await write(before)
    list_for_export = kv._internals.list_for_export

    async def listing(prefix: bytes) -> AsyncIterator[ListEntry]:
        rows = [row async for row in list_for_export(prefix)]
        if prefix == b"q":
            await write(after)
        for row in rows:
            yield row

    monkeypatch.setattr(kv._internals, "list_for_export", listing)
    await export_directory(kv, b"q", tmp_path)
    await kv.delete_prefix("q")
    await kv.import_file(tmp_path / NAME)

    if after == "file":
        async with kv.files.open("q") as file:
            assert await file.read() == b"content"
    else:
        value, _ = await kv._internals.read_row(b"q")
        assert parse_head(value) is not None if after == "list" else value == b"content"
