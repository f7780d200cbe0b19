"""Fetch the reports that only the controller's leader can provide."""

from typing import TypeVar

from labrpc.transport import Transport
from shardctrler.types import CONTROLLER
from shardkv.diagnosis.ask_nodes import try_call
from shardkv.protocol.admin import BalanceReport, HealthReport, Statuses, leader_of
from shardkv.protocol.monitoring import Activity

Report = TypeVar("Report", Activity, BalanceReport, HealthReport)


async def fetch_report(
    transport: Transport, seen: Statuses, method: str, kind: type[Report], seconds: float
) -> Report | None:
    """Return None if the controller has no leader, or that node does not respond as the leader."""
    found = leader_of(CONTROLLER, seen)
    status = seen[found[0]] if found is not None else None
    if status is None:
        return None
    report = await try_call(transport, status.client, method, kind, seconds=seconds)
    return report if report is not None and report.leads else None
