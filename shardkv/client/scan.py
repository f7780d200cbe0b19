"""Prefix scans across all shards, merged in key order.

Keys are hashed to shards, so the next key of a listing may be in any shard. Each group returns the
smallest keys of all of its shards in one response, and the client merges the responses. A listing
therefore costs one request and one leader confirmation round per group, not per shard. A prefix
that contains a complete `{tag}` maps to one shard, and only that shard is queried.

Guarantees: keys are returned in order, and none is returned twice. A key that exists throughout the
listing is returned, because it falls in exactly one of the ranges that its shard's pages cover, and
each page reflects its range at a single point in time (`protocol/list_pages.py`). A key that is
created or deleted meanwhile may or may not be returned, so a listing is *not a snapshot*. The
cursor is just one key per shard, so a listing continues across shard migrations.

A listing with bounds, in reverse or with a delimiter works the same way. Several groups may then
return the same common prefix, and the merge keeps one. A count works the same way too: a shard's
cursor advances only with a response whose count is added, so no retry counts a key twice.

A listing buffers about 4 MiB of rows, or one page per group if that is more.
"""

import math
from bisect import bisect
from collections.abc import AsyncIterator, Awaitable, Sequence
from operator import itemgetter
from typing import Final

from labrpc.calls import BULK, annotate
from labrpc.errors import Unknown, Unreachable
from shardctrler.types import ShardId
from shardkv.client.engine.group_calls import Call, Declined, GroupCalls, Network, most_urgent
from shardkv.client.engine.priority import PRIORITY
from shardkv.client.engine.redirects import RetryAction
from shardkv.client.listing import ListOptions
from shardkv.common.limits import (
    FRAME_OPERATIONS_MAX,
    KIB,
    MIB,
    PAGE_BYTES_MAX,
    PAGE_ROWS_MAX,
    RETRY_SECONDS,
)
from shardkv.common.types import Code
from shardkv.errors import MISSING_INDEX, NoIndex, RequestShed, ShardKVError, TooStale
from shardkv.protocol.consistency import Consistency
from shardkv.protocol.files import HIDDEN, HIDDEN_END
from shardkv.protocol.kv import Status
from shardkv.protocol.list_pages import (
    LIST,
    LIST_ROWS_MAX,
    Extra,
    ListReply,
    ListRequest,
    PageOptions,
    ShardPage,
    decode_list_reply,
    encode_list,
    entries_of,
)
from shardkv.protocol.lists import ListEntry, PermanentRow
from shardkv.protocol.ranges import Descending
from shardkv.protocol.reads import UNKNOWN_AGE_MS, ReadFailureReason, ReadRejection

BUFFER_BYTES_MAX: Final = 4 * MIB
"""Limit on the rows that a listing buffers, except that each group may return `FRAME_BYTES_MIN`."""
FRAME_BYTES_MIN: Final = 16 * KIB
"""Minimum page size to request, however many groups there are."""
SMALL_PAGE_ROWS: Final = 200
"""A listing of up to this many rows is worth finding the leader for."""
_LISTING_TIMEOUT: Final = (
    "timed out fetching the next page ({cause}); resume the listing after the last key received"
)
_COUNT_TIMEOUT: Final = "timed out counting keys ({cause}); retry the count"


class SortedRun:
    """Sorted rows from some shards of one group, complete up to the last row.

    Attributes:
        rows: The rows that have not been returned yet.
        cursors: The shards that may have more rows, each with the key to continue after.
        counted: In a count, the number of keys besides `rows`.
        low_watermark: With at most this many rows left, the run is refilled along with other runs.
    """

    __slots__ = ("counted", "cursors", "low_watermark", "rows")

    def __init__(self, rows: list[ListEntry], cursors: dict[ShardId, bytes], counted: int) -> None:
        self.rows = rows
        self.cursors = cursors
        self.counted = counted
        self.low_watermark = len(rows) // 4


