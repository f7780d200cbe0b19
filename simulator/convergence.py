"""Liveness checks: what a healed cluster must converge to, and how quickly.

In order, the cluster must elect leaders (L1), serve requests (L2), release the locks of crashed
clients (X6), and finish shard migrations (L4) and membership changes (L5). With self-healing, every
group must return to full replication (L13). The replicas' logs (L3) and states (R6) must become
equal, with no leftover garbage (L6), long logs (B1), proposals (B2), sessions (B4) or orphan
records (B7). The cluster must then stay idle (L7, B6) and tolerate nodes that flap (L8) and rejoin
(L9). No task may outlive its process (B8).

Deadlines are measured from the moment of healing, in multiples of E, the largest election timeout
in effect. `LATE_SECONDS` is added for messages that are still in flight.
"""

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any, Final

from labrpc.sim.loop import VirtualLoop
from raft.core.config import RaftConfig
from raft.host.host import MIN_GAIN_DIVISOR, CompactionConfig
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.errors import ShardCtrlerError
from shardctrler.types import ShardConfig, ShardId
from shardkv.common.limits import SESSIONS_MAX
from shardkv.group.statemachine.phases import Phase
from simulator.bounds import find_orphan_keys
from simulator.canonical import state_hash
from simulator.cluster import SimCluster, SimNode
from simulator.healing import unrepaired_groups
from simulator.history import Kind
from simulator.observer import InvariantBroken
from simulator.operator import Operator
from simulator.workload import Workload

LEADER_E: Final = 20
ANSWER_E: Final = 25
UNLOCKED_E: Final = 40
"""Leaders wait 2 s before they resolve a transaction, which then takes three commits."""
CONVERGED_E: Final = 60
MIGRATED_E: Final = 100
CLEAN_E: Final = 150
QUIET_E: Final = 5
"""Length of the fault-free period in which no election may occur (L7)."""
FLAP_E: Final = 20
FLAP_WARMUP_E: Final = 5
"""Warm-up before availability is measured, since a flapping leader is deposed once."""
SPARE_MESSAGES: Final = 100
"""Allowance for background work: session expiry, node registration and closing watches."""
AVAILABILITY_MIN: Final = 0.99
LATE_SECONDS: Final = 5.0
"""The maximum delay of a message sent before healing. It is added to every deadline."""
POLL_SECONDS: Final = 0.1
_NO_EXTRA_TIME: Final = ("L1", "L2")


def answer_seconds(election_seconds: float) -> float:
    """Return how long a healed cluster may take to respond, given its largest election timeout."""
    return ANSWER_E * election_seconds + LATE_SECONDS


