"""Scorecard rows for the healer's optimizations: leader, replica and shard placement."""

from random import Random

import pytest

from raft.core.election_timeout import SharedElectionTimeout
from raft.core.status import RaftStatus
from shardkv.admin import replication_factor
from shardkv.healing import growth, leader_placement
from shardkv.healing.growth import UnjoinedGroup
from shardkv.healing.planner import GrowthView, _Planner
from tests.scorecard.trials import Row, tests

Patch = pytest.MonkeyPatch


def each_replica_waits_as_it_likes(patch: Patch) -> None:
    rng = Random(1)
    patch.setattr(SharedElectionTimeout, "share", lambda self, now: rng.random())


def begun_is_what_takes_no_part(patch: Patch) -> None:
    def begun(self: _Planner, growth: GrowthView) -> tuple[UnjoinedGroup, ...]:
        return tuple(
            UnjoinedGroup(group.gid, tuple(member.node for member in group.members))
            for group in self._view.groups
            if group.gid not in {0, *growth.taking_part}
        )

    patch.setattr(_Planner, "_begun", begun)


def rows() -> list[Row]:
    return [
        Row("V01", "leaders are colocated regardless of node load",
            lambda p: p.setattr(leader_placement, "TARGET_UTILIZATION", 9.0), ("test",),
            tests("tests/shardkv/healing/test_planner.py::"
                  "test_groups_of_the_same_nodes_gather_at_one")),
        Row("V02", "a leader moves to an event loop that it would saturate",
            lambda p: p.setattr(leader_placement, "GAIN", -1.0),
            ("test",), tests("tests/shardkv/healing/test_planner.py::"
                             "test_leaderships_come_to_rest_whatever_the_load")),
        Row("V03", "colocated groups use independent election timeouts",
            each_replica_waits_as_it_likes, ("test",),
            tests("tests/simulation/test_leader_placement.py::"
                  "test_when_their_home_dies_groups_find_the_same_new_one")),
        Row("V04", "a stopping node picks each group's successor separately",
            lambda p: p.setattr(RaftStatus, "successors", lambda self, now: {}), ("test",),
            tests("tests/simulation/test_leader_placement.py::"
                  "test_a_node_that_stops_hands_all_its_groups_to_one")),
        Row("V05", "a replica is rebalanced while another one lags",
            lambda p: p.setattr(_Planner, "_is_well", lambda self, group: True), ("test",),
            tests("tests/shardkv/healing/test_growth.py::"
                  "test_a_replica_moves_only_while_all_is_well")),
        Row("V06", "a group that has left is bootstrapped again",
            begun_is_what_takes_no_part, ("test",), tests("tests/shardkv/healing/test_growth.py::"
                  "test_a_group_that_left_is_not_called_back")),
        Row("V07", "spare nodes get groups that relieve no other node",
            lambda p: p.setattr(growth, "MIN_IMPROVEMENT", -9.0), ("test",),
            tests("tests/shardkv/healing/test_growth.py::"
                  "test_groups_on_spares_and_others_relieve_the_fullest[3-1-1]")),
        Row("V08", "the threshold for a full node has no hysteresis",
            lambda p: p.setattr(growth, "HYSTERESIS", 0.0), ("test",),
            tests("tests/shardkv/healing/test_growth.py::"
                  "test_who_is_full_stays_so_until_well_below_the_limit")),
        Row("V09", "scale-out restores a replica that an operator removed",
            lambda p: p.setattr(replication_factor, "_with_factor", lambda wishes, gid,
                copies: wishes),
            ("test",), tests("tests/shardkv/admin/test_replication_factor.py::"
                             "test_healing_is_told_before_a_copy_is_taken_away")),
    ]  # fmt: skip
