"""Tests for moving shards by load and size."""

from random import Random

import pytest

from shardctrler.setting_types import NodeState
from shardctrler.types import NO_GROUP
from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.cluster.healing.cluster_view import ClusterView, GroupView, HealPolicy
from shardkv.cluster.healing.planner import plan
from shardkv.cluster.healing.shard_placement import EVEN, UNEVEN, Measurements, node_totals, peak_of
from shardkv.cluster.healing.shard_samples import (
    BYTES_MIN,
    QUIET_INTERVALS,
    SAMPLES,
    ShardSamples,
    size_sample,
)
from tests.support.instant_cluster import InstantCluster
from tests.support.seeds import some

POLICY = HealPolicy()


def settled(nodes: int) -> InstantCluster:
    model = InstantCluster(" ".join(f"n{at + 1}" for at in range(nodes)))
    model.settle()
    return model


def tenants(model: InstantCluster, count: int, gid: int = 1) -> tuple[float, ...]:
    """Return weights in which the group's first shards have everything."""
    hot = [shard for shard, owner in enumerate(model.owners) if owner == gid][:count]
    return tuple(100.0 * (shard in hot) for shard in range(len(model.owners)))


def peak(model: InstantCluster, weights: tuple[float, ...]) -> float:
    groups = [GroupSpec(gid, tuple(nodes)) for gid, nodes in model.groups.items() if gid]
    return peak_of(node_totals(model.owners, groups, weights))[0]


@pytest.mark.parametrize(("field", "kind"), [("load", "load"), ("size", "data")])
def test_six_tenants_in_one_group_are_spread_with_three_moves(field: str, kind: str) -> None:
    model = settled(6)
    weights = tenants(model, 6)
    model.measurements = Measurements(**{field: (weights,)})

    (step,) = model.steps()

    assert len(step.moves) == 3 and step.reason == f"n1 has 2.00 times the mean {kind}"
    assert peak(model, weights) == 1


def test_a_plan_is_announced_until_there_are_enough_samples() -> None:
    model = settled(6)
    model.measurements = Measurements(load=(tenants(model, 2),), seconds_left=70)

    found = plan(model.view(), POLICY)
    (line,) = found.reasons

    assert found.step is None
    assert line == "in 70 s it will move shard 32 to group 2: n1 has 2.00 times the mean load"


def test_one_hot_shard_stays_and_is_named() -> None:
    model = settled(6)
    model.measurements = Measurements(load=(tenants(model, 1),))

    assert model.settle() == (
        "n1 has 2.00 times the mean load, but moving shards cannot help: shard 32 alone has 100% "
        "of that. Run `shardkv hot` to find the keys",
    )


def test_nothing_moves_unless_every_sample_is_uneven() -> None:
    model = settled(6)
    model.measurements = Measurements(load=(*[tenants(model, 6)] * 11, (1.0,) * 64))

    assert not list(model.steps())


def test_pinned_shards_stay() -> None:
    model = settled(6)
    model.measurements = Measurements(load=(tenants(model, 6),), pinned=frozenset(range(64)))

    assert not list(model.steps())
    assert model.settle()[0].endswith(
        "its shards have moved recently, and stay where they are for now"
    )


@pytest.mark.parametrize("obstacle", ["cordon", "disk", "growth off"])
def test_no_shard_moves_to_a_node_that_must_not_get_data(obstacle: str) -> None:
    model = settled(6)
    model.measurements = Measurements(load=(tenants(model, 6),))
    model.states = {"n4": NodeState.CORDONED} if obstacle == "cordon" else {}
    model.filled = {"n4": 0.6} if obstacle == "disk" else {}
    model.grows = obstacle != "growth off"

    assert not list(model.steps())


def test_a_plan_for_load_does_not_make_the_data_uneven() -> None:
    model = settled(6)
    load = tenants(model, 6)
    size = tuple(map(sum, zip(load, tenants(model, 6, gid=2), strict=True)))
    model.measurements = Measurements(load=(load,), size=(size,))

    model.settle()

    assert peak(model, size) <= EVEN


@pytest.mark.long_except("8")
@pytest.mark.parametrize("seed", some(range(100), ordinary=10))
def test_plans_converge_under_constant_load_without_raising_peak(seed: int) -> None:
    rng = Random(seed)
    model = settled(rng.choice([5, 6, 9, 12, 30]))
    load, size = [tuple(rng.paretovariate(1.2) for _ in range(64)) for _ in range(2)]
    model.measurements = Measurements(load=(load,), size=(size,))
    before = peak(model, load), peak(model, size)

    plans = list(model.steps())

    assert len(plans) <= 8
    assert peak(model, load) <= max(before[0], EVEN) + 1e-9
    assert peak(model, size) <= max(before[1], EVEN) + 1e-9
    assert not plans or max(before) >= UNEVEN


def sample_until_complete(samples: ShardSamples, owners: tuple[int, ...], now: float) -> float:
    """Poll once a second, and return the time at which a plan may be made."""
    while not (found := samples.observe(owners, now)).load or found.seconds_left:
        if samples.is_due(now):
            samples.add((1.0,) * len(owners), None, now)
        now += 1
    return now


def test_a_plan_pins_its_shards_and_doubles_the_time_until_the_next() -> None:
    samples = ShardSamples(POLICY)
    first = sample_until_complete(samples, (1, 1, 2), 0)
    samples.record_plan(first)

    second = sample_until_complete(samples, (1, 2, 2), first)

    assert first == (SAMPLES - 1) * POLICY.sample_seconds + 1
    assert second - first == 2 * (first - 1) + 1
    assert samples.observe((1, 2, 2), second).pinned == {1}
    assert not samples.observe((1, 2, 2), first + POLICY.manual_transfer_seconds).pinned


def test_the_first_assignment_pins_no_shard() -> None:
    samples = ShardSamples(POLICY)
    samples.observe((NO_GROUP, NO_GROUP), 0)

    assert not samples.observe((1, 2), 1).pinned


@pytest.mark.parametrize(
    ("reported", "expected"),
    [
        ({1: ((0, BYTES_MIN),), 2: ((1, 5),), 3: ()}, (BYTES_MIN, 5)),
        ({1: ((0, BYTES_MIN - 1),), 2: ((1, 5),), 3: ()}, None),
        ({1: ((0, BYTES_MIN),), 2: (), 3: ()}, None),  # An older version leads group 2.
    ],
)
def test_sizes_count_only_if_every_owner_reports_them_and_a_node_stores_enough(
    reported: dict[int, tuple[tuple[int, int], ...]], expected: tuple[int, ...] | None
) -> None:
    groups = [GroupView(gid, shard_bytes=sizes) for gid, sizes in reported.items()]
    sizes = dict(pair for pairs in reported.values() for pair in pairs)
    view = ClusterView(
        nodes=(), groups=tuple(groups), owners=(1, 2), shard_bytes=(sizes[0], sizes.get(1, 0))
    )

    assert size_sample(view, [GroupSpec(gid, (f"n{gid}",)) for gid in reported]) == expected


def test_the_backoff_ends_after_a_long_time_without_plans() -> None:
    samples = ShardSamples(POLICY)
    samples.record_plan(0)
    later = 2 * POLICY.sample_seconds * QUIET_INTERVALS + 1

    assert sample_until_complete(samples, (1, 2), later) - later == (SAMPLES - 1) * 10 + 1


def test_a_missing_sample_discards_the_earlier_ones() -> None:
    samples = ShardSamples(POLICY)
    now = sample_until_complete(samples, (1, 2), 0)

    samples.add(None, None, now)

    assert samples.observe((1, 2), now).load == ()
