"""The typed gRPC service of `kv.proto`, for clients in any language.

The node acts as a client on the caller's behalf. If a caller retries a write after
DEADLINE_EXCEEDED or UNAVAILABLE (which gRPC itself returns when a connection breaks), the write may
be applied twice, unless both calls have the same `request_id` (`statemachine/idempotency.py`).
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial, wraps
from typing import Any, Final, NoReturn

from labrpc.errors import Refused, RpcError, Unknown, Unreachable
from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.server.kv import KV_METHODS, CallerInfo
from labrpc.grpc.server.kv_admission import AdmissionHooks
from labrpc.grpc.server.unknown_fields import check_known_fields
from labrpc.grpc.transport import GrpcTransport
from shardkv.access.rpc_table import RPCS
from shardkv.access.rules import AccessRule
from shardkv.access.table import User
from shardkv.client.engine.arguments import idempotency_digest
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.range_delete import selected_range
from shardkv.client.siblings import merge_seen, read_siblings
from shardkv.client.txn.ranges import check_key_count as check_range_key_count
from shardkv.client.watches import split_changes
from shardkv.common.coordination import Change
from shardkv.common.limits import BYTES_PER_COST, MIB, PAGE_ROWS_MAX
from shardkv.common.transactions import Add, AtLeast, Range, TxnCheck, TxnWrite, Value, Version
from shardkv.common.types import KEEP, Append, BatchOperation, Delete, Keep, KeyVersion, Put
from shardkv.errors import (
    Closed,
    InvalidArgument,
    Overloaded,
    ShardKVError,
    Unavailable,
    ValueTooLong,
)
from shardkv.frontend.authorized_store import Store, store_internals
from shardkv.frontend.error_types import error_row
from shardkv.frontend.limits import StreamLimits
from shardkv.frontend.principal import Principal
from shardkv.frontend.writes import RENEWED_MAX, RunningDelete, check_key_count, put_or_delete
from shardkv.group.server.request_metrics import RequestMetrics
from shardkv.grpc_api.files import get_file, put_file
from shardkv.node.auth.audit import AuditEvent
from shardkv.node.auth.logins import CredentialVerifier
from shardkv.protocol.admin import NodeStatus
from shardkv.protocol.change_feed import CHANGE_FEED
from shardkv.protocol.commands import IdempotencyKey, check_key
from shardkv.protocol.consistency import ALL, ONE, Consistency
from shardkv.protocol.hinted_handoff import HintedWriteResult
from shardkv.protocol.lists import ListEntry
from shardkv.protocol.locks import QUEUE
from shardkv.protocol.replica_waits import WAIT_FOR_REPLICAS
from shardkv.store.async_store import AsyncStore

SNAPSHOT_BYTES_MAX: Final = 3 * MIB
"""Limit on the values in one response. By default, gRPC clients accept messages up to 4 MiB."""
CHANGES_PER_REPLY: Final = 100


type Unary[Request, T] = Callable[["TypedService", Request, float], Coroutine[Any, Any, T]]


def _read[Request, T](call: Unary[Request, T]) -> Unary[Request, T]:
    """Wrap a read. It may have waited, so its caller is authorized again before the reply."""

    @wraps(call)
    async def read(service: "TypedService", request: Request, timeout: float) -> T:
        try:
            reply = await call(service, request, timeout)
            await service.ensure_authorized()
        except ShardKVError as error:
            service.fail(error)
        return reply

    return read


def _write[Request, T](call: Unary[Request, T]) -> Unary[Request, T]:
    """Wrap a write. It must not ignore a field that this release does not know."""

    @wraps(call)
    async def write(service: "TypedService", request: Any, timeout: float) -> T:
        try:
            check_known_fields(request)
            return await call(service, request, timeout)
        except ShardKVError as error:
            service.fail(error)

    return write


METHODS: Final[Mapping[str, AccessRule]] = {
    name: AccessRule.OPEN if row.is_public else AccessRule.KEYS for name, row in KV_METHODS.items()
}
"""The access rule of each method."""
_OPEN: Final = AccessRule.OPEN  # Looking up an enum member is slow, and every call needs it.
CONTROL_RPCS: Final = frozenset(
    name
    for name, rpc in RPCS.items()
    if rpc.permission is not AccessRule.KEYS and name != WAIT_FOR_REPLICAS
)
"""The internal RPCs whose number does not grow with the clients' reads and writes."""


