"""The typed gRPC service of `kv.proto`, for clients in other languages.

Each call is one operation or one stream, such as a watch. This layer knows the messages but not
their meaning; a handler executes the operations.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from functools import cached_property
from typing import Any, Final, NamedTuple, NoReturn, Protocol
from urllib.parse import unquote

import grpc.aio
from google.protobuf.message import DecodeError, Message

from labrpc.admission.control import Workload, estimated_keys
from labrpc.admission.queue import AdmissionQueue, Ticket
from labrpc.calls import BULK, NORMAL, Caller
from labrpc.errors import Refused, RpcError, Unknown, Unreachable
from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.server.in_flight import (
    RETRY_SECONDS,
    ConnectionInFlight,
    PortClosing,
    PortInFlight,
    internal_error,
)
from labrpc.grpc.server.kv_admission import AdmissionHooks, KvAdmission, checks_range
from labrpc.grpc.tls import certificate_names
from labrpc.limits import BODY_BYTES_MAX, STREAM_IDLE_SECONDS, STREAM_RATE_MIN, UNARY_SECONDS_MAX

DEADLINE_MARGIN_SECONDS: Final = 0.1
"""How long before a call's deadline the handler times out.

This leaves time to report whether the operation may have been applied.
"""
BUSY_MARGIN_SHARE: Final = 0.4
"""A node at its limit keeps only this share of the margin, because a timeout wastes its work."""
KV_SERVICE = kv.DESCRIPTOR.services_by_name["Kv"].full_name
ERROR_TYPE: Final = "shardkv-error-type"
"""The trailing metadata key that holds the stable name of an error."""
RETRY_PUSHBACK: Final = "grpc-retry-pushback-ms"
"""The trailing metadata key that tells gRPC's retry policies how long to wait."""
_DEFAULT_ERROR_TYPES: Final = {
    grpc.StatusCode.INVALID_ARGUMENT: "bad-request",
    grpc.StatusCode.RESOURCE_EXHAUSTED: "overloaded",
    grpc.StatusCode.DEADLINE_EXCEEDED: "outcome-unknown",
    grpc.StatusCode.ABORTED: "stream-too-slow",
    grpc.StatusCode.INTERNAL: "internal-error",
}
_OPTION_FIELDS: Final = {
    "dry-run": "dry_run",
    **dict.fromkeys(("if-version", "if-match", "if-none-match"), "if_version"),
    "idempotency-key": "request_id",
    **dict.fromkeys(("ttl", "ttl-seconds", "shardkv-ttl"), "ttl_seconds"),
    "keep-ttl": "keep_ttl",
}
"""Safety options that a client may mistakenly send as metadata, and the field for each."""

Context = grpc.aio.ServicerContext[bytes, bytes]
Failure = tuple[grpc.StatusCode, str, tuple[tuple[str, str], ...]]
"""The status code, message and trailing metadata of a failed call."""


class KvMethod(NamedTuple):
    """What the server must know about a method, beyond its declaration in `kv.proto`."""

    handler: str  # The name of the handler's method that executes it.
    is_read: bool = False
    is_long_running: bool = False  # The caller's permissions may change while it runs.
    is_public: bool = False  # Needs no credentials. Nodes call it too, so it counts as no client.
    is_control: bool = False  # Never waits for admission.
    has_many_keys: bool = False  # A list of writes, whose cost exceeds that of its bytes.
    workload: Workload | None = None  # Its queue, if that is not the one of all reads or writes.

    @property
    def queue(self) -> Workload:
        return self.workload or (Workload.READS if self.is_read else Workload.WRITES)


_SCANS, _REPORTS = Workload.SCANS, Workload.REPORTS
KV_METHODS: Final = {
    "Get": KvMethod("get", is_read=True),
    "Put": KvMethod("put"),
    "Append": KvMethod("append"),
    "Delete": KvMethod("delete"),
    "DeleteMany": KvMethod("delete_many", has_many_keys=True),
    "DeleteRange": KvMethod("delete_range", is_long_running=True, workload=_REPORTS),
    "Batch": KvMethod("batch", has_many_keys=True),
    "Transact": KvMethod("transact", has_many_keys=True),
    "Add": KvMethod("add"),
    "Snapshot": KvMethod("snapshot", is_read=True, is_long_running=True, workload=_SCANS),
    "List": KvMethod("list", is_read=True, is_long_running=True, workload=_SCANS),
    "ListRange": KvMethod("list_range", is_read=True, is_long_running=True, workload=_SCANS),
    "Count": KvMethod("count", is_read=True, is_long_running=True, workload=_REPORTS),
    "Watch": KvMethod("watch", is_read=True, is_long_running=True),
    "Expire": KvMethod("expire"),
    "Persist": KvMethod("persist"),
    "Remaining": KvMethod("remaining", is_read=True),
    "Renew": KvMethod("renew", is_control=True),
    "PutFile": KvMethod("put_file", is_long_running=True),
    "GetFile": KvMethod("get_file", is_read=True, is_long_running=True),
    "Copies": KvMethod("copies", is_read=True, workload=_SCANS),
    "Merge": KvMethod("merge", workload=_SCANS),
    "Status": KvMethod("status", is_read=True, is_public=True, is_control=True),
}
_RANGE_TRANSACT: Final = KvMethod("transact", workload=_SCANS)
"""A `Transact` that checks a range, whose cost depends on the data."""


