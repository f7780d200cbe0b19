"""How a write reaches the store. Every write of both clients is planned here.

A call first becomes a `WriteRequest`, which holds its validated arguments. `plan_write` then
chooses the cheapest route that honors all of them, or raises an error that names the reason.
`writer.py` executes the plan on the event loop, and `calling_thread.py` executes a plan of a single
key on the caller's thread. This module performs no I/O.
"""

import asyncio
from collections.abc import Callable, Iterable
from enum import Enum, auto
from itertools import starmap
from typing import Any, Final, NamedTuple

from shardkv.client.engine.arguments import (
    check_session,
    check_version,
    encode_key,
    idempotency_digest,
    to_bytes,
    to_ttl_ms,
)
from shardkv.client.engine.inner_forms import INNER_FORMS, check_writable
from shardkv.client.engine.operation import BatchPending, Pending
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.scope import Fence
from shardkv.client.txn.ranges import RangeRead
from shardkv.client.txn.transaction import (
    Condition,
    TransactionPending,
    Write,
    check_integer,
    check_limits,
    to_operations,
    to_wire_check,
    to_wire_write,
)
from shardkv.common.limits import (
    IDEMPOTENT_BYTES_MAX,
    TRANSACTION_BYTES_MAX,
    TRANSACTION_OPERATIONS_MAX,
    VALUE_BYTES_MAX,
    VERIFIED_INDEXES_MAX,
)
from shardkv.common.routing import Routing
from shardkv.common.types import Append, Delete, Put
from shardkv.errors import ONE_SHARD_RULE, InvalidArgument, NotOneShard
from shardkv.protocol.commands import (
    Addition,
    BatchWrite,
    Check,
    CheckKind,
    IdempotencyKey,
    Op,
    Removal,
    check_batch,
    check_if_version,
    check_value,
)
from shardkv.protocol.consistency import ALL, allows_hinted_write, check_write_consistency
from shardkv.protocol.files import HIDDEN, INDEX_ROWS

_new: Final = tuple.__new__  # Half the cost of a NamedTuple's constructor.


class Shape(Enum):
    """The kind of call, which decides its limits and how an idempotency key identifies it."""

    SINGLE = auto()
    BATCH = auto()
    TRANSACTION = auto()


class Route(Enum):
    JOINED = auto()
    """Buffered in the enclosing transaction (`txn/joined.py`)."""
    HINTED = auto()
    """Sent to a single node, which may store it as a hint (`hinted_client.py`)."""
    MUTATION = auto()
    """The command for a put, append or delete with its default `ttl`."""
    BATCH = auto()
    """The command for several of those in one shard."""
    TRANSACTION = auto()
    """One command if a single group serves all keys and they fit, and else two-phase commit."""


SINGLE: Final = Shape.SINGLE  # An enum lookup takes 60 ns.
MUTATION: Final = Route.MUTATION


class WriteRequest(NamedTuple):
    """The validated arguments of a write.

    Attributes:
        fences: The locks that must be held at the commit, outermost first.
        verified: `Commit.verified` for a transaction that may write the rows of indexes, and None
            for any other write.
    """

    shape: Shape
    writes: tuple[Write, ...]
    checks: tuple[Condition, ...] = ()
    idempotency_key: IdempotencyKey | None = None
    session: ReadSession | None = None
    consistency: object = None
    fences: tuple[Fence, ...] = ()
    verified: tuple[bytes, ...] | None = None


class WritePlan(NamedTuple):
    """What a runner does for a request.

    Attributes:
        home: The key whose shard must coordinate a transaction, if any.
        waits_for_replicas: Whether every replica must confirm the write afterward.
    """

    route: Route
    request: WriteRequest
    home: bytes | None = None
    waits_for_replicas: bool = False


class Written(NamedTuple):
    """The result of a write, as in `TxnResult`. `hinted_by` names the node that stores a hint."""

    versions: tuple[int, ...]
    numbers: tuple[int | None, ...] = ()
    hinted_by: str = ""


