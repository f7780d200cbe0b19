"""Tests that storing large values in separate files is transparent to readers and crash-safe."""

import asyncio
import errno
import os
import re
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from random import Random
from threading import enumerate as enumerate_threads
from typing import Any

import pytest

from raft.disk import leveldb_writers
from raft.disk.large_values.links import HEAD_BYTES, RecentValueFiles, describe_file
from raft.disk.large_values.references import (
    DIRECTORY,
    INDEX_PREFIX,
    REFERENCE_PREFIX,
    decode_reference,
)
from raft.disk.large_values.store import OPEN_MAX
from raft.disk.leveldb import LevelDB, LevelDBOptions
from raft.disk.leveldb_options import LARGE_BYTES
from raft.disk.records import (
    _ENTRY_HEAD,
    CHAIN_BYTES,
    FORMAT,
    LARGE_ENTRY,
    decode_entry,
    encode_entry,
    extend_chain,
)
from raft.errors import DataUnusable, StorageFailed
from raft.types import Entry, EntryKind, GroupId, Index, Term
from tests.support.descriptors import open_descriptors

SHORT = LevelDBOptions(write_buffer_bytes=64 * 1024, large_bytes=100)
"""Store values of 100 bytes or more in files, so that a test can create many files."""


def files(path: Path) -> list[Path]:
    return sorted((path / DIRECTORY).iterdir()) if (path / DIRECTORY).exists() else []


async def removed(disk: LevelDB) -> None:
    """Wait until the unreferenced files have been removed."""
    await asyncio.sleep(0)  # closing a view notifies the event loop
    if disk._large._remover is not None:
        disk._large._removals.put(None)
        await asyncio.to_thread(disk._large._remover.join)
        disk._large._remover = None


@pytest.mark.long
@pytest.mark.parametrize("synced", [True, False], ids=["a log", "data"])
@pytest.mark.parametrize("seed", range(6))
def test_random_reads_and_writes_match_a_dict(tmp_path: Path, seed: int, synced: bool) -> None:
    """Compare random writes with a plain dict, across snapshots, flushes and restarts."""
    rng = Random(seed)
    model: dict[bytes, bytes] = {}
    path = tmp_path / "db"

    def value() -> bytes:
        size = rng.choice((0, 3, 99, 100, 101, 700))
        return (REFERENCE_PREFIX if rng.random() < 0.2 else b"") + rng.randbytes(size)

    def same(disk: Any, model: dict[bytes, bytes]) -> None:
        rows = sorted(model.items())
        assert list(disk.range(b"", b"\xff")) == rows
        assert list(disk.range(b"", b"\xff", reverse=True)) == rows[::-1]
        assert all(disk.get(key) == held for key, held in rows)

    async def exercise(disk: LevelDB) -> None:
        captured = None
        for _ in range(60):
            batch: list[tuple[bytes, bytes | None]] = [
                (b"k%02d" % rng.randrange(40), value() if rng.random() < 0.7 else None)
                for _ in range(rng.randint(1, 12))
            ]
            for key, held in batch:
                if held is None:
                    model.pop(key, None)
                else:
                    model[key] = held
            if synced:
                await disk.sync(batch)
            else:
                disk.write(batch)
            if rng.random() < 0.2:
                await disk.flush()
            if rng.random() < 0.1 and captured is None:
                captured = disk.snapshot(), dict(model)
            elif rng.random() < 0.1 and captured is not None:
                same(*captured)
                captured[0].close()
                captured = None
            same(disk, model)
            heads = disk.heads([(b"k0", b"k1"), (b"k2", b"k4")], 5, 1 << 20, 1)
            assert [head.rows for head in heads] == [
                [(key[1:], held) for key, held in sorted(model.items()) if lo <= key < hi][:5]
                for lo, hi in ((b"k0", b"k1"), (b"k2", b"k4"))
            ]
        if captured is not None:
            same(*captured)
            captured[0].close()
        await disk.flush()

    async def main() -> None:
        disk = LevelDB.create(path, SHORT)
        for _ in range(3):
            await exercise(disk)
            await disk.close()
            disk = LevelDB.open(path, SHORT, trust_log=synced)
            same(disk, model)
        disk.write([]) if not synced else await disk.sync([(b"z", None)])
        await disk.flush()
        await removed(disk)
        large = [
            held for held in model.values() if len(held) > 99 or held.startswith(REFERENCE_PREFIX)
        ]
        assert len(files(path)) == len(large)  # nothing is left behind
        await disk.close()

    asyncio.run(main())


