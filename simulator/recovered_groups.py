"""Adjustment of the store's oracle for the data that a recovery loses.

`simulator/store_invariants.py` tracks what each group has applied. When a group loses its quorum
and is recovered from a lagging survivor, some of that is rolled back, and `ctl recover plan`
announces how much. This module applies the same rollback to the oracle, after which all of its
invariants hold as before.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from math import inf
from typing import NamedTuple

from raft.ports import Reader
from raft.types import GroupId, Index, Term
from shardctrler.types import ShardId
from shardkv.common.types import Answer
from shardkv.group.statemachine.rows import DATA, decode_row, generation_prefix
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.commands import IdempotencyKey
from simulator.history import Operation
from simulator.observer import Observer

Origin = tuple[GroupId, Index]
"""A log entry, identified by group and index."""


class State(NamedTuple):
    """The state of a key between two writes."""

    value: bytes | None
    version: int
    since: float


@dataclass(slots=True)
class KeyTimeline:
    """The canonical history of one key."""

    states: list[State] = field(default_factory=lambda: [State(None, 0, 0.0)])
    observed: int = 0
    """The index of the newest state that any client has observed."""
    batched: dict[int, tuple[tuple[bytes, int], ...]] = field(default_factory=dict)
    """For each state that a batch produced, all (key, state index) pairs of that batch."""
    origins: list[Origin | None] = field(default_factory=lambda: [None])
    """The log entry that produced each state."""
    rollback: tuple[float, int] = (-1.0, 0)
    """The time of the last rollback, and the newest state that clients had observed after it."""
    versions: dict[int, bytes | None] = field(default_factory=dict)
    """The value of every version ever assigned, including those of lost states."""


@dataclass(slots=True)
class TrackedGroup:
    """The tracked part of one group's canonical state."""

    at: tuple[int, int] = (0, -1)
    answers: dict[tuple[int, int], Answer] = field(default_factory=dict)
    number: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class OracleState:
    """The oracle's state, which this module modifies when data is lost."""

    observer: Observer
    now: Callable[[], float]
    groups: dict[GroupId, TrackedGroup]
    serving: list[GroupId | None]
    answers: dict[tuple[int, int, int], tuple[Answer, GroupId, Term, Index]]
    by_token: dict[tuple[int, IdempotencyKey], tuple[Answer, GroupId, Index]]
    keys: dict[bytes, KeyTimeline]
    effects: dict[tuple[bytes, bytes], int]


