"""Tests for the LevelDB adapter: opening and locking, flush semantics and failures."""

import asyncio
import contextlib
import os
import resource
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random
from threading import Event
from types import SimpleNamespace

import pytest

from raft.disk import (
    delete_runs,
    leveldb_files,
    leveldb_point_reads,
    leveldb_reclaim,
    leveldb_writers,
)
from raft.disk.delete_runs import RUN_ROWS_MIN
from raft.disk.leveldb import (
    DATA_OPTIONS,
    LOG_OPTIONS,
    LevelDB,
    LevelDBOptions,
)
from raft.disk.leveldb_files import LOCK_FILE, SET_ASIDE
from raft.disk.leveldb_point_reads import QUIET_SECONDS
from raft.disk.process import BACKGROUND_NICE
from raft.disk.slot import FileSlot
from raft.disk.worker import Worker
from raft.disk.write_buffer import Batch
from raft.errors import DataInUse, DataUnusable, StorageFailed
from raft.ports import DiskSnapshot, Reader, Write
from tests.support.descriptors import open_descriptors
from tests.support.platforms import needs_linux

IN_TABLES = replace(DATA_OPTIONS, batch_value_bytes=1 << 16, bulk_value_bytes=1 << 16)
REPOSITORY = Path(__file__).parents[3]


def keys(disk: LevelDB) -> list[bytes]:
    return [key for key, _ in disk.range(b"", b"\xff")]


def files(path: Path) -> list[str]:
    return sorted(os.listdir(path)) if path.exists() else []


async def idle(worker: Worker) -> None:
    """Wait until the worker thread has finished all submitted jobs."""
    done = asyncio.get_running_loop().create_future()
    worker.submit(lambda: None, done.set_result)
    await done


# Reclaiming deleted rows


def end_runs(disk: LevelDB) -> None:
    """End the delete runs, as if nothing had been deleted for a while."""
    for run in disk._reclaimer._runs._runs.values():
        run.last_delete_at = -1e9
    disk._reclaimer._end_runs()


def size_of(path: Path) -> int:
    size = 0
    for file in path.glob("*.ldb"):
        with contextlib.suppress(FileNotFoundError):  # removed by a compaction
            size += file.stat().st_size
    return size


def key_of(shard: int, number: int) -> bytes:
    return b"prefix of 16 byte %02d %06d" % (shard, number)


@pytest.mark.long
def test_space_is_reclaimed_after_long_delete_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Compaction frees the rows of a migrated shard without waiting for other writes. Concurrent
    writes and a flush continue, and live rows are kept."""
    monkeypatch.setattr(delete_runs, "RUN_ROWS_MIN", 500)  # a slow flush ends a run at one slice
    monkeypatch.setattr(delete_runs, "RUN_ROWS_MAX", 4000)
    for module in (leveldb_reclaim, delete_runs):
        monkeypatch.setattr(module, "RUN_IDLE_SECONDS", 0.05)
    count, slice_ = 10_000, 500

    async def main() -> None:
        disk = LevelDB.create(tmp_path, IN_TABLES)
        for shard in (1, 2, 3):
            for at in range(0, count, slice_):
                disk.write([(key_of(shard, n), os.urandom(500)) for n in range(at, at + slice_)])
        await disk.flush()
        full = size_of(tmp_path)
        assert full > 3 * count * 500

        for at in range(0, count, slice_):
            disk.write([(key_of(2, n), None) for n in range(at, at + slice_)] + [(b"a", b"row")])
            await disk.flush()
            disk.write([(key_of(3, at), b"new")])
        async with asyncio.timeout(30):
            while size_of(tmp_path) > full * 0.75:  # noqa: ASYNC110 - nothing announces it
                await asyncio.sleep(0.05)

        left = keys(disk)
        assert left == [b"a", *(key_of(s, n) for s in (1, 3) for n in range(count))]
        assert disk.get(key_of(3, 500)) == b"new"
        await disk.close()

    asyncio.run(main())


def test_database_closes_during_space_reclamation(tmp_path: Path) -> None:
    async def main() -> None:
        disk = LevelDB.create(tmp_path)
        disk.write([(key_of(1, n), os.urandom(100)) for n in range(20_000)])
        disk.write([(key_of(1, n), None) for n in range(20_000)])
        end_runs(disk)
        await idle(disk._worker)
        await asyncio.sleep(0)  # run the worker's completion callbacks
        assert disk._reclaimer._worker is not None
        await disk.close()
        disk = LevelDB.open(tmp_path, trust_log=False)
        assert keys(disk) == []
        await disk.close()

    asyncio.run(main())


def test_no_reclamation_starts_after_close(tmp_path: Path) -> None:
    async def main() -> None:
        disk = LevelDB.create(tmp_path)
        disk.write([(key_of(1, n), None) for n in range(RUN_ROWS_MIN)])
        end_runs(disk)
        await disk.close()
        await asyncio.sleep(0)
        assert disk._reclaimer._worker is None

    asyncio.run(main())


def test_reclamation_starts_after_deletes_reach_leveldb(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Deletes are buffered in memory. A compaction that ran before them would free nothing."""
    monkeypatch.setattr(delete_runs, "RUN_ROWS_MIN", 500)
    order: list[str] = []

    async def main() -> None:
        disk = LevelDB.create(tmp_path)
        reclaimer = disk._reclaimer
        write_unsynced, tidy = disk.buffered.write_batch, reclaimer.start_compaction

        def recording_write(rows: Iterable[Write]) -> None:
            write_unsynced(rows)
            order.append("writes")

        def tidying(lo: bytes, hi: bytes) -> None:
            order.append("compacts")
            tidy(lo, hi)

        disk.buffered.write_batch, reclaimer.start_compaction = recording_write, tidying  # type: ignore[method-assign]
        disk.write([(key_of(1, n), None) for n in range(500)])
        end_runs(disk)
        await idle(disk._worker)
        await asyncio.sleep(0)
        await disk.close()

    asyncio.run(main())
    assert order == ["writes", "compacts"]


