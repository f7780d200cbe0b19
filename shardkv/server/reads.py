"""Reads and listings served by any replica, leader or follower.

Each consistency level is guaranteed as follows:

- *Linearizable*: the replica waits for a read barrier (ReadIndex), which concurrent requests share.
  After it, the applied state contains every write that was acknowledged before any of those
  requests arrived (`raft/core/reads.py`).
- *Stale*: by this replica's own clock, the applied state was up to date at most `age_ms_max` before
  the row is read (`raft/host/staleness.py`), and hence at most that long before the request
  arrived. If the state is older, the replica waits for a barrier instead, and rejects the read if
  no leader confirms one.
- *Session*: the shard's applied state covers the request's causal token.

These conditions and the shard's phase (`StoreMachine.get`) are checked in the event loop iteration
that reads the row. A shard that has migrated away in the meantime is therefore rejected, whatever
the replica waited for (S1).

`serve_list` builds a page of keys from the shards that the replica has. Pages are defined in
`shardkv/protocol/lists.py`.
"""

import asyncio
from collections.abc import Callable, Sequence
from heapq import heapify, heappop, heapreplace
from math import ceil, isfinite
from typing import Final, Protocol

from raft.disk.range_heads import Range, RangeHead, heads
from raft.errors import RaftError
from raft.ports import Reader
from shardctrler.types import ShardId
from shardkv.limits import (
    MIB,
    PAGE_BYTES_MAX,
    PAGE_ROWS_MAX,
)
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.kv import BadFrame, Status
from shardkv.protocol.lists import ROW_OVERHEAD_BYTES, ListEntry, ListFrame, ListReply, ShardPage
from shardkv.protocol.reads import (
    UNKNOWN_AGE_MS,
    ReadFailureReason,
    ReadFrame,
    ReadRejection,
    ReadReply,
    Result,
    ServedRow,
)
from shardkv.server.group import REPLY_BYTES_MAX, GroupServer
from shardkv.statemachine.rows import DATA_KEY_BYTES, decode_row
from shardkv.statemachine.rows import ROW_OVERHEAD_BYTES as VERSION_BYTES
from shardkv.types import LOCKED, Answer

BARRIER_SECONDS: Final = 1.5
"""How long a replica waits for a barrier. The clerk tries another replica soon afterward."""


# Reads of single keys


class ReplicaReads:
    """Serves reads from one replica of a group, whether or not it is the leader."""

    def __init__(self, server: GroupServer) -> None:
        self._server = server

    @property
    def age_ms(self) -> int:
        """An upper bound on the applied state's staleness, rounded up so that 0 means current."""
        age = self._server.replica.age
        return min(ceil(age * 1000), UNKNOWN_AGE_MS) if isfinite(age) else UNKNOWN_AGE_MS

    async def wait_until_readable(
        self, stale: bool, age_ms_max: int, marks: Sequence[tuple[ShardId, ShardPosition]]
    ) -> ReadRejection | None:
        """Wait until this replica may serve a read and return None, or return a rejection.

        A result of None is valid only until the caller's next `await`.
        """
        rsm = self._server.rsm
        if rsm.stop_reason is not None:
            return ReadRejection(ReadFailureReason.UNCONFIRMED)
        if stale and self.age_ms <= age_ms_max and self._covers_all(marks):
            return None
        try:
            async with asyncio.timeout(BARRIER_SECONDS):
                await rsm.read()
        except (RaftError, TimeoutError):  # no leader confirmed a read index
            return self._check_without_barrier(stale, age_ms_max)
        # A read whose causal token is still not covered is rejected individually later.
        return None

    def _check_without_barrier(self, stale: bool, age_ms_max: int) -> ReadRejection | None:
        # A stopped replica may have applied only part of an entry.
        if self._server.rsm.stop_reason is not None:
            return ReadRejection(ReadFailureReason.UNCONFIRMED)
        if not stale:
            return ReadRejection(ReadFailureReason.UNCONFIRMED, self.age_ms)
        return (
            ReadRejection(ReadFailureReason.TOO_OLD, self.age_ms)
            if self.age_ms > age_ms_max
            else None
        )

    def covers(self, shard: ShardId, mark: ShardPosition) -> bool:
        """Return whether the shard's applied state is at or beyond the causal token `mark`."""
        epoch = self._server.machine.epoch(shard)
        return mark.is_covered_by(epoch, self._server.replica.applied)

    def _covers_all(self, marks: Sequence[tuple[ShardId, ShardPosition]]) -> bool:
        return all(self.covers(shard, mark) for shard, mark in marks)

    async def serve(self, frame: ReadFrame) -> ReadReply:
        """Serve a frame of reads."""
        server = self._server
        server.refresh_config(frame.config_number)
        routing = server.routing
        shards = [routing(read.key) for read in frame.reads]
        if server.incoming:
            await server.incoming.wait(shards)
        marks = [
            (shard, read.mark)
            for shard, read in zip(shards, frame.reads, strict=True)
            if read.mark.epoch
        ]
        refusal = await self.wait_until_readable(frame.stale, frame.age_ms_max, marks)
        machine, applied = server.machine, server.replica.applied
        if refusal is not None:
            results: list[Result] = [refusal] * len(shards)
            return ReadReply(Status.ANSWERED, machine.config_number, applied, tuple(results))
        results = []
        rows, bytes_left = server.replica.store.reader, REPLY_BYTES_MAX
        for shard, (key, mark) in zip(shards, frame.reads, strict=True):
            if bytes_left <= 0:
                results.append(ReadRejection(ReadFailureReason.REPLY_FULL))
                continue
            found = machine.get(rows, shard, key)
            if isinstance(found, Answer):
                results.append(machine.with_owner_hint(found, shard))
            elif mark.epoch and not self.covers(shard, mark):
                results.append(ReadRejection(ReadFailureReason.BEHIND, self.age_ms))
            else:
                bytes_left -= 0 if found.value is None else len(found.value)
                results.append(ServedRow(found, machine.epoch(shard)))
        return ReadReply(Status.ANSWERED, machine.config_number, applied, tuple(results))


