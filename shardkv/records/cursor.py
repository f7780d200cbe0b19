"""One execution of a query: lists the ranges of its plans, and merges, checks and filters entries.

Both kinds of view run this, by the rules in `inline.py`. Each has its own loop over the batches of
entries, because a coroutine for each record would slow a blocking query down.
"""

from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import partial
from itertools import batched, islice
from typing import TYPE_CHECKING, Any, Final, Self

import msgpack

from shardkv.client.engine.read_session import seal_token, unseal_token
from shardkv.client.indexes.catalogs import Catalog
from shardkv.client.listing import check_limit
from shardkv.client.scope import UncheckedReads
from shardkv.client.txn.optimistic import Transaction
from shardkv.common.limits import PAGE_BYTES_MAX, PAGE_ROWS_MAX
from shardkv.errors import DecodeError, InvalidArgument
from shardkv.protocol.indexes import split_record
from shardkv.protocol.lists import ListEntry
from shardkv.records.indexes.agreement import check_record
from shardkv.records.indexes.plans import EntryListing, Objection, Plan, record_query
from shardkv.records.inline import overlapped, result_of, take
from shardkv.records.results import ViewPage
from shardkv.records.schema import Schema

if TYPE_CHECKING:
    from shardkv.client.stores import ViewStore

READ_AHEAD_FACTOR: Final = 4
"""With a limit, a listing asks for this many more entries for each one that was rejected so far."""
RANGES_AT_ONCE: Final = 32
FIRST_ROWS: Final = 200
"""The most that each of several ranges lists at first, so that they can be read together."""
_FORMAT: Final = "query-1"


class _Range:
    """How far the range of one plan has been listed.

    Attributes:
        ahead: The entries that were listed, but not yet merged with those of other ranges.
        rows: The open listing, which may still return `rows_left` entries.
    """

    __slots__ = ("ahead", "has_started", "is_done", "last", "plan", "rows", "rows_left")

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.ahead: list[ListEntry] = []
        self.last: bytes | None = None
        self.has_started = self.is_done = False
        self.rows: AsyncIterator[ListEntry] | None = None
        self.rows_left: int | None = None

    def position(self, entry: bytes) -> bytes:
        """Return the part of an entry's key that orders it among the entries of all ranges."""
        return entry[len(self.plan.prefix) :]


