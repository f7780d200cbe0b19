"""`shardkv export`: write keys to a checksummed export, or to CSV, JSON Lines or JSON.

`shardkv/client/interchange/native.py` describes the checksummed format. Such an export appears
atomically. It is written under a temporary name, fsynced, and then given its final name unless that
name exists. All of these steps use the directory descriptor that was opened at the start, so later
changes to the path have no effect. Paths that contain `..` are rejected.

The destination can also be standard output, a pipe or a device, which receives the lines directly.
"""

import asyncio
import base64
import contextlib
import os
import secrets
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import redirect_stdout
from hashlib import blake2b
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final, NamedTuple

import click

from labrpc.system.durability import PeriodicSync, sync_file
from shardkv.cli import output
from shardkv.cli.failures import refused, usage_error
from shardkv.cli.file_transfer import PIECE_BYTES
from shardkv.cli.options import ReadOptions, read_options, single_option
from shardkv.cli.progress_line import progress_line
from shardkv.cli.request import PathType, Request, cluster_options, print_json, run
from shardkv.cli.siblings import with_siblings
from shardkv.client.interchange.native import (
    FORMAT,
    FORMAT_WITH_TTLS,
    KIND,
    FilePart,
    canonical_line,
    starts_with_header,
)
from shardkv.client.interchange.omissions import Omission, is_plain, warnings_for
from shardkv.client.interchange.rows import ExportResult
from shardkv.client.interchange.writers import FORMAT_OF_SUFFIX, WRITERS, json_line
from shardkv.client.internals import internals_of
from shardkv.errors import Unavailable
from shardkv.file_errors import IsAFile, NoSuchFile, NotAFile
from shardkv.limits import MIB
from shardkv.protocol.files import is_head
from shardkv.protocol.lists import ListEntry
from shardkv.util.output_files import STANDARD_OUTPUT, Output, descriptor_of, is_stream, open_output
from shardkv.util.text import quoted, shown, text_fields

if TYPE_CHECKING:
    from shardkv.client.import_export import FileSource


NAME: Final = "keys.jsonl"
PARTIAL: Final = f".{NAME}.partial-"
"""Prefix of an export's temporary file name."""


def is_export(path: Path) -> bool:
    """Return whether a file starts with an export header, without reading the rest."""
    try:
        with path.open("rb") as file:
            return starts_with_header(file)
    except OSError:
        return False


class ExportWriter:
    """A context manager that writes an export. The file appears only if the block succeeds.

    Args:
        place: The destination directory, or `-`, a pipe or a device to stream the export to.
        keep_ttl: Whether rows may have a TTL.

    Raises:
        Failure: The directory or file name cannot be used. Nothing is left behind.
        OSError: Writing failed. Nothing is left behind.
    """

    def __init__(self, place: str | Path, prefix: bytes, *, keep_ttl: bool = False) -> None:
        self.rows = self.bytes = 0
        self._format = FORMAT_WITH_TTLS if keep_ttl else FORMAT
        self._place = place
        self._prefix = prefix
        self._digest = blake2b(digest_size=16)
        self._buffer = bytearray()
        self._out: Output | None = None
        self._is_finished = False

    def __enter__(self) -> "ExportWriter":
        place = self._place
        self._out = open_output(place) if is_stream(place) else _NewFile(Path(place))
        self._write(
            {"shardkv": KIND, "format": self._format, **text_fields("prefix", self._prefix)}
        )
        return self

    def add(self, row: ListEntry, ttl: float | None = None) -> None:
        """Write a key, its value and its remaining TTL in seconds."""
        assert row.value is not None, "exported rows must include values"
        expiry = "" if ttl is None else f',"ttl_ms":{round(ttl * 1000)}'
        self._write_line(json_line(row.key, row.value, f',"version":{row.version}{expiry}'))
        self.rows += 1

    def add_part(self, part: FilePart) -> None:
        """Write one part of a stored file."""
        data = base64.b64encode(part.data).decode()
        place = {"size": part.size, "at": part.at, "data_base64": data}
        self._write(text_fields("file", part.key) | place)
        if not part.at:
            self.rows += 1

    def _write(self, fields: dict[str, Any]) -> None:
        self._write_line(canonical_line(fields))

    def _write_line(self, line: bytes) -> None:
        self._digest.update(line)
        self.bytes += len(line)
        self._buffer += line

    @property
    def is_full(self) -> bool:
        """Whether enough data is buffered to flush."""
        return len(self._buffer) >= MIB

    def flush_rows(self) -> None:
        """Write the buffered lines. This may block on the disk or on a pipe's reader."""
        assert self._out is not None, "the writer must be used in a with block"
        gathered, self._buffer = self._buffer, bytearray()
        self._out.write(gathered)

    def finish(self) -> None:
        """Write the last line and publish the file. This may block, like `flush_rows`."""
        assert self._out is not None, "the writer must be used in a with block"
        if not self._is_finished:
            self._write({"end": True, "rows": self.rows, "digest": self._digest.hexdigest()})
            self.flush_rows()
            self._out.finish()
            self._is_finished = True

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        assert self._out is not None, "the writer must be used in a with block"
        try:
            if kind is None:
                self.finish()
        finally:
            self._out.discard()