def serve_typed(
    transport: GrpcTransport, authenticator: "TypedAuthenticator", metrics: RequestMetrics
) -> None:
    """Serve typed calls under the node's admission control, and keep a reserve for operators."""
    hooks = AdmissionHooks(metrics.admission, metrics.count_rejected, BYTES_PER_COST)
    transport.server.serve_kv(authenticator, hooks)
    transport.server.in_flight.control_methods = CONTROL_RPCS
    transport.server.in_flight.long_poll_methods = frozenset({CHANGE_FEED, QUEUE})


class TypedAuthenticator:
    """Authenticates a typed call and creates its handler; implements `KvAuthorizer`.

    Args:
        client: Returns the node's client, or None while the node is starting.
        status: Returns the node's status, including its replicas.
    """

    def __init__(
        self,
        client: Callable[[], AsyncStore | None],
        status: Callable[[], NodeStatus],
        logins: CredentialVerifier,
    ) -> None:
        self._client = client
        self._status = status
        self._logins = logins
        self._limits = StreamLimits()

    async def authorize(self, method: str, caller: CallerInfo) -> "TypedService":
        rule = METHODS.get(method)
        authenticate = partial(self._authenticate, caller)
        audit_event = partial(_audit_event, caller, method)
        # Any caller may read the cluster ID. Authenticated users get the full status.
        required = AccessRule.USER if rule is _OPEN else rule
        principal = Principal(self._logins.authenticator, required, authenticate, audit_event)
        principal.is_long_running = rule is not None and KV_METHODS[method].is_long_running
        principal.is_public = rule is _OPEN
        try:
            if rule is not _OPEN:
                await principal.ensure_authorized()
        except ShardKVError as error:
            principal.audit_failure(error)
            raise rpc_error(error) from error

        def store() -> Store | None:
            client = self._client()
            return None if client is None else principal.store(client)

        return TypedService(store, self._status, self._limits, principal)

    def _authenticate(self, caller: CallerInfo) -> Awaitable[User]:
        # A credential overrides the certificate, whose names are expensive to get.
        authorization = caller.authorization
        return self._logins.authenticate(
            authorization, caller.address, () if authorization else caller.names
        )


def _audit_event(caller: CallerInfo, method: str, name: str, action: str) -> AuditEvent:
    return AuditEvent(name, caller.address, "grpc", action or method)


