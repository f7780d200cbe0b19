"""Raises a group's versions to the time of day, whenever it may have forgotten some of them.

Nothing in a store's files shows that they are its latest. They may be a copy, a disk snapshot or a
restored backup, and a process may even continue from a snapshot of its memory.

Invariant: a leader admits no write until it has raised the versions of every shard that it serves,
after the last of these events:

- Its node has started on files from an earlier run.
- Its wall clock has been stepped, as it is when a machine resumes.
- One of its shards has begun a new epoch, and so has lost writes (`statemachine/shard.py`).

Versions are raised to the time in microseconds (`wall_clocks.py`). That is above every version that
any copy of the store has issued, because those were raised to an earlier time, and no shard takes a
million writes per second. A shard that arrives later inherits the time from the group's others.

A store in its first run has nothing to forget, so its versions count from 1.
"""

import asyncio
import logging
from typing import Final

from raft.errors import RaftError
from raft.host.background import start_background_task, wait_shielded
from raft.host.replica import Replica
from shardkv.common.types import Answer
from shardkv.group.server.group_machine import GroupStateMachine
from shardkv.group.server.wall_clocks import WallClocks
from shardkv.group.statemachine.epochs import CLOCK_MICROSECONDS_MIN
from shardkv.group.statemachine.phases import SERVING_PHASES
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import DOWNTIME_FORMAT, RaiseVersions

log = logging.getLogger("shardkv.versions")

STEP_SECONDS_MIN: Final = 5.0
"""A smaller step of the wall clock is a correction. A rollback takes longer."""


class VersionRaiser:
    """Proposes `RaiseVersions` for one replica's shards while it leads the group.

    Args:
        is_first_run: Whether this process has created all of the node's replicas.
    """

    def __init__(
        self,
        replica: Replica,
        rsm: GroupStateMachine,
        machine: StoreMachine,
        clocks: WallClocks,
        *,
        is_first_run: bool,
    ) -> None:
        self._replica = replica
        self._rsm = rsm
        self._machine = machine
        self._clocks = clocks
        self._wall = clocks.wall
        self._now = asyncio.get_running_loop().time
        # How far the wall clock was ahead of the loop's when the versions were known to be safe.
        self._offset = self._wall() - self._now() if is_first_run else None
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False
        if not clocks.is_embedded:  # The next leader may be a new node in its first run.
            rsm.listen(self._start_if_needed)

    def close(self) -> None:
        self._is_closed = True
        if self._task is not None:
            self._task.cancel()

    def is_needed(self) -> bool:
        """Return whether writes must wait for `raise_versions`."""
        machine, replica, offset = self._machine, self._replica, self._offset
        is_stepped = offset is None or abs(self._wall() - self._now() - offset) >= STEP_SECONDS_MIN
        if not is_stepped and not machine.unraised:
            return False
        if machine.level < DOWNTIME_FORMAT:  # Entries that are not applied yet may raise the level.
            return replica.store.applied.term != replica.core.term
        return bool(self._served())

    async def raise_versions(self) -> None:
        """Try to raise the versions. If this replica loses its leadership, that stays needed."""
        await wait_shielded(self._ensure_task())

    def _start_if_needed(self) -> None:
        if self._rsm.is_leader and not self._is_closed and self.is_needed():
            self._ensure_task()

    def _ensure_task(self) -> "asyncio.Task[None]":
        if self._task is None or self._task.done():
            self._task = start_background_task(self._raise(), "failed to raise the versions")
        return self._task

    async def _raise(self) -> None:
        machine, offset = self._machine, self._wall() - self._now()
        try:
            await self._rsm.read()
        except RaftError as error:
            log.debug("group %d: cannot raise the versions yet: %s", machine.gid, error)
            return
        if not self.is_needed():
            return
        time = await self._choose_time()
        while commands := [
            RaiseVersions(held.id, time)
            for held in self._served()
            if held.raised_at < time or held.id in machine.unraised
        ]:
            outcomes = await self._rsm.submit_frame([encode(each) for each in commands], commands)
            if not all(isinstance(outcome, Answer) for outcome in outcomes):
                return
        self._offset = offset

    async def _choose_time(self) -> int:
        """Return the time in microseconds. If clocks disagree, take the earlier plausible one.

        Versions that a fast clock has raised could not rise again until the time has caught up.
        """
        bounds = await self._clocks.ask() or (self._wall(),)
        times = [int(max(bound, 0) * 1e6) for bound in bounds]
        last = max(CLOCK_MICROSECONDS_MIN, *[held.raised_at for held in self._machine.shards])
        if times[-1] < last - STEP_SECONDS_MIN * 1e6:
            log.warning(
                "group %d: the clock is %.0f s behind a time that it showed before, or is not set. "
                "Until it has caught up, a rollback to a copy can reuse versions",
                self._machine.gid, (last - times[-1]) / 1e6,
            )  # fmt: skip
        return times[0] if times[0] > last else times[-1]

    def _served(self) -> list[HeldShard]:
        return [held for held in self._machine.shards if held.record.phase in SERVING_PHASES]
