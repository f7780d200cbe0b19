"""Completes the listed rows of an export with the contents of their files and collections.

**Invariant: an exported file or collection is whole.** The keys of chunks and segments do not start
with their owner's key, and writers replace them while an export runs. A listed one is therefore
never exported. The export reads those that a head refers to, and starts again if one is gone.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

from labrpc.calls import BULK
from shardkv.client.engine.group_calls import gather_all
from shardkv.client.engine.priority import prioritized
from shardkv.client.internals import HasInternals
from shardkv.client.stores import ClassifierInternals, ExportSource
from shardkv.common.limits import KIB, MIB
from shardkv.errors import InvalidArgument, NoSuchFile, NotAFile, Unavailable
from shardkv.protocol.files import is_head
from shardkv.protocol.lists import KnownTtlRow, ListEntry
from shardkv.protocol.redis_collections import (
    CollectionSurvey,
    home_of_key,
    parse_head,
    parse_segment,
)
from shardkv.protocol.redis_segments import segment_key
from shardkv.recipes.files import Files
from shardkv.transfer.formats.native import FilePart
from shardkv.transfer.formats.omissions import is_internal
from shardkv.transfer.formats.rows import OptionSyntax
from shardkv.util.text import quoted

ATTEMPTS: Final = 100
"""How often a key is read again because writers have replaced it or some of its segments."""
SEGMENTS_AT_ONCE: Final = 32
PART_BYTES: Final = 512 * KIB
PAGE_ROWS: Final = 1_024
PAGE_BYTES: Final = 8 * MIB


class FileSource(ExportSource, Protocol):
    """An `ExportSource` that also has stored files."""

    @property
    def files(self) -> Files: ...


class RowToExport(NamedTuple):
    listed: ListEntry
    ttl: float | None


class RowExporter:
    """Selects and completes the rows of one export.

    Args:
        keep_ttl: Whether to export keys that have a TTL.
        values_only: Whether to leave out files and large collections.

    Attributes:
        skipped_ttl: The number of keys that `keep_ttl` has left out.
        skipped_files: The number of keys that `values_only` has left out.
    """

    def __init__(
        self, store: FileSource, spell: OptionSyntax, *, keep_ttl: bool, values_only: bool
    ) -> None:
        self._store = store
        self._spell = spell
        self._keep_ttl = keep_ttl
        self._values_only = values_only
        self._homes: set[bytes] = set()
        self.skipped_ttl = self.skipped_files = 0

    async def complete(
        self, row: ListEntry, ttl: float | None
    ) -> AsyncIterator[RowToExport | FilePart]:
        """Yield what to export in place of a listed row. It may be newer than that row.

        A collection's head follows all of its segments and its home.

        Raises:
            InvalidArgument: The row is the head of a damaged collection.
            Unavailable: The key changed faster than it could be read.
        """
        key, store, survey = row.key, self._store, CollectionSurvey()
        if key in self._homes or await collection_home(store, key, row.value or b""):
            return
        for _ in range(ATTEMPTS):
            value = row.value or b""
            if (head := parse_head(value)) is not None:
                self._homes.add(head.home)
            if ttl == 0 or is_internal(key, value, ttl):  # A key that is due has expired.
                return
            if not self._admits(ttl, has_parts=head is not None or is_head(value)):
                return
            if is_head(value):
                with suppress(NoSuchFile, NotAFile):
                    async for part in self._file_parts(row, ttl):
                        yield part
                    return
            elif head is None:
                yield RowToExport(row, ttl)
                return
            elif head.encode(key, head.home) == value:  # It was not copied from another key.
                survey.add(key, value)
                while missing := sorted(survey.missing(head)):
                    names = [segment_key(head.home, each) for each in missing]
                    async for segment in self._segments(names):
                        survey.add(segment.key, segment.value or b"")
                        yield RowToExport(segment, None)
                    if survey.missing(head).intersection(missing):
                        break
                else:
                    yield RowToExport(ListEntry(head.home, row.version, key), None)
                    yield RowToExport(row, ttl)
                    return
            if (current := await _read_again(store, key)) is None:
                return
            if current.listed.version == row.version:
                raise InvalidArgument(
                    f"{quoted(key)} is a large Redis collection whose segments are missing; delete "
                    f"it, or export only plain values with {self._spell('values_only', True)}"
                )
            row, ttl = current
        raise Unavailable(
            f"could not export {quoted(key)} because it kept changing; pause its writers, or use "
            "`shardkv backup`"
        )

    def _admits(self, ttl: float | None, has_parts: bool) -> bool:
        if has_parts and self._values_only:
            self.skipped_files += 1
        elif ttl is not None and not self._keep_ttl:
            self.skipped_ttl += 1
        else:
            return True
        return False

    async def _segments(self, names: Sequence[bytes]) -> AsyncIterator[ListEntry]:
        """Yield those of the segments that still exist."""
        for at in range(0, len(names), SEGMENTS_AT_ONCE):
            some = names[at : at + SEGMENTS_AT_ONCE]
            rows = await gather_all(map(self._store._internals.read_row, some))
            for name, (data, version) in zip(some, rows, strict=True):
                if data is not None and parse_segment(name, data):
                    yield ListEntry(name, version, data)

    async def _file_parts(self, row: ListEntry, ttl: float | None) -> AsyncIterator[FilePart]:
        """Yield the content of the listed file. Raise `NoSuchFile` if it has been replaced."""
        async with self._store.files.open(row.key) as source:
            if source.info.version != row.version:  # The TTL belongs to the listed version.
                raise NoSuchFile(row.key)
            for at in range(0, source.size or 1, PART_BYTES):
                yield FilePart(row.key, source.size, await source.read(PART_BYTES), at, ttl)


async def collection_home(
    store: HasInternals[ClassifierInternals], key: bytes, value: bytes
) -> bytes | None:
    """Return the home if a stored row is a segment or a home, rather than only named like one."""
    home = home_of_key(key)
    return home if home is not None and await store._internals.is_internal(key, value) else None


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
        if len(page) == PAGE_ROWS or size >= PAGE_BYTES:
            for current in await _current_rows(store, page):
                yield current
            page, size = [], 0
    for current in await _current_rows(store, page):
        yield current


async def _current_rows(store: ExportSource, page: Sequence[ListEntry]) -> list[RowToExport]:
    rereads = (_with_ttl(store, row) for row in page if not isinstance(row, KnownTtlRow))
    with prioritized(BULK):
        checked = iter(await gather_all(rereads))
    rows = [
        RowToExport(row, row.ttl) if isinstance(row, KnownTtlRow) else next(checked) for row in page
    ]
    return [row for row in rows if row is not None]


async def _with_ttl(store: ExportSource, row: ListEntry) -> RowToExport | None:
    ttl_result = await store._internals.get_ttl(row.key)
    if ttl_result.version == row.version:
        return RowToExport(row, None if ttl_result.left_ms is None else ttl_result.left_ms / 1000)
    return await _read_again(store, row.key)


async def _read_again(store: ExportSource, key: bytes) -> RowToExport | None:
    value, version, ttl = await store._internals.read_with_ttl(key)
    return None if value is None else RowToExport(ListEntry(key, version, value), ttl)
