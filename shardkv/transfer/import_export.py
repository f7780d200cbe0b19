"""Move rows between a store and the files that `shardkv/transfer/formats/` reads and writes.

Files are read and written in a worker thread, so that they do not block the event loop.
"""

import asyncio
import os
import tempfile
import warnings
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final, Protocol

from labrpc.calls import BULK
from shardkv.client.engine.priority import prioritized
from shardkv.client.export_listing import indexes_for_export, siblings_for_export
from shardkv.client.internals import ClientInternals
from shardkv.common.limits import MIB
from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.protocol.hinted_handoff import original_of
from shardkv.protocol.index_advice import describe_keys
from shardkv.protocol.redis_collections import CollectionSurvey
from shardkv.recipes.files import Files
from shardkv.records.indexes.builds import PrefixIndexes
from shardkv.records.schema import Schema
from shardkv.transfer.formats.native import FilePart, add_prefix
from shardkv.transfer.formats.omissions import Omission, is_plain, warnings_for
from shardkv.transfer.formats.rows import (
    WHOLE_RECORD,
    ExportResult,
    ImportOptions,
    ImportResult,
    MalformedFile,
    OptionSyntax,
    Record,
    as_flag,
    as_keyword,
)
from shardkv.transfer.formats.source import Source, open_rereadable
from shardkv.transfer.formats.writers import FORMAT_OF_SUFFIX, WRITERS, check_format
from shardkv.transfer.import_pacing import ImportPacer
from shardkv.transfer.record_import import stage_records, staged_records
from shardkv.transfer.row_export import FileSource, RowExporter, with_ttls
from shardkv.transfer.row_import import INCOMPLETE, ImportStore, RowImporter
from shardkv.util.output_files import NewFile, Output, is_stream, open_output
from shardkv.util.text import quoted, shown, shown_path

BATCH_ROWS: Final = 1_024
BATCH_BYTES: Final = 8 * MIB
_VIEW_OPTIONS: Final = ("format", "encoding", "separator", "quotes", "skip_lines", "keep_last")


class BulkStore(ImportStore, Protocol):
    """The members of `AsyncStore` that an import needs."""

    @property
    def _internals(self) -> ClientInternals: ...
    @property
    def files(self) -> Files: ...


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

    async def write_all(self, rows: Iterable[Record | FilePart]) -> None:
        """Write a validated file. After an error, `progress` describes the state of the store."""
        await self.write(rows)
        with prioritized(BULK):
            await self._writer.deferred.write()

    async def write(self, rows: Iterable[Record | FilePart]) -> None:
        """Write some rows and files, except the rows that the writer defers."""
        rest = iter(rows)
        batch, part = await asyncio.to_thread(_next_batch, rest)
        while batch or part is not None:
            with prioritized(BULK):
                if part is None:
                    batch, part = await self._write_and_read_ahead(batch, rest)
                    continue
                if batch:
                    await self._write_batch(batch)
                await self._write_file(part, rest)
            batch, part = await asyncio.to_thread(_next_batch, rest)

    async def _write_and_read_ahead(
        self, batch: Sequence[Record], rest: Iterator[Record | FilePart]
    ) -> tuple[list[Record], FilePart | None]:
        """Write a batch, and return the next one, which is parsed while the store works."""
        reading = asyncio.ensure_future(asyncio.to_thread(_next_batch, rest))
        try:
            await self._write_batch(batch)
        except BaseException:
            # The caller closes the file next, so the thread must have left it.
            await asyncio.gather(reading, return_exceptions=True)
            raise
        return await reading

    async def _write_batch(self, batch: Sequence[Record]) -> None:
        await asyncio.sleep(self._pause)
        clock = asyncio.get_running_loop().time
        self._batch, started = batch, clock()
        omitted = await self._writer.put_all({record.key: record for record in batch}.values())
        self._batch, size = (), sum([len(record.value) for record in batch])
        self._pause = self._pacer.pause_after(clock() - started, len(batch), size)
        self.rows += len(batch)
        self.size += size - sum([len(record.value) for record in omitted])
        self._advance(len(batch))

    async def _write_file(self, first: FilePart, rest: Iterator[object]) -> None:
        files = self._store.files
        if await self._writer.put_file(files, first, lambda: asyncio.to_thread(next, rest)):
            self.size += first.size
        self.rows += 1
        self._advance(1)

    def progress(self) -> str:
        """Describe what an import that stopped early has written."""
        written = f"the first {self.rows} rows were written{self._writer.deferred.describe()}"
        if not self._batch:
            return written
        first, last = self._batch[0].line, self._batch[-1].line
        return (
            f"{written}, the next {len(self._batch)} (lines {first} to {last}) may have been, and "
            "no later row was"
        )


