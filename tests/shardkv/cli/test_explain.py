"""Tests for explaining the location, health and problems of a key, shard, group or node."""

import os

import pytest

from raft.types import GroupId, GroupUuid
from shardctrler.types import ConfigNumber, GroupInfo, ShardConfig
from shardkv.cli.explain import Explainer, Explanation, Target, parse_target
from shardkv.cli.failures import Failure
from shardkv.common.routing import SlotRouting
from shardkv.protocol.admin import (
    HealthReport,
    MemberStatus,
    NodeHealth,
    NodeStatus,
    PlanSummary,
    Remark,
    ReplicaStatus,
    ShardStatus,
    Statuses,
)
from shardkv.util.text import quoted

UUID = b"u" * 16


def member(replica: int, node: str) -> MemberStatus:
    return MemberStatus(replica, node, f"{node}:1")


VOTERS = (member(1, "n1"), member(2, "n2"), member(3, "n3"))


def replica(
    gid: int, id: int, *, leads: bool = False, applied: int = 500, **more: object
) -> ReplicaStatus:
    status = ReplicaStatus(
        gid=gid, uuid=UUID, replica=id, role="leader" if leads else "follower", stopped="", term=7,
        leader="n1", commit=500, applied=applied, last=500, log_bytes=0, voters=VOTERS,
        outgoing=(), learners=(), config_number=4, shards=(),
    )  # fmt: skip
    return status._replace(**more)  # type: ignore[arg-type]


def node(name: str, *replicas: ReplicaStatus) -> NodeStatus:
    return NodeStatus(
        node=name, cluster=b"c", version="0", pid=1, boot=1, uptime_ms=0, client=f"{name}:0",
        peer="", http="", nshards=4, state="running", config_number=4, known=(), replicas=replicas,
    )  # fmt: skip


CONFIG = ShardConfig(
    ConfigNumber(4),
    (GroupId(1), GroupId(1), GroupId(0), GroupId(2)),
    {GroupId(gid): GroupInfo(GroupUuid(UUID), ()) for gid in (1, 2)},
    (GroupId(1), GroupId(2), GroupId(1), GroupId(2)),
)
SHARDS = (ShardStatus(0, "serving", 0, ""), ShardStatus(1, "arriving", 2, "copying"))
SEEN: dict[str, NodeStatus | None] = {
    "n1": node("n1", replica(0, 1, leads=True), replica(1, 1, leads=True, shards=SHARDS)),
    "n2": node("n2", replica(0, 2), replica(1, 2)),
    "n3": node("n3", replica(0, 3), replica(1, 3)),
    "n4": node("n4"),
}


def report(*silent: str, ms: int = 40_000) -> HealthReport:
    nodes = tuple(
        NodeHealth(name, "dead" if name in silent else "alive", ms * (name in silent), 1, 1, 0, 0)
        for name in SEEN
    )
    return HealthReport(1, 1, 60_000, 100_000, nodes, "", (), ())


def explain(
    text: str, seen: Statuses = SEEN, health: HealthReport | None = None, config: bool = True
) -> Explanation:
    return Explainer(seen, CONFIG if config else None, health or report()).explain(
        parse_target(text)
    )


@pytest.mark.parametrize(
    ("text", "target"),
    [
        ("s12", Target("shard", "12")),
        ("g3", Target("group", "3")),
        ("3", Target("group", "3")),
        ("n2", Target("node", "n2")),
        ("s1a", Target("node", "s1a")),
        ("node:s1", Target("node", "s1")),
        ("key:s1", Target("key", "s1")),
    ],
)
def test_target_is_parsed(text: str, target: Target) -> None:
    assert parse_target(text) == target