class CallerInfo:
    """The transport-level identity of a caller. Its properties are computed on demand."""

    __slots__ = ("_address", "_context")

    def __init__(self, context: Context) -> None:
        self._context = context
        self._address: str | None = None

    @property
    def authorization(self) -> tuple[bytes, ...]:
        """The secret `authorization` values in the call's metadata."""
        metadata = self._context.invocation_metadata() or ()
        found = [value for name, value in metadata if name == "authorization"]
        return tuple([each.encode() if isinstance(each, str) else each for each in found])

    @property
    def names(self) -> Sequence[str]:
        """The names in the client's certificate."""
        return certificate_names(self._context.auth_context())

    @property
    def address(self) -> str:
        """The client's remote host."""
        if self._address is None:
            host = unquote(self._context.peer()).partition(":")[2].rpartition(":")[0]
            self._address = host.strip("[]")
        return self._address


class KvAuthorizer(Protocol):
    """The policy that authenticates and authorizes typed calls."""

    async def authorize(self, method: str, caller: CallerInfo) -> object:
        """Return the handler for this caller, which has the methods that `KV_METHODS` names.

        A unary method takes the request and a timeout in seconds. A streaming method takes only the
        request, or an iterator of requests, and runs for as long as the client keeps up.

        This call and the handler may raise `Refused` (the client receives its code and message),
        `Unreachable` (UNAVAILABLE: the operation had no effect) or `Unknown` (DEADLINE_EXCEEDED: it
        may have been applied). Any other exception becomes INTERNAL with a generic message.
        """
        ...


def kv_service(
    kv_authorizer: KvAuthorizer, in_flight: PortInFlight, admission: KvAdmission | None = None
) -> grpc.GenericRpcHandler:
    """Build the service for a gRPC server whose operations `in_flight` counts."""
    admission = admission or KvAdmission(AdmissionHooks(), in_flight.connections)
    handlers = {
        name: (_TransactEndpoint if name == "Transact" else _Endpoint)(
            name, method, kv_authorizer, in_flight, admission
        ).handler()
        for name, method in KV_METHODS.items()
    }
    return grpc.method_handlers_generic_handler(KV_SERVICE, handlers)


