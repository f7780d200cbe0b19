"""The main client workload: append lists, registers, and pairs of registers.

Registers are put, read and deleted. The two keys (halves) of a pair are only written together, by
batches. Some pairs are in one shard. Others span shards, which makes the batch a transaction,
usually across groups.

Some writes have an idempotency key and are resent by another client, either because the response
was lost or, like a double click, although it was not. Both attempts are one request and are
recorded as one operation.

Every written value is unique within a run, so a read identifies the write that it saw. Both keys of
a pair get the same value, so a reader can tell whether they came from the same batch.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random
from typing import Final, NamedTuple

from shardkv.client.engine.read_session import ReadSession
from shardkv.common.types import Append, BatchOperation, Delete, KeyVersion, Put
from shardkv.errors import (
    NotOneShard,
    OutcomeUnknown,
    Unavailable,
    ValueTooLong,
    VersionMismatch,
)
from shardkv.protocol.commands import TOKEN_BYTES, IdempotencyKey
from shardkv.store.async_store import AsyncStore
from simulator.history import History, Kind, Operation
from simulator.observer import InvariantBroken
from simulator.store_invariants import StoreInvariants

SEPARATOR: Final = b" "
DEFINITE_FAILURES: Final = (NotOneShard, Unavailable, VersionMismatch, ValueTooLong)


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkloadConfig:
    """The size and mix of the workload. Times are in seconds."""

    clients: int = 6
    lists: int = 12
    registers: int = 12
    pairs: int = 4
    cross_shard_pairs: int = 2
    """Additional pairs whose keys are usually in different shards."""
    timeout: float = 3.0
    pause_max: float = 0.2
    """The maximum think time between two operations. Six clients then send about 50 per second."""
    writes: float = 0.6
    """The fraction of operations that are writes."""
    deletes: float = 0.15
    """The fraction of a register's writes that are deletes."""
    batches: float = 0.15
    """The fraction of operations that are batches on a pair and its list."""
    idempotent: float = 0.1
    """The fraction of writes and batches that have an idempotency key."""
    resends: float = 0.3
    """The fraction of those that are resent although they received a response."""
    bank_clients: int = 2
    """Additional clients that run the bank workload (`transfers.py`) and sometimes crash."""
    readers: int = 2
    """Additional clients that use follower reads, stale reads, sessions and listings."""


class Pair(NamedTuple):
    """Two registers that are written together, and an associated list."""

    left: bytes
    right: bytes
    log: bytes

    @property
    def is_same_shard(self) -> bool:
        """Whether all three keys share a hash tag, and therefore a shard."""
        return self.left.startswith(b"{")


