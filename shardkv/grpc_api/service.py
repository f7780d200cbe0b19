"""The typed gRPC service of `kv.proto`, for clients in any language.

The node acts as a client on the caller's behalf. If a caller retries a write after
DEADLINE_EXCEEDED or UNAVAILABLE (which gRPC itself returns when a connection breaks), the write may
be applied twice, unless both calls have the same `request_id` (`statemachine/idempotency.py`).
"""

import asyncio
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import nullcontext
from functools import partial, wraps
from typing import Any, Concatenate, Final, NoReturn, ParamSpec, TypedDict, TypeVar

from labrpc.errors import Refused, RpcError, Unknown, Unreachable
from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.server.kv import KV_METHODS, CallerInfo
from labrpc.grpc.server.kv_admission import AdmissionHooks
from labrpc.grpc.server.unknown_fields import check_known_fields
from labrpc.grpc.transport import GrpcTransport
from shardkv.access.rpc_table import RPCS
from shardkv.access.rules import AccessRule
from shardkv.access.table import User
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.range_delete import selected_range
from shardkv.client.siblings import merge_seen, read_siblings
from shardkv.client.txn.ranges import check_key_count as check_range_key_count
from shardkv.client.watches import Watch, split_changes
from shardkv.common.consistency import ALL, ONE, Consistency, allows_hinted_write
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
from shardkv.frontend.error_types import error_row, error_type
from shardkv.frontend.principal import Principal
from shardkv.frontend.range_deletes import RunningDelete, check_key_count
from shardkv.group.server.request_metrics import RequestMetrics
from shardkv.grpc_api.files import GrpcFiles
from shardkv.node.auth.audit import AuditEvent
from shardkv.node.auth.logins import CredentialVerifier
from shardkv.protocol.admin import NodeStatus
from shardkv.protocol.change_feed import CHANGE_FEED
from shardkv.protocol.commands import IDEMPOTENCY_KEY_BYTES_MAX, IdempotencyKey, check_key
from shardkv.protocol.locks import QUEUE
from shardkv.protocol.replica_waits import WAIT_FOR_REPLICAS
from shardkv.store.async_store import AsyncStore

WATCHES_MAX: Final = 64
"""Maximum number of concurrent watches per node for this service."""
SNAPSHOT_BYTES_MAX: Final = 3 * MIB
"""Limit on the values in one response. By default, gRPC clients accept messages up to 4 MiB."""
CHANGES_PER_REPLY: Final = 100
RENEWED_MAX: Final = 1024
"""Maximum number of keys in one `Renew` call."""


P = ParamSpec("P")
T = TypeVar("T")


