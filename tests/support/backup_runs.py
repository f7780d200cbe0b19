"""A simulated cluster under load, faults and migrations, for tests that back it up."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from random import Random
from typing import NamedTuple

from labrpc.errors import Refused
from labrpc.sim.chance import RngStreams
from labrpc.transport import Address
from raft.host.background import cancel_and_wait
from shardctrler.client import ControllerClient
from shardctrler.errors import ShardCtrlerError
from shardkv.cluster.backup.cluster import ClusterAccess
from shardkv.cluster.backup.create import BackupCreator
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.protocol.backup import HOLD, OPEN, POINT, RELEASE
from shardkv.store.async_store import AsyncStore
from shardkv.util.rate_limit import RateLimit
from simulator.cluster import SimCluster
from simulator.history import History
from simulator.nemesis import Nemesis
from simulator.operator import Operator
from simulator.transfers import BankClients, BankWorkload
from simulator.workload import Workload, WorkloadConfig

FAULTS = ("delay", "kill", "crash", "pause", "partition", "isolate", "duplication")
CHANGES = ("changes", "transfer")


class Stalling:
    """A backup process's transport, which stalls before some of the calls that make a point.

    While it does, every second node seems too old to make the point for the process.
    """

    def __init__(self, transport, rng: Random) -> None:
        self.inner, self._rng = transport, rng
        self.stall_rate = 0.0
        self.methods: list[str] = []

    def __getattr__(self, name: str):
        return getattr(self.inner, name)

    async def call(self, to, method, body, *, timeout):
        self.methods.append(method)
        if method == POINT and self.stall_rate and self._rng.random() < 0.5:
            raise Refused("UNIMPLEMENTED", f"unknown method {method}")
        if method in (HOLD, OPEN, RELEASE) and self._rng.random() < self.stall_rate:
            await asyncio.sleep(self._rng.uniform(0, 0.7))
        return await self.inner.call(to, method, body, timeout=timeout)


class Scene(NamedTuple):
    cluster: SimCluster
    kv: AsyncStore
    controller: ControllerClient
    transport: Stalling

    def access(self) -> ClusterAccess:
        return ClusterAccess(self.transport, self.controller, RateLimit(1e9))

    def creator(self, report=lambda line: None) -> BackupCreator:
        return BackupCreator(self.transport, self.controller, RateLimit(1e9), report)


def intercept(scene: Scene, before) -> None:
    """Await `before(node, method, body)` before each call with which a node makes a point."""

    def wrap(node, inner):
        async def call(to, method, body, *, timeout):
            if method in (HOLD, OPEN, RELEASE):
                await before(node, method, body)
            return await inner(to, method, body, timeout=timeout)

        return call

    for node in scene.cluster.nodes.values():
        node.assembly.transport.call = wrap(node, node.assembly.transport.call)


def key_in(scene: Scene, gid: int, stem: bytes = b"key") -> bytes:
    keys = (b"%b %d" % (stem, number) for number in range(1000))
    return next(
        key
        for key in keys
        if scene.kv._internals.config.owner(scene.kv._internals.shard_of(key)) == gid
    )


@asynccontextmanager
async def quiet_cluster(
    name: str,
    *,
    nodes: int = 4,
    groups: int = 3,
    joined: int = 2,
    **options,
) -> AsyncIterator[Scene]:
    """Start a cluster with a few keys. A single node takes a fraction of the CPU time."""
    chance = RngStreams(name)
    heal = HealPolicy(heal=False, uneven_seconds=1e6)
    cluster = SimCluster(
        chance,
        nodes=nodes,
        replicas=min(nodes, 3),
        groups=groups,
        nshards=max(6, groups),
        heal=heal,
        **options,
    )
    await cluster.start()
    kv, controller = cluster.client()
    await controller.join([cluster.joining(gid) for gid in cluster.gids[:joined]])
    await kv.put_many({b"first %d" % number: b"" for number in range(12)})
    transport = Stalling(cluster.network.transport(Address("backup")), chance.rng("stalls"))
    yield Scene(cluster, kv, controller, transport)
    cluster.observer.finish()


async def _keep_moving_shards(controller: ControllerClient, rng: Random) -> None:
    while True:
        with suppress(ShardCtrlerError):
            config = (await controller.newest()).config
            await controller.move(rng.randrange(len(config.shards)), rng.choice([*config.groups]))
        await asyncio.sleep(rng.uniform(0, 0.3))


@asynccontextmanager
async def turmoil(scene: Scene, faults: Sequence[str] = FAULTS) -> AsyncIterator[None]:
    """Run writers, transactions whose clients crash, migrations and faults."""
    cluster, chance = scene.cluster, scene.cluster.chance
    tellers = BankClients(cluster, 3)
    bank = BankWorkload(tellers.clerks, chance.rng("bank"), respawn=tellers.respawn, pause_max=0.03)
    await bank.open_accounts()
    config = WorkloadConfig(lists=4, registers=6, pairs=1, cross_shard_pairs=1, pause_max=0.05)
    writers = Workload([cluster.client()[0]], chance.rng("writers"), config, History())
    operator = Operator(cluster, cluster.client()[1], list(CHANGES), chance.rng("operator"))
    nemesis = Nemesis(
        cluster, list(faults), chance.rng("faults"), pause_max=2.0,
        election_seconds=cluster.raft.election_seconds_max, acknowledged=lambda: 0,
    )  # fmt: skip
    work = asyncio.gather(bank.run(), writers.run())
    moves = _keep_moving_shards(cluster.client()[1], chance.rng("moves"))
    sources = (nemesis.inject(1e6), operator.make_changes(1e6, 1.0), moves)
    trouble = [asyncio.ensure_future(each) for each in sources]
    scene.transport.stall_rate = 0.05
    try:
        yield
    finally:
        scene.transport.stall_rate = 0.0
        await cancel_and_wait(*trouble)
        await nemesis.heal()
        bank.stop()
        writers.stop()
        await work
