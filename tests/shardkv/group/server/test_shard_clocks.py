"""Tests that shard clocks expire nothing early across elections, restarts, moves and clock jumps.

The model has one shard, two groups of three replicas, and clocks that drift by 5% and jump.
Committed entries carry the time. The same scenario must detect each of the mutations below.
"""

from collections.abc import Callable
from random import Random

import pytest

from shardctrler.types import ShardId
from shardkv.group.server.shard_clocks import STEP_SECONDS_MAX, ShardClocks, SteadyClock
from tests.support.seeds import some

DRIFT = 0.05
S0 = ShardId(0)


class Careless(ShardClocks):
    """A mutant that keeps its own reading when the log sets the clock back."""

    def anchor_recorded(self, times: dict[ShardId, int]) -> None:  # type: ignore[override]
        steady = self._steady.read()
        for shard, time in times.items():
            known = self._anchors.get(shard)
            own = 0 if known is None else known.time + int((steady - known.steady) * 1000)
            super().anchor_recorded({shard: max(time, own)})


class Restless(ShardClocks):
    """A mutant whose leader re-anchors the clock at each of its own commands."""

    def anchor_recorded(self, times: dict[ShardId, int]) -> None:  # type: ignore[override]
        super().anchor_recorded(times)
        if self._leader_anchors is not None:
            self._leader_anchors.update(self._anchors)


class Replica:
    def __init__(self, world: "World") -> None:
        self.rate = 1 + world.rng.uniform(-DRIFT, DRIFT)
        self.jumped = world.rng.uniform(0, 1e6)
        self.world = world
        self.applied = 0
        self.restart()

    def now(self) -> float:
        return self.jumped + self.world.now * self.rate

    def restart(self) -> None:
        self.clocks = self.world.make(SteadyClock(self.now))


class Entry:
    def __init__(self, now: float, time: int | None, what: str, lease: int = 0, ttl: int = 0):
        self.now, self.time, self.what, self.lease, self.ttl = now, time, what, lease, ttl


class World:
    """The log of one shard, and the replicas that take turns as its leader."""

    def __init__(self, seed: int, make: Callable[[SteadyClock], ShardClocks], mistake: str) -> None:
        self.rng = Random(seed)
        self.make, self.mistake = make, mistake
        self.elections = [20, 4, 120][seed % 3]
        self.often = [30, 1][seed % 2]
        self.now = 0.0
        self.log: list[Entry] = []
        self.times: list[int] = []  # the shard's time after each entry
        self.due: dict[int, tuple[int, int, float]] = {}
        self.early, self.late = 0, []
        self.jumps: list[float] = []
        self.groups = [[Replica(self) for _ in range(3)] for _ in range(2)]
        self.at = 0
        self.committed = 0
        self.elect()

    @property
    def replicas(self) -> list[Replica]:
        return self.groups[self.at]

    @property
    def time(self) -> int:
        return self.times[-1] if self.times else 0

    def elect(self) -> None:
        del self.log[self.rng.randint(self.committed, len(self.log)) :]
        for replica in self.replicas:
            replica.clocks.become_follower()
        self.leader = self.rng.choice(self.replicas)
        if self.mistake == "before its barrier":
            self.leader.clocks.become_leader()
        self.pass_seconds(self.rng.uniform(0.2, 1.0))
        self.log.append(Entry(self.now, None, "first"))
        self.first = len(self.log)
        self.until = self.now + self.rng.expovariate(1 / self.elections)

    def pass_seconds(self, seconds: float) -> None:
        """Advance time, reading each steady clock four times a second."""
        end = self.now + seconds
        while self.now < end:
            self.now = min(end, self.now + 0.25)
            for group in self.groups:
                for replica in group:
                    replica.clocks._steady.read()

    def commit(self) -> None:
        for entry in self.log[len(self.times) : self.committed]:
            time = max(self.time, entry.time or 0)
            self.times.append(time)
            if entry.what == "renew":
                self.due[entry.lease] = (time + entry.ttl, entry.ttl, entry.now)
            elif entry.what == "expire":
                for lease, (due, ttl, since) in list(self.due.items()):
                    if due <= time:
                        self.end(lease, ttl / 1000, since, entry.now)

    def end(self, lease: int, ttl: float, since: float, now: float) -> None:
        jumps = sum(since <= at <= now for at in self.jumps)
        least = ttl / (1 + DRIFT) - jumps * STEP_SECONDS_MAX
        self.early += now - since < least - 0.002  # two roundings to milliseconds
        self.late.append(now - since - ttl)
        del self.due[lease]

    def catch_up(self, replica: Replica, to: int) -> None:
        said = [at for at in range(replica.applied, to) if self.log[at].time is not None]
        replica.applied = max(replica.applied, to)
        if said:
            replica.clocks.anchor_recorded({S0: self.times[said[-1]]})

    def propose(self, what: str, lease: int = 0, ttl: int = 0) -> None:
        time = self.leader.clocks.read(S0)
        if time is not None:
            silent = self.mistake == "a renewal says no time" and what == "renew"
            self.log.append(Entry(self.now, None if silent else time, what, lease, ttl))

    def move(self) -> None:
        self.committed = len(self.log)
        self.commit()
        self.at = 1 - self.at
        for replica in self.replicas:
            replica.applied = len(self.log)
            replica.clocks.anchor_loaded({S0: self.time})
        self.elect()

    def run(self, seconds: float) -> None:
        while self.now < seconds:
            self.pass_seconds(self.rng.expovariate(self.often))
            if self.now > self.until:
                self.elect()
            if self.rng.random() < 0.5:
                self.committed = self.rng.randint(self.committed, len(self.log))
                self.commit()
                for replica in self.replicas:
                    if replica is self.leader or self.rng.random() < 0.7:
                        self.catch_up(replica, self.committed)
            clocks = self.leader.clocks
            if not clocks.can_advance_time and self.leader.applied >= self.first:
                clocks.become_leader()
            self.ask()
            self.disturb()

    def ask(self) -> None:
        time = self.leader.clocks.read(S0)
        if self.rng.random() < 0.6:  # most leases are renewed for a while, then left alone
            lease = self.rng.randrange(40)
            if int(self.now / 60) % 2 == lease % 2 or lease not in self.due:
                self.propose("renew", lease, self.rng.choice([5_000, 10_000, 30_000]))
        elif time is not None and any(due <= time for due, _, _ in self.due.values()):
            self.propose("expire")

    def disturb(self) -> None:
        often = 1 / self.often
        replica = self.rng.choice(self.replicas)
        if self.rng.random() < 0.06 * often and replica is not self.leader:
            replica.restart()
            if replica.applied:
                replica.clocks.anchor_loaded({S0: self.times[replica.applied - 1]})
        if self.rng.random() < 0.02 * often:
            self.rng.choice(self.replicas).jumped += self.rng.uniform(-3600, 3600)
            self.jumps.append(self.now)
        if self.rng.random() < 0.01 * often:
            self.move()