def _translate_errors(
    call: Callable[Concatenate["TypedService", P], Awaitable[T]],
) -> Callable[Concatenate["TypedService", P], Coroutine[Any, Any, T]]:
    """Wrap an RPC handler so that it raises transport errors instead of store errors."""

    @wraps(call)
    async def translating(service: "TypedService", /, *args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return await call(service, *args, **kwargs)
        except ShardKVError as error:
            service.fail(error)

    return translating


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


class CallLimits:
    """The concurrency limits shared by all callers of a node."""

    def __init__(self) -> None:
        self.watches = 0
        self.files = GrpcFiles()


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
        self._limits = CallLimits()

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
            _raise_rpc_error(error)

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
        limits: CallLimits | None = None,
        principal: Principal | None = None,
    ) -> None:
        self._get_store = store
        self._status = status
        self._limits = limits or CallLimits()
        self._principal = principal

    def fail(self, error: ShardKVError) -> NoReturn:
        """Audit `error` and fail the call with the corresponding transport error."""
        if self._principal is not None:
            self._principal.audit_failure(error)
        _raise_rpc_error(error)

    async def _ensure_authorized(self) -> None:
        if self._principal is not None:
            await self._principal.ensure_authorized()

    @_translate_errors
    async def get(self, request: kv.GetRequest, timeout: float) -> kv.GetReply:
        if request.with_ttl:
            return await self._get_with_ttl(request, timeout)
        session = self._session(request)
        row = await self._store.get_row(
            request.key, session=session, timeout=timeout, **_read_options(request)
        )
        await self._ensure_authorized()
        return kv.GetReply(
            found=row.value is not None,
            value=row.value or b"",
            version=row.version,
            session=_token(session),
        )

    async def _get_with_ttl(self, request: kv.GetRequest, timeout: float) -> kv.GetReply:
        if request.consistency or request.HasField("session"):
            raise InvalidArgument("with_ttl requires a linearizable read without a session")
        row = await self._store.get_with_ttl(request.key, timeout=timeout)
        await self._ensure_authorized()
        return kv.GetReply(
            found=row.value is not None,
            value=row.value or b"",
            version=row.version,
            ttl_seconds=row.remaining,
        )

    @_translate_errors
    async def put(self, request: kv.PutRequest, timeout: float) -> kv.PutReply:
        check_known_fields(request)
        if_version = request.if_version if request.HasField("if_version") else None
        session = self._session(request)
        if request.consistency and _allows_hint(request, if_version, _ttl(request), session):
            result = await store_internals(self._store).write_with_handoff(
                request.key, request.value, timeout=timeout
            )
            return kv.PutReply(version=result.version, kept_by=result.kept_by)
        version = await self._store.put(
            request.key,
            request.value,
            ttl=_ttl(request),
            if_version=if_version,
            session=session,
            idempotency_key=_idempotency_key(request),
            consistency=ALL if request.consistency == kv.ALL else None,
            timeout=timeout,
        )
        return kv.PutReply(version=version, session=_token(session))

    @_translate_errors
    async def append(self, request: kv.AppendRequest, timeout: float) -> kv.AppendReply:
        check_known_fields(request)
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

    @_translate_errors
    async def delete(self, request: kv.DeleteRequest, timeout: float) -> kv.DeleteReply:
        check_known_fields(request)
        if_version = request.if_version if request.HasField("if_version") else None
        session = self._session(request)
        if request.consistency and _allows_hint(request, if_version, session):
            result = await store_internals(self._store).write_with_handoff(
                request.key, None, timeout=timeout
            )
            return kv.DeleteReply(kept_by=result.kept_by)
        await self._store.delete(
            request.key,
            if_version=if_version,
            session=session,
            idempotency_key=_idempotency_key(request),
            consistency=ALL if request.consistency == kv.ALL else None,
            timeout=timeout,
        )
        return kv.DeleteReply(session=_token(session))

    @_translate_errors
    async def delete_many(
        self, request: kv.DeleteManyRequest, timeout: float
    ) -> kv.DeleteManyReply:
        check_known_fields(request)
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
                request.prefix if request.HasField("prefix") else None,
                request.start if request.HasField("start") else None,
                request.end if request.HasField("end") else None,
                all_keys=request.all_keys,
                flag="all_keys",
            )
            if request.dry_run:
                count = await keys.count_in(self._store, None)
                await self._ensure_authorized()
                yield kv.DeleteRangeReply(deleted=count, done=True)
                return
            running, done = RunningDelete(self._store, keys, None), False
            while not done:
                principal = self._principal
                async with nullcontext() if principal is None else principal.while_authorized():
                    done = await running.wait()
                yield kv.DeleteRangeReply(deleted=running.deleted, done=done)
        except ShardKVError as error:
            error.deleted = None if running is None else running.deleted
            self.fail(error)
        finally:
            if running is not None:
                running.stop()

    @_translate_errors
    async def batch(self, request: kv.BatchRequest, timeout: float) -> kv.BatchReply:
        check_known_fields(request, *request.operations)
        session = self._session(request)
        operations = [_parse_operation(at, one) for at, one in enumerate(request.operations)]
        versions = await self._store.batch(
            operations, session=session, idempotency_key=_idempotency_key(request), timeout=timeout
        )
        return kv.BatchReply(versions=versions, session=_token(session))

    @_translate_errors
    async def transact(self, request: kv.TransactRequest, timeout: float) -> kv.TransactReply:
        check_known_fields(request, *request.checks, *request.writes)
        session = self._session(request)
        # A request has space for far more rows than are allowed, and converting them is slow.
        check_range_key_count(sum([len(one.range.rows) for one in request.checks]))
        checks = [_parse_check(at, one) for at, one in enumerate(request.checks)]
        writes = [_parse_write(at, one) for at, one in enumerate(request.writes)]
        done = await self._store.txn(checks, writes, session=session, timeout=timeout)
        numbers = [number or 0 for number in done.numbers]
        return kv.TransactReply(versions=done.versions, numbers=numbers, session=_token(session))

    @_translate_errors
    async def add(self, request: kv.AddRequest, timeout: float) -> kv.AddReply:
        check_known_fields(request)
        number = request.number if request.HasField("number") else 1
        session = self._session(request)
        done = await self._store.txn(
            [],
            [Add(request.key, number, ttl=_ttl(request, KEEP))],
            session=session,
            timeout=timeout,
        )
        (total,), (version,) = done.numbers, done.versions
        return kv.AddReply(number=total, version=version, session=_token(session))

    @_translate_errors
    async def snapshot(self, request: kv.SnapshotRequest, timeout: float) -> kv.SnapshotReply:
        if request.HasField("range"):
            return await self._snapshot_range(request, timeout)
        rows = await self._store.snapshot(request.keys, timeout=timeout)
        await self._ensure_authorized()
        found = [rows[key] for key in request.keys]
        if sum(len(row.value or b"") for row in found) > SNAPSHOT_BYTES_MAX:
            text = f"the values of a snapshot must total at most {SNAPSHOT_BYTES_MAX} bytes"
            raise Refused("INVALID_ARGUMENT", text)
        return kv.SnapshotReply(
            rows=[
                kv.ListedRow(key=key, version=row.version, value=row.value)
                for key, row in zip(request.keys, found, strict=True)
            ]
        )

    async def _snapshot_range(
        self, request: kv.SnapshotRequest, timeout: float
    ) -> kv.SnapshotReply:
        if request.keys:
            raise InvalidArgument("keys and range are mutually exclusive")
        prefix, _, start, end = _parse_range(request.range)
        rows = await self._store.snapshot(prefix=prefix, start=start, end=end, timeout=timeout)
        await self._ensure_authorized()
        size = sum([len(key) + len(row.value or b"") for key, row in rows.items()])
        if size > SNAPSHOT_BYTES_MAX:
            raise InvalidArgument(
                f"the keys and values of a snapshot must total at most {SNAPSHOT_BYTES_MAX} bytes; "
                "narrow the range, or list it and confirm its rows with a RangeCheck"
            )
        reply = kv.SnapshotReply(range=request.range)
        for key, row in rows.items():
            reply.rows.add(key=key, version=row.version, value=row.value)
        return reply

    @_translate_errors
    async def list(self, request: kv.ListRequest, timeout: float) -> kv.ListReply:
        return await self._list_page(request, timeout)

    @_translate_errors
    async def list_range(self, request: kv.ListRangeRequest, timeout: float) -> kv.ListReply:
        return await self._list_page(
            request,
            timeout,
            start=request.start,
            end=request.end if request.HasField("end") else None,
            reverse=request.reverse,
            delimiter=request.delimiter or None,
        )

    @_translate_errors
    async def count(self, request: kv.CountRequest, timeout: float) -> kv.CountReply:
        session = self._session(request)
        try:
            async with asyncio.timeout(timeout):  # The client's timeout applies to each step.
                keys = await self._store.count(
                    request.prefix,
                    start=request.start,
                    end=request.end if request.HasField("end") else None,
                    session=session,
                    timeout=timeout,
                    **_read_options(request),
                )
        except TimeoutError:
            text = "the count did not finish in time; set a later deadline or count a smaller range"
            raise _with_error_type(Refused("DEADLINE_EXCEEDED", text), "unavailable") from None
        await self._ensure_authorized()
        return kv.CountReply(count=keys, session=_token(session))

    async def _list_page(
        self, request: kv.ListRequest | kv.ListRangeRequest, timeout: float, **selection: Any
    ) -> kv.ListReply:
        session = self._session(request)
        page = await self._store.list_page(
            request.prefix,
            after=request.after if request.HasField("after") else None,
            token=request.page_token or None,
            limit=request.limit if request.HasField("limit") else PAGE_ROWS_MAX,
            values=request.values,
            session=session,
            timeout=timeout,
            **_read_options(request),
            **selection,
        )
        await self._ensure_authorized()
        rows = [
            kv.ListedRow(key=row.key, version=row.version, value=row.value, is_prefix=row.is_prefix)
            for row in page.rows
        ]
        return kv.ListReply(rows=rows, next_page_token=page.token or "", session=_token(session))

    async def watch(self, request: kv.WatchRequest) -> AsyncIterator[kv.WatchReply]:
        """See `AsyncStore.watch`. The stream has no end, so its status is never OK."""
        if self._limits.watches >= WATCHES_MAX:
            raise Refused(
                "RESOURCE_EXHAUSTED",
                f"this node is at its limit of {WATCHES_MAX} watches; retry later or use "
                "another node",
            )
        is_exact = request.WhichOneof("keys") == "key"
        self._limits.watches += 1
        try:
            watching = self._store.watch(
                b"" if is_exact else request.prefix,
                key=request.key if is_exact else None,
                existing=request.existing,
            )
            async with watching as watch:
                while changes := await watch.initial_batch(CHANGES_PER_REPLY):
                    for part in split_changes(changes, MIB):
                        await self._ensure_authorized()
                        yield _watch_reply(part)
                yield kv.WatchReply(ready=True)
                while True:
                    for part in split_changes(await self._next_changes(watch), MIB):
                        await self._ensure_authorized()
                        yield _watch_reply(part)
        except ShardKVError as error:
            self.fail(error)
        finally:
            self._limits.watches -= 1

    async def _next_changes(self, watch: Watch) -> Sequence[Change]:
        """Wait for changes, which may take days, or until the caller loses its permission."""
        async with nullcontext() if self._principal is None else self._principal.while_authorized():
            return await watch.next_batch(CHANGES_PER_REPLY)

    @_translate_errors
    async def expire(self, request: kv.ExpireRequest, timeout: float) -> kv.ExpireReply:
        check_known_fields(request)
        found = await self._store.expire(request.key, request.ttl_seconds, timeout=timeout)
        return kv.ExpireReply(found=found)

    @_translate_errors
    async def persist(self, request: kv.PersistRequest, timeout: float) -> kv.PersistReply:
        check_known_fields(request)
        found = await self._store.persist(request.key, timeout=timeout)
        return kv.PersistReply(found=found)

    @_translate_errors
    async def remaining(self, request: kv.RemainingRequest, timeout: float) -> kv.RemainingReply:
        ttl_result = await store_internals(self._store).get_ttl(request.key, timeout=timeout)
        await self._ensure_authorized()
        seconds = None if ttl_result.left_ms is None else ttl_result.left_ms / 1000
        return kv.RemainingReply(found=ttl_result.version > 0, seconds=seconds)

    @_translate_errors
    async def renew(self, request: kv.RenewRequest, timeout: float) -> kv.RenewReply:
        check_known_fields(request, *request.keys)
        keys = {one.key: KeyVersion(one.version) for one in request.keys}
        if not 1 <= len(request.keys) <= RENEWED_MAX:
            raise InvalidArgument(f"Renew accepts 1 to {RENEWED_MAX} keys, not {len(request.keys)}")
        if len(keys) < len(request.keys) or not all(keys.values()):
            raise InvalidArgument("each key must be given once, with its current version")
        for key in keys:
            check_key(key)
        gone = await self._store.renew(keys, timeout=timeout)
        return kv.RenewReply(gone=gone)

    @_translate_errors
    async def put_file(self, requests: AsyncIterator[kv.PutFileRequest]) -> kv.PutFileReply:
        return await self._limits.files.put(self._store, requests, self._ensure_authorized)

    async def get_file(self, request: kv.GetFileRequest) -> AsyncIterator[kv.GetFileReply]:
        try:
            async for reply in self._limits.files.get(self._store, request):
                await self._ensure_authorized()
                yield reply
        except ShardKVError as error:
            self.fail(error)

    @_translate_errors
    async def copies(self, request: kv.CopiesRequest, timeout: float) -> kv.CopiesReply:
        found = await read_siblings(self._store, request.key, timeout)
        await self._ensure_authorized()
        values = [found.row.value, *(sibling.value for sibling in found.copies)]
        if sum(len(value or b"") for value in values) > SNAPSHOT_BYTES_MAX:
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

    @_translate_errors
    async def merge(self, request: kv.MergeRequest, timeout: float) -> kv.MergeReply:
        check_known_fields(request)
        if not request.seen:
            raise InvalidArgument("seen is required: pass the value returned by Copies")
        value = request.value if request.HasField("value") else None
        version, merged = await merge_seen(self._store, request.key, value, request.seen, timeout)
        return kv.MergeReply(version=version, merged=merged)

    def _session(self, request: "_InSession") -> ReadSession | None:
        """Return the request's read session or None. An empty token starts a new one."""
        if not request.HasField("session"):
            return None
        return self._store.session(request.session or None)

    async def status(self, request: kv.StatusRequest, timeout: float) -> kv.StatusReply:
        status = self._status()
        reply = kv.StatusReply(cluster=status.cluster)
        users = self._principal.users if self._principal is not None else None
        if users is not None:
            reply.salt, reply.protected = users.table.salt, users.is_protected
        try:
            await self._ensure_authorized()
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


