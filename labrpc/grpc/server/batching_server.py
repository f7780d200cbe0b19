"""A replacement for `grpc.aio.Server` that handles concurrent calls in batches.

`grpc.aio` passes each of a call's events from a polling thread through a socket to the event loop,
and runs several tasks per call. Calls therefore reach the store one at a time, and each pays for a
Raft round. This server takes all ready events from the completion queue at once, so concurrent
calls start in the same loop iteration and share a round, as HTTP requests do.

HTTP/2, TLS, flow control and deadlines remain the work of grpcio's C core. The server reaches it
through `grpc._cython.cygrpc`, the binding on which `grpc.server` is built. That module is not a
public interface, so `pyproject.toml` allows only the releases of grpcio that have been tested.
"""

import asyncio
import time
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import grpc.aio
from grpc._cython import cygrpc  # type: ignore[attr-defined]  # private, so it has no stubs

from labrpc.grpc.options import Options
from labrpc.grpc.server.completion_queue import CompletionQueue
from labrpc.grpc.server.kv_screen import KvScreen
from labrpc.grpc.server.server_call import Metadata, ServerCall

_DEADLINE_EXCEEDED: Final = grpc.StatusCode.DEADLINE_EXCEEDED.value[0]
_CALLS_REQUESTED: Final = 32
"""How many calls gRPC's own threads may accept before the event loop has seen any of them."""


class _CallDetails(NamedTuple):
    """The fields of `grpc.HandlerCallDetails`."""

    method: str
    invocation_metadata: Metadata


class BatchingServer(grpc.aio.Server):
    """A server that selects handlers by method name only. Their context is a `ServerCall`."""

    def __init__(
        self,
        *,
        options: Options,
        maximum_concurrent_rpcs: int,
        screen: KvScreen | None = None,
    ) -> None:
        self._screen = screen
        self._calls_max = maximum_concurrent_rpcs
        self._core = cygrpc.Server(options, False)
        self._queue = CompletionQueue()
        self._core.register_completion_queue(self._queue.core)
        self._services: list[Any] = []
        self._handlers: dict[bytes, grpc.RpcMethodHandler[Any, Any]] = {}
        self._calls: set[ServerCall] = set()
        self._requested = 0  # the events that the server itself still expects
        self._is_serving = False
        self._stopped: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def add_generic_rpc_handlers(self, services: Iterable[grpc.GenericRpcHandler]) -> None:
        self._services.extend(services)

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        self._services.append(grpc.method_handlers_generic_handler(service, dict(handlers)))

    def add_insecure_port(self, address: str) -> int:
        return self._bind(address, None)

    def add_secure_port(self, address: str, credentials: Any) -> int:
        return self._bind(address, credentials._credentials)

    async def start(self) -> None:
        self._core.start(backup_queue=False)
        self._is_serving = True
        for _ in range(_CALLS_REQUESTED):
            self._request_call()

    async def stop(self, grace: float | None) -> None:
        """Reject new calls, cancel those that remain after `grace` seconds, and close the port."""
        if self._is_serving:
            self._is_serving = False
            if self._screen is not None:
                self._screen.close()
            self._core.shutdown(self._queue.core, self._on_shutdown)
            self._requested += 1
            await asyncio.wait([self._stopped], timeout=grace or 0)
            if not self._stopped.done():
                self._core.cancel_all_calls()
                for call in self._calls:
                    call.cancel()
                await asyncio.wait([self._stopped])
        # No call remains. gRPC aborts the process if an operation starts on a closed queue.
        self._core.destroy()
        await self._queue.close()

    async def wait_for_termination(self, timeout: float | None = None) -> bool:
        """Wait until the server has stopped, and return whether the timeout passed first."""
        await asyncio.wait([self._stopped], timeout=timeout)
        return not self._stopped.done()

    def _bind(self, address: str, credentials: object) -> int:
        port: int = self._core.add_http2_port(address.encode(), credentials)
        if not port:
            raise RuntimeError(f"failed to bind to {address}")
        return port

    def _request_call(self) -> None:
        self._core.request_call(self._queue.core, self._queue.core, self._on_call)
        self._requested += 1

    def _on_call(self, event: Any) -> None:
        self._requested -= 1
        if self._is_serving:
            self._request_call()
        if not event.success:  # The server is stopping.
            self._check_stopped()
            return
        if self._screen is not None and event.call_details.deadline < time.time():
            event.call.cancel(_DEADLINE_EXCEEDED, b"the deadline passed before the call was read")
            self._screen.on_expired()
            self._check_stopped()
            return
        call = ServerCall(event, self._on_release)
        self._calls.add(call)
        method = event.call_details.method
        handler = self._handlers.get(method) or self._find_handler(method)
        if handler is None:
            call.reject(grpc.StatusCode.UNIMPLEMENTED, "unknown method")
        elif len(self._calls) > self._calls_max:
            call.reject(grpc.StatusCode.RESOURCE_EXHAUSTED, "too many concurrent calls")
        elif self._screen is not None and self._is_serving:
            self._screen.start(method, call, handler)
        else:
            call.start(handler)

    def _on_release(self, call: ServerCall) -> None:
        self._calls.remove(call)
        if self._screen is not None:
            self._screen.on_release(call)
        self._check_stopped()

    def _on_shutdown(self, _event: object) -> None:
        self._requested -= 1
        self._check_stopped()

    def _check_stopped(self) -> None:
        if not self._requested and not self._calls:
            self._stopped.set_result(None)

    def _find_handler(self, method: bytes) -> "grpc.RpcMethodHandler[Any, Any] | None":
        details = _CallDetails(method.decode(errors="replace"), ())
        for service in self._services:
            if (handler := service.service(details)) is not None:
                self._handlers[method] = handler
                return self._handlers[method]
        return None
