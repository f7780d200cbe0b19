"""The asyncio client's state, and its reads and writes of named keys.

`async_store.py` explains how the client's methods are divided among modules.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from itertools import islice, repeat
from random import Random
from typing import TYPE_CHECKING, Any, Final, NoReturn, Self, cast, overload

from labrpc.calls import BULK, NORMAL
from labrpc.transport import Address, Transport
from shardctrler.types import ShardId
from shardkv.client.engine.arguments import (
    check_session,
    collection_items,
    encode_key,
    positive_seconds,
    to_dict,
    to_ttl_ms,
)
from shardkv.client.engine.cluster_view import Controller
from shardkv.client.engine.inner_forms import value_row
from shardkv.client.engine.operation import Pending
from shardkv.client.engine.operations import TIMEOUT_SECONDS, Operations
from shardkv.client.engine.priority import PRIORITY, prioritized
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.engine.replica_link import ReadPending
from shardkv.client.engine.row_reads import get_rows
from shardkv.client.engine.shared_state import Tracer
from shardkv.client.internals import ClientInternals
from shardkv.client.scope import current_scopes
from shardkv.client.txn.joined import refuse_in_transaction
from shardkv.client.txn.optimistic import Transaction, current_transaction
from shardkv.client.write_plan import add_request, batch_request, single_request, txn_request
from shardkv.client.writer import seconds_left
from shardkv.common.routing import Routing
from shardkv.common.transactions import Range, TxnCheck, TxnResult, TxnWrite
from shardkv.common.types import KEEP, BatchOperation, Keep, KeyVersion, Row
from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.protocol.commands import IdempotencyKey, Op
from shardkv.protocol.consistency import ONE, Consistency, reading
from shardkv.protocol.hinted_handoff import HintedOp

if TYPE_CHECKING:
    from shardkv.client.bulk import PutRow


CONCURRENT_KEYS_MAX: Final = 1_024
"""Maximum number of operations that `get_many` and `put_many` have in flight."""
_LINEARIZABLE: Final = Consistency.LINEARIZABLE
_PUT: Final = Op.PUT  # An enum lookup takes 60 ns.


class KeyMethods:
    """The methods of `shardkv.aio.Store` that open and close it, and read and write named keys."""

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
            nodes=nodes,
            tracer=tracer,
            first_seq=first_seq,
        )
        self._operations.shared.new_transport = new_transport
        self._operations.shared.wall_clock = wall_clock or self._loop.time
        self._cluster = cluster
        self._internals = ClientInternals(self._operations, cluster, clock)
        self._hints = self._internals.hints

    def __copy__(self) -> Self:
        """Return this client, which has no local data to copy."""
        return self

    def __deepcopy__(self, memo: object) -> Self:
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
    async def get[Default](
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

    async def get_many[Key: bytes | str](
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
            values: dict[Key, bytes | None] = {}
            for begin in range(0, len(wanted), CONCURRENT_KEYS_MAX):
                await self._read_wave(wanted[begin : begin + CONCURRENT_KEYS_MAX], values, timeout)
            return values

        async def one(key: Key) -> bytes | None:
            return await self.get(
                key, consistency=consistency, max_age=max_age, session=session, timeout=timeout
            )

        found, failure = await for_each_key(one, wanted)
        if failure is not None:
            raise failure
        return found

    async def _read_wave(
        self, keys: Sequence[Any], values: dict[Any, bytes | None], timeout: float | None
    ) -> None:
        """Add the keys' values from local memory, then from whole frames, and then one by one."""
        from shardkv.client import bulk_reads  # Imported on first use.

        engine = self._operations
        if (cached_row := self._internals.cached_row) is not None:
            found, keys = bulk_reads.get_cached_values(cached_row, keys)
            values.update(found)
            await self._finish_cached_read(timeout)
        if len(keys) >= bulk_reads.OWN_FRAME_KEYS_MIN and PRIORITY.get() == NORMAL:
            engine.check_open()
            seconds, started = positive_seconds(engine.resolve_timeout(timeout)), self._loop.time()
            rows = await bulk_reads.read_frames(engine, keys, seconds)
            found, keys = bulk_reads.get_cached_values(rows.get, keys)
            values.update(found)
            timeout = seconds_left(self._internals, seconds, self._loop.time() - started)
        rest = await get_rows(engine, keys, timeout)
        values.update(zip(keys, [row.value for row in rest], strict=True))

    async def put_many[Key: bytes | str](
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

    async def _put_each(
        self,
        rows: Iterable["PutRow"],
        session: ReadSession | None = None,
        timeout: float | None = None,
        put: Callable[..., Awaitable[object]] | None = None,
    ) -> Sequence[KeyVersion | ShardKVError]:
        """Write independent keys in bulk, and return the outcome of each. See `Wave`."""
        from shardkv.client.bulk import Wave  # Imported on first use.

        session, rest = check_session(session, self._cluster), iter(rows)
        outcomes: list[KeyVersion | ShardKVError] = []
        wave = None
        await self._internals.wait_for_watches(None, timeout)
        while True:
            taken = islice(rest, CONCURRENT_KEYS_MAX)
            wave = Wave(self._internals, put or self.put, taken, session, wave)
            if not wave.outcomes:
                return outcomes
            is_bulk = timeout is None and (wave.is_large or bool(outcomes))
            with prioritized(BULK if is_bulk else PRIORITY.get()):
                await wave.run(timeout)
            outcomes += wave.outcomes


async def for_each_key[Key: bytes | str, T](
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
