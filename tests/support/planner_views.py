"""Builders for the cluster views from which the healing planner decides."""

from typing import Any

from shardkv.cluster.healing.cluster_view import ClusterView, GroupView, HealPolicy, NodeView
from shardkv.protocol.admin import MemberStatus

POLICY = HealPolicy(grace_seconds=60.0)
GONE = 60.0
"""A silence as long as the grace period."""


def node(name: str, silent: float = 0.0, *replicas: tuple[int, int], **more: Any) -> NodeView:
    return NodeView(name, silent, replicas, **more)


def member(replica: int, name: str) -> MemberStatus:
    return MemberStatus(replica, name, f"{name}:1")


def group(gid: int = 1, leader: str = "n1", nodes: str = "n1 n2 n3", **more: Any) -> GroupView:
    """Build a group with replica 1 on the first node, and so on. All replicas are caught up."""
    names = nodes.split()
    view = GroupView(
        gid,
        leader,
        b"u" * 16,
        led_seconds=100.0,
        voters=tuple(member(at + 1, name) for at, name in enumerate(names)),
        next_id=len(names) + 1,
        lags=tuple((name, 0) for name in names if name != leader),
        in_contact=tuple(name for name in names if name != leader),
    )
    return view._replace(**more)


def cluster(*values: NodeView | GroupView, uneven: float = 100.0) -> ClusterView:
    return ClusterView(
        nodes=tuple(value for value in values if isinstance(value, NodeView)),
        groups=tuple(value for value in values if isinstance(value, GroupView)),
        uneven_seconds=uneven,
    )


WITHOUT_N3 = group(in_contact=("n2",), lags=(("n2", 0), ("n3", 50)))
WIPED = WITHOUT_N3._replace(wiped=(3,), wiped_seconds=5.0)
"""n3 responds, but has lost its replica."""
LEARNS = WITHOUT_N3._replace(
    learners=(member(4, "n4"),), promote=(4,), leaving=(3,), next_id=5, own_learners=(4,)
)
"""The healer is replacing n3 with n4."""


def busy(name: str, share: float, **more: Any) -> NodeView:
    return node(name)._replace(busy=share, **more)


def at_work(*shares: float, **more: Any) -> list[GroupView]:
    """Return groups on all three nodes that n1 leads, each using the given share of its time."""
    return [group(at + 1, work=share, **more) for at, share in enumerate(shares)]
