"""Make a *point*: one log index per group, all of them current at the same instant.

1. Every leader passes a read barrier, so that no group is held for one that has no quorum.
2. All leaders *hold* their proposals, and report their applied index (`holds.py`).
3. Once all have replied, they are *released*. Each notes its commit index, resumes, and passes a
   read barrier in the same term.
4. The point is accepted only if no index has changed.

**Invariant (P1): a point is the committed state at one instant.** Let T be any instant between
steps 2 and 3. Each index was committed before T. At the release, its leader had committed nothing
more, and the barrier shows that no other leader had (`raft/core/reads.py`). A write takes effect
when its entry commits, and a transaction when the entry of its home shard (coordinator) does. The
point is therefore the prefix of the store's serial order that ends at T.

**Invariant (P2): no timer or clock decides whether a point is valid.** The hold only makes the
comparison likely to succeed. A single group needs no hold, because each of its indexes was once
current.

The groups are chosen from information that may be out of date. That is safe because a point is
also accepted only if it has the current copy of every shard (`settling.find_holders`).
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple, TypeVar

from labrpc.errors import Refused, RpcError
from labrpc.transport import Address
from raft.types import EntryId, GroupId, Index, Term
from shardctrler.types import CONTROLLER, NO_GROUP
from shardkv.access.rules import from_rpc_refusal
from shardkv.cluster.backup.cluster import ClusterAccess, Survey, TryAgain
from shardkv.cluster.backup.settling import InconsistentShard, find_holders
from shardkv.protocol.admin import BadAdmin, ReplicaStatus
from shardkv.protocol.backup import (
    HOLD,
    HOLD_MS_MAX,
    RELEASE,
    Commits,
    HoldGroups,
    NamedGroup,
    Position,
    Positions,
    ReleaseGroups,
)

HOLD_MS_MIN: Final = 100

T = TypeVar("T")
Reply = TypeVar("Reply", bound=tuple[Any, ...])


class WritesContinued(TryAgain):
    """A group committed an entry during the attempt, usually because its hold had ended."""


class NodeTooOld(TryAgain):
    """A leader runs a version before 0.6.0, which cannot make points."""


class Leader(NamedTuple):
    to: Address
    status: ReplicaStatus


class LastEntries(NamedTuple):
    """The last entry of each group, with the leader that reported it."""

    entries: dict[GroupId, EntryId]
    leaders: dict[GroupId, Leader]


def find_leaders(survey: Survey) -> dict[GroupId, Leader]:
    """Return the leaders of the controller, of its groups, and of groups that have yet to leave.

    Raises:
        TryAgain: A group has no leader, or a shard has no group.
    """
    config, directory = survey.view
    if config.number and (parked := config.shards_of(NO_GROUP)):
        raise TryAgain(f"shards {list(parked)} are not assigned to any group")
    leaders = {}
    for gid, uuid in ((CONTROLLER, b""), *[(g, info.uuid) for g, info in config.groups.items()]):
        if (found := survey.leader(gid, uuid)) is None:
            raise TryAgain(f"group {gid} has no leader")
        leaders[gid] = Leader(*found)
    for gid, record in directory.groups.items():
        found = None if gid in leaders else survey.leader(gid, record.uuid)
        if found is not None and found[1].shards:
            leaders[gid] = Leader(*found)
    return leaders


class PointMaker:
    """Makes points. It asks for twice as long a hold as the last one needed."""

    def __init__(self, cluster: ClusterAccess) -> None:
        self._cluster = cluster
        self._hold_ms = HOLD_MS_MIN
        self._budget_ms = 0  # the lowest budget of the nodes in this attempt

    async def make(
        self, survey: Survey, while_held: Callable[[LastEntries], Awaitable[None]] | None = None
    ) -> LastEntries:
        """Return a point, which includes every write that was acknowledged before the call.

        The controller's index is read afterward, so it knows every configuration in the groups.

        Args:
            while_held: Called with the data groups' indexes during the hold, to pin snapshots.

        Raises:
            TryAgain: No point was made.
        """
        leaders = find_leaders(survey)
        groups = {gid: leader for gid, leader in leaders.items() if gid != CONTROLLER}
        self._budget_ms = 2 * HOLD_MS_MAX
        positions = await self._positions(groups, 0)
        _check_shards(survey, positions)
        if len(groups) > 1 or while_held is not None:
            positions = await self._hold_and_release(groups, positions, while_held)
            _check_shards(survey, positions)
        positions |= await self._positions({CONTROLLER: leaders[CONTROLLER]}, 0)
        if positions[CONTROLLER].number != survey.view.config.number:
            raise TryAgain("the configuration changed")
        return _last_entries(positions, leaders)

    async def _hold_and_release(
        self,
        groups: dict[GroupId, Leader],
        positions: dict[GroupId, Position],
        while_held: Callable[[LastEntries], Awaitable[None]] | None,
    ) -> dict[GroupId, Position]:
        """Return confirmed positions.

        If any node lacks the budget, none is asked to hold, because the others would waste
        theirs. The given positions are then confirmed, which succeeds if nothing was written.
        """
        loop = asyncio.get_running_loop()
        began, ms = loop.time(), HOLD_MS_MAX if while_held else self._hold_ms
        # A continuous backup leaves enough for one full backup.
        is_affordable = ms + (0 if while_held else HOLD_MS_MAX) <= self._budget_ms
        try:
            if is_affordable:
                positions = await self._positions(groups, ms)
            if while_held is not None:
                await while_held(_last_entries(positions, groups))
        except TryAgain:
            await asyncio.gather(self._release(groups), return_exceptions=True)  # Holds expire.
            raise
        if is_affordable:
            self._hold_ms = min(max(round(2000 * (loop.time() - began)), HOLD_MS_MIN), HOLD_MS_MAX)
        commits = await self._release(groups)
        if moved := [gid for gid, position in positions.items() if commits[gid] != position.index]:
            raise WritesContinued(
                f"group {moved[0]} did not pause its writes for long enough"
                if is_affordable
                else "backups have used up the time for which the nodes pause writes"
            )
        return positions

    async def _positions(
        self, leaders: Mapping[GroupId, Leader], ms: int
    ) -> dict[GroupId, Position]:
        async def ask(to: Address, names: tuple[NamedGroup, ...]) -> Iterable[Position]:
            reply = await self._call(to, HOLD, Positions, HoldGroups(names, ms))
            self._budget_ms = min(self._budget_ms, reply.budget_ms)
            return reply.groups

        return await _ask_leaders(leaders, ask)

    async def _release(self, leaders: Mapping[GroupId, Leader]) -> dict[GroupId, int]:
        async def ask(to: Address, names: tuple[NamedGroup, ...]) -> Iterable[int]:
            return (await self._call(to, RELEASE, Commits, ReleaseGroups(names))).indexes

        return await _ask_leaders(leaders, ask)

    async def _call(
        self, to: Address, method: str, kind: type[Reply], request: tuple[Any, ...]
    ) -> Reply:
        try:
            return await self._cluster.call(to, method, kind, request)
        except (RpcError, BadAdmin) as error:
            if isinstance(error, Refused) and error.code == "UNIMPLEMENTED":
                raise NodeTooOld(f"the node at {to} runs a version before 0.6.0") from None
            denial = from_rpc_refusal(error) if isinstance(error, Refused) else None
            raise denial or TryAgain(f"{to}: {error}") from None


async def _ask_leaders(
    leaders: Mapping[GroupId, Leader],
    ask: Callable[[Address, tuple[NamedGroup, ...]], Awaitable[Iterable[T]]],
) -> dict[GroupId, T]:
    """Send one request to each node, all at once, and wait for every outcome."""
    by_node: dict[Address, list[NamedGroup]] = {}
    for gid, (to, status) in leaders.items():
        by_node.setdefault(to, []).append(NamedGroup(gid, status.uuid))
    calls = [ask(to, tuple(names)) for to, names in by_node.items()]
    replies = await asyncio.gather(*calls, return_exceptions=True)
    found: dict[GroupId, T] = {}
    for names, reply in zip(by_node.values(), replies, strict=True):
        if isinstance(reply, BaseException):
            raise reply
        found.update(zip([GroupId(name.gid) for name in names], reply, strict=True))
    return found


def _check_shards(survey: Survey, positions: Mapping[GroupId, Position]) -> None:
    try:
        find_holders(survey.view.config, {gid: one.shards for gid, one in positions.items()})
    except InconsistentShard as error:
        raise TryAgain(str(error)) from None


def _last_entries(
    positions: Mapping[GroupId, Position], leaders: dict[GroupId, Leader]
) -> LastEntries:
    entries = {gid: EntryId(Index(one.index), Term(one.term)) for gid, one in positions.items()}
    return LastEntries(entries, leaders)
