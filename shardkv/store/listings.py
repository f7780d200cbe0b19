"""The asyncio client's listings, counts, usage reports and watches."""

from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import TYPE_CHECKING

from shardkv.client.engine.arguments import check_progress, check_session, to_bytes
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.listing import ListPage, ReadArguments
from shardkv.client.scope import current_scopes
from shardkv.client.selection import select
from shardkv.client.txn.joined import JoinedListing, refuse_older_iterator
from shardkv.client.txn.read_write_set import next_moment
from shardkv.common.limits import PAGE_ROWS_MAX
from shardkv.protocol.consistency import Consistency
from shardkv.protocol.lists import ListEntry
from shardkv.store.keys import KeyMethods

if TYPE_CHECKING:
    from shardkv.client.usage_reports import HotReport, UsageReport
    from shardkv.client.watches import Watch


class ListingMethods(KeyMethods):
    """The methods of `shardkv.aio.Store` that read or watch a range of keys."""

    async def list_page(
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
        """Return one page of the keys that start with `prefix`, in byte order.

        A page holds at most 1,000 keys or about 1 MiB. The guarantees and errors are the same as
        for `list`.

        Args:
            prefix: The prefix of the keys to list.
            start: The inclusive lower bound, as for `list`.
            end: The exclusive upper bound, as for `list`.
            reverse: Whether to list in descending order.
            delimiter: List only one level below `prefix`, as for `list`.
            after: Start after this key. Cannot be combined with `token`.
            token: The token of the previous page, which must have had the same `prefix`, `start`,
                `end`, `reverse`, `delimiter` and `values`.
            limit: The maximum number of keys, at least 1. Values above 1,000 are treated as 1,000.
            values: Whether to include the values.
            consistency: The consistency level, as for `get`.
            max_age: The maximum staleness of a stale read, as for `get`.
            session: A session, as for `get`.
            timeout: The timeout in seconds.

        Raises:
            InvalidArgument: The token was truncated or modified, or belongs to a different listing.
        """
        self._refuse_in_transaction("list_page", is_read=True)
        selection = select(prefix, start, end, reverse, delimiter)
        after = None if after is None else to_bytes(after, "after")
        session = check_session(session, self._cluster)
        how = ReadArguments(values, consistency, max_age, session, timeout)
        return await self._internals.lists.page(selection, after, token, limit, how)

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
    ) -> AsyncIterator[ListEntry]:
        """Iterate over the keys that start with `prefix`, in byte order across all shards.

        Use it as in `for row in kv.list("user/")`, or with `async for` on an asyncio client. Keys
        are fetched in pages, so memory use is bounded.

        Every key that exists throughout the listing is returned, and no key is returned twice. The
        listing is not a snapshot, however: each page reflects the time at which it was read.
        Internal rows, such as lock claims and the segments of Redis collections, are left out.

        Args:
            prefix: The prefix of the keys to list. By default, all keys are listed.
            start: List only keys that are greater than or equal to this one.
            end: List only keys that are less than this one. If it is not greater than `start`, the
                listing is empty.
            reverse: Whether to list in descending order. `start` remains the lower bound.
            delimiter: List only one level below `prefix`. Keys that contain the delimiter after the
                prefix are replaced by one entry for each common prefix, which ends with the
                delimiter and whose `is_prefix` is true.
            after: Resume after this key or common prefix, in the direction of the listing.
            limit: The maximum number of entries, or None for all.
            values: Whether to include the values. If false, each entry's `value` is None.
            consistency: The consistency level, as for `get`.
            max_age: The maximum staleness of a stale read, as for `get`.
            session: A session, as for `get`.
            timeout: The timeout for each page, in seconds.

        Raises:
            InvalidArgument: An argument is out of range, or the consistency level is unknown.
            TooStale: No replica is known to be fresh enough for the next page.
            Unavailable: The next page did not arrive in time. After this error or `TooStale`, you
                can resume by passing the last key as `after`.
        """
        if current_scopes() and (transaction := self._transaction()) is not None:
            listing = JoinedListing(
                transaction.notes, self._cluster, prefix, start=start, end=end, reverse=reverse,
                delimiter=delimiter, after=after, limit=limit, values=values,
                consistency=consistency, max_age=max_age, session=session,
            )  # fmt: skip
            return transaction._list(listing)
        selection = select(prefix, start, end, reverse, delimiter)
        after = None if after is None else to_bytes(after, "after")
        session = check_session(session, self._cluster)
        how = ReadArguments(values, consistency, max_age, session, timeout)
        on_start = partial(refuse_older_iterator, self._internals, next_moment())
        return self._internals.lists.rows(selection, after, limit, how, on_start)

    async def count(
        self,
        prefix: bytes | str = b"",
        *,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
        max_age: float | None = None,
        session: ReadSession | None = None,
        progress: Callable[[int], object] | None = None,
        timeout: float | None = None,
    ) -> int:
        """Return the number of keys that `list` would return, without transferring them.

        The servers scan the keys in bounded steps, so the time grows with their number.
        Like a listing, a count is not a snapshot: a key that exists throughout is counted exactly
        once, and a key that is created or deleted meanwhile may or may not be counted.

        Args:
            prefix: The prefix of the keys to count. By default, all keys are counted.
            start: Count only keys that are greater than or equal to this one.
            end: Count only keys that are less than this one.
            consistency: The consistency level, as for `get`.
            max_age: The maximum staleness of a stale read, as for `get`.
            session: A session, as for `get`.
            progress: Called with the number of keys counted so far, as for `delete_prefix`.
            timeout: The timeout for each step, in seconds.

        Raises:
            InvalidArgument: An argument is out of range, or the consistency level is unknown.
            TooStale: No replica is known to be fresh enough for the next step.
            Unavailable: The next step did not finish in time.
        """
        if self._transaction() is not None:
            rows = self.list(
                prefix,
                start=start,
                end=end,
                consistency=consistency,
                max_age=max_age,
                session=session,
            )
            return len([row async for row in rows])
        selection = select(prefix, start, end)
        session = check_session(session, self._cluster)
        options = ReadArguments(False, consistency, max_age, session, timeout)
        lists = self._internals.lists
        return await lists.count(
            selection, lists.options(selection, options), progress=check_progress(progress)
        )

    async def usage(
        self,
        prefix: bytes | str = b"",
        *,
        delimiter: bytes | str = b"/",
        depth: int = 1,
        limit: int = 10,
        progress: Callable[[int], object] | None = None,
        timeout: float | None = None,
    ) -> "UsageReport":
        """Return the number and size of the keys under `prefix`, by prefix and by shard.

        The nodes scan the keys in small steps and send no values. Like a listing, the scan is not a
        snapshot: it counts a key that exists throughout exactly once, even if its shard migrates.

        Args:
            prefix: The prefix of the keys to count. The user must be allowed to list it.
            delimiter: Separates the levels of a key.
            depth: The number of levels below `prefix` by which keys are grouped, at most 32.
            limit: The number of largest prefixes and keys to return, at most 100.
            progress: Called with the number of keys scanned so far, as for `delete_prefix`.
            timeout: How long the scan may go without progress, in seconds.

        Raises:
            Unavailable: A group did not respond.
        """
        from shardkv.client.usage import SizeScan  # Imported on first use.
        from shardkv.protocol.usage import ScanOptions

        self._refuse_in_transaction("usage", is_read=True)
        options = ScanOptions(
            to_bytes(prefix, "prefix"), to_bytes(delimiter, "delimiter"), depth, limit
        )
        engine = self._operations
        seconds = engine.resolve_timeout(timeout)
        return await SizeScan(engine.network, options, seconds, check_progress(progress)).run()

    async def hot(
        self, prefix: bytes | str = b"", *, limit: int = 10, timeout: float | None = None
    ) -> "HotReport":
        """Return the busiest shards and keys, estimated from a sample of recent operations.

        Nodes that do not respond are named in the report's `missing`.

        Args:
            prefix: The prefix of the keys to report. The user must be allowed to list it.
            limit: The number of most read and of most written keys, at most 100. With 0, the report
                has only shards and needs no key permissions.
            timeout: The timeout in seconds.

        Raises:
            Unavailable: No node reported its traffic.
        """
        from shardkv.client.usage import fetch_hot  # Imported on first use.

        engine = self._operations
        return await fetch_hot(
            engine.network, to_bytes(prefix, "prefix"), limit, engine.resolve_timeout(timeout)
        )

    def watch(
        self,
        prefix: bytes | str = b"",
        *,
        key: bytes | str | None = None,
        existing: bool = False,
        timeout: float | None = None,
    ) -> "Watch":
        """Watch a prefix or a single key for changes.

        The watch yields a `Change` with the latest state of each key that changed. Intermediate
        states may be skipped, but no key is missed, even across failovers and shard migrations.

        ```python
        for change in kv.watch("config/"):
            print(change.key, change.value)  # value is None if the key was deleted
        ```

        A blocking watch is established when this method returns. An asyncio watch, which is used
        with `async for`, starts in the background and covers every later write of this client.
        Await or enter it to be sure of other clients' writes too. It reports invalid arguments
        immediately, and all other errors when it is first awaited, entered or iterated.

        Args:
            prefix: Watch all keys that start with this prefix.
            key: Watch only this key, instead of a prefix.
            existing: Report the keys that already exist first.
            timeout: The time allowed for establishing the watch, in seconds. The watch then runs
                until it is closed.

        Raises:
            InvalidArgument: An argument is invalid, or more than 1,000,000 keys match.
            Unavailable: The watch could not be established in time.
            Closed: The store is closed.
            PermissionDenied: The user may not watch these keys. This also ends a running watch.
            IncompatibleCluster: The cluster was replaced. This also ends a running watch.
        """
        self._refuse_in_transaction("watch", is_read=True)
        return self._internals.watches().watch(prefix, key, existing, timeout)
