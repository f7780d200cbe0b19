"""Tests for `export --from` and `import --if-absent`, mostly on generated stores."""

import asyncio
import json
import warnings
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from shardkv.cli.export_command import NAME
from shardkv.cli.failures import Failure
from shardkv.cli.import_command import put_rows
from shardkv.cluster.backup import snapshot_file
from shardkv.cluster.backup.files import read_manifest
from shardkv.cluster.backup.reader import BackupReader
from shardkv.cluster.backup.rows import BackupDamaged
from shardkv.cluster.backup.snapshot_file import SnapshotFile
from shardkv.errors import InvalidArgument, Unavailable
from shardkv.protocol.files import HIDDEN, is_head
from shardkv.protocol.hinted_handoff import ID_BYTES, original_of, sibling_prefix
from shardkv.protocol.redis_collections import parse_head
from shardkv.transfer.formats.omissions import Omission
from shardkv.transfer.formats.rows import ImportOptions
from shardkv.transfer.formats.source import Source
from shardkv.transfer.import_export import export_file, prepare_import
from shardkv.util.wall_clock import wall_ms
from tests.support.embedded_backups import embedded_store
from tests.support.exports import export_directory
from tests.support.internal_rows import raw_rows
from tests.support.redis_keys import Keys
from tests.support.redis_large import tiny  # noqa: F401
from tests.support.seeds import some

pytestmark = pytest.mark.usefixtures("tiny")
PREFIXES = (b"", b"user/", b"user/1", b"other/", b"{", b"{user/", b"\xff", b"absent", HIDDEN)
NAMES = [head + b"%d" % n for head in (b"user/", b"user/{a}", b"other/", b"\xff") for n in range(6)]
ITEMS = [b"item-%03d" % number for number in range(30)]
FILE_SIZES = (0, 100, 20_000, 600_000)


async def write_file(kv, key, data):
    async with kv.files.open(key, "wb") as file:
        await file.write(data)


async def write_collection(kv, key, items):
    keys = Keys()
    keys.ask(b"RPUSH", key, *items)
    assert len(keys.stored) > 2, "the list must have segments"
    await kv.put_many(raw_rows(keys.stored))


async def fill(kv, rng, share=1.0):
    """Write values, TTLs, files, collections and siblings under random names."""
    for key in rng.sample(NAMES, int(share * len(NAMES))):
        match rng.randrange(6):
            case 0:
                await kv.put(key, rng.randbytes(9), ttl=3600)
            case 1:
                await write_file(kv, key, rng.randbytes(rng.choice(FILE_SIZES)))
            case 2:
                await write_collection(kv, key, [rng.randbytes(8) + item for item in ITEMS])
            case 3 if (siblings := sibling_prefix(key)) is not None:
                await kv.put(siblings + rng.randbytes(ID_BYTES).hex().encode(), b"conflict")
            case _:
                await kv.put(key, b"overwritten", ttl=60)
                await kv.put(key, rng.randbytes(rng.choice((0, 9, 5000))))


async def export(source, place: Path, prefix: bytes, keep_ttl: bool = True):
    result = await export_directory(source, prefix, place, keep_ttl=keep_ttl)
    return place / NAME, (result.rows, result.skipped_ttl)


def lines_of(path: Path):
    """Return an export's rows, with TTLs rounded to minutes."""
    lines = [json.loads(line) for line in path.read_text().splitlines()[:-1]]
    for line in lines:
        line["minutes"] = round((line.pop("expires_ms", now := wall_ms()) - now) / 60_000)
    return lines


async def contents(kv):
    """Return what users see under each key, its version, and whether it has a TTL."""
    stored = {row.key: row.value async for row in kv._internals.list_stored(b"", values=True)}
    redis, found = Keys(), {}
    redis.stored = stored
    async for key, version, value in kv.list(b"", values=True):
        if is_head(value):
            async with kv.files.open(key) as file:
                value = ("file", await file.read())
        elif parse_head(value) is not None:
            value = ("list", redis.ask(b"LRANGE", key, b"0", b"-1"))
        found[key] = (value, version, (await kv._internals.get_ttl(key)).left_ms is not None)
    return found