class RecoveryOracle:
    """Tracker of what a group keeps and loses in a recovery (`ctl recover`).

    A group is recovered from one survivor. Committed entries that the survivor lacks are lost. As
    the plan announces, the following key states are lost with them:

    - For a shard that the group served or was migrating in or out, and that no other group has: the
      states that those entries produced.
    - For a shard that restarts empty: all states.

    A shard that no group served at that time was migrating, so its next owner may have all of it.

    No group serves an affected shard until one takes it over. At that point, its data must equal
    the oracle's: nothing beyond the announced data is lost, and nothing extra is present (C8).
    Shards that other groups hold are unaffected. Responses that clients received about lost states
    were correct at the time.

    Attributes:
        announced: The shards that will restart empty, according to the plan.
    """

    def __init__(self, oracle: OracleState, shard_of: Callable[[bytes], ShardId]) -> None:
        self._oracle, self._shard_of = oracle, shard_of
        self.announced: dict[ShardId, None] = {}
        self.lost: dict[bytes, tuple[float, float]] = {}
        """For each key, the time interval in which the results that clients saw may be lost."""
        self._lost_values: dict[tuple[bytes, bytes | None], None] = {}  # the values of lost writes
        self._unchecked: dict[
            ShardId, tuple[GroupId, Index]
        ] = {}  # rolled back, but not yet compared
        # the group and entry that took over each shard
        self._taken: dict[ShardId, tuple[GroupId, Index]] = {}
        self._survivor_last: dict[
            GroupId, Index
        ] = {}  # the last log index of each group's survivor

    def roll_back(self, gid: GroupId, agreed: Index, end: Index) -> None:
        """Roll back the oracle because group `gid` is recovered from a survivor.

        Args:
            agreed: The index up to which the survivor's log matches the committed entries.
            end: The survivor's last index. Entries after `agreed` were not known to be committed,
                but will be.
        """
        oracle = self._oracle
        group = oracle.groups[gid]
        group.answers = {at: it for at, it in group.answers.items() if at[0] <= agreed}
        group.at = min(group.at, (int(agreed), 2**62))
        group.number = 0
        self._survivor_last[gid] = end
        for number, owner in enumerate(oracle.serving):
            shard = ShardId(number)
            if owner == gid:
                # Writes from before the shard left and returned came back with the shard transfer.
                by, taken = self._taken.get(shard, (gid, Index(0)))
                self._roll_back_shard(shard, gid, max(agreed, taken) if by == gid else agreed)
            if owner in (None, gid):
                oracle.serving[number] = None
                self._unchecked[shard] = (gid, agreed)

    def _roll_back_shard(self, shard: ShardId, gid: GroupId, agreed: Index) -> None:
        """Discard what group `gid` did to a shard in entries after `agreed`."""
        oracle = self._oracle
        for request, (_, by, _, index) in list(oracle.answers.items()):
            if by == gid and index > agreed and request[0] == shard:
                del oracle.answers[request]
        for named, (_, by, index) in list(oracle.by_token.items()):
            if by == gid and index > agreed and named[0] == shard:
                del oracle.by_token[named]
        for name, key in oracle.keys.items():
            if self._shard_of(name) == shard:
                self._drop_lost_states(
                    name, key, lambda origin: origin[0] == gid and origin[1] > agreed
                )

    def on_group_lost(self, gid: GroupId) -> None:
        """Record that group `gid` has lost all replicas and will be abandoned (`ctl abandon`).

        A shard stays with any group that holds all of it, without the lost group's later writes.
        The other shards restart empty.
        """
        self.roll_back(gid, Index(0), Index(0))

    def _drop_lost_states(
        self, name: bytes, key: KeyTimeline, is_lost: Callable[[Origin], bool]
    ) -> None:
        """Drop a key's newest states for as long as the entries that produced them are lost."""
        oracle, since, before = self._oracle, self._oracle.now(), len(key.states)
        while (origin := key.origins[-1]) is not None and is_lost(origin):
            since = key.states.pop().since
            key.origins.pop()
        left = len(key.states)
        key.observed = min(key.observed, left - 1)
        key.rollback = (oracle.now(), key.observed)
        if left < before:
            self._record_loss(name, since)
        key.batched = {at: its for at, its in key.batched.items() if at < left}
        for named, at in list(oracle.effects.items()):
            if named[0] == name and at >= left:
                del oracle.effects[named]
                self._lost_values[named] = None
                oracle.observer.probe("acknowledged write lost with a majority")

    def _record_loss(self, name: bytes, since: float) -> None:
        earliest = min(since, self.lost.get(name, (since, 0.0))[0])
        self.lost[name] = (earliest, self._oracle.now())

    def check_takeover(
        self, machine: StoreMachine, index: Index, shard: ShardId, rows: Reader
    ) -> None:
        """Check the data of a shard that a group takes over at `index`.

        The check applies to the first takeover after a rollback, and to shards that the plan
        announced. The data must equal the oracle's, except that an announced shard may be empty.
        """
        self._taken[shard] = (machine.gid, index)
        if shard not in self._unchecked and shard not in self.announced:
            return
        lost = self._unchecked.pop(shard, None)
        oracle = self._oracle
        prefix = generation_prefix(shard, machine.record(shard).generation) + DATA
        found: dict[bytes, tuple[bytes | None, int]] = {}
        for name in [name for name in oracle.keys if self._shard_of(name) == shard]:
            row = rows.get(prefix + name)
            value, version = (None, 0) if row is None else decode_row(prefix + name, row)
            found[name] = (value, version)
        if shard in self.announced and all(state == (None, 0) for state in found.values()):
            self._reset_shard(shard, found)
            return
        if lost is not None and any(
            state != self._last_state(name) for name, state in found.items()
        ):
            # The shard was migrating, and the destination had not yet received all of it.
            self._roll_back_shard(shard, *lost)
        for name, state in found.items():
            if state != self._last_state(name):
                oracle.observer.fail(
                    "C8",
                    f"group {machine.gid} took over shard {shard} after a recovery with "
                    f"{state} at {name!r}, but the recovery plan implies {self._last_state(name)}",
                )

    def _last_state(self, name: bytes) -> tuple[bytes | None, int]:
        last = self._oracle.keys[name].states[-1]
        return last.value, last.version

    def _reset_shard(self, shard: ShardId, names: Iterable[bytes]) -> None:
        oracle = self._oracle
        del self.announced[shard]
        for name in names:
            key = oracle.keys[name]
            if len(key.states) > 1:
                self._drop_lost_states(name, key, lambda origin: True)
                self._record_loss(name, 0.0)
        for request in [request for request in oracle.answers if request[0] == shard]:
            del oracle.answers[request]
        for named in [named for named in oracle.by_token if named[0] == shard]:
            del oracle.by_token[named]
        oracle.observer.probe("shard begun anew, as the plan said")

    def is_survivor_entry(self, gid: GroupId, index: Index) -> bool:
        """Return whether an entry may come from a survivor's log, in place of a lost entry.

        If so, a client may have been told that the write failed, based on the lost entry.
        """
        return index <= self._survivor_last.get(gid, 0)

    def lost_since(self, key: bytes, began: float) -> bool:
        """Return whether any write to a key has been lost since `began`."""
        return began <= self.lost.get(key, (0.0, -1.0))[1]

    def is_lost(self, operation: Operation) -> bool:
        """Return whether what an operation wrote or read may have been lost."""
        since, until = self.lost.get(operation.key, (0.0, -1.0))
        return operation.began <= until and operation.ended >= since

    def without_lost(self, operations: Iterable[Operation]) -> list[Operation]:
        """Return the history without lost operations, for the black-box checkers.

        A write that may be lost gets an unknown outcome. A read that may have seen a lost state was
        correct at the time, and is removed.
        """
        kept = []
        for one in operations:
            if not self.is_lost(one):
                kept.append(one)
            elif one.is_write and one.happened is not False:
                kept.append(replace(one, happened=None, ended=inf))
        return kept
