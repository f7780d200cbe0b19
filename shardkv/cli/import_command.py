"""`shardkv import`: load a directory tree, an export, or a CSV or JSON file into the store."""

import asyncio
import os
import shlex
import stat
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final

import click

from raft import file_checks
from shardkv.cli.failures import Exit, Failure, refused, report_for, usage_error
from shardkv.cli.file_transfer import (
    Skipped,
    progress,
    run_workers,
    skipped_for,
    summarize_skipped,
    upload_file,
    walk,
)
from shardkv.cli.options import single_option
from shardkv.cli.request import Request, cluster_options, print_json, run
from shardkv.common.limits import MIB, VALUE_BYTES_MAX
from shardkv.errors import (
    InvalidArgument,
    KeyTooLong,
    NotIndexable,
    PermissionDenied,
    ShardKVError,
    UniqueViolation,
    ValueTooLong,
)
from shardkv.transfer.formats.native import ExportRows, read_export
from shardkv.transfer.formats.omissions import Omission, warnings_for
from shardkv.transfer.formats.rows import ImportOptions, MalformedFile, UnknownFormat
from shardkv.transfer.formats.source import CheckedExport, Source, open_rereadable, validate
from shardkv.transfer.formats.writers import WRITERS
from shardkv.util.text import shown, shown_path

if TYPE_CHECKING:
    from shardkv.recipes.files import Files
    from shardkv.store.async_store import AsyncStore
    from shardkv.transfer.row_import import RowImporter

FILES_IN_FLIGHT_MAX: Final = 128
BYTES_IN_FLIGHT_MAX: Final = 16 * MIB
LARGE_UPLOADS_MAX: Final = 4
"""Number of concurrent uploads of files over 1 MiB. Each has a few MiB in flight."""


@dataclass(slots=True)
class ImportProgress:
    """The running totals of an import."""

    files: int = 0
    """Number of files written or, for an export, number of keys."""
    bytes: int = 0
    skipped: list[Skipped] = field(default_factory=list)
    seconds: float = 0.0
    omitted: Counter[Omission] = field(default_factory=Counter)


@click.command(
    "import",
    epilog="""\b
Examples:
  shardkv import ./site
  shardkv import /usr/lib/python3.11 --prefix python/
  shardkv import ./users/keys.jsonl
  shardkv export user/ - --from ./backup-1 | shardkv import - --if-absent
  gunzip -c everything.gz | shardkv import -
  shardkv import prices.csv --prefix price/
  shardkv import users.jsonl --key-field id --value-field '*' --prefix user/
""",
)
@click.argument("place", type=click.UNPROCESSED, metavar="DIRECTORY|FILE|-")
@single_option("--prefix", absent="", type=click.UNPROCESSED, help="Prefix to add to every key.")
@single_option("--format", type=click.Choice(list(WRITERS)), help="Format of FILE.")
@single_option("--encoding", metavar="NAME", help="Text encoding, such as windows-1250.")
@single_option("--separator", metavar="CHAR", help="CSV separator: one character, or `tab`.")
@click.option("--header/--no-header", default=None, help="Whether the first CSV row is a header.")
@click.option(
    "--quotes/--no-quotes",
    default=None,
    help="Whether double quotes enclose CSV cells, or are ordinary characters.",
)
@single_option(
    "--key-field",
    "--key-column",
    metavar="NAME",
    help="Field, or column name or number, of the key.",
)
@single_option(
    "--value-field",
    "--value-column",
    metavar="NAME",
    help="Field or column of the value, or '*' for the whole row as JSON.",
)
@single_option(
    "--ttl-field", "--ttl-column", metavar="NAME", help="Field or column of the TTL in seconds."
)
@single_option("--skip-lines", type=click.IntRange(0), metavar="N", help="Lines above a CSV table.")
@click.option("--keep-last", is_flag=True, help="Store the last row for a repeated key.")
@click.option("--skip-empty-keys", is_flag=True, help="Skip and count rows with an empty key.")
@click.option(
    "--skip-incomplete",
    is_flag=True,
    help="Skip and count large Redis collections whose segments are missing.",
)
@click.option("--if-absent", is_flag=True, help="Skip and count the keys that already exist.")
@cluster_options
def import_(request: Request, place: str, prefix: str, **layout: Any) -> None:
    """Import a directory tree, an export, CSV or JSON.

    For a DIRECTORY, store every regular file under its relative path. Files up to 1 MiB become
    values; larger ones become files, which you read with `shardkv files get`. Links to directories,
    special files and unreadable files are skipped, and the command then exits with status 1.

    The summary counts the skipped files and names the first; --json lists all of them. Running the
    command again rewrites every key.

    For a FILE written by `shardkv export`, or a DIRECTORY that contains only that file, create its
    indexes and write its keys. The keys get new versions. A truncated or modified export is
    rejected before anything is written. Use `-` to read from standard input.

    Any other FILE is CSV, JSON Lines, a JSON array of records, a JSON object that maps keys to
    values, or the output of `etcdctl get --prefix -w json` or `consul kv export`. The fields
    default to `key` and `value`. The whole file is checked first. If a row is invalid or the file
    is ambiguous, nothing is written, and the error names the cause and the option to use.
    """
    source = Path("/dev/stdin") if place == "-" else _resolve_export_path(Path(place))
    if place != "-" and not file_checks.exists(source):
        raise usage_error(f"{shown_path(place)}: no such directory or export file")
    options = ImportOptions(**layout)
    if place != "-" and file_checks.is_dir(source):
        if options != ImportOptions():
            raise usage_error(f"{shown_path(place)} is a directory, which accepts only --prefix")
        what = "files"
        tally = run(_import(request, source, os.fsencode(prefix)), write=True)
    else:
        what = "keys"
        with open_rereadable(0 if place == "-" else source) as file:
            checked = _validate(source, file, os.fsencode(prefix), options)
            work = _import_file(request, source, file, checked, os.fsencode(prefix), options)
            tally = run(work, write=True)
    for message in warnings_for(tally.omitted):
        click.echo(f"shardkv import: warning: {message}", err=True)
    if request.as_json:
        counts = {f"{why.name.lower()}_left_out": count for why, count in tally.omitted.items()}
        print_json(
            {
                "files": tally.files,
                "bytes": tally.bytes,
                "seconds": round(tally.seconds, 3),
                "skipped": [str(one) for one in tally.skipped],
            }
            | counts
        )
    else:
        rate = tally.files / tally.seconds if tally.seconds else 0.0
        sys.stdout.write(
            f"{tally.files} {what}, {tally.bytes} bytes in {tally.seconds:.1f} s ({rate:.0f}/s)\n"
        )
    for line in summarize_skipped(tally.skipped):
        click.echo(f"shardkv import: {line}", err=True)
    if tally.skipped:
        raise refused(f"import incomplete: {len(tally.skipped)} {what} could not be written")