async def import_as_command(kv, path: Path) -> Counter[Omission]:
    with path.open("rb") as file:
        options = ImportOptions(if_absent=True)
        source = Source(file, path.name, b"", options)
        return (await put_rows(kv, source, await prepare_import(kv, source, b"", options))).omitted


async def import_from_python(kv, path: Path) -> Counter[Omission]:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        result = await kv.import_file(path, if_absent=True)
    assert result.rows or not result.size, "skipped rows must not count"
    counts = [int(str(each.message).partition("skipped ")[2].split()[0]) for each in caught]
    return Counter({Omission.EXISTING: sum(counts)})


both_importers = pytest.mark.parametrize("run_import", [import_as_command, import_from_python])


@pytest.mark.long
@pytest.mark.parametrize("seed", range(8))
def test_an_export_from_a_backup_equals_one_from_the_store(seed: int, tmp_path: Path) -> None:
    async def main():
        async with embedded_store() as store:
            await fill(store.kv, Random(seed))
            async with store.kv.lock("user/lock"):
                with BackupReader(store.back_up(tmp_path / "backup")) as backup:
                    for number, prefix in enumerate(PREFIXES):
                        keep_ttl = (number + seed) % 2 == 0
                        live = await export(store.kv, tmp_path / f"a{number}", prefix, keep_ttl)
                        read = await export(backup, tmp_path / f"b{number}", prefix, keep_ttl)
                        assert (lines_of(read[0]), read[1]) == (lines_of(live[0]), live[1]), prefix
                    tables = [tmp_path / "live.csv", tmp_path / "backup.csv"]
                    results = [
                        await export_file(
                            source,
                            table,
                            b"user/",
                            None,
                            keep_ttl=False,
                            overwrite=False,
                            values_only=True,
                        )
                        for source, table in zip((store.kv, backup), tables, strict=True)
                    ]
                    assert results[0] == results[1]
                    assert tables[0].read_bytes() == tables[1].read_bytes()

    asyncio.run(main())


@both_importers
@pytest.mark.parametrize("seed", some(range(8)))
def test_a_deleted_prefix_returns_and_existing_keys_stay(seed: int, run_import, tmp_path) -> None:
    async def main():
        async with embedded_store() as store:
            kv, rng = store.kv, Random(seed)
            await fill(kv, rng)
            before, backup = await contents(kv), store.back_up(tmp_path / "backup")
            await kv.delete_prefix(b"user/")
            await fill(kv, rng, share=0.3)
            damaged = await contents(kv)
            with BackupReader(backup) as reader:
                path, _ = await export(reader, tmp_path / "export", b"user/")
            in_prefix = {key for key in before if key.lstrip(b"{").startswith(b"user/")}

            skipped = {key for key in in_prefix if key in damaged or original_of(key) in damaged}

            omitted = await run_import(kv, path)

            after = await contents(kv)
            assert {key: after[key] for key in damaged} == damaged
            assert after.keys() - damaged.keys() == in_prefix - skipped != set()
            for key in after.keys() - damaged.keys():
                assert after[key][::2] == before[key][::2]
                assert after[key][1] > before[key][1], "an old version must never match again"
            assert omitted.total() == len(skipped)

            stored = [row async for row in kv._internals.list_stored(b"")]
            assert (await run_import(kv, path)).total() == len(in_prefix)
            assert [row async for row in kv._internals.list_stored(b"")] == stored

    asyncio.run(main())


