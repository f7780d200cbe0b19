"""The asyncio client for the whole store: `shardkv.aio.Store`.

This module contains the public methods, which only validate their arguments and delegate:

- Every write is planned by `write_plan.py` and executed by `writer.py`.
- A call inside a transaction or lock is covered by it (`scope.py`). A method must write through
  `ClientInternals.write`, read through `_transaction`, or call `_refuse_in_transaction`.
- `Operations` (`engine/operations.py`) runs single-key reads and writes and documents their
  possible outcomes.
- `Transactions`, a subclass of `Operations` with its own links, runs transactions. `TtlClient`
  runs TTL operations on such an engine.
- `ClientInternals` (`internals.py`) owns these engines, and has the operations that only shardkv's
  own components use. `HintedClient` (`hinted_client.py`) runs requests with `consistency="one"`.
- `bulk.py` runs `get_many`, `put_many` and the writes of imports.
- Listings, views, watches, caches, leases, locks and files each have their own module.

`shardkv/common/consistency.py` describes the consistency levels of reads.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from itertools import islice, repeat
from os import PathLike
from random import Random
from typing import TYPE_CHECKING, Any, Final, Literal, NoReturn, TypeVar, cast, overload

from labrpc.calls import BULK
from labrpc.transport import Address, Transport
from shardctrler.types import ShardId
from shardkv.client.engine.arguments import (
    check_progress,
    check_session,
    collection_items,
    encode_key,
    new_ttl_ms,
    positive_seconds,
    to_bytes,
    to_dict,
    to_ttl_ms,
)
from shardkv.client.engine.cluster_view import Controller
from shardkv.client.engine.inner_forms import check_readable, value_row
from shardkv.client.engine.operation import Pending
from shardkv.client.engine.operations import TIMEOUT_SECONDS, TIMEOUT_SECONDS_MAX, Operations
from shardkv.client.engine.priority import PRIORITY, prioritized
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.engine.replica_link import ReadPending
from shardkv.client.engine.shared_state import Tracer
from shardkv.client.internals import ClientInternals
from shardkv.client.listing import ListPage, ReadArguments
from shardkv.client.scope import Outside, current_scopes, fences_of
from shardkv.client.selection import select
from shardkv.client.txn.joined import JoinedListing, refuse_in_transaction, refuse_older_iterator
from shardkv.client.txn.optimistic import (
    Transaction,
    current_transaction,
    rewrite_with_ttl,
    transact,
)
from shardkv.client.txn.read_write_set import next_moment
from shardkv.client.txn.snapshots import snapshot, snapshot_range
from shardkv.client.write_plan import (
    Shape,
    WriteRequest,
    add_request,
    batch_request,
    single_request,
    txn_request,
)
from shardkv.common.consistency import (
    ONE,
    Consistency,
    reading,
)
from shardkv.common.coordination import Holder
from shardkv.common.limits import (
    LEASE_SECONDS,
    PAGE_ROWS_MAX,
    RENEW_KEYS_MAX,
    TRANSACTION_BYTES_MAX,
    TRANSACTION_OPERATIONS_MAX,
)
from shardkv.common.routing import Routing
from shardkv.common.transactions import Range, TxnCheck, TxnResult, TxnWrite
from shardkv.common.types import KEEP, BatchOperation, Keep, KeyVersion, Row, RowWithTtl
from shardkv.errors import (
    InvalidArgument,
    OutcomeUnknown,
    ShardKVError,
    TransactionCount,
    TransactionTooLong,
)
from shardkv.protocol.commands import (
    Check,
    CheckKind,
    IdempotencyKey,
    Op,
    Participant,
    check_transaction,
)
from shardkv.protocol.hinted_handoff import (
    HintedOp,
    original_of,
    sibling_prefix,
)
from shardkv.protocol.lists import ListEntry
from shardkv.util.lazy_import import fork_safe

if TYPE_CHECKING:
    from shardkv.client.bulk import PutRow
    from shardkv.client.key_range import KeyRange
    from shardkv.client.usage_reports import HotReport, UsageReport
    from shardkv.client.watches import Watch
    from shardkv.recipes.cache import Cache
    from shardkv.recipes.files import Files
    from shardkv.recipes.leases import Lease
    from shardkv.recipes.locks import Lock
    from shardkv.records.async_view import View
    from shardkv.records.codecs import Codec
    from shardkv.transfer.formats.rows import ExportResult, ImportResult

__all__ = ["TIMEOUT_SECONDS", "TIMEOUT_SECONDS_MAX", "AsyncStore", "Controller", "Store"]


Key = TypeVar("Key", bound=bytes | str)
Default = TypeVar("Default")
T = TypeVar("T")

CONCURRENT_KEYS_MAX: Final = 1_024
"""Maximum number of operations that `get_many` and `put_many` have in flight."""
LOCK_SECONDS: Final = 15.0
CACHE_MIB: Final = 16.0
CACHE_SECONDS: Final = 10.0
_LINEARIZABLE: Final = Consistency.LINEARIZABLE
_PUT: Final = Op.PUT  # An enum lookup takes 60 ns.


class Store:
    """An asyncio client for an embedded store or a cluster.

    `shardkv.aio.open` and `shardkv.aio.connect` return this class. It supports concurrent
    operations from any number of tasks, but only on the event loop on which it was opened.

    Keys and values are bytes, and strings are encoded as UTF-8. A key has 1 to 4,096 bytes and a
    value at most 1 MiB; use `files` for larger data. Timeouts are in seconds and default to the
    `timeout` passed to `open` or `connect`.

    ```python
    async with shardkv.aio.connect("host:7400") as kv:
        await kv.put("greeting", "hello")
        assert await kv.get("greeting") == b"hello"
    ```
    """

    def __init__(
        self,
        transport: Transport,
        controller: Controller,
        *,
        rng: Random,
        routing: Routing | None = None,
        timeout: float = TIMEOUT_SECONDS,
        cluster: bytes = b"",
        nodes: Callable[[], Sequence[Address]] | None = None,
        new_transport: Callable[[], Transport] | None = None,
        clock: Callable[[], float] | None = None,
        tracer: Tracer | None = None,
        first_seq: Callable[[], int] | None = None,
        wall_clock: Callable[[], float] | None = None,
    ) -> None:
        """Create a client on the running loop. Programs use `open` or `connect` instead.

        Args:
            transport: Sends the frames. The caller remains responsible for closing it.
            controller: The source of configurations.
            rng: The RNG for jitter and random IDs.
            routing: Maps keys to shards. If None, the default routing is used with the
                configuration's number of shards.
            timeout: The default timeout for operations, in seconds.
            cluster: The cluster ID, which is included in session tokens.
            nodes: Returns the known node addresses (see `Operations`).
            new_transport: Creates a transport for the long polls of watches, because a connection
                allows only a limited number of concurrent calls, and for the keepalives of slow
                transactions. If None, they share `transport`.
            clock: Returns seconds that include time in suspend. If None, the loop's clock is used.
            tracer: Records a span for each operation, or None to disable tracing.
            first_seq: Returns the first sequence number of a new session. By default, `rng`
                draws it.
            wall_clock: Returns the Unix time, by which waiting transactions of different clients
                take turns. If None, the loop's clock is used.
        """
        self._loop = asyncio.get_running_loop()
        self._operations = Operations(
            transport,
            controller,
            rng=rng,
            routing=routing,
            timeout=timeout,
            cluster=cluster,
            nodes=nodes,
            tracer=tracer,
            first_seq=first_seq,
        )
        self._operations.shared.new_transport = new_transport
        self._operations.shared.wall_clock = wall_clock or self._loop.time
        self._cluster = cluster
        self._internals = ClientInternals(
            self._operations,
            rng=rng,
            routing=routing,
            timeout=timeout,
            cluster=cluster,
            nodes=nodes,
            clock=clock,
        )
        self._hints = self._internals.hints

    def __copy__(self) -> "AsyncStore":
        """Return this client, which has no local data to copy."""
        return self

    def __deepcopy__(self, memo: object) -> "AsyncStore":
        return self

    def __reduce_ex__(self, protocol: object) -> NoReturn:
        raise TypeError(
            "an asyncio client cannot be pickled, because it belongs to its event loop. Pass the "
            "endpoints or the directory instead, and open a client in each process"
        )

    async def compact(self, *, timeout: float | None = None) -> int:
        """Free the disk space of deleted data in an embedded store now.

        An open store frees most of this space by itself within minutes. This call rewrites all of
        its data, while other operations continue.

        Args:
            timeout: How long to wait, in seconds. Defaults to 10 minutes.

        Returns:
            The number of bytes freed, which is 0 for an in-memory store.

        Raises:
            InvalidArgument: This is a client of a cluster. Use `shardkv ctl compact` instead.
            Unavailable: The timeout expired, in which case the compaction continues, or the disk
                has too little free space to compact everything.
        """
        if self._internals.compactor is None:
            raise InvalidArgument(
                "only an embedded store can be compacted by its client; run `shardkv ctl compact`"
            )
        return await self._internals.compactor(timeout)

    async def aclose(self) -> None:
        """Cancel pending operations and close the store. Further calls have no effect.

        When this returns, the connections are closed and an embedded store's directory is released.
        """
        await self.close()

    async def close(self) -> None:
        """Close the store. This is the same as `aclose`."""
        if self._internals.close_callback is not None:
            await self._internals.close_callback()
        await self._internals.stop()

    # Reads and writes

    @overload
    async def get(
        self,
        key: bytes | str,
        default: None = None,
        *,
        consistency: Consistency | str = ...,
        max_age: float | None = ...,
        session: ReadSession | None = ...,
        timeout: float | None = ...,
    ) -> bytes | None: ...
    @overload
    async def get(
        self,
        key: bytes | str,
        default: Default,
        *,
        consistency: Consistency | str = ...,
        max_age: float | None = ...,
        session: ReadSession | None = ...,
        timeout: float | None = ...,
    ) -> bytes | Default: ...
    async def get(
        self,
        key: bytes | str,
        default: object = None,
        *,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
        max_age: float | None = None,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> object:
        """Return the value of a key, or `default` if the key does not exist.

        Args:
            key: The key to read.
            default: The value to return if the key does not exist.
            consistency: `"linearizable"` reflects every write acknowledged before the call.
                `"spread"` gives the same guarantee from any replica. `"stale"` reads from any
                replica and may be up to `max_age` seconds old. `"one"` is like `"stale"`, except
                for a key under `hinted_handoff_prefixes` when neither `max_age` nor `session` is
                given: it then returns what one node has, however old. A hinted write has version 0.
            max_age: For a stale read, the maximum staleness in seconds. The result reflects every
                write acknowledged at least this long before the call. Defaults to 10.
            session: A session from `session()`. The result is at least as new as everything that
                the session has seen, and the session is updated with it.
            timeout: The timeout in seconds.

        Raises:
            InvalidArgument: The key is empty or too long, or the consistency level is unknown.
            IsAFile, IsARedisCollection: The key holds a file or a Redis collection.
            TooStale: No replica is known to be fresh enough for a stale read.
            Unavailable: No response arrived in time.
        """
        row = await self.get_row(
            key, consistency=consistency, max_age=max_age, session=session, timeout=timeout
        )
        return default if row.value is None else row.value

    async def get_row(
        self,
        key: bytes | str,
        *,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
        max_age: float | None = None,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> Row:
        """Return the value and version of a key, or `Row(None, 0)` if the key does not exist.

        Pass the version to `put` as `if_version` to compare and swap. The arguments and errors are
        the same as for `get`.
        """
        how = reading(consistency, max_age)
        if current_scopes() and (transaction := self._transaction()) is not None:
            transaction.notes.attempt.add_session(check_session(session, self._cluster))
            return value_row(key, await transaction._row(encode_key(key)))
        cached_row = self._internals.cached_row
        if cached_row is not None and how.consistency is _LINEARIZABLE and session is None:
            name = encode_key(key)
            if not self._hints.tracks_reads and (cached := cached_row(name)) is not None:
                await self._finish_cached_read(timeout)
                return value_row(name, cached)
        future = self._loop.create_future()
        if how.consistency is _LINEARIZABLE:
            pending = Pending(future, encode_key(key))
            if session is not None:
                pending.read_session = check_session(session, self._cluster)
        else:
            name = encode_key(key)
            pending = ReadPending(future, name, how, check_session(session, self._cluster))
            if consistency == ONE and session is None and max_age is None:
                reply = await self._hints.request(HintedOp.GET, name, None, timeout)
                if reply is not None:
                    return value_row(key, Row(reply.value, reply.version))
        row: Row
        if self._hints.hint_nodes is None:
            row = await self._operations.run(pending, timeout)
        else:
            row = await self._hints.read_from_group(encode_key(key), pending, timeout)
        return value_row(key, row)

    async def _finish_cached_read(self, timeout: float | None) -> None:
        """Make the checks that the engine would, and let other tasks run beside a polling loop."""
        self._operations.check_open()
        if timeout is not None:
            positive_seconds(timeout)
        await asyncio.sleep(0)

    async def put(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        ttl: float | timedelta | Keep | None = None,
        if_version: int | None = None,
        session: ReadSession | None = None,
        idempotency_key: IdempotencyKey | str | bytes | None = None,
        consistency: Consistency | str | None = None,
        timeout: float | None = None,
    ) -> KeyVersion:
        """Set the value of a key.

        Args:
            key: The key to write, 1 to 4,096 bytes.
            value: The new value, at most 1 MiB.
            ttl: The time after which the key expires, in seconds or as a `timedelta`, from 1 ms to
                10 years. A put replaces the TTL: None removes it, and `KEEP` leaves it unchanged.
            if_version: Write only if the key has this version (compare-and-swap). Use 0 to write
                only if the key does not exist.
            session: A session from `session()`. Later reads in the session reflect this write.
            idempotency_key: 1 to 255 bytes that identify this write. For 24 hours, a retry with the
                same key and idempotency key returns the original result without being applied
                again. Any process can therefore retry a write whose outcome is unknown.
            consistency: With `"one"`, a single node stores the write on its disk if the quorum is
                unavailable, and delivers it later (hinted handoff). This applies only to keys under
                the `hinted_handoff_prefixes` setting, and only to writes without `ttl`,
                `if_version`, `session` and `idempotency_key`. All other writes need a quorum.
                With `"all"`, the call also waits until every replica has the write on disk
                (see `wait_for_replicas`).
            timeout: The timeout in seconds.

        Returns:
            The key's new version, or 0 for a hinted write. Versions increase with every write and
            may skip numbers. An unchanged version means that the key has not been written since.

        Raises:
            InvalidArgument: The key, value, TTL or version is out of range. Nothing was written.
            VersionMismatch: The key's version differs from `if_version`. Nothing was written.
            IdempotencyKeyReused: The idempotency key was used for a different request.
            Unavailable: No node accepted the write in time. It was not applied.
            OutcomeUnknown: The write was sent, but no response arrived in time. It may have been
                applied.
            NotEnoughReplicas: With `"all"`, the write is committed, but too few replicas confirmed
                it in time. This is a subclass of `OutcomeUnknown`.
        """
        options = session, idempotency_key, consistency, self._cluster
        request = single_request(_PUT, key, value, ttl, if_version, *options)
        return KeyVersion((await self._internals.write(request, timeout)).versions[0])

    async def append(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        ttl: float | timedelta | Keep | None = KEEP,
        session: ReadSession | None = None,
        idempotency_key: IdempotencyKey | str | bytes | None = None,
        timeout: float | None = None,
    ) -> KeyVersion:
        """Append to the value of a key, and return the key's new version.

        A missing key counts as empty. The key keeps its TTL, unless `ttl` sets a new one or is
        None, which removes it. The other arguments and errors are the same as for `put`.

        Raises:
            ValueTooLong: The value would exceed 1 MiB, or the key holds a file or a Redis
                collection. The old value is kept.
        """
        options = session, idempotency_key, None, self._cluster
        request = single_request(Op.APPEND, key, value, ttl, None, *options)
        return KeyVersion((await self._internals.write(request, timeout)).versions[0])

    async def delete(
        self,
        key: bytes | str,
        *,
        if_version: int | None = None,
        session: ReadSession | None = None,
        idempotency_key: IdempotencyKey | str | bytes | None = None,
        consistency: Consistency | str | None = None,
        timeout: float | None = None,
    ) -> None:
        """Delete a key.

        Deleting a key that does not exist succeeds, unless `if_version` requires it to exist. The
        arguments and errors are the same as for `put`.
        """
        options = session, idempotency_key, consistency, self._cluster
        request = single_request(Op.DELETE, key, b"", None, if_version, *options)
        await self._internals.write(request, timeout)

    async def get_many(
        self,
        keys: Iterable[Key],
        *,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
        max_age: float | None = None,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> dict[Key, bytes | None]:
        """Read many keys concurrently, which is much faster than reading them one at a time.

        The reads are independent; use `snapshot` to read all keys at a single point in time. If any
        read fails, the error of the first such key is raised, as by `get`.

        Args:
            keys: The keys to read.
            consistency: The consistency level, as for `get`.
            max_age: The maximum staleness of a stale read, as for `get`.
            session: A session, as for `get`.
            timeout: The timeout for each key, in seconds.

        Returns:
            A dictionary that maps each key to its value, or to None if the key does not exist.
        """
        wanted = collection_items(keys)
        is_plain = consistency == _LINEARIZABLE and max_age is None and session is None
        is_plain = is_plain and self._transaction() is None
        if is_plain and not self._hints.tracks_reads and self._operations.shared.tracer is None:
            from shardkv.client.bulk import get_cached_values, get_values  # Imported on first use.

            values: dict[Key, bytes | None] = {}
            for begin in range(0, len(wanted), CONCURRENT_KEYS_MAX):
                wave = wanted[begin : begin + CONCURRENT_KEYS_MAX]
                missing: Sequence[Key] = wave
                if (cached_row := self._internals.cached_row) is not None:
                    found, missing = get_cached_values(cached_row, wave)
                    values.update(found)
                    await self._finish_cached_read(timeout)
                values.update(
                    zip(missing, await get_values(self._operations, missing, timeout), strict=True)
                )
            return values

        async def one(key: Key) -> bytes | None:
            return await self.get(
                key, consistency=consistency, max_age=max_age, session=session, timeout=timeout
            )

        found, failure = await for_each_key(one, wanted)
        if failure is not None:
            raise failure
        return found

    async def put_many(
        self,
        values: Mapping[Key, bytes | str],
        *,
        ttl: float | timedelta | Keep | None = None,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> dict[Key, KeyVersion]:
        """Write many keys concurrently. The writes are not atomic; use `batch` for that.

        If any write fails, the error of the first such key is raised, as by `put`. The other keys
        are still written, and a note on the exception says how many succeeded.

        Args:
            values: A mapping from keys to their new values.
            ttl: The TTL of every key, as for `put`.
            session: A session, as for `put`.
            timeout: The timeout for each key, in seconds.

        Returns:
            A dictionary that maps each key to its new version.
        """

        items = to_dict(values, "values", "{key: value}")
        to_ttl_ms(ttl)  # Report an invalid TTL once, even if there are no keys.
        rows = zip(items, items.values(), repeat(ttl))
        outcomes = await self._put_each(rows, session, timeout)
        errors = [outcome for outcome in outcomes if isinstance(outcome, ShardKVError)]
        if errors:
            written = len(items) - len(errors)
            errors[0].add_note(f"put_many: {written} of {len(items)} keys were written")
            raise errors[0]
        return dict(zip(items, cast("list[KeyVersion]", outcomes), strict=True))

    async def batch(
        self,
        operations: Iterable[BatchOperation],
        *,
        session: ReadSession | None = None,
        idempotency_key: IdempotencyKey | str | bytes | None = None,
        timeout: float | None = None,
    ) -> Sequence[KeyVersion]:
        """Apply several writes atomically.

        The operations are applied in order, each sees the effects of those before it, and no reader
        sees a partial batch. A batch is cheapest if all of its keys have the same `{tag}`. It can
        raise the same errors as `put`.

        Args:
            operations: 1 to 128 `Put`, `Append` and `Delete` operations, with at most 1 MiB of keys
                and values in total. Each write may have its own `ttl`.
            session: A session, as for `put`.
            idempotency_key: As for `put`, but scoped to the shard. All keys must then be in one
                shard.
            timeout: The timeout in seconds.

        Returns:
            The new version of each operation's key, in order, with 0 for a delete.

        Raises:
            NotOneShard: The batch has an idempotency key and spans several shards. This is a
                subclass of `InvalidArgument`.
            VersionMismatch: An `if_version` did not match. `error.operation` is the zero-based
                index of the operation. Nothing was written.
            ValueTooLong: A value would exceed 1 MiB. `error.operation` is set, and nothing was
                written.
        """
        request = batch_request(operations, session, idempotency_key, self._cluster)
        return [*map(KeyVersion, (await self._internals.write(request, timeout)).versions)]

    async def wait_for_replicas(
        self, keys: Iterable[bytes | str | Range], *, timeout: float | None = None
    ) -> int:
        """Wait until every replica has the acknowledged writes to these keys on disk.

        This gives any earlier write, such as a batch or transaction, the guarantee of
        `consistency="all"`. If the nodes set `write_quorum`, that many replicas suffice while the
        others are down or more than 5 seconds behind.

        Args:
            keys: The keys that were written. For a transaction, include those of its checks, and
                each `Range` that it checked.
            timeout: The timeout in seconds.

        Returns:
            The number of replicas that have the writes, in the group that has the fewest.

        Raises:
            InvalidArgument: There are no keys, or one is invalid.
            NotEnoughReplicas: Too few replicas confirmed the writes in time.
        """
        self._refuse_in_transaction("wait_for_replicas")
        return await self._internals.wait_for_replicas(keys, timeout=timeout)

    # Deleting many keys

    async def delete_many(
        self,
        keys: Iterable[Key],
        *,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> dict[Key, bool]:
        """Delete many keys concurrently. The deletes are not atomic; use `batch` for that.

        If a key is invalid, nothing is deleted. If a delete fails, its error is raised as by
        `delete`. The other keys are still deleted, and `error.deleted` says how many existed.

        Args:
            keys: The keys to delete.
            session: A session, as for `put`.
            timeout: The timeout for each key, in seconds.

        Returns:
            A dictionary that maps each key to whether it existed.
        """
        from shardkv.client.range_delete import delete_and_report  # Imported on first use.

        names = {key: encode_key(key) for key in collection_items(keys)}
        unknown: list[OutcomeUnknown] = []

        async def one(name: bytes) -> bool:
            try:
                return await delete_and_report(self, name, session, timeout)
            except OutcomeUnknown as error:
                unknown[:] = [error]  # It takes precedence, since the count is then a lower bound.
                raise

        existed, failure = await for_each_key(one, [*dict.fromkeys(names.values())])
        if failure is not None:
            failure = unknown[0] if unknown else failure
            if isinstance(failure, ShardKVError):
                failure.deleted = sum(existed.values())
            raise failure
        return {key: existed[name] for key, name in names.items()}

    async def delete_prefix(
        self,
        prefix: bytes | str,
        *,
        all_keys: bool = False,
        progress: Callable[[int], object] | None = None,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> int:
        """Delete every key that starts with `prefix`. This is not atomic.

        The servers delete the keys in small steps, at up to 70,000 keys per second, so other
        clients can see some keys gone and others still present. Every key that was written before
        the call is deleted. A key that is written during the call may remain. A file or a Redis
        collection is deleted whole and counts as one key. Locks and other internal rows are left
        alone.

        If a step fails, its error is raised as by `delete`, and `error.deleted` is the number of
        keys deleted until then. Call the method again to delete the rest.

        Args:
            prefix: The prefix of the keys to delete.
            all_keys: Must be True to allow an empty prefix, which matches every key.
            progress: Called with the total so far after each step. It runs on the client's event
                loop, so it must not block or call a blocking store.
            session: A session, as for `put`.
            timeout: The timeout for each step, in seconds.

        Returns:
            The number of keys that this call deleted. It is exact even if steps were retried.

        Raises:
            InvalidArgument: The prefix is too long, or is empty without `all_keys`.
            PermissionDenied: The user may not write every key with this prefix.
        """
        from shardkv.client.range_delete import prefix_range  # Imported on first use.

        self._refuse_in_transaction("delete_prefix")
        return await self._delete_all(prefix_range(prefix, all_keys), progress, session, timeout)

    async def delete_range(
        self,
        start: bytes | str,
        end: bytes | str | None,
        *,
        all_keys: bool = False,
        progress: Callable[[int], object] | None = None,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> int:
        """Delete every key with `start <= key < end`, in byte order. This is not atomic.

        The guarantees and errors are the same as for `delete_prefix`. The user needs permission to
        write a prefix that contains the whole range.

        Args:
            start: The first key to delete, or `""` for no lower bound.
            end: The first key to keep, or None for no upper bound.
            all_keys: Must be True to allow a range without any bound, which matches every key.
            progress: Called with the total so far, as for `delete_prefix`.
            session: A session, as for `put`.
            timeout: The timeout for each step, in seconds.

        Returns:
            The number of keys that this call deleted.
        """
        from shardkv.client.range_delete import key_range  # Imported on first use.

        self._refuse_in_transaction("delete_range")
        return await self._delete_all(key_range(start, end, all_keys), progress, session, timeout)

    # Hinted handoff and siblings

    async def copies(
        self, key: bytes | str, *, timeout: float | None = None
    ) -> Sequence[ListEntry]:
        """Return the siblings of a key: hinted writes that conflicted with another write.

        Each sibling is stored under its own key until `merge` resolves it. A sibling whose
        `is_deletion` is true represents a delete and has an empty value. The errors are the same as
        for `list`.
        """
        self._refuse_in_transaction("copies", is_read=True)
        name = encode_key(key)
        prefix = sibling_prefix(name)
        if prefix is None:
            return []
        rows = self.list(prefix, values=True, timeout=timeout)
        return [row async for row in rows if original_of(row.key) == name]

    async def with_copies(
        self, prefix: bytes | str = b"", *, timeout: float | None = None
    ) -> Sequence[bytes]:
        """Return the keys that start with `prefix` and have siblings, in sorted order.

        This scans all keys that start with `prefix` or with `{` followed by `prefix`, which is
        where siblings are stored. It can raise the same errors as `list`.

        Raises:
            PermissionDenied: The user may not list the second prefix. The HTTP API requires
                permission only for `prefix`.
        """
        from shardkv.client.siblings import keys_with_siblings  # Imported on first use.

        self._refuse_in_transaction("with_copies", is_read=True)
        start = to_bytes(prefix, "prefix")
        return await keys_with_siblings(self, start, self._operations.resolve_timeout(timeout))

    async def merge(
        self,
        key: bytes | str,
        value: bytes | str | None,
        copies: Iterable[ListEntry],
        *,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> KeyVersion:
        """Resolve a conflict by atomically writing a merged value and deleting the key's siblings.

        The key keeps its TTL. This can raise the same errors as `txn`.

        Args:
            key: The key that has siblings.
            value: The merged value, or None to leave the key unchanged and only delete the
                siblings.
            copies: The siblings that `copies` returned, at most 16,383.
            if_version: The version of the key from which `value` was computed.
            timeout: The timeout in seconds.

        Returns:
            The key's new version, or 0 if `value` is None.

        Raises:
            CheckFailed: Another client has changed or merged a sibling. Nothing was written.
            VersionMismatch: The key's version differs from `if_version`. Nothing was written.
        """
        from shardkv.client.siblings import merge  # Imported on first use.

        return await merge(self.txn, encode_key(key), value, copies, if_version, timeout)

    # Transactions

    async def txn(
        self,
        checks: Iterable[TxnCheck],
        writes: Iterable[TxnWrite] = (),
        *,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> TxnResult:
        """Apply the writes atomically if all checks hold, and otherwise write nothing.

        A transaction may have up to 32,768 checks and writes, with 16 MiB of keys and values in
        total. It is cheapest if it has at most 512 of them and 960 KiB, and one group serves all
        keys, which is always the case for keys with the same `{tag}`. It can raise the same errors
        as `put`.

        Args:
            checks: `Version`, `Value`, `AtLeast` and `Range` conditions on the state before the
                transaction.
            writes: `Put`, `Append`, `Delete` and `Add` operations, each of which sees the effects
                of those before it. If empty, only the checks are evaluated.
            session: A session, as for `put`.
            timeout: The timeout in seconds.

        Returns:
            The new version of each written key in `versions`, and the sum of each `Add` in
            `numbers`.

        Raises:
            CheckFailed: A check failed. `error.check` is its zero-based index. Nothing was written.
            VersionMismatch: An `if_version` did not match. `error.operation` is the zero-based
                index of the write. Nothing was written.
            ValueTooLong: A value would exceed 1 MiB. `error.operation` is set, and nothing was
                written.
            NotANumber: An `Add` failed. `error.operation` is set, and nothing was written.
        """
        request = txn_request(checks, writes, session, self._cluster)
        versions, numbers, _ = await self._internals.write(request, timeout)
        return TxnResult(versions, numbers)

    async def add(
        self,
        key: bytes | str,
        number: int = 1,
        *,
        ttl: float | timedelta | Keep | None = KEEP,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> int:
        """Atomically add `number` to an integer stored as decimal text, and return the sum.

        A missing key counts as 0. The key keeps its TTL, unless `ttl` sets a new one or is None,
        which removes it. This can raise the same errors as `txn`.

        Raises:
            NotANumber: The value is not an integer, or the magnitude of the sum would exceed
                2^63 - 1. Nothing was written.
        """
        request = add_request(key, number, ttl, session, self._cluster)
        (total,) = (await self._internals.write(request, timeout)).numbers
        assert total is not None, "the result of an addition includes the sum"
        return total

    async def transact(
        self, function: Callable[[Transaction], Awaitable[T]], *, timeout: float | None = None
    ) -> T:
        """Run a coroutine function as a serializable transaction, retrying it on conflict.

        Every call that the function and its tasks make through this store, its views or the
        `Transaction` argument joins the transaction, or raises `InvalidArgument` if it cannot. The
        writes are buffered and then committed atomically, provided that nothing that was read has
        changed. Otherwise the function runs again, so it must have no other side effects. If it
        raises an exception, nothing is written and the exception propagates. A nested transaction
        is a savepoint, and `shardkv.outside` leaves the transaction.

        ```python
        async def move(t):
            await kv.add("a", -5)
            await kv.add("b", 5)

        await kv.transact(move)
        ```

        Args:
            function: The transaction function.
            timeout: The total time for all attempts, in seconds. An attempt that has already
                started may finish after it.

        Returns:
            The function's return value.

        Raises:
            Unavailable: Every attempt conflicted with another write, or the cluster did not
                respond. Nothing was written.
            OutcomeUnknown: The commit was sent, but no response arrived in time.
        """
        self._operations.check_open()
        return await transact(self, function, timeout)

    @overload
    async def snapshot(
        self, keys: Iterable[Key], *, timeout: float | None = None
    ) -> dict[Key, Row]: ...
    @overload
    async def snapshot(
        self,
        *,
        prefix: bytes | str | None = None,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        timeout: float | None = None,
    ) -> dict[bytes, Row]: ...
    async def snapshot(
        self,
        keys: Iterable[Any] | None = None,
        *,
        prefix: bytes | str | None = None,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        timeout: float | None = None,
    ) -> dict[Any, Row]:
        """Read up to 512 keys, or a range of up to 10,000, at a single point in time.

        This is cheapest if one group serves all keys.

        Args:
            keys: The keys to read. Pass either these or a range.
            prefix: Read the keys that start with this.
            start: Read only keys that are greater than or equal to this one.
            end: Read only keys that are less than this one.
            timeout: The timeout in seconds.

        Returns:
            A dictionary that maps each key to its value and version, or to `Row(None, 0)` if the
            key does not exist. For a range, it has the existing keys, as bytes and in order.

        Raises:
            InvalidArgument: A key is invalid, there are too many keys, the keys total more than
                960 KiB, or their values more than 16 MiB.
            Unavailable: No response arrived in time, or the keys kept changing.
        """
        has_range = prefix is not None or start is not None or end is not None
        if has_range == (keys is not None):
            raise InvalidArgument("pass either keys, or a range with prefix, start or end")
        transaction, scope = self._transaction(), b"" if prefix is None else prefix
        if keys is None and transaction is not None:
            keys = [row.key for row in await transaction.list(scope, start=start, end=end)]
            return {key: value_row(key, transaction.notes.row(key)) for key in keys}
        if keys is None:
            self._operations.check_open()
            with Outside():  # It is a transaction of its own, even among unchecked reads.
                return await snapshot_range(self, scope, start, end, timeout)
        unique = dict.fromkeys(collection_items(keys))
        names = {key: encode_key(key) for key in unique}
        if not names:
            return {}
        # A snapshot is subject to a transaction's size limits.
        checks = tuple(Check(CheckKind.VERSION, name, None) for name in names.values())
        try:
            check_transaction([Participant(ShardId(0), checks, ())])
        except TransactionCount as error:
            error.args = (
                f"a snapshot is limited to {TRANSACTION_OPERATIONS_MAX} keys, not {len(names)}",
            )
            raise
        except TransactionTooLong as error:
            limit = f"{TRANSACTION_BYTES_MAX} bytes of keys"
            error.args = (f"a snapshot is limited to {limit}, not {error.length}",)
            raise
        wanted = [*names.values()]
        if transaction is not None:
            rows: Sequence[Row] = [*map(value_row, wanted, await transaction._rows(wanted))]
        else:
            read_locked = self._internals.transactions().snapshot
            with Outside():
                rows = await snapshot(self, self._operations, read_locked, wanted, timeout)
        return dict(zip(names, rows, strict=True))

    # Listings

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

    async def shards_of(
        self, keys: Iterable[bytes | str], *, timeout: float | None = None
    ) -> Sequence[ShardId]:
        """Return the shard of each key.

        A key's shard never changes. Keys in the same shard are the cheapest to write together.

        Raises:
            InvalidArgument: A key is empty or too long.
            Unavailable: The cluster configuration, which contains the number of shards, did not
                arrive in time.
        """
        wanted = [encode_key(key) for key in collection_items(keys)]
        routing = await self._operations.routing(timeout)
        return [routing(key) for key in wanted]

    # Key expiration (TTL)

    async def remaining(self, key: bytes | str, *, timeout: float | None = None) -> float | None:
        """Return the remaining TTL of a key in seconds, or None if it has no TTL or does not exist.

        A key whose TTL has elapsed is removed first, so this method never reports an expired key.
        However, for a few seconds after a leader election or shard migration, such a key is
        reported with 0.0 seconds left. The errors are the same as for `get`.
        """
        self._refuse_in_transaction("remaining", is_read=True)
        ttl_result = await self._internals.get_ttl(key, timeout=timeout)
        return None if ttl_result.left_ms is None else ttl_result.left_ms / 1000

    async def get_with_ttl(self, key: bytes | str, *, timeout: float | None = None) -> RowWithTtl:
        """Atomically read the value, version and remaining TTL of a key.

        The result is `(None, 0, None)` if the key does not exist. Like `remaining`, this never
        returns an expired key. The errors are the same as for `get`.
        """
        self._refuse_in_transaction("get_with_ttl", is_read=True)
        name = encode_key(key)
        row = await self._internals.read_with_ttl(name, timeout)
        check_readable(name, row.value)
        return row

    async def expire(
        self, key: bytes | str, ttl: float | timedelta, *, timeout: float | None = None
    ) -> bool:
        """Set the TTL of an existing key, replacing any previous TTL.

        The value does not change, and neither does the version, except in a transaction or under a
        lock. The errors are the same as for `put`.

        Args:
            key: The key to change.
            ttl: The time after which the key expires, in seconds or as a `timedelta`, from 1 ms to
                10 years.
            timeout: The timeout in seconds.

        Returns:
            True if the key exists, and False otherwise.
        """
        return await self._set_ttl(encode_key(key), new_ttl_ms(ttl), timeout)

    async def persist(self, key: bytes | str, *, timeout: float | None = None) -> bool:
        """Remove the TTL of a key, and return whether the key exists.

        The value does not change, and neither does the version, except in a transaction or under a
        lock. The errors are the same as for `put`.
        """
        return await self._set_ttl(encode_key(key), 0, timeout)

    async def renew(
        self, keys: Mapping[Key, KeyVersion], *, timeout: float | None = None
    ) -> Sequence[Key]:
        """Restart the TTL of each key at its full duration, if the key still has the given version.

        If a shard does not respond, the first such error is raised, as by `get`.

        Args:
            keys: A mapping from keys to their expected versions.
            timeout: The timeout in seconds.

        Returns:
            The keys that were not renewed because they no longer exist, were overwritten or have no
            TTL.
        """
        self._refuse_in_transaction("renew")
        if fences := fences_of(self._internals):  # A renewal itself cannot be fenced.
            await self._internals.write(WriteRequest(Shape.TRANSACTION, (), fences=fences), timeout)
        expected = to_dict(keys, "keys", "{key: version}")
        given = {encode_key(key): key for key in expected}
        versions = {name: expected[key] for name, key in given.items()}
        gone = await self._internals.call_per_shard(
            versions, RENEW_KEYS_MAX, timeout, self._internals.renew_ttls
        )
        return [given[name] for name in gone]

    # Views, watches, caches, leases, locks and files

    @overload
    def view(
        self,
        prefix: bytes | str,
        codec: Literal["json", "msgpack"] = "json",
        *,
        ttl: float | timedelta | Keep | None = None,
    ) -> "View[Any]": ...
    @overload
    def view(
        self,
        prefix: bytes | str,
        codec: Literal["text"],
        *,
        ttl: float | timedelta | Keep | None = None,
    ) -> "View[str]": ...
    @overload
    def view(
        self,
        prefix: bytes | str,
        codec: Literal["bytes"],
        *,
        ttl: float | timedelta | Keep | None = None,
    ) -> "View[bytes]": ...
    @overload
    def view(
        self, prefix: bytes | str, codec: "Codec[T]", *, ttl: float | timedelta | Keep | None = None
    ) -> "View[T]": ...
    @overload
    def view(
        self, prefix: bytes | str, codec: type[T], *, ttl: float | timedelta | Keep | None = None
    ) -> "View[T]": ...
    def view(
        self,
        prefix: bytes | str,
        codec: "Codec[Any] | type[Any] | str" = "json",
        *,
        ttl: float | timedelta | Keep | None = None,
    ) -> "View[Any]":
        """Return the keys that start with `prefix` as a view with typed values.

        ```python
        users = kv.view("user/")
        await users.put("ada", {"name": "Ada"})
        ```

        Args:
            prefix: The prefix that the view adds to its keys. It must not end in a letter or digit.
            codec: `"json"`, `"msgpack"`, `"text"`, `"bytes"`, your own `Codec`, or a model class:
                a dataclass, a pydantic model or a msgspec struct.
            ttl: The TTL of writes that do not pass their own, as for `put`.
        """
        with fork_safe():  # Imported on first use.
            from shardkv.records.async_view import View
            from shardkv.records.schema import Schema

        return View(self, Schema(prefix, codec, ttl))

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
        async for change in kv.watch("config/"):
            print(change.key, change.value)  # value is None if the key was deleted
        ```

        The watch starts in the background, and covers every later write of this client. Await or
        enter it to be sure of other clients' writes too. Invalid arguments are reported
        immediately, and all other errors when the watch is first awaited, entered or iterated.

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

    def cache(
        self, prefix: bytes | str, *, mib: float = CACHE_MIB, max_age: float = CACHE_SECONDS
    ) -> "Cache":
        """Create a client-side read cache for the keys that start with `prefix`.

        A watch invalidates changed keys, usually within milliseconds. Starting the cache raises the
        same errors as `watch`.

        ```python
        async with kv.cache("config/") as config:
            color = await config.get("config/color")
        ```

        Args:
            prefix: The prefix of the keys to cache.
            mib: The memory limit in MiB.
            max_age: The number of seconds after which a cached value is read again. No value is
                older than this, even if the watch fails.
        """
        from shardkv.recipes.cache import Cache  # Imported on first use.

        self._refuse_in_transaction("cache", is_read=True)
        return Cache(self, prefix, mib, max_age)

    def lease(self, ttl: float | timedelta = LEASE_SECONDS) -> "Lease":
        """Create a lease for ephemeral keys, which exist only while this process is alive.

        The client renews the keys in the background and deletes them at the end of the `async with`
        block.

        ```python
        async with kv.lease() as lease:
            await lease.put("service/web/7", "10.0.0.7:80")
        ```

        Args:
            ttl: The time after which the keys expire if the process dies, in seconds or as a
                `timedelta`, from 5 seconds to 1 day.
        """
        from shardkv.recipes.leases import Lease, lease_seconds  # Imported on first use.

        return Lease(self, lease_seconds(ttl))

    def lock(
        self,
        name: bytes | str,
        *,
        wait: float | None = None,
        ttl: float | timedelta = LOCK_SECONDS,
        value: bytes | str = b"",
    ) -> "Lock":
        """Create a distributed lock, which is acquired by entering an `async with` block.

        One client holds the lock at a time, and waiting clients acquire it in FIFO order. Every
        write that the block and its tasks make through this store is fenced: it raises `LockLost`
        if the lock has been lost.

        ```python
        async with kv.lock("stock", wait=30):
            await kv.put("stock/7", "4")
        ```

        Args:
            name: The name of the lock, 1 to 1,024 bytes.
            wait: The number of seconds to wait before raising `LockTimeout`. Use 0 to try once, or
                None to wait forever.
            ttl: The time after which the lock is released if the process dies, in seconds or as a
                `timedelta`, from 5 seconds to 1 day.
            value: Up to 4,096 bytes that identify the holder. Other clients read them with
                `holder`.
        """
        from shardkv.recipes.locks import Lock  # Imported on first use.

        return Lock(self, name, wait, ttl, value)

    async def holder(self, name: bytes | str, *, timeout: float | None = None) -> Holder | None:
        """Return the value and fencing token of a lock's holder, or None if the lock is free.

        The errors are the same as for `list`.
        """
        from shardkv.recipes.locks import holder

        self._refuse_in_transaction("holder", is_read=True)
        return await holder(self, name, timeout)

    @property
    def files(self) -> "Files":
        """The interface for files of any size, as in `kv.files.open("video/a.mp4", "wb")`."""
        from shardkv.recipes.files import Files  # Imported on first use.
        from shardkv.util.wall_clock import wall_ms

        return Files(self, wall_ms, self._internals.rng)

    async def import_file(
        self,
        path: str | PathLike[str],
        prefix: bytes | str = b"",
        *,
        format: str | None = None,
        encoding: str | None = None,
        separator: str | None = None,
        header: bool | None = None,
        key_field: str | None = None,
        value_field: str | None = None,
        ttl_field: str | None = None,
        quotes: bool | None = None,
        skip_empty_keys: bool = False,
        if_absent: bool = False,
        keep_last: bool = False,
        skip_lines: int | None = None,
    ) -> "ImportResult":
        """Write the rows of an export, a CSV or JSON file, or a dump of etcd or Consul.

        The whole file is validated first. If it is ambiguous, the error names the option to pass.
        The import is not atomic: if a write fails, its error is raised as by `put`, with a note
        that says which rows were written.

        Args:
            path: The file to read.
            prefix: A prefix to add to every key.
            format: `"shardkv"`, `"csv"`, `"jsonl"` or `"json"`.
            encoding: The encoding of a file without a byte order mark, such as `"windows-1250"`.
            separator: The character between CSV columns.
            header: Whether the first CSV row names the columns.
            key_field: The field or column of the key. A CSV column can also be given by number,
                starting at `"1"`. Defaults to `"key"`.
            value_field: The field or column of the value, or `"*"` for the whole row as JSON.
                Defaults to `"value"`.
            ttl_field: The field or column of the TTL in seconds.
            quotes: Whether double quotes enclose CSV cells, or are ordinary characters.
            skip_empty_keys: Whether to skip rows with an empty key instead of raising an error.
            if_absent: Whether to leave existing keys unchanged. A `UserWarning` counts them.
            keep_last: Whether to store the last row for a repeated key instead of raising an error.
            skip_lines: The number of lines above a CSV table, such as a title.

        Raises:
            MalformedFile: A row is invalid, or the file is ambiguous. Nothing was written.
            InvalidArgument: The file lacks the contents of a large Redis collection. All other keys
                were imported.
            OSError: The file cannot be read.
        """
        with fork_safe():
            from shardkv.transfer.formats.rows import ImportOptions
            from shardkv.transfer.import_export import import_file

        self._refuse_in_transaction("import_file")
        fields = key_field, value_field, ttl_field
        skips = skip_empty_keys, if_absent, keep_last
        options = ImportOptions(
            format, encoding, separator, header, *fields, quotes, *skips, skip_lines
        )
        return await import_file(self, path, to_bytes(prefix, "prefix"), options)

    async def export_file(
        self,
        path: str | PathLike[str],
        prefix: bytes | str = b"",
        *,
        format: str | None = None,
        keep_ttl: bool = True,
        overwrite: bool = False,
        values_only: bool = False,
    ) -> "ExportResult":
        """Write the keys that start with `prefix` to a file, with their TTLs, files and indexes.

        The file appears only when it is complete, and only its owner can read it. Like `list`, an
        export is not a snapshot. Only the format `"shardkv"` holds stored files and indexes.

        Args:
            path: The file to create.
            prefix: The prefix of the keys to export. By default, all keys are exported.
            format: `"shardkv"`, `"csv"`, `"jsonl"` or `"json"`. By default, the extension of `path`
                decides.
            keep_ttl: Whether to export keys that have a TTL, with their remaining time, or to skip
                them.
            overwrite: Whether to replace an existing file.
            values_only: Whether to leave out indexes, stored files and large Redis collections.

        Raises:
            InvalidArgument: The format is unknown, or cannot hold some of the data.
            OSError: The file already exists or cannot be written.
        """
        with fork_safe():
            from shardkv.transfer.import_export import export_file

        self._refuse_in_transaction("export_file", is_read=True)
        start = to_bytes(prefix, "prefix")
        return await export_file(
            self,
            path,
            start,
            format,
            keep_ttl=keep_ttl,
            overwrite=overwrite,
            values_only=values_only,
        )

    def session(self, token: str | None = None) -> ReadSession:
        """Create a session for read-your-writes and monotonic reads.

        A read that is passed the session, on any replica, reflects everything that earlier calls
        with the same session have read or written.

        Args:
            token: The token (`str(session)`) of an earlier session to resume, or None to start a
                new session.

        Raises:
            InvalidArgument: The token was truncated or modified, or belongs to another cluster.
        """
        return ReadSession(self._cluster, token)

    # Implementation

    def _transaction(self) -> Transaction | None:
        """Return the transaction that a read joins, if any."""
        return current_transaction(self._internals, is_read=True)

    def _refuse_in_transaction(self, call: str, *, is_read: bool = False) -> None:
        refuse_in_transaction(self._internals, call, is_read=is_read)

    def _set_ttl(self, key: bytes, ms: int, timeout: float | None) -> Awaitable[bool]:
        """Set the TTL of a key, or remove it if `ms` is 0."""
        client = self._internals
        if current_transaction(client, is_read=False) is None and not fences_of(client):
            return client.set_ttl(key, ms, timeout)
        return rewrite_with_ttl(self, key, ms or None, timeout)

    async def _put_each(
        self,
        rows: Iterable["PutRow"],
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> Sequence[KeyVersion | ShardKVError]:
        """Write independent keys in bulk, and return the version or the error of each."""
        from shardkv.client.bulk import Wave  # Imported on first use.

        session, rest = check_session(session, self._cluster), iter(rows)
        outcomes: list[KeyVersion | ShardKVError] = []
        rejection = None
        await self._internals.wait_for_watches(None, timeout)
        while True:
            taken = islice(rest, CONCURRENT_KEYS_MAX)
            wave = Wave(self._internals, self.put, taken, session, rejection)
            if not wave.outcomes:
                return outcomes
            is_bulk = timeout is None and (wave.is_large or bool(outcomes))
            with prioritized(BULK if is_bulk else PRIORITY.get()):
                await wave.run(timeout)
            outcomes += wave.outcomes
            rejection = wave.rejection

    async def _delete_all(
        self,
        keys: "KeyRange",
        progress: Callable[[int], object] | None,
        session: ReadSession | None,
        timeout: float | None,
    ) -> int:
        from shardkv.client.range_delete import RangeDelete  # Imported on first use.

        engine = self._operations
        engine.check_open()
        session = check_session(session, self._cluster)
        await self._internals.wait_for_watches(None, timeout)
        return await RangeDelete(
            engine, self, self._internals.lists, keys, progress, session, timeout
        ).run()


async def for_each_key(
    call: Callable[[Key], Awaitable[T]], keys: Sequence[Key], concurrency: int = CONCURRENT_KEYS_MAX
) -> tuple[dict[Key, T], BaseException | None]:
    """Call `call` concurrently for each key, and return the results and the first error."""
    done: dict[Key, T] = {}
    failure: BaseException | None = None
    for begin in range(0, len(keys), concurrency):
        wave = keys[begin : begin + concurrency]
        answers = await asyncio.gather(*[call(key) for key in wave], return_exceptions=True)
        for key, answer in zip(wave, answers, strict=True):
            if not isinstance(answer, BaseException):
                done[key] = answer
            elif failure is None:
                failure = answer
    return done, failure


AsyncStore = Store
"""The name that shardkv's own code uses, to distinguish this class from the blocking `Store`."""
