"""Move rows between a store and the files that `shardkv/client/interchange/` reads and writes.

Files are read and written in a worker thread, so that they do not block the event loop.
"""

import asyncio
import errno
import os
import warnings
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple, Protocol

from labrpc.calls import BULK
from raft import file_checks
from shardkv.client.engine.group_calls import gather_all
from shardkv.client.engine.priority import prioritized
from shardkv.client.export_filter import ExportFilter
from shardkv.client.export_listing import unlisted_siblings
from shardkv.client.import_pacing import ImportPacer
from shardkv.client.interchange import native
from shardkv.client.interchange.omissions import Omission, is_plain, warnings_for
from shardkv.client.interchange.option_syntax import OptionSyntax, as_flag, as_keyword
from shardkv.client.interchange.redis_segments import parse_head
from shardkv.client.interchange.rows import (
    ExportResult,
    ImportOptions,
    ImportResult,
    MalformedFile,
    Record,
)
from shardkv.client.interchange.source import CheckedExport, Source, check_export, open_rereadable
from shardkv.client.interchange.writers import FORMAT_OF_SUFFIX, WRITERS, check_format
from shardkv.client.recipes.files import Files
from shardkv.client.row_import import ImportStore, RowImporter
from shardkv.client.stores import ExportSource
from shardkv.client.txn.ttl_client import NO_TTL
from shardkv.errors import InvalidArgument, PermissionDenied, ShardKVError, Unauthenticated
from shardkv.file_errors import IsAFile
from shardkv.limits import MIB
from shardkv.protocol.export_pages import KnownTtlRow
from shardkv.protocol.files import is_head
from shardkv.protocol.hinted_handoff import original_of
from shardkv.protocol.lists import ListEntry
from shardkv.util.output_files import is_stream, open_output
from shardkv.util.text import quoted, shown

BATCH_ROWS: Final = 1_024
BATCH_BYTES: Final = 8 * MIB


class BulkStore(ImportStore, Protocol):
    """The members of `Clerk` that an import needs."""

    @property
    def files(self) -> Files: ...


class FileSource(ExportSource, Protocol):
    """An `ExportSource` that also has stored files."""

    @property
    def files(self) -> Files: ...


class RowToExport(NamedTuple):
    listed: ListEntry
    ttl: float | None


class Importer:
    """Writes rows in consecutive batches, so that the last row for a key determines its value.

    Args:
        writer: The writer of single rows, from `prepare_import`.
        advance: Called with the number of rows in each batch that was written.

    Attributes:
        rows: The number of rows so far, including those that `writer` omitted.
    """

    def __init__(
        self, store: BulkStore, writer: RowImporter, advance: Callable[[int], None] = lambda _: None
    ) -> None:
        self._store = store
        self._writer = writer
        self._advance = advance
        self._batch: Sequence[Record] = ()
        self._pacer = ImportPacer()
        self._pause = 0.0
        self.rows = self.size = 0

    async def write_all(self, rows: Source | native.ExportRows) -> None:
        """Write a validated file. After an error, `progress` describes the state of the store."""
        await (self.write(rows) if isinstance(rows, Source) else self._write_export(rows))
        with prioritized(BULK):
            await self._writer.deferred.write()

    async def write(self, records: Iterable[Record]) -> None:
        """Write some rows, except those that the writer defers."""
        rest, clock = iter(records), asyncio.get_running_loop().time
        while batch := await asyncio.to_thread(_next_batch, rest):
            await asyncio.sleep(self._pause)
            self._batch, started = batch, clock()
            distinct = {record.key: record for record in batch}.values()
            with prioritized(BULK):
                omitted = await self._writer.put_all(distinct)
            self._batch, size = (), sum([len(record.value) for record in batch])
            self._pause = self._pacer.pause_after(clock() - started, len(batch), size)
            self.rows += len(batch)
            self.size += size - sum([len(record.value) for record in omitted])
            self._advance(len(batch))

    async def _write_export(self, rows: native.ExportRows) -> None:
        """Write the rows and files of a validated export in the checksummed format."""
        parts: list[native.FilePart] = []

        def until_next_file() -> Iterator[Record]:
            for row in rows:
                if isinstance(row, native.FilePart):
                    parts.append(row)
                    return
                yield Record(0, *row)

        await self.write(until_next_file())
        while parts:
            part = parts.pop()
            files = self._store.files
            with prioritized(BULK):
                if await self._writer.put_file(files, part, lambda: asyncio.to_thread(next, rows)):
                    self.size += part.size
            self.rows += 1
            self._advance(1)
            await self.write(until_next_file())

    def progress(self) -> str:
        """Describe what an import that stopped early has written."""
        written = f"the first {self.rows} rows were written{self._writer.deferred.describe()}"
        if not self._batch:
            return written
        first, last = self._batch[0].line, self._batch[-1].line
        lines = f" (lines {first} to {last})" if first else ""
        return f"{written}, the next {len(self._batch)}{lines} may have been, and no later row was"