def test_scattered_deletes_are_reclaimed_when_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a full disk, puts are rejected and deletes are small, so LevelDB never compacts by
    itself."""
    count = 3000

    async def main() -> None:
        disk = LevelDB.create(tmp_path, IN_TABLES)
        for n in range(count):
            disk.write([(b"%d" % (n % 10) + key_of(1, n), os.urandom(4000))])
        await disk.flush()
        full = size_of(tmp_path)
        for n in range(count):
            if n % 10 > 1:
                disk.write([(b"a", b"row"), (b"%d" % (n % 10) + key_of(1, n), None)])
        end_runs(disk)
        await disk.flush()
        assert size_of(tmp_path) >= full

        held = disk.snapshot()
        disk.reclaim()
        assert not disk._reclaimer._reclaiming, "rows held by a snapshot would be stored twice"
        held.close()
        held.close()
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=full // 9))
        disk.reclaim()
        assert not disk._reclaimer._reclaiming, "the rewritten tables need free space"
        monkeypatch.undo()
        async with asyncio.timeout(30):
            while size_of(tmp_path) > full * 0.25:
                disk.reclaim()
                await asyncio.sleep(0.02)
        assert len(keys(disk)) == 1 + count // 5

        asked = disk._reclaimer._worker
        assert asked is not None
        await idle(asked)
        disk._reclaimer._reclaim_from = 0.0
        files_then = files(tmp_path)
        disk.reclaim()
        await idle(disk._worker)
        await idle(asked)
        assert files(tmp_path) == files_then, "nothing was deleted since"
        disk.write([(b"a", None)])
        disk.reclaim()
        await disk.close()
        await asyncio.sleep(0.1)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("free_mib", "nodes", "waits"), [(30, 1, True), (90, 3, True), (90, 1, False)]
)
def test_mass_deletes_wait_for_their_compaction_if_space_is_short(
    tmp_path, monkeypatch, free_mib, nodes, waits
):
    """Neither a view nor a recent compaction may delay it, or tombstones would fill the disk."""
    may_compact = Event()

    async def main():
        disk = LevelDB.create(tmp_path, IN_TABLES)
        view = disk.snapshot()
        disk._reclaimer._reclaim_from = float("inf")
        disk._reclaimer.compaction_worker().submit(may_compact.wait, lambda _: None)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free_mib << 20))
        try:
            disk.write([(b"%04000d" % n, None) for n in range(1100)])
            await disk.space.drain_buffer()
            disk.reclaim(nodes)
            assert disk._reclaimer._reclaiming

            polled = Event()
            monkeypatch.setattr(leveldb_reclaim, "sleep", lambda _: polled.set())
            disk.write([(b"next", None)])
            written = asyncio.create_task(disk.space.drain_buffer())
            if waits:
                assert await asyncio.to_thread(polled.wait, 30)
                assert not written.done()
                may_compact.set()
            await written
            assert polled.is_set() == waits
        finally:
            may_compact.set()
            view.close()
            await disk.close()

    asyncio.run(main())


# Opening


def test_opening_creates_nothing(tmp_path: Path) -> None:
    """Opening a missing or empty directory, or a file, fails and creates nothing."""
    with pytest.raises(DataUnusable, match="not initialized"):
        LevelDB.open(tmp_path / "new", trust_log=True)
    assert files(tmp_path) == []
    (tmp_path / "empty").mkdir()
    with pytest.raises(DataUnusable, match="CURRENT: file is missing"):
        LevelDB.open(tmp_path / "empty", trust_log=True)
    assert files(tmp_path / "empty") == []
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(DataUnusable, match="not initialized"):
        LevelDB.open(tmp_path / "file", trust_log=True)


def test_creating_overwrites_nothing(tmp_path: Path) -> None:
    """An existing database is refused, even if CURRENT was deleted and only the tables remain."""

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        disk.write([(b"k", b"v")])
        await disk.flush()
        await disk.close()

    asyncio.run(main())
    with pytest.raises(DataUnusable, match="already contains a database"):
        LevelDB.create(tmp_path / "db")
    (tmp_path / "db" / "CURRENT").unlink()
    before = files(tmp_path / "db")
    with pytest.raises(DataUnusable, match="already contains a database"):
        LevelDB.create(tmp_path / "db")
    assert files(tmp_path / "db") == before
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(DataUnusable, match="cannot be created"):
        LevelDB.create(tmp_path / "file")


def test_create_succeeds_after_interrupted_create(tmp_path: Path) -> None:
    """The leftovers of an interrupted create must not block the next attempt."""

    async def main() -> None:
        path = tmp_path / "db"
        await LevelDB.create(path).close()
        (path / "CURRENT").unlink()
        for log in path.glob("*.log"):
            log.write_bytes(b"")
        await LevelDB.create(path).close()
        await LevelDB.open(path, trust_log=True).close()

    asyncio.run(main())


@needs_linux("/proc/locks")
def test_second_open_is_refused_and_keeps_the_lock(tmp_path: Path) -> None:
    """A second open in the owning process releases LevelDB's own lock (measured)."""
    other = (
        "import sys; from pathlib import Path; from raft.disk.leveldb import LevelDB\n"
        "from raft.errors import DataInUse\n"
        "try: LevelDB.open(Path(sys.argv[1]), trust_log=True)\n"
        "except DataInUse: print('in use')\n"
    )

    def another_process() -> str:
        ran = subprocess.run(
            [sys.executable, "-c", other, tmp_path / "db"],
            cwd=REPOSITORY, capture_output=True, text=True, check=True, timeout=60,
        )  # fmt: skip
        return ran.stdout.strip()

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        for again in (lambda: LevelDB.open(tmp_path / "db", trust_log=True),) * 2:
            with pytest.raises(DataInUse, match=f"in use by process {os.getpid()}; stop"):
                again()
        (tmp_path / "link").symlink_to(tmp_path / "db")
        with pytest.raises(DataInUse):
            LevelDB.open(tmp_path / "link", trust_log=False)
        assert another_process() == "in use"

        await disk.sync([(b"k", b"v")])
        await disk.close()
        await disk.close()
        disk = LevelDB.open(tmp_path / "db", trust_log=True)
        assert disk.get(b"k") == b"v"
        await disk.close()

    asyncio.run(main())


