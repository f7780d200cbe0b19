"""Reads and listings served by any replica, leader or follower.

Each consistency level is guaranteed as follows:

- *Linearizable*: the replica waits for a read barrier (ReadIndex), which concurrent requests share.
  After it, the applied state contains every write that was acknowledged before any of those
  requests arrived (`raft/core/reads.py`).
- *Stale*: by this replica's own clock, the applied state was up to date at most `age_ms_max` before
  the request arrived (`raft/host/staleness.py`). If the state is older, the replica waits for a
  barrier instead, and rejects the read if no leader confirms one.
- *Session*: the shard's applied state covers the request's causal token.

A read may then wait for its turn (`labrpc/admission/time_slice.py`), which can only make the state
newer. The causal token and the shard's phase (`StoreMachine.get`) are checked in the step that
reads the row. A shard that has migrated away in the meantime is therefore rejected, whatever the
replica waited for (S1). A replica that has stopped rejects the read too, because it may have
applied only part of an entry.

`read_list` builds a page of keys from the shards that the replica has. Pages are defined in
`shardkv/protocol/lists.py`.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate, repeat
from math import ceil, inf, isfinite
from operator import itemgetter
from typing import Final, Protocol

from labrpc.calls import UNKNOWN_CALLER, Caller
from raft.disk.range_heads import Range, heads
from raft.errors import RaftError
from raft.ports import Reader
from shardctrler.types import ShardId
from shardkv.common.limits import MIB, PAGE_BYTES_MAX
from shardkv.common.types import LOCKED, Answer
from shardkv.group.server.group import REPLY_BYTES_MAX, GroupServer
from shardkv.group.statemachine.rows import DATA_KEY_BYTES, decode_row, row_versions
from shardkv.group.statemachine.rows import ROW_OVERHEAD_BYTES as VERSION_BYTES
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.indexes import CATALOG, ENTRY, head_of, join_record, prefix_of
from shardkv.protocol.kv import BadFrame, Status
from shardkv.protocol.lists import (
    LIST_ROWS_MAX,
    ROW_OVERHEAD_BYTES,
    ListEntry,
    ListFrame,
    ListReply,
    ShardPage,
    named_tuples,
)
from shardkv.protocol.reads import (
    UNKNOWN_AGE_MS,
    ReadFailureReason,
    ReadFrame,
    ReadRejection,
    ReadReply,
    Result,
    ServedRow,
)

BARRIER_SECONDS: Final = 1.5
"""How long a replica waits for a barrier. The clerk tries another replica soon afterward."""
UNCONFIRMED: Final = ReadRejection(ReadFailureReason.UNCONFIRMED)


# Reads of single keys


class ReplicaReads:
    """Serves reads from one replica of a group, whether or not it is the leader."""

    def __init__(self, server: GroupServer) -> None:
        self._server = server

    @property
    def age_ms(self) -> int:
        """An upper bound on the applied state's staleness, rounded up so that 0 means current."""
        age = inf if self._server.key_expirer.is_behind() else self._server.replica.age
        return min(ceil(age * 1000), UNKNOWN_AGE_MS) if isfinite(age) else UNKNOWN_AGE_MS

    async def wait_until_readable(
        self, stale: bool, age_ms_max: int, positions: Sequence[tuple[ShardId, ShardPosition]]
    ) -> ReadRejection | None:
        """Wait until this replica may serve a read and return None, or return a rejection."""
        rsm = self._server.rsm
        if rsm.stop_reason is not None:
            return UNCONFIRMED
        if stale and self.age_ms <= age_ms_max and self._covers_all(positions):
            return None
        try:
            async with asyncio.timeout(BARRIER_SECONDS):
                await rsm.read()
                if self._server.key_expirer.is_behind():
                    await self._server.key_expirer.wait_ready()
        except (RaftError, TimeoutError):  # no leader confirmed a read index
            return self._check_without_barrier(stale, age_ms_max)
        # A read whose causal token is still not covered is rejected individually later.
        return None

    def _check_without_barrier(self, stale: bool, age_ms_max: int) -> ReadRejection | None:
        # A stopped replica may have applied only part of an entry.
        if self._server.rsm.stop_reason is not None:
            return UNCONFIRMED
        if not stale:
            return ReadRejection(ReadFailureReason.UNCONFIRMED, self.age_ms)
        return (
            ReadRejection(ReadFailureReason.TOO_OLD, self.age_ms)
            if self.age_ms > age_ms_max
            else None
        )

    def covers(self, shard: ShardId, position: ShardPosition) -> bool:
        """Return whether the shard's applied state is at or beyond this causal token."""
        epoch = self._server.machine.epoch(shard)
        return position.is_covered_by(epoch, self._server.replica.applied)

    def _covers_all(self, positions: Sequence[tuple[ShardId, ShardPosition]]) -> bool:
        return all(self.covers(shard, position) for shard, position in positions)

    async def serve(self, frame: ReadFrame, caller: Caller = UNKNOWN_CALLER) -> ReadReply:
        """Serve a frame of reads. May raise `Shed`."""
        server = self._server
        server.refresh_config(frame.config_number)
        routing = server.routing
        shards = [routing(read.key) for read in frame.reads]
        if server.incoming:
            await server.incoming.wait(shards)
        positions = [
            (shard, read.position)
            for shard, read in zip(shards, frame.reads, strict=True)
            if read.position.epoch
        ]
        refusal = await self.wait_until_readable(frame.stale, frame.age_ms_max, positions)
        if refusal is not None:
            return self._reply([refusal] * len(shards))
        return await server.reading.run(partial(self._read_rows, frame, shards), caller)

    def _read_rows(self, frame: ReadFrame, shards: Sequence[ShardId]) -> ReadReply:
        server, machine = self._server, self._server.machine
        if server.rsm.stop_reason is not None:
            return self._reply([UNCONFIRMED] * len(shards))
        results: list[Result] = []
        rows, bytes_left = server.replica.store.reader, REPLY_BYTES_MAX
        for shard, (key, position) in zip(shards, frame.reads, strict=True):
            if bytes_left <= 0:
                results.append(ReadRejection(ReadFailureReason.REPLY_FULL))
                continue
            found = machine.get(rows, shard, key)
            if isinstance(found, Answer):
                results.append(machine.with_owner_hint(found, shard))
            elif position.epoch and not self.covers(shard, position):
                results.append(ReadRejection(ReadFailureReason.BEHIND, self.age_ms))
            else:
                bytes_left -= 0 if found.value is None else len(found.value)
                results.append(ServedRow(found, machine.epoch(shard)))
        return self._reply(results)

    def _reply(self, results: Sequence[Result]) -> ReadReply:
        number, applied = self._server.machine.config_number, self._server.replica.applied
        return ReadReply(Status.ANSWERED, number, applied, tuple(results))


