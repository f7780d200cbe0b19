"""Tests that a leader gives up leadership when its own disk is the slow one, and only then.

Reference: dissertation, section 10.2.1 (a leader may commit an entry before writing it to its own
disk).
"""

from collections.abc import Iterable

import pytest

from raft.core.disk_wait import FollowerDiskWait, LeaderDiskWait
from raft.core.messages import AnyMessage, HeartbeatReply, TimeoutNow
from raft.core.raft import Raft
from raft.types import Index, ReplicaId, Role
from tests.support.builders import NOW, PRODUCTION, ack, leader

E = PRODUCTION.election_seconds_max
START = NOW + 10


def test_disk_wait_tracks_oldest_unsaved_entry() -> None:
    disk = LeaderDiskWait()

    waited = [
        disk.measure(Index(durable), Index(last), now)
        for durable, last, now in [
            (5, 5, 0.0),  # nothing is waiting
            (5, 6, 0.1),  # 6 starts to wait
            (5, 9, 1.1),  # so do 7 to 9
            (6, 9, 2.1),  # 6 is durable
            (8, 9, 3.1),  # 9 has waited since it was first seen, at 1.1
            (9, 9, 4.1),
        ]
    ]

    assert waited == pytest.approx([0.0, 0.0, 1.0, 1.0, 2.0, 0.0])


def test_truncation_resets_disk_wait() -> None:
    disk = LeaderDiskWait()
    disk.measure(Index(0), Index(9), 0.0)

    assert disk.measure(Index(0), Index(4), 5.0) == 0.0


def test_disk_wait_tracking_uses_bounded_memory() -> None:
    """The wait may never end: a sole voter has no followers to be ahead, and with one of three
    voters dead the others cannot advance."""
    disk = FollowerDiskWait(5.0)
    for beat in range(10_000):
        assert disk.measure(Index(0), Index(beat), beat / 10) <= 5.0
    assert len(disk._disk._samples) < 100

    assert disk.measure(Index(10_000), Index(10_000), 1010.0) < 2.0, (
        "old samples must soon be discarded"
    )


class Slow:
    """A leader whose saves never complete, with followers whose replies the test controls."""

    def __init__(self) -> None:
        self.core: Raft = leader(1)
        self.said: list[AnyMessage] = []
        self.now = START

    def run(self, seconds: float, acking: Iterable[int]) -> None:
        """Advance time. Followers in `acking` acknowledge everything; others only answer
        heartbeats."""
        acking = tuple(acking)
        until = self.now + seconds
        while self.now < until and self.core.role is Role.LEADER:
            self.now = max(self.core.deadline, self.now + 0.001)
            self.core.tick(self.now)
            while ready := self.core.ready():  # no save completes
                self.said += ready.early_messages + ready.messages
            for follower, progress in list(self.core.progress.items()):
                if follower in acking:
                    last = self.core.log.last.index
                    self.core.step(ack(follower, self.core, last), self.now)
                elif self.core.role is Role.LEADER:
                    reply = HeartbeatReply(
                        follower, self.core.id, self.core.term, progress.acked_round, progress.match
                    )
                    self.core.step(reply, self.now)

    @property
    def transfer_targets(self) -> list[ReplicaId]:
        return [message.target for message in self.said if isinstance(message, TimeoutNow)]


def test_slow_disk_leader_transfers_to_caught_up_voter() -> None:
    slow = Slow()
    slow.core.propose(b"x")

    slow.run(2 * E - 0.05, acking=(2, 3))
    assert slow.transfer_targets == [] and slow.core.slow_disk_at < 0, (
        "one long sync must be tolerated"
    )
    slow.run(0.3, acking=(2, 3))

    assert slow.transfer_targets == [2]
    assert slow.core.slow_disk_at == pytest.approx(slow.now, abs=0.2), (
        "the slow disk must be remembered for a while"
    )


def test_slow_disk_leader_steps_down_if_transfer_fails() -> None:
    slow = Slow()
    slow.core.propose(b"x")

    slow.run(3 * E + 0.3, acking=(2, 3))

    assert slow.core.role is Role.FOLLOWER
    assert slow.now - START < 3 * E + 0.3


def test_slow_but_progressing_disk_is_detected() -> None:
    """Syncs of 1.5 E run back to back, so an entry soon waits more than 2 E to become durable."""
    slow = Slow()
    for _ in range(4):
        slow.core.propose(b"x")
        saving = slow.core.log.last
        slow.run(0.75 * E, acking=(2, 3))
        slow.core.propose(b"y")
        slow.run(0.75 * E, acking=(2, 3))
        slow.core.propose(b"z")
        if slow.core.role is Role.LEADER and not slow.transfer_targets:
            slow.core.on_persisted(Index(saving.index - 1), saving.term)

    assert slow.transfer_targets[:1] == [2]


@pytest.mark.parametrize("acking", [(), (2,)], ids=["nobody", "one of two"])
def test_leader_stays_when_followers_are_not_ahead(acking: tuple[int, ...]) -> None:
    """A transfer gains nothing if all disks are slow, or if no majority of followers has the
    entry."""
    slow = Slow()
    slow.core.propose(b"x")

    slow.run(5 * E, acking=acking)

    assert slow.core.role is Role.LEADER
    assert slow.transfer_targets == []


def test_leader_stays_without_unsaved_entries() -> None:
    slow = Slow()

    slow.run(5 * E, acking=(2, 3))

    assert slow.core.role is Role.LEADER
    assert slow.transfer_targets == []