def test_failed_open_releases_the_lock(tmp_path: Path) -> None:
    async def main() -> None:
        path = tmp_path / "db"
        await LevelDB.create(path).close()
        current = (path / "CURRENT").read_bytes()
        (path / "CURRENT").write_bytes(b"MANIFEST-999999\n")
        with pytest.raises(DataUnusable, match=r"LevelDB cannot open the database: [A-Z]"):
            LevelDB.open(path, trust_log=True)
        (path / "CURRENT").write_bytes(current)
        await LevelDB.open(path, trust_log=True).close()

    asyncio.run(main())


@pytest.mark.parametrize("name", ["LOCK", "LOG", "LOG.old", LOCK_FILE])
def test_open_tolerates_missing_auxiliary_files_and_strays(tmp_path: Path, name: str) -> None:
    """Missing auxiliary files, stray files and a `lost` directory are all harmless."""

    async def main() -> None:
        path = tmp_path / "db"
        disk = LevelDB.create(path)
        await disk.sync([(b"k", b"v")])
        await disk.close()
        (path / name).unlink(missing_ok=True)
        (path / "stray.txt").write_bytes(b"?")
        (path / "lost").mkdir()
        disk = LevelDB.open(path, trust_log=True)
        assert keys(disk) == [b"k"]
        await disk.close()

    asyncio.run(main())


# Durability


def image(source: Path, target: Path) -> Path:
    """What a copy of the directory holds while the database is open: a crash, as files see it.

    A copy is not atomic, and LevelDB compacts in a background thread. A manifest that is copied
    late can name a table that did not exist when the directory was listed, which no crash can
    cause. The copy is therefore repeated until no file has appeared, grown or vanished during it.
    """

    def sizes() -> dict[Path, int]:
        return {file: file.stat().st_size for file in source.iterdir()}

    while True:
        with contextlib.suppress(FileNotFoundError, shutil.Error):  # A compaction deleted a file.
            before = sizes()
            shutil.copytree(source, target)
            if sizes() == before:
                return target
        if target.exists():
            shutil.rmtree(target)


def test_flushed_rows_survive_without_wal(tmp_path: Path) -> None:
    """A crash image without any write-ahead log holds every row that was flushed."""

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        disk.write([(b"k%04d" % number, os.urandom(100)) for number in range(1000)])
        disk.write([(b"k0000", None), (b"k0001", b"anew")])
        expected = dict(disk.range(b"", b"\xff"))
        await disk.flush()
        disk.write([(b"later", b"lost")])
        copied = image(tmp_path / "db", tmp_path / "copy")
        for log in copied.glob("*.log"):
            log.unlink()

        found = LevelDB.open(copied, trust_log=False)
        assert dict(found.range(b"", b"\xff")) == expected
        await found.close()
        await disk.close()

    asyncio.run(main())