SCAN_BYTES_MAX: Final = 4 * MIB
"""Maximum number of bytes scanned for one response."""
_SPARE_ROWS: Final = 2
"""Rows read from each shard beyond its even share of a page. Few shards contribute more."""
_REPLY_FULL: Final = ReadRejection(ReadFailureReason.REPLY_FULL)


# Listings


class Merge(Protocol):
    """Merges the spans of several shards into one page. See `SmallestKeys`."""

    def has_more(self, at: int) -> bool | None: ...

    def take_page(self, rows_max: int, bytes_max: int, values: bool) -> tuple[ListEntry, ...]: ...


async def serve_list(server: GroupServer, frame: ListFrame) -> ListReply:
    """Return the requested page of keys from this replica."""
    if (rejection := await wait_until_listable(server, frame)) is not None:
        return rejection
    shards = [start.shard for start in frame.cursors]
    found = server.machine.spans(shards, [start.after for start in frame.cursors], frame.prefix)
    return read_page(server, frame, found, SmallestKeys)


async def wait_until_listable(server: GroupServer, frame: ListFrame) -> ListReply | None:
    """Wait until this replica may read the shards and return None, or return a rejection.

    A result of None is valid only until the caller's next `await`.
    """
    server.refresh_config(frame.config_number)
    machine = server.machine
    starts = [start for start in frame.cursors if start.shard < machine.nshards]
    if len(starts) < len(frame.cursors):
        raise BadFrame(f"shard out of range: this cluster has shards 0 to {machine.nshards - 1}")
    if server.incoming:
        await server.incoming.wait([start.shard for start in starts])
    marks = [(start.shard, start.mark) for start in starts if start.mark.epoch]
    refusal = await ReplicaReads(server).wait_until_readable(frame.stale, frame.age_ms_max, marks)
    if refusal is None:
        return None
    applied = server.replica.applied
    return ListReply(Status.ANSWERED, machine.config_number, applied, (refusal,) * len(starts))


def served_spans(
    server: GroupServer, frame: ListFrame, found: Sequence[Range | Answer]
) -> tuple[list[ShardPage | Answer | ReadRejection], list[Range], list[int]]:
    """Separate the shards that may be read from those that are rejected.

    Returns:
        A part for each shard, the spans that may be read, and the position of each span among the
        parts. The part of such a span is REPLY_FULL until the caller replaces it.
    """
    machine, reads = server.machine, ReplicaReads(server)
    parts: list[ShardPage | Answer | ReadRejection] = []
    spans: list[Range] = []
    positions: list[int] = []
    for (shard, _, mark), span in zip(frame.cursors, found, strict=True):
        part: ShardPage | Answer | ReadRejection = _REPLY_FULL
        # Check ownership first, because a shard that is not served covers no token either.
        if isinstance(span, Answer):
            part = machine.with_owner_hint(span, shard)
        elif mark.epoch and not reads.covers(shard, mark):
            part = ReadRejection(ReadFailureReason.BEHIND, reads.age_ms)
        else:
            positions.append(len(parts))
            spans.append(span)
        parts.append(part)
    return parts, spans, positions