async def prepare_import(
    store: BulkStore, source: Source, prefix: bytes, options: ImportOptions
) -> RowImporter:
    """Return the writer for the rows of a validated file, after writing what must precede them.

    The indexes come first, so that no imported record is ever without its unique constraints. With
    `if_absent`, the siblings follow.
    """
    writer = RowImporter(
        store, prefix, source.survey, source.keeps_segments, if_absent=options.if_absent
    )
    await writer.prepare(reads_store=source.is_export)
    writer.omitted += Counter({Omission.EMPTY_KEYS: source.empty_keys})
    for index in source.indexes:
        await PrefixIndexes(store._internals, prefix + index.prefix).create_like(index)
    if options.if_absent:
        rows = (row for row in source if isinstance(row, Record))
        siblings = (row for row in rows if original_of(add_prefix(prefix, row.key)))
        await Importer(store, writer).write(siblings)
    return writer


def _next_batch(rows: Iterator[Record | FilePart]) -> tuple[list[Record], FilePart | None]:
    """Return the next records, and the first part of a file if one ends the batch."""
    batch: list[Record] = []
    size = 0
    for row in rows:
        if isinstance(row, FilePart):
            return batch, row
        batch.append(row)
        size += len(row.value)
        if len(batch) == BATCH_ROWS or size >= BATCH_BYTES:
            break
    return batch, None


async def export_rows(
    store: FileSource,
    prefix: bytes,
    out: Output,
    format: str,
    *,
    keep_ttl: bool = True,
    values_only: bool = False,
    advance: Callable[[int, int], None] = lambda rows, size: None,
    spell: OptionSyntax = as_flag,
    **read_options: Any,
) -> ExportResult:
    """Export a prefix, for every interface and format. Finish `out`, or discard it on an error.

    Args:
        advance: Called with the number of rows and bytes so far.
        spell: Spells the options that errors recommend.
        read_options: The read options of `AsyncStore.list`.
    """
    exporter = RowExporter(store, spell, keep_ttl=keep_ttl, values_only=values_only)
    count = size = 0
    buffer = bytearray()

    async def flush() -> None:
        nonlocal size, buffer
        await asyncio.to_thread(out.write, buffer)
        size, buffer = size + len(buffer), bytearray()
        advance(count, size)

    with ExitStack() as stack:
        stack.callback(out.discard)
        writer = WRITERS[format](spell)
        indexes = [] if values_only else await indexes_for_export(store, prefix, **read_options)
        buffer += writer.begin(prefix, indexes)
        keys = store._internals.list_for_export(prefix, **read_options)
        for listing in (keys, siblings_for_export(store, prefix, **read_options)):
            async for row, ttl in with_ttls(store, listing):
                assert row.value is not None, "exported rows must include values"
                if ttl is None and is_plain(row.key, row.value) and len(buffer) < MIB:
                    buffer += writer.row(row.key, row.value, None, row.version)
                    count += 1
                    continue
                async for each in exporter.complete(row, ttl):
                    if isinstance(each, FilePart):
                        buffer += writer.file_part(each)
                        count += not each.at
                    else:
                        key, version, value = each.listed
                        buffer += writer.row(key, value or b"", each.ttl, version)
                        count += 1
                    if len(buffer) >= MIB:
                        await flush()
        buffer += writer.end(count)
        await flush()
        await asyncio.to_thread(out.finish)
    return ExportResult(count, size, exporter.skipped_ttl, exporter.skipped_files)


def open_export(place: str | Path, *, overwrite: bool = False) -> Output:
    """Open a stream, or a private file that appears only when it is complete."""
    return open_output(place, mode=0o600) if overwrite or is_stream(place) else NewFile(Path(place))


