"""Tests that running out of file descriptors is not mistaken for a disk failure."""

import asyncio
import errno
import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path

import pytest

from raft.disk.leveldb import LevelDB
from raft.disk.leveldb_binding import MODULES, binding
from raft.disk.process import open_files_hint
from raft.disk.records import REJOIN_ADVICE
from raft.disk.slot import FileSlot
from raft.disk.worker import Worker
from raft.errors import DataUnusable, OutOfFiles

LevelDBIOError = import_module(MODULES[binding().name]).IOError


@contextmanager
def no_file_left() -> Iterator[None]:
    """Within this context no file can be opened."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    held = [os.open(os.devnull, os.O_RDONLY)]
    resource.setrlimit(resource.RLIMIT_NOFILE, (held[0] + 8, hard))
    try:
        try:
            while True:  # use up every descriptor
                held.append(os.open(os.devnull, os.O_RDONLY))
        except OSError:
            yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        for handle in held:
            os.close(handle)


@pytest.mark.parametrize(
    ("error", "said"),
    [
        (OSError(errno.EMFILE, "Too many open files"), "This process reached its limit"),
        (OSError(errno.ENFILE, "Too many open files in system"), "system-wide limit on open files"),
        (LevelDBIOError(b"IO error: /d/000012.log: Too many open files"), "LimitNOFILE"),
        (LevelDBIOError(b"IO error: Too many open files in system"), "system-wide limit"),
        (OSError(errno.EIO, "Input/output error"), None),
        (OSError(errno.ENOSPC, "No space left on device"), None),
    ],
)
def test_open_files_hint_only_for_descriptor_exhaustion(error: Exception, said: str | None) -> None:
    assert (said in open_files_hint(error)) if said else open_files_hint(error) == ""


def test_descriptor_exhaustion_on_flush_is_not_reported_as_damage(tmp_path: Path) -> None:
    """Idle connections can exhaust file descriptors; the error must not suggest a wipe."""
    failures: list[BaseException] = []

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db", on_failure=failures.append)
        disk.write([(b"a", b"1")])
        with no_file_left(), pytest.raises(OutOfFiles):
            await disk.flush()
        await disk.close()

    asyncio.run(main())
    (error,) = failures
    assert isinstance(error, OutOfFiles)
    assert error.exit_status == 1, "the node must be restarted"
    assert "Nothing is damaged" in str(error)
    assert REJOIN_ADVICE not in str(error)


def test_descriptor_exhaustion_on_open_is_not_reported_as_damage(tmp_path: Path) -> None:
    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db")
        await disk.close()
        worker = Worker("slots")
        slot = FileSlot(tmp_path / "slot", worker)
        slot.path.write_bytes(b"1")
        with no_file_left():
            for opens in (
                lambda: LevelDB.open(tmp_path / "db", trust_log=True),
                slot.read,
            ):
                with pytest.raises(DataUnusable, match="Too many open files") as caught:
                    opens()
                assert REJOIN_ADVICE not in str(caught.value)
        worker.stop()

    asyncio.run(main())