async def prepare_import(
    store: BulkStore, source: Source | CheckedExport, prefix: bytes, options: ImportOptions
) -> RowImporter:
    """Return the writer for the rows of a validated file. With `if_absent`, write its siblings.

    Raises:
        MalformedFile: The file has a large Redis collection that cannot be restored, or it repeats
            a key although existing keys must stay unchanged.
    """
    keeps_segments = isinstance(source, CheckedExport) and source.keeps_segments
    if options.if_absent and isinstance(source, Source) and source.duplicates:
        raise MalformedFile(
            f"{source.duplicates} rows repeat the key of an earlier row, which is ambiguous with "
            f"{options.spell('if_absent', True)}; remove them"
        )
    writer = RowImporter(store, prefix, source.survey, keeps_segments, if_absent=options.if_absent)
    await writer.prepare(
        reads_store=isinstance(source, CheckedExport),
        skip_incomplete=options.skip_incomplete,
        spell=options.spell,
    )
    if options.if_absent:
        rows = source if isinstance(source, Source) else source.records
        siblings = (row for row in rows if original_of(native.add_prefix(prefix, row.key)))
        await Importer(store, writer).write(siblings)
    return writer


def duplicates_warning(source: Source) -> str:
    return (
        f"{source.duplicates} of the {source.rows} rows are duplicates of an earlier key; the last "
        "row for each key wins"
    )


def _next_batch(records: Iterator[Record]) -> list[Record]:
    batch: list[Record] = []
    size = 0
    for record in records:
        batch.append(record)
        size += len(record.value)
        if len(batch) == BATCH_ROWS or size >= BATCH_BYTES:
            break
    return batch


async def with_ttls(
    store: ExportSource, rows: AsyncIterator[ListEntry]
) -> AsyncIterator[RowToExport]:
    """Add the remaining TTL to listed rows, and drop the keys that have expired since.

    A `KnownTtlRow` needs no request. The version of any other row is checked, because a key that
    expired after it was listed also has no TTL and would otherwise be exported as permanent.
    """
    page: list[ListEntry] = []
    size = 0
    async for row in rows:
        if not page and isinstance(row, KnownTtlRow):
            yield tuple.__new__(RowToExport, (row, row.ttl))  # Half the cost of the constructor.
            continue
        page.append(row)
        size += len(row.value or b"")
        if len(page) == BATCH_ROWS or size >= BATCH_BYTES:
            for current in await _current_rows(store, page):
                yield current
            page, size = [], 0
    for current in await _current_rows(store, page):
        yield current


async def _current_rows(store: ExportSource, page: Sequence[ListEntry]) -> list[RowToExport]:
    async def current(row: ListEntry, is_reread: bool = False) -> RowToExport | None:
        key = row.key
        ttl_result = await store._internals.get_ttl(key)
        if ttl_result is NO_TTL or ttl_result.version == row.version:
            return RowToExport(
                row, None if ttl_result.left_ms is None else ttl_result.left_ms / 1000
            )
        if not ttl_result.version:
            return None
        # Separate reads may never agree on a busy key. The atomic read is not the first choice,
        # because it rejects files and nodes before 0.3.0 do not support it.
        if is_reread:
            with suppress(IsAFile):
                value, version, ttl = await store.get_with_ttl(key)
                return None if value is None else RowToExport(ListEntry(key, version, value), ttl)
        value, version = await store._internals.read_row(key)
        return (
            None if value is None else await current(ListEntry(key, version, value), is_reread=True)
        )

    rereads = (current(row) for row in page if not isinstance(row, KnownTtlRow))
    with prioritized(BULK):
        checked = iter(await gather_all(rereads))
    rows = [
        RowToExport(row, row.ttl) if isinstance(row, KnownTtlRow) else next(checked) for row in page
    ]
    return [row for row in rows if row is not None]


