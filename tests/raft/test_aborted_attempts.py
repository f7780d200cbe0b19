"""Tests that stale messages from an aborted attempt do not disturb the next attempt.

Each scenario runs twice. The second run continuously replays old messages of every type from all
earlier attempts. The newer attempt must have the same outcome, with no extra snapshot, no extra
election and almost no retransmitted entries.
"""

from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

import pytest

from raft.core.config import RaftConfig
from raft.core.messages import VoteReply
from raft.types import Index, ReplicaId, Role, Term
from tests.support.builders import N1, N2, NOW, core
from tests.support.raft_sim import Cluster, Faults

WINDOW = 3
STEPS = 40
STEP_SECONDS = 0.005


class Cost(NamedTuple):
    """The cost of one attempt."""

    campaigns: int
    entries: int
    snapshots: int


class Steady(Random):
    """Replaces the RNG, so that every message and every save takes a fixed time."""

    def random(self) -> float:
        return 0.5

    def choice(self, seq: Any) -> Any:
        return seq[0]


class Scenario(Cluster):
    """Three replicas on a reliable network, with an elected leader."""

    def __init__(self, *, disturbed: bool) -> None:
        small = RaftConfig(append_bytes_max=1, inflight_messages_max=WINDOW)
        super().__init__(1, size=3, faults=Faults(), config=small)
        self.disturbed = disturbed
        self.net = self.disk = Steady()
        self.run(3.0)
        self.follower = min(self.nodes.keys() - {self.leader().id})

    def write(self, entries: int) -> None:
        leader = self.leader()
        assert leader.core is not None
        for number in range(entries):
            leader.core.propose(b"%d" % number)
        self.turn(leader)

    def cut_off(self, replica: ReplicaId, seconds: float = 0.3) -> None:
        others = [other for other in self.nodes if other != replica]
        self.cut |= {pair for other in others for pair in ((other, replica), (replica, other))}
        self.run(seconds)

    def compact_all(self) -> None:
        leader = self.leader()
        assert leader.core is not None
        image, index = leader.image, leader.core.applied
        image.start = leader.core.compact(Index(index))
        image.state = tuple(leader.applied)
        image.entries = [entry for entry in image.entries if entry.index > index]

    def attempt(self, seconds: float = 2.0, *, repaired: bool = True) -> Cost:
        """Run one attempt, replaying old messages if `disturbed` is set, and return its cost."""
        if repaired:
            self.cut.clear()
        before = self._spent()
        past = self.leftovers() if self.disturbed else []
        for _ in range(STEPS):
            self.run(STEP_SECONDS)
            for again in past:
                again()
        self.run(seconds)
        spent = self._spent()
        if repaired:
            assert all(node.applied == self.leader().applied for node in self.nodes.values())
        return Cost(*(now - then for now, then in zip(spent, before, strict=True)))

    def _spent(self) -> Cost:
        term = max(node.core.term for node in self.nodes.values() if node.core)
        return Cost(term, self.entries_sent, self.snapshots_sent)


def catching_up(scenario: Scenario) -> Cost:
    """A lagging follower needs entries. In an earlier attempt, it rejected some and accepted others
    before it was partitioned again."""
    for seconds in (0.11, 0.12, 0.13):
        scenario.cut_off(scenario.follower)
        scenario.write(20)
        scenario.run(0.3)
        scenario.cut.clear()
        scenario.run(seconds)
    scenario.cut_off(scenario.follower)
    return scenario.attempt()


def a_snapshot(scenario: Scenario) -> Cost:
    """A snapshot is lost in transit, and a newer one replaces it."""
    scenario.cut_off(scenario.follower)
    scenario.write(20)
    scenario.run(0.3)
    scenario.compact_all()
    scenario.cut.clear()
    scenario.run(0.12)
    scenario.cut_off(scenario.follower)
    scenario.write(10)
    scenario.run(0.3)
    scenario.compact_all()
    return scenario.attempt()


def a_campaign(scenario: Scenario) -> Cost:
    """The leader is gone, and another replica has already campaigned without success."""
    scenario.cut_off(scenario.follower, 3.0)
    scenario.attempt()
    scenario.cut_off(scenario.leader().id, 0.0)
    return scenario.attempt(5.0, repaired=False)


@pytest.mark.long
@pytest.mark.parametrize("tried", [catching_up, a_snapshot, a_campaign])
def test_stale_messages_do_not_disturb_a_newer_attempt(
    tried: Callable[[Scenario], Cost],
) -> None:
    alone, disturbed = tried(Scenario(disturbed=False)), tried(Scenario(disturbed=True))

    assert any(alone), "the attempt did nothing"
    # The rejection of an old append can look like that of one in flight, which is then resent.
    assert disturbed._replace(entries=alone.entries) == alone
    assert disturbed.entries <= alone.entries + WINDOW


def test_stale_pre_vote_rejection_does_not_fail_current_round() -> None:
    """The voter rejected while it had a leader and now grants. Both rounds are in the same term."""
    replica = core(1, "1")
    replica.tick(replica.deadline)

    replica.step(VoteReply(N2, N1, Term(1), False, pre=True), NOW)
    replica.step(VoteReply(N2, N1, Term(2), True, pre=True), NOW)

    assert replica.role is Role.CANDIDATE
