"""One simulated run: a cluster, its faults, its workload and its checks, all derived from a seed.

In the first phase, the nemesis injects faults (`nemesis.py`) while clients send requests
(`workload.py`, `weaker_reads.py`) and an administrator reconfigures the cluster (`operator.py`).
Safety is checked continuously for Raft (`checkers.py`), shards (`store_invariants.py`) and resource
usage (`bounds.py`).

Next, a core of nodes is healed and must converge within a bounded time (`convergence.py`). In half
of the runs, a minority stays down until it has. Finally, the client history is checked
(`linearizability.py`, `pair_linearizability.py`, `serializability.py`, `range_history.py`).
`invariants.py` defines every property that is checked.

Each seed enables a random subset of the fault types, so that runs differ in kind and not only in
ordering (swarm testing, Groce et al., ISSTA 2012).
"""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from random import Random
from shlex import quote
from typing import Final

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import VirtualLoop
from raft.types import GroupId
from simulator.bounds import ResourceBounds
from simulator.bugs import injected_bug
from simulator.bulk_writers import BULK, BulkWriters
from simulator.cluster import SimCluster
from simulator.convergence import ConvergenceChecker, answer_seconds, check_clean_shutdown
from simulator.downtime_runs import DOWNTIME, DowntimeRun
from simulator.fault_points import FaultPoints
from simulator.healing import POLICY, SPARE_SECONDS, Administrators
from simulator.hinted_runs import FAULTS as HINTED_FAULTS
from simulator.hinted_runs import HINTED_HANDOFF, HintedRun, HintedRunConfig
from simulator.history import History, Kind
from simulator.index_workload import INDEXES, SimulatedIndexClients
from simulator.knobs import Knobs, applied_knobs
from simulator.linearizability import check_list, check_register
from simulator.nemesis import (
    COSTLY_FAULTS,
    COSTLY_RATE,
    FAULTS,
    NAMED_FAULTS,
    RARE_FAULTS,
    RARE_RATE,
    TIMED_FAULTS,
    TIMED_RATE,
    Nemesis,
)
from simulator.observer import InvariantBroken, Observer
from simulator.operator import Operator
from simulator.outcome import Outcome, outcome_of, reported_as_c1
from simulator.overload import Overload
from simulator.page.record import RECORDER
from simulator.pair_linearizability import check_pair
from simulator.picture import spans
from simulator.quorum_loss_runs import GROUP_LOSS, QUORUM_LOSS, QuorumLossConfig, QuorumLossRun
from simulator.range_workload import RANGES, SimulatedRangeClients
from simulator.read_leases import READ_LEASES, LeaseReaders, draw_lease_options
from simulator.rollback_runs import ROLLBACK, RollbackConfig, RollbackRun
from simulator.swaps import swaps
from simulator.topology import Topology, custom_topology, draw_topology, topology
from simulator.transfers import BankClients, BankWorkload
from simulator.ttl_checker import ScenarioTtlWorkload, TtlCluster
from simulator.watchdog import run_with_watchdog
from simulator.weaker_reads import WeakerReads
from simulator.workload import Workload, WorkloadConfig

SHORT_DEADLINE_SECONDS: Final = 0.4
DRIFT_MAX: Final = 0.1
HANG_SECONDS: Final = 1800.0
"""A run hangs if it lasts this many virtual seconds longer than its fault injection."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScenarioConfig:
    """Parameters of a run. Times are in virtual seconds."""

    seconds: float = 15.0
    topology: str | None = None
    """A key of `simulator.topology.WEIGHTS`, or None to let the seed choose."""
    nodes: int | None = None
    """If set, use this many nodes and `groups` groups of three replicas instead of a topology."""
    groups: int = 3
    nshards: int = 12
    workload: WorkloadConfig = field(default_factory=WorkloadConfig)
    fault_pause_max: float = 1.5
    change_pause_max: float = 3.0
    faults: tuple[str, ...] | None = None
    """The fault types, or None to let the seed choose."""
    also: tuple[str, ...] = ()
    """Additional fault types."""
    knobs: Knobs | None = None
    """The knobs, or None to let the seed choose."""
    bug: str | None = None
    """The name of a bug from `simulator.bugs` to inject, or None."""

    def __post_init__(self) -> None:
        named = [kind for kind in NAMED_FAULTS if kind in (*(self.faults or ()), *self.also)]
        if len(named) > 1:
            raise ValueError(
                f"the faults {' and '.join(named)} select different types of run; specify only "
                "one of them"
            )
        if READ_LEASES in (*(self.faults or ()), *self.also) and named not in ([], ["death"]):
            raise ValueError(f"a run with {named[0]} cannot use {READ_LEASES}; omit one of them")


def draw_faults(seed: int | str) -> tuple[str, ...]:
    """Return a seed's fault types: each with probability 1/2, and always at least one."""
    rng = RngStreams(seed).rng("swarm")
    drawn = tuple(fault for fault in FAULTS if rng.random() < 0.5) or (rng.choice(FAULTS),)
    drawn += tuple(fault for fault in RARE_FAULTS if rng.random() < RARE_RATE)
    drawn += tuple(fault for fault in COSTLY_FAULTS if rng.random() < COSTLY_RATE)
    if set(RARE_FAULTS) & set(drawn):  # the lost data could include a key's TTL
        return drawn
    # a separate stream, so that known seeds draw as before
    clocks = RngStreams(seed).rng("swarm of clocks")
    return drawn + tuple(fault for fault in TIMED_FAULTS if clocks.random() < TIMED_RATE)


