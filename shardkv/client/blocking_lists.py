"""Blocking listings whose first page is fetched on the calling thread.

The thread sends one `list.compact` request to the leader of each group, and only then waits for the
responses. A small listing ends there. The event loop fetches any further pages (`listing.py`).

Invariant: **the first page covers every shard exactly once, or is not used at all.** The requests
divide the shards among the groups by one configuration, and a `CompactPage` covers exactly the
requested shards, even if that configuration is out of date. After any other outcome, the event loop
starts the listing again, so retries, redirects and errors exist only there.

A listing has no effects, and nothing here takes a lock, so it may be interrupted at any point.
"""

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import lru_cache
from itertools import chain
from math import inf
from operator import itemgetter
from threading import get_ident
from typing import Final, NamedTuple

from labrpc.clock import monotonic
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.client.blocking import LoopCaller, iterate_on_loop
from shardkv.client.clerk import Clerk
from shardkv.client.engine.arguments import check_session, positive_seconds, to_bytes
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.leader_pages import PagesUnavailable
from shardkv.client.listing import (
    CALL_SECONDS,
    ListPage,
    PageBuilder,
    ReadArguments,
    bytes_wanted,
    check_position,
    pinned_shard,
    rows_wanted,
)
from shardkv.client.selection import Selection, select
from shardkv.consistency import LINEARIZABLE, Consistency, reading
from shardkv.limits import PAGE_ROWS_MAX
from shardkv.protocol.compact_lists import (
    CACHED_OPTIONS_MAX,
    CompactPage,
    CompactRequest,
    PageOptions,
)
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.internal_keys import are_ordinary, form_of
from shardkv.protocol.lists import LIST_ROWS_MAX, ListEntry

GROUPS_MAX: Final = 8
"""Each request needs a connection, so the event loop runs the listings of more groups than this."""
PAUSE_SECONDS: Final = 1.0
"""After a wasted attempt, listings use the event loop for this long.

Its cause may persist, as with an overloaded or older node, and would double the nodes' work.
"""

FetchPages = Callable[[Sequence[CompactRequest], float], Sequence[CompactPage] | None]
"""Returns the page of each request within a timeout, or None if it cannot send the requests.

It raises `PagesUnavailable` if it sent the requests but cannot use the responses.
"""


class _FirstPage(NamedTuple):
    rows: Sequence[ListEntry]
    more: bool
    has_forms: bool = False
    """Whether a key has the form of an internal one (`protocol/internal_keys.py`)."""


class BlockingLists:
    """The listings of one blocking client, for any number of threads. `Clerk` documents them.

    Create it on the client's event loop.
    """

    def __init__(self, clerk: Clerk, on_loop: LoopCaller, fetch: FetchPages) -> None:
        self._on_loop, self._fetch = on_loop, fetch
        self._lists, self._cluster = clerk._internals.lists, clerk.session().cluster
        engine = clerk._internals.engine
        self._view, self._seconds = engine.shared.view, engine.resolve_timeout(None)
        self._loop_thread = get_ident()
        self._paused_until = -inf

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
        return iter(rows) if rest is None else chain(rows, iterate_on_loop(self._on_loop, rest))

    def _begin(
        self, selection: Selection, after: bytes | None, limit: int | None, how: ReadArguments
    ) -> tuple[Sequence[ListEntry], AsyncIterator[ListEntry] | None]:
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
            except PagesUnavailable:
                self._paused_until = monotonic() + PAUSE_SECONDS
                how = how._replace(elapsed=min(monotonic() - started, seconds / 2))
        if page is None:
            return (), self._lists.rows(selection, after, limit, how)
        rows = page.rows
        if page.has_forms:  # Telling internal rows from users' keys may take further requests.
            options = self._lists.options(selection, how)
            rows = self._on_loop(self._lists.visible, rows, selection, options)
        rows = rows[:limit]
        if not page.more or len(rows) == limit:
            return rows, None
        remaining = None if limit is None else limit - len(rows)
        return rows, self._lists.rows(selection, page.rows[-1].key, remaining, how)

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
        pinned = pinned_shard(routing, prefix)
        groups = _page_options(view.config.number, view.config.shards, pinned, limit, values)
        if len(groups) > GROUPS_MAX:
            return None
        requests = [CompactRequest(options, prefix, after, bounds) for options in groups]
        # Half of the time is reserved for another member, as on the event loop.
        pages = self._fetch(requests, min(CALL_SECONDS, seconds / 2))
        if pages is None:
            return None
        merged = _merge(pages, bounds.reverse)
        for page in pages:
            if not are_ordinary(page.keys) and any(map(form_of, page.keys)):
                if any(key.startswith(HIDDEN) for key in page.keys):
                    raise PagesUnavailable  # Only the event loop skips the chunks of files.
                merged = merged._replace(has_forms=True)
        return merged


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


def _merge(pages: Sequence[CompactPage], reverse: bool) -> _FirstPage:
    """Merge the pages as far as the first one ends whose group has more rows."""
    if len(pages) == 1:
        return _FirstPage(pages[0].entries(), pages[0].more)
    rows = [row for page in pages for row in page.entries()]
    rows.sort(key=itemgetter(0), reverse=reverse)
    ends = {page.keys[-1] for page in pages if page.more}
    for count, row in enumerate(rows, 1):
        if row.key in ends:
            return _FirstPage(rows[:count], more=True)
    return _FirstPage(rows, more=False)
