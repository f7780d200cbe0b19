"""The asyncio client's operations that take several steps, each a read, write or listing."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from itertools import repeat
from typing import TYPE_CHECKING, Any, overload

from shardctrler.types import ShardId
from shardkv.client.engine.arguments import (
    check_session,
    collection_items,
    encode_key,
    new_ttl_ms,
    to_bytes,
    to_dict,
)
from shardkv.client.engine.inner_forms import check_readable, value_row
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.scope import Outside, fences_of
from shardkv.client.txn.optimistic import (
    Transaction,
    current_transaction,
    rewrite_with_ttl,
    transact,
)
from shardkv.client.txn.snapshots import snapshot, snapshot_range
from shardkv.client.write_plan import Shape, WriteRequest
from shardkv.common.limits import RENEW_KEYS_MAX, TRANSACTION_BYTES_MAX, TRANSACTION_OPERATIONS_MAX
from shardkv.common.types import KeyVersion, Row, RowWithTtl
from shardkv.errors import (
    InvalidArgument,
    OutcomeUnknown,
    ShardKVError,
    TransactionCount,
    TransactionTooLong,
)
from shardkv.protocol.commands import Check, CheckKind, Participant, check_transaction
from shardkv.protocol.hinted_handoff import original_of, sibling_prefix
from shardkv.protocol.lists import ListEntry
from shardkv.store.listings import ListingMethods

if TYPE_CHECKING:
    from shardkv.client.key_range import KeyRange


class CompoundMethods(ListingMethods):
    """The methods of `shardkv.aio.Store` for transactions, bulk deletes, siblings and TTLs."""

    # Transactions

    async def transact[T](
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
    async def snapshot[Key: bytes | str](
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
            rows: Sequence[Row] = [
                *map(value_row, wanted, await transaction._rows(wanted), strict=True)
            ]
        else:
            with Outside():
                rows = await snapshot(self, wanted, timeout)
        return dict(zip(names, rows, strict=True))

    # Deleting many keys

    async def delete_many[Key: bytes | str](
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
        from shardkv.client.bulk import REMOVED  # Imported on first use.

        def alone(key: bytes, _: object, *, timeout: float | None, **__: object) -> Awaitable[bool]:
            from shardkv.client.range_delete import delete_and_report

            return delete_and_report(self, key, session, timeout)

        names = {key: encode_key(key) for key in collection_items(keys)}
        distinct = dict.fromkeys(names.values())
        if distinct and self._transaction() is None:
            await self._internals.can_remove(timeout)
        rows = zip(distinct, repeat(REMOVED), repeat(None))
        outcomes = await self._put_each(rows, session, timeout, alone)
        if errors := [each for each in outcomes if isinstance(each, ShardKVError)]:
            # An unknown outcome takes precedence, since the count is then a lower bound.
            failure = max(errors, key=lambda error: isinstance(error, OutcomeUnknown))
            failure.deleted = outcomes.count(1)
            raise failure
        existed = dict(zip(distinct, map(bool, outcomes), strict=True))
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

        The servers delete the keys in small steps, at up to 250,000 keys per second, so other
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

    async def renew[Key: bytes | str](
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

    def _set_ttl(self, key: bytes, ms: int, timeout: float | None) -> Awaitable[bool]:
        """Set the TTL of a key, or remove it if `ms` is 0."""
        client = self._internals
        if current_transaction(client, is_read=False) is None and not fences_of(client):
            return client.set_ttl(key, ms, timeout)
        return rewrite_with_ttl(self, key, ms or None, timeout)
