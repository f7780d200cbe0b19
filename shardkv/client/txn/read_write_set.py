"""The reads and buffered writes of a transaction function. This module performs no I/O.

A nested function has a `ReadWriteSet` of its own, which is a savepoint. It sees its parent's
writes, and its own reach the parent only if it returns. Reads of the store belong to the whole
attempt, so the commit validates those of a nested function that failed too.

Nested functions of concurrent tasks are serializable in the same way as transactions: one whose
parent has changed what it read is not merged, and runs again.
"""

from collections.abc import Iterator, Sequence
from itertools import count
from typing import Any, Final

from shardkv.client.engine.read_session import ReadSession
from shardkv.client.scope import Fence
from shardkv.client.txn.ranges import ListedRanges, RangeListing, RangeRead
from shardkv.client.write_plan import Shape, WriteRequest
from shardkv.common.types import KeyVersion, Row
from shardkv.errors import InvalidArgument
from shardkv.protocol.commands import KEEP_TTL_MS, BatchWrite, Check, CheckKind, Op
from shardkv.protocol.consistency import ALL
from shardkv.protocol.lists import ListEntry

FINISHED: Final = (
    "this transaction has finished; use `t` only inside the transaction function, wait there for "
    "the tasks and threads that it starts, or start them in a `with shardkv.outside():` block"
)
_DELETED: Final = Row(None, KeyVersion(0))
next_moment: Final = count().__next__
"""Returns increasing numbers, which tell whether an iterator is older than an attempt."""


class Attempt:
    """What one run of a transaction function has read from the store, and what its commit needs.

    Args:
        versions: Yields the provisional versions of buffered writes.

    Attributes:
        rows: The rows as they were read, which the commit checks.
        is_rerun: Whether an earlier attempt has failed, so that nothing cached should be relied on.
        refusal: The error of a call that could not join, and whose caller may never see it.
    """

    def __init__(self, versions: Iterator[int], *, is_rerun: bool = False) -> None:
        self.began = next_moment()
        self.versions = versions
        self.is_rerun = is_rerun
        self.rows: dict[bytes, Row] = {}
        self.refusal: InvalidArgument | None = None
        self._ranges = ListedRanges()
        self._listed: dict[bytes, Row] = {}  # Their rows, which need no check of their own.
        self._fences: dict[Fence, None] = {}
        self._session: ReadSession | None = None
        self._consistency: str | None = None

    def lookup(self, key: bytes) -> Row | None:
        """Return the key as it was first read, or None if it must be read."""
        return self.rows.get(key) or self._listed.get(key)

    def end_listing(self, listing: RangeListing, ticket: int) -> list[ListEntry]:
        """Record the check that covers a listing, and return its rows."""
        entries, read = listing.finish()
        self._ranges.add(read._replace(ticket=ticket), listing.stored)
        for key, version, value in entries:
            if version:
                self.add_listed(key, Row(value, version))
        return entries

    def add_listed(self, key: bytes, row: Row) -> None:
        """Remember a row that a range check covers."""
        self._listed.setdefault(key, row)

    @property
    def ranges(self) -> Sequence[RangeRead]:
        """The ranges that were listed, each with the keys and versions that it held."""
        return self._ranges.reads

    def add_session(self, session: ReadSession | None) -> None:
        """Have the commit update the session of a joined call."""
        if session is not None:
            if self._session not in (None, session):
                raise InvalidArgument("all calls in a transaction must use the same session")
            self._session = session

    def add_options(self, request: WriteRequest) -> None:
        """Have the commit honor the session, the locks and the consistency of a joined write."""
        self.add_session(request.session)
        self._fences.update(dict.fromkeys(request.fences))
        if request.consistency == ALL:
            self._consistency = ALL

    def commit_request(
        self, writes: Sequence[BatchWrite], failure: Exception | None
    ) -> WriteRequest | None:
        """Return the request that validates the reads and applies the writes, if one is needed.

        The writes of a function that raised are dropped. A single read is consistent by itself.
        """
        checks = [Check(CheckKind.VERSION, key, row.version) for key, row in self.rows.items()]
        reads = WriteRequest(Shape.TRANSACTION, (), (*checks, *self.ranges), session=self._session)
        if failure is None and (writes or self._fences):
            return reads._replace(
                writes=tuple(writes), consistency=self._consistency, fences=tuple(self._fences)
            )
        return reads if self.ranges or len(checks) > (1 if self._session is None else 0) else None


