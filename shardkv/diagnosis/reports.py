"""Fetch the reports of the nodes and of the controller's leader."""

from collections.abc import Mapping

from labrpc.errors import Refused, RpcError
from labrpc.transport import Transport
from shardctrler.types import CONTROLLER
from shardkv.diagnosis.ask_nodes import try_call
from shardkv.diagnosis.survey import STATUS_SECONDS, call_all
from shardkv.protocol.admin import HEALTH, HealthReport, Statuses, leader_of
from shardkv.protocol.monitoring import REPORT, NodeReport, ReportRequest


async def fetch_health_report(
    transport: Transport, seen: Statuses, seconds: float = STATUS_SECONDS
) -> HealthReport | None:
    """Return None if the controller has no leader, or that node does not respond as the leader."""
    found = leader_of(CONTROLLER, seen)
    status = seen[found[0]] if found is not None else None
    if status is None:
        return None
    report = await try_call(transport, status.client, HEALTH, HealthReport, seconds=seconds)
    return report if report is not None and report.leads else None


async def fetch_node_reports(
    transport: Transport,
    nodes: Mapping[str, str],
    parts: ReportRequest | tuple[()] = (),
    seconds: float = STATUS_SECONDS,
) -> tuple[dict[str, NodeReport], dict[str, RpcError]]:
    """Return the reports of the nodes, given with their addresses, and the errors of the others.

    A node that does not know one of the optional `parts` is asked again without them, because the
    evidence of its health must not be lost.
    """
    replies = await call_all(transport, [*nodes.values()], REPORT, NodeReport, seconds, parts)
    again = [
        at for at, r in replies.items() if isinstance(r, Refused) and r.code == "INVALID_ARGUMENT"
    ]
    replies |= await call_all(transport, again, REPORT, NodeReport, seconds)
    return (
        {node: one for node, at in nodes.items() if isinstance(one := replies[at], NodeReport)},
        {node: error for node, at in nodes.items() if isinstance(error := replies[at], RpcError)},
    )