def plan_write(
    request: WriteRequest, routing: Routing | None = None, *, is_joined: bool = False
) -> WritePlan:
    """Choose the route of a write, or raise `InvalidArgument` if no route honors its options.

    Args:
        routing: Maps keys to shards. Only a batch that does not join a transaction needs it.
        is_joined: Whether the caller is inside a transaction.
    """
    shape, writes, checks, idempotency_key, session, consistency, fences, verified = request
    if verified is None:  # A leader cannot tell an application's transaction from an index's.
        for write in writes:
            if write.key.startswith(INDEX_ROWS):
                raise InvalidArgument("cannot write a key that is reserved for indexes")
    if is_joined:
        _check_joinable(request)
        return WritePlan(Route.JOINED, request)
    waits = consistency == ALL
    is_plain = not fences and verified is None
    if shape is SINGLE and is_plain:
        write = writes[0]
        if write.if_version is not None:
            check_if_version(write.if_version)
        if type(write) is BatchWrite and write.has_implied_ttl:
            terms = write.if_version, session, idempotency_key
            if consistency is not None and allows_hinted_write(consistency, *terms):
                return WritePlan(Route.HINTED, request)
            plan: WritePlan = _new(WritePlan, (MUTATION, request, None, waits))
            return plan
    elif shape is Shape.BATCH and verified is None:
        assert routing is not None, "the route of a batch depends on its shards"
        is_one_shard = _is_one_shard(request, routing)
        if (
            is_plain
            and is_one_shard
            and all(each.has_implied_ttl for each in _batch_writes(request))
        ):
            return WritePlan(Route.BATCH, request, None, waits)
    _check_final_versions(checks)
    if verified is not None and len(verified) > VERIFIED_INDEXES_MAX:
        raise InvalidArgument(
            f"a transaction can give records new values in at most {VERIFIED_INDEXES_MAX} "
            "unique indexes"
        )
    return WritePlan(Route.TRANSACTION, request, _home_of(request), waits)


def _is_one_shard(batch: WriteRequest, routing: Routing) -> bool:
    """Validate a batch, and return whether one shard has all of its keys."""
    check_batch(_batch_writes(batch))
    first = routing(batch.writes[0].key)
    for at, write in enumerate(batch.writes):
        if (other := routing(write.key)) != first:
            if batch.idempotency_key is not None:
                raise NotOneShard(at, other, first, ONE_SHARD_RULE)
            return False
    return True


def _home_of(request: WriteRequest) -> bytes | None:
    """Return the key whose shard must record the decision of a transaction, if any.

    An idempotency key is recorded in the shard of its writes. Otherwise a lock's shard decides,
    because keys that the home shard only checks are never locked. The claim can then be renewed and
    deleted even if the other groups fail. The shard of a unique value's guard must not decide a
    write that waits for the replicas, since that wait covers only the caller's keys.
    """
    if request.fences and request.idempotency_key is None:
        return request.fences[0].claim
    if request.idempotency_key is not None or (request.verified and request.consistency == ALL):
        return request.writes[0].key if request.writes else None
    return None


def _check_final_versions(checks: Iterable[Condition]) -> None:
    """Reject the provisional version of a joined write, which means nothing to the servers."""
    for check in checks:
        if isinstance(check, RangeRead):
            check_if_version(min([version for _, version in check.versions], default=0))
        elif check.kind is CheckKind.VERSION and isinstance(check.operand, int):
            check_if_version(check.operand)


def _check_joinable(request: WriteRequest) -> None:
    if request.idempotency_key is not None:
        raise InvalidArgument(
            "a write with an idempotency key cannot be part of a transaction, which is applied as "
            "a whole or not at all; have the transaction check and write a marker key instead"
        )
    if request.shape is not SINGLE:  # The limits are those of a plain call.
        writes = tuple([write._replace(if_version=None) for write in request.writes])
        if request.shape is Shape.BATCH:
            check_batch(_batch_writes(request._replace(writes=writes)))
        elif writes or request.checks or not request.fences:
            check_limits(request.checks, writes)


def _batch_writes(request: WriteRequest) -> tuple[BatchWrite, ...]:
    writes: tuple[Any, ...] = request.writes  # `batch_request` accepts no `Add`.
    return writes


def to_pending(
    plan: WritePlan, future: "asyncio.Future[Any]", new_ticket: Callable[[], int]
) -> Pending:
    """Return the operation that sends a plan to the groups. The fences are its first checks."""
    route, request, home, _ = plan
    pending: Pending
    if route is Route.TRANSACTION:
        pending = _to_transaction(request, home, future, new_ticket)
    elif request.shape is SINGLE:
        op, key, value, if_version, _ = _batch_writes(request)[0]
        pending = Pending(future, key, op, value, if_version, request.idempotency_key)
    else:
        pending = BatchPending(future, _batch_writes(request), request.idempotency_key)
    pending.read_session = request.session
    return pending


