"""Simulated runs in which a group loses its quorum or all of its replicas.

While clients run, shards migrate and other faults occur, all but one replica of a group are
destroyed along with their disks. The survivor may have been partitioned for a while and may lag.
Operators review the plan and recover the group from the survivor (`ctl recover apply`). Both their
commands and the survivor may crash midway. If no replica survives, they abandon the group (`ctl
abandon`).

All Raft, shard and client invariants are checked before and after the loss, as in any other run.
Only the data that the plan announced may be lost (`simulator/recovered_groups.py`), and the client
history without it must be linearizable. A recovered group must grow back to full size and converge
like any other.
"""

import asyncio
from dataclasses import dataclass, field, replace
from typing import Any, Final

from labrpc.errors import RpcError
from labrpc.sim.chance import RngStreams
from labrpc.transport import Address
from raft.types import GroupId, GroupUuid
from shardctrler.client import ControllerClient
from shardctrler.errors import ShardCtrlerError
from shardctrler.types import ConfigNumber, View
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.cluster.recovery.abandon_group import AbandonProcedure
from shardkv.cluster.recovery.abandoned_shards import ShardLosses
from shardkv.cluster.recovery.assessment import RecoveryRefused
from shardkv.cluster.recovery.recover_group import RecoveryProcedure
from shardkv.errors import ShardKVError
from shardkv.group.statemachine.phases import SERVING_PHASES
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.admin import BadAdmin
from simulator.cluster import SimCluster
from simulator.convergence import ConvergenceChecker, check_clean_shutdown
from simulator.history import History, Kind
from simulator.linearizability import check_list, check_register
from simulator.nemesis import Nemesis
from simulator.node import SimNode
from simulator.observer import InvariantBroken, Observer
from simulator.operator import Operator
from simulator.outcome import Outcome, outcome_of, reported_as_c1
from simulator.pair_linearizability import check_pair
from simulator.recovered_groups import RecoveryOracle
from simulator.workload import Workload, WorkloadConfig

NSHARDS: Final = 12
GROUPS: Final = 3
QUORUM_LOSS: Final = "quorum-loss"
GROUP_LOSS: Final = "group-loss"
"""`QUORUM_LOSS` and `GROUP_LOSS` are the fault types that select this kind of run."""
FAULTS: Final = (
    "loss", "delay", "duplication", "reordering", "crash", "kill", "stutter", "slow-disk",
    "migration-crash", "changes", "transfer",
)  # fmt: skip
"""The fault types that may be injected in addition.

Long partitions are excluded, because a recovery plan reflects one moment and cannot account for
decisions that other groups have made but not yet carried out.
"""
CHANGES_SECONDS: Final = 0.8
"""The maximum time between configuration changes, short enough that a survivor misses some."""
LAG_SECONDS: Final = 4.0
REPLAN_SECONDS: Final = 2.0
"""The delay between the two readings of the plan that operators compare before they act."""
CRASH_SECONDS: Final = 0.3
"""The survivor may crash within this time after a recovery command starts."""
COMMAND_SECONDS: Final = 20.0
RECOVERED_SECONDS: Final = 120.0


@dataclass(frozen=True, slots=True, kw_only=True)
class QuorumLossConfig:
    """Parameters of a quorum loss run. Times are in virtual seconds."""

    seconds: float = 8.0
    whole: bool = False
    """Whether the group loses all of its replicas."""
    faults: tuple[str, ...] = FAULTS
    """The additional fault types. Only those in `FAULTS` are used."""
    workload: WorkloadConfig = field(default_factory=WorkloadConfig)


