"""A transport that serves a process's calls to its own port in memory.

A node is its own client for HTTP and typed gRPC requests. When it also leads the group, a socket
would add four system calls and several loop iterations to every frame, and TLS on top.
"""

import asyncio
from collections.abc import Collection

from labrpc.calls import CALLER, OWN_PROCESS, describe_caller, useful_seconds
from labrpc.errors import Refused, Unknown, Unreachable
from labrpc.grpc.server.in_flight import ConnectionInFlight, PortClosing, internal_error
from labrpc.grpc.server.server import GrpcServer
from labrpc.transport import Address, CallHandler, Transport


class LocalFirstTransport:
    """A `labrpc.transport.Transport` that calls the handlers of a local port directly.

    A local call counts against the port's limits and fails with the same errors as a remote one. It
    skips authorization, because the caller is the process itself.

    Args:
        remote: The transport for all other traffic.
        port: A port of this process.
        methods: The methods to call locally. Their handlers run in the caller's task, so they must
            tolerate being canceled when the caller times out.
    """

    def __init__(self, remote: Transport, port: GrpcServer, methods: Collection[str]) -> None:
        self._remote = remote
        self._port = port
        self._methods = methods

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        port = self._port
        handler = port.handler(method) if to == port.address and method in self._methods else None
        if handler is None:
            return await self._remote.call(to, method, body, timeout=timeout)
        if timeout <= 0:
            raise Unreachable(f"deadline exceeded before calling {to}")
        usage = ConnectionInFlight()
        try:
            # The typed calls that fill the port cannot finish without this one.
            port.in_flight.admit(usage, len(body), is_control=True)
        except PortClosing as stopping:
            raise Unreachable(str(stopping)) from None
        now = asyncio.get_running_loop().time()
        timeout = useful_seconds(method, timeout, now)
        # The process has admitted these requests already, so it needs no advice to send less.
        CALLER.set(describe_caller(OWN_PROCESS, method, now + timeout)._replace(is_annotated=False))
        try:
            async with asyncio.timeout(timeout) as limit:
                return await handler(body)
        except Refused:
            raise
        except Exception as error:
            if limit.expired():
                raise Unknown(f"no response from {to} within {timeout:g} s") from None
            raise internal_error(f"method {method!r}", error) from None
        except asyncio.CancelledError as stopped:
            if (task := asyncio.current_task()) is None or task.cancelling():
                raise
            # Only something that the handler awaited was canceled, so the caller gets an error.
            raise internal_error(f"method {method!r}", stopped) from None
        finally:
            port.in_flight.release(usage, len(body))

    def serve(self, method: str, handler: CallHandler) -> None:
        self._remote.serve(method, handler)

    async def close(self) -> None:
        await self._remote.close()
