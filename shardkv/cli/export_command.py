"""`shardkv export`: write keys to a checksummed export, or to CSV, JSON Lines or JSON.

`shardkv/transfer/formats/native.py` describes the checksummed format. An export to a directory
appears atomically. It is written under a temporary name, fsynced, and then given its final name
unless that name exists. All of these steps use the directory descriptor that was opened at the
start, so later changes to the path have no effect. Paths that contain `..` are rejected.

The destination can also be standard output, a pipe or a device, which receives the lines directly.
"""

import contextlib
import os
import secrets
import sys
import time
from collections.abc import AsyncIterator
from contextlib import redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final

import click

from labrpc.system.durability import PeriodicSync, sync_file
from raft import file_checks
from shardkv.cli import output
from shardkv.cli.failures import refused, usage_error
from shardkv.cli.options import KEY, ReadOptions, read_options, single_option
from shardkv.cli.output import note
from shardkv.cli.request import PathType, Request, cluster_options, print_result, run
from shardkv.cli.terminal import progress_line
from shardkv.transfer.formats import native
from shardkv.transfer.formats.native import starts_with_header
from shardkv.transfer.formats.rows import ExportResult
from shardkv.transfer.formats.writers import FORMAT_OF_SUFFIX, WRITERS
from shardkv.util.output_files import STANDARD_OUTPUT, Output, descriptor_of, is_stream
from shardkv.util.text import shown
from shardkv.util.wall_clock import wall_ms

if TYPE_CHECKING:
    from shardkv.transfer.row_export import FileSource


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


@click.command(
    "export",
    epilog="""\b
Examples:
  shardkv export user/ ./users
  shardkv export '' ./everything
  shardkv export '' - | gzip > everything.gz
  shardkv export user/ users.csv --values-only
  shardkv export user/ - --from ./backup-1 | shardkv import - --if-absent
  shardkv import ./users/keys.jsonl --prefix copy/
""",
)
@click.argument("prefix", type=KEY)
@click.argument("place", type=click.UNPROCESSED, metavar="DIRECTORY|FILE|-")
@click.option("--format", "kind", type=click.Choice(list(WRITERS)), help="Format of FILE.")
@click.option(
    "--keep-ttl/--no-keep-ttl",
    default=True,
    help="Export keys that have a TTL, which is the default, or leave them out.",
)
@click.option(
    "--values-only", is_flag=True, help="Leave out indexes, files and large Redis collections."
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
    prefix: bytes,
    place: str,
    kind: str | None,
    backup: Path | None,
    options: ReadOptions,
    **selection: bool,
) -> None:
    """Export the keys that start with PREFIX, with their TTLs, files, indexes and siblings.

    The export is DIRECTORY/keys.jsonl, which has a checksum and which `shardkv import` reads back
    exactly. DIRECTORY is created if necessary. The file appears only when it is complete and never
    overwrites an existing file. To stream the export, pass `-` or a named pipe instead.

    With --format, or a name that ends in .shardkv, .csv, .jsonl or .json, the export is FILE. CSV
    and JSON are for other programs, and the export fails if the data has something that they cannot
    hold. CSV cells are escaped so that spreadsheets do not run them as formulas.

    Like `shardkv list`, an export of a cluster is not a consistent snapshot. For one, take a
    backup and export it with --from. A key's remaining TTL starts again at the import.
    """
    to = place if place == STANDARD_OUTPUT else PathType().convert(place, None, None)
    source = request.store() if backup is None else _open_backup(backup)
    if kind is None and not file_checks.is_dir(Path(to)):
        kind = FORMAT_OF_SUFFIX.get(Path(to).suffix.lower())
    work = _export(source, prefix, to, kind, {**selection, **({} if backup else options)})
    if descriptor_of(to) != 1:
        _print_summary(request, *run(work))
        return
    try:
        summary = run(work)
    except OSError as error:
        raise output.lost_output_error(error) from error
    with redirect_stdout(sys.stderr):
        _print_summary(request, *summary)


def _print_summary(request: Request, result: ExportResult, seconds: float) -> None:
    rows, size, left_out, files = result
    fields = {"rows": rows, "bytes": size, "left_out": left_out, "seconds": round(seconds, 3)}
    rate = rows / seconds if seconds else 0.0
    lines = [f"{rows} keys, {size} bytes in {seconds:.1f} s ({rate:.0f}/s)"]
    if left_out:
        lines.append(f"skipped {left_out} keys that have a TTL")
    if files:
        fields["files_left_out"] = files
        lines.append(f"skipped {files} files and large Redis collections")
    print_result(request, fields, lines)


@contextlib.asynccontextmanager
async def _open_backup(directory: Path) -> AsyncIterator["FileSource"]:
    from shardkv.cluster.backup.reader import BackupReader
    from shardkv.cluster.backup.retention import check_single_backup, unrelated_warnings

    check_single_backup(directory)
    with BackupReader(directory, wall_ms()) as backup:
        note(f"reading the backup of {backup.manifest.made}")
        for line in unrelated_warnings(directory, backup.manifest):
            note(line)
        yield backup


async def _export(
    source: contextlib.AbstractAsyncContextManager["FileSource"],
    prefix: bytes,
    to: str | Path,
    kind: str | None,
    options: dict[str, Any],
) -> tuple[ExportResult, float]:
    from shardkv.transfer.import_export import export_rows, open_export

    def advance(rows: int, size: int) -> None:
        show(f"{rows} keys, {size >> 20} MiB")

    started = time.monotonic()
    async with source as store:
        with progress_line() as show:
            out = open_export(to) if kind or is_stream(to) else _NewFile(Path(to))
            result = await export_rows(
                store, prefix, out, kind or native.NAME, advance=advance, **options
            )
    return result, time.monotonic() - started
