"""Writes the rows of a file, so that each large Redis collection appears whole or not at all.

**Invariant: an imported head has all of its segments, and shares none with another collection.**
The exported collection may still exist, under any name, and its writers delete segments. The import
therefore never overwrites a segment or a home. It gives each head a new home, and follows the
protocol of `shardkv/redis/segment_staging.py`: it creates the home, writes the segments, and
commits the head only if the garbage collector has not touched the home in the meantime. The commit
waits for the last segment, because a file may have its rows in any order.

An export of release 0.3.0 may have a head without its segments. In the checksummed format, a
segment that the file lacks is therefore copied from the store if it still exists there. Segments
are immutable, so the copy is what the export would have contained.

Every write states its TTL, so a replaced key never passes its own on.

**Invariant: with `if_absent`, no existing key changes.** The write that makes a value, a file or a
collection visible is conditional on the key's absence. Earlier checks only save work. A sibling
has the same condition, or it could reopen a resolved conflict. All siblings are therefore put
first, so an interrupted import never leaves a key without them.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final, Protocol

from shardkv.client.bulk import PutRow
from shardkv.client.engine.group_calls import gather_all
from shardkv.client.engine.inner_forms import InnerForm, allow_collection
from shardkv.client.stores import KeyStore
from shardkv.common.transactions import Version
from shardkv.common.types import KeyVersion, Put
from shardkv.errors import (
    CheckFailed,
    FileExists,
    ShardKVError,
    Unavailable,
    UniqueViolation,
    VersionMismatch,
)
from shardkv.protocol.hinted_handoff import original_of
from shardkv.protocol.internal_keys import form_of
from shardkv.protocol.redis_collections import (
    CollectionSurvey,
    Head,
    home_of_key,
    parse_head,
    parse_segment,
)
from shardkv.protocol.redis_segments import new_home, segment_key
from shardkv.recipes.files import Files
from shardkv.transfer.deferred_puts import DeferredPuts
from shardkv.transfer.formats.native import FilePart, add_prefix
from shardkv.transfer.formats.omissions import Omission, is_internal, is_plain
from shardkv.transfer.formats.rows import Record
from shardkv.transfer.row_export import collection_home
from shardkv.util.text import quoted

SINGLE_PUTS_MAX: Final = 128
"""Maximum number of rows in flight that need a write of their own."""
INCOMPLETE: Final = (
    "the file lacks the contents of a large Redis collection; export it again in the default "
    "format of `shardkv export`"
)


class ImportStore(KeyStore, Protocol):
    async def _put_each(self, rows: Iterable[PutRow]) -> Sequence[KeyVersion | ShardKVError]: ...
    async def expire(self, key: bytes, ttl: float) -> bool: ...


class RowImporter:
    """Writes the rows of one file. Call `prepare` first.

    Args:
        prefix: The prefix to add to every key.
        survey: The collections in the file.
        keeps_segments: Whether to restore segments that have no head in the file, where they are
            absent from the store. By default they are skipped.
        if_absent: Whether to skip the keys that exist.

    Attributes:
        omitted: The number of rows that were not written, by reason.
        skipped_rows: Their total, plus the internal rows that were not written.
        incomplete: The collections that were left out because segments are missing. The caller
            must report them as an error.
        deferred: The rows that a unique index has rejected so far. The caller writes them last.
    """

    def __init__(
        self,
        store: ImportStore,
        prefix: bytes,
        survey: CollectionSurvey,
        keeps_segments: bool = False,
        *,
        if_absent: bool = False,
    ) -> None:
        self._store = store
        self._prefix = prefix
        self._survey = survey
        self._keeps_segments = keeps_segments
        self._if_absent = if_absent
        self._existing: set[bytes] = set()
        """The collections that are skipped because they exist, by their key in the file."""
        self._collections: dict[bytes, dict[tuple[bytes, Head], _NewCollection]] = {}
        """The collections to restore, by their home in the file and then by their row."""
        self._siblings: dict[bytes, bool] = {}  # whether each was written in the first pass
        self.omitted: Counter[Omission] = Counter()
        self.skipped_rows = 0
        self.incomplete: list[bytes] = []
        self.deferred = DeferredPuts(store)

    async def prepare(self, *, reads_store: bool) -> None:
        """Find the collections that can be restored. Nothing is written.

        Args:
            reads_store: Whether segments that the file lacks may come from the store.
        """
        borrowed: set[bytes] = set()
        for key, head in self._survey.heads:
            if (
                self._if_absent
                and (await self._store._internals.read_row(self._prefix + key)).version
            ):
                self._existing.add(key)
                self._collections.setdefault(head.home, {})
                continue
            while reads_store and await self._survey_stored_segments(head, borrowed):
                pass  # A branch that was found may refer to further segments.
            if self._survey.missing(head):
                self.incomplete.append(key)
                continue
            needed = self._survey.needed(head)
            in_store = {number for number in needed if segment_key(head.home, number) in borrowed}
            collection = _NewCollection(
                self._store, self._prefix + key, head, needed, in_store, self._if_absent
            )
            self._collections.setdefault(head.home, {})[key, head] = collection

    async def _survey_stored_segments(self, head: Head, borrowed: set[bytes]) -> bool:
        """Survey the missing segments in the store. Return whether some were, and all exist."""
        missing = self._survey.missing(head)
        for name in sorted(segment_key(head.home, number) for number in missing):
            value, _ = await self._store._internals.read_row(name)
            if value is None or parse_segment(name, value) is None:
                return False
            self._survey.add(name, value)
            borrowed.add(name)
        return bool(missing)

    async def put_all(self, records: Iterable[Record]) -> list[Record]:
        """Import rows with distinct keys concurrently, and return those that were omitted.

        Raises:
            Unavailable: Segments were deleted during the import. Their collection is unchanged.
            ShardKVError: A write failed.
        """
        prefix = self._prefix
        plain = []
        others = []
        omitted = list[Record]()
        for record in records:
            _, key, value, ttl = record
            self.deferred.discard(prefix + key)
            if self._if_absent or not is_plain(key, value) or (prefix and form_of(prefix + key)):
                others.append(record)
            else:
                plain.append((prefix + key, value, ttl))

        async def put_plain() -> None:
            for row, outcome in zip(plain, await self._store._put_each(plain), strict=True):
                if isinstance(outcome, UniqueViolation):
                    self.deferred.add(outcome, *row[1:])
                elif isinstance(outcome, ShardKVError):
                    raise outcome

        async def put_others(rows: Iterator[Record]) -> None:
            omitted.extend([row for row in rows if not await self._put(*row[1:])])

        shared = [iter(others)] * min(len(others), SINGLE_PUTS_MAX)
        await gather_all([put_plain(), *map(put_others, shared)])
        return omitted

    async def _put(self, key: bytes, value: bytes, ttl: float | None) -> bool:
        """Import any row, and return False if it was omitted."""
        value = allow_collection(value)
        segment = parse_segment(key, value)
        collections = self._collections.get(key if segment is None else segment[0])
        if collections is not None:
            if not collections:
                return self._omit(None)
            if segment is not None:  # Each collection creates a home of its own.
                for collection in collections.values():
                    if not await collection.add_segment(segment[1], value):
                        self._omit(Omission.EXISTING)
        elif segment is not None or self._survey.is_home(key):
            if not self._keeps_segments:
                return self._omit(None)
            with suppress(VersionMismatch):  # An existing row may belong to a live collection.
                await self._store.put(key, value, if_version=0)
        elif (head := parse_head(value)) is not None:
            if key in self._existing:
                return self._omit(Omission.EXISTING)
            if (found := self._collections.get(head.home, {}).get((key, head))) is None:
                return self._omit(None)  # It is in `incomplete`.
            if not await found.add_head(ttl):
                return self._omit(Omission.EXISTING)
        else:
            return await self._put_value(add_prefix(self._prefix, key), value, ttl)
        return True

    async def _put_value(self, key: bytes, value: bytes, ttl: float | None) -> bool:
        if is_internal(key, value, ttl):
            return self._omit(None)
        if home_of_key(key) is not None:  # Without its segments, a home looks like any other row.
            stored, _ = await self._store._internals.read_row(key)
            if stored is not None and await collection_home(self._store, key, stored):
                return self._omit(None)
        if not self._if_absent:
            await self._store.put(key, value, ttl=ttl)
            return True
        if key in self._siblings:
            return self._siblings[key]
        try:
            if (original := original_of(key)) is None:
                await self._store.put(key, value, ttl=ttl, if_version=0)
            else:
                self._siblings[key] = False
                await self._store.txn([Version(original, 0)], [Put(key, value, 0, ttl)])
                self._siblings[key] = True
        except CheckFailed:
            return self._omit(Omission.SIBLINGS_OF_EXISTING)
        except VersionMismatch:
            return self._omit(Omission.EXISTING)
        return True

    async def put_file(
        self, files: Files, part: FilePart, next_row: Callable[[], Awaitable[object]]
    ) -> bool:
        """Import the stored file that starts with `part`, and return False if it was omitted.

        Args:
            next_row: Returns the export's next row. All parts of the file are consumed.
        """

        async def advance() -> bool:
            nonlocal part
            if part.at + len(part.data) == part.size:
                return False
            following = await next_row()
            assert isinstance(following, FilePart), "the export was validated"
            part = following
            return True

        try:
            async with files.open(
                self._prefix + part.key, "xb" if self._if_absent else "wb"
            ) as out:
                await out.write(part.data)
                while await advance():
                    await out.write(part.data)
        except FileExists:
            while await advance():
                pass
            return self._omit(Omission.EXISTING)
        if part.ttl is not None:
            await self._store.expire(self._prefix + part.key, part.ttl)
        return True

    def _omit(self, why: Omission | None) -> bool:
        """Count a row that is left out. An internal row has no reason that concerns the user."""
        self.skipped_rows += 1
        if why is not None:
            self.omitted[why] += 1
        return False


class _NewCollection:
    """One collection that is being restored. Whichever row completes it commits the head.

    The methods return False if that commit found that the key exists, and `if_absent` is set.

    Args:
        needed: The numbers of all of its segments.
        in_store: Those of them that must be copied from the store.
    """

    def __init__(
        self,
        store: KeyStore,
        key: bytes,
        head: Head,
        needed: set[int],
        in_store: set[int],
        if_absent: bool,
    ) -> None:
        self._if_version = KeyVersion(0) if if_absent else None
        self._store = store
        self._key = key
        self._head = head
        self._in_store = in_store
        self._home = new_home(key, store._internals.rng)
        self._home_version: int | None = None
        self._creating = asyncio.Lock()
        self._unstarted = needed
        self._pending = len(needed) + 1
        """The unwritten segments and the head's own row. A failed write keeps this above zero."""
        self._has_head = False
        self._ttl: float | None = None

    async def add_segment(self, number: int, value: bytes) -> bool:
        """Write a segment, unless it is stale or repeated."""
        if number not in self._unstarted:
            return True
        self._unstarted.remove(number)
        async with self._creating:
            if self._home_version is None:  # It names no key until the head is committed.
                self._home_version = await self._store.put(self._home, b"")
        await self._store.put(segment_key(self._home, number), allow_collection(value))
        return await self._finish_step()

    async def add_head(self, ttl: float | None) -> bool:
        if self._has_head:
            return True
        self._has_head, self._ttl = True, ttl
        for number in sorted(self._in_store):
            value, _ = await self._store._internals.read_row(segment_key(self._head.home, number))
            if value is None:
                raise self._segments_deleted("another client")
            await self.add_segment(number, value)
        return await self._finish_step()

    async def _finish_step(self) -> bool:
        self._pending -= 1
        if self._pending:
            return True
        key, home = self._key, self._home
        head = Put(key, InnerForm(self._head.encode(key, home)), self._if_version, self._ttl)
        try:
            await self._store.txn((), [Put(home, allow_collection(key), self._home_version), head])
        except VersionMismatch:
            # A gateway that creates the key also collects this home, so check the key first.
            read_row = self._store._internals.read_row
            if self._if_version is not None and (
                (await read_row(key)).version
                or (await read_row(home)).version == self._home_version
            ):
                return False  # The gateways collect the segments, as after an interrupted import.
            raise self._segments_deleted("garbage collection") from None
        return True

    def _segments_deleted(self, by: str) -> Unavailable:
        return Unavailable(
            f"{by} deleted segments of the Redis collection {quoted(self._key)} while they were "
            "being imported"
        )
