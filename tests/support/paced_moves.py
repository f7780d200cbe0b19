"""A simulated cluster for tests of the budget that paces optional moves."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.host.replica import Replica
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.types import ShardId
from shardkv.common.routing import SlotRouting
from shardkv.group.server.move_budget import PAUSE_SECONDS_MAX
from shardkv.group.server.service import StoreService
from shardkv.group.server.transfer_throttle import TransferThrottle
from shardkv.group.statemachine.phases import Phase
from shardkv.protocol.admin import Empty, rpc_handler
from shardkv.protocol.heartbeats import HEARTBEAT, Heartbeat, PackedHeartbeat
from shardkv.protocol.placement import Volume
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster

CONTROLLER, ONE, TWO, THREE, FOUR = (GroupId(gid) for gid in range(5))
OLD, NEW, OTHER = ["n1", "n2", "n3"], ["n4", "n5", "n6"], ["n7", "n8", "n9"]

VALUE = bytes(1_000)


class World:
    """A cluster in which group 1 starts with all shards."""

    cluster: SimCluster
    clerk: AsyncStore
    admin: ControllerClient

    async def start(
        self, groups: Sequence[list[str]], *, nshards: int = 2, keys: int = 40, **options: Any
    ) -> None:
        """Start groups 1, 2, ... on these nodes, and write `keys` values to each shard."""
        placement = {CONTROLLER: options.pop("controller", OLD)}
        placement |= {GroupId(at): one for at, one in enumerate(groups, 1)}
        nodes = options.pop("nodes", len({node for group in groups for node in group}))
        self.cluster = SimCluster(
            RngStreams("paced"), nodes=nodes, groups=len(groups), nshards=nshards,
            placement=placement,
            **options,
        )  # fmt: skip
        await self.cluster.start()
        self.clerk, self.admin = self.cluster.client()
        await self.admin.join([self.cluster.joining(ONE)])
        rows = [self.key(shard, at) for shard in range(nshards) for at in range(keys)]
        await asyncio.gather(*[self.clerk.put(key, VALUE) for key in rows])
        await asyncio.sleep(2.0)

    def key(self, shard: int, number: int = 0) -> bytes:
        routing = SlotRouting(self.cluster.nshards)
        tag = next(tag for tag in map(b"{%d}".__mod__, count()) if routing(tag) == shard)
        return b"%s%05d" % (tag, number)

    def service(self, node: str) -> StoreService:
        assembly = self.cluster.nodes[node].assembly
        assert assembly is not None
        return assembly.service

    def throttle(self, node: str) -> TransferThrottle:
        return self.service(node).throttle

    def paused_seconds(self) -> float:
        running = [name for name, node in self.cluster.nodes.items() if node.assembly is not None]
        return sum(self.throttle(name).paused_seconds for name in running)

    def leader(self, gid: GroupId) -> Replica:
        node = self.cluster.leader(gid)
        assert node is not None and node.host is not None
        return node.host.replicas[gid]

    def phase(self, gid: GroupId, shard: int) -> Phase:
        return self.cluster.machines(gid)[0].record(ShardId(shard)).phase

    async def join(self, *gids: GroupId) -> dict[GroupId, Sequence[ShardId]]:
        await self.admin.join([self.cluster.joining(gid) for gid in gids])
        config = (await self.admin.newest()).config
        return {gid: config.shards_of(gid) for gid in gids}

    async def settled(self, seconds: float = 120.0) -> None:
        number = (await self.admin.newest()).config.number
        await until(lambda: self.cluster.is_stable_at(number), seconds)

    @asynccontextmanager
    async def writing(self, *shards: int, value: bytes = b"v") -> AsyncIterator[None]:
        """Write to each shard 25 times per second. No write may take as long as a pause."""

        async def write(key: bytes) -> None:
            while True:
                await self.clerk.put(key, value, timeout=0.9 * PAUSE_SECONDS_MAX)
                await asyncio.sleep(0.04)

        async with asyncio.TaskGroup() as tasks:
            writers = [tasks.create_task(write(self.key(shard, 99_999))) for shard in shards]
            await asyncio.sleep(1.0)
            yield
            for writer in writers:
                writer.cancel()


async def until(condition: Callable[[], object], seconds: float = 120.0) -> None:
    async with asyncio.timeout(seconds):
        while not condition():  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.01)


def run_scenario(scenario: Callable[[World], Coroutine[Any, Any, None]]) -> None:
    async def main() -> None:
        world = World()
        await scenario(world)
        world.cluster.observer.finish()

    run(main(), seed="paced")


def pretend_busy(monkeypatch: pytest.MonkeyPatch, nodes: Sequence[StoreService]) -> None:
    """Give nodes a client load that does not depend on the shards that they serve."""
    for service in nodes:
        operations = count(1_000_000, 1_000)
        monkeypatch.setattr(service.throttle, "_client_operations", operations.__next__)


def set_low_space(world: World, nodes: Sequence[str], is_low: bool) -> None:
    for node in nodes:
        world.cluster.nodes[node].disk_space.has_disk_space = not is_low


def report_free_bytes(cluster: SimCluster, node: str, free: int) -> None:
    """Let a node without self-healing answer heartbeats with this much free space."""

    async def answer(_: Empty) -> PackedHeartbeat:
        return Heartbeat(
            node, has_disk_space=0, volume=Volume("", free, 100 * free, 5 * free)
        ).pack()

    transport = cluster.nodes[node].transport
    assert transport is not None
    transport.serve(HEARTBEAT, rpc_handler(Empty, answer))
