"""Finds a second living process of this node's name, and lets only the earlier one go on.

A node is who its directory says. If the directory is copied, and both are run, each votes as the
node: a group may then have two leaders in a term, and lose what it had acknowledged. The lock keeps
two processes from one directory, but not from a copy of it.

- *Before it takes part.* A node that listens elsewhere than in its last life has moved, or is a
  copy. So it asks the addresses that it remembers (`DIR/endpoints`, its own among them) who is
  there. If one answers by its name, it does not start.
- *While it runs.* Both register with the controller, each in the place of the other. So each hears
  that its name is at another address, and asks there. The one that was started later ends, and the
  other one says so. This finds what the first question could not: the other was out of reach, or
  its address was not remembered.

A process is known by its `boot`, which is drawn at each start. One that has ended answers nobody,
so a node that was moved in order is alone.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Final

from labrpc.transport import Transport
from raft.errors import DataInUse
from raft.host.background import cancel_and_wait, start_supervised_task
from raft.types import NodeId
from shardkv.diagnosis.ask_nodes import ask
from shardkv.protocol import admin
from shardkv.protocol.admin import NodeStatus
from shardkv.server.config_feed import ConfigFeed

log = logging.getLogger("shardkv.namesakes")

ASK_SECONDS: Final = 1.0
LOOK_SECONDS: Final = 0.5
REPEAT_SECONDS: Final = 30.0
"""A second process that goes on all the same is told of again after so long."""


async def find_duplicate(
    transport: Transport, node: str, boot: int, addresses: Iterable[str]
) -> NodeStatus | None:
    """Another living process of this node's name at one of these addresses; None: there is none."""
    asked = [
        ask(transport, address, admin.STATUS, NodeStatus, seconds=ASK_SECONDS)
        for address in addresses
    ]
    for status in await asyncio.gather(*asked):
        if status is not None and status.node == node and status.boot != boot:
            return status
    return None


def duplicate_message(other: NodeStatus) -> DataInUse:
    """Why this process must not run beside the other one."""
    return DataInUse(
        f"node {other.node} is already running at {other.client} (process {other.pid}): this "
        "directory is a copy of that node's directory or uses the same name, so both "
        "processes would vote as one node. Stop the other process first, or create a new node "
        "with `shardkv init --join`"
    )


class DuplicateNodeDetector:
    """`start` it; it looks until `close`.

    Args:
        client: Where this node takes clients' calls.
        uptime: For how many milliseconds this process has run.
        end: Ends this process, with the reason.
    """

    def __init__(
        self,
        transport: Transport,
        feed: ConfigFeed,
        *,
        node: str,
        client: str,
        boot: int,
        uptime: Callable[[], int],
        end: Callable[[Exception], None],
    ) -> None:
        self._transport = transport
        self._feed = feed
        self._node = node
        self._client = client
        self._boot = boot
        self._uptime = uptime
        self._end = end
        self._elsewhere = ""  # where this node's name was registered last, if not here
        self._told_at = float("-inf")
        self.warnings: tuple[str, ...] = ()
        """That another process of this name lives, for `/health`."""
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._feed.listen(self._heard)
        self._task = start_supervised_task(self._run, "duplicate node detection failed")

    async def close(self) -> None:
        if self._task is not None:
            self._feed.unlisten(self._heard)
            await cancel_and_wait(self._task)

    def _heard(self) -> None:
        """Each registers again as soon as it hears of the other, so only the news shows both."""
        view = self._feed.view
        found = view.directory.nodes.get(NodeId(self._node)) if view is not None else None
        if found is not None and found.client not in ("", self._client):
            self._elsewhere = found.client

    async def _run(self) -> None:
        while True:
            if self._elsewhere:
                await self._look(self._elsewhere)
            await asyncio.sleep(LOOK_SECONDS)

    async def _look(self, elsewhere: str) -> None:
        other = await find_duplicate(self._transport, self._node, self._boot, [elsewhere])
        if other is None:  # it has moved here, and nobody is there any more
            self._elsewhere, self.warnings = "", ()
            return
        if (self._uptime(), self._boot) < (other.uptime_ms, other.boot):
            self._end(duplicate_message(other))
            return
        text = (
            f"another process with this node's name is running at {other.client} (process "
            f"{other.pid})"
        )
        self.warnings = (f"{text}: stop it, because both processes vote as {self._node}",)
        now = asyncio.get_running_loop().time()
        if now - self._told_at > REPEAT_SECONDS:
            self._told_at = now
            log.error("%s; it was started later and must be stopped", text)