class Watched:
    """Wraps LevelDB on the worker thread, to check that a batch refers only to durable files."""

    def __init__(self, db: Any, path: Path, synced: dict[int, int]) -> None:
        self._db, self._path, self._synced = db, path, synced
        self.references = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._db, name)

    def write_batch(self, **more: Any) -> "WatchedBatch":
        return WatchedBatch(self, self._db.write_batch(**more))

    def check(self, reference: bytes) -> None:
        number = decode_reference(reference).file
        file = self._path / DIRECTORY / f"{number:016x}"
        assert self._synced[file.stat().st_ino] == file.stat().st_size
        names = self._synced[(self._path / DIRECTORY).stat().st_ino]
        assert names >= number, "the directory must be synced after the file is created"
        self.references += 1


class WatchedBatch:
    def __init__(self, db: Watched, batch: Any) -> None:
        self._db, self._batch = db, batch
        self._references: list[bytes] = []
        self.delete = batch.delete

    def put(self, key: bytes, value: bytes) -> None:
        self._batch.put(key, value)
        if value.startswith(REFERENCE_PREFIX):
            self._references.append(value)

    def write(self) -> None:
        for reference in self._references:
            self._db.check(reference)
        self._batch.write()


@pytest.fixture
def synced(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[int, int]]:
    """Map each inode to its state at the last sync: the size of a file, or the highest file number
    in a directory."""
    found: dict[int, int] = {}
    real = os.fsync

    def fsync(handle: int) -> None:
        real(handle)
        state = os.fstat(handle)
        names = os.listdir(handle) if os.path.isdir(handle) else None
        numbers = [int(name, 16) for name in names or () if len(name) == 16]
        found[state.st_ino] = state.st_size if names is None else max(numbers, default=0)

    monkeypatch.setattr(os, "fsync", fsync)
    yield found


def test_value_file_is_durable_before_leveldb_references_it(
    tmp_path: Path, synced: dict[int, int]
) -> None:
    """Power may fail right after a row reaches LevelDB, so the row's file must be complete by
    then."""

    async def main() -> None:
        written = RecentValueFiles()
        for name in ("log", "data"):
            await LevelDB.create(tmp_path / name).close()
        failures: list[BaseException] = []  # otherwise a failure would exit the process
        log, data = (
            LevelDB.open(path, trust_log=trust, written=written, on_failure=failures.append)
            for path, trust in ((tmp_path / "log", True), (tmp_path / "data", False))
        )
        watched = []
        for disk, writer in (log, log.synced), (data, data.buffered):
            watched.append(Watched(disk._db, disk.path, synced))
            writer._parts = writer._parts._replace(db=watched[-1])
        rng = Random(1)
        for number in range(12):
            value = rng.randbytes(LARGE_BYTES + number)
            await log.sync([(b"e%d" % number, b"an entry" + value + b"end")])
            data.write([(b"d%d" % number, b"a row" + value)])
            data.write([(b"x%d" % number, rng.randbytes(LARGE_BYTES))])  # not in the log
            if number % 3 == 0:
                await data.flush()
        await data.flush()
        assert [each.references for each in watched] == [12, 24]
        assert not failures
        for disk in (log, data):
            await disk.close()

    asyncio.run(main())


def test_open_value_files_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A batch may hold hundreds of values, and a node that cannot open a file must exit."""
    real, most = os.fsync, 0
    before: set[tuple[str, str]] = set()

    def fsync(handle: int) -> None:
        nonlocal most
        most = max(most, len(open_descriptors() - before))
        real(handle)

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db", SHORT)
        before.update(open_descriptors())
        monkeypatch.setattr(os, "fsync", fsync)
        await disk.sync([(b"%d" % number, bytes(100)) for number in range(100)])
        assert OPEN_MAX <= most <= OPEN_MAX + 2
        await disk.close()

    asyncio.run(main())


def test_data_store_hard_links_value_files_of_the_log(tmp_path: Path) -> None:
    """Each byte is written once. Deleting the log's link does not affect the data store."""

    async def main() -> None:
        written = RecentValueFiles()
        for name in ("log", "data"):
            await LevelDB.create(tmp_path / name).close()
        log = LevelDB.open(tmp_path / "log", trust_log=True, written=written)
        data = LevelDB.open(tmp_path / "data", trust_log=False, written=written)
        values = [Random(1).randbytes(LARGE_BYTES), bytes(LARGE_BYTES), b"ab" * LARGE_BYTES]
        for number, value in enumerate(values):
            await log.sync([(b"e%d" % number, b"an entry's head" + value + b"\xc0\xc0")])
            data.write([(b"d%d" % number, b"of a row" + value)])
        data.write([(b"other", Random(2).randbytes(LARGE_BYTES))])
        await data.flush()

        shared = {file.stat().st_ino for file in files(tmp_path / "log")}
        assert len(shared) == 3
        assert len(shared & {file.stat().st_ino for file in files(tmp_path / "data")}) == 3
        await log.sync([(b"e%d" % number, None) for number in range(3)])
        await removed(log)
        assert files(tmp_path / "log") == []
        await data.close()
        data = LevelDB.open(tmp_path / "data", trust_log=False)
        assert [data.get(b"d%d" % n) for n in range(3)] == [b"of a row" + v for v in values]
        for disk in (log, data):
            await disk.close()

    asyncio.run(main())