class _NewFile(Output):
    """An export file that is being written. Its directory is created if necessary."""

    def __init__(self, directory: Path) -> None:
        if ".." in directory.parts:
            raise usage_error(f"{shown(directory)}: the path must not contain '..'")
        self._path = directory.resolve()
        # For messages, which would truncate a long absolute path.
        self._display_path = directory / NAME
        self._partial = PARTIAL + secrets.token_hex(4)
        self._created_directory = False
        with contextlib.suppress(FileExistsError):
            self._path.mkdir(0o700)
            self._created_directory = True
        self._directory = os.open(self._path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._file: BinaryIO | None = None
        self._sync = PeriodicSync()
        try:
            if _exists(NAME, self._directory):
                raise self._exists_error()
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
            handle = os.open(self._partial, flags, 0o600, dir_fd=self._directory)
            self._file = os.fdopen(handle, "wb", buffering=0)
        except BaseException:
            self.discard()
            raise

    def write(self, data: bytes | bytearray | memoryview) -> None:
        assert self._file is not None, "the file was already discarded"
        rest = memoryview(data)
        while rest:
            rest = rest[self._file.write(rest) :]
        self._sync.record_write(self._file.fileno(), len(data))

    def finish(self) -> None:
        assert self._file is not None, "the file was already discarded"
        sync_file(self._file.fileno())
        here = self._directory
        try:
            self._rename_into_place(here)
        except FileExistsError:
            raise self._exists_error() from None
        self._created_directory = False
        sync_file(here)

    def _rename_into_place(self, here: int) -> None:
        """Give the file its final name, or raise `FileExistsError` if that name exists."""
        try:
            os.link(self._partial, NAME, src_dir_fd=here, dst_dir_fd=here, follow_symlinks=False)
        except FileExistsError:
            raise
        except OSError:  # No hard link support: reserve the name with an empty file first.
            os.close(os.open(NAME, os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600, dir_fd=here))
            try:
                os.rename(self._partial, NAME, src_dir_fd=here, dst_dir_fd=here)
            except BaseException:
                os.unlink(NAME, dir_fd=here)
                raise

    def discard(self) -> None:
        """Remove the temporary file, and the directory if it was created for a failed export."""
        if self._file is not None:
            self._file.close()
        if self._directory >= 0:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._partial, dir_fd=self._directory)
            os.close(self._directory)
            self._directory = -1
        if self._created_directory:
            with contextlib.suppress(OSError):  # Another process has put a file there.
                self._path.rmdir()

    def _exists_error(self) -> Exception:
        return refused(f"{shown(self._display_path)} already exists; choose another directory")


def _exists(name: str, directory: int) -> bool:
    try:
        os.stat(name, dir_fd=directory, follow_symlinks=False)
    except FileNotFoundError:
        return False
    return True


class _Summary(NamedTuple):
    result: ExportResult
    omitted: Counter[Omission]
    seconds: float


