"""Tests that leaders do not move back and forth between a fast and a slow node."""

import pytest

from shardctrler.types import Directory, View, first_config
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.cluster.healing.leader_placement import LedGroup, LoopLoad, next_leader_transfers
from shardkv.cluster.healing.observations import ClusterObserver
from shardkv.cluster.healing.step_types import LeaderTransfer
from shardkv.protocol.heartbeats import Heartbeat
from tests.support.planner_views import cluster, node


def led(gid, leader, nodes):
    return LedGroup(gid, leader, frozenset(nodes), {n: 1 for n in nodes if n != leader}, 0.1)


@pytest.mark.parametrize(
    "groups",
    [
        pytest.param([led(1, "a", "ab"), led(2, "a", "ab"), led(3, "b", "ab")], id="consolidation"),
        pytest.param([led(1, "b", "ab"), led(2, "b", "bc")], id="spreading"),
    ],
)
def test_a_slow_node_is_given_no_leadership_by_choice(groups):
    loops = dict.fromkeys("abc", LoopLoad(0.1))

    assert next_leader_transfers(groups, loops).to == "a"
    assert next_leader_transfers(groups, loops | {"a": LoopLoad(0.1, is_slow=True)}).to != "a"


def test_a_node_is_slow_for_longer_each_time_that_a_new_leadership_saturates_it():
    observer = ClusterObserver(0.0)

    def give_and_take(at, after, busy):
        view = cluster(node("a", busy=busy), node("b"))
        observer.record_step(LeaderTransfer(1, "b", "a", 1, ""), view, at)
        observer.record_step(LeaderTransfer(1, "a", "b", 2, ""), view, at + after)

    def is_slow(now):
        known = View(first_config(1), Directory())
        view = observer.view({"a": Heartbeat("a")}, known, {}, frozenset(), HealPolicy(), now)
        return view.node("a").is_slow

    give_and_take(0, after=20, busy=0.5)
    give_and_take(100, after=60, busy=0.9)
    assert not is_slow(170)

    give_and_take(1000, after=20, busy=0.9)
    assert is_slow(1619) and not is_slow(1620)
    give_and_take(2000, after=20, busy=0.9)
    assert is_slow(3219) and not is_slow(3220)
