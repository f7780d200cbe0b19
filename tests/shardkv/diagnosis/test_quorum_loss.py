"""Tests that the diagnosis of a leaderless group is accurate and suggests a remedy."""

from collections.abc import Mapping
from unittest.mock import AsyncMock

import pytest

from labrpc.errors import Refused, RpcError, Unreachable
from raft.errors import LOST_DATA, UNREADABLE_DATA
from shardkv.cli.explain import explain_missing_plan
from shardkv.diagnosis.quorum_loss import describe_no_response, describe_outages, find_outages
from shardkv.diagnosis.survey import Survey, build_survey
from shardkv.errors import Unavailable
from shardkv.node.auth.authenticator import Authenticator
from shardkv.protocol.admin import SUPERSEDED, MemberStatus, NodeStatus, ReplicaStatus, Statuses

UUID = b"u" * 16


def members(*nodes: str) -> tuple[MemberStatus, ...]:
    return tuple(MemberStatus(int(node[1:]), node, f"{node}:1") for node in nodes)


THREE = members("n1", "n2", "n3")


def replica(gid: int, node: str, **more: object) -> ReplicaStatus:
    status = ReplicaStatus(
        gid=gid, uuid=UUID, replica=int(node[1:]), role="follower", stopped="", term=7, leader="",
        commit=5, applied=5, last=5, log_bytes=0, voters=THREE, outgoing=(), learners=(),
        config_number=1, shards=(),
    )  # fmt: skip
    return status._replace(**more)  # type: ignore[arg-type]


def node(name: str, *replicas: ReplicaStatus, state: str = "running") -> NodeStatus:
    return NodeStatus(
        node=name, cluster=b"c", version="0", pid=1, boot=1, uptime_ms=0, client=f"{name}:0",
        peer="", http="", nshards=4, state=state, config_number=1, known=(), replicas=replicas,
    )  # fmt: skip


def said(seen: Statuses, groups: Mapping[int, tuple[str, ...]] | None = None) -> str:
    known = {0: (), 1: ()} if groups is None else groups
    commands = {name: f"shardkv node --data ./data/{name}" for name in ("n1", "n3")}
    return describe_outages(find_outages(seen, groups or {}), commands, known)


def both(name: str, **more: object) -> NodeStatus:
    """A node with a replica of the controller's group and one of group 1."""
    return node(name, replica(0, name, **more), replica(1, name, **more))


FIVE = members("n1", "n2", "n3", "n4", "n5")


@pytest.mark.parametrize(
    ("seen", "text"),
    [
        pytest.param(
            {"n1": None, "n2": both("n2"), "n3": None},
            "1 of 3 nodes is responding, but a quorum needs 2: start n1 or n3 (shardkv node "
            "--data ./data/n1)",
            id="one of three is up",
        ),
        pytest.param(
            {"n1": both("n1"), "n2": both("n2"), "n3": both("n3")},
            "3 of 3 nodes are responding, but there is no leader: either an election is in "
            "progress, or the nodes cannot reach "
            "each other at their peer addresses",
            id="all are up and cut off from each other",
        ),
        pytest.param(
            {
                "n1": node("n1", replica(0, "n1", role="leader"), replica(1, "n1", voters=FIVE)),
                "n2": node("n2", replica(0, "n2")),
                "n3": node("n3", replica(0, "n3")),
                "n4": None,
                "n5": None,
            },
            "group 1: 1 of 5 replicas is running, but a quorum needs 3: "
            "n2 and n3 are running with missing or rolled-back data; start n4 and n5",
            id="the controller has its majority, a group has none",
        ),
        pytest.param(
            {"n1": both("n1"), "n2": both("n2", stopped="cannot apply"), "n3": None},
            "1 of 3 replicas is running, but a quorum needs 2: start n3 (shardkv node --data "
            "./data/n3)",
            id="a replica that stopped counts as missing",
        ),
        pytest.param(
            {"n1": both("n1"), "n2": both("n2", stopped="broken"), "n3": both("n3", stopped="x")},
            "1 of 3 replicas is running, but a quorum needs 2: the replica on n2 and n3 is not "
            "running (see `shardkv status` for the reason)",
            id="all nodes answer, and no node needs to be started",
        ),
        pytest.param(
            {"n1": None, "n2": both("n2", leader="n1"), "n3": both("n3", leader="n1")},
            "other replicas report n1 as the leader, but it is not responding to this client",
            id="the leader lives, and is full or cut off from whoever asks",
        ),
        pytest.param(
            {"n2": both("n2")},
            "a quorum needs 2 of n1, n2 and n3 to be running and connected; this client has no "
            "address for n1 or n3",
            id="nobody knows where the others are, so they are not said to be silent",
        ),
        pytest.param(
            {"n1": None, "n2": both("n2"), "n3": node("n3", state="starting")},
            "1 of 3 replicas is running, but a quorum needs 2: n3 is starting",
            id="one is on its way: nothing to do but wait",
        ),
        pytest.param(
            {
                "n1": both("n1", voters=members("n1", "n4", "n5"), outgoing=THREE),
                "n2": both("n2", voters=members("n1", "n4", "n5"), outgoing=THREE),
                "n3": both("n3", voters=members("n1", "n4", "n5"), outgoing=THREE),
                "n4": None,
                "n5": None,
            },
            "1 of 3 nodes is responding, but a quorum needs 2: start n4 or n5",
            id="a change of voters needs both majorities",
        ),
        pytest.param(
            {
                "n1": both("n1", role="leader"),
                "n2": node("n2", replica(1, "n2", stopped=SUPERSEDED)),
            },
            "",
            id="who leads is there",
        ),
    ],
)
def test_diagnosis_names_missing_nodes_and_remedy(seen: Statuses, text: str) -> None:
    assert said(seen) == text