SCAN_BYTES_MAX: Final = 4 * MIB
"""Maximum number of bytes scanned for one response."""
_PROBE_BYTES: Final = MIB // 8
"""After reading this much, a listing estimates how many of its values fit in a page."""
_SPARE_ROWS: Final = 1
"""Rows read at first from each shard beyond its even share of a page."""
_KEY: Final = itemgetter(0)
_REPLY_FULL: Final = ReadRejection(ReadFailureReason.REPLY_FULL)


# Listings


class Merge(Protocol):
    """Merges the spans of several shards into one page. See `SmallestKeys`."""

    def has_more(self, at: int) -> bool | None: ...

    def take_page(self, rows_max: int, bytes_max: int, values: bool) -> tuple[ListEntry, ...]: ...


def read_list(server: GroupServer, frame: ListFrame) -> ListReply:
    """Return the requested page of keys from the applied state."""
    shards = [start.shard for start in frame.cursors]
    found = server.machine.spans(shards, [start.after for start in frame.cursors], frame.prefix)
    return read_page(server, frame, found, SmallestKeys)


async def wait_until_listable(server: GroupServer, frame: ListFrame) -> ListReply | None:
    """Wait until this replica may read the shards and return None, or return a rejection."""
    server.refresh_config(frame.config_number)
    shards = [start.shard for start in frame.cursors]
    positions = [(start.shard, start.position) for start in frame.cursors if start.position.epoch]
    return await wait_for_shards(server, shards, frame.stale, frame.age_ms_max, positions)