class Cursor[V]:
    """Returns the entries of a query in batches. Call `start`, and then `more`.

    Attributes:
        seen: The keys of the records that were met. A write may move a record's entry ahead, so
            without this, a loop that raises the indexed field would meet each record again.
    """

    def __init__(
        self,
        store: "ViewStore",
        schema: Schema[V],
        catalog: Catalog,
        plans: Sequence[Plan],
        filters: Sequence[Callable[[V], object]],
        transaction: Transaction | None,
        timeout: float | None,
    ) -> None:
        self.store = store
        self.schema = schema
        self.transaction = transaction
        self.timeout = timeout
        self.seen: set[bytes] = set()
        self._catalog = catalog
        self._plans = plans
        self._filters = filters
        self._ranges = deque(map(_Range, plans))
        self._may_disagree = not plans[0].has_own_definitions or bool(schema.reader)
        self._may_repeat = len(plans) > 1 or not plans[0].is_exact
        self._cleared: set[Objection] = set()
        self._ready: list[ListEntry] = []
        self._left: int | None = None
        self._rejected = 0

    async def start(self, limit: int | None, skipped: Iterable[bytes] = ()) -> Self:
        """Read the first entries, which shows that the index exists.

        A transaction reads all of them now, so that its later writes do not change the result.
        """
        if limit is not None:
            check_limit(limit)
        self._left = limit
        self.seen.update(skipped)
        self._rejected = len(self.seen)
        if self.transaction is None:
            await self._list_next()
        else:
            self._ready = await self.rest()
        return self

    async def more(self) -> list[ListEntry]:
        """Return the next entries of the result, or none at its end."""
        found, self._ready = self._ready, []
        while not found and self._ranges and self._left != 0:
            found = await self._accepted(await self._merged())
        return found

    async def rest(self) -> list[ListEntry]:
        found: list[ListEntry] = []
        while entries := await self.more():
            found += entries
        return found

    async def _merged(self) -> list[ListEntry]:
        """Return the next listed entries in the order of the result, which may be none."""
        await self._list_next()
        ranges, reverse = self._ranges, self._plans[0].reverse
        if len(ranges) == 1 or not self._plans[0].is_sorted:
            first = ranges[0]
            found, first.ahead = first.ahead, []
            if first.is_done:
                ranges.popleft()
            return found
        # An entry that was not listed yet may precede whatever follows this position.
        ends = [each.position(each.last or b"") for each in ranges if not each.is_done]
        end = (max if reverse else min)(ends, default=None)
        merged: list[tuple[bytes, ListEntry]] = []
        for each in ranges:
            listed = [(each.position(entry.key), entry) for entry in each.ahead]
            if end is not None:
                listed = [
                    pair for pair in listed if (pair[0] >= end if reverse else pair[0] <= end)
                ]
            del each.ahead[: len(listed)]
            merged += listed
        self._ranges = deque([each for each in ranges if each.ahead or not each.is_done])
        return [entry for _, entry in sorted(merged, reverse=reverse)]

    async def _list_next(self) -> None:
        """Read further entries of the ranges that may hold the next result and have none ahead."""
        ranges = self._ranges
        needed = [*ranges] if self._plans[0].is_sorted else [ranges[0]]
        if len(ranges) > 1 and self.transaction is None and not needed[0].has_started:
            needed = [*islice(ranges, max(len(needed), RANGES_AT_ONCE))]
            for wave in batched(needed, RANGES_AT_ONCE, strict=False):
                await overlapped(
                    self.store, [partial(self._list, each, FIRST_ROWS) for each in wave]
                )
        else:
            needed = [each for each in needed if not each.ahead and not each.is_done]
            for each in needed:
                await self._list(each, None, self.store)
        for each in needed:
            if each.plan.checks_entries:
                await self._check_order(each)

    async def _list(self, listed: _Range, rows_max: int | None, store: "ViewStore") -> None:
        """Read further entries of a range. With `rows_max`, this leaves no listing open."""
        plan, transaction = listed.plan, self.transaction
        if listed.rows is None:
            listed.rows_left = rows_max
            if self._left is not None:
                wanted = self._left + min(READ_AHEAD_FACTOR * self._rejected, PAGE_ROWS_MAX)
                listed.rows_left = min(wanted, rows_max or wanted)
        if transaction is None:
            listed.rows = listed.rows or self._listing(store, plan, listed.last, listed.rows_left)
            found, has_ended = await take(listed.rows)
        else:
            listing = EntryListing(plan, listed.last, listed.rows_left, transaction.notes.values)
            found, has_ended = await transaction._complete(listing), True
            record_query(transaction.notes.attempt, self._catalog, found)
        if listed.rows_left is not None:
            listed.rows_left -= len(found)
        listed.has_started, listed.is_done = True, has_ended and listed.rows_left != 0
        if has_ended or rows_max:
            listed.rows = None
        if found:
            listed.ahead, listed.last = found, found[-1].key

    def _listing(
        self, store: "ViewStore", plan: Plan, after: bytes | None, limit: int | None
    ) -> AsyncIterator[ListEntry]:
        return store.list(
            plan.prefix, after=after, limit=limit, timeout=self.timeout, **plan.arguments
        )

    async def _check_order(self, listed: _Range) -> None:
        """Raise unless Python could compare the new entries with the bounds and with all others."""
        for entry in listed.ahead:
            if not self._cleared.issuperset(listed.plan.objections_to(entry.key)):
                for plan in self._plans:
                    for objection in plan.objections_to(plan.prefix + listed.position(entry.key)):
                        await self.look_for(plan, objection)

    async def look_for(self, plan: Plan, objection: Objection) -> None:
        """Raise an objection's error unless its range of entries is empty."""
        if objection in self._cleared:
            return
        plan.check_unsent(objection)
        head, (start, end, reason, error) = plan.chosen.head, objection
        with UncheckedReads():
            rows = self.store.list(head, start=start, end=end, limit=1, timeout=self.timeout)
            if [row async for row in rows]:
                raise error(reason)
        self._cleared.add(objection)

    async def _accepted(self, entries: list[ListEntry]) -> list[ListEntry]:
        """Return the entries that are new and pass the filters, up to the limit."""
        found = entries
        if self._may_repeat or self.seen or self._filters:
            found, seen = [], self.seen
            for entry in entries:
                key = split_record(entry.value or b"")[0]
                if key in seen or (self._filters and not await self._passes(entry)):
                    self._rejected += 1
                    continue
                seen.add(key)
                found.append(entry)
                if len(found) == self._left:
                    break
        if self._left is not None:
            del found[self._left :]
            self._left -= len(found)
        return found

    async def _passes(self, entry: ListEntry) -> bool:
        try:
            record = self.item(entry)[1]
        except DecodeError:
            return True  # Its conversion raises this again, and an iteration can then continue.
        for function in self._filters:
            if not await result_of(function, record):
                return False
        return True

    async def entry_of(self, key: bytes, value: bytes) -> ListEntry | None:
        """Return the entry of a record if the query matches it."""
        for plan in self._plans:
            if (entry := plan.entry_of(key, value)) is not None:
                return entry if not self._filters or await self._passes(entry) else None
        return None

    # Other results

    async def count(self) -> int:
        """Let the servers count the matches, unless the client has to see each of them."""
        total = 0
        if self.transaction or self._filters or self._may_disagree:
            await self.start(None)
            while entries := await self.more():
                total += len([*map(self.key, entries)])
            return total
        for plan in self._plans:
            start, other = plan.start, plan.incomparable
            if other and other.start == start:  # A listing would have met these entries first.
                await self.look_for(plan, other)
                start = other.end
            total += await self.store.count(
                plan.prefix, start=start, end=plan.end, timeout=self.timeout
            )
        return total

    async def page(self, limit: int, token: str | None) -> ViewPage[V]:
        """Return a page. Its token names the last entry, so the bounds of the query may change."""
        check_limit(limit)
        limit, order = min(limit, PAGE_ROWS_MAX), self._plans[0].order
        if token is not None:
            self._continue_after(unseal_token(token, "page token"))
        await self.start(limit + 1)  # An extra entry shows whether another page follows.
        found: list[ListEntry] = []
        size = 0
        while entries := await self.more():
            for entry in entries:
                size += len(entry.key) + len(entry.value or b"")
                if found and (len(found) == limit or size > PAGE_BYTES_MAX):
                    token = seal_token(msgpack.packb((_FORMAT, order, found[-1].key)))
                    return ViewPage(tuple(map(self.item, found)), token)
                found.append(entry)
        return ViewPage(tuple(map(self.item, found)), None)

    def _continue_after(self, token: list[Any]) -> None:
        ranges, first = self._ranges, self._plans[0]
        match token:
            case [str(kind), order, bytes(entry)] if (kind, order) == (_FORMAT, first.order):
                own = [each for each in ranges if entry.startswith(each.plan.prefix)]
            case _:
                own = []
        if not own:
            raise InvalidArgument(
                "this page token belongs to a query with other values or another order, or to a "
                "dropped index; start again without one"
            )
        while not first.is_sorted and ranges[0] is not own[0]:
            ranges.popleft()
        for each in ranges if first.is_sorted else own:
            each.last = each.plan.prefix + own[0].position(entry)

    # Conversions

    def item(self, entry: ListEntry) -> tuple[str, V]:
        key, value = split_record(entry.value or b"")
        record = self.schema.decode(key, value)
        if self._may_disagree:
            index, fields = self._plans[0].chosen, self._plans[0].fields
            check_record(self.schema, index, fields, index.terms_in(entry.key), key, value, record)
        return self.schema.name(key), record

    def key(self, entry: ListEntry) -> str:
        if self._may_disagree or self._filters:
            return self.item(entry)[0]
        return self.schema.name(split_record(entry.value or b"")[0])

    def value(self, entry: ListEntry) -> V:
        return self.item(entry)[1]