_InSession = (
    kv.GetRequest
    | kv.PutRequest
    | kv.AppendRequest
    | kv.DeleteRequest
    | kv.BatchRequest
    | kv.TransactRequest
    | kv.AddRequest
    | kv.ListRequest
    | kv.ListRangeRequest
    | kv.CountRequest
)
_CONSISTENCIES: Final[Mapping[int, Consistency | str]] = {
    kv.LINEARIZABLE: Consistency.LINEARIZABLE,
    kv.SPREAD: Consistency.SPREAD,
    kv.STALE: Consistency.STALE,
    kv.ONE: ONE,
    kv.ALL: ALL,
}


class _ReadOptions(TypedDict):
    consistency: Consistency | str
    max_age: float | None


def _read_options(
    request: kv.GetRequest | kv.ListRequest | kv.ListRangeRequest | kv.CountRequest,
) -> _ReadOptions:
    """Return a request's read options. Raise `InvalidArgument` for an unknown consistency."""
    consistency = _CONSISTENCIES.get(request.consistency)
    if consistency is None:
        raise InvalidArgument(f"unknown consistency {int(request.consistency)}")
    max_age = request.max_age_seconds if request.HasField("max_age_seconds") else None
    return _ReadOptions(consistency=consistency, max_age=max_age)