async def wait_for_shards(
    server: GroupServer,
    shards: Sequence[ShardId],
    stale: bool,
    age_ms_max: int,
    positions: Sequence[tuple[ShardId, ShardPosition]],
) -> ListReply | None:
    """Like `wait_until_listable`, for any form of request."""
    check_shards(server, shards)
    if server.incoming:
        await server.incoming.wait(shards)
    refusal = await ReplicaReads(server).wait_until_readable(stale, age_ms_max, positions)
    return None if refusal is None else reject_shards(server, shards, refusal)


def check_shards(server: GroupServer, shards: Sequence[ShardId]) -> None:
    """Raise `BadFrame` unless the cluster has all of these shards."""
    nshards = server.machine.nshards
    if max(shards) >= nshards:
        raise BadFrame(f"shard out of range: this cluster has shards 0 to {nshards - 1}")


def reject_shards(
    server: GroupServer, shards: Sequence[ShardId], refusal: ReadRejection
) -> ListReply:
    """Return a response that rejects each of these shards."""
    number, applied = server.machine.config_number, server.replica.applied
    return ListReply(Status.ANSWERED, number, applied, (refusal,) * len(shards))


async def confirm_reads(servers: Sequence[GroupServer]) -> bool:
    """Wait for a read barrier on each replica, and return whether a leader confirmed each.

    The barriers start in one event loop iteration, so their messages to each peer travel together.
    """
    barriers = [server.replica.read_barrier() for server in servers]
    try:
        if len(servers) == 1 and servers[0].rsm.is_leader:
            await barriers[0]  # As for a get, it needs no timer: an isolated leader steps down.
        else:
            async with asyncio.timeout(BARRIER_SECONDS):
                for barrier in barriers:
                    await barrier
        for server in servers:
            if server.key_expirer.is_behind():
                await server.key_expirer.wait_ready()
    except (RaftError, TimeoutError):  # no leader confirmed a read index
        return False
    finally:
        for barrier in barriers:
            barrier.cancel()  # This also marks its exception as retrieved.
    return True


