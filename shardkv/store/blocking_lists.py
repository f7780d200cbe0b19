"""Blocking listings whose first page is fetched on the calling thread.

The thread sends requests that cover all groups (`leader_pages.py`). A small listing
ends with their responses. The event loop fetches any further pages (`shardkv/client/scan.py`).

Invariant: **the first page covers every shard exactly once, or is not used at all.** The requests
divide the shards among the groups by one configuration, and a page without parts covers exactly the
requested shards, even if that configuration is out of date. After any other outcome, the event loop
starts the listing again, so retries, redirects and errors exist only there.

A listing has no effects, and nothing here takes a lock, so it may be interrupted at any point.
"""

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import lru_cache
from itertools import chain
from math import inf
from threading import get_ident
from typing import Final, NamedTuple

from labrpc.clock import monotonic
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.client.blocking import ROWS_PER_FETCH, LoopCaller
from shardkv.client.engine.arguments import check_session, positive_seconds, to_bytes
from shardkv.client.engine.group_calls import CALL_SECONDS
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.listing import ListPage, PageBuilder, ReadArguments, check_position
from shardkv.client.scan import bytes_wanted, rows_wanted
from shardkv.client.selection import Selection, select
from shardkv.common.limits import PAGE_ROWS_MAX
from shardkv.common.routing import pinned_shard
from shardkv.protocol.consistency import LINEARIZABLE, Consistency, reading
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.indexes import ENTRY
from shardkv.protocol.internal_keys import are_ordinary, form_of
from shardkv.protocol.list_pages import (
    CACHED_OPTIONS_MAX,
    LIST_ROWS_MAX,
    ListReply,
    ListRequest,
    PageOptions,
    entries_of,
)
from shardkv.protocol.lists import ListEntry
from shardkv.store.async_store import AsyncStore
from shardkv.store.leader_pages import PagesUnavailable, PrefixUnavailable

PAUSE_SECONDS: Final = 1.0
"""After a wasted attempt, listings use the event loop for this long.

Its cause may persist, as with an overloaded node, and would double the nodes' work. If the
cause is in the listed keys, only the listings of that prefix pause.
"""
PAUSED_PREFIXES_MAX: Final = 256
GROUPS_MAX: Final = 8
"""Listings of more groups use the event loop, because each group may need its own connection."""

FetchPages = Callable[[Sequence[ListRequest], float], ListReply | None]
"""Returns the merged page of some requests within a timeout, or None if it can send nothing.

It raises `PagesUnavailable` if it sent the requests but cannot use the responses.
"""


type _Chunks = AsyncIterator[Sequence[ListEntry]]


class _FirstPage(NamedTuple):
    rows: Sequence[ListEntry]
    more: bool
    has_forms: bool
    """Whether a key has the form of an internal one (`protocol/internal_keys.py`)."""


