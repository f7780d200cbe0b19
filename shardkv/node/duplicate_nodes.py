"""Detection of two running processes with the same node name. Only the older one continues.

A node's identity comes from its directory. If the directory is copied and both copies run, each
votes as the same node. A group may then elect two leaders in one term and lose acknowledged writes.
The directory lock keeps two processes out of one directory, but does not cover a copy.

- *At startup.* A node whose address has changed since its last run has either moved or been copied.
  Before it participates, it queries the addresses in `DIR/nodes`, including its own previous
  one. If a process responds under its name, it does not start.
- *At runtime.* Both processes register with the controller, each overwriting the other's address.
  Each therefore sees its name at another address and queries that address. The process that started
  later exits, and the other logs an error. This catches duplicates that the startup check missed
  because they were unreachable or their address was not recorded.

A process is identified by its `boot` number, which is generated at each start. A process that has
exited does not respond, so a node that was moved properly finds no duplicate.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Final

from labrpc.transport import Transport
from raft.errors import DataInUse
from raft.types import NodeId
from shardkv.diagnosis.survey import call_all
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.protocol import admin
from shardkv.protocol.admin import NodeStatus

log = logging.getLogger("shardkv.namesakes")

POLL_SECONDS: Final = 0.5
LOG_INTERVAL_SECONDS: Final = 30.0
"""Interval at which the error is logged again while a duplicate keeps running."""


async def find_duplicate(
    transport: Transport, node: str, boot: int, addresses: Iterable[str]
) -> NodeStatus | None:
    """Return the status of another process with this node's name at one of `addresses`, or None."""
    replies = await call_all(transport, list(addresses), admin.STATUS, NodeStatus)
    for status in replies.values():
        if isinstance(status, NodeStatus) and status.node == node and status.boot != boot:
            return status
    return None


def duplicate_node_error(other: NodeStatus) -> DataInUse:
    """Return the error with which this process exits because `other` is running."""
    return DataInUse(
        f"node {other.node} is already running at {other.client} (process {other.pid}): this "
        "directory is a copy of that node's directory or uses the same name, so both "
        "processes would vote as one node. Stop the other process first, or create a new node "
        "with `shardkv init --join`, or with `shardkv auto` on an empty directory"
    )


class DuplicateNodeDetector:
    """Watches for a duplicate of this node while `run` is running.

    Args:
        client: This node's client address.
        uptime: Returns the uptime of this process in milliseconds.
        on_duplicate: Stops this process with the given error.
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
        on_duplicate: Callable[[Exception], None],
    ) -> None:
        self._transport = transport
        self._feed = feed
        self._node = node
        self._client = client
        self._boot = boot
        self._uptime = uptime
        self._on_duplicate = on_duplicate
        self._other_address = ""  # the last foreign address registered under this node's name
        self._reported_at = float("-inf")
        self.warnings: tuple[str, ...] = ()
        """The warning for `/health` while a duplicate is running."""
        feed.listen(self._on_directory_update)

    def _on_directory_update(self) -> None:
        """Check every directory update, since the processes keep overwriting each other."""
        view = self._feed.view
        found = view.directory.nodes.get(NodeId(self._node)) if view is not None else None
        if found is not None and found.client not in ("", self._client):
            self._other_address = found.client

    async def run(self) -> None:
        while True:
            if self._other_address:
                await self._check_address(self._other_address)
            await asyncio.sleep(POLL_SECONDS)

    async def _check_address(self, address: str) -> None:
        other = await find_duplicate(self._transport, self._node, self._boot, [address])
        if other is None:  # this node has moved here from that address
            self._other_address, self.warnings = "", ()
            return
        if (self._uptime(), self._boot) < (other.uptime_ms, other.boot):
            self._on_duplicate(duplicate_node_error(other))
            return
        text = (
            f"another process with this node's name is running at {other.client} (process "
            f"{other.pid})"
        )
        self.warnings = (f"{text}: stop it, because both processes vote as {self._node}",)
        now = asyncio.get_running_loop().time()
        if now - self._reported_at > LOG_INTERVAL_SECONDS:
            self._reported_at = now
            log.error("%s; it was started later and must be stopped", text)