class ConvergenceChecker:
    """Checker for the convergence of a cluster. Create it when the cluster is healed.

    Args:
        election_seconds: E, the largest election timeout.
        spare_seconds: Extra time for every deadline except those of L1 and L2, because self-healing
            waits before it acts.
    """

    def __init__(
        self,
        cluster: SimCluster,
        admin: ControllerClient,
        workload: Workload,
        *,
        election_seconds: float,
        clients: int,
        spare_seconds: float = 0.0,
    ) -> None:
        self._spare_seconds = spare_seconds
        self._cluster, self._admin, self._workload = cluster, admin, workload
        self._election_max, self._clients = election_seconds, clients
        self._loop = asyncio.get_running_loop()
        self._healed_at = self._loop.time()
        self._gids = list(cluster.placement)
        self._set_healed(True)

    def _set_healed(self, is_healed: bool) -> None:
        for watcher in self._cluster.watchers.values():
            watcher.healed = is_healed

    @property
    def answer_seconds(self) -> float:
        """How long a healed cluster may take to respond."""
        return answer_seconds(self._election_max)

    async def _wait_until(
        self, invariant: str, times: int, what: str, holds: Callable[[], bool]
    ) -> None:
        """Wait until `holds` returns true, for at most `times` E after healing."""
        spare = 0.0 if invariant in _NO_EXTRA_TIME else self._spare_seconds
        until = self._healed_at + times * self._election_max + LATE_SECONDS + spare
        while not holds():
            if self._loop.time() > until:
                raise InvariantBroken(
                    invariant,
                    f"expected {what}, but the condition does not hold "
                    f"{self._loop.time() - self._healed_at:.1f} s after healing ({times} E = "
                    f"{times * self._election_max:g} s):\n{dump_cluster(self._cluster)}",
                )
            await asyncio.sleep(POLL_SECONDS)

    async def wait_converged(self, compaction: CompactionConfig) -> float:
        """Wait for the cluster to converge, and return the seconds that it took."""
        cluster = self._cluster
        await self._wait_until(
            "L1", LEADER_E, "a leader in every group", lambda: all(map(cluster.leader, self._gids))
        )
        until = self._healed_at + self.answer_seconds
        await asyncio.gather(
            *[self._check_keys_served(client, until) for client in range(self._clients)]
        )
        transactions = cluster.oracle.transactions.map
        await self._wait_until(
            "X6", UNLOCKED_E, "all transaction locks to be released", lambda: not transactions.parts
        )
        await self._wait_until(
            "X6", CLEAN_E, "all transactions to be resolved", lambda: not transactions.leftovers()
        )
        await self._wait_caught_up()
        took = self._loop.time() - self._healed_at
        await self._wait_until("L6", CLEAN_E, "all garbage to be collected", self._has_no_garbage)
        worth = (
            compaction.log_entries_max // MIN_GAIN_DIVISOR
        )  # fewer entries than this are not compacted
        bound = max(compaction.log_entries_max, compaction.keep_entries + worth)
        await self._wait_until(
            "B1",
            CLEAN_E,
            f"every log to have at most {bound} entries",
            lambda: self._logs_within(bound),
        )
        await self._wait_until("B2", CLEAN_E, "all proposals to be committed", self._all_committed)
        await self._wait_until("B7", CLEAN_E, "no orphan keys on any disk", self._has_no_orphans)
        config = await self.latest_config()
        self._check_at_rest(config)
        return took

    async def _wait_caught_up(self) -> None:
        cluster = self._cluster
        number = (await self.latest_config()).number
        await self._wait_until(
            "L4",
            MIGRATED_E,
            "all shard migrations to be complete",
            lambda: cluster.is_stable_at(number),
        )
        if cluster.heal is not None:
            await self._wait_until(
                "L13",
                CONVERGED_E,
                "every group to be fully replicated",
                lambda: not unrepaired_groups(cluster),
            )
        await self._wait_until(
            "L5", CONVERGED_E, "no membership change in progress",
            lambda: all(map(cluster.is_settled, self._gids)),
        )  # fmt: skip
        await self._wait_until(
            "L3", CONVERGED_E, "every replica to be caught up with its leader",
            lambda: all(map(cluster.is_converged, self._gids)),
        )  # fmt: skip

    async def _check_keys_served(self, client: int, until: float) -> None:
        """Read one client's share of the keys sequentially (L2).

        Registers are also written, because a store that only serves reads has not recovered.
        """
        workload = self._workload
        for key in workload.keys[client :: self._clients]:
            kinds: list[tuple[Kind, bytes | None]] = [(Kind.GET, None)]
            if key in workload.registers:
                kinds.append((Kind.PUT, b"healed " + key))
            for kind, value in kinds:
                left = max(until - self._loop.time(), 0.001)
                operation = await workload.execute(client, kind, key, value, left)
                if not operation.happened:
                    raise InvariantBroken(
                        "L2",
                        f"the cluster does not respond after healing: {operation}\n"
                        f"{dump_cluster(self._cluster)}",
                    )

    async def latest_config(self) -> ShardConfig:
        try:
            return (await self._admin.newest(timeout=self.answer_seconds)).config
        except ShardCtrlerError as error:
            raise InvariantBroken(
                "L2",
                f"the controller does not respond after healing: {error}\n"
                f"{dump_cluster(self._cluster)}",
            ) from error

    def _has_no_garbage(self) -> bool:
        cluster = self._cluster
        servers = [server for gid in cluster.gids for server in cluster.servers(gid)]
        return not any(server.machine.has_garbage for server in servers)

    def _has_no_orphans(self) -> bool:
        return not any(
            find_orphan_keys(node) for node in self._cluster.nodes.values() if node.running
        )

    def _logs_within(self, entries_max: int) -> bool:
        logs = [replica.core.log for _, replica in self._cluster.replicas()]
        return all(log.last.index - log.start.last.index <= entries_max for log in logs)

    # After convergence

    def _check_at_rest(self, config: ShardConfig) -> None:
        cluster = self._cluster
        for gid in cluster.gids:
            for server in cluster.servers(gid):
                rows = server.replica.store.reader
                cluster.oracle.check_at_rest(server.machine, rows, config)
                for number in range(cluster.nshards):
                    shard = ShardId(number)
                    if server.machine.record(shard).phase is Phase.SERVING:
                        sessions = sum(1 for _ in server.machine.scan_sessions(rows, shard))
                        if sessions > SESSIONS_MAX:
                            text = (
                                f"group {gid}: shard {shard} has {sessions} sessions, over the "
                                "limit"
                            )
                            raise InvariantBroken("B4", text)
        self._compare_states()

    def _all_committed(self) -> bool:
        """Return whether nothing is uncommitted. Node reports make this briefly false at times."""
        return not any(replica.core.uncommitted_bytes for _, replica in self._cluster.replicas())

    def _compare_states(self) -> None:
        """Check that replicas with the same applied index have identical state (R6)."""
        known: dict[tuple[GroupId, int], tuple[bytes, SimNode]] = {}
        for node, replica in self._cluster.replicas():
            here = state_hash(replica)
            at = (replica.gid, int(replica.applied))
            there, other = known.setdefault(at, (here, node))
            if there != here:
                raise InvariantBroken(
                    "R6",
                    f"group {at[0]}: the states of {node.name} and {other.name} differ at "
                    f"index {at[1]}",
                )

    # The idle period, and nodes that rejoin

    def _election_counts(self) -> dict[GroupId, int]:
        return {gid: len(self._cluster.watchers[gid].leaders) for gid in self._gids}

    async def check_idle(self, raft: RaftConfig) -> None:
        """Check that a fault-free cluster holds no elections (L7) and sends few messages (B6)."""
        late = self._healed_at + LATE_SECONDS + self._election_max - self._loop.time()
        await asyncio.sleep(max(late, 0.0))  # let in-flight messages and their effects drain
        before = self._election_counts()
        watchers = self._cluster.watchers
        sent = {gid: watchers[gid].messages for gid in self._gids}
        parting = {gid: self._count_removed_peers(gid) for gid in self._gids}
        await asyncio.sleep(QUIET_E * self._election_max)
        self._check_elections("L7", before, 0, "no fault was injected")
        beats = QUIET_E * self._election_max / raft.heartbeat_seconds + 2
        for gid in self._gids:
            peers = len(self._cluster.voters(gid)) + len(self._cluster.learners.get(gid, ())) - 1
            peers += parting[gid]
            now, limit = watchers[gid].messages - sent[gid], 4 * peers * beats + SPARE_MESSAGES
            if now > limit:
                raise InvariantBroken(
                    "B6",
                    f"idle group {gid} sent {now} messages to {peers} peers in {beats:.0f} "
                    "heartbeat intervals",
                )

    def _count_removed_peers(self, gid: GroupId) -> int:
        """Return the number of removed replicas that the leader is still notifying.

        The leader keeps trying for 10 election timeouts. A replica that has already learned of its
        removal has dropped its data and no longer replies.
        """
        node = self._cluster.leader(gid)
        core: Any = node.host.replicas[gid].core if node is not None and node.host else None
        leader = core._leader if core is not None else None
        followers = leader.replication.followers.values() if leader is not None else ()
        return sum(progress.removal_index is not None for progress in followers)

    def _check_elections(
        self, invariant: str, before: dict[GroupId, int], limit: int, why: str
    ) -> None:
        for gid, now in self._election_counts().items():
            if now - before[gid] > limit:
                raise InvariantBroken(
                    invariant,
                    f"group {gid}: {now - before[gid]} elections, although {why}\n"
                    f"{dump_cluster(self._cluster)}",
                )

    async def check_flapping(self, outsiders: list[SimNode], rng: Random) -> None:
        """Check that flapping nodes outside the core do not make the core unavailable (L8)."""
        cluster, workload, longest = self._cluster, self._workload, self._election_max
        began = self._loop.time()
        until = began + (FLAP_WARMUP_E + FLAP_E) * longest
        self._set_healed(False)  # Each cut can interrupt a snapshot, which is then sent again.
        flapping = [asyncio.ensure_future(self._flap(node, rng, until)) for node in outsiders]
        windows = [0, 0]
        await asyncio.sleep(FLAP_WARMUP_E * longest)

        async def ask(client: int) -> None:
            keys = workload.keys[client :: self._clients]
            while self._loop.time() < until:
                begins = self._loop.time()
                key = rng.choice(keys)
                read = await workload.execute(client, Kind.GET, key, None, longest)
                windows[0] += bool(read.happened)
                windows[1] += 1
                await asyncio.sleep(max(begins + longest - self._loop.time(), 0.001))

        await asyncio.gather(*[ask(client) for client in range(self._clients)])
        await asyncio.gather(*flapping)
        cluster.network.heal()
        self._set_healed(True)
        cluster.observer.probe("outsiders flapped")
        if windows[0] < AVAILABILITY_MIN * windows[1] - 1:
            raise InvariantBroken(
                "L8",
                f"{windows[0]} of {windows[1]} reads completed within E, although only "
                f"{[node.name for node in outsiders]} were flapping\n{dump_cluster(cluster)}",
            )

    async def _flap(self, node: SimNode, rng: Random, until: float) -> None:
        others = [other.address for other in self._cluster.nodes.values()]
        network, longest = self._cluster.network, self._election_max
        if not node.alive:
            await node.start()
        while self._loop.time() < until:
            for other in others:
                if other != node.address:
                    network.partition([node.address], [other])
            await asyncio.sleep(rng.uniform(0.1, 3.0) * longest)
            for other in others:
                if other != node.address:
                    network.reconnect(node.address, other)
                    network.reconnect(other, node.address)
            await asyncio.sleep(rng.uniform(0.1, 1.0) * longest)

    async def check_rejoin(self, outsiders: list[SimNode], operator: Operator) -> None:
        """Check that rejoining nodes catch up, at a cost of at most one election per group (L9)."""
        before = self._election_counts()
        self._healed_at = self._loop.time()
        operator.lost = set()
        for node in outsiders:
            if not node.alive:
                await node.start()
        self._cluster.observer.probe("outsiders came back")
        await self._wait_caught_up()
        await asyncio.sleep(self._election_max)
        names = [node.name for node in outsiders]
        self._check_elections("L9", before, len(outsiders), f"only {names} rejoined")
        await self._wait_until("L6", CLEAN_E, "all garbage to be collected", self._has_no_garbage)
        self._compare_states()


