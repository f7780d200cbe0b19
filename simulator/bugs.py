"""Known bugs that `simulate --bug` injects into the project's Raft to demonstrate their effects.

Each bug disables one safeguard by monkey patching, for a single run. Each also names the faults
that expose it quickly, so that `--bug NAME` needs no other flags.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any, Final

import raft.core.election
import raft.core.replication
from raft.core.messages import RequestVote
from raft.core.quorum import VoterConfig
from raft.core.reads import LeaderReads, Read, answer
from raft.core.state import State
from raft.disk.log_store import LogStore
from raft.types import (
    NO_REPLICA,
    Entry,
    GroupId,
    HardState,
    ReplicaId,
)

Put = Callable[[object, str, Any], None]
"""A function that patches an attribute of a class or module until the run ends."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Bug:
    """An injectable bug, selected by name with `--bug`."""

    name: str
    what: str
    plant: Callable[[Put], None]
    faults: tuple[str, ...]
    """The default faults, which expose the bug quickly."""
    seed: int
    """The first seed to try. One of the next `SEEDS_MAX` seeds exposes the bug."""


def _two_votes(put: Put) -> None:
    def broken(state: State, request: RequestVote) -> bool:
        return request.last.is_up_to_date_with(state.log.last)

    save = LogStore.save

    def careless(
        self: LogStore, gid: GroupId, hard_state: HardState | None, entries: Sequence[Entry] = ()
    ) -> "asyncio.Future[None]":
        """Bypass the log store's own double-vote check, which would stop the replica."""
        if hard_state is not None:
            group = self._groups[gid]
            group.hard_state = HardState(group.hard_state.term, NO_REPLICA)
        return save(self, gid, hard_state, entries)

    put(raft.core.election, "can_grant_vote", broken)
    put(LogStore, "save", careless)


def _half_is_enough(put: Put) -> None:
    def committed(self: VoterConfig, acked: Callable[[ReplicaId], int]) -> int:
        ordered = sorted((acked(voter) for voter in self.voters), reverse=True)
        return ordered[max(1, len(ordered) // 2) - 1]

    put(VoterConfig, "committed", committed)


def _stale_reads(put: Put) -> None:
    def broken(self: LeaderReads, read: Read) -> None:
        answer(self._state, read, self._state.commit)

    put(LeaderReads, "add", broken)


def _cut_always(put: Put) -> None:
    def broken(state: State, entries: tuple[Entry, ...]) -> None:
        if entries:
            if entries[0].index <= state.log.last.index:
                state.log.truncate(entries[0].index)
            state.log.append(entries)

    put(raft.core.replication, "_reconcile", broken)


BUGS: Final = (
    Bug(
        name="two-votes",
        what="a server votes twice in the same term",
        plant=_two_votes,
        faults=("second-candidate", "transfer"),
        seed=61,
    ),
    Bug(
        name="half",
        what="the leader commits an entry that only half of the servers have",
        plant=_half_is_enough,
        faults=("partition", "isolate", "crash"),
        seed=5,
    ),
    Bug(
        name="stale-reads",
        what="the leader serves reads without confirming its leadership with a quorum",
        plant=_stale_reads,
        faults=("partition", "isolate"),
        seed=4,
    ),
    Bug(
        name="cut-always",
        what="a follower truncates its log on every AppendEntries, even without a conflict",
        plant=_cut_always,
        faults=("reordering", "duplication", "delay", "loss"),
        seed=1,
    ),
)
SECONDS: Final = 5.0
SEEDS_MAX: Final = 40
"""Number of seeds to try, since a change to the simulator changes what each seed does."""
TOPOLOGY: Final = "T0"
"""A single group, which keeps the visualization simple."""
NAMES: Final = {bug.name: bug for bug in BUGS}


@contextmanager
def planted(name: str | None) -> Iterator[None]:
    """Inject the named bug for the duration of the context. Do nothing if `name` is None."""
    with ExitStack() as stack:

        def put(where: object, attribute: str, value: Any) -> None:
            stack.callback(setattr, where, attribute, getattr(where, attribute))
            setattr(where, attribute, value)

        if name is not None:
            NAMES[name].plant(put)
        yield
