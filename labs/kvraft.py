"""Lab 4, the key/value service: the production group server and clerk behind the lab's API.

A server is one replica of a group that owns the store's only shard. Raft, the replicated state
machine, sessions and request handling are all production code. Only the fixed configuration and
`maxraftstate` are specific to the lab. A clerk is the production clerk, set to retry forever as the
labs' clerks do.

Both editions use the same servers. The versioned `Put` is a write with `if_version`. The official
lab has no sessions, so a put whose first reply was lost may return ErrMaybe. Here, it returns the
actual result, and ErrMaybe occurs only if the group has expired the session.
"""

import asyncio
from collections.abc import Sequence
from random import Random
from typing import Final

from labrpc.sim.disk import SimDrive
from labrpc.sim.labnet import LabEnd, LabServer
from labrpc.transport import Address
from labs.kv import NO_KEY, Err, Read
from labs.server.compaction import NEVER, CompactingMachine, Measured, compaction
from labs.server.node import GID, UUID, LabNode, Watcher
from labs.server.transport import LabTransport
from raft.core.config import Mode, RaftConfig
from raft.host.replica import Replica
from raft.types import NodeId
from shardctrler.types import (
    ConfigNumber,
    Directory,
    GroupInfo,
    GroupMember,
    ShardConfig,
    ShardId,
    View,
)
from shardkv.errors import OutcomeUnknown, VersionMismatch
from shardkv.group.migration.driver import MigrationDriver
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.group.server.group import GroupServer
from shardkv.group.server.group_machine import GroupStateMachine
from shardkv.group.server.service import StoreService
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.store.async_store import TIMEOUT_SECONDS_MAX, AsyncStore

NSHARDS: Final = 1
PRODUCTION: Final = RaftConfig()
PLAIN: Final = RaftConfig(mode=Mode.LAB)
"""Plain Raft: an isolated leader does not step down, but cannot reply without a quorum."""
WATCH_SECONDS: Final = 3600.0


def one_shard(key: bytes) -> ShardId:
    """Route every key to the only shard."""
    return ShardId(0)


class FixedController:
    """A stub shard controller in which one group permanently owns every shard.

    Args:
        names: The server names, in the order in which a clerk tries them.
    """

    def __init__(self, names: Sequence[str]) -> None:
        members = tuple(GroupMember(NodeId(name), name) for name in names)
        config = ShardConfig(ConfigNumber(1), (GID,) * NSHARDS, {GID: GroupInfo(UUID, members)})
        self._view = View(config, Directory())

    async def newest(self) -> View:
        return self._view

    async def config(self, number: ConfigNumber) -> ShardConfig:
        assert number == 1, number
        return self._view.config

    async def watch(self, seen: View, *, seconds: float = WATCH_SECONDS) -> View:
        await asyncio.sleep(seconds)
        return self._view


class KVServer(Measured):
    """One key/value server. Create it with `make`."""

    def __init__(
        self,
        node: LabNode,
        replica: Replica,
        feed: ConfigFeed,
        migration: MigrationDriver,
        transport: LabTransport,
    ) -> None:
        self.name, self.replica = node.name, replica
        self.node, self._feed, self._migration = node, feed, migration
        self._transport = transport
        self._closing: asyncio.Task[None] | None = None

    @classmethod
    async def make(
        cls,
        peers: Sequence[LabEnd],
        me: int,
        drive: SimDrive,
        rng: Random,
        *,
        maxraftstate: int = NEVER,
        watcher: Watcher | None = None,
        config: RaftConfig = PRODUCTION,
    ) -> "KVServer":
        """Start server `me`, an index into `peers`, from the contents of its drive.

        Args:
            maxraftstate: The log size in bytes that triggers compaction, or `NEVER` (-1) to disable
                it.
        """
        node = await LabNode.open(
            peers,
            me,
            drive,
            rng,
            config=config,
            compaction=compaction(maxraftstate),
            watcher=watcher,
        )
        names = [f"s{server}" for server in range(len(peers))]
        transport = LabTransport(dict(zip(map(Address, names), peers, strict=True)))
        machine = StoreMachine(GID, NSHARDS)
        rsm = GroupStateMachine(machine)
        replica = await node.start(CompactingMachine(rsm, node, maxraftstate))
        rsm.attach(replica)
        feed = ConfigFeed(FixedController(names), rng)
        server = GroupServer(replica, rsm, machine, feed, one_shard)
        service = StoreService(transport)
        migration = MigrationDriver(server, feed, transport, rng, service.throttle)
        service.groups[GID] = server
        feed.start()
        return cls(node, replica, feed, migration, transport)

    @property
    def server(self) -> LabServer:
        """The RPC server for this server's peers and clerks."""
        return LabServer({**self.node.handlers, **self._transport.handlers})

    def get_state(self) -> tuple[int, bool]:
        """Return the current term and whether this server believes it is the leader."""
        return self.replica.core.term, self.replica.is_leader

    def kill(self) -> None:
        if not self.node.dead:
            self.node.kill()
            self._closing = asyncio.get_running_loop().create_task(self._close())

    async def _close(self) -> None:
        await self._migration.close()
        await self._feed.close()


class _Clerk:
    """The production clerk, set to retry forever."""

    def __init__(self, transport: LabTransport, servers: Sequence[str], rng: Random) -> None:
        """Create a clerk that tries the named `servers` in order to find the leader."""
        self._clerk = AsyncStore(
            transport,
            FixedController(servers),
            rng=rng,
            routing=one_shard,
            timeout=TIMEOUT_SECONDS_MAX,
        )

    async def close(self) -> None:
        """Abort the calls in flight."""
        await self._clerk.close()


class Clerk(_Clerk):
    """A clerk for the append edition (2024). It makes one call at a time, until it succeeds."""

    async def get(self, key: str) -> str:
        """Return the key's value, or "" if the key does not exist."""
        return (await self._clerk.get(key) or b"").decode()

    async def put(self, key: str, value: str) -> None:
        await self._clerk.put(key, value)

    async def append(self, key: str, value: str) -> None:
        await self._clerk.append(key, value)


class VersionedClerk(_Clerk):
    """A clerk for the versioned edition (2025)."""

    async def get(self, key: str) -> Read:
        value, version = await self._clerk.get_row(key)
        if value is None:
            return NO_KEY
        return Read(value.decode(), version, Err.OK)

    async def put(self, key: str, value: str, version: int) -> Err:
        """Write the key if its version is `version`, which is 0 for a key that does not exist."""
        try:
            await self._clerk.put(key, value, if_version=version)
        except VersionMismatch as mismatch:
            return Err.VERSION if mismatch.version else Err.NO_KEY
        except OutcomeUnknown:
            return Err.MAYBE
        return Err.OK
