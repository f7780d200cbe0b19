"""Tests for the readiness check that rolling restarts depend on."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from shardctrler.setting_types import ReplicationFactors
from shardctrler.types import Directory, GroupMember, GroupRecord, View, first_config
from shardkv.diagnosis.health import STALL_SECONDS
from shardkv.diagnosis.readiness import local_findings, reasons_not_ready
from shardkv.http.status import health_document
from shardkv.protocol.admin import AGE_MS_MAX, SUPERSEDED, ReplicaStatus
from tests.support.http import World, with_world
from tests.support.node_reports import members, node, replica

STATE_AGE_MS_MAX = int(1000 * STALL_SECONDS)


def reasons(**what: object) -> list[str]:
    status = node("n1", replica(1, leader="n2")._replace(**what))  # type: ignore[arg-type]
    return reasons_not_ready(status._replace(config_number=1))


@pytest.mark.parametrize(
    ("what", "expected"),
    [
        pytest.param({}, "", id="fresh"),
        pytest.param({"age_ms": STATE_AGE_MS_MAX}, "", id="a little old"),
        pytest.param(
            {"age_ms": STATE_AGE_MS_MAX + 1},
            "not caught up with its leader",
            id="it has applied all that it holds, and holds a part",
        ),
        pytest.param(
            {"age_ms": AGE_MS_MAX}, "not caught up with its leader", id="it has yet to hear"
        ),
        pytest.param({"leader": ""}, "has no known leader", id="nobody leads"),
        pytest.param({"commit": 9_000}, "8991 entries behind", id="it applies"),
        pytest.param({"stopped": "broken"}, "has stopped: broken", id="it stopped"),
    ],
)
def test_a_replica_that_catches_up_is_not_ready(what: dict[str, object], expected: str) -> None:
    found = reasons(**what)

    assert (len(found) == 1 and expected in found[0]) if expected else found == []


def test_superseded_replica_does_not_block_readiness() -> None:
    """A node returns after its group was abandoned, so nothing depends on that replica."""
    former: ReplicaStatus = replica(2, gid=7, stopped=SUPERSEDED)
    status = node("n7", former)._replace(config_number=1)

    document = health_document(status, local_findings(status))

    assert (document["status"], document["reasons"]) == ("healthy", [])
    assert "shardkv ctl retire 7 n7" in document["warnings"][0]


def test_health_warns_about_under_replicated_groups(tmp_path: Path) -> None:
    async def scenario(world: World) -> dict[str, Any]:
        admin = world.cluster.client()[1]
        await admin.set_replication_factor(lambda _: ReplicationFactors(5))
        await asyncio.sleep(1.0)
        answer = await world.http.get("/health")
        await admin.close()
        assert answer.status == 200, "the node is still ready"
        return dict(answer.json())

    assert with_world(tmp_path, scenario)["warnings"] == [
        "the controller's group has 3 of 5 replicas: add 2 nodes",
        "group 1 has 3 of 5 replicas: add 2 nodes",
        "group 2 has 3 of 5 replicas: add 2 nodes",
    ]


def test_a_node_is_not_ready_while_it_creates_the_first_user(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        assert (await world.http.get("/readyz")).status == 200
        world.fronts[0].is_creating_admin = True
        answer = await world.http.get("/readyz")
        assert answer.status == 503
        assert "until the user admin exists" in answer.json()["reasons"][0]

    with_world(tmp_path, scenario)


def test_one_leaderless_group_does_not_make_the_node_unready() -> None:
    """The node still serves the keys of all other groups, whether or not it hosts them."""
    status = node("n1", replica(1, gid=1, leader=""), replica(1, gid=2, leader="n2"))._replace(
        config_number=1
    )

    fresh, well = (
        health_document(status, local_findings(status)),
        health_document(status, local_findings(status, synced={1, 2})),
    )

    assert fresh["status"] == "unhealthy", "it has not heard from this group since it started"
    assert (well["status"], well["warnings"]) == ("healthy", ["group 1 has no leader"])


def test_node_that_sees_no_leader_in_any_group_is_not_ready() -> None:
    alone = node("n1", replica(1, gid=1, leader=""), replica(1, gid=2, leader=""))
    status = alone._replace(config_number=1)

    assert len(reasons_not_ready(status, None, {1, 2})) == 2


def view_with(**groups: str) -> View:
    records = {
        int(name[1:]): GroupRecord(b"u" * 16, 1, tuple(GroupMember(n, "") for n in nodes.split()))
        for name, nodes in groups.items()
    }
    return View(first_config(1), Directory(1, records))


@pytest.mark.parametrize(
    ("groups", "is_ready"),
    [
        pytest.param({}, True, id="its group has never joined"),
        pytest.param({"g2": "n2 n3 n4"}, True, id="it is being moved here"),
        pytest.param({"g2": "n1 n2 n3"}, False, id="it replaces one that this node lost"),
    ],
)
def test_a_new_replica_counts_only_if_its_group_relies_on_the_node(groups, is_ready) -> None:
    status = node("n1", replica(1, leader="n2"), replica(4, gid=2))._replace(config_number=1)

    assert (not reasons_not_ready(status, view_with(g1="n1", **groups), {1})) is is_ready


@pytest.mark.parametrize(
    ("voters", "synced", "is_ready"),
    [("", {1}, True), ("1:n2", {1}, True), ("1:n1 2:n2", {1}, False), ("", (), False)],
)
def test_a_new_controller_replica_counts_only_on_a_voter_or_an_empty_node(voters, synced, is_ready):
    learner = replica(4, gid=0, voters=members(voters))
    status = node("n1", learner, replica(1, leader="n2"))._replace(config_number=1)

    assert (not reasons_not_ready(status, view_with(g1="n1"), synced)) is is_ready


def test_a_node_without_an_assigned_replica_is_not_ready() -> None:
    (reason,) = reasons_not_ready(node("n1")._replace(config_number=1), view_with(g1="n1 n2"))

    assert "group 1 on n1 is lost" in reason
