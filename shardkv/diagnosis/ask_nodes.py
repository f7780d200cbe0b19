"""Asks nodes how they are, and for the last configuration that they heard of."""

import asyncio
import logging
from collections.abc import Sequence
from typing import Any, Final, TypeVar

from labrpc.errors import RpcError
from labrpc.transport import Address, Transport
from shardctrler.types import ConfigNumber, View
from shardkv.protocol.kv import BadFrame
from shardkv.protocol.views import PAGE, VIEW, Page, decode_last, decode_page, encode_page_request

log = logging.getLogger("shardkv.asking")

T = TypeVar("T", bound=tuple[Any, ...])

GRACE_SECONDS: Final = 0.5
"""How long the controller has to answer before nodes are asked for what they know."""
CALL_SECONDS: Final = 1.0


async def answer_of(
    transport: Transport,
    to: str,
    method: str,
    kind: type[T],
    question: tuple[Any, ...] = (),
    *,
    seconds: float,
) -> T:
    """What a node answers to one question of `protocol.admin`'s form.

    Raises:
        RpcError: it does not answer, or refuses.
        BadAdmin: it answers something else: it is of another version.
    """
    from shardkv.protocol import admin  # Every client loads this module, but few call this.

    body = await transport.call(Address(to), method, admin.encode(question), timeout=seconds)
    return admin.decode_reply(kind, body)


async def ask(
    transport: Transport,
    to: str,
    method: str,
    kind: type[T],
    question: tuple[Any, ...] = (),
    *,
    seconds: float,
) -> T | None:
    """The same for who can do without; None: no answer, whatever the reason."""
    from shardkv.protocol.admin import BadAdmin

    try:
        return await answer_of(transport, to, method, kind, question, seconds=seconds)
    except (RpcError, BadAdmin) as error:
        log.debug("%s did not respond to %s: %s", to, method, error)
        return None


async def fetch_newest_view(transport: Transport, nodes: Sequence[Address]) -> View | None:
    """The newest view that any of these nodes knows; None if none answers with one."""
    found = await views_of(transport, nodes)
    return max(found, key=lambda view: (view.config.number, view.directory.version), default=None)


async def views_of(transport: Transport, nodes: Sequence[Address]) -> list[View]:
    """What each of these nodes knows, of those that answer and have heard of any."""

    async def ask(node: Address) -> View | None:
        try:
            return decode_last(await transport.call(node, VIEW, b"", timeout=CALL_SECONDS))
        except (RpcError, BadFrame):
            return None  # another one may

    answers = await asyncio.gather(*[ask(node) for node in nodes])
    return [view for view in answers if view is not None]


async def pages_of(
    transport: Transport, nodes: Sequence[Address], number: ConfigNumber
) -> list[Page]:
    """What each of these nodes knows of one configuration, of those that answer."""

    async def ask(node: Address) -> Page | None:
        question = encode_page_request(number)
        try:
            return decode_page(await transport.call(node, PAGE, question, timeout=CALL_SECONDS))
        except (RpcError, BadFrame):
            return None

    answers = await asyncio.gather(*[ask(node) for node in nodes])
    return [page for page in answers if page is not None]