def _resolve_export_path(source: Path) -> Path:
    """Return the export file in `source` if it is an export directory, else `source` itself."""
    from shardkv.cli.export_command import NAME, PARTIAL, is_export

    names = [entry.name for entry in source.iterdir()] if file_checks.is_dir(source) else []
    is_only_file = [name for name in names if not name.startswith(PARTIAL)] == [NAME]
    if is_only_file and is_export(source / NAME):
        return source / NAME
    return source


async def _import(request: Request, directory: Path, prefix: bytes) -> ImportProgress:
    unread: list[OSError] = []
    files = await asyncio.to_thread(lambda: sorted(walk(directory, unread.append)))
    async with request.store(writes=True) as store:
        with progress(len(files)) as advance:
            tally = await put_files(store, directory, files, prefix, advance, store.files)
    for error in unread:
        name = os.fsencode(Path(error.filename).relative_to(directory))
        tally.skipped.append(skipped_for(name, error))
    return tally


def _validate(
    source: Path, file: BinaryIO, prefix: bytes, options: ImportOptions
) -> Source | CheckedExport:
    try:
        with _report_malformed(source):
            return validate(file, source.name, prefix, options)
    except InvalidArgument as error:
        raise usage_error(str(error)) from None


async def _import_file(
    request: Request,
    source: Path,
    file: BinaryIO,
    checked: Source | CheckedExport,
    prefix: bytes,
    options: ImportOptions,
) -> ImportProgress:
    from shardkv.transfer.import_export import prepare_import

    async with request.store(writes=True) as store:
        with _report_malformed(source):
            writer = await prepare_import(store, checked, prefix, options)
        with progress(checked.rows) as advance:
            rows = checked if isinstance(checked, Source) else read_export(file)
            return await put_rows(store, rows, writer, advance)


@contextmanager
def _report_malformed(source: Path) -> Iterator[None]:
    """Report a file that is found to be malformed before anything is written."""
    try:
        yield
    except MalformedFile as error:
        message = f"{shown(source)}: {error}; nothing was written"
        if isinstance(error, UnknownFormat):
            message += (
                f". To store the file itself, run: shardkv put KEY - < {shlex.quote(str(source))}"
            )
        raise Failure(Exit.REFUSED, message, MalformedFile.__name__) from None