def test_leveldb_info_log_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every flush adds to the info log, and a node may run for years."""
    monkeypatch.setattr(leveldb_files, "INFO_LOG_BYTES_MAX", 10_000)

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        sizes = []
        for number in range(40):
            disk.write([(b"key", b"%d" % number)])
            await disk.flush()
            sizes.append((tmp_path / "db/LOG").stat().st_size)
        assert 1_000 < max(sizes) < 15_000, sizes
        assert b"\0" not in (tmp_path / "db/LOG").read_bytes(), (
            "logging must not resume after a hole"
        )
        assert (tmp_path / "db/LOG.old").stat().st_size > 10_000
        await disk.close()

    asyncio.run(main())


def test_untrusted_wal_is_set_aside_on_open(tmp_path: Path) -> None:
    """Unflushed writes are gone at the next start, even if the WAL has them."""

    async def main() -> None:
        path = tmp_path / "db"
        disk = LevelDB.create(path)
        for incarnation in range(3):
            disk.write([(b"flushed%d" % incarnation, b"")])
            await disk.flush()
            disk.write([(b"loose%d" % incarnation, b"")])
            disk.snapshot().close()  # hands the rows to LevelDB
            await disk.close()
            (log,) = path.glob("*.log")
            assert b"loose%d" % incarnation in log.read_bytes()

            disk = LevelDB.open(path, trust_log=False)
            assert keys(disk) == [b"flushed%d" % number for number in range(incarnation + 1)]
            assert files(path / SET_ASIDE) == [log.name], "older set-aside WALs must be removed"
        await disk.close()

    asyncio.run(main())


def test_synced_rows_are_recovered_from_trusted_wal(tmp_path: Path) -> None:
    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db", LOG_OPTIONS)
        await disk.sync([(b"k", b"v"), (b"l", b"v")])
        await disk.sync([(b"l", None)])
        copied = image(tmp_path / "db", tmp_path / "copy")
        found = LevelDB.open(copied, LOG_OPTIONS, trust_log=True)
        assert keys(found) == [b"k"]
        await found.close()
        await disk.close()

    asyncio.run(main())


# Write buffering


@pytest.mark.parametrize("seed", range(4))
def test_reads_are_consistent_across_buffers_and_leveldb(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Reads are the same whether a row is buffered, being handed to LevelDB, or in LevelDB. That
    also holds for snapshots and for iterators that were opened before the row moved."""
    monkeypatch.setattr(leveldb_writers, "BUFFER_BYTES_MAX", 300)
    monkeypatch.setattr(leveldb_writers, "RANGE_ROWS", 8)
    rng = Random(seed)

    def look(reader: Reader, rows: dict[bytes, bytes]) -> None:
        key = b"%02d" % rng.randrange(40)
        assert reader.get(key) == rows.get(key)
        lo, hi = b"%02d" % rng.randrange(40), b"%02d" % rng.randrange(40)
        reverse = rng.random() < 0.5
        expected = sorted(row for row in rows.items() if lo <= row[0] < hi)
        assert list(reader.range(lo, hi, reverse=reverse)) == expected[:: -1 if reverse else 1]

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        rows: dict[bytes, bytes] = {}
        snapshots: list[tuple[DiskSnapshot, dict[bytes, bytes]]] = []
        ranges: list[tuple[Iterator[tuple[bytes, bytes]], list[tuple[bytes, bytes]]]] = []
        for _ in range(600):
            batch: list[Write] = []
            for _ in range(rng.randrange(1, 5)):
                key = b"%02d" % rng.randrange(40)
                value = None if rng.random() < 0.3 else rng.randbytes(rng.randrange(60))
                batch.append((key, value))
            disk.write(batch)
            for key, value in batch:
                rows.pop(key, None)
                if value is not None:
                    rows[key] = value
            look(disk, rows)
            match rng.randrange(12):
                case 0:
                    await disk.flush()
                case 1:
                    await asyncio.sleep(rng.choice([0, 0.001]))
                case 2:
                    snapshots.append((disk.snapshot(), dict(rows)))
                case 3 if snapshots:
                    snapshot, then = snapshots.pop(rng.randrange(len(snapshots)))
                    look(snapshot, then)
                    snapshot.close()
                case 4:
                    ranges.append((disk.range(b"", b"\xff"), sorted(rows.items())))
                case 5 if ranges:
                    found, then_all = ranges.pop(rng.randrange(len(ranges)))
                    assert list(found) == then_all
        for found, then_all in ranges:
            assert list(found) == then_all
        for snapshot, then in snapshots:
            look(snapshot, then)
            snapshot.close()
        await disk.flush()
        flushed = dict(rows)
        disk.write([(b"lost", b"")])
        await disk.close()
        disk = LevelDB.open(tmp_path / "db", trust_log=False)
        assert dict(disk.range(b"", b"\xff")) == flushed
        await disk.close()

    asyncio.run(main())


def test_crash_recovers_a_prefix_of_write_batches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each batch sets two rows, which must agree after a crash and be at least as new as the last
    flush. The padding between them fills a table every 30 batches."""
    monkeypatch.setattr(leveldb_writers, "BUFFER_BYTES_MAX", 400)

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db", LevelDBOptions(write_buffer_bytes=64 * 1024))
        for number in range(1, 2001):
            row = b"%d" % number
            disk.write([(b"a", row), (b"pad%d" % number, bytes(2000)), (b"z", row)])
            if number % 400 == 150:
                await disk.flush()
                flushed = number
            if number % 400 == 0:
                await idle(disk._worker)  # LevelDB has received every batch and filled tables
                copied = image(tmp_path / "db", tmp_path / f"copy{number}")
                found = LevelDB.open(copied, trust_log=False)
                first, last = found.get(b"a"), found.get(b"z")
                assert first is not None and first == last and int(first) >= flushed
                assert (
                    found.get(b"pad%d" % int(first)),
                    found.get(b"pad%d" % (int(first) + 1)),
                ) == (
                    bytes(2000),
                    None,
                )
                await found.close()
        await disk.close()

    asyncio.run(main())


def test_repeated_writes_to_a_row_are_coalesced(tmp_path: Path) -> None:
    """LevelDB receives a row once, however often it changed since the last flush."""

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        written: list[dict[bytes, bytes | None]] = []
        write_unsynced = disk.buffered.write_batch

        def recording_write(rows: Iterable[Write]) -> None:
            written.append(dict(rows))
            write_unsynced(written[-1].items())

        disk.buffered.write_batch = recording_write  # type: ignore[method-assign]
        for number in range(1000):
            disk.write([(b"same", b"%d" % number), (b"other", None)])
        assert written == []
        await disk.flush()
        assert written == [{b"same": b"999", b"other": None}]
        await disk.close()

    asyncio.run(main())


def test_backpressure_when_writer_outruns_leveldb(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Writes never block, because the writer's event loop must also handle elections. The buffer is
    bounded as long as the writer respects the backpressure."""
    monkeypatch.setattr(leveldb_writers, "BUFFER_BYTES_MAX", 1000)
    monkeypatch.setattr(leveldb_writers, "QUEUED_BYTES_MAX", 4000)

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        goes_on = Event()
        disk._worker.submit(lambda: assert_true(goes_on.wait(60)), lambda error: None)
        written = 0
        while disk.backpressure is None:
            disk.write([(b"%d" % written, bytes(100))])
            written += 1
        assert 30 < written < 60
        disk.write([(b"more", b"")])  # a writer may ignore the backpressure
        backpressure = disk.backpressure
        await asyncio.sleep(0.01)
        assert not backpressure.done()

        goes_on.set()
        await backpressure
        assert disk.backpressure is None
        await disk.flush()
        assert len(keys(disk)) == written + 1
        await disk.close()

    asyncio.run(main())


