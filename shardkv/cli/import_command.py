"""`shardkv import`: load a directory tree, an export, or a CSV or JSON file into the store."""

import asyncio
import shlex
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final

import click

from raft import file_checks
from shardkv.cli.examples import cli_command
from shardkv.cli.failures import Exit, Failure, refused, report_for, usage_error
from shardkv.cli.file_transfer import (
    Job,
    Skipped,
    Totals,
    note_skipped,
    open_regular,
    transfer_all,
    upload,
    upload_jobs,
)
from shardkv.cli.options import KEY, single_option
from shardkv.cli.output import note
from shardkv.cli.request import Request, cluster_options, print_result, run
from shardkv.cli.terminal import progress_toward
from shardkv.common.limits import KIB, VALUE_BYTES_MAX
from shardkv.errors import (
    InvalidArgument,
    NotIndexable,
    PermissionDenied,
    ShardKVError,
    UniqueViolation,
)
from shardkv.transfer.formats.native import FilePart
from shardkv.transfer.formats.omissions import Omission, warnings_for
from shardkv.transfer.formats.rows import ImportOptions, MalformedFile, Record, UnknownFormat
from shardkv.transfer.formats.source import Source, open_rereadable
from shardkv.transfer.formats.writers import WRITERS
from shardkv.util.text import shown, shown_path

if TYPE_CHECKING:
    from shardkv.store.async_store import AsyncStore
    from shardkv.transfer.row_import import RowImporter

SMALL_BYTES_MAX: Final = 128 * KIB
SMALL_PUTS_MAX: Final = 128
LARGE_PUTS_MAX: Final = 16
"""Numbers of concurrent puts of small and of larger values. Either limit allows 16 MiB."""
UPLOADS_MAX: Final = 4
"""Number of concurrent uploads of files over 1 MiB. Each has a few MiB in flight."""


@dataclass(slots=True)
class ImportProgress(Totals):
    """The running totals of an import."""

    seconds: float = 0.0
    omitted: Counter[Omission] = field(default_factory=Counter)


@cli_command(
    "shardkv import ./site",
    "shardkv import /usr/lib/python3.11 --prefix python/",
    "shardkv import ./users/keys.jsonl",
    "shardkv export user/ - --from ./backup-1 | shardkv import - --if-absent",
    "gunzip -c everything.gz | shardkv import -",
    "shardkv import prices.csv --prefix price/",
    "shardkv import users.jsonl --key-field id --value-field '*' --prefix user/",
    name="import",
)
@click.argument("place", type=click.UNPROCESSED, metavar="DIRECTORY|FILE|-")
@single_option("--prefix", absent=b"", type=KEY, help="Prefix to add to every key.")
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
@click.option("--if-absent", is_flag=True, help="Skip and count the keys that already exist.")
@cluster_options
def import_(request: Request, place: str, prefix: bytes, **layout: Any) -> None:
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
        tally = run(_import(request, source, prefix), write=True)
    else:
        what = "keys"
        with open_rereadable(0 if place == "-" else source) as file:
            checked = _validate(source, file, prefix, options)
            work = _import_file(request, checked, prefix, options)
            tally = run(work, write=True)
    for message in warnings_for(tally.omitted):
        note(f"warning: {message}")
    counts = {f"{why.name.lower()}_left_out": count for why, count in tally.omitted.items()}
    rate = tally.files / tally.seconds if tally.seconds else 0.0
    text = f"{tally.files} {what}, {tally.bytes} bytes in {tally.seconds:.1f} s ({rate:.0f}/s)"
    print_result(request, tally.fields() | {"seconds": round(tally.seconds, 3)} | counts, [text])
    note_skipped(tally.skipped)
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
    tally = ImportProgress()
    jobs = await asyncio.to_thread(upload_jobs, directory, prefix, tally)
    async with request.store(writes=True) as store:
        with progress_toward(len(jobs), "{:,} files".format) as advance:
            await put_files(store, jobs, tally, advance)
    return tally


def _validate(source: Path, file: BinaryIO, prefix: bytes, options: ImportOptions) -> Source:
    try:
        return Source(file, source.name, prefix, options)
    except MalformedFile as error:
        message = f"{shown(source)}: {error}; nothing was written"
        if isinstance(error, UnknownFormat):
            message += (
                f". To store the file itself, run: shardkv put KEY - < {shlex.quote(str(source))}"
            )
        raise Failure(Exit.REFUSED, message, MalformedFile.__name__) from None
    except InvalidArgument as error:
        raise usage_error(str(error)) from None


async def _import_file(
    request: Request, source: Source, prefix: bytes, options: ImportOptions
) -> ImportProgress:
    from shardkv.transfer.import_export import prepare_import

    async with request.store(writes=True) as store:
        writer = await prepare_import(store, source, prefix, options)
        with progress_toward(source.rows, "{:,} rows".format) as advance:
            return await put_rows(store, source, writer, advance)


async def put_rows(
    store: "AsyncStore",
    rows: Iterable[Record | FilePart],
    writer: "RowImporter",
    advance: Callable[[int], None] = lambda _: None,
) -> ImportProgress:
    """Write the rows of a validated file with the `writer` that `prepare_import` returned."""
    from shardkv.transfer.import_export import Importer
    from shardkv.transfer.row_import import INCOMPLETE

    importer, started = Importer(store, writer, advance), time.monotonic()
    try:
        with _with_progress_in_errors(lambda: f"{importer.progress()}. A write failed"):
            await importer.write_all(rows)
    except asyncio.CancelledError:
        note(importer.progress())
        raise
    written = importer.rows - writer.skipped_rows
    skipped = [Skipped(shown(key), INCOMPLETE, INCOMPLETE) for key in writer.incomplete]
    seconds = time.monotonic() - started
    return ImportProgress(written, importer.size, skipped, seconds, writer.omitted)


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
            raise failure.reworded(message, hint) from error
        raise Failure(Exit.UNKNOWN, message, failure.code, "run the command again") from error


async def put_files(
    store: "AsyncStore",
    jobs: Sequence[Job],
    tally: ImportProgress,
    advance: Callable[[int], None] = lambda _: None,
) -> None:
    """Write each file as a value or, if it is too large for that, as a stored file."""
    from shardkv.transfer.deferred_puts import DeferredPuts

    deferred, started = DeferredPuts(store), time.monotonic()

    async def put(job: Job) -> int:
        try:
            with open_regular(job.path) as source:
                if job.size > VALUE_BYTES_MAX:
                    return await upload(store.files, source.fileno(), job.key)
                data = source.read(VALUE_BYTES_MAX + 1)
            try:
                await store.put(job.key, data)
            except UniqueViolation as violation:
                deferred.add(violation, data)
            return len(data)
        finally:
            advance(1)

    def written() -> str:
        return (
            f"{tally.files} keys were written{deferred.describe()}, and possibly a few more that "
            "were in flight, before a write failed"
        )

    small = [job for job in jobs if job.size <= SMALL_BYTES_MAX]
    large = [job for job in jobs if SMALL_BYTES_MAX < job.size <= VALUE_BYTES_MAX]
    uploads = [job for job in jobs if job.size > VALUE_BYTES_MAX]
    with _with_progress_in_errors(written):
        await transfer_all(small, put, SMALL_PUTS_MAX, tally)
        await transfer_all(large, put, LARGE_PUTS_MAX, tally)
        await transfer_all(uploads, put, UPLOADS_MAX, tally)
        await deferred.write()
    tally.seconds = time.monotonic() - started
