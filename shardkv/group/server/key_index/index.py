"""An ordered in-memory index of the key ranges that clients list on one replica.

Rows are stored by shard, so a listing must otherwise seek in every shard and skip its tombstones.

**Invariant:** between applied batches, each range that the index covers holds exactly the keys of
the data rows of the served shards. A range is added only when it is complete (`scan.py`).
Every later change of those rows passes through `_on_writes`, whichever command made it. Garbage
collection bypasses the log, but never touches a served shard (S8). The index is discarded when the
served shards change, a snapshot is installed or the replica stops.

**Upkeep.** Lookups earn credit, and writes spend it. An index that runs out of credit is discarded,
and is not built again until lookups outweigh writes. The unit of credit is the time taken to
examine one written row.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from threading import get_ident
from typing import Final

from raft.disk.range_heads import Range
from raft.host.replica import Replica
from raft.ports import LazyWrite
from shardkv.common.limits import KIB
from shardkv.group.server.group_machine import GroupStateMachine
from shardkv.group.server.key_index.budget import KeyIndexBudget
from shardkv.group.server.key_index.demand import HISTORY_MAX, Demand, Pattern, Query
from shardkv.group.server.key_index.pages import KEYS_END, KeyPages
from shardkv.group.server.key_index.scan import KeyScan
from shardkv.group.statemachine.rows import DATA_KEY_BYTES, GENERATIONS
from shardkv.group.statemachine.store_machine import StoreMachine

UPDATE_COST: Final = 16
"""The cost of a write to a covered range."""
LOOKUP_CREDIT: Final = 32 * UPDATE_COST
QUEUE_LOOKUP_CREDIT: Final = 6 * UPDATE_COST
CREDIT_MAX: Final = 4096 * UPDATE_COST
"""The limit on both credit and debt."""
REFUSALS_PER_HIT_MAX: Final = 16
"""An index gives up its memory if the node lacked memory for this many misses per hit."""
_SHARD_ROWS_START: Final = GENERATIONS[0]


class KeyIndex:
    """The key index of one replica. Other threads may call only `keys` and `all_keys`."""

    def __init__(
        self,
        replica: Replica,
        rsm: GroupStateMachine,
        machine: StoreMachine,
        budget: KeyIndexBudget,
    ) -> None:
        self._replica = replica
        self._rsm = rsm
        self._machine = machine
        self._budget = budget
        self._loop = asyncio.get_running_loop()
        self._loop_thread = get_ident()
        self.pages = KeyPages(budget.limits.page_keys)
        self._prefixes: dict[bytes, None] = {}  # the data prefixes of the indexed shards, in order
        self._demand = Demand(budget.limits)
        self._misses: deque[tuple[Query, bool]] = deque(maxlen=HISTORY_MAX)
        self._is_loop_notified = False
        self._builder: asyncio.Task[None] | None = None
        self._scan: KeyScan | None = None
        self._review_timer: asyncio.TimerHandle | None = None
        self._credit = 0
        self._earned = 0  # the total credit of all lookups, as of `_add_credit`
        self._queue_lookups = 0
        self._has_grown = False  # since the last review
        self.hits = self.misses = 0
        """The numbers of lookups. Concurrent threads may lose an increment."""
        rsm.on_reset = self.release

    def keys(
        self,
        start: bytes,
        end: bytes | None,
        reverse: bool,
        count_max: int,
        *,
        is_queue: bool = False,
    ) -> list[bytes] | None:
        """Return the first `count_max` keys of the served shards with `start <= key < end`.

        Any thread may call this, under the rule in `shardkv/embedded/reads.py`.

        Args:
            is_queue: Whether the range is a lock queue. A hit then saves a seek in only one shard,
                so it justifies less work.

        Returns:
            The keys in the given direction, or None if the caller must scan. Ranges that keep
            missing are indexed in the background.
        """
        if end is None or end > KEYS_END:
            end = KEYS_END
        if start >= end or count_max <= 0:
            return []
        if is_queue:
            self._queue_lookups += 1
        found = self.pages.keys(start, end, reverse, count_max)
        if found is not None:
            self.hits += 1
            return found
        self.misses += 1
        self._misses.append((Query(start, end, reverse, count_max), is_queue))
        if get_ident() == self._loop_thread:
            self._handle_misses()
        elif not self._is_loop_notified:
            self._is_loop_notified = True
            with suppress(RuntimeError):  # The loop is closed, so no index is needed.
                self._loop.call_soon_threadsafe(self._handle_misses)
        return None

    def all_keys(
        self, start: bytes, end: bytes | None, reverse: bool, count_max: int
    ) -> list[bytes] | None:
        """Like `keys`, but also return None if the range has more than `count_max` keys.

        None counts as neither a hit nor a miss, so a large range never builds or retains an index.
        """
        if end is None or end > KEYS_END:
            end = KEYS_END
        if start >= end:
            return []
        found = self.pages.keys(start, end, reverse, count_max + 1)
        if found is None or len(found) > count_max:
            return None
        self.hits += 1
        return found

    # Building

    def _handle_misses(self) -> None:
        self._is_loop_notified = False
        if self._rsm.stop_reason is not None:
            return
        if self._review_timer is None:
            self._schedule_review()
        self._add_credit()
        for _ in range(len(self._misses)):
            query, is_queue = self._misses.popleft()
            if self._credit < 0 or (pattern := self._demand.record(query, is_queue)) is None:
                continue
            read_ahead = pattern is Pattern.SCATTERED
            if not self._budget.has_space(read_ahead=read_ahead):
                self._budget.refusals += 1
            elif self._builder is None:
                self._builder = self._replica.spawn(self._build(query, read_ahead))

    async def _build(self, query: Query, read_ahead: bool) -> None:
        """Index the range at which a query missed. `_discard` cancels this."""
        async with self._budget.scanning:
            self._prefixes = self._served_prefixes()
            self._rsm.on_writes = self._on_writes
            count = 0
            if read_ahead and (gap := self.pages.first_gap(*query)) is not None:
                # Scans that only started at the queries would leave ever smaller gaps before them.
                count += await self._cover(gap, reverse=False, read_ahead=True)
            if (gap := self.pages.first_gap(*query)) is not None:
                start, end = max(gap[0], query.start), min(gap[1], query.end)
                if read_ahead:
                    start, end = (gap[0], end) if query.reverse else (start, gap[1])
                count += await self._cover(
                    (start, end), reverse=query.reverse, read_ahead=read_ahead
                )
        self._demand.charge(query, count)
        self._builder = None

    async def _cover(self, span: Range, *, reverse: bool, read_ahead: bool) -> int:
        """Index the first or last keys of a range within a gap, and return their number."""
        budget, count = self._budget, 0
        scan = self._scan = KeyScan(self._replica.store.reader, self._prefixes, *span, budget)
        if reverse:
            await scan.skip_to_last_keys()
        while (
            scan.start < scan.end
            and count < budget.limits.scan_keys
            and budget.has_space(read_ahead=read_ahead)
        ):
            start = scan.start
            keys = await scan.next_keys()
            size_before = self.pages.size
            self.pages.cover(start, scan.start, keys)
            self._account(size_before, keys[-1] if keys else start)
            self._has_grown = True
            count += len(keys)
        self._scan = None
        return count

    def _served_prefixes(self) -> dict[bytes, None]:
        machine = self._machine
        return {held.data_prefix: None for held in machine.shards if machine.serves(held.id)}

    def _account(self, size_before: int, changed: bytes) -> None:
        """Charge a change to the node. Above its limit, evict pages near the changed key."""
        budget, pages = self._budget, self.pages
        others = budget.size - size_before
        while others + pages.size > budget.limits.bytes_max:
            pages.evict_near(changed)
        budget.size = others + pages.size

    # Upkeep

    def _on_writes(self, writes: Sequence[LazyWrite]) -> None:
        """Update the index with the rows of a batch that is being applied."""
        self._add_credit()
        prefixes = self._prefixes
        pages = self.pages
        scan = self._scan
        size_before = self.pages.size
        credit, may_change_shards = self._credit - len(writes), False
        changed = b""
        for row_key, value in writes:
            if (prefix := row_key[:DATA_KEY_BYTES]) in prefixes:
                key = row_key[DATA_KEY_BYTES:]
                if pages.update(key, value is not None):
                    changed = key
                    credit -= UPDATE_COST
                    if credit < 0:
                        break
                elif scan is not None:
                    scan.update(prefix, key, value is not None)
            elif row_key < _SHARD_ROWS_START:  # includes the configuration and the shard records
                may_change_shards = True
        self._credit = credit
        self._account(size_before, changed)
        if credit < 0:
            self._discard()
            self._credit = -CREDIT_MAX
            self._rsm.on_writes = self._on_writes_in_debt
        elif may_change_shards and prefixes != self._served_prefixes():
            self._discard()

    def _on_writes_in_debt(self, writes: Sequence[LazyWrite]) -> None:
        """Charge what a batch would have cost, so that a bulk load causes only one discard."""
        self._add_credit()
        self._credit = max(self._credit - UPDATE_COST * len(writes), -CREDIT_MAX)

    def _add_credit(self) -> None:
        listings = self.hits + self.misses - self._queue_lookups
        earned = listings * LOOKUP_CREDIT + self._queue_lookups * QUEUE_LOOKUP_CREDIT
        self._credit, self._earned = min(self._credit + earned - self._earned, CREDIT_MAX), earned

    # Releasing

    def _schedule_review(self) -> None:
        self._has_grown = False
        self._review_timer = self._loop.call_later(
            self._budget.limits.review_seconds, self._review, self.hits, self._budget.refusals
        )

    def _review(self, hits_before: int, refusals_before: int) -> None:
        """Release the index if it is unused, or if other ranges need its memory much more."""
        hits = self.hits - hits_before
        refusals = self._budget.refusals - refusals_before
        # One miss per KiB costs about ten times as much as filling the memory again.
        is_displaced = refusals > max(hits * REFUSALS_PER_HIT_MAX, self._budget.size // KIB)
        if self._has_grown or (hits > 0 and not is_displaced):
            self._schedule_review()
        else:
            self.release()

    def release(self) -> None:
        """Return to the initial state, which has no pages, timer or cost for writes."""
        self._discard()
        self._add_credit()
        self._credit = 0
        if self._review_timer is not None:
            self._review_timer.cancel()
            self._review_timer = None

    def _discard(self) -> None:
        if self._builder is not None:
            self._builder.cancel()
        self._builder = self._scan = self._rsm.on_writes = None
        self._budget.size -= self.pages.size
        # A thread may still read the old pages. They stay correct until the next batch is applied.
        self.pages = KeyPages(self._budget.limits.page_keys)
        self._demand = Demand(self._budget.limits)