def assert_true(value: bool) -> None:
    assert value


def test_no_backpressure_when_leveldb_keeps_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leveldb_writers, "BUFFER_BYTES_MAX", 1000)
    monkeypatch.setattr(leveldb_writers, "QUEUED_BYTES_MAX", 4000)

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        for number in range(100):
            disk.write([(b"%d" % number, bytes(100))])
            assert disk.backpressure is None
            if number % 10 == 9:
                await disk.flush()
        await disk.close()

    asyncio.run(main())


def test_point_reads_trigger_no_compaction_during_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """LevelDB's `get` triggers seek compaction of a table after some hundred lookups that continue
    into a second table. With millions of keys, that would dominate a node's disk writes."""
    # On a busy machine any miss may be slow, which selects `get` on purpose (see the next test).
    monkeypatch.setattr(leveldb_point_reads, "SLOW_MISS_SECONDS", float("inf"))

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        for newer in (b"old", b"new"):  # two tables over the same keys
            disk.write([(b"%05d" % number, newer) for number in range(0, 2000, 2)])
            await disk.flush()
        tables = [name for name in files(tmp_path / "db") if name.endswith(".ldb")]
        assert len(tables) == 2

        disk._reader._busy_at += 1000  # stay in the busy state, however slow the machine is
        for number in [*range(2000)] * 10:
            assert disk.get(b"%05d" % number) == (None if number % 2 else b"new")
        await asyncio.sleep(0.1)
        assert [name for name in files(tmp_path / "db") if name.endswith(".ldb")] == tables

        # After a quiet period, compaction is worthwhile.
        disk._reader._busy_at -= 1000 + QUIET_SECONDS
        disk._reader._window_start -= QUIET_SECONDS
        disk.write([(b"%05d" % number, b"") for number in range(3000, 3100)])
        until = time.monotonic() + 60  # LevelDB's thread has the lowest CPU priority
        while [name for name in files(tmp_path / "db") if name.endswith(".ldb")] == tables:
            assert time.monotonic() < until, "no compaction ran"
            for number in range(2000):
                assert disk.get(b"%05d" % number) == (None if number % 2 else b"new")
        await disk.close()

    asyncio.run(main())


@pytest.mark.long
def test_missing_key_lookups_do_not_rescan_tombstones(
    tmp_path: Path,
) -> None:
    """An iterator scans tombstones from the key to the next live row. That would block the event
    loop on every put of a deleted key. One slow lookup must be enough to detect this."""

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        keys = [b"%06d" % number for number in range(50_000)]
        disk.write([(key, b"x") for key in keys])
        await disk.flush()
        disk.write([(key, None) for key in keys])
        await disk.flush()
        begun = time.thread_time()
        assert disk.get(keys[0]) is None
        first = time.thread_time() - begun
        assert disk._reader._iterator_from > time.perf_counter() + 1, (
            "the slow lookup was not detected"
        )
        for key in keys[1:1001]:
            assert disk.get(key) is None
        assert time.thread_time() - begun < 50 * first, "every lookup scanned the tombstones"
        disk._reader._iterator_from = 0.0
        assert disk.get(b"a") is None
        assert disk._reader._iterator_from == 0.0, "no tombstones follow this key"
        await disk.close()

    asyncio.run(main())


def test_backpressure_counts_batches_handed_over_by_range_reads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leveldb_writers, "QUEUED_BYTES_MAX", 4000)

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        goes_on = Event()
        disk._worker.submit(lambda: assert_true(goes_on.wait(60)), lambda error: None)
        for number in range(100):
            disk.write([(b"%d" % number, bytes(100))])
            disk.buffered.submit()
        assert disk.backpressure is not None
        goes_on.set()
        await disk.close()

    asyncio.run(main())


def test_point_read_returns_latest_write_despite_cached_iterator(tmp_path: Path) -> None:
    """The cached iterator for point reads is older than the rows since handed to LevelDB."""

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        for value in (b"1", b"2", b"3"):
            disk.write([(b"key", value)])
            assert disk.get(b"key") == value
            assert disk.get(b"other") is None  # reads from LevelDB
            await disk.flush()
            assert disk.get(b"key") == value
        await disk.close()
        synced = LevelDB.create(tmp_path / "log", LOG_OPTIONS)
        for value in (b"1", b"2"):
            assert synced.get(b"other") is None
            await synced.sync([(b"key", value)])
            assert synced.get(b"key") == value
        await synced.close()

    asyncio.run(main())


# Thread priorities

BACKGROUND = """
import asyncio, ctypes, os, sys
from pathlib import Path
from raft.disk.leveldb import LevelDB
from raft.disk.worker import Worker

run = Worker._run

def named(self):
    ctypes.CDLL(None).prctl(15, b"leveldb-one", 0, 0, 0)  # PR_SET_NAME
    run(self)

if sys.argv[2] == "named":
    Worker._run = named

async def main():
    path = Path(sys.argv[1])
    one, two = LevelDB.create(path / "one"), LevelDB.create(path / "two")
    one.write([(b"k", b"v")])
    await one.flush()
    tasks = os.listdir("/proc/self/task")
    print(*sorted(os.getpriority(os.PRIO_PROCESS, int(task)) for task in tasks))
    await one.close()
    await two.close()

asyncio.run(main())
"""


