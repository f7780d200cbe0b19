"""The state of a client, and the operations that are not part of its public API.

Each `Clerk` has one `ClientInternals`, as `_internals`. The underscore hides it from applications.
The gateways, the command line and the node get it from `internals_of`. A proxy that restricts a
client, such as `AuthorizedClerk` or `FencedClerk`, provides its own `_internals` and never exposes
the client's.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from itertools import starmap
from random import Random
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

from labrpc.transport import Address
from shardctrler.types import ShardConfig, ShardId
from shardkv.client.engine.arguments import (
    build_write,
    build_write_with_ttl,
    check_session,
    encode_key,
    idempotency_digest,
    positive_seconds,
)
from shardkv.client.engine.group_calls import gather_all
from shardkv.client.engine.operation import TICK_SECONDS, Pending
from shardkv.client.engine.operations import Operations
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.engine.replica_link import ReadPending
from shardkv.client.hinted_client import HintedClient
from shardkv.client.listing import ReadArguments
from shardkv.client.selection import select
from shardkv.client.txn.key_queues import KeyQueues
from shardkv.client.txn.optimistic import RetryPolicy
from shardkv.client.txn.ranges import shards_of
from shardkv.client.txn.transaction import (
    AnchoredPending,
    Condition,
    Write,
    build_transaction,
    to_operations,
    to_wire_check,
    to_wire_write,
    transaction_method,
)
from shardkv.client.txn.transaction_link import TransactionLink
from shardkv.client.txn.transactions import Transactions
from shardkv.consistency import (
    STALE_SECONDS_MAX,
    Consistency,
    reading,
)
from shardkv.errors import (
    InvalidArgument,
    PermissionDenied,
    ShardKVError,
    Unavailable,
    UniqueCheckNeeded,
)
from shardkv.limits import RENEW_KEYS_MAX, VERIFIED_INDEXES_MAX
from shardkv.protocol.commands import (
    WHOLE_SECOND_MS,
    BatchWrite,
    Check,
    CheckKind,
    IdempotencyKey,
    IndexStep,
    Op,
    Participant,
    Reserve,
    check_transaction,
    needs_fine_grained_ttl,
)
from shardkv.protocol.hinted_handoff import (
    HintedWriteResult,
)
from shardkv.protocol.kv import KV_3, KV_4, KV_6, KV_8, TtlResult, TtlRow
from shardkv.protocol.lists import ListEntry
from shardkv.routing import Routing
from shardkv.transactions import TxnCheck, TxnResult, TxnWrite
from shardkv.types import Answer, Keep, KeyVersion, Row
from shardkv.util.lazy_import import fork_safe

if TYPE_CHECKING:
    from shardkv.client.indexes.catalogs import Catalog
    from shardkv.client.key_range import KeyRange
    from shardkv.client.range_delete import RangeDeleteEngine
    from shardkv.client.row_delete import DeleteRows
    from shardkv.client.stores import KeyStore
    from shardkv.client.txn.ttl_client import TtlClient
    from shardkv.client.user_keys import UserLists
    from shardkv.client.watches import Watches
    from shardkv.protocol.locks import QueueStatus

CONCURRENT_RENEWALS_MAX: Final = 64
"""Maximum number of concurrent commands that renew or set TTLs.

