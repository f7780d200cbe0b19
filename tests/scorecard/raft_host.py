"""Scorecard rows for reads and leadership transfer in one group, and mutations for scripts."""

from typing import Any

import pytest

from raft.core.leader import Leader
from raft.core.raft import Raft
from raft.disk.log_store import LogStore
from raft.host.replica import Replica
from raft.types import EntryKind, ReplicaId
from tests.raft.test_safeguards import Safeguard
from tests.scorecard.trials import Row, chaos

Patch = pytest.MonkeyPatch


def any_message_restarts_the_timer(patch: Patch) -> None:
    step = Raft.step

    def broken(self: Raft, message: Any, now: float) -> None:
        step(self, message, now)
        self._state.restart_election_timer(now)

    patch.setattr(Raft, "step", broken)


def skip_no_op_entry(patch: Patch) -> None:
    append = Leader.append

    def broken(self: Leader, kind: EntryKind, data: bytes) -> Any:
        return self._state.log.last if kind is EntryKind.EMPTY else append(self, kind, data)

    patch.setattr(Leader, "append", broken)


def never_stop_replica(patch: Patch) -> None:
    """A replica keeps running after any error."""
    patch.setattr(Replica, "stop", lambda self, because: None)


def read_on_a_follower(patch: Patch) -> None:
    barrier = Replica.read_barrier

    def broken(self: Replica) -> Any:
        if self.is_leader:
            return barrier(self)
        future = self._loop.create_future()
        future.set_result(None)
        return future

    patch.setattr(Replica, "read_barrier", broken)


def a_transfer_outlives_its_term(patch: Patch) -> None:
    become_follower, init = Raft._become_follower, Leader.__init__

    def save_transfer(self: Raft, *args: Any) -> None:
        leader = self._leader
        if leader is not None and leader.transfer is not None:
            self._state.kept = leader.transfer._replace(  # type: ignore[attr-defined]
                expires_at=float("inf")
            )
        become_follower(self, *args)

    def restore_transfer(self: Leader, state: Any, now: float) -> None:
        init(self, state, now)
        self.transfer = getattr(state, "kept", None)

    patch.setattr(Raft, "_become_follower", save_transfer)
    patch.setattr(Leader, "__init__", restore_transfer)


def forget_tombstones(patch: Patch) -> None:
    patch.setattr(LogStore, "tombstone", lambda self, gid: ReplicaId(0))


def rows() -> list[Row]:
    reads = Safeguard("D11", "", read_on_a_follower, ("R14",), knobs={"reads": 0.7})
    return [
        Row("D11", "followers serve reads from local state",
            read_on_a_follower, ("R14",), chaos(reads)),
        Row("D13", "a leadership transfer outlives its term", a_transfer_outlives_its_term,
            ("R16", "L2"), chaos(Safeguard("D13", "", never_stop_replica, ()))),
    ]  # fmt: skip