def read_page(
    server: GroupServer,
    frame: ListFrame,
    found: Sequence[Range | Answer],
    merge: Callable[[Reader, Sequence[Range], int, int], Merge],
    *,
    reverse: bool = False,
) -> ListReply:
    """Return a page of the spans in `found`, without yielding to the event loop."""
    machine = server.machine
    shards = [start.shard for start in frame.cursors]
    parts, spans, positions = served_spans(server, frame, found)
    rows_max, bytes_max = min(frame.rows_max, PAGE_ROWS_MAX), min(frame.bytes_max, PAGE_BYTES_MAX)
    reader = server.replica.store.reader
    while True:
        # The value of a write-locked key is undecided, so the page ends before that key.
        locked = machine.first_locked([shards[at] for at in positions], spans, reverse=reverse)
        end = None if locked is None else locked[0]
        merger = merge(reader, _truncate_spans(spans, end, reverse), rows_max, DATA_KEY_BYTES)
        rows = merger.take_page(rows_max, bytes_max, frame.values)
        if rows or locked is None:
            break
        parts[positions[locked[1]]] = LOCKED  # no key precedes it, so continue without its shard
        del positions[locked[1]], spans[locked[1]]
    pages_by_state: dict[tuple[int, bool], ShardPage] = {}
    for at, position in enumerate(positions):
        if (more := merger.has_more(at)) is not None:
            page_state = machine.epoch(shards[position]), more or end is not None
            if page_state not in pages_by_state:
                pages_by_state[page_state] = ShardPage(*page_state)
            parts[position] = pages_by_state[page_state]
    return ListReply(
        Status.ANSWERED, machine.config_number, server.replica.applied, tuple(parts), rows
    )


def _truncate_spans(spans: Sequence[Range], end: bytes | None, reverse: bool) -> Sequence[Range]:
    """Truncate the spans so that they exclude `end` and the keys that are listed after it."""
    if end is None:
        return spans
    if reverse:
        return [(min(hi, max(lo, lo[:DATA_KEY_BYTES] + end + b"\0")), hi) for lo, hi in spans]
    return [(lo, max(lo, min(hi, lo[:DATA_KEY_BYTES] + end))) for lo, hi in spans]


class SmallestKeys:
    """A k-way merge that returns the smallest keys of several spans in order.

    It reads a few rows of every span up front, and reads more only from the spans that turn out to
    contribute more. Create and use it within one event loop iteration, so that it sees a single
    state.

    Args:
        spans: Ranges of row keys, one for each shard.
        skip: The number of bytes that precede the client's key in a row key.
    """

    def __init__(self, reader: Reader, spans: Sequence[Range], rows_max: int, skip: int) -> None:
        self._reader = reader
        self._spans = spans
        self._skip = skip
        self._bytes_left = SCAN_BYTES_MAX  # remaining scan budget in bytes
        self._rows_per_span = _SPARE_ROWS - (-rows_max // max(len(spans), 1))
        self._rows: list[list[tuple[bytes, bytes]]] = []  # per span: buffered rows, smallest last
        self._exhausted: list[bool] = []  # per span: whether it was read to its end
        self._heads: list[tuple[bytes, int]] = []
        for at, (rows, exhausted, _) in enumerate(self._read(spans)):
            if rows:
                self._heads.append((rows[0][0], at))
                rows.reverse()
            self._rows.append(rows)
            self._exhausted.append(exhausted)
        heapify(self._heads)

    def has_more(self, at: int) -> bool | None:
        """Return whether a span may have more rows, or None if it was not read at all."""
        if at >= len(self._rows):
            return None
        return bool(self._rows[at]) or not self._exhausted[at]

    def take_page(self, rows_max: int, bytes_max: int, values: bool) -> tuple[ListEntry, ...]:
        """Return the smallest rows that fit, and at least one if any exists. Call only once."""
        page: list[ListEntry] = []
        bytes_left, heads_, all_rows = bytes_max, self._heads, self._rows
        while heads_ and len(page) < rows_max:
            key, at = heads_[0]
            rows = all_rows[at]
            raw = rows[-1][1]
            value_bytes = len(raw) - VERSION_BYTES if values else 0
            bytes_left -= len(key) + ROW_OVERHEAD_BYTES + value_bytes
            if page and bytes_left < 0:
                break
            value, version = decode_row(key, raw)
            page.append(ListEntry(key, version, value if values else None))
            rows.pop()
            if not rows and not self._exhausted[at]:
                if not self._read_more(at, key):
                    heappop(heads_)
                    break  # the span's unread next row may be the smallest
                rows = all_rows[at]
            if rows:
                heapreplace(heads_, (rows[-1][0], at))
            else:
                heappop(heads_)
        return tuple(page)

    def _read_more(self, at: int, after: bytes) -> bool:
        """Read more rows of a span. Return False if the scan budget is exhausted."""
        lo, hi = self._spans[at]
        found = self._read([(lo[: self._skip] + after + b"\0", hi)])
        for rows, exhausted, _ in found:
            rows.reverse()
            self._rows[at], self._exhausted[at] = rows, exhausted
        return bool(found)

    def _read(self, ranges: Sequence[Range]) -> list[RangeHead]:
        found = heads(self._reader, ranges, self._rows_per_span, self._bytes_left, self._skip)
        self._bytes_left -= sum([head.size for head in found])
        return found