class TypedService:
    """Executes one caller's request, with the methods that `KV_METHODS` names.

    Args:
        store: Returns the client for this caller, or None while the node is starting.
        status: Returns the node's status, including its replicas.
        principal: The caller, or None if no authorization is needed.
    """

    def __init__(
        self,
        store: Callable[[], Store | None],
        status: Callable[[], NodeStatus],
        limits: StreamLimits | None = None,
        principal: Principal | None = None,
    ) -> None:
        self._get_store = store
        self._status = status
        self._limits = limits or StreamLimits()
        self._principal = principal

    def fail(self, error: ShardKVError) -> NoReturn:
        """Audit `error` and fail the call with the corresponding transport error."""
        if self._principal is not None:
            self._principal.audit_failure(error)
        raise rpc_error(error) from error

    async def ensure_authorized(self) -> None:
        if self._principal is not None:
            await self._principal.ensure_authorized()

    def _while_authorized(self) -> AbstractAsyncContextManager[None]:
        return nullcontext() if self._principal is None else self._principal.while_authorized()

    @_read
    async def get(self, request: kv.GetRequest, timeout: float) -> kv.GetReply:
        if not request.with_ttl:
            session, options = self._session(request), _read_options(request)
            row = await self._store.get_row(
                request.key, session=session, timeout=timeout, **options
            )
            return kv.GetReply(
                found=row.value is not None,
                value=row.value,
                version=row.version,
                session=_token(session),
            )
        if request.consistency or request.HasField("session"):
            raise InvalidArgument("with_ttl requires a linearizable read without a session")
        value, version, left = await self._store.get_with_ttl(request.key, timeout=timeout)
        return kv.GetReply(found=value is not None, value=value, version=version, ttl_seconds=left)

    @_write
    async def put(self, request: kv.PutRequest, timeout: float) -> kv.PutReply:
        session = self._session(request)
        done = await self._put_or_delete(request, request.value, _ttl(request), session, timeout)
        return kv.PutReply(version=done.version, kept_by=done.kept_by, session=_token(session))

    @_write
    async def append(self, request: kv.AppendRequest, timeout: float) -> kv.AppendReply:
        session = self._session(request)
        version = await self._store.append(
            request.key,
            request.value,
            ttl=_ttl(request, KEEP),
            session=session,
            idempotency_key=_idempotency_key(request),
            timeout=timeout,
        )
        return kv.AppendReply(version=version, session=_token(session))

    @_write
    async def delete(self, request: kv.DeleteRequest, timeout: float) -> kv.DeleteReply:
        session = self._session(request)
        done = await self._put_or_delete(request, None, None, session, timeout)
        return kv.DeleteReply(kept_by=done.kept_by, session=_token(session))

    def _put_or_delete(
        self,
        request: kv.PutRequest | kv.DeleteRequest,
        value: bytes | None,
        ttl: float | Keep | None,
        session: ReadSession | None,
        timeout: float,
    ) -> Awaitable[HintedWriteResult]:
        if request.consistency not in _WRITE_LEVELS:
            raise InvalidArgument("the consistency of a write must be LINEARIZABLE, ONE or ALL")
        return put_or_delete(
            self._store,
            request.key,
            value,
            _WRITE_LEVELS[request.consistency],
            ttl=ttl,
            if_version=_optional(request, "if_version"),
            session=session,
            idempotency_key=_idempotency_key(request),
            timeout=timeout,
        )

    @_write
    async def delete_many(
        self, request: kv.DeleteManyRequest, timeout: float
    ) -> kv.DeleteManyReply:
        check_key_count(len(request.keys))
        existed = await self._store.delete_many(request.keys, timeout=timeout)
        return kv.DeleteManyReply(existed=[existed[key] for key in request.keys])

    async def delete_range(
        self, request: kv.DeleteRangeRequest
    ) -> AsyncIterator[kv.DeleteRangeReply]:
        """See `AsyncStore.delete_prefix`."""
        running: RunningDelete | None = None
        try:
            check_known_fields(request)
            keys = selected_range(
                _optional(request, "prefix"),
                _optional(request, "start"),
                _optional(request, "end"),
                all_keys=request.all_keys,
                flag="all_keys",
            )
            if request.dry_run:
                count = await keys.count_in(self._store, None)
                await self.ensure_authorized()
                yield kv.DeleteRangeReply(deleted=count, done=True)
                return
            running, done = RunningDelete(self._store, keys, None), False
            while not done:
                async with self._while_authorized():
                    done = await running.wait()
                yield kv.DeleteRangeReply(deleted=running.deleted, done=done)
        except ShardKVError as error:
            error.deleted = None if running is None else running.deleted
            self.fail(error)
        finally:
            if running is not None:
                running.stop()

    @_write
    async def batch(self, request: kv.BatchRequest, timeout: float) -> kv.BatchReply:
        check_known_fields(*request.operations)
        session = self._session(request)
        operations = [_parse_operation(at, one) for at, one in enumerate(request.operations)]
        versions = await self._store.batch(
            operations, session=session, idempotency_key=_idempotency_key(request), timeout=timeout
        )
        return kv.BatchReply(versions=versions, session=_token(session))

    @_write
    async def transact(self, request: kv.TransactRequest, timeout: float) -> kv.TransactReply:
        check_known_fields(*request.checks, *request.writes)
        session = self._session(request)
        # A request has space for far more rows than are allowed, and converting them is slow.
        check_range_key_count(sum([len(one.range.rows) for one in request.checks]))
        checks = [_parse_check(at, one) for at, one in enumerate(request.checks)]
        writes = [_parse_write(at, one) for at, one in enumerate(request.writes)]
        done = await self._store.txn(checks, writes, session=session, timeout=timeout)
        numbers = [number or 0 for number in done.numbers]
        return kv.TransactReply(versions=done.versions, numbers=numbers, session=_token(session))

    @_write
    async def add(self, request: kv.AddRequest, timeout: float) -> kv.AddReply:
        write = Add(request.key, _optional(request, "number", 1), ttl=_ttl(request, KEEP))
        session = self._session(request)
        done = await self._store.txn([], [write], session=session, timeout=timeout)
        (total,), (version,) = done.numbers, done.versions
        return kv.AddReply(number=total, version=version, session=_token(session))

    @_read
    async def snapshot(self, request: kv.SnapshotRequest, timeout: float) -> kv.SnapshotReply:
        if not request.HasField("range"):
            found = await self._store.snapshot(request.keys, timeout=timeout)
            rows = [(key, found[key]) for key in request.keys]
            size, what, advice = 0, "values", ""
        elif request.keys:
            raise InvalidArgument("keys and range are mutually exclusive")
        else:
            prefix, _, start, end = _parse_range(request.range)
            found = await self._store.snapshot(prefix=prefix, start=start, end=end, timeout=timeout)
            rows = [*found.items()]
            size, what = sum(map(len, found)), "keys and values"
            advice = "; narrow the range, or list it and confirm its rows with a RangeCheck"
        if size + sum([len(row.value or b"") for _, row in rows]) > SNAPSHOT_BYTES_MAX:
            await self.ensure_authorized()  # The error reveals something about the rows too.
            raise InvalidArgument(
                f"the {what} of a snapshot must total at most {SNAPSHOT_BYTES_MAX} bytes{advice}"
            )
        reply = kv.SnapshotReply(range=_optional(request, "range"))
        for key, row in rows:
            reply.rows.add(key=key, version=row.version, value=row.value)
        return reply

    @_read
    async def list(self, request: kv.ListRequest, timeout: float) -> kv.ListReply:
        return await self._list_page(request, timeout)

    @_read
    async def list_range(self, request: kv.ListRangeRequest, timeout: float) -> kv.ListReply:
        return await self._list_page(
            request,
            timeout,
            start=request.start,
            end=_optional(request, "end"),
            reverse=request.reverse,
            delimiter=request.delimiter or None,
        )

    @_read
    async def count(self, request: kv.CountRequest, timeout: float) -> kv.CountReply:
        session = self._session(request)
        try:
            async with asyncio.timeout(timeout):  # The client's timeout applies to each step.
                keys = await self._store.count(
                    request.prefix,
                    start=request.start,
                    end=_optional(request, "end"),
                    session=session,
                    timeout=timeout,
                    **_read_options(request),
                )
        except TimeoutError:
            text = "the count did not finish in time; set a later deadline or count a smaller range"
            raise _with_error_type(Refused("DEADLINE_EXCEEDED", text), "unavailable") from None
        return kv.CountReply(count=keys, session=_token(session))

    async def _list_page(
        self, request: kv.ListRequest | kv.ListRangeRequest, timeout: float, **selection: Any
    ) -> kv.ListReply:
        session = self._session(request)
        page = await self._store.list_page(
            request.prefix,
            after=_optional(request, "after"),
            token=request.page_token or None,
            limit=_optional(request, "limit", PAGE_ROWS_MAX),
            values=request.values,
            session=session,
            timeout=timeout,
            **_read_options(request),
            **selection,
        )
        reply = kv.ListReply(next_page_token=page.token or "", session=_token(session))
        _add_rows(reply.rows.add, page.rows)
        return reply

    async def watch(self, request: kv.WatchRequest) -> AsyncIterator[kv.WatchReply]:
        """See `AsyncStore.watch`. The stream has no end, so its status is never OK."""
        key, store = _optional(request, "key"), self._store
        try:
            with self._limits.watches:
                async with store.watch(request.prefix, key=key, existing=request.existing) as watch:
                    while changes := await watch.initial_batch(CHANGES_PER_REPLY):
                        for part in split_changes(changes, MIB):
                            await self.ensure_authorized()
                            yield _watch_reply(part)
                    yield kv.WatchReply(ready=True)
                    while True:
                        async with self._while_authorized():  # The wait may take days.
                            changes = await watch.next_batch(CHANGES_PER_REPLY)
                        for part in split_changes(changes, MIB):
                            await self.ensure_authorized()
                            yield _watch_reply(part)
        except ShardKVError as error:  # Shutdown arrives as `Closed`.
            self.fail(error)

    @_write
    async def expire(self, request: kv.ExpireRequest, timeout: float) -> kv.ExpireReply:
        found = await self._store.expire(request.key, request.ttl_seconds, timeout=timeout)
        return kv.ExpireReply(found=found)

    @_write
    async def persist(self, request: kv.PersistRequest, timeout: float) -> kv.PersistReply:
        found = await self._store.persist(request.key, timeout=timeout)
        return kv.PersistReply(found=found)

    @_read
    async def remaining(self, request: kv.RemainingRequest, timeout: float) -> kv.RemainingReply:
        ttl_result = await store_internals(self._store).get_ttl(request.key, timeout=timeout)
        seconds = None if ttl_result.left_ms is None else ttl_result.left_ms / 1000
        return kv.RemainingReply(found=ttl_result.version > 0, seconds=seconds)

    @_write
    async def renew(self, request: kv.RenewRequest, timeout: float) -> kv.RenewReply:
        check_known_fields(*request.keys)
        keys = {one.key: KeyVersion(one.version) for one in request.keys}
        if not 1 <= len(request.keys) <= RENEWED_MAX:
            raise InvalidArgument(f"Renew accepts 1 to {RENEWED_MAX} keys, not {len(request.keys)}")
        if len(keys) < len(request.keys) or not all(keys.values()):
            raise InvalidArgument("each key must be given once, with its current version")
        for key in keys:
            check_key(key)
        gone = await self._store.renew(keys, timeout=timeout)
        return kv.RenewReply(gone=gone)

    async def put_file(self, requests: AsyncIterator[kv.PutFileRequest]) -> kv.PutFileReply:
        try:
            return await put_file(self._limits, self._store, requests, self.ensure_authorized)
        except ShardKVError as error:
            self.fail(error)

    async def get_file(self, request: kv.GetFileRequest) -> AsyncIterator[kv.GetFileReply]:
        try:
            async for reply in get_file(self._limits, self._store, request):
                await self.ensure_authorized()
                yield reply
        except ShardKVError as error:
            self.fail(error)

    @_read
    async def copies(self, request: kv.CopiesRequest, timeout: float) -> kv.CopiesReply:
        found = await read_siblings(self._store, request.key, timeout)
        values = [found.row.value, *(sibling.value for sibling in found.copies)]
        if sum(len(value or b"") for value in values) > SNAPSHOT_BYTES_MAX:
            await self.ensure_authorized()
            text = (
                f"the key's sibling values total more than {SNAPSHOT_BYTES_MAX} bytes; use the "
                "HTTP API instead"
            )
            raise _with_error_type(Refused("RESOURCE_EXHAUSTED", text), "value-too-long")
        return kv.CopiesReply(
            own=kv.ListedRow(key=request.key, version=found.row.version, value=found.row.value),
            copies=[
                kv.ListedRow(key=r.key, version=r.version, value=r.value, deletion=r.is_deletion)
                for r in found.copies
            ],
            seen=found.seen,
        )

    @_write
    async def merge(self, request: kv.MergeRequest, timeout: float) -> kv.MergeReply:
        if not request.seen:
            raise InvalidArgument("seen is required: pass the value returned by Copies")
        value = _optional(request, "value")
        version, merged = await merge_seen(self._store, request.key, value, request.seen, timeout)
        return kv.MergeReply(version=version, merged=merged)

    def _session(self, request: Any) -> ReadSession | None:
        """Return the request's read session or None. An empty token starts a new one."""
        token = _optional(request, "session")
        return None if token is None else self._store.session(token or None)

    async def status(self, request: kv.StatusRequest, timeout: float) -> kv.StatusReply:
        status = self._status()
        reply = kv.StatusReply(cluster=status.cluster)
        users = self._principal.users if self._principal is not None else None
        if users is not None:
            reply.salt, reply.protected = users.table.salt, users.is_protected
        try:
            await self.ensure_authorized()
        except ShardKVError:
            return reply
        reply.node, reply.config_number = status.node, status.config_number
        reply.groups.extend(
            kv.GroupStatus(
                gid=replica.gid,
                role="stopped" if replica.stopped else replica.role,
                leader=replica.leader,
                term=replica.term,
                commit=replica.commit,
                applied=replica.applied,
            )
            for replica in status.replicas
        )
        return reply

    @property
    def _store(self) -> Store:
        store = self._get_store()
        if store is None:
            raise Unreachable("the node is starting")
        return store