class _WatchedAbandoner(AbandonProcedure):
    """An `AbandonProcedure` that tells the oracle which shards it is about to report as lost."""

    recovery: RecoveryOracle
    cluster: SimCluster

    async def stable_losses(self, client: ControllerClient, view: View, gid: int) -> ShardLosses:
        lost = await super().stable_losses(client, view, gid)
        self.recovery.announced = dict.fromkeys(lost.lost)
        for group in self.cluster.gids:
            if group != gid and (node := self.cluster.leader(group)) is not None:
                assert node.assembly is not None, "a leader's node must be running"
                machine = node.assembly.groups[group].server.machine
                await self._check_losses(client, view, machine, lost, gid)
        return lost

    async def _check_losses(
        self,
        client: ControllerClient,
        view: View,
        machine: StoreMachine,
        lost: ShardLosses,
        gone: int,
    ) -> None:
        """Check that no shard reported as lost is still intact in a live group.

        A shard that is reported as lost is discarded. That is a violation if a live group serves it
        and, since then, it has been assigned only to that group or to the lost one.
        """
        served = [shard for shard in lost.lost if machine.record(shard).phase in SERVING_PHASES]
        if not served:
            return
        numbers = range(machine.config_number, view.config.number + 1)
        later = [await client.config(ConfigNumber(number)) for number in numbers]
        for shard in served:
            if {config.shards[shard] for config in later} <= {machine.gid, gone}:
                self.cluster.observer.fail(
                    "C8", f"shard {shard} was reported as lost, but group {machine.gid} serves it"
                )


