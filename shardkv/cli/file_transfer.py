"""File transfer helpers shared by `shardkv files` and `shardkv import`.

These upload and download files of any size, walk directory trees, run transfers concurrently, and
summarize the skipped files.
"""

import asyncio
import os
import select
import stat
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final, NamedTuple

from raft import file_checks
from raft.host.background import cancel_and_wait
from shardkv.cli.output import note
from shardkv.common.limits import KEY_BYTES_MAX, KIB, VALUE_BYTES_MAX
from shardkv.errors import KeyTooLong, ValueTooLong
from shardkv.util.output_files import POLL_SECONDS, open_output
from shardkv.util.text import shown

if TYPE_CHECKING:
    from shardkv.recipes.files import FileReader, Files

PIECE_BYTES: Final = 512 * KIB
NAME_SHOWN_CHARACTERS_MAX: Final = 512


class Skipped(NamedTuple):
    """A file or key that was skipped."""

    name: str
    """The name, formatted for display."""
    reason: str
    kind: str
    """The category under which it is grouped in the summary."""

    def __str__(self) -> str:
        return f"'{self.name}': {self.reason}"


class Job(NamedTuple):
    """One file to transfer."""

    key: bytes
    path: Path
    size: int


@dataclass(slots=True)
class Totals:
    """The running totals of a command."""

    files: int = 0
    """Number of files transferred or, for the import of a file, number of keys."""
    bytes: int = 0
    skipped: list[Skipped] = field(default_factory=list)

    def fields(self) -> dict[str, object]:
        """Return the fields of the summary for `--json`."""
        return {"files": self.files, "bytes": self.bytes, "skipped": [*map(str, self.skipped)]}


def skipped_for(name: bytes, error: Exception) -> Skipped:
    """Describe a file or key that was skipped because of an error."""
    display_name = shown(name, NAME_SHOWN_CHARACTERS_MAX)
    match error:
        case OSError():
            why = error.strerror or str(error)
            return Skipped(display_name, why, why)
        case ValueTooLong():
            return Skipped(display_name, str(error), f"larger than {VALUE_BYTES_MAX} bytes")
        case _:
            return Skipped(
                display_name, str(error), f"with a key longer than {KEY_BYTES_MAX} bytes"
            )


def note_skipped(skipped: Sequence[Skipped]) -> None:
    """Print one line per reason, with the number of skipped files and the first one's name."""
    kinds: dict[str, list[Skipped]] = {}
    for one in skipped:
        kinds.setdefault(one.kind, []).append(one)
    for kind, (first, *more) in kinds.items():
        many = f"{len(more) + 1}, {kind}: '{first.name}' and {len(more)} more"
        note(f"skipped {many if more else first}")


def upload_jobs(directory: Path, prefix: bytes, totals: Totals) -> list[Job]:
    """Return the files in a directory tree. Skip what is unreadable, and links to directories."""

    def key_of(path: Path) -> bytes:
        return prefix + os.fsencode(path.relative_to(directory))

    def skip(error: OSError) -> None:
        totals.skipped.append(skipped_for(key_of(Path(error.filename)), error))

    jobs = []
    for base, subdirectories, names in os.walk(directory, onerror=skip):
        for path in (Path(base) / name for name in names):
            try:
                jobs.append(Job(key_of(path), path, path.stat().st_size))
            except OSError as error:
                skip(error)
        for path in (Path(base) / name for name in subdirectories):
            if file_checks.is_symlink(path):
                skip(OSError(0, "symbolic link to a directory", str(path)))
    return sorted(jobs)


async def transfer_all(
    jobs: Sequence[Job],
    copy: Callable[[Job], Awaitable[int]],
    concurrency: int,
    totals: Totals,
    *,
    skips_io_errors: bool = True,
) -> None:
    """Transfer files concurrently with `copy`, which returns their size.

    Local I/O errors and overlong keys or values skip the file. Any other error cancels the rest.
    """
    waiting = iter(jobs)

    async def worker() -> None:
        for job in waiting:  # The iterator is shared, so each file goes to one worker.
            try:
                size = await copy(job)
            except (OSError, KeyTooLong, ValueTooLong) as error:
                if isinstance(error, OSError) and not skips_io_errors:
                    raise
                totals.skipped.append(skipped_for(job.key, error))
            else:
                totals.files += 1
                totals.bytes += size

    workers = [asyncio.ensure_future(worker()) for _ in jobs[:concurrency]]
    try:
        await asyncio.gather(*workers)
    finally:
        await cancel_and_wait(*workers)


@contextmanager
def open_regular(path: Path) -> Iterator[BinaryIO]:
    """Open a file, or raise `OSError` if it is not a regular one. A pipe might never reach EOF."""
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), "rb") as stream:
        if not stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
            raise OSError(0, "not a regular file", str(path))
        yield stream


async def upload(
    files: "Files",
    handle: int,
    key: bytes,
    seconds: float | None = None,
    advance: Callable[[int], None] = lambda _: None,
) -> int:
    """Upload from an open pipe, device or file until EOF, and return the number of bytes.

    Errors from the store are propagated.

    Args:
        advance: Called with the size of each chunk.

    Raises:
        OSError: The descriptor cannot be read.
    """
    poller = select.poll()
    poller.register(handle, select.POLLIN)
    wanted = True

    def piece() -> bytes:
        while not poller.poll(POLL_SECONDS * 1000):
            if not wanted:  # Otherwise this thread would block process exit until data arrives.
                return b""
        return os.read(handle, PIECE_BYTES)

    try:
        async with files.open(key, "wb", timeout=seconds) as out:
            while data := await asyncio.to_thread(piece):
                await out.write(data)
                advance(len(data))
            return out.size
    finally:
        wanted = False


async def download_file(
    source: "FileReader", to: str | Path, advance: Callable[[int], None] = lambda _: None
) -> None:
    """Download an open file to a path with `output_files.open_output`.

    Errors from the store are propagated.

    Args:
        advance: Called with the size of each chunk.

    Raises:
        OSError: The destination cannot be written.
    """
    out = open_output(to)
    try:
        while piece := await source.read(PIECE_BYTES):
            await asyncio.to_thread(out.write, piece)
            advance(len(piece))
        await asyncio.to_thread(out.finish)
    except OSError as error:
        error.filename = error.filename or str(to)
        raise
    finally:
        out.discard()