_CONSISTENCIES: Final[Mapping[int, Consistency | str]] = {
    kv.LINEARIZABLE: Consistency.LINEARIZABLE,
    kv.SPREAD: Consistency.SPREAD,
    kv.STALE: Consistency.STALE,
    kv.ONE: ONE,
    kv.ALL: ALL,
}


_WRITE_LEVELS: Final = {kv.LINEARIZABLE: None, kv.ONE: ONE, kv.ALL: ALL}


def _optional(message: Any, field: str, default: object = None) -> Any:
    return getattr(message, field) if message.HasField(field) else default


def _read_options(
    request: kv.GetRequest | kv.ListRequest | kv.ListRangeRequest | kv.CountRequest,
) -> dict[str, Any]:
    """Return a request's read options. Raise `InvalidArgument` for an unknown consistency."""
    consistency = _CONSISTENCIES.get(request.consistency)
    if consistency is None:
        raise InvalidArgument(f"unknown consistency {int(request.consistency)}")
    return {"consistency": consistency, "max_age": _optional(request, "max_age_seconds")}


def _parse_operation(at: int, message: kv.BatchOperation) -> BatchOperation:
    """Convert a batch operation. Raise `InvalidArgument` if it is unknown or invalid."""
    if_version = _optional(message, "if_version")
    match message.WhichOneof("write"):
        case "put":
            return Put(message.key, message.put, if_version, _ttl(message))
        case "append":
            return Append(message.key, message.append, if_version, _ttl(message, KEEP))
        case "delete" if message.delete and _ttl(message) is None:
            return Delete(message.key, if_version)
    error = InvalidArgument(
        "the operation must set put, append, or delete=true, and a delete must not have a TTL"
    )
    error.operation = at
    raise error