@pytest.mark.parametrize("names", ["unnamed", "named"])
@needs_linux("thread priorities")
def test_only_compaction_thread_runs_at_low_priority(tmp_path: Path, names: str) -> None:
    """Our sync threads must keep their priority. From Python 3.14, the OS knows their names, and a
    thread that one of them starts inherits its name."""
    ours = os.getpriority(os.PRIO_PROCESS, 0)
    ran = subprocess.run(
        [sys.executable, "-c", BACKGROUND, tmp_path, names],
        cwd=REPOSITORY, capture_output=True, text=True, check=True, timeout=60,
    )  # fmt: skip

    nices = [int(word) for word in ran.stdout.split()]
    assert nices[-1] == max(BACKGROUND_NICE, ours)
    assert set(nices[:-1]) == {ours} and len(nices) == 4, "expected the loop and two sync threads"


UNFLUSHED = """
import asyncio, os, sys
from pathlib import Path
from raft.disk.leveldb import LevelDB, LevelDBOptions

async def main():
    disk = LevelDB.create(Path(sys.argv[1]) / "one", LevelDBOptions(write_buffer_bytes=2**20))
    for number in range(40):
        disk.write([(b"%d" % number, bytes(2**16))])
        await disk.space.drain_buffer()
    print(max(os.getpriority(os.PRIO_PROCESS, int(t)) for t in os.listdir("/proc/self/task")))
    await disk.close()

asyncio.run(main())
"""


@pytest.mark.long
@needs_linux("thread priorities")
def test_compaction_thread_runs_at_low_priority_before_the_first_flush(tmp_path: Path) -> None:
    ran = subprocess.run(
        [sys.executable, "-c", UNFLUSHED, tmp_path],
        cwd=REPOSITORY, capture_output=True, text=True, check=True, timeout=60,
    )  # fmt: skip

    assert int(ran.stdout) == max(BACKGROUND_NICE, os.getpriority(os.PRIO_PROCESS, 0))


# Batching syncs and flushes


def test_syncs_are_batched_per_loop_iteration(tmp_path: Path) -> None:
    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db", LOG_OPTIONS)
        write_batch, sizes = disk.synced.write_batch, []

        def counted(rows: Iterable[Write]) -> None:
            batch = list(rows)
            sizes.append(len(batch))
            write_batch(batch)

        disk.synced.write_batch = counted

        futures = [disk.sync([(b"%d" % number, b"")]) for number in range(5)]
        await asyncio.sleep(0)
        futures += [disk.sync([(b"%d" % number, b"")]) for number in range(5, 8)]
        await asyncio.gather(*futures)

        assert sizes == [5, 3]
        await disk.close()

    asyncio.run(main())


def test_flush_that_writes_no_table_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """LevelDB does not report a failure to open its next WAL. The flush must fail, or Raft logs
    would be compacted past rows that are in no table."""
    newest_log, spare = leveldb_writers.newest_wal, 0

    def looking(path: Path) -> Path | None:  # needs a descriptor; LevelDB must get none
        nonlocal spare
        os.close(spare)
        found = newest_log(path)
        spare = os.open(os.devnull, os.O_RDONLY)
        return found

    async def main() -> None:
        nonlocal spare
        failures: list[BaseException] = []
        disk = LevelDB.create(tmp_path / "db", on_failure=failures.append)
        disk.write([(b"a", b"1")])
        await disk.flush()
        disk.write([(b"b", b"2")])
        monkeypatch.setattr(leveldb_writers, "newest_wal", looking)
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        held = [os.open(os.devnull, os.O_RDONLY)]
        resource.setrlimit(resource.RLIMIT_NOFILE, (held[0] + 9, hard))
        try:
            with contextlib.suppress(OSError):
                while True:  # use up every descriptor
                    held.append(os.open(os.devnull, os.O_RDONLY))
            spare = held.pop()
            with pytest.raises(StorageFailed, match="Too many open files"):
                await disk.flush()
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
            for handle in (*held, spare):
                os.close(handle)
        assert failures
        await disk.close()

    asyncio.run(main())


def test_pending_flushes_are_coalesced(tmp_path: Path) -> None:
    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        compactions = 0
        compact = disk.buffered._flush_memtable

        def counted() -> None:
            nonlocal compactions
            compactions += 1
            compact()

        disk.buffered._flush_memtable = counted  # type: ignore[method-assign]
        disk.write([(b"k", b"v")])
        await asyncio.gather(*(disk.flush() for _ in range(10)))
        assert compactions == 2, "a flush that has already started may not cover later ones"
        await disk.close()

    asyncio.run(main())


def test_queued_flush_covers_writes_made_while_waiting(tmp_path: Path) -> None:
    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        disk.write([(b"first", b"")])
        first = asyncio.ensure_future(disk.flush())
        await asyncio.sleep(0)
        disk.write([(b"second", b"")])
        await disk.flush()
        await first

        found = LevelDB.open(image(tmp_path / "db", tmp_path / "copy"), trust_log=False)
        assert keys(found) == [b"first", b"second"]
        await found.close()
        await disk.close()

    asyncio.run(main())


def test_close_waits_for_cancelled_flush(tmp_path: Path) -> None:
    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        disk.write([(b"k%d" % number, os.urandom(1000)) for number in range(2000)])
        flush = asyncio.ensure_future(disk.flush())
        await asyncio.sleep(0)
        flush.cancel()
        await disk.close()
        disk = LevelDB.open(tmp_path / "db", trust_log=False)
        assert len(keys(disk)) == 2000
        await disk.close()

    asyncio.run(main())


def test_close_waits_for_cancelled_sync(tmp_path: Path) -> None:
    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        for number in range(3):
            disk.sync([(b"%d" % number, b"")]).cancel()
            await asyncio.sleep(0)
        await disk.close()
        disk = LevelDB.open(tmp_path / "db", trust_log=True)
        assert keys(disk) == [b"0", b"1", b"2"]
        await disk.close()

    asyncio.run(main())


