"""Monitoring endpoints: `/status`, the health probes, `/cluster`, `/events` and `/metrics`."""

import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from shardkv.access.rules import AccessRule, is_allowed
from shardkv.diagnosis.health import ERROR, PENDING, WARNING, Finding, texts
from shardkv.http.cluster_events import ClusterMonitor
from shardkv.http.limits import STREAMS_MAX
from shardkv.http.load_history import LoadHistory
from shardkv.http.metrics import MEDIA_TYPE
from shardkv.http.node_view import RunningNode, findings_of
from shardkv.http.problems import BadRequest, overloaded
from shardkv.http.replies import EVENT_STREAM, Reply, StreamingReply, json_reply, text_reply
from shardkv.http.requests import RequestContext, header, parse_query
from shardkv.protocol.admin import NodeStatus, ReplicaStatus


def health_document(status: NodeStatus, findings: Sequence[Finding]) -> dict[str, Any]:
    """Return the body of `/health` and `/readyz`. Warnings do not affect readiness."""
    reasons = texts(findings, ERROR, PENDING)
    return {
        "status": "unhealthy" if reasons else "healthy",
        "node": status.node,
        "reasons": reasons,
        "warnings": texts(findings, WARNING),
    }


def status_document(status: NodeStatus, findings: Sequence[Finding]) -> dict[str, Any]:
    """Return the body of `/status`: the node's local view of itself and its replicas."""
    return {
        "node": status.node,
        "cluster": status.cluster.hex(),
        "version": status.version,
        "state": status.state,
        "ready": not texts(findings, ERROR, PENDING),
        "pid": status.pid,
        "uptime_seconds": status.uptime_ms // 1000,
        "addresses": {"client": status.client, "peer": status.peer, "http": status.http},
        "config": status.config_number,
        "shards": status.nshards,
        "nodes": dict(status.known),
        "groups": [replica_document(replica) for replica in status.replicas],
    }


def replica_document(replica: ReplicaStatus) -> dict[str, Any]:
    """Return the status of one replica as a JSON object."""
    return {
        "gid": replica.gid,
        "role": "stopped" if replica.stopped else replica.role,
        "leader": replica.leader or None,
        "term": replica.term,
        "commit": replica.commit,
        "applied": replica.applied,
        "last": replica.last,
        "lag": max(0, replica.commit - replica.applied),
        "log_bytes": replica.log_bytes,
        "voters": [member.node for member in replica.voters],
        "outgoing": [member.node for member in replica.outgoing],
        "learners": [member.node for member in replica.learners],
        "lost": [member.node for member in replica.lost],
        "config": replica.config_number,
        "shards": [
            {"shard": s.shard, "phase": s.phase, "other": s.peer or None, "progress": s.progress}
            for s in replica.shards
        ],
    }


_NUMBER: Final = re.compile(rb"0|[1-9][0-9]{0,14}")


Warnings = Callable[[bool], tuple[str, ...]]


def no_warnings(_: bool) -> tuple[str, ...]:
    return ()


class StatusHandlers:
    """Handlers for the monitoring endpoints.

    Args:
        running: Returns the running node, or None while the node is starting.
        monitor: Returns the cluster monitor, or raises `Problem` while the node is starting.
        history: Returns the load history, or raises `Problem` while the node is starting.
        metrics: Renders the body of `/metrics`.
        warnings: Returns the warnings that `/health` shows in addition to those of `RunningNode`.
            Its argument says whether they may mention keys.
    """

    def __init__(
        self,
        status: Callable[[], NodeStatus],
        running: Callable[[], RunningNode | None],
        monitor: Callable[[], ClusterMonitor],
        history: Callable[[], LoadHistory],
        metrics: Callable[[], Awaitable[bytes]],
        warnings: Warnings = no_warnings,
    ) -> None:
        self._status = status
        self._running = running
        self._monitor = monitor
        self._history = history
        self._metrics = metrics
        self._warnings = warnings

    async def status(self, request: RequestContext) -> Reply:
        parse_query(request.query)
        status = self._status()
        return json_reply(status_document(status, findings_of(status, self._running())))

    async def health(self, request: RequestContext) -> Reply:
        parse_query(request.query)
        node, status = self._running(), self._status()
        is_operator = request.principal.user.is_operator
        warnings = self._warnings(is_operator)
        if node is not None:
            warnings += node.warnings()
        findings = findings_of(status, node, warnings, show_details=is_operator)
        document = health_document(status, findings)
        code = 503 if document["reasons"] else 200
        # An unauthenticated probe gets no details.
        if not is_allowed(AccessRule.USER, request.principal.user):
            document |= {"reasons": [], "warnings": []}
        return json_reply(document, code)

    async def alive(self, request: RequestContext) -> Reply:
        parse_query(request.query)
        return text_reply(b"alive\n")

    async def metrics(self, request: RequestContext) -> Reply:
        parse_query(request.query)
        return Reply(200, await self._metrics(), ((b"content-type", MEDIA_TYPE.encode()),))

    async def cluster(self, request: RequestContext) -> Reply:
        parse_query(request.query)
        return json_reply(await self._monitor().document())

    async def events(self, request: RequestContext) -> StreamingReply:
        parse_query(request.query)
        raw = header(request.headers, b"last-event-id") or b"0"
        if not _NUMBER.fullmatch(raw):
            raise BadRequest("Last-Event-ID must be an event number")
        monitor = self._monitor()
        if monitor.watchers >= STREAMS_MAX:
            raise overloaded(STREAMS_MAX, "event streams")
        return StreamingReply(EVENT_STREAM, monitor.stream(int(raw)), lambda: None)

    async def history(self, request: RequestContext) -> Reply:
        parse_query(request.query)
        return json_reply(await self._history().document())