@click.command(
    "export",
    epilog="""\b
Examples:
  shardkv export user/ ./users
  shardkv export '' ./everything
  shardkv export '' - | gzip > everything.gz
  shardkv export session/ ./sessions --keep-ttl
  shardkv export user/ users.csv --format csv
  shardkv export user/ - --from ./backup-1 | shardkv import - --if-absent
  shardkv import ./users/keys.jsonl --prefix copy/
""",
)
@click.argument("prefix", type=click.UNPROCESSED)
@click.argument("place", type=click.UNPROCESSED, metavar="DIRECTORY|FILE|-")
@click.option(
    "--format",
    "kind",
    type=click.Choice(list(WRITERS)),
    help="Write CSV, plain JSON Lines or one JSON object to FILE.",
)
@click.option(
    "--keep-ttl/--no-keep-ttl",
    default=None,
    help="Export keys that have a TTL, or skip them. They are skipped by default unless --format "
    "is given.",
)
@single_option(
    "--from",
    "backup",
    type=PathType(),
    metavar="BACKUP",
    help="Read the keys from a backup directory instead of a cluster.",
)
@read_options
@cluster_options
def export(
    request: Request,
    prefix: str,
    place: str,
    kind: str | None,
    keep_ttl: bool | None,
    backup: Path | None,
    options: ReadOptions,
) -> None:
    """Export the keys and files that start with PREFIX to DIRECTORY/keys.jsonl.

    The export has one JSON object per line, and `shardkv import FILE` reads it back exactly.
    DIRECTORY is created if necessary. The file appears only when it is complete and never
    overwrites an existing file. To stream the export, pass `-` or a named pipe instead of a
    directory.

    Like `shardkv list`, an export of a cluster is not a consistent snapshot. For one, take a
    backup and export it with --from.

    The keys' siblings (see `shardkv merge`) are included. Keys with a TTL are skipped and counted,
    unless --keep-ttl exports them with their remaining time, which starts again at the import.

    With --format, write the keys, values and TTLs to FILE for other programs, without a checksum.
    Files, large Redis collections and siblings outside PREFIX are skipped and counted. CSV cells
    are escaped so that spreadsheets do not run them as formulas.
    """
    to = place if place == STANDARD_OUTPUT else PathType().convert(place, None, None)
    source = _open_cluster(request, options) if backup is None else _open_backup(backup)
    if kind is not None:
        work = _export_plain(source, os.fsencode(prefix), to, kind, keep_ttl is not False)
    else:
        work = _export(request, source, os.fsencode(prefix), to, bool(keep_ttl))
        if (implied := FORMAT_OF_SUFFIX.get(Path(to).suffix.lower())) and not is_stream(to):
            click.echo(
                f"shardkv export: warning: {shown(to)} is used as a directory; add "
                f"--format {implied} to write a file",
                err=True,
            )
    if descriptor_of(to) != 1:
        _print_summary(request, run(work))
        return
    try:
        summary = run(work)
    except OSError as error:
        raise output.lost_output_error(error) from error
    with redirect_stdout(sys.stderr):
        _print_summary(request, summary)


def _print_summary(request: Request, summary: _Summary) -> None:
    (rows, size, left_out, files), omitted, seconds = summary
    for warning in warnings_for(omitted):
        click.echo(f"shardkv export: warning: {warning}", err=True)
    if request.as_json:
        fields = {"rows": rows, "bytes": size, "left_out": left_out, "seconds": round(seconds, 3)}
        counts = {"files": files} | {why.name.lower(): count for why, count in omitted.items()}
        print_json(fields | {f"{name}_left_out": count for name, count in counts.items() if count})
        return
    rate = rows / seconds if seconds else 0.0
    sys.stdout.write(f"{rows} keys, {size} bytes in {seconds:.1f} s ({rate:.0f}/s)\n")
    if left_out:
        sys.stdout.write(f"skipped {left_out} keys that have a TTL\n")
    if files:
        sys.stdout.write(f"skipped {files} stored files; export without --format to include them\n")


_Source = contextlib.AbstractAsyncContextManager[tuple["FileSource", dict[str, Any]]]
"""Opens what to export, and yields it with the read options that it takes."""


@contextlib.asynccontextmanager
async def _open_cluster(
    request: Request, options: ReadOptions
) -> AsyncIterator[tuple["FileSource", dict[str, Any]]]:
    async with request.store() as store:
        yield store, dict(options)


@contextlib.asynccontextmanager
async def _open_backup(directory: Path) -> AsyncIterator[tuple["FileSource", dict[str, Any]]]:
    from shardkv.cluster.backup.reader import BackupReader
    from shardkv.cluster.backup.retention import check_single_backup, unrelated_warnings

    check_single_backup(directory)
    with BackupReader(directory) as backup:
        click.echo(f"shardkv export: reading the backup of {backup.manifest.made}", err=True)
        for line in unrelated_warnings(directory, backup.manifest):
            click.echo(f"shardkv export: {line}", err=True)
        yield backup, {}