def test_write_during_pending_sync_is_rejected(tmp_path: Path) -> None:
    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        syncing = disk.sync([(b"k", b"1")])
        with pytest.raises(AssertionError):
            disk.write([(b"k", b"2")])
        await syncing
        await disk.close()

    asyncio.run(main())


# Failures


class Report:
    """Replaces the handler that would exit the process."""

    def __init__(self) -> None:
        self.errors: list[BaseException] = []

    def __call__(self, error: BaseException) -> None:
        self.errors.append(error)


def test_failed_sync_fails_all_later_operations(tmp_path: Path) -> None:
    """A failed sync is not retried, and no later write is acknowledged."""

    async def main() -> None:
        report = Report()
        disk = LevelDB.create(tmp_path / "db", on_failure=report)
        put = disk.synced.write_batch

        def fail(batches: Sequence[Sequence[Write]]) -> None:
            disk.synced.write_batch = put  # type: ignore[method-assign]
            raise OSError(28, "no space left on device")

        disk.synced.write_batch = fail  # type: ignore[method-assign]
        first = disk.sync([(b"a", b"")])
        await asyncio.sleep(0)
        second = disk.sync([(b"b", b"")])
        for future in (first, second):
            with pytest.raises(StorageFailed, match="no space left"):
                await future
        messages = [str(error) for error in report.errors]
        assert len(messages) == 1, "only the first failure must be reported"
        assert "no space left on device" in messages[0] and str(tmp_path / "db") in messages[0]
        for call in (lambda: disk.sync([(b"c", b"")]), lambda: disk.write([(b"c", b"")])):
            with pytest.raises(StorageFailed, match="after an earlier failure"):
                call()
        with pytest.raises(StorageFailed, match="after an earlier failure"):
            await disk.flush()
        await disk.close()
        disk = LevelDB.open(tmp_path / "db", trust_log=True)
        assert keys(disk) == []
        await disk.close()

    asyncio.run(main())


def test_failed_batch_stays_readable_and_handle_closes(
    tmp_path: Path,
) -> None:
    async def main() -> None:
        report = Report()
        disk = LevelDB.create(tmp_path / "db", on_failure=report)

        def fail(batch: Batch) -> None:
            raise OSError(28, "no space left on device")

        disk.buffered.write_batch = fail  # type: ignore[method-assign]
        disk.write([(b"k", b"v")])
        with pytest.raises(StorageFailed, match="no space left"):
            await disk.flush()
        assert disk.get(b"k") == b"v"
        assert len(report.errors) == 1
        with pytest.raises(StorageFailed, match="after an earlier failure"):
            disk.write([(b"k", b"w")])
        async with asyncio.timeout(10):
            await disk.close()

    asyncio.run(main())


FAILING = """
import asyncio, os, resource, sys
from pathlib import Path
from raft.disk.leveldb import LevelDB, LevelDBOptions
from raft.disk.slot import FileSlot
from raft.disk.worker import Worker

async def main():
    path, what = Path(sys.argv[1]), sys.argv[2]
    if what == "slot":
        slot = FileSlot(path / "slot", Worker("slots"))
        await slot.write(b"x" * 10)
        resource.setrlimit(resource.RLIMIT_FSIZE, (1000, 1000))
        await slot.write(b"x" * 10_000)
        return
    disk = LevelDB.create(path / "db", LevelDBOptions(compression=None))
    if what == "flush":
        disk.write([(b"k%d" % n, os.urandom(1000)) for n in range(1000)])
        resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, 100_000))
        await disk.flush()
    else:
        resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, 100_000))
        batch = [(b"k%d" % n, os.urandom(1000)) for n in range(9000)]
        if what == "sync":
            await disk.sync(batch)
        disk.write(batch)  # more than the buffer gathers
        await asyncio.sleep(30)

asyncio.run(main())
print("went on")
"""