def _parse_write(at: int, message: kv.BatchOperation) -> TxnWrite:
    """Convert a transaction's write, which unlike a batch operation may be an addition."""
    if message.WhichOneof("write") != "add":
        return _parse_operation(at, message)
    return Add(message.key, message.add, _optional(message, "if_version"), _ttl(message, KEEP))


def _ttl(
    message: kv.PutRequest | kv.AppendRequest | kv.AddRequest | kv.BatchOperation,
    default: Keep | None = None,
) -> float | Keep | None:
    """Return the requested TTL in seconds, `KEEP` or `default`. The client validates the value.

    Raises:
        InvalidArgument: Both `ttl_seconds` and `keep_ttl` are set.
    """
    if message.keep_ttl:
        if message.HasField("ttl_seconds"):
            raise InvalidArgument("ttl_seconds and keep_ttl are mutually exclusive")
        return KEEP
    return message.ttl_seconds if message.HasField("ttl_seconds") else default


def _parse_check(at: int, message: kv.Check) -> TxnCheck:
    """Convert a transaction's check. Raise `InvalidArgument` if it is unknown or invalid."""
    match message.WhichOneof("is"):
        case "version":
            return Version(message.key, message.version)
        case "value":
            return Value(message.key, message.value)
        case "at_least":
            return AtLeast(message.key, message.at_least)
        case "there" if message.there:
            return Version(message.key)
        case "range":
            return _parse_range_check(at, message)
    raise InvalidArgument(f"check {at} must set version, value, at_least, range, or there=true")


