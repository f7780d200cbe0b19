"""The clocks by which the keys of each shard expire.

While a group runs, its TTLs depend on no wall clock. Each shard has its own clock, in milliseconds,
stored in its rows. It may fall behind real time but never runs ahead, across any number of leader
changes and migrations:

1. *A node measures elapsed time with a `SteadyClock`*, which advances by the time since its last
   reading, but by at most 0.5 seconds. A clock jump, or a process that was paused for an hour,
   therefore adds only 0.5 seconds.
2. *A replica sets an anchor* when it applies a command that records the time, installs the shard or
   loads its rows. The anchor pairs the shard time in the rows with the current steady clock. The
   replica does this even if it moves its own reading backward.
3. *A leader may read the clock* only after its first read barrier, when it has applied every time
   recorded by earlier leaders. The reading is the anchor's time plus the time measured since. From
   then on, the leader's own commands do not reset its anchor, because each would set the clock back
   by its commit latency.
4. *The leader records the time* with every command that sets or renews a TTL, with every
   `ExpireKeys`, and periodically.

Invariant: no key expires early. The command that sets a TTL records the time, and every replica
that applies it anchors at that time or at a later recorded one. The key is deleted either by the
same leader, whose clock has kept running, or by a later leader, which applied the command before it
could read the clock. That leader's anchor is at most the recorded time plus the real time elapsed
since. The full TTL therefore passes between the write and the expiry, up to clock drift. Each clock
jump shortens it by at most 0.5 seconds.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from shardctrler.types import ShardId

STEP_SECONDS_MAX: Final = 0.5
"""Maximum advance of the steady clock per reading."""


class SteadyClock:
    """Measures elapsed time from a node clock that may jump.

    Args:
        now: Returns the node's clock in seconds.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._last_reading = now()
        self._measured = 0.0

    def read(self) -> float:
        """Return the seconds since creation. It falls behind unless it is read often."""
        now = self._now()
        self._measured += min(max(now - self._last_reading, 0.0), STEP_SECONDS_MAX)
        self._last_reading = now
        return self._measured


class _Anchor(NamedTuple):
    time: int  # shard time in ms
    steady: float


class ShardClocks:
    """One replica's anchors for the clocks of its group's shards."""

    def __init__(self, steady: SteadyClock) -> None:
        self._steady = steady
        self._anchors: dict[ShardId, _Anchor] = {}
        self._leader_anchors: dict[ShardId, _Anchor] | None = None  # None on a follower

    def __bool__(self) -> bool:
        """Return whether any shard has a clock."""
        return bool(self._anchors)

    @property
    def shards(self) -> Iterable[ShardId]:
        """The shards that have a clock."""
        return self._anchors

    @property
    def can_advance_time(self) -> bool:
        """Whether this replica is the leader and has passed its first read barrier."""
        return self._leader_anchors is not None

    def anchor_recorded(self, times: Mapping[ShardId, int]) -> None:
        """Anchor the clocks at the times recorded by newly applied commands."""
        steady = self._steady.read()
        for shard, time in times.items():
            self._anchors[shard] = _Anchor(time, steady)

    def anchor_loaded(self, times: Mapping[ShardId, int]) -> None:
        """Anchor the clocks of shards that were just installed or loaded."""
        self.anchor_recorded(times)
        if self._leader_anchors is not None:
            self._leader_anchors.update({shard: self._anchors[shard] for shard in times})

    def become_leader(self) -> None:
        """Allow clock readings, now that this leader has passed its first read barrier."""
        self._leader_anchors = dict(self._anchors)

    def become_follower(self) -> None:
        """Disallow clock readings, because this replica is no longer the confirmed leader."""
        self._leader_anchors = None

    def advance(self, shard: ShardId, ms: int) -> None:
        """Add time that this leader has not measured."""
        assert self._leader_anchors is not None, "only a ready leader can advance a shard clock"
        time, steady = self._leader_anchors[shard]
        self._leader_anchors[shard] = _Anchor(time + ms, steady)

    def read(self, shard: ShardId, time: int = 0) -> int | None:
        """Return a shard's current time in milliseconds, or None if this replica may not read it.

        Args:
            time: The time in the shard's rows, at which the clock starts if it has no anchor yet.
        """
        if self._leader_anchors is None:
            return None
        steady = self._steady.read()
        anchor = self._leader_anchors.get(shard)
        if anchor is None:
            anchor = self._leader_anchors[shard] = _Anchor(time, steady)
        return anchor.time + int((steady - anchor.steady) * 1000)