async def export_rows(
    store: ExportSource,
    prefix: bytes,
    place: str | Path,
    format: str,
    *,
    keep_ttl: bool,
    overwrite: bool = False,
    advance: Callable[[int, int], None] = lambda rows, size: None,
    spell: OptionSyntax = as_flag,
    **read_options: Any,
) -> tuple[ExportResult, Counter[Omission]]:
    """Write the keys with a prefix to a stream, or to a file that appears only when it is complete.

    Args:
        advance: Called with the number of rows and bytes so far.
        spell: Spells the options that errors recommend.
        read_options: The read options of `Clerk.list`.

    Returns:
        The result, and the number of other rows that were left out, by reason.
    """
    writer = WRITERS[check_format(format)](spell)
    if not overwrite:
        _check_absent(place)
    selection = ExportFilter(store, keep_ttl=keep_ttl)
    count = size = skipped_files = 0
    with ExitStack() as stack:
        out = open_output(place)
        stack.callback(out.discard)
        buffer = bytearray(writer.begin())
        async for row, ttl in with_ttls(
            store, store._internals.list_for_export(prefix, **read_options)
        ):
            assert row.value is not None, "exported rows must include values"
            if ttl is not None or not is_plain(row.key, row.value):
                if is_head(row.value):
                    skipped_files += 1
                    continue
                if not await selection.admits(row, ttl):
                    continue
                if parse_head(row.value) is not None:
                    selection.omit(Omission.COLLECTIONS)
                    continue
            buffer += writer.row(row.key, row.value, ttl)
            count += 1
            if len(buffer) >= MIB:
                await asyncio.to_thread(out.write, buffer)
                size, buffer = size + len(buffer), bytearray()
                advance(count, size)
        try:
            async for _ in unlisted_siblings(store, prefix, False, **read_options):
                selection.omit(Omission.SIBLINGS)
        except Unauthenticated:
            raise
        except PermissionDenied:
            pass  # The export needs no permission beyond its prefix.
        buffer += writer.end()
        await asyncio.to_thread(out.write, buffer)
        await asyncio.to_thread(out.finish)
    result = ExportResult(count, size + len(buffer), selection.skipped_ttl, skipped_files)
    return result, selection.omitted()


def _check_absent(place: str | Path) -> None:
    if not is_stream(place) and file_checks.lexists(place):
        raise FileExistsError(errno.EEXIST, "already exists; choose another name", str(place))


def _check_text(name: str, value: object) -> None:
    if value is not None and not isinstance(value, str):
        raise InvalidArgument(f"{name} must be a str, not {type(value).__name__}")


async def export_file(
    store: ExportSource,
    path: str | os.PathLike[str],
    prefix: bytes,
    format: str | None,
    *,
    keep_ttl: bool,
    overwrite: bool,
) -> ExportResult:
    """Implement `Clerk.export_file`."""
    _check_text("format", format)
    place = Path(path)
    format = format or FORMAT_OF_SUFFIX.get(place.suffix.lower())
    if format is None:
        raise InvalidArgument(
            f"cannot tell the format from the name {quoted(place.name)}; use the extension .csv, "
            ".jsonl or .json, or pass format="
        )
    result, omitted = await export_rows(
        store, prefix, place, format, keep_ttl=keep_ttl, overwrite=overwrite, spell=as_keyword
    )
    _warn(os.fspath(path), warnings_for(omitted))
    return result


async def import_file(
    store: BulkStore, path: str | os.PathLike[str], prefix: bytes, options: ImportOptions
) -> ImportResult:
    """Implement `Clerk.import_file`."""
    for option in ("format", "encoding", "separator", "key_field", "value_field", "ttl_field"):
        _check_text(option, getattr(options, option))
    name = os.fspath(path)
    options = replace(options, spell=as_keyword)
    assumptions: list[str] = []
    with ExitStack() as stack:
        file = await asyncio.to_thread(stack.enter_context, open_rereadable(name))
        try:
            source = await asyncio.to_thread(
                _validate, file, name, prefix, options, assumptions.append
            )
            writer = await prepare_import(store, source, prefix, options)
        except MalformedFile as error:
            error.args = (f"{shown(name)}: {error}; nothing was written",)
            raise
        if isinstance(source, Source) and source.duplicates:
            assumptions.append(duplicates_warning(source))
        _warn(name, assumptions)
        importer = Importer(store, writer)
        try:
            rows = source if isinstance(source, Source) else native.read_export(file)
            await importer.write_all(rows)
        except (ShardKVError, OSError) as error:
            error.add_note(f"import incomplete: {importer.progress()}")
            raise
    _warn(name, warnings_for(writer.omitted))
    return ImportResult(importer.rows - writer.skipped_rows, importer.size)


def _validate(
    file: BinaryIO, name: str, prefix: bytes, options: ImportOptions, warn: Callable[[str], None]
) -> Source | CheckedExport:
    if native.starts_with_header(file, options):
        return check_export(file, prefix)
    return Source(file, name, prefix, options, warn)


def _warn(name: str, messages: Iterable[str]) -> None:
    for message in messages:
        warnings.warn(f"{shown(name)}: {message}", stacklevel=4)
