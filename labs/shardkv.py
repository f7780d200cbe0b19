"""The 2024 sharded store lab (5B): the production store behind the lab's API.

A server is a complete node with one group of the store. Raft, the state machine, sessions,
configuration tracking and shard migration are all production code. Specific to the lab are the 10
shards chosen by a key's first byte, the voters fixed at bootstrap, and `maxraftstate`. The official
lab polls the controller every 100 ms, while this server uses a watch, which delivers the same
changes sooner.

A clerk is the production clerk, set to retry until it gets a result.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from random import Random

from labrpc.sim.disk import SimDrive
from labrpc.sim.labnet import LabEnd, LabServer
from labrpc.transport import Address
from labs.server.compaction import NEVER, CompactingMachine, Measured, compaction
from labs.server.node import LabNode, Watcher
from labs.server.transport import LabTransport
from labs.shardctrler import KV_CONFIG, NSHARDS, controller_client, uuid_of
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.types import ShardId
from shardkv.group.migration.driver import MigrationDriver
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.group.server.group import GroupServer
from shardkv.group.server.group_machine import GroupStateMachine
from shardkv.group.server.service import StoreService
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.store.async_store import TIMEOUT_SECONDS_MAX, AsyncStore

NewMachine = Callable[[GroupId, int], StoreMachine]


def key2shard(key: bytes) -> ShardId:
    """Return the key's shard as in the lab: its first byte modulo 10."""
    return ShardId(key[0] % NSHARDS if key else 0)


class ShardKV(Measured):
    """One server of a group. Create it with `start`."""

    def __init__(
        self,
        node: LabNode,
        transport: LabTransport,
        server: GroupServer,
        feed: ConfigFeed,
        migration: MigrationDriver,
    ) -> None:
        self.node, self.group = node, server
        self._transport, self._feed, self._migration = transport, feed, migration
        self._closing: asyncio.Task[None] | None = None

    @classmethod
    async def start(
        cls,
        ends: Mapping[Address, LabEnd],
        names: Sequence[Address],
        me: int,
        gid: GroupId,
        controllers: Sequence[Address],
        drive: SimDrive,
        rng: Random,
        *,
        maxraftstate: int = NEVER,
        watcher: Watcher | None = None,
        new_machine: NewMachine = StoreMachine,
    ) -> "ShardKV":
        """Start server `me`, an index into `names`, from the contents of its drive.

        Args:
            ends: The endpoint for any server, by name (the lab's `make_end`).
            names: The names of the group's servers, in order.
            controllers: The names of the shard controller's servers.
            maxraftstate: The log size in bytes that triggers compaction, or `NEVER` (-1) to disable
                it.
        """
        node = await LabNode.open(
            [ends[name] for name in names],
            me,
            drive,
            rng,
            config=KV_CONFIG,
            names=names,
            gid=gid,
            uuid=uuid_of(gid),
            compaction=compaction(maxraftstate),
            watcher=watcher,
        )
        transport = LabTransport(ends)
        machine = new_machine(gid, NSHARDS)
        rsm = GroupStateMachine(machine)
        replica = await node.start(CompactingMachine(rsm, node, maxraftstate))
        rsm.attach(replica)
        feed = ConfigFeed(ControllerClient(transport, controllers, rng), rng)
        server = GroupServer(replica, rsm, machine, feed, key2shard)
        service = StoreService(transport)
        migration = MigrationDriver(server, feed, transport, rng, service.throttle)
        service.groups[gid] = server
        feed.start()
        return cls(node, transport, server, feed, migration)

    @property
    def server(self) -> LabServer:
        """The RPC server for peers, clerks and other groups."""
        return LabServer({**self.node.handlers, **self._transport.handlers})

    def leads(self) -> bool:
        """Return whether this server believes it is the leader of its group."""
        return self.group.rsm.is_leader and not self.node.dead

    def kill(self) -> None:
        """Stop sending, storing and responding, and stop all requests to other groups."""
        if not self.node.dead:
            self.node.kill()
            self._closing = asyncio.get_running_loop().create_task(self._close())

    async def _close(self) -> None:
        await self._migration.close()
        await self._feed.close()


class Clerk:
    """A clerk for the store. Each call retries until it succeeds.

    Args:
        ends: The endpoint for any server, by name.
        controllers: The names of the shard controller's servers.
    """

    def __init__(
        self, ends: Mapping[Address, LabEnd], controllers: Sequence[Address], rng: Random
    ) -> None:
        transport = LabTransport(ends)
        self._clerk = AsyncStore(
            transport,
            controller_client(transport, controllers, rng),
            rng=rng,
            routing=key2shard,
            timeout=TIMEOUT_SECONDS_MAX,
        )

    async def get(self, key: str) -> str:
        """Return the key's value, or "" if the key does not exist."""
        return (await self._clerk.get(key) or b"").decode()

    async def put(self, key: str, value: str) -> None:
        await self._clerk.put(key, value)

    async def append(self, key: str, value: str) -> None:
        await self._clerk.append(key, value)

    async def close(self) -> None:
        """Abort the calls in flight."""
        await self._clerk.close()