class _Endpoint:
    """Serves the calls of one method."""

    def __init__(
        self,
        name: str,
        method: KvMethod,
        authorizer: KvAuthorizer,
        in_flight: PortInFlight,
        admission: KvAdmission,
    ) -> None:
        self._name = name
        self._method = method
        self._authorizer = authorizer
        self._in_flight = in_flight
        self._admission = admission
        self._queue: AdmissionQueue = admission.queues[self._method.queue]
        self._loop = asyncio.get_running_loop()
        self._declared = kv.DESCRIPTOR.services_by_name["Kv"].methods_by_name[name]
        self._decode = getattr(kv, self._declared.input_type.name).FromString

    def handler(self) -> "grpc.RpcMethodHandler[bytes, bytes]":  # generic only in the type stubs
        if self._declared.client_streaming:
            return grpc.stream_unary_rpc_method_handler(self._counted(self._upload))
        if self._declared.server_streaming:
            return grpc.unary_stream_rpc_method_handler(self._counted(self._stream))
        return grpc.unary_unary_rpc_method_handler(self._counted(self._unary))

    def _counted[Reply](
        self, handle: Callable[[Any, Context], Awaitable[Reply]]
    ) -> Callable[[Any, Context], Awaitable[Reply]]:
        """Count a call's connection against the limit on clients while the call runs."""
        connections = self._in_flight.connections
        is_client = not self._method.is_public
        is_stream = self._declared.client_streaming or self._declared.server_streaming

        async def handle_counted(request: Any, context: Context) -> Reply:
            peer = context.peer()
            try:
                connections.begin(peer, is_client=is_client)
            except Refused as refusal:
                await _abort(context, refusal)
            if is_stream:
                connections.begin(peer, is_client=False)  # See `PortConnections.with_streams`.
            try:
                return await handle(request, context)
            finally:
                if is_stream:
                    connections.end(peer, is_client=False)
                connections.end(peer, is_client=is_client)

        return handle_counted

    def _authorize(self, context: Context) -> Awaitable[object]:
        if not self._method.is_read:
            _check_metadata(context)
        return self._authorizer.authorize(self._name, CallerInfo(context))

    async def _unary(self, raw: bytes, context: Context) -> bytes:
        """Admit a call and execute it. Every error before `_execute` is definite."""
        left = context.time_remaining()  # None if the client set no deadline
        timeout = UNARY_SECONDS_MAX if left is None else min(left, UNARY_SECONDS_MAX)
        expires = self._loop.time() + timeout
        margin = min(DEADLINE_MARGIN_SECONDS, timeout / 2)
        if self._queue.limit.is_engaged:
            margin *= BUSY_MARGIN_SHARE
        peer, size = context.peer(), len(raw)
        ticket = None
        if self._method.is_long_running:
            _cancel_with_client(context)
        try:
            usage = self._reserve(peer, size, timeout)
            if not self._method.is_control:
                cost = 1 + size // self._admission.bytes_per_cost
                if self._method.has_many_keys:
                    cost += estimated_keys(size)
                caller = tuple.__new__(Caller, (peer, expires - margin, NORMAL, False, False))
                ticket = self._queue.try_admit(cost, caller)
                if ticket is None:
                    ticket = await self._wait(context, usage, size, cost, caller.deadline)
        except PortClosing as stopping:
            await _abort(context, Unreachable(str(stopping)))
        except Refused as refusal:
            await _abort(context, refusal)

        outcome: asyncio.Future[bytes] = self._loop.create_future()
        job = self._execute(raw, context, usage, ticket, expires - margin, outcome)
        task = self._in_flight.start(job)
        timer = self._loop.call_at(expires, _expire, outcome)
        try:
            return await outcome
        except TimeoutError:
            await _abort(context, Unknown("the operation timed out"))
        except Exception as error:
            await _abort(context, error)
        finally:
            timer.cancel()
            if self._method.is_read and not task.done():
                # A task that is canceled before its first step would not release its ticket.
                self._loop.call_soon(task.cancel)

    def _reserve(self, peer: str, size: int, timeout: float) -> ConnectionInFlight:
        """Count a call against the port's limits, or raise `Refused` or `PortClosing`."""
        if timeout <= 0:
            self._admission.record_expired(peer)
            raise _expired_error()
        # Use one per call, because gRPC itself limits the calls on a connection.
        usage = ConnectionInFlight()
        try:
            self._in_flight.admit(usage, size, self._method.is_control)
        except Refused as refusal:
            self._admission.record_overloaded(peer)
            refusal.retry_seconds = RETRY_SECONDS
            raise
        if self._method.is_control and not self._method.is_public:
            self._admission.guard.record_control_call(peer)
        return usage

    async def _wait(
        self, context: Context, usage: ConnectionInFlight, size: int, cost: int, deadline: float
    ) -> Ticket:
        """Wait for admission. If the call is not going to run, release its `usage`."""
        try:
            _cancel_with_client(context)
            ticket = await self._admission.wait(self._queue, cost, context.peer(), deadline)
            if self._in_flight.closing:
                self._queue.discard(ticket)
                raise PortClosing
        except BaseException:
            self._in_flight.release(usage, size)
            raise
        return ticket

    async def _execute(
        self,
        raw: bytes,
        context: Context,
        usage: ConnectionInFlight,
        ticket: Ticket | None,
        deadline: float,
        outcome: asyncio.Future[bytes],
    ) -> None:
        """Execute the operation in its own task. A write continues if the client disconnects."""
        peer = context.peer()
        # The time that it takes to refuse a call, as for a wrong password, is not due to the load.
        end = self._queue.discard
        try:
            request = self._decode(raw)
            handler = await self._authorize(context)
            end = self._queue.release
            seconds = deadline - self._loop.time()
            if seconds <= 0 or outcome.done():
                self._admission.record_expired(peer)
                _resolve(outcome, _expired_error())
                return
            reply = await getattr(handler, self._method.handler)(request, seconds)
            _resolve(outcome, reply.SerializeToString())
            self._admission.guard.record_success(peer)
        except Exception as error:
            was_shed = isinstance(error, RpcError) and error.retry_seconds > 0
            if was_shed or self._loop.time() >= deadline:
                self._admission.guard.record_waste(peer)
            if isinstance(error, Unreachable | Unknown):
                end = self._queue.abandon
            _resolve(outcome, error)
        except asyncio.CancelledError:
            end = self._queue.abandon
            raise
        finally:
            self._in_flight.release(usage, len(raw))
            if ticket is not None:
                end(ticket)
            outcome.cancel()  # no effect if it is already resolved

    async def _stream(self, raw: bytes, context: Context) -> None:
        ticket = None
        try:
            # Other streams last as long as their clients wish, and their handlers limit them.
            if self._method.workload is _REPORTS:
                caller = Caller(context.peer(), priority=BULK)
                ticket = self._queue.try_admit(1, caller) or await self._queue.wait(1, caller)
            handler = await self._authorize(context)
            # Close the generator before reporting an error, as the client may not be reading.
            found = getattr(handler, self._method.handler)(self._decode(raw))
            async with aclosing(found) as messages:
                async for reply in messages:
                    data = reply.SerializeToString()
                    async with _transfer_timeout(len(data), "read nothing from this stream"):
                        await context.write(data)
        except Exception as error:
            await _abort(context, error)
        finally:
            if ticket is not None:
                self._queue.discard(ticket)

    async def _upload(self, messages: AsyncIterator[bytes], context: Context) -> bytes:
        async def requests() -> AsyncIterator[Message]:
            while True:
                async with _transfer_timeout(
                    BODY_BYTES_MAX // 4, "sent no data, so the file was not written"
                ):
                    raw = await anext(messages, None)
                if raw is None:
                    return
                yield self._decode(raw)

        try:
            handler = await self._authorize(context)
            reply: Message = await getattr(handler, self._method.handler)(requests())
            return reply.SerializeToString()
        except Exception as error:
            await _abort(context, error)


