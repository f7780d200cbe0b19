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
from raft.core.reads import LeaderReads, Read, respond_to_read
from raft.core.state import State
from raft.disk.log_store import LogStore
from raft.types import (
    NO_REPLICA,
    Entry,
    GroupId,
    HardState,
    ReplicaId,
)

Patcher = Callable[[object, str, Any], None]
"""A function that patches an attribute of a class or module until the run ends."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Bug:
    """An injectable bug, selected by name with `--bug`."""

    name: str
    description: str
    inject: Callable[[Patcher], None]
    faults: tuple[str, ...]
    """The default faults, which expose the bug quickly."""
    seed: int
    """The first seed to try. One of the next `SEEDS_MAX` seeds exposes the bug."""


def _inject_two_votes(patch: Patcher) -> None:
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

    patch(raft.core.election, "can_grant_vote", broken)
    patch(LogStore, "save", careless)


def _inject_half_quorum(patch: Patcher) -> None:
    def committed(self: VoterConfig, acked: Callable[[ReplicaId], int]) -> int:
        ordered = sorted((acked(voter) for voter in self.voters), reverse=True)
        return ordered[max(1, len(ordered) // 2) - 1]

    patch(VoterConfig, "quorum_acked", committed)


def _inject_stale_reads(patch: Patcher) -> None:
    def broken(self: LeaderReads, read: Read) -> None:
        respond_to_read(self._state, read, self._state.commit)

    patch(LeaderReads, "add", broken)


def _inject_always_truncate(patch: Patcher) -> None:
    def broken(state: State, entries: tuple[Entry, ...]) -> None:
        if entries:
            if entries[0].index <= state.log.last.index:
                state.log.truncate(entries[0].index)
            state.log.append(entries)

    patch(raft.core.replication, "_truncate_and_append", broken)


BUGS: Final = (
    Bug(
        name="two-votes",
        description="a server votes twice in the same term",
        inject=_inject_two_votes,
        faults=("second-candidate", "transfer"),
        seed=61,
    ),
    Bug(
        name="half",
        description="the leader commits an entry that only half of the servers have",
        inject=_inject_half_quorum,
        faults=("partition", "isolate", "crash"),
        seed=5,
    ),
    Bug(
        name="stale-reads",
        description="the leader serves reads without confirming its leadership with a quorum",
        inject=_inject_stale_reads,
        faults=("partition", "isolate"),
        seed=4,
    ),
    Bug(
        name="cut-always",
        description="a follower truncates its log on every AppendEntries, even without a conflict",
        inject=_inject_always_truncate,
        faults=("reordering", "duplication", "delay", "loss"),
        seed=1,
    ),
)
SECONDS: Final = 5.0
SEEDS_MAX: Final = 40
"""Number of seeds to try, since a change to the simulator changes what each seed does."""
TOPOLOGY: Final = "T0"
"""A single group, which keeps the visualization simple."""
BUGS_BY_NAME: Final = {bug.name: bug for bug in BUGS}


@contextmanager
def injected_bug(name: str | None) -> Iterator[None]:
    """Inject the named bug for the duration of the context. Do nothing if `name` is None."""
    with ExitStack() as stack:

        def patch(where: object, attribute: str, value: Any) -> None:
            stack.callback(setattr, where, attribute, getattr(where, attribute))
            setattr(where, attribute, value)

        if name is not None:
            BUGS_BY_NAME[name].inject(patch)
        yield