class Scenario:
    """One run. Call `play` on a virtual loop.

    Args:
        observer: Receives all events. If None, one without a sink is created.
    """

    def __init__(
        self, seed: int | str, config: ScenarioConfig, observer: Observer | None = None
    ) -> None:
        self.config = config
        self.history = History()
        self.observer = observer or Observer()
        self._chance = RngStreams(seed)
        self.faults = draw_faults(seed) if config.faults is None else config.faults
        self.faults += tuple(kind for kind in config.also if kind not in self.faults)
        self.knobs = config.knobs or Knobs.draw(self._chance.rng("knobs"))
        if "newer-snapshot" in self.faults:
            self.knobs = self.knobs.with_small_chunks()
        self.topology = self._choose_topology(config)
        self._ruined = "ruin" in self.faults
        self._heals = "death" in self.faults
        is_timed = set(TIMED_FAULTS) & set(self.faults)
        self._cluster = (TtlCluster if is_timed else SimCluster)(
            self._chance,
            nodes=self.topology.nodes,
            groups=len(self.topology.placement) - 1,
            placement=self.topology.placement,
            learners=self.topology.learners,
            nshards=self.topology.nshards,
            raft=self.knobs.raft,
            compaction=self.knobs.compaction,
            observer=self.observer,
            heal=POLICY if self._heals else None,
        )
        if self._heals:  # healing may move the controller to any node
            self._cluster.controllers = [node.address for node in self._cluster.nodes.values()]
        self._cluster.oracle.values_are_unique = True
        self._cluster.may_be_ruined = self._ruined
        if READ_LEASES in self.faults:
            self._cluster.lease_options = partial(draw_lease_options, self._chance)
        self._election_max = self.knobs.raft.election_seconds_max
        if "drift" in self.faults:
            self._skew_clocks()
            self._election_max *= 1 + DRIFT_MAX

    def _choose_topology(self, config: ScenarioConfig) -> Topology:
        if config.nodes is not None:
            return custom_topology(config.nodes, config.groups, config.nshards)
        rng = self._chance.rng("topology")
        return topology(config.topology or draw_topology(rng), rng)

    def _skew_clocks(self) -> None:
        """Make each node's clock run fast or slow for the whole run."""
        loop, rng = asyncio.get_running_loop(), self._chance.rng("clocks")
        assert isinstance(loop, VirtualLoop)
        names = list(self._cluster.nodes)
        loop.skew({name: rng.uniform(1 - DRIFT_MAX, 1 + DRIFT_MAX) for name in names})

    async def play(self) -> Outcome:
        # Install the checkers beneath the fault points, which reject requests without cause.
        swapping = swaps() if "swaps" in self.faults else nullcontext()
        cluster = self._cluster
        timing = cluster.checker.watching() if isinstance(cluster, TtlCluster) else nullcontext()
        with applied_knobs(self.knobs), cluster.oracle.watching(), timing, swapping:
            self.points = FaultPoints(self._cluster, self._chance.rng("points"))
            self.points.on = False  # until the cluster is bootstrapped
            with self.points.installed() if "points" in self.faults else nullcontext():
                return await self._play()

    async def _play(self) -> Outcome:
        config, cluster, chance = self.config, self._cluster, self._chance
        self.observer.trace(f"faults {' '.join(self.faults)}")
        await cluster.start()
        pairs = [cluster.client() for _ in range(config.workload.clients)]
        clerks = [clerk for clerk, _ in pairs]
        _, admin = cluster.client()
        await admin.join([cluster.joining(gid) for gid in cluster.gids[:-1] or cluster.gids])
        workload = Workload(
            clerks,
            chance.rng("workload"),
            config.workload,
            self.history,
            cluster.oracle,
            deadline=self._draw_timeout if "deadlines" in self.faults else None,
        )
        readers = [cluster.client() for _ in range(config.workload.readers)]
        weaker = WeakerReads(
            [clerk for clerk, _ in readers],
            chance.rng("weaker reads"),
            config.workload,
            self.history,
            cluster.oracle,
            first_client=len(pairs),
        )
        tellers = BankClients(cluster, config.workload.bank_clients)
        transfers = BankWorkload(
            tellers.clerks, chance.rng("transfers"),
            pause_max=config.workload.pause_max, respawn=tellers.respawn,
            in_time=cluster.oracle.check_deadline,
        )  # fmt: skip
        self.history.transactions = transfers.transactions
        if tellers.clerks:
            await transfers.open_accounts()
        kind = Administrators if self._heals else Operator
        ttls = ScenarioTtlWorkload(cluster, chance) if isinstance(cluster, TtlCluster) else None
        operator = kind(cluster, admin, list(self.faults), chance.rng("changes"))
        operators = [operator]
        if "two-admins" in self.faults:
            _, rival = cluster.client()
            operators.append(Operator(cluster, rival, ["changes"], chance.rng("rival")))
        nemesis = Nemesis(
            cluster,
            list(self.faults),
            chance.rng("faults"),
            pause_max=config.fault_pause_max,
            election_seconds=self._election_max,
            acknowledged=lambda: sum(one.happened is True for one in self.history.operations),
        )
        bounds = ResourceBounds(cluster)
        watching = asyncio.ensure_future(bounds.watch())
        self.points.on = True
        maintaining = asyncio.ensure_future(operator.maintain())
        clients = asyncio.gather(
            workload.run(), weaker.run(), transfers.run(), *([] if ttls is None else [ttls.run()])
        )
        injecting = asyncio.ensure_future(nemesis.inject(config.seconds))
        changing = [one.make_changes(config.seconds, config.change_pause_max) for one in operators]
        if READ_LEASES in self.faults:
            changing.append(LeaseReaders(cluster, chance.rng("lease readers")).run(config.seconds))
        if BULK in self.faults:
            bulk = BulkWriters(cluster, chance.rng("bulk writers"), config.workload, self.history)
            changing.append(bulk.run_for(config.seconds))
        ranges = SimulatedRangeClients(cluster, chance) if RANGES in self.faults else None
        if ranges is not None:
            changing.append(ranges.run_for(config.seconds))
        indexes = SimulatedIndexClients(cluster, chance) if INDEXES in self.faults else None
        if indexes is not None:
            changing.append(indexes.run_for(config.seconds))
        await asyncio.gather(injecting, *changing)
        workload.stop()
        weaker.stop()
        transfers.stop()
        if ttls is not None:
            ttls.stop()
        self.points.on = False
        core = self._choose_core()
        operator.lost = set() if core is None else set(cluster.nodes) - core
        await nemesis.heal(core)
        await clients
        await operator.wait_for_commands()
        if self._ruined:
            return await self._finish_safety_only(workload, nemesis.crashes)
        if ttls is not None:  # wait for keys to expire before the convergence deadlines start
            await ttls.finish(answer_seconds(self._election_max))
        checker = ConvergenceChecker(
            cluster, admin, workload,
            election_seconds=self._election_max, clients=config.workload.clients,
            spare_seconds=SPARE_SECONDS if self._heals else 0.0,
        )  # fmt: skip
        rest_seconds = await checker.wait_converged(self.knobs.compaction)
        await checker.check_idle(self.knobs.raft)
        if "overload" in self.faults:
            overload = Overload(
                cluster, self.history, chance.rng("overload"),
                first_client=len(pairs) + len(readers), election_seconds=self._election_max,
            )  # fmt: skip
            await overload.run(self.knobs.raft)
        if core is not None:
            outside = [n for n in cluster.nodes.values() if n.name not in core and not n.condemned]
            rng = chance.rng("outsiders")
            if outside and rng.random() < 0.5:
                await checker.check_flapping(outside, rng)
            if outside:
                await checker.check_rejoin(outside, operator)
        maintaining.cancel()
        watching.cancel()
        await self._check_history(workload, checker)
        if tellers.clerks:
            await transfers.check(clerks[0], checker.answer_seconds)
        await tellers.close()
        if ranges is not None:
            await ranges.workload.check(clerks[0], checker.answer_seconds)
        if indexes is not None:
            await indexes.workload.check(clerks[0], checker.answer_seconds)
        configs = (await checker.latest_config()).number
        for clerk, controller in pairs + readers:
            await clerk.close()
            await controller.close()
        outcome = self._outcome(rest_seconds, configs, nemesis.crashes)
        await check_clean_shutdown(cluster, self._election_max)
        self.observer.finish()
        return outcome

    async def _finish_safety_only(self, workload: Workload, crashes: int) -> Outcome:
        """Finish a run that lost more data than its groups tolerate, checking only safety."""
        for key in workload.keys:
            await workload.execute(0, Kind.GET, key, None, SHORT_DEADLINE_SECONDS)
        operations = self.history.by_key()
        with reported_as_c1():
            for key in workload.keys:
                if key in workload.lists and key in operations:
                    check_list(operations[key], self._cluster.oracle.last_value(key))
                elif key in operations:
                    check_register(operations[key])
            self._check_pairs(workload)
        self.observer.finish()
        return self._outcome(0.0, 0, crashes)

    def _draw_timeout(self, rng: Random) -> float:
        """Return an operation's timeout, which is sometimes very short."""
        default = self.config.workload.timeout
        return rng.uniform(0.01, SHORT_DEADLINE_SECONDS) if rng.random() < 0.3 else default

    def _choose_core(self) -> set[str] | None:
        """Choose the nodes to heal, or return None for all of them.

        The core includes a majority of the voters of every group, including the controller, which
        clients and groups contact first.
        """
        rng, cluster = self._chance.rng("core"), self._cluster
        if rng.random() < 0.5:
            return None
        core = {name for name, node in cluster.nodes.items() if not node.condemned}
        if len(core) < len(cluster.nodes) and not all(map(cluster.is_settled, cluster.placement)):
            return None  # the replacement of a condemned node is needed
        for victim in rng.sample(sorted(core), min(2, len(core))):
            rest = core - {victim}
            if all(has_majority(cluster, gid, rest) for gid in cluster.placement):
                core = rest
        return core

    # Checks

    async def _check_history(self, workload: Workload, checker: ConvergenceChecker) -> None:
        oracle, operations = self._cluster.oracle, self.history.by_key()
        with reported_as_c1():
            for key in workload.keys:
                last = await workload.execute(0, Kind.GET, key, None, checker.answer_seconds)
                if not last.happened:
                    raise InvariantBroken(
                        "L2", f"the cluster does not respond after healing: {last}"
                    )
                oracle.check_final_reads(last)
                seen = [*operations.get(key, ()), last]
                if key in workload.lists:
                    check_list(seen, last.value)
                else:
                    check_register(seen)
            self._check_pairs(workload)
        oracle.count_unknown_outcomes(self.history.operations)
        self.observer.finish()

    def _outcome(self, rest_seconds: float, configs: int, crashes: int) -> Outcome:
        return outcome_of(
            self._cluster, self.history, self.faults, self.topology.name,
            rest_seconds=rest_seconds, configs=configs, crashes=crashes,
        )  # fmt: skip

    def _check_pairs(self, workload: Workload) -> None:
        """Check C1 on each pair of keys, so that no client saw half of a batch."""
        for left, right, _ in workload.pairs:
            check_pair(left, right, self.history.operations)


