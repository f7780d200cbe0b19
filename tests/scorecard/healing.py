"""Scorecard rows for the healer's optimizations: leader, replica and shard placement."""

from random import Random

import pytest

from raft.core.election_timeout import SharedElectionTimeout
from raft.core.status import RaftStatus
from shardkv.cluster.admin import replication_factor
from shardkv.cluster.healing import leader_placement
from shardkv.cluster.healing.context import PlanningContext
from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

Patch = pytest.MonkeyPatch

FENCED = (
    "tests/simulation/test_rolled_back_nodes.py::"
    "test_fenced_replica_neither_votes_nor_is_deleted_without_a_quorum_of_others"
)


def independent_election_timeouts(patch: Patch) -> None:
    rng = Random(1)
    patch.setattr(SharedElectionTimeout, "fraction", lambda self, now: rng.random())


def rows() -> list[Row]:
    return [
        Row("V01", "leaders are colocated regardless of node load",
            lambda p: p.setattr(leader_placement, "TARGET_UTILIZATION", 9.0), ("test",),
            tests("tests/shardkv/cluster/healing/test_planner.py::"
                  "test_groups_on_the_same_nodes_colocate_their_leaders")),
        Row("V02", "a leader moves to an event loop that it would saturate",
            lambda p: p.setattr(leader_placement, "GAIN", -1.0),
            ("test",), tests("tests/shardkv/cluster/healing/test_planner.py::"
                             "test_leader_placement_converges_under_any_load")),
        Row("V03", "colocated groups use independent election timeouts",
            independent_election_timeouts, ("test",),
            tests("tests/simulation/test_leader_placement.py::"
                  "test_groups_fail_over_to_the_same_node")),
        Row("V04", "a stopping node picks each group's successor separately",
            lambda p: p.setattr(RaftStatus, "successors", lambda self, now: {}), ("test",),
            tests("tests/simulation/test_leader_placement.py::"
                  "test_stopping_node_transfers_all_groups_to_one_node")),
        Row("V05", "a replica is rebalanced while another one lags",
            lambda p: p.setattr(PlanningContext, "is_caught_up", lambda self, group: True),
            ("test",), tests("tests/shardkv/cluster/healing/test_growth.py::"
                             "test_a_replica_stays_while_another_one_lags")),
        Row("V06", "a group that has left is replaced by a new one",
            Edit("shardkv.cluster.healing.group_count", "if group.gid in growth.known]",
                 "if group.gid in growth.joined]"),
            ("test",), tests("tests/shardkv/cluster/healing/test_growth.py::"
                             "test_a_group_that_has_left_is_neither_joined_again_nor_replaced")),
        Row("V07", "an outage causes new groups",
            Edit("shardkv.cluster.healing.group_count", "if node.node not in present", "if False"),
            ("test",), tests("tests/shardkv/cluster/healing/test_growth.py::"
                "test_new_node_relieves_the_node_that_replaced_a_dead_one")),
        Row("V08", "a replica moves into a failure domain that its group already uses",
            Edit("shardkv.cluster.healing.preconditions",
                 "elif not after.covers(before):", "elif False:"),
            ("test",), tests("tests/shardkv/cluster/healing/test_preconditions.py::"
                             "test_the_planner_drops_a_harmful_step_that_a_rule_has_not_checked")),
        Row("V09", "scale-out restores a replica that an operator removed",
            lambda p: p.setattr(replication_factor, "_with_factor", lambda factors, gid,
                voters: factors),
            ("test",), tests("tests/shardkv/cluster/admin/test_replication_factor.py::"
                             "test_replication_factor_is_lowered_before_removing_a_voter")),
        Row("V30", "leaders move between nodes that share a CPU quota",
            Edit("shardkv.cluster.healing.load_meter", "waited - stopped + shared",
                 "waited - stopped"),
            ("test",), tests("tests/shardkv/cluster/healing/test_load_meter.py::"
                "test_a_leader_at_its_quota_is_relieved_unless_the_quota_is_shared")),
        Row("V31", "shards move to a group whose size is unknown",
            Edit("shardkv.cluster.healing.shard_samples", "not reporting.issuperset(view.owners)",
                 "False"),
            ("test",), tests("tests/shardkv/cluster/healing/test_shard_placement.py::"
                "test_sizes_count_only_if_every_owner_reports_them_and_a_node_stores_enough")),
        Row("V32", "a rolled-back replica keeps running",
            Edit("raft.host.replica", "heartbeat.commit > self.core.log.last.index", "False"),
            ("test",), tests(FENCED)),
        Row("V33", "a rolled-back replica votes again after a restart",
            Edit("raft.host.replica", "if log_store.is_fenced(self.gid):", "if False:"),
            ("test",), tests(FENCED)),
        Row("V34", "a rolled-back replica is deleted although its group cannot commit",
            Edit("shardkv.node.replica_removal",
                 "not await can_still_commit(self._transport, nodes, gid, replica.uuid)", "False"),
            ("test",), tests(FENCED)),
    ]  # fmt: skip
