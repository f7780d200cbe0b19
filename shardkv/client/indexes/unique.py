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
- **U8.** The value that an append leaves is computed from a read of its key, whose version the
  transaction checks like that of a guard. A violation counts only if the key is still unchanged.
- **U9.** If a home shard no longer knows a transaction, its participants abort but keep its writes
  of guards. A recovery may have lost the commit after another participant had stored the record.

A loss of writes suspends the index (`shardkv/group/server/admission/lost_writes.py`).

A shard rejects a record that an index cannot hold in the same way as in U1, so this module also
finds the reason for that.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from itertools import groupby
from typing import Final, NamedTuple

from shardkv.client.engine.group_calls import gather_all
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.engine.row_reads import get_rows
from shardkv.client.indexes.catalogs import Catalog, IndexClient, list_rows, read_catalog
from shardkv.client.indexes.guards import (
    KnownGuards,
    guard_of,
    guard_updates,
    may_contain,
    read_guards,
)
from shardkv.client.txn.transaction import Write
from shardkv.client.write_plan import Shape, WriteRequest, Written
from shardkv.common.types import KeyVersion, Row
from shardkv.errors import (
    CheckFailed,
    NoIndex,
    NotIndexable,
    PermissionDenied,
    Unavailable,
    UniqueCheckNeeded,
    UniqueViolation,
    VersionMismatch,
)
from shardkv.protocol.commands import Addition, BatchWrite, Check, CheckKind, Op
from shardkv.protocol.index_advice import suspension_notice
from shardkv.protocol.index_terms import Document, parse
from shardkv.protocol.indexes import Index, IndexState, has_null, split_record
from shardkv.protocol.internal_keys import form_of

type _Violation = UniqueViolation | NotIndexable

LOOKUPS_AT_ONCE: Final = 16
PREDICTION_SHARE: Final = 0.1
"""The share of its time for which a put waits for guards that it may not need."""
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
    """A unique value that a write gives a record."""

    unique: Index
    terms: bytes
    key: bytes
    guard: bytes
    fingerprint: bytes


class _Verification(NamedTuple):
    """What is known about the unique values of some writes.

    Attributes:
        indexes: The heads of the indexes in which they were looked up.
        violations: The error of each key whose value is taken, or cannot be indexed.
        appended: The rows from which the values of appends were computed.
        checks: With `writes`, the updates of the guards for all other keys (U2, U8).
    """

    indexes: tuple[bytes, ...]
    violations: dict[bytes, _Violation]
    appended: dict[bytes, Row]
    checks: list[Check]
    writes: list[BatchWrite]


