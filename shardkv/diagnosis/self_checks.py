"""Fetch the nodes' self-checks, which include their restart rehearsals."""

import asyncio
from typing import Final

from labrpc.errors import RpcError
from labrpc.transport import Transport
from shardkv.diagnosis.ask_nodes import CALL_SECONDS, call_node, is_unsupported, try_call
from shardkv.protocol.admin import Empty, Statuses
from shardkv.protocol.self_check import (
    SELF_CHECK,
    SELF_CHECK_DETAILS,
    SelfCheck,
    SelfCheckRequest,
)

AGE_SECONDS: Final = 10.0
"""How long a successful rehearsal counts as current."""
WAIT_SECONDS: Final = 6.0
"""Enough for a node to time out twice on a port that drops its packets."""


async def fetch_self_checks(
    transport: Transport, seen: Statuses, age: float
) -> dict[str, SelfCheck]:
    """Return a report for each running node that supports it, with details for an operator.

    Args:
        age: How many seconds ago a rehearsal may have begun. Nodes repeat an older one.
    """
    running = _running(seen)
    request = SelfCheckRequest(tuple(running), int(1000 * age), int(1000 * WAIT_SECONDS))

    async def fetch(to: str) -> SelfCheck | None:
        seconds = WAIT_SECONDS + CALL_SECONDS
        try:
            check = await call_node(transport, to, SELF_CHECK, SelfCheck, request, seconds=seconds)
        except RpcError as error:
            return None if is_unsupported(error) else SelfCheck(is_current=0)
        if not check.has_details:
            return check
        full = await try_call(
            transport, to, SELF_CHECK_DETAILS, SelfCheck, Empty(), seconds=CALL_SECONDS
        )
        return check if full is None else full._replace(is_current=check.is_current)

    checks = await asyncio.gather(*map(fetch, running.values()))
    return {node: one for node, one in zip(running, checks, strict=True) if one is not None}


async def peek_self_checks(
    transport: Transport, seen: Statuses, seconds: float
) -> dict[str, SelfCheck]:
    """Return the latest reports without details, and start the rehearsals that are due.

    This is for callers that poll, and so get the new results with their next call.
    """
    running = _running(seen)
    request = SelfCheckRequest(tuple(running), int(1000 * AGE_SECONDS), 0)
    checks = await asyncio.gather(
        *(
            try_call(transport, to, SELF_CHECK, SelfCheck, request, seconds=seconds)
            for to in running.values()
        )
    )
    replies = zip(running, checks, strict=True)
    return {node: one._replace(is_current=1) for node, one in replies if one is not None}


def _running(seen: Statuses) -> dict[str, str]:
    """Return the client address of each running node."""
    return {one.node: one.client for one in seen.values() if one and one.state == "running"}
