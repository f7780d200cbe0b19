"""Tests for each node's share, the progress of a migration and the healer's activity."""

import io
from datetime import UTC, datetime
from typing import Any

from rich.console import Console

from shardctrler.types import (
    Directory,
    GroupInfo,
    GroupMember,
    NodeAddresses,
    ShardConfig,
    View,
)
from shardkv.cli.status import StatusView
from shardkv.cluster.healing.cluster_view import ClusterView, GroupView
from shardkv.cluster.healing.planner import Plan
from shardkv.cluster.healing.step_types import AbortChange, MoveShards, describe
from shardkv.cluster.healing.summaries import plan_summary
from shardkv.diagnosis.health import Observation
from shardkv.diagnosis.migration_events import SHARD_SECONDS_MAX, STALLED_SECONDS, Migration
from shardkv.diagnosis.shares import Share, migration_json, node_shares
from shardkv.diagnosis.survey import Survey
from shardkv.protocol.admin import (
    BalanceReport,
    HealthReport,
    MemberStatus,
    NodeStatus,
    PlanSummary,
    ShardStatus,
)
from shardkv.protocol.monitoring import Moves, NodeDisk, NodeReport
from tests.support.status_reports import node, replica

MEMBERS = {1: ("n1", "n2", "n3"), 2: ("n2", "n3", "n4")}


def view_of(owners: tuple[int, ...]) -> Any:
    """Return configuration 2 of four nodes. Group 1 had all shards before."""
    groups: Any = {
        gid: GroupInfo(bytes(16), tuple(GroupMember(name, f"{name}:1") for name in names))
        for gid, names in MEMBERS.items()
    }
    nodes: Any = {f"n{n}": NodeAddresses(f"n{n}:1", "") for n in (1, 2, 3, 4)}
    return View(ShardConfig(2, owners, groups, (1,) * len(owners)), Directory(1, {}, nodes))


def leader(gid: int, phases: dict[int, str], bytes_left: int = 0) -> NodeStatus:
    name = {1: "n1", 2: "n4"}[gid]
    shards = tuple(ShardStatus(shard, phase, 0, "", bytes_left) for shard, phase in phases.items())
    voters = tuple(MemberStatus(at, one, "") for at, one in enumerate(MEMBERS[gid]))
    return node(name, replica(gid, "leader", shards=shards, voters=voters))


VIEW = view_of((1, 1, 2, 2))
HALFWAY = {
    "n1": leader(1, {0: "serving", 1: "serving", 3: "moving"}),
    "n4": leader(2, {2: "serving", 3: "arriving"}),
}
HALF_DONE = {"config": 2, "shards": 2, "arrived": 1, "seconds_left": None}


def test_shares_follow_the_data_and_not_the_configuration() -> None:
    assert node_shares(VIEW, HALFWAY) == {
        "n1": Share(3, 1.0),
        "n2": Share(4, 4 / 3),
        "n3": Share(4, 4 / 3),
        "n4": Share(1, 1 / 3),
    }
    assert migration_json(VIEW, HALFWAY, {}) == HALF_DONE


def test_frozen_shard_counts_once() -> None:
    """Shard 2 has arrived but is not yet deleted, and shard 3 is about to arrive."""
    seen = HALFWAY | {"n1": leader(1, {0: "serving", 1: "serving", 2: "leaving", 3: "leaving"})}

    assert node_shares(VIEW, seen) == node_shares(VIEW, HALFWAY)


def test_outage_after_a_migration_changes_neither_shares_nor_progress() -> None:
    seen = {"n1": leader(1, {0: "serving", 1: "serving"}), "n4": None}

    assert [share.shards for share in node_shares(VIEW, seen).values()] == [2, 4, 4, 2]
    assert migration_json(VIEW, seen, {}) is None
    assert migration_json(VIEW, HALFWAY | {"n4": None}, {}) == HALF_DONE


def test_transfer_that_advances_is_not_stalled_unless_no_shard_ever_arrives() -> None:
    migration = Migration(VIEW.config, 0.0)

    def stall_at(now: float) -> object:
        seen = HALFWAY | {"n4": leader(2, {2: "serving", 3: "arriving"}, bytes_left=int(now))}
        assert not migration.observe(seen, now)
        return migration.stall(seen, now)

    assert not any(map(stall_at, (1.0, 2 * STALLED_SECONDS, SHARD_SECONDS_MAX)))
    assert stall_at(SHARD_SECONDS_MAX + 1)


def test_migration_to_an_abandoned_group_is_not_reported_as_finished() -> None:
    migration = Migration(VIEW.config, 0.0)

    assert migration.abandonment([3]) is None
    event = migration.abandonment([2])
    assert event is not None and event.text.endswith("ended because group 2 was abandoned")


def test_activity_tells_repairs_from_rebalancing() -> None:
    learner = (MemberStatus(7, "n4", ""),)
    groups = (
        GroupView(1, "n1", learners=learner, own_learners=(7,)),
        GroupView(2, "n1", learners=learner, own_learners=(7,), moves_live_voter=True),
        GroupView(3, "n1", learners=learner),  # an operator's change
    )
    view = ClusterView(nodes=(), groups=groups)
    cancel, move = AbortChange(1, "n1", (7,), "n4 is dead"), MoveShards(((0, 2),), 2, "uneven")
    announced = f"in 5 s it will {describe(move)}"

    plan = Plan(cancel, ("n4 is dead", announced), PlanSummary((announced,)))
    assert plan_summary(view, plan)[3:5] == (
        ("copying a replica of group 1 to n4", describe(cancel)),
        ("copying a replica of group 2 to n4", announced),
    )
    assert describe(move) in plan_summary(view, Plan(move, ())).rebalancing


def test_status_shows_shares_disks_and_progress() -> None:
    progress = {
        "n1": NodeReport(moves=Moves(60, outgoing=((3, 10_000),))),
        "n4": NodeReport(
            moves=Moves(15, incoming=((2, 2_500, 100),)), space=NodeDisk(25 * 10**9, 100 * 10**9)
        ),
    }
    summary = PlanSummary(repairs=("replace a replica",), rebalancing=("create group 3",))
    report = HealthReport(1, 1, 0, 0, (), "", (), (), summary, BalanceReport("active", (), ()))
    status = StatusView(
        Observation(Survey(HALFWAY, {}, VIEW, ()), progress, report),
        at=datetime(2026, 1, 1, tzinfo=UTC),
    )
    out = io.StringIO()

    Console(file=out, width=80).print(status.render())

    assert {" ".join(line.split()) for line in out.getvalue().splitlines()} >= {
        "repair: replace a replica",
        "rebalancing: create group 3",
        "migration: 1 of 2 shards done, about 1 min 15 s left",
        "move budget (default 15%): n1 60%, n4 15%",
        "n2 4 1.33x",
        "n4 1 0.33x 75 % of 100.0GB",
    }
    fields = ("shards", "share", "disk_used_percent")
    assert [status.as_json()["nodes"][1][name] for name in fields] == [1, 0.33, 75.0]
