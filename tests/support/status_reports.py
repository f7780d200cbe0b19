"""Builders for the node and replica reports in a cluster's status."""

from typing import Any

from shardkv.protocol.admin import MemberStatus, NodeStatus, ReplicaStatus


def replica(gid: int, role: str, **more: Any) -> ReplicaStatus:
    members = tuple(MemberStatus(n, f"n{n}", f"n{n}:1") for n in (1, 2, 3))
    facts: dict[str, Any] = {
        "gid": gid,
        "uuid": bytes(16),
        "replica": 1,
        "role": role,
        "stopped": "",
        "term": 4,
        "leader": "n1",
        "commit": 100,
        "applied": 100,
        "last": 100,
        "log_bytes": 7,
        "voters": members,
        "outgoing": (),
        "learners": (),
        "config_number": 2,
        "shards": (),
    }
    return ReplicaStatus(**facts | more)


def node(name: str, *replicas: ReplicaStatus, **more: Any) -> NodeStatus:
    facts: dict[str, Any] = {
        "node": name,
        "cluster": bytes(16),
        "version": "1",
        "pid": 1,
        "boot": 5,
        "uptime_ms": 9000,
        "client": f"{name}:1",
        "peer": f"{name}:2",
        "http": "",
        "nshards": 2,
        "state": "running",
        "config_number": 2,
        "known": (),
        "replicas": replicas,
    }
    return NodeStatus(**facts | more)
