"""Deletes replicas that their groups have removed: they are told, or find out themselves.

A removed replica hears of it from its leader (`Facts.removed`: the removal is committed
in its own log). One that was away meanwhile is still a voter by its own log, and would ask for
votes for ever without getting any. So a replica that hears no leader asks the cluster's nodes about
itself.

Why no replica goes that is needed: an answer goes only by what is *committed* where it was given,
and says "removed" only if this very id was given and is no member's any more. An id is never given
again. So the answer stays true for ever, whoever gave it and however long it was on its way. A
deleted replica leaves a tombstone: the node never takes that id back.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from labrpc.transport import Transport
from raft.host.background import cancel_and_wait, start_supervised_task
from raft.host.host import Host
from raft.host.replica import Replica
from raft.types import GroupId
from shardkv.diagnosis.ask_nodes import ask
from shardkv.protocol.admin import STANDING, AskStanding, MembershipStatus
from shardkv.server.config_feed import ConfigFeed

log = logging.getLogger("shardkv.departing")

LOOK_SECONDS: Final = 0.5
REMOVAL_GRACE_SECONDS: Final = 1.0
"""How long a removed replica stays: its last answer shall reach the leader, which
then stops telling it."""
ALONE_SECONDS: Final = 3.0
"""A replica that has had no leader for so long asks whether it is still a member, and
asks again as often."""
ASK_SECONDS: Final = 1.0


class ReplicaRemoval:
    """Looks after the replicas of one node. `start` it; it works until `close`.

    Args:
        feed: Knows where the cluster's nodes take calls.
        retire: Stops a group's replica here and deletes it, durably.
    """

    def __init__(
        self,
        host: Host,
        feed: ConfigFeed,
        transport: Transport,
        retire: Callable[[GroupId], Awaitable[None]],
    ) -> None:
        self._host = host
        self._feed = feed
        self._transport = transport
        self._retire = retire
        self._loop = asyncio.get_running_loop()
        self._known_since: dict[GroupId, float] = {}  # since when it is known to be removed
        self._alone_since: dict[GroupId, float] = {}
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = start_supervised_task(self._run, "the cleanup of removed replicas failed")

    async def close(self) -> None:
        await cancel_and_wait(self._task)

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            for gid, replica in list(self._host.replicas.items()):
                removed = not self._is_well(gid, replica) and await self._is_removed(gid, replica)
                # Another may have taken its place while the others were asked about it.
                if removed and self._host.replicas.get(gid) is replica:
                    log.warning(
                        "replica %d is no longer a member of group %d; deleting its data "
                        "(last known term: %d)", replica.id, gid, replica.core.term,
                    )  # fmt: skip
                    await self._retire(gid)
                    self._known_since.pop(gid, None)
                    self._alone_since.pop(gid, None)

    def _is_well(self, gid: GroupId, replica: Replica) -> bool:
        """Whether the replica is a member, as far as it knows, and hears a leader."""
        if replica.core.removed:
            return False
        self._known_since.pop(gid, None)
        if not replica.hears_leader:
            return False
        self._alone_since.pop(gid, None)
        return True

    async def _is_removed(self, gid: GroupId, replica: Replica) -> bool:
        """For a replica that is not well: whether it has been known for long
        enough to be no member."""
        now = self._loop.time()
        if replica.core.removed:
            return now - self._known_since.setdefault(gid, now) >= REMOVAL_GRACE_SECONDS
        if now - self._alone_since.setdefault(gid, now) < ALONE_SECONDS:
            return False
        self._alone_since[gid] = now
        return await self._peers_confirm_removal(gid, replica)

    async def _peers_confirm_removal(self, gid: GroupId, replica: Replica) -> bool:
        """Whether any other node knows that the removal of this replica is committed."""
        if self._feed.view is None:
            return False
        nodes = self._feed.view.directory.nodes
        others = [found.client for node, found in nodes.items() if node != self._host.node]
        question = AskStanding(gid, replica.record.uuid, replica.id)
        answers = await asyncio.gather(*(self._ask(to, question) for to in others if to))
        return "removed" in answers

    async def _ask(self, to: str, question: AskStanding) -> str:
        found = await ask(
            self._transport, to, STANDING, MembershipStatus, question, seconds=ASK_SECONDS
        )
        return "unknown" if found is None else found.standing
