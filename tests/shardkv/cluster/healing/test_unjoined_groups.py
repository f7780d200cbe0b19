"""Tests for when a group that never joined is discarded."""

from dataclasses import replace

import pytest

from shardctrler.types import Directory, NodeAddresses, View, first_config
from shardkv.cluster.healing.cluster_view import (
    ClusterView,
    GroupView,
    GrowthView,
    HealPolicy,
)
from shardkv.cluster.healing.observations import ClusterObserver
from shardkv.cluster.healing.planner import plan
from shardkv.cluster.healing.step_types import DiscardGroups
from shardkv.protocol.heartbeats import Heartbeat
from tests.support.planner_views import cluster, group, member, node

JOINED = group(1, placed_seconds=0.0)  # Its leader stays where it is.
HEALTHY = group(2)
STUCK = group(2, "n1", "n1", learners=(member(2, "n2"),), promote=(2,))
LEADERLESS = GroupView(2)
ALONE = group(2, "n1", "n1")


def planned(unjoined, seconds, *, grows=True, owners=(1,), joined=JOINED, **facts):
    nodes = [node(name, 0.0, (1, 1), (2, 2)) for name in ("n1", "n2", "n3")]
    nodes[1] = nodes[1]._replace(**facts)
    view = cluster(*nodes, joined, unjoined._replace(is_unjoined=True, unjoined_seconds=seconds))
    growth = GrowthView(3, 1, frozenset({1}), frozenset({1})) if grows else None
    return plan(replace(view, growth=growth, owners=owners, config_number=7), HealPolicy())


@pytest.mark.parametrize(
    ("unjoined", "grows", "seconds", "reason"),
    [
        (STUCK, True, 30, "n2 is not taking part"),
        (LEADERLESS, True, 30, "it has no leader"),
        (ALONE, True, 30, "it has too few replicas"),
        (STUCK, False, 600, "n2 is not taking part"),
        (HEALTHY, True, 600, "it is not needed"),
    ],
)
def test_a_group_is_discarded_once_its_creator_has_had_time(unjoined, grows, seconds, reason):
    assert planned(unjoined, seconds - 1, grows=grows).step is None
    assert planned(unjoined, seconds, grows=grows).step == DiscardGroups((2,), 7, reason)


def test_a_healthy_group_stays_if_the_operator_scales_manually():
    assert planned(HEALTHY, 1e6, grows=False)[:2] == (
        None,
        ("group 2 was created but has no shards yet; run `shardkv ctl join 2=n1,n2,n3`",),
    )


def test_no_join_is_advised_for_a_group_that_has_lost_its_learners():
    assert not any("ctl join" in line for line in planned(ALONE, 0, grows=False).reasons)


def test_the_advised_join_is_accepted_in_a_cluster_with_single_replicas():
    reasons = planned(ALONE, 0, grows=False, joined=group(1, "n2", "n2")).reasons

    assert reasons[-1].endswith("run `shardkv ctl join 2=n1 --few-copies`")


def test_a_group_stays_if_a_replica_has_held_a_shard():
    assert planned(STUCK._replace(may_hold_data=True), 1e6).step is None


def test_no_group_is_discarded_while_the_cluster_is_bootstrapped():
    assert planned(STUCK, 1e6, owners=(0,), grows=False).step is None


def polled(observer: ClusterObserver, now: float, *, unused: tuple[int, ...] | None) -> ClusterView:
    """Return the view after a poll of n1, which has group 2. It is silent if `unused` is None."""
    reply = None if unused is None else Heartbeat("n1", replicas=((2, 1),), unused=unused)
    known = View(first_config(1), Directory(1, {}, {"n1": NodeAddresses("a", "b")}))
    return observer.view({"n1": reply}, known, {}, frozenset(), HealPolicy(), now)


@pytest.mark.parametrize("unused", [(), (2,)])
def test_a_silent_node_keeps_its_last_report_on_whether_a_replica_is_used(unused):
    observer = ClusterObserver(0.0)
    polled(observer, 0.0, unused=unused)

    group = polled(observer, 5.0, unused=None).group(2)

    assert (group.unjoined_seconds, group.may_hold_data) == (5.0, not unused)


def test_each_discard_doubles_the_pause_before_the_next_creation():
    observer, pauses = ClusterObserver(0.0), []
    for now in (10.0, 20.0, 30.0, 10_000.0):
        observer.record_step(DiscardGroups((2,), 1, ""), cluster(), now)
        pauses.append(polled(observer, now, unused=()).creation_backoff_seconds)

    assert pauses == [2.0, 4.0, 8.0, 2.0]