def test_obsolete_file_is_not_removed_from_a_copy_that_took_the_databases_place(
    tmp_path: Path,
) -> None:
    async def main() -> None:
        disk = LevelDB.create(path := tmp_path / "db", SHORT)
        disk.write([(b"k", b"old" * 100)])
        await disk.flush()
        view = disk.snapshot()
        disk.write([(b"k", b"new")])
        await disk.flush()
        shutil.copytree(path.rename(tmp_path / "moved"), path)

        view.close()
        await removed(disk)

        assert len(files(path)) == 1
        await disk.close()

    asyncio.run(main())


def test_overwritten_value_file_is_kept_until_flush(tmp_path: Path) -> None:
    """A crash undoes unflushed writes, so the previous value must still be readable."""

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db", SHORT)
        disk.write([(b"k", b"old" * 100)])
        await disk.flush()
        disk.write([(b"k", b"new")])
        disk.buffered.submit()
        await disk.close()  # without a flush, as in a crash
        disk = LevelDB.open(tmp_path / "db", SHORT, trust_log=False)
        assert disk.get(b"k") == b"old" * 100

        disk.write([(b"k", b"new")])
        before = disk.snapshot()
        rows = disk.range(b"", b"z")
        await disk.flush()
        await removed(disk)
        assert len(files(tmp_path / "db")) == 1, "an open reader may still need the old file"
        del rows
        before.close()
        await removed(disk)
        assert files(tmp_path / "db") == []
        await disk.close()

    asyncio.run(main())