async def put_rows(
    store: "AsyncStore",
    rows: Source | ExportRows,
    writer: "RowImporter",
    advance: Callable[[int], None] = lambda _: None,
) -> ImportProgress:
    """Write the rows of a validated file with the `writer` that `prepare_import` returned."""
    from shardkv.transfer.import_export import Importer

    importer, started = Importer(store, writer, advance), time.monotonic()
    try:
        with _with_progress_in_errors(lambda: f"{importer.progress()}. A write failed"):
            await importer.write_all(rows)
    except asyncio.CancelledError:
        click.echo(f"shardkv import: {importer.progress()}", err=True)
        raise
    written = importer.rows - writer.skipped_rows
    seconds = time.monotonic() - started
    return ImportProgress(written, importer.size, seconds=seconds, omitted=writer.omitted)


@contextmanager
def _with_progress_in_errors(written: Callable[[], str]) -> Iterator[None]:
    """Add the import's progress to any error from the store.

    Raises:
        Failure: A write failed, and other writes were or may have been applied.
    """
    try:
        yield
    except ShardKVError as error:
        failure = report_for(error)
        message = f"import incomplete: {written()}: {failure.message}"
        if isinstance(error, PermissionDenied | NotIndexable):  # Retrying would not help.
            raise Failure(failure.status, message, failure.code) from error
        if isinstance(error, UniqueViolation):
            hint = "change or remove one of the two records, and run the command again"
            raise Failure(failure.status, message, failure.code, hint) from error
        raise Failure(Exit.UNKNOWN, message, failure.code, "run the command again") from error


async def put_files(
    store: "AsyncStore",
    directory: Path,
    paths: list[Path],
    prefix: bytes = b"",
    advance: Callable[[int], None] = lambda _: None,
    files: "Files | None" = None,
) -> ImportProgress:
    """Write each file, limiting the number of files and bytes in flight.

    Args:
        files: The destination for files that are too large for a value, or None to skip them.
    """
    from shardkv.transfer.deferred_puts import DeferredPuts

    tally, deferred = ImportProgress(), DeferredPuts(store)
    waiting = iter(paths)
    large_uploads = asyncio.Semaphore(LARGE_UPLOADS_MAX)
    semaphore = _ByteSemaphore(BYTES_IN_FLIGHT_MAX)
    started = time.monotonic()

    async def worker() -> None:
        for file in waiting:  # The iterator is shared, so each file goes to one worker.
            key = prefix + os.fsencode(file.relative_to(directory))
            try:
                if files is not None and _is_large_file(file):
                    async with large_uploads:
                        size = await upload_file(files, file, key)
                else:
                    data = read_file(file)
                    size = len(data)
                    async with semaphore.reserve(size):
                        try:
                            await store.put(key, data)
                        except UniqueViolation as violation:
                            deferred.add(violation, data)
            except (OSError, KeyTooLong, ValueTooLong) as error:
                tally.skipped.append(skipped_for(os.fsencode(file.relative_to(directory)), error))
            else:
                tally.files += 1
                tally.bytes += size
            advance(1)

    def written() -> str:
        return (
            f"{tally.files} keys were written{deferred.describe()}, and possibly a few more that "
            "were in flight, before a write failed"
        )

    with _with_progress_in_errors(written):
        await run_workers(worker, FILES_IN_FLIGHT_MAX)
        await deferred.write()
    tally.seconds = time.monotonic() - started
    return tally


def _is_large_file(file: Path) -> bool:
    """Return whether a path is a regular file that is too large for a value."""
    details = file.stat()
    return stat.S_ISREG(details.st_mode) and details.st_size > VALUE_BYTES_MAX


def read_file(file: Path) -> bytes:
    """Read a regular file.

    Raises:
        OSError: The file cannot be read, or is not a regular file. A pipe might never reach EOF.
        ValueTooLong: The file is too large for a value. Its size is checked before reading.
    """
    handle = os.open(file, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    with os.fdopen(handle, "rb") as stream:
        details = os.fstat(handle)
        if not stat.S_ISREG(details.st_mode):
            raise OSError(0, "not a regular file", str(file))
        if details.st_size > VALUE_BYTES_MAX:
            raise ValueTooLong(details.st_size)
        data = stream.read(VALUE_BYTES_MAX + 1)
    if len(data) > VALUE_BYTES_MAX:
        raise ValueTooLong(len(data))
    return data


class _ByteSemaphore:
    """A limit on the bytes in flight. `reserve` waits until there is enough capacity."""

    def __init__(self, bytes_max: int) -> None:
        self._free = bytes_max
        self._changed = asyncio.Condition()

    @asynccontextmanager
    async def reserve(self, size: int) -> AsyncIterator[None]:
        async with self._changed:
            await self._changed.wait_for(lambda: self._free >= size)
            self._free -= size
        try:
            yield
        finally:
            async with self._changed:
                self._free += size
                self._changed.notify_all()


assert VALUE_BYTES_MAX <= BYTES_IN_FLIGHT_MAX, "the largest value must fit in the in-flight limit"