def _allows_hint(request: kv.PutRequest | kv.DeleteRequest, *terms: object) -> bool:
    """Return whether a write with an explicit consistency may become a hinted write.

    Raises:
        InvalidArgument: The consistency is not valid for this write.
    """
    if request.consistency not in (kv.ONE, kv.ALL):
        raise InvalidArgument("the consistency of a write must be LINEARIZABLE, ONE or ALL")
    return allows_hinted_write(
        _CONSISTENCIES[request.consistency], _idempotency_key(request), *terms
    )


def _parse_operation(at: int, message: kv.BatchOperation) -> BatchOperation:
    """Convert a batch operation. Raise `InvalidArgument` if it is unknown or invalid."""
    if_version = message.if_version if message.HasField("if_version") else None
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
    if_version = message.if_version if message.HasField("if_version") else None
    return Add(message.key, message.add, if_version, _ttl(message, KEEP))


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
    return Range(
        message.prefix,
        start=message.start if message.HasField("start") else None,
        end=message.end if message.HasField("end") else None,
    )


def _idempotency_key(
    request: kv.PutRequest | kv.AppendRequest | kv.DeleteRequest | kv.BatchRequest,
) -> IdempotencyKey | None:
    """Return the idempotency key for `request_id`. Raise `InvalidArgument` for a bad length."""
    if not request.HasField("request_id"):
        return None
    name = request.request_id.encode()
    if not 1 <= len(name) <= IDEMPOTENCY_KEY_BYTES_MAX:
        raise InvalidArgument(
            f"request_id must be 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes, not {len(name)}"
        )
    return IdempotencyKey.named(name)


