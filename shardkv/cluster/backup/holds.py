"""A leader's part in a point (`point_rounds.py`): briefly hold proposals, and confirm commits.

**Invariant (P3): a backup delays writers only within limits that the node enforces.** A hold ends
by itself after the requested time, and no request extends it. Holds of up to `HOLD_SECONDS_MAX`
together last at most `HOLD_SHARE` of the time, plus `BURST_SECONDS`. Beyond that, a request is
answered without a hold, which still yields a point if nothing is written meanwhile.

Distant nodes need longer holds. A request may therefore *stretch* its hold, by up to `STRETCH_MAX`,
and then uses the budget that much more slowly.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final, NamedTuple

from labrpc.errors import Refused
from raft.errors import RaftError
from raft.host.replica import Replica
from raft.host.rsm import ReplicatedStateMachine
from raft.types import GroupId
from shardctrler.machine import ControllerMachine
from shardkv.client.engine.group_calls import gather_all
from shardkv.group.statemachine.rows import ABSENT_RECORD
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.backup import (
    HOLD_MS_MAX,
    Commits,
    HoldGroups,
    NamedGroup,
    Position,
    Positions,
    ReleaseGroups,
)
from shardkv.protocol.recovery import ShardState

HOLD_SECONDS_MAX: Final = HOLD_MS_MAX / 1000
STRETCH_MAX: Final = 10
HOLD_SHARE: Final = 0.01
BURST_SECONDS: Final = 1.0
BARRIER_SECONDS: Final = 2.0
DRAIN_POLL_SECONDS: Final = 0.001


class LocalGroup(NamedTuple):
    """A running replica, and the state machine that it drives."""

    replica: Replica
    rsm: ReplicatedStateMachine


class HoldService:
    """The handler of `backup.hold` and `backup.release`.

    Args:
        find: Returns the node's running replica of a group, or raises `Refused`.
    """

    def __init__(self, find: Callable[[NamedGroup], LocalGroup]) -> None:
        self._find = find
        self._loop = asyncio.get_running_loop()
        self._held: list[ReplicatedStateMachine] = []
        self._expiry: asyncio.TimerHandle | None = None
        self._stretch = 1.0
        self._budget = BURST_SECONDS
        self._budget_at = self._loop.time()

    async def hold(self, request: HoldGroups) -> Positions:
        groups = [self._leader(name) for name in request.groups]
        if not request.ms:
            await _pass_barriers(groups)
        else:
            seconds = min(request.ms / 1000, STRETCH_MAX * HOLD_SECONDS_MAX)
            self._start(groups, seconds)
            deadline = self._loop.time() + seconds
            # Entries that are in flight would change the commit index during the hold.
            while self._loop.time() < deadline and any(map(_has_unapplied, groups)):  # noqa: ASYNC110
                await asyncio.sleep(DRAIN_POLL_SECONDS)
        positions = tuple(_position(self._leader(name)) for name in request.groups)
        self._update_budget()
        return Positions(positions, max(int(self._budget * 1000), 0))

    async def release(self, request: ReleaseGroups) -> Commits:
        """End the hold, and return each group's newest committed entry as of this call.

        A leader knows all committed entries once it has committed one of its own term, unless it
        has been replaced. A later read barrier in the same term rules that out.
        """
        self.end()  # Nothing is proposed before the next await.
        groups = [self._leader(name) for name in request.groups]
        commits = [replica.core.log.id_at(replica.core.commit) for replica, _ in groups]
        await _pass_barriers(groups)
        for (replica, _), commit in zip(groups, commits, strict=True):
            if not replica.is_leader or replica.core.term != commit.term:
                raise Refused("UNAVAILABLE", f"the leader of group {replica.gid} has changed")
        return Commits(tuple(commit.index for commit in commits))

    def _leader(self, name: NamedGroup) -> LocalGroup:
        group = self._find(name)
        if not group.replica.is_leader:
            raise Refused("UNAVAILABLE", f"this node is not the leader of group {name.gid}")
        return group

    def _start(self, groups: list[LocalGroup], seconds: float) -> None:
        if self._expiry is None:
            self._update_budget()
            self._stretch = max(seconds / HOLD_SECONDS_MAX, 1.0)
            if self._budget < seconds / self._stretch:
                return
            self._expiry = self._loop.call_later(seconds, self.end)
        for _, rsm in groups:
            rsm.pause_proposals()
            self._held.append(rsm)

    def end(self) -> None:
        """End the current hold, if there is one."""
        if self._expiry is None:
            return
        self._update_budget()
        self._expiry.cancel()
        self._expiry = None
        while self._held:
            self._held.pop().resume_proposals()

    def _update_budget(self) -> None:
        now = self._loop.time()
        rate = HOLD_SHARE if self._expiry is None else HOLD_SHARE - 1 / self._stretch
        self._budget = min(self._budget + rate * (now - self._budget_at), BURST_SECONDS)
        self._budget_at = now


@asynccontextmanager
async def barrier_timeout(gid: GroupId) -> AsyncIterator[None]:
    """Limit the wait for a group's read barrier, and report a failure as `Refused`."""
    try:
        async with asyncio.timeout(BARRIER_SECONDS):
            yield
    except (RaftError, TimeoutError) as error:
        raise Refused("UNAVAILABLE", f"group {gid}: {str(error) or 'timed out'}") from None


async def _pass_barriers(groups: list[LocalGroup]) -> None:
    async def pass_barrier(group: LocalGroup) -> None:
        async with barrier_timeout(group.replica.gid):
            await group.rsm.read()

    await gather_all(map(pass_barrier, groups))


def _has_unapplied(group: LocalGroup) -> bool:
    return group.replica.is_leader and group.replica.applied < group.replica.core.log.last.index


def _position(group: LocalGroup) -> Position:
    replica, machine = group.replica, group.rsm.machine
    index, term = replica.store.applied
    if isinstance(machine, ControllerMachine):
        return Position(index, term, machine.view.config.number, ())
    assert isinstance(machine, StoreMachine), machine
    if not machine.is_named:  # After a recovery, it may hold shards that have moved on.
        raise Refused("UNAVAILABLE", f"group {replica.gid} is catching up on configurations")
    shards = tuple(
        ShardState(shard, record.phase, record.number, record.taken_in, record.peer)
        for shard, record in enumerate(machine.status.records)
        if record != ABSENT_RECORD
    )
    return Position(index, term, machine.config_number, shards)