def has_majority(cluster: SimCluster, gid: GroupId, core: set[str]) -> bool:
    """Return whether `core` is a quorum in every membership that a replica may hold."""
    return all(
        2 * sum(m.node in core and m.id not in cluster.watchers[gid].lost for m in voters)
        > len(voters)
        for membership in cluster.watchers[gid].memberships()
        for voters in (membership.voters, membership.outgoing)
        if voters
    )


def broken_invariant(error: BaseException) -> str:
    """Return the ID of the invariant behind a run's error, or H1 if there is none."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, InvariantBroken):
            return cause.invariant
        cause = cause.__cause__
    return "H1"


type Run = Scenario | QuorumLossRun | HintedRun | RollbackRun | DowntimeRun


class RunFailed(AssertionError):
    """A failed run, with the details needed to report it."""

    def __init__(self, error: BaseException, run: Run) -> None:
        self.invariant = broken_invariant(error)
        recorder = RECORDER.get()
        if recorder is not None:
            recorder.operations = lambda: spans(run.history.operations, error)
        cause = error.__cause__ if isinstance(error.__cause__, InvariantBroken) else error
        text = str(cause) or repr(cause)
        self.text = text if self.invariant in text else f"{self.invariant}: {text}"
        self.last = list(run.observer.last)
        self.history = run.history
        super().__init__(self.text)


def _create_run(seed: int | str, config: ScenarioConfig, observer: Observer) -> Run:
    faults = draw_faults(seed) if config.faults is None else config.faults
    kinds = (*faults, *config.also)
    if HINTED_HANDOFF in kinds:
        hinted_config = HintedRunConfig(
            seconds=config.seconds,
            clients=config.workload.clients,
            faults=HINTED_FAULTS if config.faults is None else kinds,
        )
        return HintedRun(seed, hinted_config, observer)
    if DOWNTIME in kinds:
        return DowntimeRun(seed, observer)
    if ROLLBACK in kinds:
        return RollbackRun(seed, RollbackConfig(seconds=config.seconds, faults=kinds), observer)
    if QUORUM_LOSS not in kinds and GROUP_LOSS not in kinds:
        return Scenario(seed, config, observer)
    loss_config = QuorumLossConfig(
        seconds=config.seconds, whole=GROUP_LOSS in kinds, faults=kinds, workload=config.workload
    )
    return QuorumLossRun(seed, loss_config, observer)


def play(
    seed: int | str,
    config: ScenarioConfig | None = None,
    *,
    sink: Callable[[str], None] | None = None,
) -> tuple[Outcome, History]:
    """Execute one run to completion.

    Args:
        sink: Receives the trace, line by line.

    Raises:
        RunFailed: The run failed. The exception's notes give the seed and the replay command.
    """
    runs: list[Run] = []
    loops: list[VirtualLoop] = []

    async def main() -> Outcome:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        loops.append(loop)
        observer = Observer(sink, wire=sink is not None)
        runs.append(_create_run(seed, config or ScenarioConfig(), observer))
        if recorder is not None:
            recorder.operations = lambda: spans(runs[0].history.operations, None)
        outcome = await runs[0].play()
        outcome.seconds = loop.time()
        return outcome

    recorder = RECORDER.get()
    if recorder is not None:
        recorder.begin(0.0)
    bug = None if config is None else config.bug
    try:
        with injected_bug(bug):
            limit = (config or ScenarioConfig()).seconds + HANG_SECONDS
            outcome = run_with_watchdog(main(), virtual_seconds=limit, seed=seed)
    except Exception as error:
        if recorder is not None and loops:
            recorder.seconds = loops[0].true_time()
        if not runs:
            raise
        run_failed = RunFailed(error, runs[0])
        run_failed.add_note(f"replay: {replay_command(seed, config or ScenarioConfig())}")
        raise run_failed from error
    if recorder is not None:
        recorder.seconds = outcome.seconds
    outcome.events = loops[0].events
    return outcome, runs[0].history


def replay_command(seed: int | str, config: ScenarioConfig, *, faults: bool = True) -> str:
    """Return the command that replays a run."""
    default = ScenarioConfig()
    words = ["python -m labs simulate", f"--seed {quote(str(seed))}"]
    if config.seconds != default.seconds:
        words.append(f"--seconds {str(config.seconds).removesuffix('.0')}")
    if config.topology is not None:
        words.append(f"--topology {config.topology}")
    if config.nodes is not None:
        words.append(f"--nodes {config.nodes}")
    if config.groups != default.groups:
        words.append(f"--groups {config.groups}")
    if config.workload.clients != default.workload.clients:
        words.append(f"--clients {config.workload.clients}")
    if config.faults is not None and faults:
        words.append(f"--faults {','.join(config.faults) or 'none'}")
    if config.also:
        words.append(f"--also {','.join(config.also)}")
    if config.bug is not None:
        words.append(f"--bug {config.bug}")
    return " ".join(words)