class Workload:
    """Clients that send random operations until they are stopped, and record the results.

    Args:
        clerks: One clerk per client.
        rng: Chooses the operations. Nothing else may draw from it.
        oracle: Notified when each operation starts and ends.
        deadline: Draws each operation's timeout in seconds. If None, `config.timeout` is used.
        first_client: The number of the first client in the history.
    """

    def __init__(
        self,
        clerks: list[AsyncStore],
        rng: Random,
        config: WorkloadConfig,
        history: History,
        oracle: StoreInvariants | None = None,
        *,
        deadline: Callable[[Random], float] | None = None,
        first_client: int = 0,
    ) -> None:
        self.first_client = first_client
        self._deadline = deadline
        self._checker = oracle
        self._clerks = clerks
        seeds = [f"{rng.random()}/{client}" for client in range(len(clerks))]
        self._rngs = [Random(seed) for seed in seeds]
        self._token_rngs = [Random(f"{seed}/names") for seed in seeds]
        self._config = config
        self._history = history
        self._stopping = False
        tags = [b"{pair %d}" % number for number in range(config.pairs)]
        tags += [b"apart %d " % number for number in range(config.cross_shard_pairs)]
        self.pairs = [Pair(tag + b"left", tag + b"right", tag + b"log") for tag in tags]
        self.pair_keys = [half for pair in self.pairs for half in (pair.left, pair.right)]
        self.lists = [b"list %d" % number for number in range(config.lists)]
        self.lists += [pair.log for pair in self.pairs]
        self.registers = [b"register %d" % number for number in range(config.registers)]
        self._versions: dict[bytes, int] = {}  # the last version of each pair key that a client saw

    @property
    def keys(self) -> list[bytes]:
        return self.single_keys + self.pair_keys

    @property
    def single_keys(self) -> list[bytes]:
        """The keys that single writes may use. The keys of pairs are written only by batches."""
        return self.lists + self.registers

    async def run(self) -> None:
        """Run until `stop` is called and every client has finished its last operation."""
        await asyncio.gather(*[self._run_client(client) for client in range(len(self._clerks))])

    def stop(self) -> None:
        self._stopping = True

    async def _run_client(self, client: int) -> None:
        rng = self._rngs[client]
        written = 0
        while not self._stopping:
            timeout = None if self._deadline is None else self._deadline(rng)
            if self.pairs and rng.random() < self._config.batches:
                written += 1
                await self._write_pair(client, b"%d.%d" % (client, written), rng, timeout)
            else:
                kind, key = self._draw_operation(rng)
                value: bytes | None = None
                if kind in (Kind.PUT, Kind.APPEND):
                    written += 1
                    value = b"%d.%d" % (client, written)
                    value += SEPARATOR if kind is Kind.APPEND else b""
                idempotency_key = None if kind is Kind.GET else self._draw_token(client)
                await self.execute(
                    client, kind, key, value, timeout, idempotency_key=idempotency_key
                )
            await asyncio.sleep(rng.uniform(0, self._config.pause_max))

    async def _write_pair(
        self, client: int, value: bytes, rng: Random, timeout: float | None
    ) -> None:
        """Write `value` to both keys of a pair or delete both.

        The batch sometimes has a condition or additional writes.
        """
        pair = rng.choice(self.pairs)
        left, right, log = pair
        batch: list[BatchOperation]
        match rng.choice(("put", "put", "put and append", "put twice", "delete", "if")):
            case "put":
                batch = [Put(left, value), Put(right, value)]
            case "put and append":
                batch = [Put(left, value), Append(log, value + SEPARATOR), Put(right, value)]
            case "put twice":  # the first value must never be visible
                batch = [Put(right, value + b"?"), Put(left, value), Put(right, value)]
            case "delete":
                batch = [Delete(right), Delete(left)]
            case _:  # rejected partway if another client wrote first
                version = rng.choice((0, self._versions.get(left, 0)))
                batch = [Append(log, value + SEPARATOR), Put(right, value)]
                batch += [Put(left, value, version)]
        idempotency_key = self._draw_token(client)  # usable only within a single shard
        await self.execute_batch(
            client, batch, timeout, idempotency_key=idempotency_key if pair.is_same_shard else None
        )

    def _draw_token(self, client: int) -> IdempotencyKey | None:
        rng = self._token_rngs[client]
        return (
            IdempotencyKey(rng.randbytes(TOKEN_BYTES))
            if rng.random() < self._config.idempotent
            else None
        )

    async def _send_with_retry[Result](
        self,
        client: int,
        idempotency_key: IdempotencyKey | None,
        keys: Sequence[bytes],
        send: Callable[[AsyncStore], Awaitable[Result]],
    ) -> Result:
        """Send a request and return its result, resending it if it has an idempotency key.

        The next client resends the request if there was no response, and sometimes even if there
        was. A raised error describes the outcome of both attempts together.
        """
        if idempotency_key is None:
            return await send(self._clerks[client])
        began = asyncio.get_running_loop().time()
        results: list[Result] = []
        lost = False
        try:
            results.append(await send(self._clerks[client]))
        except OutcomeUnknown:
            lost = True
        except Unavailable:
            pass  # the next client may succeed
        if results and self._token_rngs[client].random() >= self._config.resends:
            return results[0]
        try:
            results.append(await send(self._clerks[(client + 1) % len(self._clerks)]))
        except OutcomeUnknown, Unavailable:
            if lost:  # the second attempt failed, but the first may have been applied
                raise OutcomeUnknown("neither attempt received a response") from None
            if not results:
                raise
        if results[0] != results[-1] and not self._may_be_lost(keys, began):
            raise InvariantBroken(
                "C5", f"{idempotency_key} returned {results[0]} and then {results[1]}"
            )
        return results[-1]

    def _may_be_lost(self, keys: Sequence[bytes], began: float) -> bool:
        """Return whether a quorum loss may have discarded a write to `keys` since `began`.

        The write's idempotency key would have been lost with it.
        """
        oracle = self._checker
        return oracle is not None and any(oracle.recovery.lost_since(key, began) for key in keys)

    async def execute_batch(
        self,
        client: int,
        batch: Sequence[BatchOperation],
        timeout: float | None = None,
        *,
        idempotency_key: IdempotencyKey | None = None,
    ) -> list[Operation]:
        """Send a batch, and record it as one operation per write with the same start and end."""
        now = asyncio.get_running_loop().time()
        seconds = self._config.timeout if timeout is None else timeout
        operations = self._history.begin_batch(
            self.first_client + client, [_to_history_write(one) for one in batch], now
        )
        with self._checked(operations, seconds if idempotency_key is None else 2 * seconds):
            try:
                versions = await self._send_with_retry(
                    client,
                    idempotency_key,
                    [operation.key for operation in operations],
                    lambda clerk: clerk.batch(
                        batch, idempotency_key=idempotency_key, timeout=seconds
                    ),
                )
            except OutcomeUnknown:
                return operations
            except DEFINITE_FAILURES:
                happened = False
                versions = [KeyVersion(0)] * len(batch)
            else:
                happened = True
            for operation, version in zip(operations, versions, strict=True):
                operation.happened, operation.version = happened, version
                operation.ended = asyncio.get_running_loop().time()
                if version:  # keep a deleted key's old version, which must never match again
                    self._versions[operation.key] = version
        return operations

    def _draw_operation(self, rng: Random) -> tuple[Kind, bytes]:
        config = self._config
        writes = rng.random() < config.writes
        if rng.random() * (config.lists + config.registers) < config.lists:
            return (Kind.APPEND if writes else Kind.GET), rng.choice(self.lists)
        if not writes:
            return Kind.GET, rng.choice(self.registers + self.pair_keys)
        deletes = rng.random() < config.deletes
        return (Kind.DELETE if deletes else Kind.PUT), rng.choice(self.registers)

    async def execute(
        self,
        client: int,
        kind: Kind,
        key: bytes,
        value: bytes | None,
        timeout: float | None = None,
        *,
        consistency: str = "linearizable",
        session: ReadSession | None = None,
        idempotency_key: IdempotencyKey | None = None,
    ) -> Operation:
        """Send one operation and record its outcome."""
        loop = asyncio.get_running_loop()
        seconds = self._config.timeout if timeout is None else timeout
        operation = self._history.begin(self.first_client + client, kind, key, value, loop.time())
        with self._checked([operation], seconds if idempotency_key is None else 2 * seconds):
            await self._send(client, operation, seconds, consistency, session, idempotency_key)
        return operation

    @contextmanager
    def _checked(self, operations: Sequence[Operation], seconds: float) -> Iterator[None]:
        """Notify the witness of operations that start now and end with the block."""
        oracle = self._checker
        if oracle is None:
            yield
            return
        floors = [oracle.on_invoke(operation) for operation in operations]
        deadline = operations[0].began + seconds
        try:
            with oracle.check_deadline(deadline, operations[0]):
                yield
        finally:
            for operation, known in zip(operations, floors, strict=True):
                oracle.on_complete(operation, known, deadline)

    async def _send(
        self,
        client: int,
        operation: Operation,
        seconds: float,
        consistency: str,
        session: ReadSession | None,
        idempotency_key: IdempotencyKey | None,
    ) -> None:
        """Execute an operation. A write with an idempotency key never uses a read session."""
        kind, key, value = operation.kind, operation.key, operation.value
        try:
            match kind:
                case Kind.GET:
                    operation.value, operation.version = await self._clerks[client].get_row(
                        key, consistency=consistency, session=session, timeout=seconds
                    )
                case Kind.PUT:
                    operation.version = await self._send_with_retry(
                        client,
                        idempotency_key,
                        [key],
                        lambda clerk: clerk.put(
                            key,
                            value or b"",
                            session=session,
                            idempotency_key=idempotency_key,
                            timeout=seconds,
                        ),
                    )
                case Kind.APPEND:
                    operation.version = await self._send_with_retry(
                        client,
                        idempotency_key,
                        [key],
                        lambda clerk: clerk.append(
                            key,
                            value or b"",
                            session=session,
                            idempotency_key=idempotency_key,
                            timeout=seconds,
                        ),
                    )
                case Kind.DELETE:
                    await self._send_with_retry(
                        client,
                        idempotency_key,
                        [key],
                        lambda clerk: clerk.delete(
                            key, session=session, idempotency_key=idempotency_key, timeout=seconds
                        ),
                    )
        except OutcomeUnknown:
            return  # its end time stays infinite
        except DEFINITE_FAILURES:
            operation.happened = False
        else:
            operation.happened = True
        operation.ended = asyncio.get_running_loop().time()


def _to_history_write(operation: BatchOperation) -> tuple[Kind, bytes, bytes | None]:
    match operation:
        case Put(bytes(key), bytes(value)):
            return Kind.PUT, key, value
        case Append(bytes(key), bytes(value)):
            return Kind.APPEND, key, value
        case Delete(bytes(key)):
            return Kind.DELETE, key, None
    raise AssertionError(operation)