@pytest.mark.parametrize("what", ["sync", "write", "flush", "slot"])
def test_failed_write_exits_the_process(tmp_path: Path, what: str) -> None:
    """A file size limit makes the real write fail. LevelDB does not report a failed flush, so the
    adapter must check for it."""
    ran = subprocess.run(
        [sys.executable, "-c", FAILING, tmp_path, what],
        cwd=REPOSITORY, capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip

    assert (ran.returncode, ran.stdout) == (4, "")
    assert ran.stderr.startswith("storage failed, exiting: ")
    assert ran.stderr.count("\n") == 1


@pytest.mark.parametrize("bits", [0, 10])
def test_with_a_bloom_filter_no_block_is_read_for_an_absent_key(tmp_path: Path, bits: int) -> None:
    """The block is corrupted, so any read of it would fail."""

    async def main() -> None:
        path = tmp_path / "db"
        disk = LevelDB.create(path, LevelDBOptions(bloom_filter_bits=bits))
        disk.write([(b"k%04d" % number, b"v" * 100) for number in range(1000)])
        await disk.flush()
        await disk.close()
        (table,) = path.glob("*.ldb")
        raw = bytearray(table.read_bytes())
        raw[raw.index(b"v" * 100) + 50] ^= 1
        table.write_bytes(bytes(raw))

        report = Report()
        options = LevelDBOptions(bloom_filter_bits=bits)
        disk = LevelDB.open(path, options, trust_log=False, on_failure=report)
        if bits:
            assert disk.get(b"k0000+") is None
        with pytest.raises(StorageFailed):
            disk.get(b"k0000" if bits else b"k0000+")
        await disk.close()

    asyncio.run(main())


def test_a_damaged_table_is_found_when_it_is_read(tmp_path: Path) -> None:
    """Without checksums a wrong value is read."""

    async def main() -> None:
        path = tmp_path / "db"
        disk = LevelDB.create(path, LevelDBOptions(compression=None))
        disk.write([(b"k%04d" % number, b"v" * 100) for number in range(1000)])
        await disk.flush()
        await disk.close()
        (table,) = path.glob("*.ldb")
        raw = bytearray(table.read_bytes())
        raw[raw.index(b"v" * 100) + 50] ^= 1
        table.write_bytes(bytes(raw))

        report = Report()
        disk = LevelDB.open(path, trust_log=False, on_failure=report)
        snapshot = disk.snapshot()
        for read in (
            lambda: disk.get(b"k0000"),
            lambda: list(disk.range(b"", b"\xff")),
            lambda: snapshot.get(b"k0000"),
            lambda: list(snapshot.range(b"", b"\xff")),
        ):
            report.errors.clear()
            with pytest.raises(StorageFailed):
                read()
            assert len(report.errors) == 1
        snapshot.close()
        await disk.close()

    asyncio.run(main())


# Slots


@pytest.mark.long_except("the last-emptied-backwards")
@pytest.mark.parametrize("reverse", [False, True], ids=["forwards", "backwards"])
@pytest.mark.parametrize("kept", [0, 4000], ids=["emptied", "cut"])
@pytest.mark.parametrize("which", [0, 1, 2], ids=["the first", "the middle one", "the last"])
def test_range_over_damaged_table_fails_instead_of_truncating(
    tmp_path: Path, which: int, kept: int, reverse: bool
) -> None:
    """A table that cannot be opened must not look like the end of the range, in any position."""

    async def write() -> None:
        disk = LevelDB.create(tmp_path / "db")
        for first in range(3):
            disk.write([(b"%d/%04d" % (first, n), os.urandom(100)) for n in range(200)])
            await disk.flush()  # one table per flush
        await disk.close()

    async def read() -> int:
        disk = LevelDB.open(tmp_path / "db", trust_log=False, on_failure=lambda _: None)
        try:
            return sum(1 for _ in disk.range(b"", b"9", reverse=reverse))
        finally:
            await disk.close()

    asyncio.run(write())
    assert asyncio.run(read()) == 600
    tables = sorted((tmp_path / "db").glob("*.ldb"))
    assert len(tables) == 3
    os.truncate(tables[which], kept)
    with pytest.raises(StorageFailed):
        asyncio.run(read())


def test_slot_contents_survive_reopen(tmp_path: Path) -> None:
    async def main() -> None:
        worker = Worker("slots")
        slot = FileSlot(tmp_path / "slot", worker)
        assert (slot.read(), files(tmp_path)) == (b"", [])
        await slot.write(b"a long record")
        await slot.write(b"short")
        worker.stop()
        slot.close()
        assert FileSlot(tmp_path / "slot", worker).read() == b"shortg record"

    asyncio.run(main())


def test_a_slot_that_cannot_be_read_is_refused(tmp_path: Path) -> None:
    (tmp_path / "slot").mkdir()
    worker = Worker("slots")
    with pytest.raises(DataUnusable, match="cannot be read"):
        FileSlot(tmp_path / "slot", worker).read()
    worker.stop()


def test_close_releases_files_and_threads(tmp_path: Path) -> None:
    """Bound B8."""

    async def main() -> None:
        before = open_descriptors()
        for incarnation in range(5):
            made = LevelDB.create if incarnation == 0 else None
            path = tmp_path / "db"
            disk = made(path) if made else LevelDB.open(path, trust_log=True)
            await disk.sync([(b"%d" % incarnation, b"")])
            await disk.close()
        assert open_descriptors() <= before

    asyncio.run(main())


@pytest.mark.long
def test_open_tables_hold_no_file_descriptors(tmp_path: Path) -> None:
    """LevelDB maps each table and closes it, so 1,000 tables fit the usual limit of 1,024 files."""

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db", replace(IN_TABLES, write_buffer_bytes=1 << 20))
        before = open_descriptors()
        keys = [b"%d" % n for n in range(1_000)]
        for key in keys:
            disk.write([(key, os.urandom(1 << 15))])
        await disk.flush()
        disk._db.compact_range(start=b"", stop=b"a")
        assert all(disk.get(key) for key in keys)
        tables = len(list((tmp_path / "db").glob("*.ldb")))
        opened = len(open_descriptors() - before)
        await disk.close()

        assert tables > 10
        assert opened < tables / 2

    asyncio.run(main())


FLUSHES = """
import asyncio, sys
from pathlib import Path
from raft.disk.leveldb import LevelDB

async def main():
    db = LevelDB.create(Path(sys.argv[1]))
    db.write([(b"key", b"value")])
    await db.flush()
    await db.close()

asyncio.run(main())
"""


def test_flush_works_with_process_name_truncated_mid_character(tmp_path: Path) -> None:
    """LevelDB's thread is found by the process name, which the kernel truncates to 15 bytes."""
    program = tmp_path / "приложение"
    program.write_text(f"#!{sys.executable}\n{FLUSHES}", "utf-8")
    program.chmod(0o755)

    ended = subprocess.run([program, tmp_path / "db"], capture_output=True, text=True, timeout=60)

    assert (ended.returncode, ended.stderr) == (0, "")


def test_memory_and_table_reads_are_counted_separately(tmp_path: Path) -> None:
    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        disk.write([(b"a", b"1")])
        assert disk.get(b"a") == b"1"
        assert (disk.buffer_reads, disk.table_reads) == (1, 0)

        await disk.flush()
        assert (disk.get(b"a"), disk.get(b"b")) == (b"1", None)
        assert (disk.buffer_reads, disk.table_reads) == (1, 2)
        await disk.close()

    asyncio.run(main())