def test_idle_store_removes_files_of_deleted_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a flush the files of deleted rows would stay until the next start."""
    monkeypatch.setattr(leveldb_writers, "DEAD_SECONDS", 0.01)

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db", SHORT)
        disk.write([(b"k", b"v" * 100)])
        await disk.flush()
        disk.write([(b"k", None)])
        for _ in range(1000):
            await asyncio.sleep(0.01)
            if not files(tmp_path / "db"):
                break
        assert files(tmp_path / "db") == []
        await disk.close()

    asyncio.run(main())


def test_missing_value_file_is_detected_on_open(tmp_path: Path) -> None:
    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db", SHORT)
        await disk.sync([(b"k", b"v" * 100), (b"l", b"w" * 100)])
        await disk.close()
        lost = files(tmp_path / "db")[0]
        lost.rename(tmp_path / "aside")
        with pytest.raises(DataUnusable, match=f"{lost}: large-value file is missing"):
            LevelDB.open(tmp_path / "db", SHORT, trust_log=True)

        (tmp_path / "aside").rename(lost)
        disk = LevelDB.open(tmp_path / "db", SHORT, trust_log=True)
        assert disk.get(b"k") == b"v" * 100
        await disk.close()

    asyncio.run(main())


def test_corrupt_value_file_is_detected_on_read(tmp_path: Path) -> None:
    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db", SHORT)
        await disk.sync([(b"k", b"v" * 100)])
        await disk.close()
        files(tmp_path / "db")[0].write_bytes(b"v" * 99 + b"w")
        for look in (
            lambda disk: disk.get(b"k"),
            lambda disk: list(disk.range(b"", b"z")),
            lambda disk: disk.heads([(b"", b"z")], 1, 100),
        ):
            failures: list[BaseException] = []
            disk = LevelDB.open(tmp_path / "db", SHORT, trust_log=True, on_failure=failures.append)
            with pytest.raises(StorageFailed, match="wrong length or checksum"):
                look(disk)
            assert len(failures) == 1
            await disk.close()

    asyncio.run(main())


def test_range_size_includes_value_files(tmp_path: Path) -> None:
    """The size is used to estimate how much of a shard is left to transfer."""

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        prefix = b"p" * 28
        disk.write([(prefix + b"%d" % n, bytes(LARGE_BYTES)) for n in range(3)])
        disk.write([(b"q" * 40, bytes(LARGE_BYTES))])
        await disk.flush()
        assert disk.size(prefix, prefix + b"\xff" * 9) // LARGE_BYTES == 3
        assert disk.size(b"a", b"z") // LARGE_BYTES == 4
        await disk.close()

    asyncio.run(main())


def test_head_bytes_covers_row_overhead() -> None:
    from shardkv.group.statemachine.rows import ROW_OVERHEAD_BYTES

    assert ROW_OVERHEAD_BYTES <= HEAD_BYTES


@pytest.mark.parametrize("size", [60_000, LARGE_BYTES])
def test_a_large_entry_is_read_in_both_formats(size: int) -> None:
    """The hash chain covers the checksum of a large entry. Released versions hashed its bytes."""
    data = Random(1).randbytes(size)
    before = bytes(range(CHAIN_BYTES))
    large = Entry(Index(7), Term(3), EntryKind.COMMAND, data)
    for form in (FORMAT, LARGE_ENTRY):
        chain = extend_chain(before, large, form)
        raw = _ENTRY_HEAD.pack(form, EntryKind.COMMAND, 3, chain) + data

        assert decode_entry(GroupId(1), Index(7), raw, before) == (large, chain)
        for at in (len(raw) - 1, len(raw) - size // 2):
            with pytest.raises(DataUnusable, match="the hash chain breaks here"):
                changed = raw[:at] + bytes([raw[at] ^ 4]) + raw[at + 1 :]
                decode_entry(GroupId(1), Index(7), changed, before)
    assert encode_entry(large, extend_chain(before, large)) == raw


@pytest.mark.parametrize("trusted", [True, False], ids=["a log", "data"])
@pytest.mark.parametrize("part", [4, 7])
def test_unreadable_index_does_not_delete_value_files(
    tmp_path: Path, part: int, trusted: bool
) -> None:
    """plyvel's iterator ends silently if the last blocks cannot be read. The files referenced by
    those blocks must not be mistaken for leftovers from a crash."""

    async def main() -> None:
        options = replace(SHORT, block_bytes=1024)
        disk = LevelDB.create(tmp_path / "db", options)
        disk.write([(b"k%04d" % number, b"v" * 100) for number in range(300)])
        await disk.flush()
        await disk.close()
        (table,) = (tmp_path / "db").glob("*.ldb")
        whole = table.read_bytes()
        places = [found.start() for found in re.finditer(re.escape(INDEX_PREFIX), whole)]
        at = places[len(places) * part // 8] + len(INDEX_PREFIX) + 20
        table.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])

        with pytest.raises(DataUnusable, match="large values"):
            LevelDB.open(tmp_path / "db", options, trust_log=trusted)
        table.write_bytes(whole)
        disk = LevelDB.open(tmp_path / "db", options, trust_log=trusted)
        disk.write([(b"z", b"")])
        await disk.flush()
        await removed(disk)
        assert len(files(tmp_path / "db")) == 300
        await disk.close()

    asyncio.run(main())


def test_stale_iterator_deletes_no_file_of_a_reopened_store(tmp_path: Path) -> None:
    """File numbers are reused after a restart, and a program may still hold an iterator of the
    closed store, for example in an exception."""

    async def open_and_use(value: bytes | None) -> object:
        disk = (
            LevelDB.open(tmp_path / "db", SHORT, trust_log=False)
            if (tmp_path / "db").exists()
            else LevelDB.create(tmp_path / "db", SHORT)
        )
        disk.write([(b"k", value)])
        await disk.flush()
        rows = disk.range(b"", b"z")
        disk.write([(b"k", None)] if value == b"old" * 100 else [])
        await disk.flush()
        await disk.close()
        return rows

    async def main() -> None:
        kept = await open_and_use(b"old" * 100)
        first = files(tmp_path / "db")
        await open_and_use(None)
        assert files(tmp_path / "db") == []
        await open_and_use(b"new" * 100)
        assert files(tmp_path / "db") == first
        threads = set(enumerate_threads())
        del kept
        for thread in set(enumerate_threads()) - threads:
            thread.join(1)
        disk = LevelDB.open(tmp_path / "db", SHORT, trust_log=False)
        assert disk.get(b"k") == b"new" * 100
        await disk.close()

    asyncio.run(main())


def test_dropping_iterator_on_another_thread_releases_files(tmp_path: Path) -> None:
    """The garbage collector may drop an iterator on any thread."""

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db", SHORT)
        disk.write([(b"k", b"v" * 100)])
        await disk.flush()
        kept = [disk.range(b"", b"z")]
        disk.write([(b"k", None)])
        await disk.flush()
        await removed(disk)
        assert len(files(tmp_path / "db")) == 1
        await asyncio.to_thread(kept.clear)
        await removed(disk)
        assert files(tmp_path / "db") == []
        await disk.close()

    asyncio.run(main())


def test_hard_link_does_not_pin_a_whole_batch_file(tmp_path: Path) -> None:
    """The last value of a batch matches the end of the log's file, which holds the whole batch."""

    async def main() -> None:
        written = RecentValueFiles()
        for name in ("log", "data"):
            await LevelDB.create(tmp_path / name).close()
        log = LevelDB.open(tmp_path / "log", trust_log=True, written=written)
        data = LevelDB.open(tmp_path / "data", trust_log=False, written=written)
        values = [Random(number).randbytes(LARGE_BYTES) for number in range(7)]
        await log.sync([(b"e", b"an entry" + b"".join(values))])
        data.write([(b"d%d" % number, value) for number, value in enumerate(values)])
        await data.flush()
        assert [file.stat().st_size for file in files(tmp_path / "data")] == [LARGE_BYTES] * 7
        for disk in (log, data):
            await disk.close()

    asyncio.run(main())