class QuorumLossRun:
    """One quorum loss run. Call `play` on a virtual loop."""

    def __init__(self, seed: int | str, config: QuorumLossConfig, observer: Observer) -> None:
        self._config, self.observer = config, observer
        self._chance = RngStreams(seed)
        self._rng = self._chance.rng("bereft")  # Renaming the stream would change every seed's run.
        self.faults = tuple(kind for kind in FAULTS if kind in config.faults)
        self._whole = config.whole
        nodes = 3 * (GROUPS + 1)
        names = [f"n{number + 1}" for number in range(nodes)]
        self._cluster = SimCluster(
            self._chance,
            nodes=nodes,
            groups=GROUPS,
            placement={GroupId(gid): names[3 * gid : 3 * gid + 3] for gid in range(GROUPS + 1)},
            nshards=NSHARDS,
            observer=observer,
            heal=HealPolicy(heal=False, uneven_seconds=1e9),
        )
        self._cluster.oracle.values_are_unique = True
        self._election_max = self._cluster.raft.election_seconds_max
        self._gid = self._rng.choice(self._cluster.gids)
        self.history = History()

    async def play(self) -> Outcome:
        """Execute the run and return its outcome.

        Raises:
            InvariantBroken: An invariant was violated.
        """
        with self._cluster.oracle.watching():
            return await self._play()

    async def _play(self) -> Outcome:
        config, cluster, chance = self._config, self._cluster, self._chance
        self.observer.trace(f"faults {' '.join(self.faults)}")
        await cluster.start()
        pairs = [cluster.client() for _ in range(config.workload.clients)]
        _, admin = cluster.client()
        await admin.join([cluster.joining(gid) for gid in cluster.gids])
        clerks = [clerk for clerk, _ in pairs]
        # Avoid multi-group transactions, which may be partially lost, as `recover plan` warns.
        mix = replace(config.workload, cross_shard_pairs=0)
        workload = Workload(clerks, chance.rng("workload"), mix, self.history, cluster.oracle)
        operator = Operator(cluster, admin, [*self.faults, "changes"], chance.rng("changes"))
        nemesis = Nemesis(
            cluster, list(self.faults), chance.rng("faults"), pause_max=1.5,
            election_seconds=self._election_max, acknowledged=lambda: 1,
        )  # fmt: skip
        clients = asyncio.ensure_future(workload.run())
        injecting = asyncio.ensure_future(nemesis.inject(config.seconds))
        changing = asyncio.ensure_future(operator.make_changes(config.seconds, CHANGES_SECONDS))
        recovering = asyncio.ensure_future(self._lose_and_recover(admin))
        await asyncio.gather(injecting, changing)
        await nemesis.heal()  # recovery needs the nodes that faults have stopped
        await recovering
        workload.stop()
        await clients
        checker = ConvergenceChecker(
            cluster, admin, workload,
            election_seconds=self._election_max, clients=config.workload.clients,
        )  # fmt: skip
        rest_seconds = await checker.wait_converged(cluster.compaction)
        await checker.check_idle(cluster.raft)
        await self._check_history(workload, checker)
        configs = (await checker.latest_config()).number
        for clerk, controller in pairs:
            await clerk.close()
            await controller.close()
        outcome = outcome_of(
            cluster, self.history, (*self.faults, GROUP_LOSS if self._whole else QUORUM_LOSS),
            "custom", rest_seconds=rest_seconds, configs=configs, crashes=nemesis.crashes,
        )  # fmt: skip
        await check_clean_shutdown(cluster, self._election_max)
        self.observer.finish()
        return outcome

    # Losing the quorum

    async def _lose_and_recover(self, admin: ControllerClient) -> None:
        await asyncio.sleep(self._rng.uniform(0.2, 0.6) * self._config.seconds)
        await self._destroy_replicas()
        if self._whole:
            await self._abandon(admin)
        else:
            await self._recover(admin)
        await asyncio.sleep(CRASH_SECONDS)
        await self._restart_nodes()

    async def _destroy_replicas(self) -> None:
        """Destroy all replicas, or all but one, which may first be partitioned so that it lags."""
        cluster, gid, rng = self._cluster, self._gid, self._rng
        held = [cluster.nodes[name] for name in cluster.placement[gid]]
        leader = cluster.leader(gid)
        survivor = leader if leader is not None and rng.random() < 0.15 else rng.choice(held)
        others = [node for node in cluster.nodes.values() if node is not survivor]
        if survivor is not leader and rng.random() < 0.85:
            for node in others:
                cluster.network.partition([survivor.address], [node.address])
            await asyncio.sleep(rng.uniform(0.0, LAG_SECONDS))
        cluster.watchers[gid].superseded = True
        for node in held:
            if node is not survivor or self._whole:
                self._destroy(node)
        for node in others:
            cluster.network.reconnect(survivor.address, node.address)
            cluster.network.reconnect(node.address, survivor.address)
        if self._whole:
            cluster.oracle.recovery.on_group_lost(gid)

    def _destroy(self, node: SimNode) -> None:
        node.crash()
        node.lose_disk()
        node.condemned = True

    # Recovering or abandoning the group

    def _recoverer(self, name: str) -> RecoveryProcedure:
        """Create an operator process for `ctl recover`."""
        transport = self._cluster.network.transport(Address(name))
        return RecoveryProcedure(transport, self._addresses, self._chance.rng(name), self._trace)

    def _abandoner(self, name: str) -> AbandonProcedure:
        """Create an operator process for `ctl abandon`."""
        cluster = self._cluster
        transport = cluster.network.transport(Address(name))
        made = _WatchedAbandoner(transport, self._addresses, self._trace)
        made.recovery, made.cluster = cluster.oracle.recovery, cluster
        return made

    @property
    def _addresses(self) -> dict[str, str]:
        return {name: str(node.address) for name, node in self._cluster.nodes.items()}

    def _trace(self, line: str) -> None:
        self.observer.trace(f"operator: {line}")

    async def _recover(self, admin: ControllerClient) -> None:
        cluster, gid, rng = self._cluster, self._gid, self._rng
        before, number = cluster.uuids[gid], 0
        deadline = asyncio.get_running_loop().time() + RECOVERED_SECONDS
        while True:
            number += 1
            recoverer = self._recoverer(f"recoverer{number}")
            timeout = rng.uniform(0.0, 0.3) if rng.random() < 0.3 else COMMAND_SECONDS
            try:
                if cluster.uuids[gid] == before:
                    await self._wait_for_stable_plan(recoverer, admin, before)
                if rng.random() < 0.3:
                    asyncio.get_running_loop().call_later(
                        rng.uniform(0.0, CRASH_SECONDS), self._crash_survivor
                    )
                now = asyncio.get_running_loop().time()
                async with asyncio.timeout(timeout):
                    await recoverer.apply(admin, gid, deadline=now + COMMAND_SECONDS)
                break
            except TimeoutError:
                self.observer.probe("recovery died half-way")
            except (ShardKVError, ShardCtrlerError, RpcError, BadAdmin) as error:
                self._trace(f"{type(error).__name__}: {error}")
                if cluster.uuids[gid] != before and isinstance(error, RecoveryRefused):
                    # the group is live, because the crashed command had already re-created it
                    break
            await self._restart_nodes()
            self._check_deadline(deadline)
        self.observer.probe("group went on from a survivor")
        await self._grow(deadline)

    async def _wait_for_stable_plan(
        self, recoverer: RecoveryProcedure, admin: ControllerClient, before: GroupUuid
    ) -> None:
        """Read the plan until two consecutive readings agree and have no uncertain shards.

        Return early if the group's UUID is no longer `before`, which means that a crashed command
        re-created the group after all.
        """
        cluster, gid = self._cluster, self._gid
        previous: Any = None
        deadline = asyncio.get_running_loop().time() + RECOVERED_SECONDS
        while True:
            view = await admin.newest(timeout=5.0)
            found = await recoverer.plan(gid, view.directory.groups[gid])
            outcomes = await recoverer.predict_lost_shards(admin, view, found)
            if outcomes is not None and not outcomes.unsure and outcomes == previous:
                break
            previous = outcomes
            await self._restart_nodes()
            await asyncio.sleep(REPLAN_SECONDS)
            if cluster.uuids[gid] != before:
                return
            self._check_deadline(deadline)
        cluster.oracle.recovery.announced = dict.fromkeys(one.shard for one in outcomes.emptied)
        if outcomes.at_config < outcomes.newest:
            self.observer.probe("survivor was configurations behind")

    def _crash_survivor(self) -> None:
        """Crash the survivor during the recovery."""
        for name in self._cluster.placement[self._gid]:
            self._cluster.nodes[name].crash()

    async def _restart_nodes(self) -> None:
        for node in list(self._cluster.nodes.values()):
            if not node.alive and not node.condemned:
                await node.start()

    async def _grow(self, deadline: float) -> None:
        """Add two new nodes to replace the lost replicas."""
        cluster, gid = self._cluster, self._gid
        survivors = [n for n in cluster.placement[gid] if not cluster.nodes[n].condemned]
        new = [str((await cluster.add_node()).name) for _ in range(2)]
        for number in range(1000):
            await self._restart_nodes()
            recoverer = self._recoverer(f"grower{number}")
            now = asyncio.get_running_loop().time()
            try:
                await recoverer.add_voters(gid, [*survivors, *new], deadline=now + COMMAND_SECONDS)
            except (ShardKVError, ShardCtrlerError, RpcError, BadAdmin) as error:
                self._trace(f"{type(error).__name__}: {error}")
                await asyncio.sleep(0.5)
            else:
                return
            self._check_deadline(deadline)

    async def _abandon(self, admin: ControllerClient) -> None:
        gid, number = self._gid, 0
        deadline = asyncio.get_running_loop().time() + RECOVERED_SECONDS
        while True:
            number += 1
            now = asyncio.get_running_loop().time()
            try:
                await self._abandoner(f"recoverer{number}").abandon(
                    admin, gid, deadline=now + COMMAND_SECONDS, although_held=True
                )
                break
            except (ShardKVError, ShardCtrlerError, RpcError, BadAdmin) as error:
                self._trace(f"{type(error).__name__}: {error}")
                if "has no record of group" in str(error):
                    # it is already abandoned, and the groups that waited for it are proceeding
                    break
                if "the last one" in str(error):
                    await self._join_other_group(admin)
            await asyncio.sleep(0.5)
            self._check_deadline(deadline)
        del self._cluster.placement[gid]
        self.observer.probe("group given up")

    async def _join_other_group(self, admin: ControllerClient) -> None:
        """Join another group to take over the shards, because all others have left."""
        other = next(gid for gid in self._cluster.gids if gid != self._gid)
        try:
            await admin.join([self._cluster.joining(other)], timeout=5.0)
        except ShardCtrlerError as error:
            self._trace(f"{type(error).__name__}: {error}")

    def _check_deadline(self, deadline: float) -> None:
        if asyncio.get_running_loop().time() > deadline:
            raise InvariantBroken("L4", f"group {self._gid} was not recovered in time")

    # Checks

    async def _check_history(self, workload: Workload, checker: ConvergenceChecker) -> None:
        oracle = self._cluster.oracle
        operations = oracle.recovery.without_lost(self.history.operations)
        with reported_as_c1():
            for key in workload.keys:
                last = await workload.execute(0, Kind.GET, key, None, checker.answer_seconds)
                if not last.happened:
                    raise InvariantBroken(
                        "L2", f"the cluster does not respond after healing: {last}"
                    )
                oracle.check_final_reads(last)
                seen = [*[one for one in operations if one.key == key], last]
                if key in workload.lists:
                    check_list(seen, last.value)
                else:
                    check_register(seen)
            for left, right, _ in workload.pairs:
                check_pair(left, right, operations)
        self.observer.finish()
