"""Monitoring endpoints: `/status`, the health probes, `/cluster`, `/events` and `/metrics`."""

import re
from collections.abc import Sequence
from typing import Any, Final

from shardkv.access.rules import AccessRule, is_allowed
from shardkv.diagnosis.health import ERROR, PENDING, WARNING, Finding, texts
from shardkv.http.context import RequestContext, require_started
from shardkv.http.metrics import MEDIA_TYPE, render_metrics
from shardkv.http.node_view import findings_of
from shardkv.http.problems import BadRequest
from shardkv.http.replies import EVENT_STREAM, Reply, StreamingReply, json_reply, text_reply
from shardkv.http.requests import header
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


async def node_status(request: RequestContext) -> Reply:
    status = request.state.start_node.status()
    return json_reply(status_document(status, findings_of(status, request.state.node)))


async def health(request: RequestContext) -> Reply:
    node, status = request.state.node, request.state.start_node.status()
    is_operator = request.principal.user.is_operator
    warnings = request.state.warnings(is_operator)
    if node is not None:
        warnings += node.warnings()
    findings = findings_of(status, node, warnings, show_details=is_operator)
    document = health_document(status, findings)
    code = 503 if document["reasons"] else 200
    # An unauthenticated probe gets no details.
    if not is_allowed(AccessRule.USER, request.principal.user):
        document |= {"reasons": [], "warnings": []}
    return json_reply(document, code)


async def alive(request: RequestContext) -> Reply:
    return text_reply(b"alive\n")


async def metrics(request: RequestContext) -> Reply:
    state = request.state
    body = await render_metrics(state.start_node, state.node, state.http_stats())
    return Reply(200, body, ((b"content-type", MEDIA_TYPE.encode()),))


async def cluster(request: RequestContext) -> Reply:
    return json_reply(await require_started(request.state.monitor).document())


async def events(request: RequestContext) -> StreamingReply:
    raw = header(request.headers, b"last-event-id") or b"0"
    if not _NUMBER.fullmatch(raw):
        raise BadRequest("Last-Event-ID must be an event number")
    monitor = require_started(request.state.monitor)
    request.until_end().enter_context(request.state.event_streams)
    return StreamingReply(EVENT_STREAM, monitor.stream(int(raw)))


async def history(request: RequestContext) -> Reply:
    return json_reply(await require_started(request.state.history).document())