class UniqueWriter:
    """Sends a request again, as a verified transaction, after a shard has rejected it (U1).

    Args:
        seconds: The time for all attempts.
        guards: What the earlier writes of a bulk load know.
    """

    def __init__(
        self,
        client: IndexClient,
        request: WriteRequest,
        seconds: float,
        guards: KnownGuards | None = None,
    ) -> None:
        self._client = client
        self._request = request
        self._writes = request.writes
        self._policy = client.retry_policy(seconds)
        self._catalogs: dict[bytes, Catalog] = {}
        self._examples: dict[bytes, bytes] = {}  # A rejected key of each prefix.
        self._guards = guards or KnownGuards()

    async def predict_rejection(self, prefix: bytes) -> UniqueCheckNeeded | None:
        """Return the rejection that a single put would get, if its guards show a new value (U6).

        A wrong prediction, as from an outdated catalog, only makes the put a transaction.
        """
        catalog = self._client.catalogs.get(prefix)
        if catalog is None or _authorize.get() is not None:
            return None
        documents = {key: parse(value) for key, value in _values(self._writes, {})}
        claims = _claims_of(documents, [index for index in catalog.indexes if index.is_unique])
        keys, seconds = [claim.guard for claim in claims], self._seconds * PREDICTION_SHARE
        try:
            self._guards.add(await read_guards(self._client, keys, seconds))
        except Unavailable, PermissionDenied:  # A put that keeps its values needs no guard.
            return None
        is_new = len(_doubtful(claims, self._guards.rows(keys))) < len(claims)
        return UniqueCheckNeeded(len(prefix)) if is_new else None

    async def transact(self, rejection: UniqueCheckNeeded) -> Written:
        """Apply all writes or none. Raise `UniqueViolation`, or the errors of `txn`."""

        async def attempt() -> Written | None:
            found = await self._verify(is_atomic=True)
            for violation in found.violations.values():
                if await self._read_rows(list(found.appended)) != found.appended:
                    return None  # U8
                if self._request.idempotency_key is not None:
                    with suppress(UniqueCheckNeeded):  # A concurrent retry may have been applied.
                        return await self._client.send_write(self._request, self._seconds)
                await self._check_conditions()
                raise violation
            return await self._commit(self._writes, found)

        await self._add_catalog(rejection)
        while True:
            if (done := await self._with_current_catalogs(attempt)) is not None:
                return done
            await asyncio.sleep(self._policy.next_backoff())

    async def put_each(self, rejection: UniqueCheckNeeded) -> list[int | _Violation] | None:
        """Apply the puts whose values are free, and return the version or the error of each.

        Return None if another client has changed a guard, so that nothing was written. Fewer puts
        at a time are more likely to pass.
        """

        async def attempt() -> list[int | _Violation] | None:
            found = await self._verify(is_atomic=False)
            free = [write for write in self._writes if write.key not in found.violations]
            done = await self._commit(free, found) if free else Written(())
            if done is None:
                return None
            versions = iter(done.versions)
            return [found.violations.get(write.key) or next(versions) for write in self._writes]

        await self._add_catalog(rejection)
        return await self._with_current_catalogs(attempt)

    # Catalogs

    async def _with_current_catalogs[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat an attempt until it has used all indexes that the shards enforce, and no other."""
        while True:
            try:
                return await attempt()
            except UniqueCheckNeeded as rejection:
                if await self._add_catalog(rejection):
                    continue
            except NoIndex:
                if not await self._reload_catalogs():
                    raise
            await asyncio.sleep(self._policy.next_backoff())

    async def _add_catalog(self, rejection: UniqueCheckNeeded) -> bool:
        """Get the catalog that a rejection refers to, and return whether its prefix is new.

        Raises:
            NoIndex: The catalog was current, and the write needs one of its suspended indexes.
        """
        key = rejection.key or self._writes[rejection.operation or 0].key
        prefix = key[: rejection.prefix_bytes]
        if (authorize := _authorize.get()) is not None:
            authorize(prefix)
        used = self._catalogs.get(prefix)
        self._examples[prefix] = key
        cached = self._client.catalogs.get(prefix) if used is None else None
        catalog = self._catalogs[prefix] = cached or await self._read_catalog(prefix)
        if used is not None and used.row.value == catalog.row.value:
            for index in catalog.indexes:
                if index.state is IndexState.SUSPENDED:
                    raise NoIndex(suspension_notice(index))
        return used is None

    async def _reload_catalogs(self) -> bool:
        """Read the catalogs again, and return whether any has changed."""
        before = self._catalogs
        self._catalogs = {prefix: await self._read_catalog(prefix) for prefix in before}
        return any(self._catalogs[each].row.value != before[each].row.value for each in before)

    async def _read_catalog(self, prefix: bytes) -> Catalog:
        """Read the copy in the shard that has rejected a write."""
        routing = await self._client.engine.routing(self._policy.remaining)
        shard = routing(self._examples[prefix])
        return await read_catalog(self._client, prefix, self._policy.remaining, shard)

    # One attempt

    async def _verify(self, *, is_atomic: bool) -> _Verification:
        """Find out which of the written unique values are free.

        Args:
            is_atomic: Whether all writes take effect together, so that records may swap values.
        """
        every = [index for catalog in self._catalogs.values() for index in catalog.indexes]
        indexes = [each for each in every if each.is_unique and each.state.has_all_entries]
        appended = await self._read_appended(tuple([index.prefix for index in every]))
        violations: dict[bytes, _Violation] = {}
        documents: dict[bytes, Document | None] = {}
        for at, (key, value) in enumerate(_values(self._writes, appended)):
            covering = [each for each in every if key.startswith(each.prefix) and not form_of(key)]
            document = documents[key] = parse(value) if covering else None
            for index in covering:
                if reason := index.rejection_of(value, document):
                    violations[key] = NotIndexable(key, reason)
                    violations[key].operation = at if is_atomic and len(self._writes) > 1 else None
        if violations and await self._reload_catalogs():
            return await self._verify(is_atomic=is_atomic)
        claims = _claims_of({k: v for k, v in documents.items() if k not in violations}, indexes)
        keys = [claim.guard for claim in claims]
        self._guards.add(await read_guards(self._client, self._guards.unknown(keys), self._seconds))
        guards = self._guards.rows(keys)
        holders = await self._look_up(_doubtful(claims, guards))  # U3
        positions = {write.key: at for at, write in enumerate(self._writes)}
        taken: dict[tuple[Index, bytes], bytes] = {}  # By the records that are accepted so far.
        for key, group in groupby(claims, lambda claim: claim.key):
            own = [*group]
            for index, terms, *_ in own:
                stored = holders.get((index, terms), ())
                others = [
                    each for each in stored if each != key and not (is_atomic and each in positions)
                ]
                if holder := taken.get((index, terms)) or next(iter(others), None):
                    violations[key] = UniqueViolation(
                        index.fields, key, holder, folded=index.folded
                    )
                    violations[key].operation = positions[key] if is_atomic else None
            if key not in violations:
                taken.update({(claim.unique, claim.terms): key for claim in own})
        added = [(each.guard, each.fingerprint) for each in claims if each.key not in violations]
        heads = tuple([index.head for index in indexes])
        checks, writes = guard_updates(guards, added)
        checks += [Check(CheckKind.VERSION, key, row.version) for key, row in appended.items()]
        return _Verification(heads, violations, appended, checks, writes)

    async def _read_appended(self, prefixes: tuple[bytes, ...]) -> dict[bytes, Row]:
        """Return the rows of the records that are appended to (U8)."""
        keys = [each.key for each in self._writes if _is_append(each)]
        records = [key for key in dict.fromkeys(keys) if key.startswith(prefixes)]
        return await self._read_rows(records)

    async def _read_rows(self, records: list[bytes]) -> dict[bytes, Row]:
        rows = await get_rows(self._client.engine, records, self._seconds, accepts_files=True)
        return dict(zip(records, rows, strict=True))

    async def _look_up(
        self, claims: Sequence[_Claim]
    ) -> dict[tuple[Index, bytes], Iterable[bytes]]:
        """Return the records that have the claimed values now."""
        found: dict[tuple[Index, bytes], Iterable[bytes]] = {}
        counts = Counter([claim[:2] for claim in claims])
        if len(claims) > LOOKUPS_AT_ONCE:  # Most may be unchanged, which a get shows more cheaply.
            keys, cluster = [claim.key for claim in claims], self._client.cluster
            rows = await get_rows(
                self._client.engine,
                keys,
                self._seconds,
                session=ReadSession(cluster),
                accepts_files=True,
            )
            for (index, terms, key, *_), row in zip(claims, rows, strict=True):
                document = parse(row.value) if index.state is IndexState.READY else None
                if document is not None and index.terms(document) == terms:
                    found[index, terms] = [key]
        # A get cannot show that the index still exists, which a violation requires.
        rest = [each for each, count in counts.items() if each not in found or count > 1]
        for begin in range(0, len(rest), LOOKUPS_AT_ONCE):
            wave = rest[begin : begin + LOOKUPS_AT_ONCE]
            lookups = [holders_of(self._client, *each, self._seconds) for each in wave]
            found.update(zip(wave, await gather_all(lookups), strict=True))
        return found

    async def _commit(self, writes: Sequence[Write], found: _Verification) -> Written | None:
        """Send the verified transaction, and return None if a guard has changed meanwhile."""
        checks = self._request.checks
        request = self._request._replace(
            checks=(*checks, *found.checks), writes=(*writes, *found.writes), verified=found.indexes
        )
        try:
            done = await self._client.send_write(request, self._seconds)
        except UniqueCheckNeeded as rejection:
            rejection.key = writes[rejection.operation or 0].key
            raise
        except CheckFailed as error:
            if error.check < len(checks):
                raise
            self._guards.is_contended = True
            return None
        written = zip(found.writes, done.versions[len(writes) :], strict=True)
        self._guards.add({each.key: Row(each.value, KeyVersion(new)) for each, new in written})
        return Written(done.versions[: len(writes)], done.numbers[: len(writes)])

    async def _check_conditions(self) -> None:
        """Raise the error of a failed check or `if_version`, which outranks a taken value."""
        checks, fences = self._request.checks, self._request.fences
        first_writes: dict[bytes, int] = {}
        for at, write in enumerate(self._writes):
            first_writes.setdefault(write.key, at)
        versions = {
            at: Check(CheckKind.VERSION, key, self._writes[at].if_version)
            for key, at in first_writes.items()
            if self._writes[at].if_version is not None
        }
        if not checks and not versions:
            return
        conditions = (*checks, *versions.values())
        request = WriteRequest(Shape.TRANSACTION, (), conditions, fences=fences, verified=())
        try:
            await self._client.send_write(request, self._seconds)
        except CheckFailed as failed:
            if failed.check < len(checks):
                raise
            mismatch = VersionMismatch(failed.version)
            mismatch.operation = [*versions][failed.check - len(checks)]
            raise mismatch from None

    @property
    def _seconds(self) -> float:
        return self._policy.remaining


def _values(
    writes: Sequence[Write], appended: Mapping[bytes, Row]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key and its value after each write. That of a number or a delete is empty."""
    values = {key: row.value or b"" for key, row in appended.items()}
    for write in writes:
        before = values.get(write.key, b"") if _is_append(write) else b""
        values[write.key] = b"" if isinstance(write, Addition) else before + write.value
        yield write.key, values[write.key]


def _claims_of(
    documents: Mapping[bytes, Document | None], indexes: Sequence[Index]
) -> list[_Claim]:
    """Return the unique values that these records have, record by record."""
    return [
        _Claim(index, terms, key, *guard_of(index, terms))
        for key, document in documents.items()
        for index in indexes
        if document is not None
        and key.startswith(index.prefix)
        and not has_null(terms := index.terms(document))
    ]


def lane_of(index: Index, value: bytes, lanes: int) -> int:
    """Return a number below `lanes` that is the same for all records that need the same guard."""
    document = parse(value)
    return 0 if document is None else guard_of(index, index.terms(document))[0][-1] % lanes


def _doubtful(claims: Sequence[_Claim], guards: Mapping[bytes, Row]) -> list[_Claim]:
    """Return the claims that need a lookup (U6).

    A value that is claimed twice gets one too, which shows that its index has not been dropped.
    """
    counts = Counter([claim[:2] for claim in claims])
    return [
        claim
        for claim in claims
        if may_contain(guards[claim.guard].value or b"", claim.fingerprint)
        or claim.unique.state is not IndexState.READY
        or counts[claim[:2]] > 1
    ]


def _is_append(write: Write) -> bool:
    return not isinstance(write, Addition) and write.op is Op.APPEND


async def holders_of(
    client: IndexClient, index: Index, terms: bytes, timeout: float | None, limit: int | None = None
) -> dict[bytes, int]:
    """Return the keys of the records that have these terms, each with its version."""
    rows = list_rows(client, index.head + terms, timeout, values=True, limit=limit)
    return {split_record(row.value or b"")[0]: row.version async for row in rows}
