"""What `shardkv files` and `import` share: copying files between the disk and the store.

That is one file of any size, in either direction; and of many, how they are found and copied some
at a time, with a bar, and how it is told which were skipped.
"""

import asyncio
import os
import select
import stat
import sys
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from shardkv.errors import ValueTooLong
from shardkv.limits import KEY_BYTES_MAX, KIB, VALUE_BYTES_MAX
from shardkv.util.output_files import LOOK_SECONDS, writing
from shardkv.util.text import shown

if TYPE_CHECKING:
    from shardkv.client.recipes.files import FileReader, Files

PIECE_BYTES: Final = 512 * KIB
NAME_SHOWN_CHARACTERS_MAX: Final = 512


class NothingToWrite(OSError):
    """Something in a directory that is no file of its own."""


class Skipped(NamedTuple):
    """Something that was not written."""

    name: str
    """As it is shown."""
    why: str
    kind: str
    """What it has in common with others: they are told of together."""
    is_lost: bool = True
    """Whether there was something to write."""

    def __str__(self) -> str:
        return f"'{self.name}': {self.why}"


def skipped_for(name: bytes, error: Exception) -> Skipped:
    """What is told of a file or key that an error has kept from being copied."""
    shows = shown(name, NAME_SHOWN_CHARACTERS_MAX)
    match error:
        case OSError():
            why = error.strerror or str(error)
            return Skipped(shows, why, why, is_lost=not isinstance(error, NothingToWrite))
        case ValueTooLong():
            return Skipped(shows, str(error), f"larger than {VALUE_BYTES_MAX} bytes")
        case _:
            return Skipped(shows, str(error), f"with a key longer than {KEY_BYTES_MAX} bytes")


def summarize_skipped(skipped: Sequence[Skipped]) -> list[str]:
    """A line for each reason, with how many were skipped for it, and the first of them."""
    kinds: dict[str, list[Skipped]] = {}
    for one in skipped:
        kinds.setdefault(one.kind, []).append(one)
    return [
        f"skipped {many[0]}"
        if len(many) == 1
        else f"skipped {len(many)}, {kind}: '{many[0].name}' and {len(many) - 1} more"
        for kind, many in kinds.items()
    ]


def walk(directory: Path, unread: Callable[[OSError], None]) -> Iterator[Path]:
    """All files below a directory.

    Args:
        unread: Called for each directory that cannot be read, and for each link to a directory,
            which is not followed.
    """
    for base, below, names in os.walk(directory, onerror=unread):
        for name in names:
            yield Path(base) / name
        for place in (Path(base) / name for name in below):
            if place.is_symlink():
                unread(NothingToWrite(0, "symbolic link to a directory", str(place)))


async def run_workers(worker: Callable[[], Coroutine[Any, Any, None]], count: int) -> None:
    """Run so many workers. If one fails, all stop, and its error is raised."""
    workers = [asyncio.ensure_future(worker()) for _ in range(count)]
    try:
        await asyncio.gather(*workers)
    finally:
        for task in workers:
            task.cancel()
        await asyncio.gather(*workers, return_exceptions=True)


@contextmanager
def progress(total: int, *, in_bytes: bool = False) -> Iterator[Callable[[int], None]]:
    """A bar on standard error, if that is a terminal. Call what it gives with each step's size."""
    if not sys.stderr.isatty():
        yield lambda _: None
        return
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        DownloadColumn,
        Progress,
        TimeRemainingColumn,
        TransferSpeedColumn,
    )

    bytes_too = (DownloadColumn(binary_units=True), TransferSpeedColumn(), TimeRemainingColumn())
    columns = (BarColumn(), *bytes_too) if in_bytes else Progress.get_default_columns()
    with Progress(*columns, console=Console(stderr=True)) as bar:
        task = bar.add_task("files", total=total or None)
        yield lambda size: bar.advance(task, size)


async def copy_in(
    files: "Files",
    path: Path,
    key: bytes,
    seconds: float | None = None,
    moved: Callable[[int], None] = lambda _: None,
) -> int:
    """Write a regular file; returns its size.

    Args:
        moved: Told of each piece how long it is.

    Raises:
        NothingToWrite: it is not a regular file (a pipe might never end).
        OSError: it cannot be read.
        And what the store raises.
    """
    handle = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    with os.fdopen(handle, "rb", buffering=0) as stream:
        if not stat.S_ISREG(os.fstat(handle).st_mode):
            raise NothingToWrite(0, "not a regular file", str(path))
        async with files.open(key, "wb", timeout=seconds) as out:
            while piece := await asyncio.to_thread(stream.read, PIECE_BYTES):
                await out.write(piece)
                moved(len(piece))
            return out.size


async def copy_stream_in(
    files: "Files", handle: int, key: bytes, seconds: float | None = None
) -> int:
    """Write what comes from an open pipe, device or file, up to its end; returns how much.

    Raises:
        OSError: it cannot be read.
        And what the store raises.
    """
    coming = select.poll()
    coming.register(handle, select.POLLIN)
    wanted = True

    def piece() -> bytes:
        while not coming.poll(LOOK_SECONDS * 1000):
            if not wanted:  # or this thread would keep the process until something comes
                return b""
        return os.read(handle, PIECE_BYTES)

    try:
        async with files.open(key, "wb", timeout=seconds) as out:
            while data := await asyncio.to_thread(piece):
                await out.write(data)
            return out.size
    finally:
        wanted = False


async def copy_out(
    source: "FileReader", to: str | Path, moved: Callable[[int], None] = lambda _: None
) -> None:
    """Write an open file to a path, as `outputs.writing` does.

    Args:
        moved: Told of each piece how long it is.

    Raises:
        OSError: It cannot be written.
        And what the store raises.
    """
    out = writing(to)
    try:
        while piece := await source.read(PIECE_BYTES):
            await asyncio.to_thread(out.write, piece)
            moved(len(piece))
        await asyncio.to_thread(out.finish)
    except OSError as error:
        error.filename = error.filename or str(to)
        raise
    finally:
        out.discard()
