"""Estimate the busiest shards and keys of a node from a sample of its operations.

**Sampling.** Each operation is sampled independently with probability 1 / `interval`, and then
counts as `interval` operations. The gap to the next sample is drawn in advance from a geometric
distribution, so the request path only decrements a counter, and no periodic workload can stay in
step with the samples. The interval follows the load: a quiet node counts every operation, and a
busy one counts one in `INTERVAL_MAX`.

**Decay.** Rates are exponentially weighted moving averages. Instead of shrinking every counter as
time passes, the sampler gives later samples more weight (forward decay), and rescales all counters
once in a while.

**Determinism.** The sampler has its own RNG and no timers, and it never affects a reply. A
simulated run is therefore the same with and without it.
"""

from collections.abc import Callable, Sequence
from math import ceil, exp, log
from random import Random
from typing import Final

from shardkv.common.routing import Routing
from shardkv.common.types import Answer, Code
from shardkv.protocol.commands import (
    RenewTtls,
    parts_of,
)
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.kv import FailureReason, Operation, Proposal
from shardkv.protocol.reads import KeyRead, ReadRejection
from shardkv.util.heavy_hitters import HeavyHitters

DECAY_SECONDS: Final = 10.0
"""The time constant of the averages: an operation's weight falls to 1/e in this time."""
QUIET_RATE: Final = 25
"""Up to this many operations per second, every operation is a sample."""
SAMPLES_PER_SECOND: Final = 100
"""The sampling rate that a busier node approaches, until its interval reaches the maximum."""
INTERVAL_MAX: Final = 128
KEYS_MAX: Final = 1024
"""Maximum number of keys tracked for reads, and for writes."""
SAMPLES_MIN: Final = 3
"""A key is reported once it has this many samples. Under a uniform load, cold keys have fewer."""
RATE_MIN: Final = 0.01
"""Rates below this many operations per second count as idle."""
_WINDOW_SAMPLES: Final = 50
_WINDOW_SECONDS: Final = 1.0
"""The interval is adjusted after this many samples or seconds, whichever comes first."""
_RESCALE_SECONDS: Final = 30 * DECAY_SECONDS
_REDIRECTS: Final = (Code.WRONG_GROUP, Code.NOT_READY, Code.SHARD_NOT_LOCAL, Code.DEFERRED)

Sampled = Operation | KeyRead | bytes  # Bytes are the key of a read.


class Traffic:
    """The sampled reads or the sampled writes of a node."""

    def __init__(self) -> None:
        self.totals: dict[int, int] = {}
        """The estimated number of operations on each shard since the node started."""
        self.shards: dict[int, float] = {}
        self.keys = HeavyHitters(KEYS_MAX)


class TrafficSampler:
    """The sampler of one node.

    For each frame, the caller subtracts the number of operations from `skip`, and calls `sample` if
    the result is negative. This saves a function call for most frames.

    Args:
        clock: Returns monotonic time in seconds.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.skip = 0
        """The number of operations that precede the next sample."""
        self.reads = Traffic()
        self.writes = Traffic()
        self._clock = clock
        self._rng = Random(0)
        self._interval = 1
        self._origin = self._window_start = clock()  # A sample at the origin has weight 1.
        self._window_samples = 0

    def sample(
        self, operations: Sequence[Sampled], results: Sequence[object], routing: Routing
    ) -> None:
        """Record the samples that fall into a frame, which has no results if it was rejected."""
        now = self._clock()
        weight = self._weight_at(now)
        while self.skip < 0:
            at = len(operations) + self.skip
            if results and _was_served(results[at]):
                self._record(operations[at], routing, weight)
            self._adjust_interval(now)
            self.skip += 1
            if self._interval > 1:
                self.skip += int(log(1 - self._rng.random()) / log(1 - 1 / self._interval))

    def shard_rates(self, traffic: Traffic) -> dict[int, float]:
        """Return the operations per second of each active shard."""
        unit = self._weight_at(self._clock()) * DECAY_SECONDS
        return {
            shard: rate
            for shard, weight in traffic.shards.items()
            if (rate := weight / unit) >= RATE_MIN
        }

    def key_rates(
        self, traffic: Traffic, limit: int, prefix: bytes = b""
    ) -> list[tuple[bytes, float]]:
        """Return the busiest keys with a prefix, and their operations per second."""
        unit = self._weight_at(self._clock()) * DECAY_SECONDS
        return [
            (key, rate)
            for key, entry in traffic.keys.heaviest(limit, prefix, SAMPLES_MIN)
            if (rate := entry.weight / unit) >= RATE_MIN
        ]

    def _record(self, operation: Sampled, routing: Routing, weight: float) -> None:
        count = self._interval
        if isinstance(operation, Proposal):
            keys = _written_keys(operation)
            if not keys:
                return
            # One key stands for all keys of a batch, so that large batches cost little more.
            traffic, key = self.writes, keys[int(self._rng.random() * len(keys))]
            count *= len(keys)
        else:
            traffic = self.reads
            key = operation if isinstance(operation, bytes) else operation.key
        shard = routing(key)
        traffic.totals[shard] = traffic.totals.get(shard, 0) + count
        traffic.shards[shard] = traffic.shards.get(shard, 0.0) + count * weight
        if not key.startswith(HIDDEN):
            traffic.keys.add(key, count * weight)

    def _adjust_interval(self, now: float) -> None:
        self._window_samples += 1
        seconds = now - self._window_start
        if self._window_samples >= _WINDOW_SAMPLES or seconds >= _WINDOW_SECONDS:
            rate = self._window_samples * self._interval / max(seconds, 1e-6)
            self._interval = min(INTERVAL_MAX, 1 + ceil((rate - QUIET_RATE) / SAMPLES_PER_SECOND))
            self._window_start, self._window_samples = now, 0

    def _weight_at(self, now: float) -> float:
        """Return the weight of an operation at this time, rescaling before it can overflow."""
        if now - self._origin > _RESCALE_SECONDS:
            factor = exp((self._origin - now) / DECAY_SECONDS)
            for traffic in (self.reads, self.writes):
                traffic.keys.scale(factor)
                traffic.shards = {shard: old * factor for shard, old in traffic.shards.items()}
            self._origin = now
        return exp((now - self._origin) / DECAY_SECONDS)


def _was_served(result: object) -> bool:
    """Return whether an operation ran here. If not, the node that serves its retry counts it."""
    if isinstance(result, Answer):
        return result.code not in _REDIRECTS
    return not isinstance(result, (FailureReason, ReadRejection))


def _written_keys(proposal: Proposal) -> Sequence[bytes]:
    command = proposal.command
    if isinstance(command, RenewTtls):
        return [key for key, _ in command.keys]
    return [write.key for _, _, writes in parts_of(command) for write in writes]