With long keys each is about 512 KiB, and a client limits its bytes in flight
(`OPERATIONS_BYTES_MAX`).
"""
_KEYS_ONLY: Final = ReadArguments(False, Consistency.LINEARIZABLE, None)
_ANY_AGE: Final = reading(Consistency.STALE, STALE_SECONDS_MAX)
_PUT: Final = Op.PUT  # An enum lookup takes 60 ns.
T_co = TypeVar("T_co", covariant=True)


class HasInternals(Protocol[T_co]):
    @property
    def _internals(self) -> T_co: ...


def internals_of(client: HasInternals[T_co]) -> T_co:
    """Return the internals of a client, or the restricted ones of a proxy."""
    return client._internals


class ClientInternals:
    """Owns a client's engines, and runs the operations that only shardkv's own components use.

    Docstrings compare these methods with the public ones of `Clerk`, whose constructor also
    documents the arguments.
    """

    def __init__(
        self,
        engine: Operations,
        *,
        rng: Random,
        routing: Routing | None,
        timeout: float,
        cluster: bytes,
        nodes: Callable[[], Sequence[Address]] | None,
        clock: Callable[[], float] | None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._default_timeout = timeout
        self.cluster = cluster
        self._routing = routing
        self.engine = engine
        """The engine for plain reads and writes."""
        self.clock = clock or self._loop.time
        self.rng = rng
        self.key_queues = KeyQueues()
        """Queues in which this client's transaction functions wait for contended keys."""
        self.catalogs: dict[bytes, Catalog] = {}
        """The catalog of each indexed prefix, as it was last read (`indexes/catalogs.py`)."""
        self.verifies_unique_values = True
        """If False, every write of a new unique value raises `UniqueCheckNeeded`."""
        self.hints = HintedClient(engine, cluster, nodes, rng)
        self.cached_row: Callable[[bytes], Row | None] | None = None
        """Returns a key's current row if a shared store has it in shared memory. Thread-safe."""
        self.close_callback: Callable[[], Awaitable[object]] | None = None
        self.compactor: Callable[[float | None], Awaitable[int]] | None = None
        # Each of these is created on first use.
        self._txn: dict[str, Transactions] = {}  # By RPC method.
        self._ttl: dict[str, TtlClient] = {}  # By RPC method.
        self._range_deletes: RangeDeleteEngine | None = None
        self._user_lists: UserLists | None = None
        self._watches: Watches | None = None

    # Lifecycle

    def set_compactor(self, compact: Callable[[float | None], Awaitable[int]]) -> None:
        """Register the implementation of `Clerk.compact`, which only an embedded store has."""
        self.compactor = compact

    def set_close_callback(self, whole: Callable[[], Awaitable[object]]) -> None:
        """Set the callback with which `Clerk.close` closes the resources that own this client.

        The callback must be idempotent, and must call `stop` instead of `close`.
        """
        self.close_callback = whole

    async def stop(self, failure: ShardKVError | None = None) -> None:
        """Fail pending operations as if they had timed out, and stop the client's tasks.

        The resources that own this client stay open.

        Args:
            failure: Why the client stops, unless the program closed it. Watches raise this error,
                and the errors of other operations quote it.
        """
        if failure is not None and not self.engine.shared.failure:
            self.engine.shared.failure = str(failure)
        ttl = self._ttl.get(KV_3), self._ttl.get(KV_4)
        for client in (*ttl, *self._txn.values(), self._range_deletes):
            if client is not None:
                await client.close()
        self.engine.stop()
        if self._watches is not None:
            await self._watches.close(failure)
        await self.hints.close()
        await self.engine.close()

    async def check_cluster(self) -> None:
        """Ask the controller whether this client's cluster still runs at its addresses.

        Raises:
            IncompatibleCluster: The nodes have been rejecting this client for some seconds.
        """
        with suppress(PermissionDenied):  # Only the client's own cluster checks its permissions.
            await self.engine.network.view(True, False)

    @property
    def config(self) -> ShardConfig | None:
        """The configuration used for routing, or None before the first operation."""
        return self.engine.config

    def shard_of(self, key: bytes) -> ShardId:
        """Return the shard of a key that this client has written."""
        routing = self.engine.shared.view.routing
        assert routing is not None, "an earlier write must have set the routing"
        return routing(key)

    def retry_policy(self, timeout: object) -> RetryPolicy:
        """Return the retry policy for an operation with this timeout. Thread-safe."""
        seconds = positive_seconds(self.engine.resolve_timeout(timeout))
        return RetryPolicy(self._loop.time, self._loop.time() + seconds, self.rng)

    # Reads and writes

    async def read_row(self, key: bytes, timeout: float | None = None) -> Row:
        """Read a key as `get_row` does, but return a file's head instead of raising `IsAFile`.

        This is the read on which the store's own decisions rest, so it never relies on a read
        lease, and thus on clocks: a leader confirms every read in a session with a quorum.
        """
        pending = Pending(self._loop.create_future(), encode_key(key))
        pending.read_session = ReadSession(self.cluster)
        row: Row = await self.engine.run(pending, timeout)
        return row

    async def read_stale_row(self, key: bytes, timeout: float | None = None) -> Row:
        """Read a key as `read_row` does, but from any replica. Use it for write-once keys."""
        pending = ReadPending(self._loop.create_future(), encode_key(key), _ANY_AGE, None)
        row: Row = await self.engine.run(pending, timeout)
        return row

    def start_get(self, key: bytes) -> "asyncio.Future[TtlRow]":
        """Start a `get_with_ttl` that also accepts files, and return its future.

        Gateways use this to run many requests without a task for each.
        """
        # `submit` checks that the engine is open.
        client = self._ttl.get(KV_4) or self.ttl_client(is_fine_grained=True)
        return client.submit_get_with_ttl(encode_key(key))

    def start_get_ttl(self, key: bytes) -> "asyncio.Future[TtlResult]":
        """Start a `get_ttl` request and return its future, as `start_get` does."""
        return self.ttl_client().submit_get_ttl(encode_key(key))

    def start_put(self, key: bytes, value: bytes) -> "asyncio.Future[KeyVersion]":
        """Start a `put` and return its future, as `start_get` does."""
        future = self._loop.create_future()
        pending = build_write(future, _PUT, key, value, None, None, None, self.cluster)
        pending.expects_more = True
        return self.engine.submit(pending, None)

    async def write_with_handoff(
        self, key: bytes | str, value: bytes | str | None, *, timeout: float | None = None
    ) -> HintedWriteResult:
        """Put or delete a key with `consistency="one"`. See `HintedClient.write`."""
        return await self.hints.write(key, value, timeout)

    # Listings, range deletes and watches

    @property
    def lists(self) -> "UserLists":
        """The listings of the users' keys."""
        if self._user_lists is None:
            from shardkv.client.user_keys import UserLists  # Imported on first use.

            network = self.engine.network
            self._user_lists = UserLists(network, self._routing, self._default_timeout)
        return self._user_lists

    def list_for_export(
        self,
        prefix: bytes,
        *,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
        max_age: float | None = None,
    ) -> AsyncIterator[ListEntry]:
        """Like `list` with values, but yield a `PermanentRow` for a key known to have no TTL."""
        from shardkv.client.export_listing import list_for_export

        options = self.lists.options(select(prefix), ReadArguments(True, consistency, max_age))
        return list_for_export(self.lists, options)

    async def list_stored(
        self, prefix: bytes = b"", *, limit: int | None = None, values: bool = False
    ) -> AsyncIterator[ListEntry]:
        """Like `list`, but include internal rows other than those of files."""
        selection = select(prefix)
        options = self.lists.options(selection, _KEYS_ONLY._replace(values=values))
        async for rows in self.lists.stored_chunks(selection, options, None, limit):
            for row in rows:
                yield row

    async def is_internal(self, key: bytes, value: bytes) -> bool:
        """Return whether a row that has just been read is one that bulk operations leave out."""
        return await self.lists.is_internal(key, value, self.lists.options(select(b""), _KEYS_ONLY))

    async def count_deletable(self, keys: "KeyRange", timeout: float | None) -> int:
        """Return how many keys a range delete would delete."""
        selection = select(*keys)
        options = self.lists.options(selection, _KEYS_ONLY._replace(timeout=timeout))
        return await self.lists.count(selection, options, keys.deletes)

    async def delete_listed(
        self, store: "KeyStore", keys: "KeyRange", delete: "DeleteRows", timeout: float | None
    ) -> None:
        """Delete what a range delete would, but pass the users' keys to `delete` in batches."""
        from shardkv.client.row_delete import RowDeleter  # Imported on first use.

        await RowDeleter(store, self.lists, keys, delete, timeout).delete_all()

    def range_delete_engine(self) -> "RangeDeleteEngine":
        """Return the engine that sends the steps of range deletes."""
        from shardkv.client.range_delete import RangeDeleteEngine  # Imported on first use.

        self.engine.check_open()
        if self._range_deletes is None:
            self._range_deletes = self.engine.sibling_engine(RangeDeleteEngine)
        return self._range_deletes

    def watches(self) -> "Watches":
        """Return the registry of this client's watches."""
        self.engine.check_open()
        if self._watches is None:
            from shardkv.client.watches import WatchContext, Watches  # Imported on first use.

            context = WatchContext(self.engine.network, self.read_row, self._routing, self.rng)
            seconds = self.engine.resolve_timeout(None)
            self._watches = Watches(context, seconds, self.engine.shared.new_transport)
        return self._watches

    # Transactions

    async def transact(
        self,
        checks: tuple[Condition, ...],
        writes: tuple[Write, ...],
        session: ReadSession | None,
        timeout: float | None,
    ) -> TxnResult:
        """Run a transaction whose checks and writes are already in their wire form."""
        pending = build_transaction(self._loop.create_future(), checks, writes)
        client = self.transaction_engine(pending.method)
        pending.read_session = check_session(session, self.cluster)
        started = self._loop.time()
        try:
            return await client.transact(pending, timeout)
        except UniqueCheckNeeded as error:
            left = self.seconds_left(timeout, self._loop.time() - started)
            return await self.write_unique(error, checks, writes, session, left)

    async def txn_with_home(
        self,
        home: bytes,
        checks: Sequence[TxnCheck],
        writes: Sequence[TxnWrite],
        timeout: float | None,
    ) -> TxnResult:
        """Run a transaction as `txn` does, with the shard of its key `home` as the coordinator."""
        conditions = tuple(starmap(to_wire_check, enumerate(to_operations(checks, "checks"))))
        changes = tuple(starmap(to_wire_write, enumerate(to_operations(writes, "writes"))))
        pending = AnchoredPending(self._loop.create_future(), conditions, changes, home)
        if pending.is_large or pending.ranges:
            engine = self._transaction_client(pending.method)
        else:
            engine = self.ttl_client(needs_fine_grained_ttl(changes)).engine
        started = self._loop.time()
        try:
            return await engine.transact(pending, timeout)
        except UniqueCheckNeeded as error:
            left = self.seconds_left(timeout, self._loop.time() - started)
            return await self.write_unique(error, conditions, changes, None, left, home)

    def new_ticket(self) -> int:
        """Return the ticket of a transaction that starts now. Thread-safe."""
        return self.engine.shared.new_ticket()

    async def range_shards(self, prefix: bytes, timeout: float) -> Sequence[ShardId]:
        """Return the shards that can have a key with this prefix."""
        routing = await self.engine.routing(timeout)
        assert self.config is not None, "the routing is set with the first configuration"
        return shards_of(prefix, routing, len(self.config.shards))

    def one_per_group(self, shards: Iterable[ShardId]) -> Sequence[ShardId]:
        """Return one of these shards for each group that is now believed to serve any of them."""
        owners = self.engine.locate([*shards])
        return [*{gid: shard for shard, gid in owners.items()}.values()]

    def send_reservations(
        self, commands: Sequence[Reserve], seconds: float
    ) -> "asyncio.Future[list[Any]]":
        """See `Transactions.send_reservations`."""
        return self._transaction_client(KV_8).send_reservations(commands, seconds)

    async def read_locked(
        self,
        exists: Mapping[bytes, bool],
        read: Callable[[], Awaitable[object]],
        *,
        timeout: float | None = None,
    ) -> None:
        """Call `read` while no client can write these keys. It may be called more than once.

        Args:
            exists: The keys, and whether each is expected to exist.

        Raises:
            CheckFailed: An expectation was wrong. Other errors are as for `txn`.
        """
        checks = [Check(CheckKind.VERSION, key, None if exists[key] else 0) for key in exists]
        pending = build_transaction(self._loop.create_future(), checks, ())
        await self._transaction_client(KV_6).transact_large(pending, timeout, read)

    async def queue_status(self, prefix: bytes, key: bytes, seconds: float) -> "QueueStatus":
        """Wait up to `seconds` for a key to reach the head of its queue, and return its status.

        See `protocol/locks.py`.
        """
        from shardkv.protocol.locks import QueueStatus

        client = self._ttl.get(KV_3)
        return await client.queue_status(prefix, key, seconds) if client else QueueStatus.UNKNOWN

    def engine_for(self, writes: Sequence[Write]) -> Transactions:
        """Return the engine for a transaction with these writes."""
        return self.transaction_engine(transaction_method(writes))

    def transaction_engine(self, method: str) -> Transactions:
        """Return the engine that sends transactions with this RPC method."""
        if method in (KV_3, KV_4):
            return self.ttl_client(is_fine_grained=method == KV_4).engine
        return self._transaction_client(method)

    def _transaction_client(self, method: str) -> Transactions:
        """Return the engine for small (`KV_2`), large (`KV_6`) or range (`KV_8`) transactions."""
        self.engine.check_open()
        if method not in self._txn:
            self._txn[method] = self.engine.sibling_engine(Transactions, method, TransactionLink)
        return self._txn[method]

    # Indexes

    def transact_with_indexes(
        self,
        checks: Sequence[Condition],
        writes: Sequence[Write],
        timeout: float | None,
        *,
        session: ReadSession | None = None,
        verified: tuple[bytes, ...] = (),
        home: bytes | None = None,
    ) -> Awaitable[TxnResult]:
        """Run a transaction in format 8, which may write the rows of indexes.

        Args:
            verified: See `Commit.verified`.
            home: See `txn_with_home`.
        """
        if len(verified) > VERIFIED_INDEXES_MAX:
            raise InvalidArgument(
                f"a transaction can give records new values in at most {VERIFIED_INDEXES_MAX} "
                "unique indexes"
            )
        future = self._loop.create_future()
        pending = (
            build_transaction(future, checks, writes)
            if home is None
            else AnchoredPending(future, tuple(checks), tuple(writes), home)
        )
        pending.read_session, pending.verified = check_session(session, self.cluster), verified
        if not pending.ranges:  # Those get their ticket when they are divided among the shards.
            pending.ticket = self.new_ticket()
        return self._transaction_client(KV_8).transact(pending, timeout)

    async def write_unique(
        self,
        rejection: UniqueCheckNeeded,
        checks: Sequence[Condition],
        writes: Sequence[Write],
        session: ReadSession | None,
        seconds: float,
        home: bytes | None = None,
    ) -> TxnResult:
        """Verify the new unique values for which a transaction was rejected, and run it again."""
        if not self.verifies_unique_values:
            raise rejection
        with fork_safe():  # Imported on first use.
            from shardkv.client.indexes.unique import UniqueWriter

        try:
            return await UniqueWriter(self, writes, seconds, session, home).transact(
                rejection, checks
            )
        except ShardKVError as error:
            error.__suppress_context__ = True  # The rejection would only confuse a traceback.
            raise

    async def put_unique(
        self,
        rejection: UniqueCheckNeeded,
        write: BatchWrite,
        session: ReadSession | None,
        seconds: float,
    ) -> KeyVersion:
        """Like `write_unique`, for a single write."""
        try:
            done = await self.write_unique(rejection, (), (write,), session, seconds)
        except ShardKVError as error:
            error.operation = None  # A single write needs no index.
            raise
        return KeyVersion(done.versions[0])

    def seconds_left(self, timeout: float | None, elapsed: float) -> float:
        """Return what remains of a timeout, but enough for one more attempt. Thread-safe."""
        return max(TICK_SECONDS, self.engine.resolve_timeout(timeout) - elapsed)

    async def run_index_step(self, command: IndexStep, timeout: float | None) -> Answer:
        """See `Transactions.run_index_step`."""
        return await self._transaction_client(KV_8).run_index_step(command, timeout)

    # Key expiration (TTL)

    async def get_ttl(self, key: bytes | str, *, timeout: float | None = None) -> TtlResult:
        """Return the key's version, or 0 if it does not exist, and its remaining TTL in ms."""
        return await self.ttl_client().get_ttl(encode_key(key), timeout)

    async def renew_ttls(
        self, keys: Mapping[bytes, KeyVersion], timeout: float | None = None
    ) -> Sequence[bytes]:
        """Restart the TTLs of keys in one shard, each only if it still has the given version.

        Returns:
            The keys that were not renewed because they no longer exist or were overwritten.
        """
        return await self.ttl_client().renew_ttls(keys, timeout)

    async def set_ttls(
        self,
        keys: Mapping[bytes, KeyVersion],
        ms: int | None,
        *,
        at_once: int = RENEW_KEYS_MAX,
        timeout: float | None = None,
    ) -> Sequence[bytes]:
        """Set the TTL of each key, if it still has the given version.

        If a shard fails, its error is raised as by `put`, and other shards may have been updated.

        Args:
            keys: The expected version of each key. 0 matches any version.
            ms: The new TTL in milliseconds. 0 removes the TTL, and None restarts an existing TTL.
            at_once: The number of keys per command. For keys without an expected version, the
                replicas read all of a command's rows in one step.

        Returns:
            The keys that were not updated because they no longer exist or were overwritten.
        """
        client = self.ttl_client(is_fine_grained=ms is not None and 0 < ms < WHOLE_SECOND_MS)
        return await self.call_per_shard(
            keys, at_once, timeout, lambda part, left: client.set_ttl(part, ms, left)
        )

    async def set_ttl(self, key: bytes, ms: int, timeout: float | None) -> bool:
        """Set the TTL of a key, or remove it if `ms` is 0. Return whether the key exists."""
        retry_policy = self.retry_policy(timeout)
        for _ in retry_policy.attempts():
            version = (await self.get_ttl(key, timeout=retry_policy.remaining)).version
            if not version:
                return False
            if not await self.set_ttls({key: version}, ms, timeout=retry_policy.remaining):
                return True
        raise Unavailable(
            "timed out changing the TTL because the key kept being overwritten; it has the "
            "TTL of the latest write. Retry with a longer timeout"
        )

    async def put_with_ttl_format(
        self, key: bytes, value: bytes, if_version: KeyVersion | None, timeout: float | None
    ) -> KeyVersion:
        """Put a key using the TTL command format, which nodes of older versions do not accept."""
        write = BatchWrite(Op.PUT, key, value, if_version)
        (version,) = await self.write_with_ttls((write,), None, None, timeout)
        return version

    async def write_one_with_ttl(
        self,
        op: Op,
        key: bytes | str,
        value: bytes | str,
        ttl: float | timedelta | Keep,
        if_version: int | None,
        session: ReadSession | None,
        idempotency_key: IdempotencyKey | str | bytes | None,
        timeout: float | None,
    ) -> KeyVersion:
        """Write a single key with a TTL."""
        write, token = build_write_with_ttl(op, key, value, ttl, if_version, idempotency_key)
        try:
            (version,) = await self.write_with_ttls((write,), session, token, timeout)
        except ShardKVError as error:
            error.operation = None  # A single write needs no index.
            raise
        return version

    async def write_with_ttls(
        self,
        writes: tuple[BatchWrite, ...],
        session: ReadSession | None,
        idempotency_key: IdempotencyKey | str | bytes | None,
        timeout: float | None,
    ) -> Sequence[KeyVersion]:
        """Atomically apply writes, some of which set a TTL."""
        check_transaction([Participant(ShardId(0), (), writes)])
        client = self.ttl_client(needs_fine_grained_ttl(writes))
        session = check_session(session, self.cluster)
        started = self._loop.time()
        try:
            done = await client.write(writes, idempotency_digest(idempotency_key), session, timeout)
        except UniqueCheckNeeded as error:
            if idempotency_key is not None:
                raise
            left = self.seconds_left(timeout, self._loop.time() - started)
            done = await self.write_unique(error, (), writes, session, left)
        return self.hints.record_writes(writes, done.versions)

    async def call_per_shard(
        self,
        keys: Mapping[bytes, KeyVersion],
        chunk_size: int,
        timeout: float | None,
        call: Callable[[Mapping[bytes, KeyVersion], float], Awaitable[Sequence[bytes]]],
    ) -> Sequence[bytes]:
        """Call `call` for each shard's keys in chunks, and concatenate the results.

        After a failure, no more chunks are sent, and the error is raised when the calls in flight
        have finished.

        Args:
            call: Called with a chunk and the remaining seconds.
        """
        retry_policy = self.retry_policy(timeout)
        routing = await self.engine.routing(timeout)
        by_shard: dict[ShardId, list[bytes]] = {}
        for name in keys:
            by_shard.setdefault(routing(name), []).append(name)
        parts = [
            {name: keys[name] for name in names[at : at + chunk_size]}
            for names in by_shard.values()
            for at in range(0, len(names), chunk_size)
        ]
        results: list[bytes] = []
        for begin in range(0, len(parts), CONCURRENT_RENEWALS_MAX):
            wave = parts[begin : begin + CONCURRENT_RENEWALS_MAX]
            for gone in await gather_all(call(part, retry_policy.remaining) for part in wave):
                results += gone
        return results

    def ttl_client(self, is_fine_grained: bool = False) -> "TtlClient":
        """Return the client for TTL operations, or for those that need feature level 4."""
        self.engine.check_open()
        method = KV_4 if is_fine_grained else KV_3
        if method not in self._ttl:
            from shardkv.client.txn.ttl_client import TtlClient, TtlLink  # Imported on first use.

            self._ttl[method] = TtlClient(self.engine.sibling_engine(Transactions, method, TtlLink))
        return self._ttl[method]
