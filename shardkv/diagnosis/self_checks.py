"""Fetch the nodes' self-checks, which include their restart rehearsals."""

import asyncio
from collections.abc import Collection
from typing import Final

from labrpc.errors import RpcError
from labrpc.transport import Transport
from shardkv.diagnosis.ask_nodes import CALL_SECONDS, call_node, is_unsupported, try_call
from shardkv.diagnosis.survey import call_all
from shardkv.protocol.admin import STATUS, Empty, NodeStatus, Statuses
from shardkv.protocol.self_check import (
    SELF_CHECK,
    SELF_CHECK_DETAILS,
    FailedConnection,
    SelfCheck,
    SelfCheckRequest,
)

AGE_SECONDS: Final = 10.0
"""How long a successful rehearsal counts as current."""
WAIT_SECONDS: Final = 8.0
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
    reports = {node: one for node, one in zip(running, checks, strict=True) if one is not None}
    targets = {failure.node for one in reports.values() for failure in _failures(one)}
    unchanged = await _still_running(transport, seen, targets)
    return {node: _confirm_failures(one, running, unchanged) for node, one in reports.items()}


def _failures(check: SelfCheck) -> tuple[FailedConnection, ...]:
    if not check.is_current:  # An unreachable node may have been down before the survey.
        return check.rehearsal.failed_connections
    return (*check.rehearsal.failed_connections, *check.rehearsal.unreachable)


async def _still_running(transport: Transport, seen: Statuses, nodes: Collection[str]) -> set[str]:
    """Return those of the nodes that have neither stopped nor restarted since the survey."""
    before = {one.client: one for one in seen.values() if one and one.node in nodes}
    replies = await call_all(transport, list(before), STATUS, NodeStatus)
    return {
        reply.node
        for at, reply in replies.items()
        if isinstance(reply, NodeStatus)
        and reply.state == "running"
        and reply.boot == before[at].boot
    }


def _confirm_failures(
    check: SelfCheck, requested: Collection[str], unchanged: Collection[str]
) -> SelfCheck:
    """Keep the failed connections to nodes that ran throughout the rehearsal.

    A rolling restart causes the others. They prove nothing, so the report is then not current.
    """
    failures = [one for one in _failures(check) if one.node in requested]
    confirmed = tuple(one for one in failures if one.node in unchanged)
    if len(confirmed) < len(failures):
        check = check._replace(is_current=0)
    rehearsal = check.rehearsal._replace(failed_connections=confirmed, unreachable=())
    return check._replace(rehearsal=rehearsal)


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
