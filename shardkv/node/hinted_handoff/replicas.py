"""Access to a node's local replicas for the hinted write queue."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from raft.errors import UnreadableValue
from raft.host.replica import Replica
from raft.types import NO_REPLICA, GroupId
from shardkv.common.types import Row
from shardkv.group.server.group import GroupServer
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    HINTED_FORMAT,
    NO_STAMP,
    TRACKED_PREFIXES_MAX,
    BaseVersion,
    TrackKeys,
    WriteStamp,
)

IDLE_FLUSH_SECONDS: Final = 1.0
"""Applied entries are flushed once the replicas have been idle for this long."""
BUSY_FLUSH_SECONDS: Final = 30.0
"""Busy replicas are flushed at this interval, because each flush causes LevelDB compactions."""
TRACK_SECONDS: Final = 0.25
"""How often a leader checks that its shards track the hinted handoff prefixes."""


class KeyState(NamedTuple):
    """A state of a key, as a node knows it."""

    value: bytes | None
    base: BaseVersion
    changed_at: int | None
    """The version of the key's last put or delete, or an upper bound; None if it is unknown."""
    stamp: WriteStamp = NO_STAMP
    """The stamp of the write that produced this state, if it is known."""

    def or_newer(self, other: "KeyState | None") -> "KeyState":
        return self if other is None or self.base.or_newer(other.base) is self.base else other


class Replicas:
    """The replicas of one node.

    Args:
        groups: The node's live mapping; replicas are added to it and removed from it.
    """

    def __init__(self, groups: Mapping[GroupId, GroupServer]) -> None:
        self._groups = groups
        self._loop = asyncio.get_running_loop()

    def key_state(self, key: bytes) -> KeyState | None:
        """Return the key's applied state, however stale, or None if no replica here has it."""
        found = self._find_row(key)
        if found is None:
            return None
        server, (value, version) = found
        rows, shard = server.replica.store.reader, server.routing(key)
        stamp = server.machine.last_writer(rows, shard, key, version)
        if version:
            return KeyState(value, BaseVersion(version), version, stamp)
        horizon, last_delete = server.machine.delete_history(rows, shard, key)
        return KeyState(None, BaseVersion(version, horizon), last_delete, stamp)

    def may_have_leader(self, key: bytes) -> bool:
        """Return False only if a replica here knows that the key's group has no leader."""
        found = self._find_row(key)
        return found is None or self._has_leader(found[0].replica)

    async def flush_periodically(self) -> None:
        """Flush applied entries for as long as the node runs.

        A restarted replica has only its flushed state until a leader tells it the commit index.
        Without these flushes a node that restarts alone would know almost no key: it could serve
        none, and each hinted write would become a sibling.
        """
        durable = before = self._applied()
        flushed_at = self._loop.time()
        while True:
            await asyncio.sleep(IDLE_FLUSH_SECONDS)
            now = self._applied()
            is_due = now == before or self._loop.time() > flushed_at + BUSY_FLUSH_SECONDS
            if now and now != durable and is_due:
                await self._groups[next(iter(now))].replica.store.flush()  # all share one disk
                durable, flushed_at = now, self._loop.time()
            before = now

    async def track_prefixes(self, prefixes: Sequence[bytes]) -> None:
        """Make every shard that is led here track these prefixes, for as long as the node runs.

        A failed proposal is retried on the next pass, so its outcome is not examined.
        """
        while True:
            for server in [*self._groups.values()]:
                if server.rsm.is_leader and server.machine.level >= HINTED_FORMAT:
                    commands = [
                        encode(TrackKeys(shard, tuple(missing[:TRACKED_PREFIXES_MAX])))
                        for shard, missing in server.machine.untracked_prefixes(prefixes)
                    ]
                    if commands:
                        await server.rsm.submit_frame(commands)
            await asyncio.sleep(TRACK_SECONDS)

    def _applied(self) -> dict[GroupId, int]:
        return {gid: server.replica.applied for gid, server in self._groups.items()}

    def _find_row(self, key: bytes) -> tuple[GroupServer, Row] | None:
        for server in self._groups.values():
            if server.replica.stop_reason is not None:  # Its state and its leader are frozen.
                continue
            rows, shard = server.replica.store.reader, server.routing(key)
            try:
                row = server.machine.applied_row(rows, shard, key)
            except UnreadableValue:  # The replica has stopped now.
                continue
            if row is not None:
                return server, row
        return None

    def _has_leader(self, replica: Replica) -> bool:
        """Return whether the replica's group has a leader or is in the middle of a failover.

        A leader without a quorum steps down within an election timeout (CheckQuorum), and a
        follower receives several heartbeats in that time. A failover is worth waiting for: it takes
        a fraction of that time, and a hinted write could leave a sibling.
        """
        core, now = replica.core, self._loop.time()
        if core.is_failing_over(now):
            return True
        has_recent_contact = now - core.last_contact < core.config.election_seconds_max
        return core.leader != NO_REPLICA and (replica.is_leader or has_recent_contact)