@pytest.mark.parametrize(
    ("text", "seen", "state", "healthy", "expected"),
    [
        ("s0", SEEN, "serving", True, "group 1, led by n1, serves the shard"),
        (
            "s1",
            SEEN,
            "arriving",
            False,
            "the shard is migrating from group 2 (stage: copying); until the transfer completes, "
            "it is unavailable",
        ),
        ("s2", SEEN, "parked", False, "its data is parked on group 1; use `ctl move` to assign "
            "it to a group"),
        ("s3", SEEN, "unserved", False, "group 2 has no leader, so the shard is unavailable"),
        ("1", SEEN, "whole", True, "led by n1 in term 7; voters on n1, n2, n3"),
        ("g0", SEEN, "whole", True, "led by n1 in term 7; voters on n1, n2, n3"),
        (
            "1",
            SEEN | {"n3": None},
            "degraded",
            False,
            "n3 is dead: it has not responded to the controller leader for 40 s; after 60 s, its "
            "replicas will be re-created on other nodes",
        ),
        ("1", SEEN | {"n3": node("n3")}, "degraded", False, "n3 is not running its replica"),
        (
            "1",
            SEEN | {"n3": node("n3", replica(1, 3, stopped="AssertionError"))},
            "degraded",
            False,
            "the replica on n3 stopped: AssertionError",
        ),
        (
            "1",
            SEEN | {"n3": node("n3", replica(1, 3, applied=300))},
            "degraded",
            False,
            "n3 is 200 entries behind the leader",
        ),
        (
            "1",
            SEEN | {"n1": node("n1", replica(1, 1, leads=True, learners=(member(4, "n4"),),
                                             promote=(4,)))},
            "degraded",
            False,
            "n4 is catching up and will then be promoted to voter",
        ),
        (
            "1",
            SEEN | {"n1": None},
            "leaderless",
            False,
            "the group has no leader; a majority of its voters must be up and able to reach "
            "each other",
        ),
        ("n1", SEEN, "alive", True, "leads groups 0, 1"),
        ("n4", SEEN, "alive", True, "member of groups none"),
        (
            "n3",
            SEEN | {"n3": None},
            "dead",
            False,
            "n3 is dead: it has not responded to the controller leader for 40 s; after 60 s, its "
            "replicas will be re-created on other nodes",
        ),
        (
            "n4",
            SEEN | {"n4": node("n4", replica(1, 9))},
            "alive",
            False,
            "the node still has a replica that was removed from group 1",
        ),
    ],
)  # fmt: skip
def test_explanation_reports_state_and_health(
    text: str, seen: Statuses, state: str, healthy: bool, expected: str
) -> None:
    silent = [name for name, status in seen.items() if status is None]

    found = explain(text, seen, report(*silent))

    assert (found.state, found.healthy) == (state, healthy)
    assert expected in found.lines


@pytest.mark.parametrize("key", ["greeting", "{user:7}name", "s1", "ключ", "a\udcff"])
def test_a_key_is_explained_by_its_shard(key: str) -> None:
    shard = SlotRouting(4)(os.fsencode(key))

    found = explain(f"key:{key}")
    without = explain(f"key:{key}", config=False)

    assert found.target == without.target == Target("shard", str(shard))
    assert found.state == explain(f"s{shard}").state
    assert found.lines[0] == f"the key {quoted(os.fsencode(key))} belongs to this shard"
    assert found.lines[1:] == explain(f"s{shard}").lines


def test_node_membership_includes_leaderless_groups() -> None:
    """With two of three nodes dead, no group has a leader, but the nodes are still members."""
    alone = dict.fromkeys(SEEN) | {"n1": node("n1", replica(0, 1), replica(1, 1))}

    for name in ("n1", "n2", "n3"):
        assert "member of groups 0, 1" in explain(name, alone, config=False).lines
    assert "member of groups none" in explain("n4", alone, config=False).lines


def test_key_cannot_be_explained_if_no_node_responds() -> None:
    with pytest.raises(Failure, match="cannot determine the number of shards"):
        explain("key:greeting", dict.fromkeys(SEEN), config=False)


def test_next_healing_step_is_shown_only_for_affected_targets() -> None:
    step = Remark("re-create a replica", (1,), ("n3", "n4"))
    health = report("n3")._replace(summary=PlanSummary(step=step))

    for text in ("1", "n3", "n4"):
        assert f"next: {step.text}" in explain(text, health=health).lines
    for text in ("0", "n2"):
        assert not any(step.text in line for line in explain(text, health=health).lines)


def test_a_problem_is_listed_under_its_subjects_whatever_its_text_names() -> None:
    problem = Remark("the controller's group on n1 is stuck", (1,), ("n2",))
    health = report()._replace(why=(problem.text,), summary=PlanSummary(problems=(problem,)))

    for text in ("1", "s0", "n2"):
        found = explain(text, health=health)
        assert problem.text in found.lines and not found.healthy
    for text in ("0", "n1"):
        assert explain(text, health=health).healthy


def test_explanation_without_a_controller_states_what_is_unknown() -> None:
    shard = Explainer(SEEN, None, None).explain(parse_target("s0"))
    node_ = Explainer(SEEN, None, None).explain(parse_target("n2"))

    assert shard.state == node_.state == "unknown"
    assert shard.lines == (
        "the controller is not responding, so the shard's owner is unknown",
        "the shard's phase on group 1 is serving",
    )
    assert "the node's health is unknown because the controller has no leader" in node_.lines
    silent = Explainer(SEEN, None, None, gids=(1, 5)).explain(parse_target("5"))
    assert silent.state == "leaderless", "a node still knows that the group exists"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("s4", "shard 4 does not exist; valid shards are 0 to 3"),
        ("7", "group 7 does not exist; known groups: 0, 1, 2"),
        ("key:", "the key must not be empty; use key:NAME"),
        ("n9", "unknown node 'n9'; known nodes: n1, n2, n3, n4. To explain a key, use key:NAME"),
    ],
)
def test_unknown_target_is_an_error(text: str, expected: str) -> None:
    with pytest.raises(Failure) as caught:
        explain(text)

    assert str(caught.value) == expected
