"""The rounds of RPCs that make a *point*: one log index per group, all current at one instant.

A node runs them on a backup's behalf, so writers never wait for the backup's process or its link.

1. Every leader passes a read barrier, so that no group is held for one that has no quorum.
2. All leaders *hold* their proposals, and report their applied index (`holds.py`). For a single
   backup, a replica of each group then pins a snapshot.
3. Once all have replied, they are *released*. Each notes its commit index, resumes, and passes a
   read barrier in the same term.
4. The point is accepted only if no index has changed, and every snapshot has its group's index.

**Invariant (P1): a point is the committed state at one instant.** Let T be any instant between
steps 2 and 3. Each index was committed before T. At the release, its leader had committed nothing
more, and the barrier shows that no other leader had (`raft/core/reads.py`). A write takes effect
when its entry commits, and a transaction when the entry of its home shard (coordinator) does. The
point is therefore the prefix of the store's serial order that ends at T.

**Invariant (P2): no timer or clock decides whether a point is valid.** The hold only makes the
comparison likely to succeed.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final

from labrpc.errors import Refused, RpcError, with_address
from labrpc.transport import Transport
from shardkv.client.engine.group_calls import gather_all
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.protocol.admin import BadAdmin, Empty
from shardkv.protocol.backup import (
    CLOSE,
    HOLD,
    HOLD_MS_MAX,
    MISSED,
    OPEN,
    RELEASE,
    CloseSnapshot,
    Commits,
    HoldGroups,
    MakePoint,
    NamedGroup,
    PointGroup,
    PointMade,
    Position,
    Positions,
    ReleaseGroups,
    SnapshotOpened,
)

HOLD_MS_MIN: Final = 100
HOLD_ROUNDS: Final = 4
"""The hold that is requested, as a multiple of step 1. Steps 2 and 3 take up to 2.5 times that."""
DOUBLINGS_MAX: Final = 3
CALL_SECONDS: Final = 5.0


class PointRounds:
    """One attempt at a point.

    Args:
        addresses: The client address of each node that the request names.
    """

    def __init__(
        self, transport: Transport, addresses: Mapping[str, str], request: MakePoint
    ) -> None:
        self._transport = transport
        self._addresses = addresses
        self._groups = request.groups
        self._misses = min(max(request.misses, 0), DOUBLINGS_MAX)
        self._pins = bool(request.pins)
        self._budget_ms = 2 * HOLD_MS_MAX  # the lowest budget that a node has reported
        self._opened: dict[PointGroup, SnapshotOpened] = {}

    async def run(self) -> PointMade:
        """Return the point. The caller must close its snapshots.

        Raises:
            Refused: No point was made. Holds and snapshots that could not be ended expire.
        """
        try:
            positions = await self._confirmed_positions()
        except Refused:
            closes = [
                self._call(group.source, CLOSE, Empty, CloseSnapshot(opened.stream))
                for group, opened in self._opened.items()
            ]
            await asyncio.gather(*closes, return_exceptions=True)
            raise
        return PointMade(
            tuple(positions[group] for group in self._groups),
            tuple(self._opened[group] for group in self._groups if self._pins),
        )

    async def _confirmed_positions(self) -> dict[PointGroup, Position]:
        """Run the four steps.

        If any node lacks the budget, none is asked to hold, because the others would waste
        theirs. The positions of step 1 are then confirmed, which succeeds if nothing was written.
        """
        loop = asyncio.get_running_loop()
        began = loop.time()
        positions = await self._positions(0)
        ms = round(HOLD_ROUNDS * 1000 * (loop.time() - began))
        ms = max(ms, HOLD_MS_MAX if self._pins else HOLD_MS_MIN) << self._misses
        # A continuous backup leaves enough for one single backup.
        is_affordable = min(ms, HOLD_MS_MAX) + (0 if self._pins else HOLD_MS_MAX) <= self._budget_ms
        try:
            if is_affordable:
                positions = await self._positions(ms)
            if self._pins:
                await gather_all(map(self._pin, self._groups))
        except Refused:
            await asyncio.gather(self._release(), return_exceptions=True)
            raise
        commits = await self._release()
        for group, position in positions.items():
            pinned = self._opened.get(group, position)
            if commits[group] != position.index or pinned.index != position.index:
                if not is_affordable:
                    why = "backups have used up the time for which the nodes pause writes"
                    raise Refused("UNAVAILABLE", why)
                raise Refused(MISSED, f"group {group.gid} did not pause its writes for long enough")
        return positions

    async def _positions(self, ms: int) -> dict[PointGroup, Position]:
        async def ask(node: str, names: tuple[NamedGroup, ...]) -> Iterable[Position]:
            reply = await self._call(node, HOLD, Positions, HoldGroups(names, ms))
            self._budget_ms = min(self._budget_ms, reply.budget_ms)
            return reply.groups

        return await self._ask_leaders(ask)

    async def _pin(self, group: PointGroup) -> None:
        request = NamedGroup(group.gid, group.uuid)
        try:
            self._opened[group] = await self._call(group.source, OPEN, SnapshotOpened, request)
        except Refused as error:
            raise Refused(MISSED, error.message) from None

    async def _release(self) -> dict[PointGroup, int]:
        async def ask(node: str, names: tuple[NamedGroup, ...]) -> Iterable[int]:
            return (await self._call(node, RELEASE, Commits, ReleaseGroups(names))).indexes

        return await self._ask_leaders(ask)

    async def _ask_leaders[T](
        self, ask: Callable[[str, tuple[NamedGroup, ...]], Awaitable[Iterable[T]]]
    ) -> dict[PointGroup, T]:
        """Send one request to each node that leads a group, all at once."""
        by_node: dict[str, list[PointGroup]] = {}
        for group in self._groups:
            by_node.setdefault(group.leader, []).append(group)
        replies = await gather_all(
            ask(node, tuple(NamedGroup(group.gid, group.uuid) for group in groups))
            for node, groups in by_node.items()
        )
        return {
            group: value
            for groups, reply in zip(by_node.values(), replies, strict=True)
            for group, value in zip(groups, reply, strict=True)
        }

    async def _call[Reply: tuple[Any, ...]](
        self, node: str, method: str, kind: type[Reply], request: tuple[Any, ...]
    ) -> Reply:
        if not (to := self._addresses.get(node)):
            raise Refused("UNAVAILABLE", "a node has not registered its address yet")
        try:
            return await call_node(self._transport, to, method, kind, request, seconds=CALL_SECONDS)
        except (RpcError, BadAdmin) as error:
            raise Refused("UNAVAILABLE", with_address(to, error)) from None
