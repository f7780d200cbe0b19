"""Tests for measuring and freeing dead space, on real LevelDB databases."""

import asyncio
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from raft.disk import dead_space
from raft.disk.dead_space import Table, parse_tables
from raft.disk.leveldb import DATA_OPTIONS, LOG_OPTIONS, LevelDB
from raft.disk.leveldb_files import SET_ASIDE
from raft.disk.leveldb_space import CompactionDeferred
from shardkv.datadir.disk_space import directory_bytes

ROWS = 8000


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dead_space, "SEGMENT_BYTES", 100_000)
    monkeypatch.setattr(dead_space, "PIECE_BYTES", 800_000)
    monkeypatch.setattr(dead_space, "CUT_TOLERANCE_BYTES", 4096)


def key_of(number: int) -> bytes:
    return b"d" + bytes(17) + bytes([number % 8]) + b"a/long/shared/prefix/" * 2 + b"%06d" % number


def tables_in(path: Path) -> list[Path]:
    return sorted(path.glob("*.ldb"))


async def filled(path: Path, size: int = 200, compression: str | None = None) -> LevelDB:
    disk, rng = LevelDB.create(path, replace(DATA_OPTIONS, compression=compression)), Random(1)
    disk.write([(key_of(n), rng.randbytes(size // 4) * 4) for n in range(ROWS)])
    await disk.flush()
    return disk


async def dead_share(disk: LevelDB) -> float:
    await disk.space.drain_buffer()
    pieces = (await disk.space.estimate()).pieces
    return sum(piece.dead for piece in pieces) / sum(piece.size for piece in pieces)


async def compact(disk: LevelDB) -> int:
    freed = sum([await disk.space.compact(piece) for piece in (await disk.space.estimate()).pieces])
    await disk.space.flush()
    return freed


def test_the_table_listing_is_parsed() -> None:
    listing = b"--- level 0 ---\n--- level 1 ---\n 7:99['a\\x00'' @ 1 : 1 .. 'b\\xff' @ 2 : 0]\n"
    assert parse_tables(listing) == [Table(1, 99, b"a\0'", b"b\xff")]


@pytest.mark.long_except("0-None", "0-snappy")
@pytest.mark.parametrize("compression", [None, "snappy"])
@pytest.mark.parametrize("size", [0, 200, 1500])
def test_live_rows_are_not_counted_as_dead_space(
    tmp_path: Path, size: int, compression: str | None
) -> None:
    async def main() -> None:
        disk = await filled(tmp_path, size, compression)
        share = await dead_share(disk)
        await disk.close()
        assert share < 0.25

    asyncio.run(main())


@pytest.mark.long
@pytest.mark.parametrize("compression", [None, "snappy"])
@pytest.mark.parametrize(
    ("goes", "value"),
    [
        pytest.param(lambda n: n % 5 > 0, None, id="scattered deletes"),
        pytest.param(lambda n: n >= ROWS // 5, None, id="the end of each shard"),
        pytest.param(lambda n: n % 5 > 0, b"", id="overwrites"),
    ],
)
def test_dead_space_is_found_after_a_restart_and_freed(
    tmp_path: Path, goes: Callable[[int], bool], value: bytes | None, compression: str | None
) -> None:
    async def main() -> None:
        disk = await filled(tmp_path, 1000, compression)
        disk.write([(key_of(n), value) for n in range(ROWS) if goes(n)])
        await disk.flush()
        rows = list(disk.range(b"", b"\xff"))
        await disk.close()
        disk = LevelDB.open(
            tmp_path, replace(DATA_OPTIONS, compression=compression), trust_log=False
        )
        before = directory_bytes(tmp_path)
        assert 0.6 < await dead_share(disk) < 0.95
        assert await compact(disk) > before * 0.6
        assert directory_bytes(tmp_path) < before * 0.35
        assert await dead_share(disk) < 0.25
        assert list(disk.range(b"", b"\xff")) == rows
        await disk.close()

    asyncio.run(main())


def test_a_table_that_holds_rows_and_their_tombstones_is_freed(tmp_path: Path) -> None:
    """LevelDB puts such a table on its deepest level, which `compact_range` does not rewrite."""

    async def main() -> None:
        disk = LevelDB.create(tmp_path, LOG_OPTIONS)
        await disk.sync([(key_of(n), bytes(200)) for n in range(ROWS)])
        await disk.sync([(key_of(n), None) for n in range(1, ROWS)])
        await disk.space.flush()
        await compact(disk)
        assert directory_bytes(tmp_path) < 100_000
        await disk.sync([(b"later", b"row")])
        await disk.close()
        disk = LevelDB.open(tmp_path, LOG_OPTIONS, trust_log=True)
        assert list(disk.range(b"", b"\xff")) == [(key_of(0), bytes(200)), (b"later", b"row")]
        await disk.close()

    asyncio.run(main())


def test_compaction_does_not_undo_concurrent_writes(tmp_path: Path) -> None:
    """Compaction rewrites the first key of each segment, so the test writes those keys."""

    async def main() -> None:
        disk = await filled(tmp_path)
        piece = (await disk.space.estimate()).pieces[0]
        compacting, turn = asyncio.ensure_future(disk.space.compact(piece)), 0
        while not compacting.done():
            turn += 1
            value = b"%d" % turn if turn % 2 else None
            disk.write([(key, value) for key in piece.starts])
            await disk.space.drain_buffer()
            assert [disk.get(key) for key in piece.starts] == [value] * len(piece.starts)
        await compacting
        await disk.close()

    asyncio.run(main())


def test_compaction_waits_for_snapshots_and_free_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        disk = await filled(tmp_path)
        tables = tables_in(tmp_path)
        snapshot = disk.snapshot()
        with pytest.raises(CompactionDeferred, match="backup"):
            await compact(disk)
        snapshot.close()
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1_000_000))
        with pytest.raises(CompactionDeferred, match="free disk space"):
            await compact(disk)
        assert tables_in(tmp_path) == tables
        await disk.close()

    asyncio.run(main())


def test_tables_that_an_iterator_kept_during_a_compaction_are_noticed(tmp_path: Path) -> None:
    async def main() -> None:
        disk = await filled(tmp_path)
        rows = disk.range(b"d", b"e")
        next(rows)
        disk.write([(key_of(n), None) for n in range(ROWS)])
        await disk.flush()
        await compact(disk)
        del rows

        assert await disk.space.has_obsolete_tables()
        await disk.space.flush()
        assert not await disk.space.has_obsolete_tables()
        assert sum(table.stat().st_size for table in tables_in(tmp_path)) < 100_000
        await disk.close()

    asyncio.run(main())


def test_obsolete_large_values_and_the_old_wal_are_deleted(tmp_path: Path) -> None:
    async def main() -> None:
        await LevelDB.create(tmp_path).close()
        disk = LevelDB.open(tmp_path, trust_log=False)
        assert list((tmp_path / SET_ASIDE).iterdir())
        await disk.space.discard_old_wal()
        assert not list((tmp_path / SET_ASIDE).iterdir())
        for value in (bytes(500_000), None):
            disk.write([(b"key", value)])
            await disk.space.drain_buffer()
        assert disk.space.obsolete_bytes == 500_000
        await disk.space.flush()
        assert directory_bytes(tmp_path) < 100_000
        await disk.close()

    asyncio.run(main())


@pytest.mark.parametrize("turns", range(4))
def test_a_database_closes_during_a_compaction(tmp_path: Path, turns: int) -> None:
    async def main() -> None:
        disk = await filled(tmp_path)
        compacting = asyncio.ensure_future(compact(disk))
        for _ in range(turns):
            await disk.space.estimate()
        compacting.cancel()
        await asyncio.gather(compacting, return_exceptions=True)
        await disk.close()
        disk = LevelDB.open(tmp_path, trust_log=False)
        assert len(list(disk.range(b"", b"\xff"))) == ROWS
        await disk.close()

    asyncio.run(main())