class PageFetcher(GroupCalls):
    """Fetches the pages of one listing or count from the groups."""

    shards_max = FRAME_OPERATIONS_MAX

    def __init__(self, network: Network, options: ListOptions) -> None:
        is_linearizable = options.reading.consistency is Consistency.LINEARIZABLE
        super().__init__(network, prefer_leader=is_linearizable, is_stale=options.reading.is_stale)
        self.bounds = options.bounds
        self.priority = PRIORITY.get()
        self._options = options
        self._elapsed = options.elapsed
        self._page_bytes = PAGE_BYTES_MAX  # Page size in bytes, halved after a timeout.

    async def fetch(
        self, cursors: dict[ShardId, bytes | None], rows_max: int | None, total_shards: int
    ) -> list[SortedRun]:
        """Fetch the rows after each shard's cursor.

        Args:
            rows_max: The number of rows still needed from all shards of the listing, or None for
                all.
            total_shards: The number of shards of the listing that may have more rows.

        Raises:
            TooStale: No replica was fresh enough.
            Unavailable: Some pages did not arrive in time. The message includes the last failure.
        """
        self._missing, self._rows_max, self._total_shards = dict(cursors), rows_max, total_shards
        self._runs: list[SortedRun] = []
        self._age_ms: int | None = None  # Age of the freshest replica that was too stale.
        seconds, self._elapsed = self._options.timeout - self._elapsed, 0.0
        await self._run(self._missing, seconds)
        return self._runs

    async def fetch_whole(self, shards: Sequence[ShardId]) -> Sequence[ListEntry] | None:
        """Return all rows if a single response has them, so that they are from one instant."""
        runs = await self.fetch(dict.fromkeys(shards), None, len(shards))
        return runs[0].rows if len(runs) == 1 and not runs[0].cursors else None

    def _timeout_error(self) -> ShardKVError:
        if self._age_ms is not None:
            age = self._age_ms / 1000 if self._age_ms < UNKNOWN_AGE_MS else None
            return TooStale(self._options.reading.age_ms_max / 1000, age)
        message = _COUNT_TIMEOUT if self._options.extra is Extra.COUNT else _LISTING_TIMEOUT
        if self._was_shed:
            return RequestShed(message.format(cause="the nodes are overloaded"))
        return self._network.unavailable(message, self.failure)

    def _request(self, call: Call) -> ListRequest:
        prefix, values, reading, session, _, bounds, _, extra = self._options
        # Every group may have keys under every common prefix.
        shards = self._total_shards if bounds.delimiter else len(call.shards)
        rows_max = rows_wanted(self._rows_max, shards, self._total_shards)
        is_plain = not (bounds.reverse or bounds.delimiter or extra is Extra.COUNT)
        if self._rows_max is None and is_plain:
            rows_max = LIST_ROWS_MAX  # Other kinds of pages cost a replica more per row.
        bytes_max = min(self._page_bytes, bytes_wanted(self._round_size))
        options = PageOptions(
            call.gid,
            call.view.config.number,
            reading.is_stale,
            reading.age_ms_max,
            values,
            rows_max,
            bytes_max,
            call.shards,
        )
        cursors = [*map(self._missing.__getitem__, call.shards)]
        differing = () if len(set(cursors)) == 1 else cursors
        positions = () if session is None else [*map(session.position, call.shards)]
        return ListRequest(options, prefix, cursors[0], bounds, extra, differing, positions)

    async def _ask(self, call: Call) -> RetryAction:
        request = self._request(call)
        try:
            reply = decode_list_reply(await self._send(call, encode_list(request)))
        except Unknown, Unreachable:
            self._page_bytes = max(FRAME_BYTES_MIN, request.options.bytes_max // 2)
            raise
        self._page_bytes = min(2 * self._page_bytes, PAGE_BYTES_MAX)
        if reply.status is Status.BUSY:
            if self.priority == BULK:  # Bulk work waits for as long as the nodes are overloaded.
                self._renew_timeout(RETRY_SECONDS + self._options.timeout)
            return self._on_shed(call)
        if reply.status is not Status.ANSWERED or len(reply.parts) not in (0, len(call.shards)):
            raise Declined(f"cannot serve group {call.gid} at the moment")
        if not self._prefer_leader:
            self.rotate_member(call.gid)
        elif not reply.parts and request.after is None and len(reply.keys) <= SMALL_PAGE_ROWS:
            # A follower needs another round trip for its read barrier, but suits a long scan.
            if reply.is_leader:
                self.set_leader(call.gid, call.to)
            else:
                self._leaders.forget(call.gid, call.to)
        return self._add_page(call, reply)

    def _send(self, call: Call, body: bytes) -> Awaitable[bytes]:
        """Call a member. If it was meant to be the leader, a failover interrupts the call."""
        _, gid, _, to, seconds = call
        transport = self._network.transport
        method = annotate(LIST, self.priority, self._loop.time() + seconds)
        if self._prefer_leader and self._leaders.known.get(gid, to) == to:
            return self._leaders.call(transport, gid, to, method, body, seconds)
        return transport.call(to, method, body, timeout=seconds)

    def _add_page(self, call: Call, reply: ListReply) -> RetryAction:
        """Add a run for the shards that were read, and handle the rejections of the others."""
        session = self._options.session
        parts = reply.parts or (ShardPage(epoch=0, more=reply.more),) * len(call.shards)
        through = reply.cursor or (reply.keys[-1] if reply.keys else b"")
        furthest = min if self.bounds.reverse else max
        served: list[ShardId] = []
        cursors: dict[ShardId, bytes] = {}
        actions: set[RetryAction] = set()
        member_failed = False
        for shard, part in zip(call.shards, parts, strict=True):
            if isinstance(part, ShardPage):
                served.append(shard)
                cursor = self._missing.pop(shard)
                if part.more:  # This shard's cursor may already be beyond the other shards'.
                    cursors[shard] = through if cursor is None else furthest(through, cursor)
                if session is not None:
                    session.note(shard, part.epoch, reply.applied)
            elif isinstance(part, ReadRejection):
                member_failed = member_failed or part.failure is not ReadFailureReason.REPLY_FULL
                if part.failure is ReadFailureReason.TOO_OLD:
                    known = UNKNOWN_AGE_MS if self._age_ms is None else self._age_ms
                    self._age_ms = min(known, part.age_ms)
            elif part.code is Code.NO_INDEX:
                raise NoIndex(MISSING_INDEX.format(shard))
            else:
                actions.add(self.follow_redirect(call, shard, part))
        if member_failed and self._prefer_leader:
            self.rotate_member(call.gid)
        if not served:
            return most_urgent(actions)
        self.on_served(served)
        if self._options.extra is Extra.COUNT:
            self._renew_timeout(self._options.timeout)
        self._runs.append(SortedRun(self._rows_of(reply), cursors, reply.counted))
        return RetryAction.RETRY_NOW

    def _rows_of(self, reply: ListReply) -> list[ListEntry]:
        kind = PermanentRow if self._options.extra is Extra.TTLS else ListEntry
        rows = entries_of(reply, kind)
        if not (with_ttl := set(reply.with_ttl)):
            return list(rows)
        return [ListEntry(*row) if at in with_ttl else row for at, row in enumerate(rows)]


def rows_wanted(rows_max: int | None, shards: int, total_shards: int) -> int:
    """Return how many rows to request from a group that has `shards` of `total_shards`.

    This is the group's expected share plus 3 standard deviations. If it has more matching rows, it
    is queried again. A full page of `list_page` needs one more row, to show whether it is the last.
    """
    if rows_max is None:
        return PAGE_ROWS_MAX
    share = rows_max * shards / total_shards
    return max(1, min(rows_max, math.ceil(share + 3 * math.sqrt(share)), PAGE_ROWS_MAX + 1))


def bytes_wanted(groups: int) -> int:
    """Return the size of the page to request from each of this many groups."""
    return min(PAGE_BYTES_MAX, max(FRAME_BYTES_MIN, BUFFER_BYTES_MAX // groups))


class Scan:
    """One listing, implemented as a k-way merge of the groups' pages.

    Args:
        after: The key to start after, or None to start at the first key.
        limit: The maximum number of rows, or None for all.
    """

    def __init__(
        self, pages: PageFetcher, shards: Sequence[ShardId], after: bytes | None, limit: int | None
    ) -> None:
        self._pages = pages
        self._limit = limit
        self._to_fetch: dict[ShardId, bytes | None] = dict.fromkeys(shards, after)
        self._runs: list[SortedRun] = []
        self._order: type[bytes] = Descending if pages.bounds.reverse else bytes
        self._last: bytes | None = None  # The latest entry, in a listing with a delimiter.

    async def chunks(self) -> AsyncIterator[list[ListEntry]]:
        """Yield rows in key order, in chunks of as many as are known without another request.

        Raises:
            TooStale: No replica was fresh enough.
            Unavailable: The next rows did not arrive in time.
        """
        yielded = 0
        while self._limit is None or yielded < self._limit:
            await self._fetch(None if self._limit is None else self._limit - yielded)
            if not self._runs:
                return
            chunk = self._take_rows()
            if self._pages.bounds.delimiter:
                chunk = self._distinct(chunk)
            if self._limit is not None:
                del chunk[self._limit - yielded :]
            yielded += len(chunk)
            yield chunk

    def _distinct(self, rows: list[ListEntry]) -> list[ListEntry]:
        """Drop the common prefixes that another group has already contributed."""
        distinct = []
        for row in rows:
            if row.key != self._last:
                distinct.append(row)
                self._last = row.key
        return distinct

    def _take_rows(self) -> list[ListEntry]:
        """Merge the runs as far as the first one ends whose shards have more rows.

        The next row of those shards may be the smallest overall, so it must be fetched before any
        later row is returned.
        """
        order = self._order
        end = min([order(run.rows[-1].key) for run in self._runs if run.cursors], default=None)
        chunk: list[ListEntry] = []
        for run in self._runs:
            rows = run.rows
            count = len(rows) if end is None else bisect(rows, end, key=lambda row: order(row.key))
            chunk += rows[:count]
            del rows[:count]
        if len(self._runs) > 1:
            chunk.sort(key=itemgetter(0), reverse=self._pages.bounds.reverse)
        return chunk

    async def _fetch(self, rows_max: int | None) -> None:
        """Fetch more rows for the shards that are exhausted or nearly exhausted."""
        unfinished = len(self._to_fetch) + sum(len(run.cursors) for run in self._runs)
        for run in self._runs:
            if len(run.rows) <= run.low_watermark:
                self._to_fetch |= run.cursors
                run.cursors = {}
        fetched = await self._pages.fetch(self._to_fetch, rows_max, unfinished)
        self._runs = [run for run in self._runs + fetched if run.rows]
        self._to_fetch = {}


async def scan_visible(
    pages: PageFetcher,
    shards: Sequence[ShardId],
    prefix: bytes,
    after: bytes | None = None,
    limit: int | None = None,
) -> AsyncIterator[Sequence[ListEntry]]:
    """Yield the rows of a `Scan`, skipping the hidden key range that holds file chunks.

    Only the first few hidden keys are read. They are returned if `prefix` selects them explicitly.
    """
    yielded = 0
    if HIDDEN.startswith(prefix) and prefix != HIDDEN:
        async for rows in Scan(pages, shards, after, limit).chunks():
            if rows and rows[-1].key >= HIDDEN:
                break
            yield rows
            yielded += len(rows)
        else:
            return
        visible = [row for row in rows if row.key < HIDDEN]
        yield visible
        yielded += len(visible)
        after = max(after or b"", HIDDEN_END)
    if limit is None or yielded < limit:
        left = None if limit is None else limit - yielded
        async for rows in Scan(pages, shards, after, left).chunks():
            yield rows