class _TransactEndpoint(_Endpoint):
    """Serves `Transact`, and admits the calls that check a range as scans."""

    @cached_property
    def _for_ranges(self) -> _Endpoint:
        return _Endpoint(
            self._name, _RANGE_TRANSACT, self._authorizer, self._in_flight, self._admission
        )

    async def _unary(self, raw: bytes, context: Context) -> bytes:
        if checks_range(raw):
            return await self._for_ranges._unary(raw, context)
        return await super()._unary(raw, context)


@asynccontextmanager
async def _transfer_timeout(size: int, what: str) -> AsyncIterator[None]:
    """Limit the time to transfer a message of `size` bytes, and raise `Refused` on timeout."""
    seconds = STREAM_IDLE_SECONDS + size / STREAM_RATE_MIN
    try:
        async with asyncio.timeout(seconds) as limit:
            yield
    except TimeoutError:
        if not limit.expired():
            raise
        raise Refused(
            "ABORTED", f"stream timed out after {seconds:.0f} s: the client {what}"
        ) from None


def _cancel_with_client(context: Context) -> None:
    if hasattr(context, "cancel_with_client"):  # `grpc.aio` does so without being asked.
        context.cancel_with_client()


def _expired_error() -> Refused:
    text = "the deadline passed before the request was started; this attempt had no effect"
    expired = Refused("DEADLINE_EXCEEDED", text)
    expired.error_type = "unavailable"
    return expired


def _expire(outcome: asyncio.Future[bytes]) -> None:
    _resolve(outcome, TimeoutError())


def _resolve(outcome: asyncio.Future[bytes], result: bytes | Exception) -> None:
    if outcome.done():
        return  # the client has disconnected
    if isinstance(result, Exception):
        outcome.set_exception(result)
    else:
        outcome.set_result(result)


def _check_metadata(context: Context) -> None:
    """Reject a write that has a safety option in its metadata, where it would have no effect."""
    for key, _ in context.invocation_metadata() or ():
        field = _OPTION_FIELDS.get(key.replace("_", "-").removeprefix("x-"))
        if field is not None:
            raise Refused(
                "INVALID_ARGUMENT",
                f"metadata key {key} is not supported; use a request that has the field {field}",
            )


async def _abort(context: Context, error: Exception) -> NoReturn:
    """Fail the call with the status code, message and stable name of an error."""
    await context.abort(*failure_of(error))


def failure_of(error: Exception) -> Failure:
    code, text = _to_status(error)
    name = error.error_type if isinstance(error, RpcError) else ""
    name = name or _DEFAULT_ERROR_TYPES.get(code, "unavailable")
    metadata = [(ERROR_TYPE, name)]
    if isinstance(error, RpcError) and error.retry_seconds:
        metadata.append((RETRY_PUSHBACK, str(round(error.retry_seconds * 1000))))
    return code, text, tuple(metadata)


def _to_status(error: Exception) -> tuple[grpc.StatusCode, str]:
    """Convert an exception to the status code and message for the client."""
    match error:
        case DecodeError():
            return grpc.StatusCode.INVALID_ARGUMENT, "malformed request message"
        case Refused():
            return getattr(grpc.StatusCode, error.code, grpc.StatusCode.UNKNOWN), error.message
        case Unreachable():
            return grpc.StatusCode.UNAVAILABLE, str(error)
        case Unknown():
            return grpc.StatusCode.DEADLINE_EXCEEDED, f"outcome unknown: {error}"
        case _:
            return grpc.StatusCode.INTERNAL, internal_error(KV_SERVICE, error).message
