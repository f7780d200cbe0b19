"""Writes that give a record a new value in a unique index.

**Invariant: no two records have the same values in a ready unique index, unless one of the values
is null.** Entries are in their records' shards, so no shard can check this alone. Instead, each
value has a *guard*, one of 65,536 rows chosen by its hash, which orders the writers of that value.

- **U1.** A shard rejects a write that gives a record a new unique value, unless its transaction
  names the index as *verified*. Only this module sends such transactions.
- **U2.** A verified transaction checks the version of each value's guard, and writes the guard. Of
  two that both found a value free, only one commits.
- **U3.** The client reads the guard first, and only then looks the value up.
- **U4.** A shard answers lookups only once it applies U1 (I6 in `statemachine/indexes.py`), and
  they wait for prepared writes (I2).
- **U5.** A build looks for duplicates only after it has changed the state to `enforced`.
- **U6.** A guard holds a fingerprint of every value that a record has had since the build, and is
  removed only with its index. In a ready index, a value without a fingerprint needs no lookup. That
  saves a seek in every shard. Nothing has to be released when a record goes.
- **U7.** The shard records its rejection in the session, so a delayed duplicate of the rejected
  write is never applied.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, NamedTuple

from shardkv.client.engine.group_calls import gather_all
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.indexes.catalogs import Catalog, IndexClient, list_rows, read_catalog
from shardkv.client.indexes.guards import guard_of, guard_updates, may_contain, read_guards
from shardkv.client.txn.transaction import Condition, Write
from shardkv.errors import CheckFailed, NoIndex, UniqueCheckNeeded, UniqueViolation, VersionMismatch
from shardkv.protocol.commands import Addition, Check, CheckKind, Op
from shardkv.protocol.index_terms import parse
from shardkv.protocol.indexes import Index, IndexState, has_null, split_record
from shardkv.protocol.internal_keys import form_of
from shardkv.transactions import TxnResult

LOOKUPS_AT_ONCE: Final = 16
_authorize: "ContextVar[Callable[[bytes], None] | None]" = ContextVar("authorize", default=None)


@contextmanager
def authorized_by(authorize: Callable[[bytes], None]) -> Iterator[None]:
    """Pass each prefix whose unique indexes the block's writes use to a function that may raise.

    A node needs this when it writes for a restricted user with its own client.
    """
    token = _authorize.set(authorize)
    try:
        yield
    finally:
        _authorize.reset(token)


class _Claim(NamedTuple):
    """A unique value that a transaction gives a record, with its guard and fingerprint."""

    unique: Index
    terms: bytes
    key: bytes
    guard: tuple[bytes, bytes]


class UniqueWrite:
    """Runs a transaction again, as a verified one, after a shard has rejected it (U1).

    Args:
        home: The key whose shard must coordinate the transaction, if any.
    """

    def __init__(
        self,
        client: IndexClient,
        checks: Sequence[Condition],
        writes: Sequence[Write],
        seconds: float,
        session: ReadSession | None = None,
        home: bytes | None = None,
    ) -> None:
        self._client = client
        self._checks = checks
        self._writes = writes
        self._session = session
        self._home = home
        self._policy = client.retry_policy(seconds)
        self._catalogs: dict[bytes, Catalog] = {}
        self._examples: dict[bytes, bytes] = {}  # A rejected key of each prefix.

    async def run(self, rejection: UniqueCheckNeeded) -> TxnResult:
        """Return the transaction's result, or raise `UniqueViolation` or its other errors."""
        await self._add_catalog(rejection)
        while True:
            try:
                if (done := await self._attempt()) is not None:
                    return done
            except UniqueCheckNeeded as again:
                if await self._add_catalog(again):
                    continue
            except NoIndex:
                if not await self._reload_catalogs():
                    raise
            await asyncio.sleep(self._policy.next_backoff())

    async def _add_catalog(self, rejection: UniqueCheckNeeded) -> bool:
        """Get the catalog that a rejection refers to, and return whether its prefix is new."""
        key = rejection.key or self._writes[rejection.operation or 0].key
        prefix = key[: rejection.prefix_bytes]
        if any(_is_append(write) and write.key.startswith(prefix) for write in self._writes):
            raise rejection  # The record's new value is unknown.
        if (authorize := _authorize.get()) is not None:
            authorize(prefix)
        is_new = prefix not in self._catalogs
        self._examples[prefix] = key
        cached = self._client.catalogs.get(prefix) if is_new else None
        self._catalogs[prefix] = cached or await self._read_catalog(prefix)
        return is_new

    async def _reload_catalogs(self) -> bool:
        """Read the catalogs again, and return whether any has changed."""
        before = self._catalogs
        self._catalogs = {prefix: await self._read_catalog(prefix) for prefix in before}
        return any(
            self._catalogs[prefix].row.value != before[prefix].row.value for prefix in before
        )

    async def _read_catalog(self, prefix: bytes) -> Catalog:
        """Read the copy in the shard that has rejected a write."""
        routing = await self._client.engine.routing(self._policy.remaining)
        shard = routing(self._examples[prefix])
        return await read_catalog(self._client, prefix, self._policy.remaining, shard)

    async def _attempt(self) -> TxnResult | None:
        """Try to commit, and return None if a guard has changed meanwhile."""
        client, policy = self._client, self._policy
        indexes = [
            index
            for catalog in self._catalogs.values()
            for index in catalog.indexes
            if index.is_unique and index.state is not IndexState.BUILDING
        ]
        claims = await self._distinct_claims(indexes)
        guards = await read_guards(client, [claim.guard[0] for claim in claims], policy.remaining)
        doubtful = [  # U3, U6
            claim
            for claim in claims
            if claim.unique.state is not IndexState.READY
            or may_contain(guards[claim.guard[0]].value or b"", claim.guard[1])
        ]
        await self._look_up(doubtful)
        checks, writes = guard_updates(guards, [claim.guard for claim in claims])  # U2
        try:
            done = await client.transact_with_indexes(
                [*self._checks, *checks],
                [*self._writes, *writes],
                policy.remaining,
                session=self._session,
                verified=tuple([index.head for index in indexes]),
                home=self._home,
            )
        except CheckFailed as error:
            if error.check < len(self._checks):
                raise
            return None
        count = len(self._writes)
        return TxnResult(done.versions[:count], done.numbers[:count])

    async def _distinct_claims(self, indexes: Sequence[Index]) -> list[_Claim]:
        """Return the unique values of the written records, which must all differ."""
        claims: dict[tuple[bytes, bytes], _Claim] = {}
        prefixes = tuple(self._catalogs)
        for key, write in {write.key: write for write in self._writes}.items():
            if isinstance(write, Addition) or not key.startswith(prefixes) or form_of(key):
                continue
            if (document := parse(write.value)) is None:
                continue
            for index in indexes:
                if key.startswith(index.prefix) and not has_null(terms := index.terms(document)):
                    claim = _Claim(index, terms, key, guard_of(index, terms))
                    if (first := claims.setdefault((index.head, terms), claim)) is not claim:
                        await self._confirm_index(index, terms)
                        raise await self._violation(claim, first.key)
        return [*claims.values()]

    async def _confirm_index(self, index: Index, terms: bytes) -> None:
        """Raise `NoIndex` if an index is known only from an outdated catalog."""
        await holders_of(self._client, index, terms, self._policy.remaining, limit=1)

    async def _look_up(self, claims: Sequence[_Claim]) -> None:
        """Raise `UniqueViolation` if a record that the transaction does not write has a value."""
        written = {write.key for write in self._writes} if claims else set()
        for begin in range(0, len(claims), LOOKUPS_AT_ONCE):
            wave, seconds = claims[begin : begin + LOOKUPS_AT_ONCE], self._policy.remaining
            lookups = [holders_of(self._client, each.unique, each.terms, seconds) for each in wave]
            for claim, holders in zip(wave, await gather_all(lookups), strict=True):
                for holder in holders:
                    if holder not in written:
                        raise await self._violation(claim, holder)

    async def _violation(self, claim: _Claim, holder: bytes) -> Exception:
        """Return the error for a taken value. A failed condition of the caller takes precedence."""
        first_writes = {write.key: at for at, write in reversed([*enumerate(self._writes)])}
        conditional = [
            at for at in first_writes.values() if self._writes[at].if_version is not None
        ]
        versions = [
            Check(CheckKind.VERSION, self._writes[at].key, self._writes[at].if_version)
            for at in conditional
        ]
        error: UniqueViolation | VersionMismatch
        error = UniqueViolation(claim.unique.fields, claim.key, holder)
        error.operation = max(at for at, each in enumerate(self._writes) if each.key == claim.key)
        if self._checks or versions:
            try:
                await self._client.transact_with_indexes(
                    [*self._checks, *versions], (), self._policy.remaining, home=self._home
                )
            except CheckFailed as failed:
                if failed.check < len(self._checks):
                    return failed
                error = VersionMismatch(failed.version)
                error.operation = conditional[failed.check - len(self._checks)]
        return error


def _is_append(write: Write) -> bool:
    return not isinstance(write, Addition) and write.op is Op.APPEND


async def holders_of(
    client: IndexClient, index: Index, terms: bytes, timeout: float | None, limit: int | None = None
) -> dict[bytes, int]:
    """Return the keys of the records that have these terms, each with its version."""
    rows = list_rows(client, index.head + terms, timeout, values=True, limit=limit)
    return {split_record(row.value or b"")[0]: row.version async for row in rows}
