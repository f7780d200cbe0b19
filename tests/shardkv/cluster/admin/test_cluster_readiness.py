"""Tests that `up` reports readiness only when every node can serve the next request."""

from collections.abc import Callable

import pytest

from raft.types import GroupId, GroupUuid, NodeId
from shardctrler.types import (
    ConfigNumber,
    Directory,
    GroupInfo,
    GroupMember,
    NodeAddresses,
    ShardConfig,
    View,
)
from shardkv.cluster.admin.configuration import unready_reasons
from shardkv.protocol.admin import MemberStatus, NodeStatus, ReplicaStatus

OURS = ("n1", "n2")
NODES = (*OURS, "n3")  # n3 was not started by this `up`
UUID = GroupUuid(b"u" * 16)
MEMBERS = tuple(GroupMember(NodeId(node), f"{node}:1") for node in NODES)
VOTERS = tuple(MemberStatus(id, node, f"{node}:2") for id, node in enumerate(NODES, 1))
VIEW = View(
    ShardConfig(ConfigNumber(2), (GroupId(1),), {GroupId(1): GroupInfo(UUID, MEMBERS)}),
    Directory(1, nodes={NodeId(node): NodeAddresses(f"{node}:1", "", "") for node in NODES}),
)

Change = Callable[[NodeStatus], NodeStatus]


def replica(gid: int, node: str) -> ReplicaStatus:
    """Return a replica of a group with three voters, led by n3."""
    return ReplicaStatus(
        gid=gid, uuid=UUID, replica=NODES.index(node) + 1,
        role="leader" if node == "n3" else "follower", stopped="", term=4, leader="n3", commit=9,
        applied=9, last=9, log_bytes=0, voters=VOTERS, outgoing=(), learners=(),
        config_number=2 if gid else 0, shards=(),
    )  # fmt: skip


def node(name: str) -> NodeStatus:
    return NodeStatus(
        node=name, cluster=b"c", version="0", pid=1, boot=1, uptime_ms=0, client=f"{name}:1",
        peer=f"{name}:2", http="", nshards=1, state="running", config_number=2,
        known=tuple((other, f"{other}:1") for other in NODES),
        replicas=(replica(0, name), replica(1, name)),
    )  # fmt: skip


def with_replica(gid: int, **changed: object) -> Change:
    """Return a function that changes the fields of one of a node's replicas."""

    def change(status: NodeStatus) -> NodeStatus:
        return status._replace(
            replicas=tuple(
                held._replace(**changed) if held.gid == gid else held  # type: ignore[arg-type]
                for held in status.replicas
            )
        )

    return change


def test_cluster_is_ready_when_nodes_have_the_current_view() -> None:
    assert unready_reasons(VIEW, {name: node(name) for name in NODES}, OURS) == []


@pytest.mark.parametrize(
    ("name", "change", "missing"),
    [
        pytest.param(
            "n1",
            lambda status: status._replace(config_number=0, known=()),
            "n1 has not received configuration 2 yet",
            id="it has heard nothing since it was started",
        ),
        pytest.param(
            "n2",
            lambda status: status._replace(config_number=1),
            "n2 has not received configuration 2 yet",
            id="it knows an older configuration",
        ),
        pytest.param(
            "n2",
            lambda status: status._replace(known=status.known[:2]),
            "n2 has not received configuration 2 yet",
            id="it does not know of the third node, where its groups are led",
        ),
        pytest.param(
            "n1",
            with_replica(1, leader=""),
            "the replica of group 1 on n1 has not heard from its leader yet",
            id="who says that it leads may have been deposed, and not know it",
        ),
        pytest.param(
            "n2",
            with_replica(0, leader="n1"),
            "the replica of group 0 on n2 has not heard from its leader yet",
            id="a replica follows another leader",
        ),
        pytest.param(
            "n1",
            with_replica(1, stopped="broken"),
            "the replica of group 1 on n1 is not running",
            id="a replica has stopped",
        ),
        pytest.param(
            "n3", with_replica(1, role="follower"), "group 1 has no leader", id="nobody leads"
        ),
        pytest.param(
            "n3",
            with_replica(1, config_number=0),
            "group 1 has not applied a configuration yet",
            id="a group that serves nothing yet",
        ),
        pytest.param(
            "n3",
            with_replica(0, learners=(MemberStatus(4, "n4", "n4:2"),)),
            "group 0 is changing its membership",
            id="a learner",
        ),
    ],
)
def test_readiness_check_reports_what_is_missing(name: str, change: Change, missing: str) -> None:
    seen = {other: node(other) for other in NODES}

    assert unready_reasons(VIEW, seen | {name: change(seen[name])}, OURS) == [missing]


def test_a_node_that_is_not_registered_is_named() -> None:
    view = VIEW._replace(
        directory=Directory(1, nodes={NodeId("n1"): VIEW.directory.nodes[NodeId("n1")]})
    )

    assert unready_reasons(view, {name: node(name) for name in NODES}, OURS) == [
        "n2 is not registered"
    ]


def test_readiness_ignores_nodes_not_started_by_up() -> None:
    seen = {other: node(other) for other in NODES}
    stranger = seen["n3"]._replace(config_number=0, known=())

    assert unready_reasons(VIEW, seen | {"n3": stranger}, OURS) == []
