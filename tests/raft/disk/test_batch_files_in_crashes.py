"""Compares a database with a model while its batch files are written, rewritten and deleted.

Before and after every step that changes the disk, the test saves what a kill and a power failure
would leave. Each such image must hold exactly the rows of one write, no older than the last durable
one. Snapshots and iterators stay open across rewrites.
"""

import asyncio
import os
import shutil
import threading
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

from raft.disk.large_values import batch_index
from raft.disk.large_values.references import DIRECTORY, REFERENCE_PREFIX
from tests.support.batch_files import ALL, open_disk, rewrite, settle

pytestmark = pytest.mark.long

KEYS = 30

Rows = dict[bytes, bytes]


class Image(NamedTuple):
    files: tuple[tuple[str, bytes], ...]
    trusts_wal: bool


class Recorder:
    """Records the crash images of a database, each with the oldest state that it may hold."""

    def __init__(self, path: Path, is_log: bool, patch: pytest.MonkeyPatch) -> None:
        self.path, self.is_log = path, is_log
        self.states: list[Rows] = [{}]
        self.durable = 0
        self.images: dict[Image, int] = {}
        self._synced_names: set[str] = set()
        self._synced_contents: dict[str, bytes] = {}
        self._is_directory_linked = False
        self._lock = threading.RLock()
        self._unlink = os.unlink
        patch.setattr(os, "fsync", lambda handle: self.step(lambda: self._sync(handle)))
        patch.setattr(os, "unlink", self._delete)

    def _delete(self, file, **options) -> None:
        with self._lock:
            self.step(lambda: self._unlink(file, **options))
            name = f"{DIRECTORY}/{Path(file).name}"  # A restart can use this name again.
            self._synced_names.discard(name)
            self._synced_contents.pop(name, None)

    def step(self, change) -> None:
        with self._lock:
            self._record()
            change()
            self._record()

    def _sync(self, handle: int) -> None:
        directory, status = self.path / DIRECTORY, os.fstat(handle)
        files = {f"{DIRECTORY}/{file.name}": file for file in directory.glob("*")}
        if os.path.samestat(status, self.path.stat()):
            self._is_directory_linked = directory.exists()
        if files and os.path.samestat(status, directory.stat()):
            self._synced_names = set(files)
        for name, file in files.items():
            if os.path.samestat(status, file.stat()):
                self._synced_contents[name] = file.read_bytes()

    def _record(self) -> None:
        durable = self.durable
        killed = self._stable_contents()
        power_failed = {name: data for name, data in killed.items() if "/" not in name}
        if self._is_directory_linked:
            for name in self._synced_names & killed.keys():
                power_failed[name] = self._synced_contents.get(name, b"")
        # LevelDB may flush at any time, which has the same effect as a trusted WAL.
        for files, trusts_wal in ((killed, self.is_log), (power_failed, True)):
            self.images[Image(tuple(sorted(files.items())), trusts_wal)] = durable

    def _stable_contents(self) -> dict[str, bytes]:
        """Read all files, again if LevelDB's own thread has changed one meanwhile."""
        while True:
            with suppress(FileNotFoundError):
                if (contents := self._contents()) == self._contents():
                    return contents

    def _contents(self) -> dict[str, bytes]:
        patterns = "CURRENT", "MANIFEST-*", "*.log", "*.ldb", f"{DIRECTORY}/*"
        files = [file for pattern in patterns for file in self.path.glob(pattern)]
        return {str(file.relative_to(self.path)): file.read_bytes() for file in files}


class RecordedDatabase:
    """Makes each write and flush of a LevelDB handle a step."""

    def __init__(self, db, recorder: Recorder) -> None:
        self._db, self._recorder = db, recorder

    def __getattr__(self, name):
        return getattr(self._db, name)

    def compact_range(self, **bounds) -> None:
        self._recorder.step(lambda: self._db.compact_range(**bounds))

    def write_batch(self, sync=False):
        return RecordedBatch(self._db.write_batch(sync=sync), sync, self._recorder)


class RecordedBatch:
    def __init__(self, batch, is_synced: bool, recorder: Recorder) -> None:
        self._batch, self._is_synced, self._recorder = batch, is_synced, recorder

    def _check_synced(self) -> None:
        assert self._is_synced or not self._recorder.is_log, "a trusted WAL must be synced"

    def put(self, key: bytes, value: bytes) -> None:
        self._check_synced()
        self._batch.put(key, value)

    def delete(self, key: bytes) -> None:
        self._check_synced()
        self._batch.delete(key)

    def write(self) -> None:
        self._recorder.step(self._batch.write)