@both_importers
@pytest.mark.parametrize("kind", ["collection", "file"])
def test_a_key_that_appears_during_its_import_is_kept(kind, run_import, tmp_path, monkeypatch):
    async def main():
        async with embedded_store() as store:
            kv = store.kv
            if kind == "file":
                await write_file(kv, b"k", bytes(1_200_000))
            else:
                await write_collection(kv, b"k", ITEMS)
            await kv.put(b"later", b"restored")
            path, _ = await export(kv, tmp_path, b"")
            await kv.delete_many([b"k", b"later"])
            txn = kv.txn

            async def racing(*arguments, **options):
                await kv.put(b"k", b"newer")
                return await txn(*arguments, **options)

            monkeypatch.setattr(kv, "txn", racing)
            omitted = await run_import(kv, path)

            assert await kv.get_many([b"k", b"later"]) == {b"k": b"newer", b"later": b"restored"}
            assert omitted[Omission.EXISTING] == 1

    asyncio.run(main())


def sibling_of(key: bytes) -> bytes:
    return sibling_prefix(key) + b"0" * 2 * ID_BYTES


@pytest.mark.parametrize("prefix", [b"", b"old/"])
@pytest.mark.parametrize("kind", ["export", "csv"])
def test_only_absent_keys_get_their_siblings_back(kind, prefix, tmp_path: Path) -> None:
    absent, merged = [b"a", b"a{t}", b"~a"], [b"m", b"m{t}", b"~m", b"only a sibling"]

    async def main():
        async with embedded_store() as store:
            kv = store.kv
            rows = dict.fromkeys([*absent, *merged[:-1], *map(sibling_of, absent + merged)], b"old")
            await kv.put_many(rows)
            if kind == "csv":
                await kv.export_file(path := tmp_path / "rows.csv")
            else:
                path, _ = await export(kv, tmp_path, b"")
            await kv.delete_many(list(rows))
            await kv.put_many({prefix + key: b"merged" for key in merged})

            with pytest.warns(Warning, match="skipped (3 keys|4 siblings)"):
                result = await kv.import_file(path, prefix=prefix, if_absent=True)

            assert [key for key in absent + merged if await kv.copies(prefix + key)] == absent
            assert result.rows == 6

    asyncio.run(main())


@pytest.mark.long_except("put-import_from_python")
@both_importers
@pytest.mark.parametrize("failing", ["put", "txn"])
def test_a_repeated_import_restores_every_sibling(failing, run_import, tmp_path, monkeypatch):
    async def fail(*_, **__):
        raise Unavailable("interrupted")

    async def main():
        async with embedded_store() as store:
            kv = store.kv
            await kv.put(b"value", b"old")
            await write_file(kv, b"file", bytes(20_000))
            await write_collection(kv, b"list", ITEMS)
            for key in (b"value", b"file", b"list"):
                await kv.put(sibling_of(key), b"conflict", ttl=3600)
            before, (path, _) = await contents(kv), await export(kv, tmp_path, b"")
            await kv.delete_many(list(before))
            with monkeypatch.context() as patch:
                patch.setattr(kv, failing, fail)
                with pytest.raises((Unavailable, Failure), match="interrupted"):
                    await run_import(kv, path)

            await run_import(kv, path)

            after = await contents(kv)
            assert {k: v[::2] for k, v in after.items()} == {k: v[::2] for k, v in before.items()}
            assert (await run_import(kv, path)).total() == len(before)

    asyncio.run(main())


def test_if_absent_checks_the_keys_under_the_new_prefix(tmp_path: Path) -> None:
    async def main():
        async with embedded_store() as store:
            kv = store.kv
            for name in (b"free", b"taken"):
                await write_collection(kv, b"list " + name, ITEMS)
                await write_file(kv, b"file " + name, bytes(20_000))
                await kv.put(b"value " + name, b"old")
            before, (path, _) = await contents(kv), await export(kv, tmp_path, b"")
            await kv.put_many({b"copy/" + key: b"new" for key in before if b"taken" in key})

            with pytest.warns(Warning, match="skipped 3"):
                await kv.import_file(path, prefix=b"copy/", if_absent=True)

            after = await contents(kv)
            for key, (value, *_) in before.items():
                assert after[b"copy/" + key][0] == (b"new" if b"taken" in key else value)

    asyncio.run(main())


