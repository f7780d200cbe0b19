"""Follow each configuration's migration, and record how it ended or that it is stalled.

Every node notes when a configuration appears, so the duration survives a controller failover. Only
the controller's leader polls, and only the nodes of the groups whose shards are still migrating.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from labrpc.transport import Transport
from raft.types import GroupId
from shardctrler.types import RETIRED, ConfigNumber, View
from shardkv.diagnosis.events import Event, EventLog
from shardkv.diagnosis.migration_events import Migration
from shardkv.diagnosis.survey import call_nodes
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.protocol.admin import STATUS, NodeStatus
from shardkv.protocol.monitoring import DETAILS, DetailsRequest, NodeDetails, SentBytes

POLL_SECONDS: Final = 1.0
PENDING_MAX: Final = 64
"""The maximum number of unfinished migrations that a node follows. It drops the oldest."""


class MigrationMonitor:
    """The source of one node's migration events.

    Args:
        events: The node's event log, which shows the migrations that another node has reported.
        leads: Returns whether this node leads the controller.
        record: Receives each event, possibly more than once.
    """

    def __init__(
        self,
        feed: ConfigFeed,
        transport: Transport,
        events: EventLog,
        *,
        leads: Callable[[], bool],
        record: Callable[[Event], None],
    ) -> None:
        self._feed = feed
        self._transport = transport
        self._events = events
        self._leads = leads
        self._record = record
        self._loop = asyncio.get_running_loop()
        self._next_number: int | None = None
        self._pending: list[Migration] = []

    async def run(self) -> None:
        """Follow migrations until canceled."""
        while True:
            if (view := self._feed.view) is not None:
                await self._add_migrations(view)
                pending = [one for one in self._pending if not self._events.has(one.end_id)]
                self._pending = pending[-PENDING_MAX:]
                if self._pending and self._leads():
                    await self._poll(view)
            await asyncio.sleep(POLL_SECONDS)

    async def _add_migrations(self, view: View) -> None:
        """Add the configurations since the last call, including those that the feed skipped."""
        first = (self._feed.first_view or view).config.number
        start = first if self._next_number is None else self._next_number
        now = self._loop.time()
        for number in range(max(start, view.config.number - PENDING_MAX), view.config.number + 1):
            config = await self._feed.config(ConfigNumber(number))
            if config is None:
                return  # The controller is unavailable. The next call continues here.
            migration = Migration(config, None if number == first else now)
            if migration.moves:
                self._pending.append(migration)
            self._next_number = number + 1

    async def _poll(self, view: View) -> None:
        gids = {gid for one in self._pending for gid in (*one.sources, *one.destinations)}
        addresses = _member_addresses(view, gids)
        seen = dict.fromkeys(addresses) | await call_nodes(
            self._transport, addresses, STATUS, NodeStatus
        )
        now = self._loop.time()
        abandoned = [gid for gid, group in view.directory.groups.items() if group.uuid == RETIRED]
        for migration in list(self._pending):
            event = migration.abandonment(abandoned)
            if event is None and not migration.observe(seen, now):
                if (stall := migration.stall(seen, now)) is not None:
                    self._record(stall)
                continue
            if migration.is_worth_reporting(now):
                if event is None:
                    event = migration.summary(await self._count_bytes(view, migration), now)
                self._record(event)
            self._pending.remove(migration)

    async def _count_bytes(self, view: View, migration: Migration) -> SentBytes:
        sources = _member_addresses(view, migration.sources)
        request = DetailsRequest(config=migration.number)
        replies = await call_nodes(self._transport, sources, DETAILS, NodeDetails, request=request)
        sent = [reply.sent for reply in replies.values() if reply.sent is not None]
        is_complete = len(sent) == len(sources) and all(one.is_complete for one in sent)
        return SentBytes(sum(one.size for one in sent), int(is_complete))


def sent_bytes(feed: ConfigFeed, by_config: Mapping[int, int], config: int) -> SentBytes:
    """Return what this process has sent for a configuration, which may be older than it is."""
    is_complete = feed.first_view is not None and feed.first_view.config.number < config
    return SentBytes(by_config.get(config, 0), int(is_complete))


def _member_addresses(view: View, gids: Iterable[int]) -> dict[str, str]:
    """Return the client address of each node that has a replica of one of the groups."""
    members = [member for gid in sorted(gids) for member in view.members(GroupId(gid))]
    return {member.node: member.address for member in members if member.address}
