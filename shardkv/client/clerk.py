"""The clerk: a client of the whole store, on the running loop.

Here is every call that a program makes, and nothing else: the arguments are checked, and handed on.
What carries them out:

- reads and writes of a key: `Operations` (`operations.py`), which says how each may end;
- transactions, and keys that end by themselves: `Transactions` and `TtlClient`, each of them such
  an `Operations` with links of its own;
- lists, watches, caches, leases, locks and files: a module each.

`shardkv/consistency.py` says which kinds of read there are.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING, Final, TypeVar, overload

from labrpc.transport import Address, Transport
from shardctrler.types import ShardConfig, ShardId
from shardkv.client.engine.arguments import (
    check_session,
    collection_items,
    file_head_error,
    idempotency_digest,
    idempotency_key_of,
    invalid_timeout_error,
    key_of,
    mapping,
    new_ttl_ms,
    octets,
    ttl_ms,
    version,
    write,
    write_with_ttl,
)
from shardkv.client.engine.cluster_view import Controller
from shardkv.client.engine.operation import BatchPending, Pending
from shardkv.client.engine.operations import TIMEOUT_SECONDS, TIMEOUT_SECONDS_MAX, Operations
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.engine.replica_link import ReadPending
from shardkv.client.engine.shared_state import Tracer
from shardkv.client.listing import ListPage, Lists
from shardkv.client.siblings import merge, with_copies
from shardkv.client.txn.key_queues import KeyQueues
from shardkv.client.txn.optimistic import RetryPolicy, Transaction, transact
from shardkv.client.txn.snapshots import snapshot
from shardkv.client.txn.transaction import (
    HomedPending,
    Write,
    checked,
    listed,
    transaction,
    written,
)
from shardkv.client.txn.transactions import Transactions
from shardkv.consistency import (
    ONE,
    STALE_SECONDS_MAX,
    Consistency,
    allows_hinted_write,
    reading,
)
from shardkv.coordination import Holder
from shardkv.errors import (
    InvalidArgument,
    NotAllowed,
    NotOneShard,
    ShardKVError,
    Unavailable,
)
from shardkv.file_errors import IsAFile
from shardkv.limits import LEASE_SECONDS, PAGE_ROWS_MAX, PROLONG_KEYS_MAX
from shardkv.protocol.commands import (
    WHOLE_SECOND_MS,
    BatchWrite,
    Check,
    CheckKind,
    IdempotencyKey,
    Op,
    Part,
    check_batch,
    check_transaction,
    needs_fine_grained_ttl,
)
from shardkv.protocol.files import HEAD, is_head
from shardkv.protocol.hinted_handoff import (
    HintedOp,
    HintedReply,
    HintedStatus,
    HintedWriteResult,
    original_of,
    sibling_prefix,
)
from shardkv.protocol.kv import RowWithTtl, TtlResult
from shardkv.protocol.lists import Listed
from shardkv.routing import Routing
from shardkv.transactions import Add, Checked, Done, Written
from shardkv.types import Append, BatchOperation, Delete, Keep, Living, Put, Row, Version

if TYPE_CHECKING:
    from shardkv.client.hint_nodes import HintNodes
    from shardkv.client.own_writes import Acknowledged
    from shardkv.client.recipes.cache import Cache
    from shardkv.client.recipes.files import Files
    from shardkv.client.recipes.leases import Lease
    from shardkv.client.recipes.locks import Lock
    from shardkv.client.txn.ttl_client import FineTtlClient, TtlClient
    from shardkv.client.watches import Watch, Watches
    from shardkv.protocol.locks import QueueStatus

__all__ = ["TIMEOUT_SECONDS", "TIMEOUT_SECONDS_MAX", "Clerk", "Controller"]


Key = TypeVar("Key", bound=bytes | str)
Default = TypeVar("Default")
T = TypeVar("T")

MANY: Final = 1_024
"""How many operations `get_many` and `put_many` have in flight."""
PARTS_AT_ONCE: Final = 64
"""Of keys that are renewed or given a life: with long keys each has half a MiB, and a clerk has a
bound on what is in flight (`OPERATIONS_BYTES_MAX`)."""
ACKNOWLEDGED_MAX: Final = 4_096
"""How many of its latest ordinary writes a later hinted write of this clerk can supersede."""
LOCK_SECONDS: Final = 15.0
CACHE_MIB: Final = 16.0
CACHE_SECONDS: Final = 10.0
_ANY_AGE: Final = reading(Consistency.STALE, STALE_SECONDS_MAX)
_LINEARIZABLE: Final = Consistency.LINEARIZABLE
_PUT: Final = Op.PUT  # to look it up in the enum takes 60 ns

OneNode = Callable[[HintedOp, bytes, bytes | None, float], Awaitable[HintedReply | None]]
"""As `HintNodes.ask`."""


class Clerk:
    """A client of the store, on the running loop. Safe for any number of concurrent operations.

    Programs know this class as `shardkv.aio.Store`. `shardkv/public_api.py` lists its public
    methods; the others serve the gateways and recipes.

    Args:
        transport: Carries the frames; stays its owner's to close.
        controller: Where configurations come from.
        rng: Chance for jitter.
        routing: Key to shard; None: the store's own, for as many shards as the configuration has.
        timeout: Seconds that an operation may take where its caller names none.
        cluster: The cluster's id; it goes into the tokens of sessions.
        nodes: See `Operations`.
        questions: Makes a transport for the questions of watches, which wait long: a connection has
            room for so many calls. None: they share `transport`.
        clock: Seconds that pass while the machine sleeps, too; None: the loop's.
        tracer: Records a span for each operation; None: nothing is traced.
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
        questions: Callable[[], Transport] | None = None,
        clock: Callable[[], float] | None = None,
        tracer: Tracer | None = None,
    ) -> None:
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
        )
        self._lists = Lists(self._operations.network, routing, timeout)
        self._cluster = cluster
        self._routing = routing
        self._questions = questions
        self._nodes = nodes
        self.clock = clock or self._loop.time
        self.rng = rng
        self.turns = KeyQueues()
        """Where functions of this client wait for keys that several want."""
        # Each of these is there from the first call on that needs it.
        self._transactions: Transactions | None = None
        self._ttl: TtlClient | None = None
        self._fine_ttl: FineTtlClient | None = None
        self._watches: Watches | None = None
        self._keepers: HintNodes | None = None
        self._one_node: OneNode | None = None
        self._acknowledged: Acknowledged = deque(maxlen=ACKNOWLEDGED_MAX)
        self._whole: Callable[[], Awaitable[object]] | None = None

    def closes_with(self, whole: Callable[[], Awaitable[object]]) -> None:
        """What `aclose` has to close besides this clerk."""
        self._whole = whole

    async def aclose(self) -> None:
        """Give up what is pending, and close the store. To call it again does nothing."""
        whole, self._whole = self._whole, None
        if whole is not None:
            await whole()
        await self.close()

    async def close(self) -> None:
        """Give up what is pending (each ends as if its time were over) and stop."""
        for client in (self._ttl, self._fine_ttl, self._transactions):
            if client is not None:
                await client.close()
        self._operations.stop()
        if self._watches is not None:
            await self._watches.close()
        if self._keepers is not None:
            await self._keepers.close()
        await self._operations.close()

    @property
    def config(self) -> ShardConfig | None:
        """The configuration that this clerk routes by; None before its first operation."""
        return self._operations.config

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
        """The key's value; `default` where it is absent.

        Args:
            consistency: "linearizable": everything acknowledged before the call is in the answer.
                "spread": the same, from any replica. "stale": from any replica, and perhaps older.
                "one": like "stale". For a key under `hinted_handoff_prefixes`, and without
                `max_age` and `session`, it returns what one node has, however old. A hinted write
                has version 0.
            max_age: Of a stale read: everything acknowledged so many seconds before the call is in
                the answer; 10 where not given.
            session: The answer shows at least what this session has seen, and adds to it.
            timeout: Seconds that this call may take.

        Raises:
            InvalidArgument: The key breaks a limit, or there is no such consistency.
            TooStale: No replica is known to be as new as a stale read asks for.
            Unavailable: No answer in time.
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
        """The key's value and version; (None, 0) when it is absent. Arguments and errors are those
        of `get`."""
        how = reading(consistency, max_age)
        future = self._loop.create_future()
        if how.consistency is _LINEARIZABLE:
            pending = Pending(future, key_of(key))
            if session is not None:
                pending.marks = check_session(session, self._cluster)
        else:
            pending = ReadPending(future, key_of(key), how, check_session(session, self._cluster))
            if consistency == ONE and session is None and max_age is None:
                told = await self.at_one_node(HintedOp.GET, key_of(key), None, timeout)
                if told is not None:
                    return reject_file_head(key, Row(told.value, told.version))
        row: Row
        if self._keepers is None:
            row = await self._operations.run(pending, timeout)
        else:
            row = await self._keepers.own.watch(key_of(key), self._operations.run(pending, timeout))
        if row[0] is not None and row[0].startswith(HEAD):
            raise IsAFile(key_of(key))
        return row

    async def put(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        ttl: float | Keep | None = None,
        if_version: int | None = None,
        session: ReadSession | None = None,
        idempotency_key: IdempotencyKey | str | bytes | None = None,
        once: IdempotencyKey | str | bytes | None = None,
        consistency: Consistency | str | None = None,
        timeout: float | None = None,
    ) -> Version:
        """Write the key, and return its new version. The same version means that nobody has written
        the key since; versions rise, and may jump.

        Args:
            ttl: Seconds after which the key ends by itself, 0.001 to 10 years; None: it stays;
                `KEEP`: its end stays as it is. Each write says it anew.
            if_version: Write only if this is the key's version; 0: only if it is absent.
            session: Later reads of this session show the write.
            idempotency_key: 1 to 255 bytes that identify this write. For 24 hours, the shard
                answers a retry with the same key and idempotency key with the original result.
                Any process can therefore retry a write whose outcome is unknown.
            once: The older name of `idempotency_key`. Passing both is an error.
            consistency: "one": if a majority is away one node keeps the write on its disk, and
                hands it over later. The version is 0 then. This is so for keys that the setting
                `hinted_handoff_prefixes` names, and for plain writes: without `ttl`, `if_version`,
                `session` and `idempotency_key`. All other writes need a quorum.
            timeout: Seconds that this call may take.

        Raises:
            InvalidArgument: The key, value or version breaks a limit; nothing was done.
            VersionMismatch: The key has another version; nothing was done.
            Unavailable: Nobody took the write in time; it was not done.
            IdempotencyKeyReused: A different request has used the idempotency key.
            OutcomeUnknown: It was sent and no answer came in time.
        """
        if idempotency_key is not None:
            once = idempotency_key_of(idempotency_key, once)
        if consistency is not None and allows_hinted_write(
            consistency, ttl, if_version, session, once
        ):
            return (await self.write_or_keep(key, octets(value, "value"), timeout=timeout)).version
        if ttl is not None:
            return await self._write_one(
                _PUT, key, value, ttl, if_version, session=session, once=once, timeout=timeout
            )
        future, marks = self._loop.create_future(), check_session(session, self._cluster)
        pending = write(future, _PUT, key, value, if_version, once, marks)
        version: Version = await self._operations.run(pending, timeout)
        self._acknowledged.append((pending.key, version, False))
        return version

    async def append(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        ttl: float | Keep | None = None,
        session: ReadSession | None = None,
        idempotency_key: IdempotencyKey | str | bytes | None = None,
        once: IdempotencyKey | str | bytes | None = None,
        timeout: float | None = None,
    ) -> Version:
        """Add to the end of the key's value (absent counts as empty); returns the new version. The
        key then stays, unless there is a new `ttl`, or that is `KEEP`.

        Raises:
            ValueTooLong: The value would grow past its limit; the old one is kept.
            And what `put` raises.
        """
        if idempotency_key is not None:
            once = idempotency_key_of(idempotency_key, once)
        if ttl is not None:
            return await self._write_one(
                Op.APPEND, key, value, ttl, None, session=session, once=once, timeout=timeout
            )
        future, marks = self._loop.create_future(), check_session(session, self._cluster)
        pending = write(future, Op.APPEND, key, value, None, once, marks)
        version: Version = await self._operations.run(pending, timeout)
        self._acknowledged.append((pending.key, version, False))
        return version

    async def delete(
        self,
        key: bytes | str,
        *,
        if_version: int | None = None,
        session: ReadSession | None = None,
        idempotency_key: IdempotencyKey | str | bytes | None = None,
        once: IdempotencyKey | str | bytes | None = None,
        consistency: Consistency | str | None = None,
        timeout: float | None = None,
    ) -> None:
        """Make the key absent; done too if it is absent already, unless `if_version` is given.
        Arguments and errors are those of `put`."""
        if idempotency_key is not None:
            once = idempotency_key_of(idempotency_key, once)
        if consistency is not None and allows_hinted_write(consistency, if_version, session, once):
            await self.write_or_keep(key, None, timeout=timeout)
            return
        future, marks = self._loop.create_future(), check_session(session, self._cluster)
        pending = write(future, Op.DELETE, key, b"", if_version, once, marks)
        if tombstone := await self._operations.run(pending, timeout):
            self._acknowledged.append((pending.key, tombstone, True))

    async def get_many(
        self,
        keys: Iterable[Key],
        *,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
        max_age: float | None = None,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> dict[Key, bytes | None]:
        """The values of many keys, None where one is absent; far quicker than one after the other.

        Each value is as of its own moment, not all of one.

        Args:
            timeout: Seconds that each of them may take. The rest is as in `get`.

        Raises:
            What `get` raises, of the first key that could not be read.
        """

        async def one(key: Key) -> bytes | None:
            return await self.get(
                key, consistency=consistency, max_age=max_age, session=session, timeout=timeout
            )

        found, failure = await for_each_key(one, collection_items(keys))
        if failure is not None:
            raise failure
        return found

    async def put_many(
        self,
        values: Mapping[Key, bytes | str],
        *,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> dict[Key, Version]:
        """Write many keys, each by itself; returns their new versions.

        Args:
            timeout: Seconds that each of them may take.

        Raises:
            What `put` raises, of the first key that was not written. The others were written all
            the same, and a note in the error says how many.
        """

        asked = mapping(values, "values", "{key: value}")

        async def one(key: Key) -> Version:
            return await self.put(key, asked[key], session=session, timeout=timeout)

        done, failure = await for_each_key(one, [*asked])
        if failure is not None:
            failure.add_note(f"put_many: {len(done)} of {len(asked)} keys were written")
            raise failure
        return done

    async def batch(
        self,
        operations: Iterable[BatchOperation],
        *,
        session: ReadSession | None = None,
        idempotency_key: IdempotencyKey | str | bytes | None = None,
        once: IdempotencyKey | str | bytes | None = None,
        timeout: float | None = None,
    ) -> Sequence[Version]:
        """Do all of the operations, or none: 1 to 128 of them, 1 MiB of keys and values together.

        The operations are done in their order, each sees those before it, and nobody ever sees some
        of them without the others. It costs least where all keys have the same `{tag}`.

        Args:
            operations: `Put`, `Append` and `Delete`; each may have its `ttl`.
            session, idempotency_key, once, timeout: As in `put`. With an idempotency key, all keys
                must be in one shard, and the idempotency key is scoped to that shard.

        Returns:
            The new version of each operation's key, in order; 0 for a delete.

        Raises:
            NotOneShard: The keys lie in several shards, and it has a name; an `InvalidArgument`.
            VersionMismatch, ValueTooLong: So is one operation refused; `error.operation` says
                which, from 0. Nothing of the batch was done.
            And what `put` raises.
        """
        if idempotency_key is not None:
            once = idempotency_key_of(idempotency_key, once)
        given = listed(operations, "operations")
        writes = tuple([_batch_write(at, each) for at, each in enumerate(given)])
        check_batch(writes)
        if any(write.ttl_ms is not None for write in writes):
            return await self._write_ending(writes, session, once, timeout)
        pending = BatchPending(self._loop.create_future(), writes, idempotency_digest(once))
        pending.marks = check_session(session, self._cluster)
        begun = self._loop.time()
        try:
            versions: Sequence[Version] = await self._operations.run(pending, timeout)
        except NotOneShard:  # nothing was sent
            if once is not None:
                raise
        else:
            return self._note(writes, versions)
        left = self._operations.seconds(timeout) - (self._loop.time() - begun)
        done = await self._transact((), writes, session, left)
        return self._note(writes, done.versions)

    # Writes while a majority is away

    async def copies(self, key: bytes | str, *, timeout: float | None = None) -> Sequence[Listed]:
        """Return the key's siblings: hinted writes that conflicted with another write.

        Each sibling is a key of its own, and stays until `merge` resolves it. A sibling whose
        `is_deletion` is true stands for a delete, and has an empty value.

        Raises:
            What `list` raises.
        """
        name = key_of(key)
        place = sibling_prefix(name)
        if place is None:
            return []
        rows = self.list(place, values=True, timeout=timeout)
        return [row async for row in rows if original_of(row.key) == name]

    async def with_copies(
        self, prefix: bytes | str = b"", *, timeout: float | None = None
    ) -> Sequence[bytes]:
        """The keys that begin with `prefix` and have copies, in order. It looks at all keys with
        this prefix, and at those that begin with a brace and this prefix, where their copies lie.

        Raises:
            NotAllowed: This user may not list the latter. Over HTTP the right to `prefix` will do.
            And what `list` raises.
        """
        return await with_copies(self, octets(prefix, "prefix"), self._operations.seconds(timeout))

    async def merge(
        self,
        key: bytes | str,
        value: bytes | str | None,
        copies: Iterable[Listed],
        *,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> Version:
        """Write what was made of a key and its copies, and delete these, in one step; returns the
        key's new version. The key keeps its TTL.

        Args:
            value: None: the key stays as it is, at version 0 in the answer, and the copies go.
            copies: What `copies` returned; 255 at most.
            if_version: The version of the key that `value` was made from.

        Raises:
            CheckFailed: Somebody has changed or merged a copy since; nothing was done.
            VersionMismatch: The key has another version; nothing was done.
            And what `txn` raises.
        """
        return await merge(self.txn, self.life, key_of(key), value, copies, if_version, timeout)

    async def write_or_keep(
        self, key: bytes | str, value: bytes | str | None, *, timeout: float | None = None
    ) -> HintedWriteResult:
        """As `put` with `consistency="one"`, or `delete` for None; it tells who keeps the write."""
        op, act = (Op.DELETE, HintedOp.DELETE) if value is None else (_PUT, HintedOp.PUT)
        future = self._loop.create_future()
        pending = write(future, op, key, b"" if value is None else value, None, None, None)
        data = None if value is None else pending.value
        told = await self.at_one_node(act, key_of(key), data, timeout)
        if told is None:
            done: Version = await self._operations.run(pending, timeout)
            if done:
                self._acknowledged.append((pending.key, done, value is None))
            return HintedWriteResult(Version(0) if value is None else done)
        return HintedWriteResult(told.version, told.node if told.end is HintedStatus.KEPT else "")

    def keeps_by(self, node: OneNode) -> None:
        """Let this node keep writes, and look for no other."""
        self._one_node = node

    async def at_one_node(
        self, act: HintedOp, key: bytes, value: bytes | None, timeout: float | None
    ) -> HintedReply | None:
        """What one node says to a write or read that needs no majority; None: no node keeps
        anything of this key, and its group is to be asked."""
        self._operations.expect_open()
        seconds = self._operations.seconds(timeout)
        if self._one_node is None and self._nodes is not None:
            from shardkv.client.hint_nodes import HintNodes  # few need it
            from shardkv.client.own_writes import OwnWrites

            own = OwnWrites(self._acknowledged, self.rng)
            self._keepers = HintNodes(self._operations.network.transport, self._nodes, own)
            self._one_node = self._keepers.ask
        if self._one_node is None or not seconds > 0:
            return None
        return await self._one_node(act, key, value, seconds)

    # Transactions

    async def txn(
        self,
        checks: Iterable[Checked],
        writes: Iterable[Written] = (),
        *,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> Done:
        """If all checks are true do all writes, else nothing: one step, which nobody sees half of.

        At most 512 checks and writes, 960 KiB of keys and values. It costs least where one group
        has all the keys, as it always does where they have the same `{tag}`.

        Args:
            checks: `Version`, `Value` and `AtLeast`: what must be true before the transaction.
            writes: `Put`, `Append`, `Delete` and `Add`, each of which sees those before it; none:
                the checks alone.
            session, timeout: As in `put`.

        Returns:
            `versions` and `numbers`: for each write its key's new version, and the sum of an `Add`.

        Raises:
            CheckFailed: A check is not true; `error.check` says which, from 0.
            VersionMismatch, ValueTooLong, NotANumber: So is one write refused; `error.operation`
                says which, from 0. After all of these nothing of the transaction was done.
            NotOneShard: Several groups serve the keys, and a node runs a version that cannot do
                that; an `InvalidArgument`.
            And what `put` raises.
        """
        conditions = [checked(at, check) for at, check in enumerate(listed(checks, "checks"))]
        changes = [written(at, write) for at, write in enumerate(listed(writes, "writes"))]
        done = await self._transact(tuple(conditions), tuple(changes), session, timeout)
        self._note(changes, done.versions)
        return done

    async def add(
        self,
        key: bytes | str,
        number: int = 1,
        *,
        ttl: float | Keep | None = None,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> int:
        """Add to the whole number that the key's value is, as text; returns the sum. An absent key
        counts as 0. The key then stays, unless there is a new `ttl`, or that is `KEEP`.

        Raises:
            NotANumber: The value is none, or the sum would be beyond 63 bits; nothing was done.
            And what `txn` raises.
        """
        try:
            one = written(0, Add(key, number, ttl=ttl))
            done = await self._transact((), (one,), session, timeout)
        except ShardKVError as error:
            error.operation = None  # there is but one
            raise
        (total,) = done.numbers
        assert total is not None, "the result of an addition includes the sum"
        return total

    async def transact(
        self, function: Callable[[Transaction], Awaitable[T]], *, timeout: float | None = None
    ) -> T:
        """Run a function that reads and writes any keys by its argument `t`, as if it were alone.

            async def move(t):
                t["a"], t["b"] = str(int(await t["a"] or 0) - 5), str(int(await t["b"] or 0) + 5)

        What it wrote is done in the end, all or nothing, if all that it read is still so. Else it
        runs again: so it must change nothing but by `t`.

        Args:
            timeout: Seconds for all runs together; a last one that has begun may end.

        Returns:
            What the function returned.

        Raises:
            Whatever the function raises; then nothing was done.
            Unavailable: Others changed its keys each time, or nobody answered; nothing was done.
            OutcomeUnknown: It was sent and no answer came in time.
        """
        self._operations.expect_open()
        return await transact(self, function, timeout)

    async def snapshot(
        self, keys: Iterable[Key], *, timeout: float | None = None
    ) -> dict[Key, Row]:
        """The values and versions of up to 512 keys, all of one instant; value None at version 0
        where there is none. It costs least where one group has all the keys.

        Raises:
            InvalidArgument: A key breaks a limit, there are too many, or their values have more
                than 16 MiB together.
            Unavailable: No answer in time, or the keys were changed all the time.
        """
        asked = dict.fromkeys(collection_items(keys))
        names = {key: key_of(key) for key in asked}
        if not names:
            return {}
        check_transaction([Part(ShardId(0), tuple(_present(name) for name in names.values()), ())])
        transactions = self.engine_for(())
        rows = await snapshot(self, self._operations, transactions, [*names.values()], timeout)
        return dict(zip(names, rows, strict=True))

    # Lists

    async def list_page(
        self,
        prefix: bytes | str = b"",
        *,
        after: bytes | str | None = None,
        token: str | None = None,
        limit: int = PAGE_ROWS_MAX,
        values: bool = False,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
        max_age: float | None = None,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> ListPage:
        """Keys that begin with `prefix`, at most 1,000 of them or about 1 MiB, in order.

        Args:
            token: Of the page before; it must be of the same prefix and `values`.
            limit: How many keys at most, from 1; above 1,000 it counts as 1,000.

        Raises:
            InvalidArgument: The token was cut or edited, or is of another list. And as `list`.
        """
        return await self._lists.page(
            octets(prefix, "prefix"),
            after=None if after is None else octets(after, "after"),
            token=token,
            limit=limit,
            values=values,
            consistency=consistency,
            max_age=max_age,
            session=check_session(session, self._cluster),
            timeout=timeout,
        )

    def list(
        self,
        prefix: bytes | str = b"",
        *,
        after: bytes | str | None = None,
        limit: int | None = None,
        values: bool = False,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
        max_age: float | None = None,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[Listed]:
        """Keys that begin with `prefix`, in the order of their bytes over all shards.

        It is for a loop: `for row in kv.list("user/")`, with asyncio `async for`.

        What is held at once is bounded, however many there are. A key that is present throughout is
        in it, none comes twice; but the whole is no snapshot: each part shows the moment at which
        it was read.

        Args:
            after: Only keys above this one: where an earlier list stopped.
            limit: So many keys at most; None: all.
            values: With their values; else `value` is None.
            timeout: Seconds that each page may take.

        Raises:
            InvalidArgument: A limit is broken, or there is no such consistency.
            TooStale, Unavailable: The next page did not come; go on after the last key.
        """
        return self._lists.rows(
            octets(prefix, "prefix"),
            after=None if after is None else octets(after, "after"),
            limit=limit,
            values=values,
            consistency=consistency,
            max_age=max_age,
            session=check_session(session, self._cluster),
            timeout=timeout,
        )

    async def shards_of(
        self, keys: Iterable[bytes | str], *, timeout: float | None = None
    ) -> Sequence[ShardId]:
        """The shard of each key, for ever; keys of one shard are the cheapest to write together.

        Raises:
            InvalidArgument: A key breaks a limit.
            Unavailable: No configuration in time, which says how many shards there are.
        """
        wanted = [key_of(key) for key in collection_items(keys)]
        routing = await self._operations.routing(timeout)
        return [routing(key) for key in wanted]

    # Keys that end by themselves

    async def remaining(self, key: bytes | str, *, timeout: float | None = None) -> float | None:
        """How many seconds the key still lives; None if it stays, or is absent.

        Whoever asks this never sees a key past its end: one whose time is over is ended first. (For
        some seconds after an election, or a move of its shard, such a key has 0.0 seconds left.)

        Raises:
            What `get` raises.
        """
        life = await self.life(key, timeout=timeout)
        return None if life.left_ms is None else life.left_ms / 1000

    async def get_with_ttl(self, key: bytes | str, *, timeout: float | None = None) -> Living:
        """The key's value and version, and how many seconds it still lives, of one moment; (None,
        0, None) when it is absent. As `remaining`, this never shows a key past its end.

        Raises:
            What `get` raises.
        """
        name = key_of(key)
        row = await self._fine_ttl_client().get_with_ttl(name, timeout)
        if is_head(row.value):
            raise IsAFile(name)
        left = None if row.left_ms is None else row.left_ms / 1000
        return Living(row.value, row.version, left)

    get_living = get_with_ttl  # The older name.

    async def expire(self, key: bytes | str, ttl: float, *, timeout: float | None = None) -> bool:
        """Let a key that is there end after `ttl` seconds, 0.001 to 10 years, whatever life it had.
        Its value and version stay as they are. Returns whether it is there.

        Raises:
            What `put` raises.
        """
        return await self._live(key_of(key), new_ttl_ms(ttl), timeout)

    async def persist(self, key: bytes | str, *, timeout: float | None = None) -> bool:
        """Let a key that is there stay for good. As `expire`."""
        return await self._live(key_of(key), 0, timeout)

    async def renew(
        self, keys: Mapping[Key, Version], *, timeout: float | None = None
    ) -> Sequence[Key]:
        """Let keys live for their whole ttl again, each if it still has this version.

        Returns:
            Those that have not: they are gone, were written since, or never had a ttl.

        Raises:
            What `get` raises, of the first shard that did not answer.
        """
        asked = mapping(keys, "keys", "{key: version}")
        given = {key_of(key): key for key in asked}
        versions = {name: asked[key] for name, key in given.items()}
        gone = await self._by_shard(
            versions, PROLONG_KEYS_MAX, timeout, lambda part, left: self.prolong(part, left)
        )
        return [given[name] for name in gone]

    # What programs agree by, and files

    def watch(
        self,
        prefix: bytes | str = b"",
        *,
        key: bytes | str | None = None,
        existing: bool = False,
        timeout: float | None = None,
    ) -> "Watch":
        """Changes of the keys that begin with `prefix`, or of one key, as they happen.

        `async for change in kv.watch("config/"): ...` tells the newest state of each key that
        changed: `change.key`, `.value` (None: it is gone) and `.version`. States in between may be
        skipped. No key is missed, whatever fails and wherever shards move.

        Args:
            existing: Begin with the keys that are there.
            timeout: Seconds within which it has to begin; then it lasts until it is left.

        Raises (what is not about the arguments, once it is awaited):
            InvalidArgument: A limit is broken, or there are more than a million keys.
            Unavailable: It did not begin in time.
            Closed: The store was closed.
            NotAllowed, IncompatibleCluster: These also end a running watch.
        """
        self._operations.expect_open()
        if self._watches is None:
            from shardkv.client.watches import WatchContext, Watches  # few need it

            means = WatchContext(self._operations.network, self.row_of, self._routing, self.rng)
            self._watches = Watches(means, self._operations.seconds(None), self._questions)
        return self._watches.watch(prefix, key, existing, timeout)

    def cache(
        self, prefix: bytes | str, *, mib: float = CACHE_MIB, max_age: float = CACHE_SECONDS
    ) -> "Cache":
        """The keys that begin with `prefix`, read from this program's memory where they were read
        before. A watch drops what changes, as a rule within milliseconds.

            async with kv.cache("config/") as config:
                colour = await config.get("config/colour")

        Args:
            mib: How much memory the values may take.
            max_age: Seconds after which a value is read again: none is older, whatever fails.

        Raises:
            What `watch` raises.
        """
        from shardkv.client.recipes.cache import Cache  # few need it

        return Cache(self, prefix, mib, max_age)

    def lease(self, ttl: float = LEASE_SECONDS) -> "Lease":
        """Keys that live as long as this process does.

            async with kv.lease() as here:
                await here.put("service/web/7", "10.0.0.7:80")

        The library renews them, and deletes them at the end of the block. If the process dies they
        end after `ttl` seconds: 5 seconds to a day.
        """
        from shardkv.client.recipes.leases import Lease, lease_seconds  # few need it

        return Lease(self, lease_seconds(ttl))

    def lock(
        self,
        name: bytes | str,
        *,
        wait: float | None = None,
        ttl: float = LOCK_SECONDS,
        value: bytes | str = b"",
    ) -> "Lock":
        """A lock that one client of the store holds at a time, in the order in which they came.

            async with kv.lock("stock", wait=30) as held:
                await held.put("stock/7", "4")  # LockLost if somebody else holds it by now

        Args:
            wait: Seconds to wait for it, then `LockTimeout`; 0: try once; None: for ever.
            ttl: Seconds that it stays locked if this process dies: 5 to a day.
            value: What `holder` tells others of whoever holds it.
        """
        from shardkv.client.recipes.locks import Lock  # few need it

        return Lock(self, name, wait, ttl, value)

    async def holder(self, name: bytes | str, *, timeout: float | None = None) -> Holder | None:
        """Who holds a lock: its value and token; None: nobody. Raises what `list` raises."""
        from shardkv.client.recipes.locks import holder

        return await holder(self, name, timeout)

    @property
    def files(self) -> "Files":
        """Files of any size: `async with kv.files.open("video/a.mp4", "wb") as f: ...`."""
        from shardkv.client.recipes.files import Files  # few need it
        from shardkv.client.wall_clock import wall_ms

        return Files(self, wall_ms, self.rng)

    def session(self, token: str | None = None) -> ReadSession:
        """A session whose reads, on whatever replica, show what its calls have seen before them.

        Args:
            token: `str(session)` of an earlier one, to go on from; None: from nothing.

        Raises:
            InvalidArgument: The token was cut or edited, or is another cluster's.
        """
        return ReadSession(self._cluster, token)

    # What leases, locks and files ask besides

    async def check_cluster(self) -> None:
        """Ask the controller whether this client's cluster still runs at its addresses.

        Raises:
            IncompatibleCluster: The nodes have been rejecting this client for some seconds.
        """
        with suppress(NotAllowed):  # Only the client's own cluster checks its permissions.
            await self._operations.network.view(True, False)

    async def row_of(self, key: bytes, timeout: float | None = None) -> Row:
        """As `get_row`, also where the key is a file: then the value is the file's head."""
        pending = Pending(self._loop.create_future(), key_of(key))
        row: Row = await self._operations.run(pending, timeout)
        return row

    async def near_row_of(self, key: bytes, timeout: float | None = None) -> Row:
        """As `row_of`, by any replica, which may be behind: for keys that are written once."""
        pending = ReadPending(self._loop.create_future(), key_of(key), _ANY_AGE, None)
        row: Row = await self._operations.run(pending, timeout)
        return row

    def asked(self, key: bytes) -> "asyncio.Future[RowWithTtl]":
        """As `get_with_ttl`, also where the key is a file, for gateways: they have many questions
        at once, and no task for each. The future must not be cancelled."""
        return self._fine_ttl_client().submit_get_with_ttl(key_of(key))

    def asked_life(self, key: bytes) -> "asyncio.Future[TtlResult]":
        """The same for `life`."""
        return self._ttl_client().submit_get_ttl(key_of(key))

    def asked_put(self, key: bytes, value: bytes) -> "asyncio.Future[Version]":
        """The same for `put`."""
        pending = write(self._loop.create_future(), _PUT, key, value, None, None, None)
        return self._operations.ask(pending, None)

    async def put_newly(
        self, key: bytes, value: bytes, if_version: Version | None, timeout: float | None
    ) -> Version:
        """A put by the newest commands: nobody has taken it who runs an older program."""
        write = BatchWrite(Op.PUT, key, value, if_version)
        (given,) = await self._write_ending((write,), None, None, timeout)
        return given

    async def txn_at(
        self,
        home: bytes,
        checks: Sequence[Checked],
        writes: Sequence[Written],
        timeout: float | None,
    ) -> Done:
        """As `txn`, decided in the shard of the key `home`, which is one of its keys."""
        asked = tuple([checked(at, each) for at, each in enumerate(listed(checks, "checks"))])
        wanted = tuple([written(at, each) for at, each in enumerate(listed(writes, "writes"))])
        check_transaction([Part(ShardId(0), asked, wanted)])
        client = self._fine_ttl_client() if needs_fine_grained_ttl(wanted) else self._ttl_client()
        pending = HomedPending(self._loop.create_future(), asked, wanted, home)
        return await client.transact(pending, timeout)

    async def standing(self, prefix: bytes, key: bytes, seconds: float) -> "QueueStatus":
        """Where a key stands in its queue (`protocol/queues.py`); waits until it is the first."""
        from shardkv.protocol.locks import QueueStatus

        return await self._ttl.standing(prefix, key, seconds) if self._ttl else QueueStatus.UNKNOWN

    def shard_of(self, key: bytes) -> ShardId:
        """Of a key with a ttl that was written by this clerk."""
        assert self._ttl is not None, "a key with a TTL must have been written first"
        return self._ttl.shard_of(key)

    async def life(self, key: bytes | str, *, timeout: float | None = None) -> TtlResult:
        """The key's version, 0 if it is absent, and how many milliseconds it still lives."""
        return await self._ttl_client().get_ttl(key_of(key), timeout)

    async def prolong(
        self, keys: Mapping[bytes, Version], timeout: float | None = None
    ) -> Sequence[bytes]:
        """Let keys of one shard live for their whole ttl again, each if it still has this version.
        Returns those that have not: they are gone, or were written since."""
        return await self._ttl_client().prolong(keys, timeout)

    async def give_life(
        self,
        keys: Mapping[bytes, Version],
        ms: int | None,
        *,
        at_once: int = PROLONG_KEYS_MAX,
        timeout: float | None = None,
    ) -> Sequence[bytes]:
        """Let keys end after so many milliseconds, each if it still has this version; 0: they stay.
        Returns those that have not: they are gone, or were written since.

        Args:
            keys: With version 0 a key may have any.
            ms: None: the whole ttl again, of those that have one.
            at_once: So many keys a command. If their versions are not given their rows are read, in
                one step of the group's nodes.

        Raises:
            What `put` raises, of the first shard that did not do it. Others may have.
        """
        is_fine = ms is not None and 0 < ms < WHOLE_SECOND_MS
        client = self._fine_ttl_client() if is_fine else self._ttl_client()
        return await self._by_shard(
            keys, at_once, timeout, lambda part, left: client.set_ttl(part, ms, left)
        )

    def trials(self, timeout: float | None) -> RetryPolicy:
        """For a function that may run several times; it may be asked by any thread."""
        seconds = self._operations.seconds(timeout)
        if not seconds > 0:
            raise invalid_timeout_error(seconds)
        return RetryPolicy(self._loop.time, self._loop.time() + seconds, self.rng)

    # For blocking calls (`calling_thread.py`); any thread may use these

    @property
    def engine(self) -> Operations:
        """The engine for plain reads and writes."""
        return self._operations

    @property
    def watches_reads(self) -> bool:
        """Whether `OwnWrites` must see every read, because this client has used hinted writes."""
        return self._keepers is not None

    def remember(self, key: bytes | None, version: Version, is_delete: bool) -> None:
        """Record an acknowledged write for `OwnWrites`. A delete without a tombstone has none."""
        if version:
            self._acknowledged.append((key, version, is_delete))

    # How they are carried out

    def _transact(
        self,
        checks: tuple[Check, ...],
        writes: tuple[Write, ...],
        session: ReadSession | None,
        timeout: float | None,
    ) -> Awaitable[Done]:
        client = self.engine_for(writes)
        pending = transaction(self._loop.create_future(), checks, writes)
        pending.marks = check_session(session, self._cluster)
        return client.transact(pending, timeout)

    def engine_for(self, writes: Sequence[Write]) -> Transactions:
        """Return the engine for a transaction with these writes."""
        if [write for write in writes if write.ttl_ms is not None]:
            return self._fine_ttl_client() if needs_fine_grained_ttl(writes) else self._ttl_client()
        self._operations.expect_open()
        if self._transactions is None:
            self._transactions = self._operations.sibling_engine(Transactions)
        return self._transactions

    def _ttl_client(self) -> "TtlClient":
        """What does all that has to do with keys that end."""
        self._operations.expect_open()
        if self._ttl is None:
            from shardkv.client.txn.ttl_client import TtlClient  # few need it

            self._ttl = self._operations.sibling_engine(TtlClient)
        return self._ttl

    def _fine_ttl_client(self) -> "FineTtlClient":
        """The same for what only the newest nodes know."""
        self._operations.expect_open()
        if self._fine_ttl is None:
            from shardkv.client.txn.ttl_client import FineTtlClient

            self._fine_ttl = self._operations.sibling_engine(FineTtlClient)
        return self._fine_ttl

    async def _write_one(
        self,
        op: Op,
        key: bytes | str,
        value: bytes | str,
        ttl: float | Keep,
        if_version: int | None,
        *,
        session: ReadSession | None,
        once: IdempotencyKey | str | bytes | None,
        timeout: float | None,
    ) -> Version:
        """A write whose key ends."""
        write, token = write_with_ttl(op, key, value, ttl, if_version, once)
        try:
            (given,) = await self._write_ending((write,), session, token, timeout)
        except ShardKVError as error:
            error.operation = None  # there is but one
            raise
        return given

    async def _write_ending(
        self,
        writes: tuple[BatchWrite, ...],
        session: ReadSession | None,
        once: IdempotencyKey | str | bytes | None,
        timeout: float | None,
    ) -> Sequence[Version]:
        """Writes of which some give their key a ttl, all or none."""
        check_transaction([Part(ShardId(0), (), writes)])
        client = self._fine_ttl_client() if needs_fine_grained_ttl(writes) else self._ttl_client()
        marks = check_session(session, self._cluster)
        done = await client.write(writes, idempotency_digest(once), marks, timeout)
        return self._note(writes, done.versions)

    def _note(self, writes: Sequence[Write], versions: Sequence[int]) -> Sequence[Version]:
        """Remember acknowledged writes for `OwnWrites`, and return their versions."""
        given = [Version(each) for each in versions]
        noted = zip(writes, given, strict=True)
        self._acknowledged.extend([(one.key, new, False) for one, new in noted if new])
        return given

    async def _live(self, key: bytes, ms: int, timeout: float | None) -> bool:
        trials = self.trials(timeout)
        while trials.left > 0:
            life = await self.life(key, timeout=trials.left)
            if not life.version:
                return False
            if not await self.give_life({key: life.version}, ms, timeout=trials.left):
                return True
        raise Unavailable(
            "timed out changing the TTL because the key kept being overwritten; it has the "
            "TTL of the latest write. Retry with a longer timeout"
        )

    async def _by_shard(
        self,
        keys: Mapping[bytes, Version],
        at_once: int,
        timeout: float | None,
        ask: Callable[[Mapping[bytes, Version], float], Awaitable[Sequence[bytes]]],
    ) -> Sequence[bytes]:
        """Ask about so many keys of one shard at once; returns what all of them said. If one
        failed no more are asked, and its error is raised when those under way have ended.

        Args:
            ask: Told the seconds that are left, too.
        """
        trials = self.trials(timeout)
        routing = await self._operations.routing(timeout)
        by_shard: dict[ShardId, list[bytes]] = {}
        for name in keys:
            by_shard.setdefault(routing(name), []).append(name)
        parts = [
            {name: keys[name] for name in mine[at : at + at_once]}
            for mine in by_shard.values()
            for at in range(0, len(mine), at_once)
        ]
        said: list[bytes] = []
        for begin in range(0, len(parts), PARTS_AT_ONCE):
            some = parts[begin : begin + PARTS_AT_ONCE]
            asked = [ask(part, trials.left) for part in some]
            for each in await asyncio.gather(*asked, return_exceptions=True):
                if isinstance(each, BaseException):
                    raise each
                said += each
        return said