def test_link_lookup_is_cheap_for_values_with_same_suffix(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Zero-padded records look alike, and reading every candidate file would take a second per
    value. So would searching for another file after a link fails, for example across disks."""
    size, count = LARGE_BYTES, 100
    real, looked = os.pread, 0

    def pread(handle: int, length: int, at: int) -> bytes:
        nonlocal looked
        found = real(handle, length, at)
        looked += len(found)
        return found

    def refused(*_: object) -> None:
        raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))

    def value(begin: bytes, middle: bytes) -> bytes:
        return (bytes(64) + begin + bytes(1000) + middle).ljust(size, b"\0")

    def written(begin: bytes, middle: bytes) -> RecentValueFiles:
        lately = RecentValueFiles()
        for number in range(count):
            one, file = b"%06d" % number, tmp_path / f"{number}"
            file.write_bytes(value(begin and one, middle and one))
            lately.add(describe_file(file, file.read_bytes()))
        return lately

    monkeypatch.setattr(os, "pread", pread)
    for begin, middle in ((b"others", b""), (b"", b"others")):
        lately, looked = written(begin, middle), 0
        assert lately.link(value(begin, middle), tmp_path / "link") is None
        assert looked < 10 * size

    lately, looked = written(b"", b""), 0
    monkeypatch.setattr(os, "link", refused)
    assert lately.link(bytes(size), tmp_path / "link") is None
    assert looked < 2 * size


def test_refused_database_reopens_after_repair(tmp_path: Path) -> None:
    """The database is reopened in the same process, while the exception is still referenced."""

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db", SHORT)
        await disk.sync([(b"k", b"v" * 100)])
        await disk.close()
        (lost,) = files(tmp_path / "db")
        lost.rename(tmp_path / "aside")
        try:
            LevelDB.open(tmp_path / "db", SHORT, trust_log=True)
        except DataUnusable:
            (tmp_path / "aside").rename(lost)
            disk = LevelDB.open(tmp_path / "db", SHORT, trust_log=True)
            assert disk.get(b"k") == b"v" * 100
            await disk.close()
        else:
            pytest.fail("a file was gone")

    asyncio.run(main())


def test_failed_store_leaks_no_file_descriptors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program may reopen the store once disk space is available."""

    def full(_: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    async def main() -> None:
        failures: list[BaseException] = []
        disk = LevelDB.create(tmp_path / "db", SHORT, on_failure=failures.append)
        await disk.sync([(b"k", b"v" * 100)])
        before = open_descriptors()
        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", full)
            with pytest.raises(StorageFailed, match="No space left"):
                await disk.sync([(b"%d" % number, bytes(100)) for number in range(5)])
        assert len(failures) == 1
        await disk.close()
        assert open_descriptors() <= before

    asyncio.run(main())


def test_repeated_short_opens_do_not_accumulate_files(tmp_path: Path) -> None:
    """Each start replays the Raft logs, and so rewrites every value that was not flushed."""

    async def main() -> None:
        path = tmp_path / "db"
        await LevelDB.create(path, SHORT).close()
        for _ in range(4):
            disk = LevelDB.open(path, SHORT, trust_log=False)
            disk.write([(b"%d" % number, b"v" * 100) for number in range(20)])
            disk.snapshot().close()  # hands the rows to LevelDB
            await disk.close()
            assert len(files(path)) == 20

    asyncio.run(main())
