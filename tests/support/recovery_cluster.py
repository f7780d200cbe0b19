"""A simulated cluster that loses a quorum, and the operator steps that recover it."""

import asyncio
from collections.abc import Coroutine, Sequence
from random import Random
from typing import Any

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.sim.network import SimTransport
from labrpc.transport import Address
from raft.core.log import Log
from raft.ports import StateMachine
from raft.types import GroupId, GroupUuid
from shardctrler.client import ControllerClient
from shardctrler.types import ShardId
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.cluster.recovery.abandon_group import AbandonProcedure
from shardkv.cluster.recovery.lost_shards import ShardOutcomes
from shardkv.cluster.recovery.recover_group import RecoveryProcedure
from shardkv.group.statemachine.epochs import CONFIG_SPAN
from shardkv.group.statemachine.phases import SETTLED_PHASES, Phase
from shardkv.group.statemachine.store_machine import StoreMachine
from simulator.cluster import SimCluster
from simulator.history import History, Kind, Operation
from simulator.linearizability import check_list, check_register
from simulator.node import SimNode
from simulator.workload import Workload, WorkloadConfig
from tests.support.seeds import some

G1, G2, G3 = GroupId(1), GroupId(2), GroupId(3)
NSHARDS = 12
SEEDS = some(range(1, 4))


class NullObject:
    """A stub that accepts and ignores every call."""

    def __call__(self, *_: object, **__: object) -> None:
        return

    def __getattr__(self, name: str) -> "NullObject":
        return self


class NullInvariants(NullObject):
    """A stub for a group's invariant checker."""

    def __init__(self, *_: object) -> None:
        self.checks = 0

    def machine(self, _: str, inner: StateMachine) -> StateMachine:
        return inner


class UncheckedCluster(SimCluster):
    """A cluster without invariant checkers, whose nodes accept operator commands."""

    def new_machine(self, gid: GroupId, nshards: int) -> StoreMachine:  # type: ignore[override]
        return StoreMachine(gid, nshards)

    def on_group_recovered(self, gid: GroupId, uuid: GroupUuid, log: Log) -> None:
        """Do nothing, because there are no checkers."""


@pytest.fixture(autouse=True)
def disable_raft_invariants(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("simulator.cluster.RaftInvariants", NullInvariants)
    monkeypatch.setattr("simulator.node.watch_barrier", lambda *_: None)


class World:
    """A cluster with clients and an operator."""

    def __init__(self, seed: str, groups: int = 2) -> None:
        placement = {GroupId(0): ["n1", "n2", "n3"]}
        for gid in range(1, groups + 1):
            placement[GroupId(gid)] = [f"n{3 * gid + at}" for at in (1, 2, 3)]
        self.cluster = UncheckedCluster(
            RngStreams(seed),
            nodes=3 * groups + 3,
            placement=placement,
            groups=groups,
            nshards=NSHARDS,
            heal=HealPolicy(heal=False, uneven_seconds=1e6),
        )
        self.history = History()
        self.said: list[str] = []
        self._rng = Random(seed)

    async def start(self, *gids: GroupId) -> None:
        cluster = self.cluster
        await cluster.start()
        self._pairs = [cluster.client() for _ in range(4)]
        self.admin: ControllerClient = self._pairs[0][1]
        await self.admin.join([cluster.joining(gid) for gid in gids])
        self.transport: SimTransport = cluster.network.transport(Address("operator"))
        config = WorkloadConfig(
            cross_shard_pairs=0, lists=8, registers=6, timeout=2.0, pause_max=0.03
        )
        self.workload = Workload(
            [clerk for clerk, _ in self._pairs], self._rng, config, self.history
        )
        self._asking = asyncio.ensure_future(self.workload.run())
        await self.registered()

    async def registered(self) -> None:
        """Wait until every node has registered its address with the controller."""
        while True:
            view = await self.admin.newest()
            if len(view.directory.nodes) == len(self.cluster.nodes):
                return
            await asyncio.sleep(0.1)

    @property
    def recoverer(self) -> RecoveryProcedure:
        return RecoveryProcedure(self.transport, self._addresses, self._rng, self.said.append)

    @property
    def abandoner(self) -> AbandonProcedure:
        return AbandonProcedure(self.transport, self._addresses, self.said.append)

    @property
    def _addresses(self) -> dict[str, str]:
        return {name: str(node.address) for name, node in self.cluster.nodes.items()}

    def lose(self, *nodes: SimNode) -> None:
        for node in nodes:
            node.crash()

    def replicas(self, gid: GroupId) -> list[SimNode]:
        return [self.cluster.nodes[name] for name in self.cluster.placement[gid]]

    async def leaderless(self, gid: GroupId) -> None:
        """Wait until no node claims to lead the group. A leader steps down without a quorum."""
        async with asyncio.timeout(10.0):
            while self.cluster.leader(gid) is not None:  # noqa: ASYNC110 - nothing announces it
                await asyncio.sleep(0.05)

    async def settled(self, number: int, gids: Sequence[GroupId], seconds: float = 20.0) -> None:
        """Wait until the groups' leaders reach a configuration and each shard has one server."""
        async with asyncio.timeout(seconds):
            while not self._settled(number, gids):  # noqa: ASYNC110 - nothing announces it
                await asyncio.sleep(0.02)

    def _settled(self, number: int, gids: Sequence[GroupId]) -> bool:
        served = [0] * NSHARDS
        for gid in gids:
            node = self.cluster.leader(gid)
            if node is None or node.assembly is None:
                return False
            machine = node.assembly.groups[gid].server.machine
            if machine.config_number < number or not machine.is_named:
                return False
            for shard in range(NSHARDS):
                phase = machine.record(ShardId(shard)).phase
                if phase not in SETTLED_PHASES:
                    return False
                served[shard] += phase is Phase.SERVING
        return served == [1] * NSHARDS

    async def fates(self, gid: GroupId) -> ShardOutcomes:
        """Return what the recovery plan predicts for the shards of a group without a quorum."""
        view = await self.admin.newest()
        plan = await self.recoverer.plan(gid, view.directory.groups[gid])
        found = await self.recoverer.predict_lost_shards(self.admin, view, plan)
        assert found is not None
        return found

    def emptied_shards(self, *gids: GroupId) -> list[int]:
        """Return these groups' shards that restarted empty, as their session numbers show."""
        found = []
        for gid in gids:
            node = self.cluster.leader(gid)
            assert node is not None and node.assembly is not None
            server = node.assembly.groups[gid].server
            rows = server.replica.store.reader
            found += [
                shard.id
                for shard in server.machine.shards
                if shard.record.phase is Phase.SERVING
                and shard.sessions._read_counter(rows)[0] >= CONFIG_SPAN
            ]
        return sorted(found)

    async def finish(self) -> dict[bytes, Operation]:
        """Stop the clients, and read every key once more."""
        self.workload.stop()
        await self._asking
        last = {}
        for key in self.workload.keys:
            last[key] = await self.workload.execute(0, Kind.GET, key, None, 10.0)
            assert last[key].happened, last[key]
        for clerk, controller in self._pairs:
            await clerk.close()
            await controller.close()
        return last

    def check_history(
        self, last: dict[bytes, Operation], keys: Sequence[bytes] | None = None
    ) -> None:
        """Check that the whole run is linearizable."""
        for key, operations in self.history.by_key().items():
            if keys is not None and key not in keys:
                continue
            if key in self.workload.lists:
                check_list(operations, last[key].value)
            else:
                check_register(operations)


def run_scenario(scenario: Coroutine[Any, Any, None], seed: str) -> None:
    run(scenario, seed=seed)