def _check_text(name: str, value: object) -> None:
    if value is not None and not isinstance(value, str):
        raise InvalidArgument(f"{name} must be a str, not {type(value).__name__}")


async def export_file(
    store: FileSource,
    path: str | os.PathLike[str],
    prefix: bytes,
    format: str | None,
    *,
    keep_ttl: bool,
    overwrite: bool,
    values_only: bool = False,
) -> ExportResult:
    """Implement `AsyncStore.export_file`."""
    _check_text("format", format)
    place = Path(path)
    format = format or FORMAT_OF_SUFFIX.get(place.suffix.lower())
    if format is None:
        raise InvalidArgument(
            f"cannot tell the format from the name {quoted(place.name)}; use the extension "
            ".shardkv, .csv, .jsonl or .json, or pass format="
        )
    kind, out = check_format(format), open_export(place, overwrite=overwrite)
    return await export_rows(
        store, prefix, out, kind, keep_ttl=keep_ttl, values_only=values_only, spell=as_keyword
    )


@asynccontextmanager
async def _validated[T](
    path: str | os.PathLike[str], options: ImportOptions, validate: Callable[[BinaryIO], T]
) -> AsyncIterator[T]:
    """Open a file, and yield what `validate` returns for it in a worker thread."""
    for option in ("format", "encoding", "separator", "key_field", "value_field", "ttl_field"):
        _check_text(option, getattr(options, option))
    if (lines := options.skip_lines) is not None and (type(lines) is not int or lines < 0):
        raise InvalidArgument(f"skip_lines must be a number of lines, not {lines!r:.40}")
    name = os.fspath(path)
    with ExitStack() as stack:
        file = await asyncio.to_thread(stack.enter_context, open_rereadable(name))
        try:
            result = await asyncio.to_thread(validate, file)
        except MalformedFile as error:
            error.args = (f"{shown_path(name)}: {error}; nothing was written",)
            raise
        yield result


async def _write_or_report(importer: Importer, rows: Iterable[Record | FilePart]) -> None:
    try:
        await importer.write_all(rows)
    except (ShardKVError, OSError) as error:
        error.add_note(f"import incomplete: {importer.progress()}")
        raise


async def import_file(
    store: BulkStore, path: str | os.PathLike[str], prefix: bytes, options: ImportOptions
) -> ImportResult:
    """Implement `AsyncStore.import_file`."""
    name, options = os.fspath(path), replace(options, spell=as_keyword)
    async with _validated(path, options, lambda file: Source(file, name, prefix, options)) as rows:
        writer = await prepare_import(store, rows, prefix, options)
        await _write_or_report(importer := Importer(store, writer), rows)
    for message in warnings_for(writer.omitted):
        warnings.warn(f"{shown(name)}: {message}", stacklevel=3)
    if writer.incomplete:
        keys = describe_keys(writer.incomplete)
        raise InvalidArgument(f"{shown(name)}: imported all but {keys}: {INCOMPLETE}")
    return ImportResult(importer.rows - writer.skipped_rows, importer.size)


async def import_records(
    store: BulkStore,
    path: str | os.PathLike[str],
    schema: Schema[Any],
    key: str,
    ignore: Iterable[str],
    progress: Callable[[int], object] | None,
    layout: dict[str, Any],
) -> int:
    """Implement `View.import_file`."""
    if unknown := layout.keys() - _VIEW_OPTIONS:
        raise TypeError(f"import_file() got an unexpected keyword argument {min(unknown)!r}")
    if not (isinstance(key, str) and key):
        raise InvalidArgument(f"key must name a column or field, not {key!r:.40}")
    options = ImportOptions(key_field=key, value_field=WHOLE_RECORD, spell=_for_view, **layout)
    ignored = {ignore} if isinstance(ignore, str) else set(ignore)

    def advance(_: int) -> None:
        if progress is not None:
            progress(importer.rows)

    importer = Importer(store, RowImporter(store, b"", CollectionSurvey()), advance)
    with tempfile.TemporaryFile() as staged:
        stage = partial(stage_records, os.fspath(path), options, schema, ignored, staged)
        async with _validated(path, options, stage):
            await _write_or_report(importer, staged_records(staged, schema.ttl(...)))
    return importer.rows


def _for_view(name: str, value: int | str) -> str:
    return as_keyword(name.removesuffix("_field"), value)
