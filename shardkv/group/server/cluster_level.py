"""Raise the cluster's feature level once every node reads a newer command format.

The controller records the level (`shardctrler/settings.py`), and each group follows it
(`feature_levels.py`). Because the level is recorded, a group can follow it while some nodes are
down.

Invariant: every node that was registered when level L was recorded had reported that it reads
format L. The record is written with a compare-and-swap on the directory, so each node either was
queried or registered afterward. In the second case, every view that lists the node also carries the
level.

The process that bootstraps a cluster records the level before the first configuration, while all
nodes are known to be up. Nodes do not change the level until that configuration exists, because an
older node may not have registered yet. From then on, they raise it after an upgrade.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Mapping
from random import Random
from typing import Final

from labrpc.backoff import Backoff
from labrpc.errors import RpcError
from labrpc.transport import Address, Transport
from raft.host.background import cancel_and_wait, start_supervised_task
from shardctrler.client import ControllerClient
from shardctrler.errors import ConfigChanged, DirectoryChanged, ShardCtrlerError
from shardctrler.old_settings import update_command
from shardctrler.setting_types import ClusterSettings
from shardctrler.settings import cluster_level
from shardctrler.types import View
from shardkv.diagnosis.ask_nodes import try_call
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.group.statemachine.rows import LEVEL_MIN
from shardkv.protocol.admin import STATUS, NodeStatus
from shardkv.protocol.command_codec import NEWEST_FORMAT
from shardkv.protocol.kv import BadFrame, pack
from shardkv.protocol.monitoring import FORMAT_QUERY, decode_newest_format

log = logging.getLogger("shardkv.levels")

QUERY_SECONDS: Final = 1.0
RETRY_SECONDS: Final = 1.0
"""Interval between attempts to raise a level that some node is blocking."""
BOOTSTRAP_SECONDS: Final = 10.0
"""How long a bootstrap waits for a node that does not report its format."""
_ATTEMPTS_WITHOUT_CONFLICT: Final = 2
"""Below level 9, one attempt creates the record and the next one raises it."""

Formats = Mapping[str, int | None]
"""The newest format that each node reads, or None if the node did not respond."""


async def handle_format_query(_: bytes) -> bytes:
    """Handle `FORMAT_QUERY` by returning the newest format that this node reads."""
    return pack((1, NEWEST_FORMAT))


async def query_formats(
    transport: Transport, nodes: Mapping[str, str], seconds: float = QUERY_SECONDS
) -> Formats:
    """Query nodes, given by name and client address, for the newest format that they read."""
    requests = [_query_format(transport, Address(address), seconds) for address in nodes.values()]
    formats = dict(zip(nodes, await asyncio.gather(*requests), strict=True))
    for address, count in Counter(nodes.values()).items():
        if count > 1:  # a node reuses a lost node's address, and responds only for itself
            status = await try_call(transport, address, STATUS, NodeStatus, seconds=seconds)
            for node in nodes:
                if nodes[node] == address and (status is None or status.node != node):
                    formats[node] = None
    return formats


async def _query_format(transport: Transport, address: Address, seconds: float) -> int | None:
    if not address:
        return None
    try:
        reply = await transport.call(address, FORMAT_QUERY, b"", timeout=seconds)
        return decode_newest_format(reply)
    except RpcError, BadFrame:
        return None


def describe_blockers(formats: Formats, level: int) -> str:
    """Describe the nodes that block `level` and what to do about them, or return "" if none do."""
    return "; ".join(
        f"{node} is down or unreachable, so its version is unknown: start it, or run "
        f"`shardkv ctl forget {node}` if it is permanently lost"
        if found is None
        else f"{node} runs an older version: upgrade it"
        for node, found in formats.items()
        if found is None or found < level
    )


def node_addresses(view: View) -> dict[str, str]:
    """Return the client address of every node that is registered or is a member of a group."""
    directory = view.directory
    nodes = {
        str(member.node): member.address
        for record in directory.groups.values()
        for member in record.members
    }
    return nodes | directory.client_addresses()


async def raise_cluster_level(
    client: ControllerClient,
    transport: Transport,
    unregistered: Mapping[str, str],
    pause: Callable[[], float] = lambda: 0.0,
) -> tuple[View, Formats]:
    """Record the newest format that every node reads, provided that every node responds.

    Args:
        unregistered: Nodes to query in addition to those that the controller knows.
        pause: Returns the backoff in seconds after a conflict. Below level 9, a failed
            compare-and-swap also changes the directory, so concurrent callers need random backoff
            for one of them to succeed.

    Returns:
        The resulting view, and the nodes' formats if they keep its level below `NEWEST_FORMAT`.

    Raises:
        ShardCtrlerError: The controller is unavailable.
    """
    attempts = 0
    while True:
        if attempts > _ATTEMPTS_WITHOUT_CONFLICT:
            await asyncio.sleep(pause())
        attempts += 1
        view = await client.newest()
        recorded = cluster_level(view.directory)
        if recorded >= NEWEST_FORMAT:
            return view, {}
        formats = await query_formats(transport, {**unregistered, **node_addresses(view)})
        common = min([found or LEVEL_MIN for found in formats.values()], default=LEVEL_MIN)
        level = min(common, NEWEST_FORMAT)
        if level <= recorded:
            return view, formats
        try:
            await client.change(update_command(view, ClusterSettings(feature_level=level)))
        except (ConfigChanged, DirectoryChanged) as changed:
            log.debug("retrying the feature level after a concurrent change: %s", changed)


async def record_first_level(
    client: ControllerClient, transport: Transport, nodes: Mapping[str, str]
) -> None:
    """Record the level of a new cluster with these nodes, before its first configuration.

    Raises:
        ShardCtrlerError: The controller is unavailable.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + BOOTSTRAP_SECONDS
    while True:
        _, formats = await raise_cluster_level(client, transport, nodes)
        if None not in formats.values() or loop.time() >= deadline:
            return  # if the level is still blocked, the nodes report it and retry
        await asyncio.sleep(QUERY_SECONDS)