def _to_transaction(
    request: WriteRequest,
    home: bytes | None,
    future: "asyncio.Future[Any]",
    new_ticket: Callable[[], int],
) -> TransactionPending:
    claims = [Check(CheckKind.VERSION, fence.claim, fence.token) for fence in request.fences]
    checks, writes = (*claims, *request.checks), request.writes
    length = check_limits(checks, writes)
    pending = TransactionPending(future, checks, writes, length)
    pending.anchor, pending.verified = home, request.verified or ()
    needs_ticket = request.verified is not None
    if request.idempotency_key is not None:  # One command must record the key with all results.
        if len(checks) + len(writes) > TRANSACTION_OPERATIONS_MAX or length > IDEMPOTENT_BYTES_MAX:
            raise InvalidArgument(
                "a batch with an idempotency key must fit in one command together with its locks "
                "and its new unique values; split the batch"
            )
        pending.idempotency_key, pending.is_large = request.idempotency_key, False
        pending.is_batch = request.shape is Shape.BATCH
        needs_ticket = needs_ticket or bool(checks) or length > TRANSACTION_BYTES_MAX
    if needs_ticket and not pending.ranges:  # Ranges get theirs when they are divided.
        pending.ticket = new_ticket()
    return pending


# The requests of the public calls. Parameters typed as `object` come straight from the caller.


def single_request(
    op: Op,
    key: object,
    value: object,
    ttl: object,
    if_version: object,
    session: object,
    idempotency_key: object,
    consistency: object,
    cluster: bytes,
) -> WriteRequest:
    """Return the request of a put, append or delete."""
    if consistency is not None:
        check_write_consistency(consistency)
    write = single_write(op, key, value, ttl, if_version)
    digest = None if idempotency_key is None else idempotency_digest(idempotency_key)
    scoped = None if digest is None else digest.for_key(write.key)
    read_session = None if session is None else check_session(session, cluster)
    fields = SINGLE, (write,), (), scoped, read_session, consistency, (), None
    request: WriteRequest = _new(WriteRequest, fields)
    return request


def single_write(op: Op, key: object, value: object, ttl: object, if_version: object) -> BatchWrite:
    name = encode_key(key)
    content = value if type(value) is bytes else to_bytes(value, "value")
    if len(content) > VALUE_BYTES_MAX:
        check_value(content)
    if content.startswith(INNER_FORMS) and (ttl is None or not name.startswith(HIDDEN)):
        check_writable(value, content)  # Only the chunks of a file may contain any bytes.
    expected = None if if_version is None else check_version(if_version)
    ttl_ms = None if ttl is None else to_ttl_ms(ttl)
    write: BatchWrite = _new(BatchWrite, (op, name, content, expected, ttl_ms))
    return write


def add_request(
    key: object, number: object, ttl: object, session: object, cluster: bytes
) -> WriteRequest:
    write = Addition(encode_key(key), check_integer(number), None, to_ttl_ms(ttl))
    return WriteRequest(SINGLE, (write,), session=check_session(session, cluster))


def removal_request(key: bytes, session: object, cluster: bytes) -> WriteRequest:
    """Return the request of a delete whose number is 1 if the key existed. It needs format 9."""
    return WriteRequest(SINGLE, (Removal(Op.DELETE, key),), session=check_session(session, cluster))


def batch_request(
    operations: Iterable[object],
    session: object,
    idempotency_key: object,
    cluster: bytes,
) -> WriteRequest:
    digest = idempotency_digest(idempotency_key)
    writes = tuple(starmap(_to_batch_write, enumerate(to_operations(operations, "operations"))))
    return WriteRequest(Shape.BATCH, writes, (), digest, check_session(session, cluster))


def txn_request(
    checks: Iterable[object], writes: Iterable[object], session: object, cluster: bytes
) -> WriteRequest:
    conditions = tuple(starmap(to_wire_check, enumerate(to_operations(checks, "checks"))))
    changes = tuple(starmap(to_wire_write, enumerate(to_operations(writes, "writes"))))
    return WriteRequest(
        Shape.TRANSACTION, changes, conditions, None, check_session(session, cluster)
    )


def _to_batch_write(at: int, operation: object) -> Write:
    if isinstance(operation, Put | Append | Delete):
        return to_wire_write(at, operation)
    error = InvalidArgument(f"must be a Put, an Append or a Delete, not {type(operation).__name__}")
    error.operation = at
    raise error