def simulate_clocks(  # type: ignore[no-untyped-def]
    seed: int, make: Callable[[SteadyClock], ShardClocks] = ShardClocks, mistake: str = ""
):
    world = World(seed, make, mistake)
    world.run([300, 2000][seed % 2])
    return world


@pytest.mark.parametrize("seed", some(range(12)))
def test_no_key_expires_early(seed: int) -> None:
    world = simulate_clocks(seed)

    assert len(world.late) > 100
    assert world.early == 0


@pytest.mark.long
@pytest.mark.parametrize(
    ("make", "mistake"),
    [
        pytest.param(Careless, "", id="a reading that the log does not set back"),
        pytest.param(ShardClocks, "before its barrier", id="a leader that tells the time too soon"),
        pytest.param(ShardClocks, "a renewal says no time", id="a renewal that says no time"),
    ],
)
def test_model_detects_injected_bugs(
    make: Callable[[SteadyClock], ShardClocks], mistake: str
) -> None:
    assert sum(simulate_clocks(seed, make, mistake).early for seed in range(8)) > 0


@pytest.mark.long
def test_reanchoring_the_clock_at_each_command_delays_expiry() -> None:
    """Each command loses its commit latency, which is up to several seconds here."""

    def lateness(make: Callable[[SteadyClock], ShardClocks]) -> float:
        late = sorted(each for seed in (0, 2, 8) for each in simulate_clocks(seed, make).late)
        return float(late[len(late) // 2])

    assert lateness(Restless) > 2 * lateness(ShardClocks)


def test_hour_long_pause_advances_the_clock_by_half_a_second() -> None:
    now = 100.0
    steady = SteadyClock(lambda: now)
    clocks = ShardClocks(steady)
    clocks.anchor_loaded({S0: 5_000})
    assert clocks.read(S0) is None, "the replica is not the leader"
    clocks.become_leader()

    now += 0.25
    assert clocks.read(S0) == 5_250
    now += 3600
    assert clocks.read(S0) == 5_750
    now -= 7200
    assert clocks.read(S0) == 5_750