class BlockingLists:
    """The listings of one blocking client, for any number of threads. `AsyncStore` documents them.

    Create it on the client's event loop.
    """

    def __init__(self, store: AsyncStore, on_loop: LoopCaller, fetch: FetchPages) -> None:
        self._on_loop = on_loop
        self._fetch = fetch
        self._lists = store._internals.lists
        self._cluster = store.session().cluster
        engine = store._internals.engine
        self._view = engine.shared.view
        self._seconds = engine.resolve_timeout(None)
        self._loop_thread = get_ident()
        self._paused_until = -inf
        self._prefix_paused_until: dict[bytes, float] = {}

    def list_page(
        self,
        prefix: bytes | str = b"",
        *,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        reverse: bool = False,
        delimiter: bytes | str | None = None,
        after: bytes | str | None = None,
        token: str | None = None,
        limit: int = PAGE_ROWS_MAX,
        values: bool = False,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
        max_age: float | None = None,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> ListPage:
        selection = select(prefix, start, end, reverse, delimiter)
        after = None if after is None else to_bytes(after, "after")
        session = check_session(session, self._cluster)
        how = ReadArguments(values, consistency, max_age, session, timeout)
        page = PageBuilder(selection, after, token, limit, values)
        rows, rest = self._begin(selection, page.after, page.rows_needed, how)
        if all(map(page.try_add, rows)) and rest is not None:
            self._on_loop(page.fill, rest)
        return page.build()

    def list(
        self,
        prefix: bytes | str = b"",
        *,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        reverse: bool = False,
        delimiter: bytes | str | None = None,
        after: bytes | str | None = None,
        limit: int | None = None,
        values: bool = False,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
        max_age: float | None = None,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> Iterator[ListEntry]:
        selection = select(prefix, start, end, reverse, delimiter)
        after = None if after is None else to_bytes(after, "after")
        session = check_session(session, self._cluster)
        how = ReadArguments(values, consistency, max_age, session, timeout)
        rows, rest = self._begin(selection, after, limit, how)
        return iter(rows) if rest is None else chain(rows, chain.from_iterable(self._pull(rest)))

    def _pull(self, chunks: _Chunks) -> Iterator[Sequence[ListEntry]]:
        """Yield the rows that the event loop fetches, without a step for each of them."""
        while len(rows := self._on_loop(_next_rows, chunks)) >= ROWS_PER_FETCH:
            yield rows
        yield rows

    def _begin(
        self, selection: Selection, after: bytes | None, limit: int | None, how: ReadArguments
    ) -> tuple[Sequence[ListEntry], _Chunks | None]:
        """Return the rows that this thread can fetch, and what remains for the event loop."""
        check_position(after, limit)
        seconds = self._seconds if how.timeout is None else positive_seconds(how.timeout)
        started, page = monotonic(), None
        if (
            reading(how.consistency, how.max_age) is LINEARIZABLE
            and how.session is None
            and type(how.values) is bool
            and not selection.bounds.delimiter
            and started >= self._paused_until
            and get_ident() != self._loop_thread  # `on_loop` refuses that thread.
        ):
            try:
                page = self._first_page(selection, after, limit, how.values, seconds)
            except PagesUnavailable as error:
                self._pause(selection.scope, error)
                how = how._replace(elapsed=min(monotonic() - started, seconds / 2))
        if page is None:
            return (), self._lists.chunks(
                selection, self._lists.options(selection, how), after, limit
            )
        rows = page.rows
        if page.has_forms:  # Telling internal rows from users' keys may take further requests.
            options = self._lists.options(selection, how)
            rows = self._on_loop(self._lists.visible, rows, selection, options)
        rows = rows[:limit]
        if not page.more or len(rows) == limit:
            return rows, None
        remaining = None if limit is None else limit - len(rows)
        options = self._lists.options(selection, how)
        return rows, self._lists.chunks(selection, options, page.rows[-1].key, remaining)

    def _pause(self, prefix: bytes, cause: PagesUnavailable) -> None:
        until = monotonic() + PAUSE_SECONDS
        if isinstance(cause, PrefixUnavailable):
            if len(self._prefix_paused_until) >= PAUSED_PREFIXES_MAX:
                self._prefix_paused_until.clear()
            self._prefix_paused_until[prefix] = until
        else:
            self._paused_until = until

    def _first_page(
        self,
        selection: Selection,
        after: bytes | None,
        limit: int | None,
        values: bool,
        seconds: float,
    ) -> _FirstPage | None:
        view, routing = self._view.view, self._view.routing
        if view is None or routing is None:
            return None
        prefix, bounds = selection.scope, selection.bounds
        if self._prefix_paused_until and monotonic() < self._prefix_paused_until.get(prefix, -inf):
            return None
        pinned = pinned_shard(routing, prefix)
        groups = _page_options(view.config.number, view.config.shards, pinned, limit, values)
        if len(groups) > GROUPS_MAX:
            return None
        requests = [ListRequest(options, prefix, after, bounds) for options in groups]
        # Half of the time is reserved for another member, as on the event loop.
        page = self._fetch(requests, min(CALL_SECONDS, seconds / 2))
        if page is None:
            return None
        if prefix.startswith(ENTRY):  # A query asks for these rows, so none is left out.
            return _FirstPage(entries_of(page), page.more, has_forms=False)
        has_forms = not are_ordinary(page.keys) and any(map(form_of, page.keys))
        if has_forms and any(key.startswith(HIDDEN) for key in page.keys):
            raise PrefixUnavailable  # Only the event loop skips the chunks of files.
        return _FirstPage(entries_of(page), page.more, has_forms)


async def _next_rows(chunks: _Chunks) -> Sequence[ListEntry]:
    """Return at least `ROWS_PER_FETCH` rows, and fewer only at the end."""
    rows: list[ListEntry] = []
    async for chunk in chunks:
        rows += chunk
        if len(rows) >= ROWS_PER_FETCH:
            break
    return rows


@lru_cache(CACHED_OPTIONS_MAX)
def _page_options(
    config_number: int,
    owners: tuple[GroupId, ...],
    pinned: ShardId | None,
    limit: int | None,
    values: bool,
) -> tuple[PageOptions, ...]:
    """Divide all shards, or only the pinned one, among their owners."""
    listed = range(len(owners)) if pinned is None else [pinned]
    groups: dict[GroupId, list[ShardId]] = {}
    for shard in listed:
        groups.setdefault(owners[shard], []).append(ShardId(shard))
    found = []
    for gid, shards in groups.items():
        rows_max = LIST_ROWS_MAX if limit is None else rows_wanted(limit, len(shards), len(listed))
        options = PageOptions(
            gid,
            config_number,
            stale=False,
            age_ms_max=0,
            values=values,
            rows_max=rows_max,
            bytes_max=bytes_wanted(len(groups)),
            shards=tuple(shards),
        )
        found.append(options)
    return tuple(found)