class ClusterLevel:
    """A node's view of the cluster's feature level, and the task that raises the level.

    Args:
        leads: Returns whether this node leads any group. Only such nodes poll the others.
    """

    def __init__(
        self,
        client: ControllerClient,
        transport: Transport,
        feed: ConfigFeed,
        leads: Callable[[], bool],
        rng: Random,
    ) -> None:
        self.transport = transport
        self.feed = feed
        self._client = client
        self._leads = leads
        self._rng = rng
        self._attempt_lock = asyncio.Lock()
        self._fetched_view: View | None = None  # from the last attempt; it may be ahead of the feed
        self._formats: Formats = {}
        self._logged = ""
        self._closed = False
        self._task: asyncio.Task[None] | None = None

    @property
    def view(self) -> View | None:
        """The view with the newest directory that this node has seen."""
        views = [view for view in (self.feed.view, self._fetched_view) if view is not None]
        return max(views, key=lambda view: view.directory.version, default=None)

    @property
    def level(self) -> int:
        """The recorded level, limited to what this node reads."""
        view = self.view
        return LEVEL_MIN if view is None else min(cluster_level(view.directory), NEWEST_FORMAT)

    def start(self) -> None:
        """Raise the level in the background until it is `NEWEST_FORMAT`."""
        self.feed.listen(self._start_if_behind)
        self._start_if_behind()

    async def close(self) -> None:
        self._closed = True
        await cancel_and_wait(self._task)

    async def try_raise(self, level: int) -> str:
        """Try once to raise the cluster's level. Return why it is below `level`, or ""."""
        try:
            async with self._attempt_lock:
                self._fetched_view, self._formats = await raise_cluster_level(
                    self._client, self.transport, {}, Backoff(self._rng).next
                )
        except ShardCtrlerError as error:
            return f"the controller, which records the feature level, is unavailable: {error}"
        if self.level >= level:
            return ""
        return describe_blockers(self._formats, level) or "no node has registered yet; retry"

    def _start_if_behind(self) -> None:
        idle = not self._closed and (self._task is None or self._task.done())
        if idle and self.feed.number > 0 and self.level < NEWEST_FORMAT:
            self._task = start_supervised_task(
                self._run, "failed to raise the cluster's feature level"
            )

    async def _run(self) -> None:
        while self.level < NEWEST_FORMAT:
            if self._leads() and not await self._is_still_blocked():
                failure = await self.try_raise(NEWEST_FORMAT)
                if not failure:
                    return
                if failure != self._logged:
                    self._logged = failure
                    log.info("the cluster remains at feature level %d: %s", self.level, failure)
            await asyncio.sleep(RETRY_SECONDS)

    def warnings(self) -> list[str]:
        """Tell an operator which node keeps the level from rising, if this node is polling one."""
        reason = describe_blockers(self._first_blocker(), NEWEST_FORMAT) if self._leads() else ""
        return [f"the cluster remains at feature level {self.level}: {reason}"] if reason else []

    def _first_blocker(self) -> Formats:
        view = self.view
        nodes = {} if view is None or self.level >= NEWEST_FORMAT else node_addresses(view)
        for node, found in self._formats.items():
            if node in nodes and (found or LEVEL_MIN) <= self.level:
                return {node: found}
        return {}

    async def _is_still_blocked(self) -> bool:
        """Poll only one node that blocked the level, so that a long upgrade costs few RPCs."""
        view, blocker = self.view, self._first_blocker()
        if view is None or not blocker:
            return False
        addresses = {node: node_addresses(view)[node] for node in blocker}
        return await query_formats(self.transport, addresses) == blocker
