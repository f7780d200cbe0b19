"""Tests for the decision logic of the Helm chart's hooks."""

from collections.abc import Collection, Mapping

import pytest

from raft.types import GroupId, GroupUuid, NodeId
from shardctrler.setting_types import ClusterSettings
from shardctrler.types import (
    Directory,
    GroupInfo,
    GroupMember,
    GroupRecord,
    NodeAddresses,
    ShardConfig,
    View,
)
from shardkv.cluster.admin.bootstrap import Complete, Wait
from shardkv.cluster.admin.rollout import Observation, StatefulSet, check_removal, rollout_findings
from shardkv.diagnosis import health
from shardkv.diagnosis.survey import Survey
from shardkv.protocol.admin import MemberStatus, NodeStatus, ReplicaStatus

UUID = GroupUuid(b"u" * 16)
GROWN = {0: (0, 1, 2), 1: (0, 1, 2), 2: (3, 4, 5)}
DRAINED = {0: (0, 1, 2), 1: (0, 1, 2), 2: (0, 1, 2)}
CONTROLLER_ON_TOP = {0: (2, 4, 5), 1: (0, 1, 2), 2: (3, 4, 5)}


def cluster(
    groups: Mapping[int, tuple[int, ...]], *, down: Collection[int] = (), factor: int = 3
) -> Observation:
    """Six pods. A group with a quorum is led by its lowest running pod."""

    def replica(gid: int, pod: int) -> ReplicaStatus:
        running = [one for one in groups[gid] if one not in down]
        leads = 2 * len(running) > len(groups[gid]) and pod == running[0]
        voters = tuple(MemberStatus(one + 1, f"kv-{one}", "") for one in groups[gid])
        role = "leader" if leads else "follower"
        leader = f"kv-{running[0]}" if 2 * len(running) > len(groups[gid]) else ""
        return ReplicaStatus(
            gid, UUID, pod + 1, role, "", 1, leader, 9, 9, 9, 0, voters, (), (), 1, ()
        )

    def status(pod: int) -> NodeStatus:
        replicas = tuple(replica(gid, pod) for gid in groups if pod in groups[gid])
        return NodeStatus(f"kv-{pod}", b"", "", 1, 1, 1, "", "", "", 8, "running", 1, (), replicas)

    records = {
        GroupId(gid): GroupRecord(UUID, 1, tuple(GroupMember(NodeId(f"kv-{n}"), "") for n in pods))
        for gid, pods in groups.items()
        if gid
    }
    nodes = {NodeId(f"kv-{pod}"): NodeAddresses("", "") for pod in range(6)}
    directory = Directory(1, records, nodes, ClusterSettings(default_factor=factor))
    seen = {f"kv-{pod}": None if pod in down else status(pod) for pod in range(6)}
    return Observation(seen, directory, {})


def check_health(target: StatefulSet, found: Observation) -> Wait | Complete:
    groups = {
        gid: GroupInfo(UUID, one.members)
        for gid, one in found.directory.groups.items()
        if one.members
    }
    view = View(ShardConfig(1, (1,), groups), found.directory)
    findings = rollout_findings(target, health.Observation(Survey(found.seen, {}, view, ())))
    reasons = health.texts(findings, health.ERROR, health.PENDING)
    return Wait("; ".join(reasons)) if reasons else Complete()


@pytest.mark.parametrize("down", [(), (5,), (3, 4, 5)])
@pytest.mark.parametrize("pods", [3, 5])
def test_a_pod_with_a_replica_is_not_removed(pods: int, down: tuple[int, ...]) -> None:
    refusal = check_removal(StatefulSet("kv", pods), cluster(GROWN, down=down))

    assert refusal is not None
    assert "kv-5 has a replica of group 2" in refusal.reason
    assert "replicaCount=6" in refusal.reason


def test_a_pod_with_only_a_controller_replica_is_not_removed() -> None:
    refusal = check_removal(StatefulSet("kv", 3), cluster({0: (0, 1, 3), 1: (0, 1, 2)}))

    assert refusal is not None and "replicaCount=4" in refusal.reason


def test_a_pod_with_hinted_writes_is_not_removed() -> None:
    refusal = check_removal(StatefulSet("kv", 3), cluster(DRAINED)._replace(hinted={"kv-4": 1}))

    assert refusal is not None and "kv-4 has undelivered hinted writes" in refusal.reason


@pytest.mark.parametrize("down", [(), (3, 4, 5)])
def test_drained_pods_may_be_removed_before_the_directory_catches_up(down: tuple[int, ...]) -> None:
    found = cluster(DRAINED, down=down)._replace(directory=cluster(GROWN).directory)

    assert check_removal(StatefulSet("kv", 3), found) is None
    assert check_health(StatefulSet("kv", 3), found) == Complete()


@pytest.mark.parametrize("groups", [GROWN, CONTROLLER_ON_TOP])
@pytest.mark.parametrize("down", [(5,), (4, 5), (3, 4, 5)])
def test_pods_that_the_rollout_starts_first_are_not_waited_for(
    groups: Mapping[int, tuple[int, ...]], down: tuple[int, ...]
) -> None:
    assert check_health(StatefulSet("kv", 6), cluster(groups, down=down)) == Complete()


@pytest.mark.parametrize("down", [(1,), (4,), (1, 3, 4, 5)])
def test_a_pod_below_a_running_one_is_waited_for(down: tuple[int, ...]) -> None:
    step = check_health(StatefulSet("kv", 6), cluster(GROWN, down=down))

    assert step == Wait(f"kv-{down[0]} is not responding")


def test_a_missing_pod_does_not_hide_that_the_others_cannot_elect_a_leader() -> None:
    found = cluster(GROWN, down=(5,))
    leader = found.seen["kv-3"]
    deposed = leader._replace(replicas=(leader.replicas[0]._replace(role="follower", leader=""),))

    step = check_health(StatefulSet("kv", 6), found._replace(seen={**found.seen, "kv-3": deposed}))

    assert isinstance(step, Wait) and "group 2 has no leader" in step.reason


def test_a_restore_that_is_still_replicating_is_waited_for() -> None:
    single = {0: (0, 1, 2), 1: (3,)}

    assert isinstance(check_health(StatefulSet("kv", 6), cluster(single, factor=0)), Wait)
    assert check_health(StatefulSet("kv", 6), cluster(single, factor=1)) == Complete()


def test_only_pods_of_the_statefulset_are_removed_and_they_sort_by_number() -> None:
    nodes = ["kv-10", "kv-9", "kv-2", "kv-2-7", "other-8", "kv-08"]

    assert StatefulSet("kv", 3).removed_nodes(nodes) == ["kv-9", "kv-10"]