async def _export_plain(
    source: _Source, prefix: bytes, to: str | Path, kind: str, keep_ttl: bool
) -> _Summary:
    from shardkv.client.import_export import export_rows

    started = time.monotonic()
    async with source as (store, options):
        with _progress_line() as show:
            result, omitted = await export_rows(
                store, prefix, to, kind, keep_ttl=keep_ttl, advance=show, **options
            )
    return _Summary(result, omitted, time.monotonic() - started)


async def _export(
    request: Request, source: _Source, prefix: bytes, to: str | Path, keep_ttl: bool
) -> _Summary:
    started = time.monotonic()
    async with source as (store, options):
        with ExportWriter(to, prefix, keep_ttl=keep_ttl) as writer, _progress_line() as show:
            listing = internals_of(store).list_for_export(prefix, **options)
            rows = with_siblings(request, store, prefix, True, options, listing)
            result, omitted = await write_rows(store, rows, writer, keep_ttl=keep_ttl, show=show)
    return _Summary(result, omitted, time.monotonic() - started)


async def write_rows(
    store: "FileSource",
    rows: AsyncIterator[ListEntry],
    writer: ExportWriter,
    *,
    keep_ttl: bool,
    show: Callable[[int, int], None] = lambda rows, size: None,
) -> tuple[ExportResult, Counter[Omission]]:
    """Export listed rows with the contents of their files and collections, and finish the file."""
    from shardkv.client.export_filter import ExportFilter
    from shardkv.client.import_export import with_ttls
    from shardkv.redis.segment_export import ATTEMPTS, SegmentExporter

    selection = ExportFilter(store, keep_ttl=keep_ttl)
    segments = SegmentExporter(store)

    async def add(row: ListEntry, ttl: float | None) -> None:
        if is_head(row.value):
            if ttl is None:
                await _add_file(store, row.key, writer)
            else:  # The format has no TTL for a file.
                selection.skipped_ttl += 1
        elif await selection.admits(row, ttl):
            async for each, its_ttl in segments.complete(row, ttl):
                if selection.admits_ttl(its_ttl):
                    writer.add(each, its_ttl)
                if writer.is_full:
                    await asyncio.to_thread(writer.flush_rows)

    async def add_replacement(key: bytes) -> None:
        """Export a key that has become a file, or has stopped being one, since it was listed."""
        for _ in range(ATTEMPTS):
            with contextlib.suppress(IsAFile, NotAFile):
                async for row, ttl in with_ttls(store, _read_row(store, key)):
                    await add(row, ttl)
                return
        raise Unavailable(
            f"could not export {quoted(key)} because it kept changing; pause its writers, or use "
            "`shardkv backup`"
        )

    async for row, ttl in with_ttls(store, rows):
        if ttl is None and is_plain(row.key, row.value or b"") and not writer.is_full:
            writer.add(row)
            continue
        try:
            await add(row, ttl)
        except (IsAFile, NotAFile):
            await add_replacement(row.key)
        show(writer.rows, writer.bytes)
    await asyncio.to_thread(writer.finish)
    selection.omit(Omission.INCOMPLETE, segments.damaged)
    return ExportResult(writer.rows, writer.bytes, selection.skipped_ttl, 0), selection.omitted()


async def _read_row(store: "FileSource", key: bytes) -> AsyncIterator[ListEntry]:
    value, version = await internals_of(store).read_row(key)
    if value is not None:
        yield ListEntry(key, version, value)


async def _add_file(store: "FileSource", key: bytes, writer: "ExportWriter") -> None:
    """Export a stored file, one part at a time. Raise `NotAFile` if the key holds a value."""
    try:
        source = await store.files.open(key)
    except NoSuchFile:
        return  # It was deleted after it was listed.
    try:
        while True:
            at = source.tell()
            data = await source.read(PIECE_BYTES)
            if data or not at:
                writer.add_part(FilePart(key, source.size, data, at))
                await asyncio.to_thread(writer.flush_rows)
            if source.tell() == source.size:
                return
    finally:
        await source.close()


@contextlib.contextmanager
def _progress_line() -> Iterator[Callable[[int, int], None]]:
    """Yield a function that shows the number of keys and bytes, if stderr is a terminal."""
    with progress_line() as show:
        yield lambda rows, size: show(f"{rows} keys, {size >> 20} MiB")
