"""`shardkv export`: write keys to a checksummed export, or to CSV, JSON Lines or JSON.

`shardkv/transfer/formats/native.py` describes the checksummed format. An exported file appears
atomically and never replaces another (`output_files.NewFile`).

The destination can also be standard output, a pipe or a device, which receives the lines directly.
"""

import contextlib
import sys
import time
from collections.abc import AsyncIterator
from contextlib import redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from raft import file_checks
from shardkv.cli import output
from shardkv.cli.examples import cli_command
from shardkv.cli.failures import usage_error
from shardkv.cli.options import KEY, ReadOptions, read_options, single_option
from shardkv.cli.output import note
from shardkv.cli.request import PathType, Request, cluster_options, print_result, run
from shardkv.cli.terminal import progress_line
from shardkv.transfer.formats import native
from shardkv.transfer.formats.native import starts_with_header
from shardkv.transfer.formats.rows import ExportResult
from shardkv.transfer.formats.writers import FORMAT_OF_SUFFIX, WRITERS
from shardkv.util import output_files
from shardkv.util.output_files import STANDARD_OUTPUT, NewFile, descriptor_of, is_stream
from shardkv.util.text import shown
from shardkv.util.wall_clock import wall_ms

if TYPE_CHECKING:
    from shardkv.transfer.row_export import FileSource


NAME: Final = "keys.jsonl"
PARTIAL: Final = (output_files.PARTIAL, f".{NAME}{output_files.PARTIAL}")
"""The prefixes of the temporary files that a killed export, of any version, may have left."""


def is_export(path: Path) -> bool:
    """Return whether a file starts with an export header, without reading the rest."""
    try:
        with path.open("rb") as file:
            return starts_with_header(file)
    except OSError:
        return False


class _NewFile(NewFile):
    """The file of an export to a directory, which is created if necessary."""

    def __init__(self, directory: Path) -> None:
        if ".." in directory.parts:
            raise usage_error(f"{shown(directory)}: the path must not contain '..'")
        self._created: Path | None = None
        with contextlib.suppress(FileExistsError):
            directory.resolve().mkdir(0o700)
            self._created = directory.resolve()
        try:
            super().__init__(directory / NAME)
        except BaseException:
            self._remove_if_empty()
            raise

    def discard(self) -> None:
        super().discard()
        self._remove_if_empty()

    def _remove_if_empty(self) -> None:
        if self._created is not None:
            with contextlib.suppress(OSError):  # It has the export, or another process's file.
                self._created.rmdir()


@cli_command(
    "shardkv export user/ ./users",
    "shardkv export '' ./everything",
    "shardkv export '' - | gzip > everything.gz",
    "shardkv export user/ users.csv --values-only",
    "shardkv export user/ - --from ./backup-1 | shardkv import - --if-absent",
    "shardkv import ./users/keys.jsonl --prefix copy/",
    name="export",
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
    backup and export it with --from. Keys keep their deadlines, except in csv and jsonl.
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