async def check_clean_shutdown(cluster: SimCluster, election_seconds: float) -> None:
    """Kill all processes and check that none of their tasks keeps running (B8)."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    for node in cluster.nodes.values():
        node.kill()
    await asyncio.sleep(election_seconds + LATE_SECONDS)
    left = [task for task in loop.tasks() if task is not asyncio.current_task()]
    if left:
        names = ", ".join(task.get_name() for task in left[:5])
        raise InvariantBroken(
            "B8", f"{len(left)} tasks are still running after their processes exited: {names}"
        )


def dump_cluster(cluster: SimCluster) -> str:
    """Return a description of the cluster's state, with one line per replica."""
    lines = []
    for node in cluster.nodes.values():
        if node.host is None:
            why = "condemned" if node.condemned else "down"
            lines.append(f"{node.name}: {why} {node.start_error}".rstrip())
            continue
        for gid, replica in node.host.replicas.items():
            core = replica.core
            lines.append(
                f"{node.name} g{gid}/{replica.id}: {core.role.value} term {core.term} "
                f"applied {replica.applied} commit {core.commit} "
                f"log {core.log.start.last.index}..{core.log.last.index} "
                f"voters {[f'{v.id}@{v.node}' for v in core.membership.voters]} "
                f"learners {[f'{v.id}@{v.node}' for v in core.membership.learners]}"
            )
        if node.assembly is not None:
            lines += [
                f"{node.name} g{gid}: config {group.server.machine.config_number} unsettled "
                f"{[(s, r.phase.name) for s, r in group.server.machine.migrating]}"
                for gid, group in node.assembly.groups.items()
            ]
    return "\n".join(lines)