def served_spans(
    server: GroupServer, frame: ListFrame, found: Sequence[Range | Answer]
) -> tuple[list[ShardPage | Answer | ReadRejection], list[Range], list[int]]:
    """Separate the shards that may be read from those that are rejected.

    Returns:
        A part for each shard, the spans that may be read, and the index of each span among the
        parts. The part of such a span is REPLY_FULL until the caller replaces it.
    """
    machine, reads = server.machine, ReplicaReads(server)
    parts: list[ShardPage | Answer | ReadRejection] = []
    spans: list[Range] = []
    indexes: list[int] = []
    head = head_of(frame.prefix) if frame.prefix.startswith(ENTRY) else None
    is_catalog = frame.prefix.startswith(CATALOG) and prefix_of(frame.prefix) is not None
    for (shard, _, position), span in zip(frame.cursors, found, strict=True):
        part: ShardPage | Answer | ReadRejection = _REPLY_FULL
        # Check ownership first, because a shard that is not served covers no token either.
        if isinstance(span, Answer):
            part = machine.with_owner_hint(span, shard)
        elif position.epoch and not reads.covers(shard, position):
            part = ReadRejection(ReadFailureReason.BEHIND, reads.age_ms)
        elif head is not None and (refusal := machine.check_listable(shard, head)) is not None:
            part = refusal
        elif is_catalog and server.proposal_filter.losses.is_closed(shard):
            part = LOCKED  # L3 in `admission/lost_writes.py`
        else:
            indexes.append(len(parts))
            spans.append(span)
        parts.append(part)
    return parts, spans, indexes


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
    parts, spans, indexes = served_spans(server, frame, found)
    rows_max = min(frame.rows_max, LIST_ROWS_MAX)
    bytes_max = min(frame.bytes_max, PAGE_BYTES_MAX)
    reader = server.replica.store.reader
    while True:
        # The value of a write-locked key is undecided, so the page ends before that key.
        locked = machine.first_locked([shards[at] for at in indexes], spans, reverse=reverse)
        end = None if locked is None else locked[0]
        merger = merge(reader, _truncate_spans(spans, end, reverse), rows_max, DATA_KEY_BYTES)
        rows = merger.take_page(rows_max, bytes_max, frame.values)
        if rows or locked is None:
            break
        parts[indexes[locked[1]]] = LOCKED  # no key precedes it, so continue without its shard
        del indexes[locked[1]], spans[locked[1]]
    is_cut_short = end is not None
    if frame.values and frame.prefix.startswith(ENTRY) and head_of(frame.prefix) is not None:
        entries, rows = rows, _with_records(server, rows, bytes_max)
        is_cut_short = is_cut_short or len(rows) < len(entries)
    pages_by_state: dict[tuple[int, bool], ShardPage] = {}
    for at, index in enumerate(indexes):
        if (more := merger.has_more(at)) is not None:
            page_state = machine.epoch(shards[index]), more or is_cut_short
            if page_state not in pages_by_state:
                pages_by_state[page_state] = ShardPage(*page_state)
            parts[index] = pages_by_state[page_state]
    return ListReply(
        Status.ANSWERED, machine.config_number, server.replica.applied, tuple(parts), rows
    )


def _with_records(
    server: GroupServer, entries: Sequence[ListEntry], bytes_left: int
) -> tuple[ListEntry, ...]:
    """Return as many entries of an index as fit in a page with their records (I8)."""
    found: list[ListEntry] = []
    for entry in entries:
        if entry.is_prefix or entry.value is None:
            raise BadFrame("the entries of an index cannot be listed with a delimiter")
        row_key = server.machine.shards[server.routing(entry.key)].data_prefix + entry.value
        row = server.replica.store.reader.get(row_key) or b""
        joined = join_record(entry.value, decode_row(row_key, row).value or b"")
        bytes_left -= len(entry.key) + len(joined) + ROW_OVERHEAD_BYTES
        if bytes_left < 0 and found:
            break
        found.append(ListEntry(entry.key, entry.version, joined))
    return tuple(found)


def _truncate_spans(spans: Sequence[Range], end: bytes | None, reverse: bool) -> Sequence[Range]:
    """Truncate the spans so that they exclude `end` and the keys that are listed after it."""
    if end is None:
        return spans
    if reverse:
        return [(min(hi, max(lo, lo[:DATA_KEY_BYTES] + end + b"\0")), hi) for lo, hi in spans]
    return [(lo, max(lo, min(hi, lo[:DATA_KEY_BYTES] + end))) for lo, hi in spans]