def test_fully_down_group_is_diagnosed_from_configuration() -> None:
    seen: Statuses = {"n1": node("n1", replica(0, "n1", role="leader")), "n4": None, "n5": None}

    assert said(seen, {0: (), 2: ("n4", "n5")}) == (
        "group 2: none of the 2 nodes is responding, but a quorum needs 2: start n4 and n5"
    )


def test_groups_with_same_problem_share_one_diagnosis() -> None:
    seen: Statuses = {
        "n1": None,
        "n2": both("n2"),
        "n3": None,
        "n4": node("n4", replica(2, "n4", role="leader")),
    }

    assert said(seen, {0: (), 1: (), 2: ("n4",)}) == (
        "the controller's group and group 1: 1 of 3 nodes is responding, but a quorum needs 2: "
        "start n1 or n3 "
        "(shardkv node --data ./data/n1)"
    )


def test_diagnosis_suggests_starting_all_nodes_if_none_responds() -> None:
    assert describe_no_response(3, "shardkv up --data ./data") == (
        "none of the 3 nodes is responding: start them (shardkv up --data ./data)"
    )


def test_overloaded_leader_is_not_reported_as_missing() -> None:
    """If the leader rejects the request, `ctl plan` must not claim that the controller has no
    leader."""
    full = Refused("RESOURCE_EXHAUSTED", "1024 clients are connected")
    seen: Statuses = {"n1": None, "n2": both("n2", leader="n1"), "n3": both("n3", leader="n1")}

    explanation = explain_missing_plan(Survey(seen, {"n1": full}, None, ()))
    alone = explain_missing_plan(Survey({"n1": None, "n2": both("n2"), "n3": None}, {}, None, ()))

    assert explanation == (
        "n1 is the controller leader but did not report its plan "
        "(RESOURCE_EXHAUSTED: 1024 clients are connected)"
    )
    assert alone.startswith("the controller has no leader, so self-healing is paused")
    assert alone.endswith("1 of 3 nodes is responding, but a quorum needs 2: start n1 or n3")


def test_lone_node_identifies_missing_peers_by_host() -> None:
    """The node has no configuration yet, and knows the others only by their peer addresses."""
    voters = tuple(MemberStatus(at, f"n{at}", f"kv-{at}:7401") for at in (1, 2, 3))
    n2 = both("n2", voters=voters)._replace(client="kv-2:7400")
    gone = Unreachable("Connection refused")

    found = build_survey({"kv-1:7400": gone, "kv-2:7400": n2, "kv-3:7400": gone}, {}, None, ())

    assert found.seen == {"n1": None, "n2": n2, "n3": None}
    assert (
        found.outage_reason() == "1 of 3 nodes is responding, but a quorum needs 2: start n1 or n3"
    )


def error_of_a_node_without_users() -> Unreachable:
    with pytest.raises(Unavailable) as caught:
        Authenticator(None, AsyncMock()).authenticate_locally(None)
    return Unreachable(f"n3:0 cannot be reached: UNAVAILABLE: {caught.value}")


def advice_for(**others: NodeStatus | RpcError) -> str:
    """Return the diagnosis if n1 is intact, n2 is empty, and the others respond like this."""
    answers = {"n1": both("n1"), "n2": node("n2"), **others}
    return build_survey(answers, {name: name for name in answers}, None, ()).outage_reason()


@pytest.mark.parametrize(
    "third", [node("n3"), both("n3", stopped=LOST_DATA), error_of_a_node_without_users()]
)
def test_majority_that_lost_its_data_leads_to_a_recovery(third: NodeStatus | RpcError) -> None:
    assert advice_for(n3=third).split("`")[1::2] == [
        "shardkv ctl recover plan 0",
        "shardkv ctl recover apply 0 --cluster 63 --nodes n1,n2,n3",
        "shardkv ctl recover plan 1",
        "shardkv ctl recover apply 1 --cluster 63 --nodes n1,n2,n3",
    ]


@pytest.mark.parametrize(
    "third",
    [Unreachable("down"), Refused("PERMISSION_DENIED", "no"), node("n3", state="starting")],
)
def test_no_recovery_is_advised_while_a_quorum_may_have_its_data(
    third: NodeStatus | RpcError,
) -> None:
    advice = advice_for(n3=third)
    assert "recover" not in advice
    assert ("start n3" in advice) is isinstance(third, Unreachable)


def test_recovery_is_only_planned_while_a_node_that_may_hold_the_group_is_down() -> None:
    advice = advice_for(n3=node("n3"), n4=Unreachable("down"))
    assert "bring back n4" in advice and "recover apply" not in advice


def test_rescue_is_advised_from_the_longest_log_and_only_without_an_intact_replica() -> None:
    seen: dict[str, NodeStatus | None] = {
        name: node(name, replica(1, name, stopped=UNREADABLE_DATA, last=last))
        for name, last in (("n1", 5), ("n2", 9), ("n3", 7))
    }

    assert "stop n2 and run `shardkv rescue" in said(seen)
    assert "rescue" not in said(seen | {"n3": None})
    assert "ctl recover apply 1" in said(seen | {"n3": node("n3", replica(1, "n3"))})
