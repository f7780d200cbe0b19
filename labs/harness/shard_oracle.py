"""Shard invariants that the lab tests check after every command that a group applies."""

import asyncio
from typing import NoReturn

from labs.harness.edition import LabFailure
from raft.ports import Rows
from raft.types import GroupId, Index
from shardctrler.types import ShardId
from shardkv.common.types import Answer
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.commands import Command


class ShardInvariantChecker:
    """Checks that at most one group serves a shard (S1) and no configuration is skipped (S5).

    A group's state is that of the first replica to apply each command. The other replicas lag, so
    their state is ignored. A violation is raised from the loop and fails the run immediately,
    because raising it in the state machine would only stop that replica.
    """

    def __init__(self, nshards: int) -> None:
        self.hand_overs = 0
        # the latest command, as (entry index, position in the entry)
        self._seen: dict[GroupId, tuple[Index, int]] = {}
        self._numbers: dict[GroupId, int] = {}
        self._serving: list[GroupId | None] = [None] * nshards
        self._broken: list[LabFailure] = []

    def new_machine(self, gid: GroupId, nshards: int) -> StoreMachine:
        return _WatchedMachine(gid, nshards, self)

    def saw(self, machine: StoreMachine, index: Index, place: int) -> None:
        """Check `machine` after it applied the command at position `place` of entry `index`."""
        gid = machine.gid
        if (index, place) <= self._seen.get(gid, (Index(0), 0)):
            return
        self._seen[gid] = (index, place)
        before = self._numbers.get(gid, 0)
        if not before <= machine.config_number <= before + 1:
            self._fail(
                f"S5: group {gid} went from configuration {before} to {machine.config_number}"
            )
        self._numbers[gid] = machine.config_number
        for shard, owner in enumerate(self._serving):
            serves = machine.record(ShardId(shard)).phase is Phase.SERVING
            if serves and owner != gid:
                if owner is not None:
                    self._fail(f"S1: groups {owner} and {gid} both serve shard {shard}")
                self._serving[shard] = gid
                self.hand_overs += 1
            elif not serves and owner == gid:
                self._serving[shard] = None

    def served_by(self, gid: GroupId) -> int:
        """Return the number of shards that the group currently serves."""
        return self._serving.count(gid)

    def forget(self, gid: GroupId) -> None:
        """Forget a group that is permanently shut down, so that its gid can be reused.

        Raises:
            LabFailure: The group still serves a shard, which is lost with it.
        """
        served = [shard for shard, owner in enumerate(self._serving) if owner == gid]
        if served:
            raise LabFailure(f"group {gid} was shut down while still serving shards {served}")
        self._seen.pop(gid, None)
        self._numbers.pop(gid, None)

    def finish(self) -> None:
        """Raise the first recorded violation at the end of a run, if there is one."""
        if self._broken:
            raise self._broken[0]

    def _fail(self, text: str) -> None:
        failure = LabFailure(text)
        self._broken.append(failure)
        asyncio.get_running_loop().call_soon(_throw, failure)


class _WatchedMachine(StoreMachine):
    def __init__(self, gid: GroupId, nshards: int, watch: ShardInvariantChecker) -> None:
        super().__init__(gid, nshards)
        self._watch = watch
        self._entry, self._place = Index(0), 0  # `_index` belongs to the base class

    def apply(self, index: Index, command: bytes | Command, rows: Rows) -> Answer:
        answer = super().apply(index, command, rows)
        self._place = self._place + 1 if index == self._entry else 1
        self._entry = index
        self._watch.saw(self, index, self._place)
        return answer


def _throw(failure: LabFailure) -> NoReturn:
    raise failure