class SmallestKeys:
    """Returns the smallest keys of several spans in order.

    It reads a few rows of every span up front, and reads more only from the spans that may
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
        self._rows: list[tuple[bytes, bytes]] = []  # all rows read so far
        self._last: dict[int, bytes] = {}  # the last key read from each span that has rows
        self._unfinished: set[int] = set()  # the spans that were read, but not to their end
        self._through = b""  # the last key of the page
        self._spans_read = 0
        self._read_further_spans(rows_max, min(_PROBE_BYTES, SCAN_BYTES_MAX))

    def has_more(self, at: int) -> bool | None:
        """Return whether a span may have more rows, or None if it was not read at all."""
        if at >= self._spans_read:
            return None
        return at in self._last and (at in self._unfinished or self._last[at] > self._through)

    def take_page(self, rows_max: int, bytes_max: int, values: bool) -> tuple[ListEntry, ...]:
        """Return the smallest rows that fit, and at least one if any exists. Call only once."""
        rows = self._rows
        last = self._last
        rows_per_span = 1
        if self._spans_read < len(self._spans):
            self._finish_first_pass(rows_max, bytes_max, values)
        while True:
            rows.sort(key=_KEY)
            count = min(len(rows), rows_max)
            bytes_read = SCAN_BYTES_MAX - self._bytes_left + sum(map(len, map(_KEY, rows)))
            if bytes_read + count * ROW_OVERHEAD_BYTES > bytes_max:  # Otherwise all rows fit.
                sizes = [
                    len(key) + ROW_OVERHEAD_BYTES + (len(row) - VERSION_BYTES if values else 0)
                    for key, row in rows[:count]
                ]
                count = max(1, bisect_right(list(accumulate(sizes)), bytes_max))
            # A full page can be changed only by unread rows that precede the first row left out.
            behind = [
                at for at in self._unfinished if count >= len(rows) or last[at] < rows[count][0]
            ]
            if not behind:
                break
            if self._bytes_left <= 0:  # The page must end before the first unread row.
                count = min(count, bisect_right(rows, min(last[at] for at in behind), key=_KEY))
                break
            rows_per_span = min(4 * rows_per_span, rows_max)
            ranges = [self._rest_of(at) for at in behind]
            self._read(behind, ranges, rows_per_span, self._bytes_left)
        del rows[count:]
        self._through = rows[-1][0] if rows else b""
        found = [row[VERSION_BYTES:] for _, row in rows] if values else repeat(None)
        return named_tuples(
            ListEntry, zip(map(_KEY, rows), row_versions(rows), found, strict=False)
        )

    def _finish_first_pass(self, rows_max: int, bytes_max: int, values: bool) -> None:
        """Continue after `_PROBE_BYTES`, with fewer rows per span if the values fill the page."""
        fitting = bytes_max * len(self._rows) // (SCAN_BYTES_MAX - self._bytes_left)
        if values and fitting >= len(self._spans):
            rows_max = min(rows_max, fitting)
        else:  # The scan budget may end in this pass, so complete the interrupted span first.
            at = self._spans_read - 1
            self._read([at], [self._rest_of(at)], self._share(rows_max), self._bytes_left)
        self._read_further_spans(rows_max, self._bytes_left)

    def _share(self, page_rows: int) -> int:
        """Return the number of rows to read from each span at first."""
        return _SPARE_ROWS + ceil(page_rows / max(len(self._spans), 1))

    def _rest_of(self, at: int) -> Range:
        lo, hi = self._spans[at]
        return lo[: self._skip] + self._last[at] + b"\0", hi

    def _read_further_spans(self, page_rows: int, bytes_max: int) -> None:
        """Read each unread span's share of a page with this many rows."""
        first, count = self._spans_read, len(self._spans)
        rows_per_span = self._share(page_rows)
        self._spans_read += self._read(
            range(first, count), self._spans[first:], rows_per_span, bytes_max
        )

    def _read(
        self, indexes: Sequence[int], ranges: Sequence[Range], rows_max: int, bytes_max: int
    ) -> int:
        """Read a range of each of these spans. Return how many fitted in `bytes_max`."""
        found = heads(self._reader, ranges, rows_max, bytes_max, self._skip)
        self._unfinished.difference_update(indexes[: len(found)])
        for at, (rows, is_complete, size) in zip(indexes, found, strict=False):
            if rows:
                self._rows += rows
                self._last[at] = rows[-1][0]
                self._bytes_left -= size
                if not is_complete:
                    self._unfinished.add(at)
        return len(found)
