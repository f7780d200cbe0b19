"""The reads that wait at one replica, until its state holds all that was acknowledged before them.

A read first waits for a round of confirmations (`raft/core/reads.py`), which tells the index up to
which the state must go, and then until that much is applied here. All reads that wait when a round
begins share it. There is one round at a time; what comes meanwhile is the next round.

The same questions tell how old the replica's state is (`staleness.py`).
"""

import asyncio
from collections.abc import Callable
from typing import Final

from raft.core.ready import ReadState
from raft.errors import NotLeader, Unavailable
from raft.host.quiescence import QuiescentRaft
from raft.host.staleness import Staleness
from raft.types import Index, Member, Role

READS_LATE_SECONDS: Final = 0.01  # a loop's timer may ring early by its clock's resolution

Reads = list["asyncio.Future[None]"]


class ReadBarriers:
    """Of one replica in one life.

    Args:
        boot: A number no earlier life of this node used; it makes the names of questions unique.
        wake: Asks for a turn of the replica.
        leader: Who leads, as far as the replica knows.
    """

    __slots__ = (
        "_context_prefix", "_core", "_expire_at", "_leader", "_loop", "_number", "_timer", "_wake",
        "asked", "ready", "staleness", "waiting",
    )  # fmt: skip

    def __init__(
        self,
        core: QuiescentRaft,
        boot: int,
        wake: Callable[[], None],
        leader: Callable[[], Member | None],
    ) -> None:
        self._core = core
        self._wake = wake
        self._leader = leader
        self._loop = asyncio.get_running_loop()
        self._context_prefix = boot.to_bytes(8, "big")
        self._number = 0
        self._expire_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self.waiting: Reads = []
        """For the next round."""
        self.asked: dict[bytes, Reads] = {}
        """For the round under way, by the name of its question."""
        self.ready: list[tuple[Index, Reads]] = []
        """Until so much is applied."""
        self.staleness = Staleness()

    def ask(self) -> None:
        """Begin the next round, if reads wait for it and none is under way."""
        if self.asked and not self._round_was_lost():
            return
        if not self.waiting:
            return
        context = self.new_context()
        self.asked[context] = self.waiting
        self.waiting = []
        self.staleness.asked(context, self._loop.time())
        self._core.read_index(context)
        if self._core.role is not Role.LEADER:
            # Nothing else may ever wake a replica that is cut off and no voter: it has no timer.
            seconds = self._core.config.election_seconds_max
            self._expire_at = self._loop.time() + seconds
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_at(self._expire_at + READS_LATE_SECONDS, self._wake)

    def new_context(self) -> bytes:
        """Names one question; no other of this replica, in any life, has the same name."""
        self._number += 1
        return self._context_prefix + self._number.to_bytes(8, "big")

    def stay_fresh(self, now: float) -> None:
        """The leader was heard: ask it now and then how far it is, for reads with a bound."""
        if self._core.config.checks_quorum and self._core.role is not Role.LEADER:
            context = self.new_context()
            self.staleness.asked(context, now, patient=True)
            self._core.read_index(context, patient=True)

    def _round_was_lost(self) -> bool:
        """Whether a follower's question to its leader, or the answer, must have been lost: then
        those who asked are told so. A leader's own rounds end with its leadership at the latest."""
        if self._core.role is Role.LEADER or self._loop.time() < self._expire_at:
            return False
        lost, self.asked = self.asked, {}
        for futures in lost.values():
            for future in futures:
                if not future.done():
                    future.set_exception(Unavailable("the leader did not confirm the read in time"))
        return True

    def confirmed(self, read: ReadState, applied: Index) -> None:
        """An answer has come, or a refusal (index 0)."""
        self.staleness.answered(read, applied)
        futures = self.asked.pop(read.context, None)
        if futures is None:
            return
        if read.index == 0:
            for future in futures:
                if not future.done():
                    future.set_exception(NotLeader(self._leader()))
        else:
            self.ready.append((read.index, futures))
            self.serve(applied)
        if self.waiting:
            self._wake()

    def serve(self, applied: Index) -> None:
        """The state holds everything up to `applied`: let those read who waited for no more."""
        self.staleness.applied(applied)
        waiting: list[tuple[Index, Reads]] = []
        for index, futures in self.ready:
            if index > applied:
                if not all(future.done() for future in futures):  # else they were given up
                    waiting.append((index, futures))
                continue
            for future in futures:
                if not future.done():
                    future.set_result(None)
        self.ready = waiting

    def stop(self, error: Exception) -> None:
        """Nobody reads here any more."""
        if self._timer is not None:
            self._timer.cancel()
        rounds = [self.waiting, *self.asked.values(), *(futures for _, futures in self.ready)]
        self.waiting, self.asked, self.ready = [], {}, []
        for futures in rounds:
            for future in futures:
                if not future.done():
                    future.set_exception(error)