def random_batch(rng: Random) -> list[tuple[bytes, bytes | None]]:
    deletes = rng.choice((0, 0, 0.2, 0.9))
    batch = []
    for _ in range(rng.choice((1, 6, 25))):
        size = rng.choices((0, 19, 20, 60, 1000), (2, 2, 8, 30, 1))[0]
        value = (REFERENCE_PREFIX if rng.random() < 0.02 else b"") + rng.randbytes(size)
        batch.append((b"%02d" % rng.randrange(KEYS), None if rng.random() < deletes else value))
    return batch


async def run_until_restart(recorder: Recorder, rng: Random, steps: int) -> None:
    disk = open_disk(recorder.path, is_log=recorder.is_log)
    for writer in disk.synced, disk.buffered:
        writer._parts = writer._parts._replace(db=RecordedDatabase(disk._db, recorder))
    states, readers = recorder.states, []
    assert dict(disk.range(*ALL)) in states[recorder.durable :]
    states.append(dict(disk.range(*ALL)))
    recorder.durable = len(states) - 1
    for _ in range(steps):
        batch = random_batch(rng)
        rows = states[-1] | dict(batch)
        states.append({key: value for key, value in rows.items() if value is not None})
        rewriting = asyncio.ensure_future(rewrite(disk, everything=rng.random() < 0.5))
        if recorder.is_log:
            await disk.sync(batch)
        else:
            disk.write(batch)
            await disk.space.drain_buffer()
        await rewriting
        if is_flushed := rng.random() < 0.3:
            await disk.flush()
        if is_flushed or recorder.is_log:
            recorder.durable = len(states) - 1
        await settle(disk)
        if readers and rng.random() < 0.4:
            check_reader(*readers.pop(rng.randrange(len(readers))))
        if rng.random() < 0.3:
            readers.append(
                (disk.snapshot() if rng.random() < 0.5 else disk.range(*ALL), states[-1])
            )
        for key in rows:
            assert disk.get(key) == disk.get_from_any_thread(key) == rows[key]
        assert disk.heads([ALL], 100, 10**6)[0].rows == sorted(states[-1].items())
    while readers:
        check_reader(*readers.pop())
    await disk.close()


def check_reader(reader, expected: Rows) -> None:
    if hasattr(reader, "range"):
        assert dict(reader.range(*ALL, reverse=True)) == expected
        assert {key: reader.get(key) for key in expected} == expected
        reader.close()
    else:
        assert dict(reader) == expected


async def recover(path: Path, image: Image) -> Rows:
    (path / DIRECTORY).mkdir(parents=True)
    for name, data in image.files:
        (path / name).write_bytes(data)
    disk = open_disk(path, is_log=image.trusts_wal)
    await settle(disk)  # Startup deletes the files that it takes for orphans.
    rows = dict(disk.range(*ALL))
    await disk.close()
    shutil.rmtree(path)
    return rows


async def check_that_no_file_leaks(path: Path, is_log: bool) -> None:
    disk = open_disk(path, is_log=is_log)
    batch = [(b"%02d" % number, None) for number in range(KEYS)]
    if is_log:
        await disk.sync(batch)
    else:
        disk.write(batch)
    await settle(disk)
    await disk.flush()
    await disk.close()
    assert not list((path / DIRECTORY).iterdir())


@pytest.mark.parametrize("is_log", [True, False], ids=["log", "data"])
@pytest.mark.parametrize("seed", range(20))
def test_no_crash_or_rewrite_changes_a_value(tmp_path, monkeypatch, seed, is_log) -> None:
    rng, path = Random(seed), tmp_path / "live"
    monkeypatch.setattr(batch_index, "URGENT_DEAD_BYTES", 500)
    monkeypatch.setattr(batch_index, "SMALL_FILES_MAX", 3)
    monkeypatch.setattr(batch_index, "SAMPLES_MIN", 2)  # Wrong estimates must be harmless.
    monkeypatch.setattr("raft.disk.preallocation.PREALLOCATE_BYTES", 1024)
    # A descriptor would keep a file readable that was deleted too early.
    monkeypatch.setattr("raft.disk.large_values.open_files.FILES_MAX", 0)

    async def main() -> None:
        await open_disk(path).close()
        with monkeypatch.context() as patch:
            recorder = Recorder(path, is_log, patch)
            for _ in range(2):
                await run_until_restart(recorder, rng, steps=15)
        names = {name for image in recorder.images for name, _ in image.files}
        assert sum(name.endswith(".batch") for name in names) > 2
        for image, durable in recorder.images.items():
            assert await recover(tmp_path / "image", image) in recorder.states[durable:]
        await check_that_no_file_leaks(path, is_log)

    asyncio.run(main())