class ReadWriteSet:
    """The store as one transaction function, or one nested function, sees it.

    Attributes:
        writers: The asyncio tasks that have written to it.
    """

    def __init__(self, attempt: Attempt, parent: "ReadWriteSet | None" = None) -> None:
        self.attempt = attempt
        self.writers: dict[Any, None] = {}
        self._parent = parent
        self._written: dict[bytes, tuple[BatchWrite, Row]] = {}
        self._write_count = 0
        self._seen: dict[bytes, Row] = {}  # What the parent returned for each key.
        self._listed_at: int | None = None  # The parent's `_generation` at the first listing.
        self._is_finished = False

    def nested(self) -> "ReadWriteSet":
        return ReadWriteSet(self.attempt, self)

    def finish(self) -> None:
        """Mark the function as finished, so that a retained `t` can no longer be used."""
        self._is_finished = True

    def check_open(self) -> None:
        """Raise `InvalidArgument` if the function, or one that encloses it, has finished."""
        if self._is_finished:
            raise InvalidArgument(FINISHED)
        if self._parent is not None:
            self._parent.check_open()

    def lookup(self, key: bytes) -> Row | None:
        """Return the key as it was last written or first read, or None if it must be read."""
        if (written := self._written.get(key)) is not None:
            return written[1]
        if self._parent is None:
            return self.attempt.lookup(key)
        if (row := self._parent.lookup(key)) is not None:
            self._seen.setdefault(key, row)
        return row

    def row(self, key: bytes) -> Row:
        """Return a key that has been written or read."""
        row = self.lookup(key)
        assert row is not None, "the key must have been read"
        return row

    def write(self, key: bytes, value: bytes | None, ttl_ms: int | None = None) -> KeyVersion:
        """Buffer a put, or a delete if `value` is None. Return the key's provisional version."""
        if value is None:
            return self._buffer(BatchWrite(Op.DELETE, key), _DELETED)
        row = Row(value, KeyVersion(next(self.attempt.versions)))
        return self._buffer(BatchWrite(Op.PUT, key, value, None, ttl_ms), row)

    def _buffer(self, write: BatchWrite, row: Row) -> KeyVersion:
        if write.ttl_ms == KEEP_TTL_MS and (earlier := self._written.get(write.key)) is not None:
            # Only the last write is sent, so the store never sees the earlier one's TTL.
            write = write._replace(ttl_ms=earlier[0].ttl_ms)
        self._written[write.key] = write, row
        self._write_count += 1
        return row.version

    @property
    def values(self) -> dict[bytes, bytes | None]:
        """The writes that a listing must include, with None for a delete."""
        own = {key: row.value for key, (_, row) in self._written.items()}
        if self._parent is None:
            return own
        if self._listed_at is None:
            self._listed_at = self._parent._generation
        return self._parent.values | own

    @property
    def writes(self) -> list[BatchWrite]:
        return [write for write, _ in self._written.values()]

    @property
    def keys(self) -> tuple[bytes, ...]:
        """All keys that were read or written."""
        return tuple(dict.fromkeys([*self.attempt.rows, *self._written]))

    @property
    def _generation(self) -> int:
        return self._write_count + (0 if self._parent is None else self._parent._generation)

    @property
    def is_current(self) -> bool:
        """Whether a nested function's parent still holds everything that the function read."""
        parent = self._parent
        assert parent is not None, "the store validates the outermost function"
        if self._listed_at not in (None, parent._generation):
            return False
        return all(parent.lookup(key) == row for key, row in self._seen.items())

    def merge(self) -> None:
        """Pass a nested function's writes to its parent."""
        assert self._parent is not None, "the outermost function commits instead"
        self._parent.check_open()
        for write, row in self._written.values():
            self._parent._buffer(write, row)
