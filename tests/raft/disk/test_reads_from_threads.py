"""Tests for `get_from_any_thread`, with the other thread's work placed between any two lines."""

import asyncio
import subprocess
import sys
import threading
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from raft.disk import memory
from raft.disk.leveldb import LevelDB
from raft.disk.leveldb_options import LARGE_BYTES
from raft.disk.memory import MemoryDisk
from raft.errors import Unavailable
from tests.support.interleaving import before_every_line, count_lines, interleave

OTHER_ROWS = [b"%02d" % number for number in range(12)]
RESHAPE = [[(key, b"") for key in OTHER_ROWS], [(key, None) for key in OTHER_ROWS]]
"""Two batches that add leaves before the row `kept`, and then remove them."""


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> MemoryDisk:
    monkeypatch.setattr(memory, "LEAF_ROWS_MAX", 2)
    disk = MemoryDisk()
    disk.write([(b"kept", b"value")])
    return disk


def read_kept(disk: MemoryDisk | LevelDB) -> object:
    with suppress(Unavailable):
        return disk.get_from_any_thread(b"kept")
    return "unavailable"


def test_a_read_during_a_memory_write_never_misses_an_unrelated_row(disk: MemoryDisk) -> None:
    seen = set()
    with before_every_line(lambda: seen.add(read_kept(disk))):
        for batch in RESHAPE:
            disk.write(batch)

    assert seen == {b"value", "unavailable"}


def test_a_memory_write_during_a_read_never_hides_an_unrelated_row(disk: MemoryDisk) -> None:
    read = partial(read_kept, disk)
    seen = {
        interleave(read, step, partial(disk.write, batch))
        for step in range(count_lines(read))
        for batch in RESHAPE
    }

    assert seen == {b"value", "unavailable"}


def test_a_row_stays_visible_on_its_way_from_the_buffer_to_a_table(tmp_path: Path) -> None:
    async def main() -> set[object]:
        db, seen = LevelDB.create(tmp_path), set()
        db.write([(b"kept", b"value")])
        with before_every_line(lambda: seen.add(read_kept(db))):
            await db.flush()
        await db.close()
        return seen

    assert asyncio.run(main()) == {b"value"}


@pytest.mark.parametrize("size", [LARGE_BYTES // 2, LARGE_BYTES], ids=["batch file", "own file"])
def test_a_value_in_a_file_is_read_unless_the_file_is_gone(tmp_path: Path, size: int) -> None:
    """A file may be deleted at any moment during such a read, so that must not count as damage."""

    async def main() -> None:
        db = LevelDB.create(tmp_path)
        db.write([(b"kept", bytes(size)), (b"other", bytes(size))])
        await db.flush()
        assert read_kept(db) == bytes(size)
        for number in db.large_values.needed:
            db.large_values.open_files.forget(number)
        assert read_kept(db) == bytes(size)
        for number in db.large_values.needed:
            db.large_values.file_path(number).unlink()
        assert read_kept(db) == "unavailable"
        assert not db.has_failed
        await db.close()

    asyncio.run(main())


def test_close_waits_for_a_thread_that_is_inside_leveldb(tmp_path: Path) -> None:
    """LevelDB would read freed memory."""
    entered, may_leave = threading.Event(), threading.Event()

    def slow_get(db: LevelDB, key: bytes) -> bytes:
        entered.set()
        may_leave.wait()
        return b"closed" if db._db.closed else b"open"

    async def main() -> None:
        db = LevelDB.create(tmp_path)
        db._shared_get = partial(slow_get, db)
        reading = asyncio.create_task(asyncio.to_thread(read_kept, db))
        await asyncio.to_thread(entered.wait)
        closing = asyncio.create_task(db.close())
        for _ in range(20):  # An idle database closes in fewer iterations.
            await asyncio.sleep(0)
        later = db._is_closing and read_kept(db)
        may_leave.set()
        await closing

        assert (await reading, later) == (b"open", "unavailable")

    asyncio.run(main())


def test_a_read_that_close_overtakes_does_not_enter_leveldb(tmp_path: Path) -> None:
    async def main() -> None:
        db = LevelDB.create(tmp_path)
        await db.close()
        db._is_closing = False  # The reader saw this value just before it was preempted.

        assert read_kept(db) == "unavailable"

    asyncio.run(main())


CLOSED_UNDER_READERS = """
import asyncio, contextlib, os, pathlib, resource, sys, threading
from raft.disk.leveldb import LevelDB
from raft.errors import Unavailable

def read(db, started):
    with contextlib.suppress(Unavailable):
        for n in range(10**9):
            assert len(db.get_from_any_thread(b"%d" % (n % 30))) == 100_000
            if n == 30:
                started.release()

async def main(path):
    db, started = LevelDB.create(path), threading.Semaphore(0)
    db.write([(b"%d" % n, os.urandom(100_000)) for n in range(30)])
    await db.flush()
    threads = [threading.Thread(target=read, args=(db, started)) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        started.acquire()
    await db.close()
    for thread in threads:
        thread.join()

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
for number in range(15):
    asyncio.run(main(pathlib.Path(sys.argv[1], str(number))))
"""


@pytest.mark.long
def test_closing_under_reading_threads_does_not_crash(tmp_path: Path) -> None:
    program = [sys.executable, "-c", CLOSED_UNDER_READERS, str(tmp_path)]

    done = subprocess.run(program, capture_output=True, text=True, check=False, timeout=60)

    assert (done.returncode, done.stderr) == (0, "")