def test_a_table_with_repeated_keys_is_refused_with_if_absent(tmp_path: Path) -> None:
    """Otherwise the first or the last row would win, depending on how far apart they are."""
    (tmp_path / "rows.csv").write_text("key,value\na,1\nb,2\na,3\n")

    async def main():
        async with embedded_store() as store:
            with pytest.raises(InvalidArgument, match=r"keep_last=True and if_absent=True"):
                await store.kv.import_file(tmp_path / "rows.csv", if_absent=True, keep_last=True)
            assert await store.kv.count() == 0

    asyncio.run(main())


@pytest.mark.long
@pytest.mark.parametrize("expiring", [1, 64, 640])
def test_ttls_cost_an_export_no_read_per_key(expiring: int, tmp_path: Path, monkeypatch) -> None:
    decodes, read_rows = Counter(), SnapshotFile._read_rows

    def counting(file, number):
        decodes[number] += 1
        return read_rows(file, number)

    monkeypatch.setattr(SnapshotFile, "_read_rows", counting)
    monkeypatch.setattr(snapshot_file, "CACHED_CHUNKS", 1)
    monkeypatch.delattr(BackupReader, "get_ttl")

    async def main():
        async with embedded_store(shards=8) as store:
            ttls = {b"k%d" % n: 3600 if n < expiring else None for n in range(640)}
            await asyncio.gather(*(store.kv.put(k, bytes(99), ttl=t) for k, t in ttls.items()))
            with BackupReader(store.back_up(tmp_path / "backup")) as reader:
                decodes.clear()
                path, _ = await export(reader, tmp_path / "export", b"k")
        assert sum(line["minutes"] == 60 for line in lines_of(path)) == expiring
        # A chunk may hold the end of one shard's keys, its TTLs, and the next shard's first keys.
        assert max(decodes.values()) <= 5, "three uses, and the searches for siblings and indexes"

    asyncio.run(main())


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    async def main():
        async with embedded_store() as store:
            await store.kv.put_many({b"key %03d" % n: bytes(n) for n in range(200)})
            return store.back_up(tmp_path / "backup", chunk_bytes=700)

    return asyncio.run(main())


def test_a_snapshot_file_reads_like_a_sorted_map(backup: Path) -> None:
    with SnapshotFile(backup, read_manifest(backup).groups[1]) as file:
        rows, rng = list(file.range(b"", b"\xff")), Random(1)
        assert rows == sorted(dict(rows).items())
        assert len(rows) == read_manifest(backup).groups[1].rows
        near = [b"", b"\xff", *(key + tail for key, _ in rows for tail in (b"", b"\0"))]
        for _ in range(300):
            lo, hi = rng.choice(near), rng.choice(near)
            expected = [row for row in rows if lo <= row[0] < hi]
            assert file.get(lo) == dict(rows).get(lo)
            assert list(file.range(lo, hi)) == expected
            assert list(file.range(lo, hi, reverse=True)) == expected[::-1]


@pytest.mark.parametrize("damage", ["flipped", "truncated", "missing"])
def test_a_damaged_backup_is_refused_before_any_row_is_read(backup: Path, damage: str) -> None:
    file = backup / "group-1.rows"
    data = file.read_bytes()
    file.unlink()
    if damage != "missing":
        file.write_bytes(data[:-1] + (b"" if damage == "truncated" else bytes([data[-1] ^ 1])))

    with pytest.raises(BackupDamaged, match=r"group-1\.rows"):
        BackupReader(backup)


def test_a_backup_that_changes_while_it_is_read_is_refused(backup: Path) -> None:
    with SnapshotFile(backup, read_manifest(backup).groups[1]) as file:
        with (backup / "group-1.rows").open("r+b") as changed:
            changed.seek(5000)
            changed.write(b"\1")

        with pytest.raises(BackupDamaged, match=r"group-1\.rows"):
            list(file.range(b"", b"\xff"))