def _parse_range_check(at: int, message: kv.Check) -> Range:
    check = message.range
    check_known_fields(check)
    if message.key or not check.HasField("range"):
        raise InvalidArgument(f"check {at}: a RangeCheck needs a range, and its Check has no key")
    versions = {row.key: row.version for row in check.rows}
    if len(versions) < len(check.rows):
        raise InvalidArgument(f"check {at}: a key must not occur twice in rows")
    return _parse_range(check.range)._replace(versions=versions)


def _parse_range(message: kv.KeyRange) -> Range:
    check_known_fields(message)
    return Range(message.prefix, start=_optional(message, "start"), end=_optional(message, "end"))


def _idempotency_key(
    request: kv.PutRequest | kv.AppendRequest | kv.DeleteRequest | kv.BatchRequest,
) -> IdempotencyKey | None:
    """Return the idempotency key for `request_id`. Raise `InvalidArgument` for a bad length."""
    if not request.HasField("request_id"):
        return None
    return idempotency_digest(request.request_id, "request_id")


def _watch_reply(changes: Iterable[Change]) -> kv.WatchReply:
    reply = kv.WatchReply()
    for change in changes:
        reply.changes.add(key=change.key, value=change.value, version=change.version)
    return reply


def _add_rows(add: Callable[[], kv.ListedRow], entries: Iterable[ListEntry]) -> None:
    """Build rows in place, which is three times as fast as copying them into their reply."""
    for entry in entries:
        row = add()
        row.key, row.version, value = entry
        if value is not None:
            row.value = value
        elif entry.is_prefix:
            row.is_prefix = True


def _token(session: ReadSession | None) -> str:
    return "" if session is None else session.token


def _with_error_type(failure: RpcError, name: str) -> RpcError:
    failure.error_type = name
    return failure


def rpc_error(error: ShardKVError) -> RpcError:
    """Return the transport error, with its gRPC status code, that corresponds to a store error."""
    (name, _, code), text = error_row(error), str(error)
    if isinstance(error, ValueTooLong):
        text += "; for larger values use PutFile, or PUT /files/KEY over HTTP"
    failure: RpcError = Refused(code, text)
    if code == "DEADLINE_EXCEEDED":
        failure = Unknown(text)
    elif isinstance(error, Overloaded):  # `RequestShed` is an `Unavailable` too.
        failure.retry_seconds = error.retry_seconds
    elif isinstance(error, Unavailable | Closed):  # If the node is stopping, another one may serve.
        failure = Unreachable(text)
    return _with_error_type(failure, name)