def _watch_reply(changes: Iterable[Change]) -> kv.WatchReply:
    return kv.WatchReply(
        changes=[kv.ChangedKey(key=c.key, value=c.value, version=c.version) for c in changes]
    )


def _token(session: ReadSession | None) -> str:
    return "" if session is None else session.token


def _raise_rpc_error(error: ShardKVError) -> NoReturn:
    """Raise the transport error that corresponds to a store error."""
    failure = _with_error_type(_transport_error(error), error_type(error))
    if isinstance(error, Overloaded):
        failure.retry_seconds = error.retry_seconds
    raise failure from error


def _with_error_type(failure: RpcError, name: str) -> RpcError:
    failure.error_type = name
    return failure


def _transport_error(error: ShardKVError) -> RpcError:
    """Return the transport error, with its gRPC status code, that corresponds to a store error."""
    code, text = error_row(error).grpc_code, str(error)
    if code == "DEADLINE_EXCEEDED":
        return Unknown(text)
    if isinstance(error, Overloaded):  # `RequestShed` is an `Unavailable` too.
        return Refused(code, text)
    if isinstance(error, Unavailable | Closed):  # If the node is stopping, another one may serve.
        return Unreachable(text)
    if isinstance(error, ValueTooLong):
        text += "; for larger values use PutFile, or PUT /files/KEY over HTTP"
    return Refused(code, text)