async def for_each_key(
    act: Callable[[Key], Awaitable[T]], keys: Sequence[Key]
) -> tuple[dict[Key, T], BaseException | None]:
    """Do it for each key, many at once; returns what came of them, and the first error."""
    done: dict[Key, T] = {}
    failure: BaseException | None = None
    for begin in range(0, len(keys), MANY):
        some = keys[begin : begin + MANY]
        answers = await asyncio.gather(*[act(key) for key in some], return_exceptions=True)
        for key, answer in zip(some, answers, strict=True):
            if not isinstance(answer, BaseException):
                done[key] = answer
            elif failure is None:
                failure = answer
    return done, failure


def reject_file_head(key: bytes | str, row: Row) -> Row:
    """Return the row, or raise IsAFile if it is the head of a file."""
    if is_head(row.value):
        raise IsAFile(key_of(key))
    return row


def _batch_write(at: int, operation: BatchOperation) -> BatchWrite:
    """Operation `at` of a batch, its key and value as bytes."""
    try:
        match operation:
            case Put(key, value, if_version, ttl):
                op = Op.PUT
            case Append(key, value, if_version, ttl):
                op = Op.APPEND
            case Delete(key, if_version):
                op, value, ttl = Op.DELETE, b"", None
            case _:
                raise InvalidArgument(
                    f"must be a Put, an Append or a Delete, not {type(operation).__name__}"
                )
        content = octets(value, "value")
        if content.startswith(HEAD):
            raise file_head_error()
        return BatchWrite(
            op,
            octets(key, "key"),
            content,
            version(if_version),
            ttl_ms(ttl),
        )
    except ShardKVError as error:
        error.operation = at
        raise


def _present(key: bytes) -> Check:
    """For its size: what a snapshot may be made of is what a transaction may check."""
    return Check(CheckKind.VERSION, key, None)
