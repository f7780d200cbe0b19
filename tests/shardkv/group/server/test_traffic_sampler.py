"""Tests for the traffic sampler and its bounded table of keys."""

from collections import Counter
from collections.abc import Sequence
from math import exp
from random import Random

import pytest

from shardkv.common.routing import SlotRouting
from shardkv.common.types import ABSENT, Answer, Code
from shardkv.group.server.traffic_sampler import (
    DECAY_SECONDS,
    INTERVAL_MAX,
    KEYS_MAX,
    TrafficSampler,
)
from shardkv.protocol.files import chunk_key
from shardkv.protocol.kv import FailureReason, Get
from shardkv.util.heavy_hitters import HeavyHitters

ROUTING = SlotRouting(8)


class Node:
    """A sampler in virtual time."""

    def __init__(self) -> None:
        self.now = 0.0
        self.sampler = TrafficSampler(lambda: self.now)
        self.calls = 0

    def read(
        self, keys: Sequence[bytes], *, frames: int, seconds: float, result: object = ABSENT
    ) -> None:
        operations, results = [Get(key) for key in keys], [result] * len(keys)
        for _ in range(frames):
            self.now += seconds / frames
            self.sampler.skip -= len(keys)
            if self.sampler.skip < 0:
                self.calls += 1
                self.sampler.sample(operations, results, ROUTING)

    def rates(self) -> dict[bytes, float]:
        return dict(self.sampler.key_rates(self.sampler.reads, 100))


@pytest.mark.parametrize("period", [2, 8, 32])
def test_a_periodic_workload_does_not_alias(period: int) -> None:
    node, keys = Node(), [b"%d" % n for n in range(period)]
    node.read(keys, frames=40 * 20_000 // period, seconds=40)
    assert node.rates() == dict.fromkeys(keys, pytest.approx(20_000 / period, rel=0.4))
    assert sum(node.sampler.reads.totals.values()) == pytest.approx(800_000, rel=0.05)


def test_a_busy_node_samples_rarely_and_a_quiet_one_counts_everything() -> None:
    node = Node()
    node.read([b"busy"], frames=100_000, seconds=2)
    assert node.calls < 1.2 * 100_000 / INTERVAL_MAX
    node.read([b"busy"], frames=1000, seconds=100)
    node.read([b"quiet"], frames=600, seconds=60)
    assert node.rates()[b"quiet"] == pytest.approx(10, rel=0.01)


def test_rates_decay_and_survive_any_idle_time() -> None:
    node = Node()
    node.read([b"old"], frames=2990, seconds=299)
    node.now += DECAY_SECONDS  # The counters are rescaled in this period.
    assert node.rates() == {b"old": pytest.approx(10 * exp(-1), rel=0.01)}
    node.now += 1e7
    assert node.rates() == node.sampler.shard_rates(node.sampler.reads) == {}
    node.read([b"new"], frames=600, seconds=60)
    assert node.rates() == {b"new": pytest.approx(10, rel=0.01)}


def test_a_hot_key_is_found_among_many_in_bounded_memory() -> None:
    node = Node()
    for turn in range(600):
        keys = [b"hot", *[b"%d/%d" % (turn, n) for n in range(19)]]
        node.read(keys, frames=1, seconds=0.1)
    assert node.rates() == {b"hot": pytest.approx(10, rel=0.3)}
    assert len(node.sampler.reads.keys) <= KEYS_MAX


def test_redirected_operations_and_the_names_of_chunks_are_left_out() -> None:
    node = Node()
    for result in (FailureReason.NOT_LEADER, Answer(Code.WRONG_GROUP, (1,))):
        node.read([b"elsewhere"], frames=10, seconds=1, result=result)
    node.read([chunk_key("0" * 32, 0)], frames=10, seconds=1)
    assert (node.rates(), sum(node.sampler.reads.totals.values())) == ({}, 10)


@pytest.mark.parametrize("seed", range(5))
def test_heavy_hitters_keep_their_error_bounds(seed: int) -> None:
    rng, table, true = Random(seed), HeavyHitters(20), Counter[bytes]()
    for _ in range(3000):
        item, weight = b"%d" % rng.paretovariate(0.4), rng.randrange(1, 100)
        table.add(item, weight)
        true[item] += weight
    kept = {item: entry.weight for item, entry in table.heaviest(100)}
    assert len(kept) <= 20
    assert 0 < table.error <= 2 * true.total() / 20
    assert all(0 <= weight - kept.get(item, 0) <= table.error for item, weight in true.items())
