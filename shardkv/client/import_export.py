"""Move rows between a store and the files that `shardkv/interchange/` reads and writes.

Files are read and written in a worker thread, so that they do not block the event loop.
"""

import asyncio
import errno
import os
import re
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final, NamedTuple, TypeVar

from shardkv.client.row_import import RowImporter
from shardkv.client.txn.ttl_client import NO_TTL
from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.file_errors import IsAFile
from shardkv.interchange import native
from shardkv.interchange.redis_segments import CollectionSurvey
from shardkv.interchange.rows import (
    ExportResult,
    ImportOptions,
    ImportResult,
    MalformedFile,
    Record,
)
from shardkv.interchange.source import Source, rereadable
from shardkv.interchange.writers import FORMAT_OF_SUFFIX, WRITERS, check_format
from shardkv.limits import KEY_BYTES_MAX, MIB
from shardkv.protocol.export_pages import PermanentRow
from shardkv.protocol.files import is_head
from shardkv.protocol.lists import Listed
from shardkv.util.output_files import is_stream, writing
from shardkv.util.text import quoted, shown

if TYPE_CHECKING:
    from shardkv.client.clerk import Clerk

T = TypeVar("T")

BATCH_ROWS: Final = 512
BATCH_BYTES: Final = 8 * MIB
_KEYWORDS: Final = {
    "--header": "header=True",
    "--no-header": "header=False",
    "--no-keep-ttl": "keep_ttl=False",
    "--format": "format=",
    "--encoding": "encoding=",
    "--separator": "separator=",
    "--key-field": "key_field=",
    "--value-field": "value_field=",
}
"""The Python spelling of the command-line options that messages recommend."""
_OPTION: Final = re.compile(rf"({'|'.join(_KEYWORDS)})(?: (jsonl|utf-16-le|windows-1250))?")


class RowToExport(NamedTuple):
    listed: Listed
    ttl: float | None


class Importer:
    """Writes rows in consecutive batches, so that the last row for a key determines its value.

    Args:
        advance: Called with the number of rows in each batch that was written.
    """

    def __init__(self, store: "Clerk", advance: Callable[[int], None] = lambda _: None) -> None:
        self._store, self._advance = store, advance
        self._batch: Sequence[Record] = ()
        self.rows = self.size = 0

    async def write(self, records: Iterable[Record]) -> None:
        """Write the rows. After an error, `progress` describes the state of the store."""

        def put_latest(batch: Sequence[Record]) -> Iterable[Awaitable[object]]:
            latest = {record.key: record for record in batch}
            return [self._store.put(key, value, ttl=ttl) for _, key, value, ttl in latest.values()]

        await self._write(records, put_latest)

    async def _write(
        self,
        records: Iterable[Record],
        put: Callable[[Sequence[Record]], Iterable[Awaitable[object]]],
    ) -> None:
        rest = iter(records)
        while batch := await asyncio.to_thread(_next_batch, rest):
            self._batch = batch
            await _all(put(batch))
            self._batch = ()
            self.rows += len(batch)
            self.size += sum(len(record.value) for record in batch)
            self._advance(len(batch))

    async def write_export(self, file: BinaryIO, prefix: bytes, survey: CollectionSurvey) -> None:
        """Write the rows and files of a validated export in the checksummed format."""
        rows, importer = native.read_export(file), RowImporter(self._store, prefix, survey)
        parts: list[native.FilePart] = []

        def until_next_file() -> Iterator[Record]:
            for row in rows:
                if isinstance(row, native.FilePart):
                    parts.append(row)
                    return
                yield Record(0, row.key, row.value, native.ttl_of(row))

        def put_all(batch: Sequence[Record]) -> Iterable[Awaitable[object]]:
            return [importer.put(key, value, ttl) for _, key, value, ttl in batch]

        await self._write(until_next_file(), put_all)
        while parts:
            part = parts.pop()
            async with self._store.files.open(prefix + part.key, "wb") as out:
                await out.write(part.data)
                while out.size < part.size:
                    following = await asyncio.to_thread(next, rows)
                    assert isinstance(following, native.FilePart), "the export was validated"
                    await out.write(following.data)
            self.rows += 1
            self.size += part.size
            await self._write(until_next_file(), put_all)

    def progress(self) -> str:
        """Describe what an import that stopped early has written."""
        written = f"the first {self.rows} rows were written"
        if not self._batch:
            return written
        first, last = self._batch[0].line, self._batch[-1].line
        lines = f" (lines {first} to {last})" if first else ""
        return f"{written}, the next {len(self._batch)}{lines} may have been, and no later row was"


def _next_batch(records: Iterator[Record]) -> list[Record]:
    batch: list[Record] = []
    size = 0
    for record in records:
        batch.append(record)
        size += len(record.value)
        if len(batch) == BATCH_ROWS or size >= BATCH_BYTES:
            break
    return batch


async def with_ttls(store: "Clerk", rows: AsyncIterator[Listed]) -> AsyncIterator[RowToExport]:
    """Add the remaining TTL to listed rows, and drop the keys that have expired since.

    A `PermanentRow` needs no request. The version of any other row is checked, because a key that
    expired after it was listed also has no TTL and would otherwise be exported as permanent.
    """
    page: list[Listed] = []
    size = 0
    async for row in rows:
        page.append(row)
        size += len(row.value or b"")
        if len(page) == BATCH_ROWS or size >= BATCH_BYTES:
            for current in await _current_rows(store, page):
                yield current
            page, size = [], 0
    for current in await _current_rows(store, page):
        yield current


