"""The monitoring and healing RPCs that 0.9.0 still calls, each a part of a current reply.

0.9.0 continues without the RPCs that are missing here. Its `status` then has no balance line, and
its nodes share neither their load history, changes in node health nor a node's downtime with
upgraded nodes.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, NamedTuple

from labrpc.errors import Refused
from labrpc.transport import Transport
from raft.core.membership import members
from raft.host.host import Host
from raft.types import GroupId
from shardkv.protocol.admin import Empty, rpc_handler
from shardkv.protocol.heartbeats import HEARTBEAT, Heartbeat
from shardkv.protocol.monitoring import (
    DETAILS,
    REPORT,
    DetailsRequest,
    NodeDetails,
    NodeReport,
    ReportRequest,
)
from shardkv.util.text import with_verb

_REPORT_PARTS: Final[Mapping[str, tuple[ReportRequest, Callable[[NodeReport], Any]]]] = {
    "admin.load": (ReportRequest(), lambda report: report.load),
    "admin.disk": (ReportRequest(), lambda report: report.space),
    "admin.storage": (ReportRequest(storage=1), lambda report: report.storage),
    "admin.events": (ReportRequest(events=1), lambda report: (report.events or (),)),
}
_DETAILS_PARTS: Final[Mapping[str, tuple[DetailsRequest, Callable[[NodeDetails], Any]]]] = {
    "admin.homes": (DetailsRequest(), lambda details: (details.locations,)),
    "admin.self_check_details": (DetailsRequest(), lambda details: details.self_check),
    "admin.locks": (DetailsRequest(locks=1), lambda details: details.locks),
}
ALIASES: Final[Mapping[str, str]] = {
    **dict.fromkeys(_REPORT_PARTS, REPORT),
    **dict.fromkeys(_DETAILS_PARTS, DETAILS),
    **dict.fromkeys(("admin.beat2", "admin.standing"), HEARTBEAT),
}


def serve_reports(
    transport: Transport,
    add_statistics: Callable[[NodeReport, ReportRequest], Awaitable[NodeReport]],
    details: Callable[[DetailsRequest], Awaitable[NodeDetails]],
) -> None:
    """Register the RPCs of `status`, `top`, `lock` and the web UI."""

    def serve(fetch: Callable[[Any], Awaitable[Any]], method: str, parts: tuple[Any, Any]) -> None:
        async def handle(_: Empty) -> tuple[Any, ...]:
            request, select = parts
            part: tuple[Any, ...] | None = select(await fetch(request))
            if part is None:
                raise Refused("UNAVAILABLE", "the node is still measuring its databases")
            return part

        transport.serve(method, rpc_handler(Empty, handle))

    for method, of_report in _REPORT_PARTS.items():
        serve(lambda request: add_statistics(NodeReport(), request), method, of_report)
    for method, of_details in _DETAILS_PARTS.items():
        serve(details, method, of_details)


class _MembershipQuery(NamedTuple):
    gid: int
    uuid: bytes
    replica: int


def serve_healing(transport: Transport, host: Host, heartbeat: Callable[[], Heartbeat]) -> None:
    """Register the RPCs with which `ctl drain` chooses targets, and replicas learn of a removal."""

    async def beat2(_: Empty) -> tuple[Any, ...]:
        return heartbeat().pack().head

    async def standing(query: _MembershipQuery) -> tuple[str]:
        replica = host.replicas.get(GroupId(query.gid))
        if replica is None or replica.uuid != query.uuid:
            return ("unknown",)
        committed = replica.core.log.membership_at(replica.core.commit)
        is_removed = query.replica < committed.next_id and query.replica not in members(committed)
        return ("removed" if is_removed else "unknown",)

    transport.serve("admin.beat2", rpc_handler(Empty, beat2))
    transport.serve("admin.standing", rpc_handler(_MembershipQuery, standing))


def upgrade_warnings(reports: Mapping[str, NodeReport]) -> list[str]:
    """Return a warning for `status` if it lacks the statistics of some nodes."""
    nodes = [node for node, report in reports.items() if report.load is None]
    missing = "requests, locks, disk usage and the details of restart problems are not shown"
    return [f"{with_verb(nodes, 'is', 'are')} not upgraded yet, so {missing}"] if nodes else []
