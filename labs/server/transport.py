"""The production transport interface on the lab network, for running the real clerk and server.

A lab RPC returns either a reply or nothing. No reply raises `Unknown`, because the handler may have
run. A handler's `Refused` is sent back in the reply, and a leading byte distinguishes it from a
result.
"""

import asyncio
from collections.abc import Coroutine, Mapping
from functools import partial
from typing import Any, Final

import msgpack

from labrpc.errors import Refused, Unknown, Unreachable
from labrpc.sim.labnet import Handler, LabEnd
from labrpc.transport import Address, CallHandler

ANSWERED: Final = b"\0"
REFUSED: Final = b"\1"


class LabTransport:
    """One process's `labrpc.transport.Transport` on the lab network.

    Args:
        ends: The endpoint for each server. Other addresses are unreachable.
    """

    def __init__(self, ends: Mapping[Address, LabEnd]) -> None:
        self._ends = ends
        self._handlers: dict[str, Handler] = {}

    @property
    def ends(self) -> Mapping[Address, LabEnd]:
        """The endpoint for each server, for callers that use their own protocol."""
        return self._ends

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The handlers registered with `serve`, for use in a `LabServer`."""
        return self._handlers

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        end = self._ends.get(to)
        if end is None:
            raise Unreachable(f"no route to {to}")
        try:
            async with asyncio.timeout(timeout):
                answer = await end.call(method, body)
        except TimeoutError:
            raise Unknown(f"{to} did not respond within {timeout:g} s") from None
        if answer is None:
            raise Unknown(f"the request to {to} or its reply was lost")
        if answer[:1] == ANSWERED:
            return answer[1:]
        raise Refused(*msgpack.unpackb(answer[1:]))

    def serve(self, method: str, handler: CallHandler) -> None:
        self._handlers[method] = partial(_answer, handler)

    async def close(self) -> None:
        """Do nothing, because the tester owns the endpoints."""


def _answer(handler: CallHandler, body: bytes) -> Coroutine[Any, Any, bytes]:
    async def answer() -> bytes:
        try:
            return ANSWERED + await handler(body)
        except Refused as refusal:
            said: bytes = msgpack.packb((refusal.code, refusal.message))
            return REFUSED + said

    return answer()