async def _current_rows(store: "Clerk", page: Sequence[Listed]) -> list[RowToExport]:
    async def current(row: Listed, is_reread: bool = False) -> RowToExport | None:
        key = row.key
        ttl_result = await store.get_ttl(key)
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
                return None if value is None else RowToExport(Listed(key, version, value), ttl)
        value, version = await store.row_of(key)
        return None if value is None else await current(Listed(key, version, value), is_reread=True)

    checked = iter(await _all(current(row) for row in page if not isinstance(row, PermanentRow)))
    rows = [
        RowToExport(row, None) if isinstance(row, PermanentRow) else next(checked) for row in page
    ]
    return [row for row in rows if row is not None and row.ttl != 0]


async def _all(calls: Iterable[Awaitable[T]]) -> list[T]:
    """Run calls concurrently. The first error is raised only after all of them have finished."""
    results: list[T] = []
    for outcome in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
        results.append(outcome)
    return results


async def export_rows(
    store: "Clerk",
    rows: AsyncIterator[Listed],
    place: str | Path,
    format: str,
    *,
    keep_ttl: bool,
    overwrite: bool = False,
    advance: Callable[[int, int], None] = lambda rows, size: None,
) -> ExportResult:
    """Write listed rows to a stream, or to a file that appears only when it is complete.

    Args:
        advance: Called with the number of rows and bytes so far.
    """
    writer = WRITERS[check_format(format)]()
    if not overwrite:
        _check_absent(place)
    count = size = skipped_ttl = skipped_files = 0
    with ExitStack() as stack:
        out = writing(place)
        stack.callback(out.discard)
        buffer = bytearray(writer.begin())
        async for row, ttl in with_ttls(store, rows):
            assert row.value is not None, "exported rows must include values"
            if is_head(row.value):
                skipped_files += 1
            elif ttl is not None and not keep_ttl:
                skipped_ttl += 1
            else:
                buffer += writer.row(row.key, row.value, ttl)
                count += 1
            if len(buffer) >= MIB:
                await asyncio.to_thread(out.write, buffer)
                size, buffer = size + len(buffer), bytearray()
                advance(count, size)
        buffer += writer.end()
        await asyncio.to_thread(out.write, buffer)
        await asyncio.to_thread(out.finish)
    return ExportResult(count, size + len(buffer), skipped_ttl, skipped_files)


def _check_absent(place: str | Path) -> None:
    if not is_stream(place) and os.path.lexists(place):
        raise FileExistsError(errno.EEXIST, "already exists; choose another name", str(place))


async def export_file(
    store: "Clerk",
    path: str | os.PathLike[str],
    prefix: bytes,
    format: str | None,
    *,
    keep_ttl: bool,
    overwrite: bool,
) -> ExportResult:
    """Implement `Clerk.export_file`."""
    place = Path(path)
    format = format or FORMAT_OF_SUFFIX.get(place.suffix.lower())
    if format is None:
        raise InvalidArgument(
            f"cannot tell the format from the name {quoted(place.name)}; use the extension .csv, "
            ".jsonl or .json, or pass format="
        )
    rows = store.list_for_export(prefix)
    try:
        return await export_rows(store, rows, place, format, keep_ttl=keep_ttl, overwrite=overwrite)
    except InvalidArgument as error:
        error.args = (_with_keywords(str(error)),)
        raise


async def import_file(
    store: "Clerk", path: str | os.PathLike[str], prefix: bytes, options: ImportOptions
) -> ImportResult:
    """Implement `Clerk.import_file`."""
    name, importer = os.fspath(path), Importer(store)
    assumptions: list[str] = []
    with ExitStack() as stack:
        file = await asyncio.to_thread(stack.enter_context, rereadable(name))
        try:
            source = await asyncio.to_thread(
                _validate, file, name, prefix, options, assumptions.append
            )
        except MalformedFile as error:
            error.args = (f"{shown(name)}: {_with_keywords(str(error))}; nothing was written",)
            raise
        for assumption in assumptions:
            warnings.warn(f"{shown(name)}: {_with_keywords(assumption)}", stacklevel=3)
        try:
            if isinstance(source, Source):
                await importer.write(source)
            else:
                await importer.write_export(file, prefix, source)
        except (ShardKVError, OSError) as error:
            error.add_note(f"import incomplete: {importer.progress()}")
            raise
    return ImportResult(importer.rows, importer.size)


def _validate(
    file: BinaryIO, name: str, prefix: bytes, options: ImportOptions, warn: Callable[[str], None]
) -> Source | CollectionSurvey:
    """Check a whole file, and return its rows.

    For the checksummed format, return a survey of its Redis collections instead.
    """
    if not native.starts_with_header(file, options):
        return Source(file, name, prefix, options, warn)
    survey = CollectionSurvey()
    try:
        for row in native.read_export(file):
            if len(native.prefixed(prefix, row.key)) > KEY_BYTES_MAX:
                raise MalformedFile(f"with the prefix, key {quoted(row.key)} is too long")
            if not isinstance(row, native.FilePart):
                survey.add(row.key, row.value)
    except native.BadExport as error:
        raise MalformedFile(str(error)) from None
    return survey


def _with_keywords(message: str) -> str:
    return _OPTION.sub(lambda m: _KEYWORDS[m[1]] + (f'"{m[2]}"' if m[2] else ""), message)
