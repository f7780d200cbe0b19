"""Seeded tests of a complete simulated cluster under faults and configuration changes.

Each seed runs a controller, three groups, six nodes and six clients for a few seconds of virtual
time, with crashes, power failures, partitions, message loss, slow disks, joins, leaves and moves. A
failure prints its seed and the command to replay it.
"""

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.ports import Rows
from raft.types import GroupId
from shardkv.client.engine.operation import Pending
from shardkv.common.types import Answer
from shardkv.group.migration.peers import Peers
from shardkv.group.server.admission.proposal_filter import ProposalFilter
from shardkv.group.server.group_machine import GroupStateMachine
from shardkv.group.statemachine.change_log import ChangeTrackingRows
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import SESSIONS
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.commands import ROW_KEYS_END, Install, Mutation
from shardkv.protocol.migration import TakeoverReply
from simulator.cluster import SimCluster
from simulator.history import History, Kind
from simulator.knobs import Knobs
from simulator.linearizability import NotLinearizable, check_list
from simulator.nemesis import FAULTS, RARE_FAULTS
from simulator.outcome import Outcome
from simulator.scenario import RunFailed, ScenarioConfig, draw_faults, play
from simulator.workload import Workload, WorkloadConfig
from tests.support.seeds import some

ROOT = Path(__file__).parents[2]
SEEDS = range(1, 7)


@pytest.mark.parametrize("seed", some(SEEDS, 2))
def test_no_lost_writes_duplicates_or_stale_reads_under_faults(seed: int) -> None:
    outcome, _ = play(seed, ScenarioConfig(seconds=8.0))

    assert outcome.acknowledged > 50, "too few operations were acknowledged to prove anything"
    assert outcome.checks > 1000, "too few checks ran to prove anything"


def test_every_fault_kind_is_drawn_by_some_seed() -> None:
    drawn = {fault for seed in range(1, 21) for fault in draw_faults(seed)}

    assert drawn - set(RARE_FAULTS) == {*FAULTS, "overload", "jump"}


@pytest.mark.long
@pytest.mark.parametrize("topology", ["T1", "T0", "T2", "T4"])
def test_same_seed_reproduces_the_run(topology: str) -> None:
    """H2: running a seed twice in one process gives identical results."""
    config = ScenarioConfig(seconds=2.0, topology=topology)

    runs = [play("again", config) for _ in range(2)]

    (first, one), (second, other) = runs
    assert first == second
    assert list(map(str, one.operations)) == list(map(str, other.operations))


def cut_off_the_leader(seed: int) -> int:
    """Partition a group's leader from the other nodes while all clients can still reach it.

    Four clients read one list continuously, and two append to it. Return the number of operations.
    """
    history = History()

    async def main() -> None:
        cluster = SimCluster(RngStreams(f"cut off/{seed}"), groups=1)
        await cluster.start()
        pairs = [cluster.client() for _ in range(6)]
        await pairs[0][1].join([cluster.joining(cluster.gids[0])])
        clerks = [clerk for clerk, _ in pairs]
        workload = Workload(clerks, Random(seed), WorkloadConfig(timeout=5.0), history)
        key = workload.lists[0]
        loop = asyncio.get_running_loop()
        for client in range(6):
            await workload.execute(client, Kind.GET, key, None)
        until = loop.time() + 3.0

        async def ask(client: int, kind: Kind) -> None:
            number = 0
            while loop.time() < until:
                number += 1
                value = b"%d.%d " % (client, number) if kind is Kind.APPEND else None
                await workload.execute(client, kind, key, value)
                await asyncio.sleep(0.003)

        leader = cluster.leader(cluster.gids[0])
        assert leader is not None
        others = [node.address for node in cluster.nodes.values()]
        cluster.network.isolate(leader.address, others)
        kinds = [Kind.GET] * 4 + [Kind.APPEND] * 2
        await asyncio.gather(*[ask(client, kind) for client, kind in enumerate(kinds)])
        cluster.network.heal()
        last = await workload.execute(0, Kind.GET, key, None, 10.0)
        check_list(history.for_key(key), last.value)
        for clerk, controller in pairs:
            await clerk.close()
            await controller.close()

    run(main(), seed=seed)
    return len(history.operations)


CUT_OFF_SEEDS = range(2, 5)


@pytest.mark.long
@pytest.mark.parametrize("seed", CUT_OFF_SEEDS)
def test_a_leader_cut_off_from_its_group_answers_no_stale_read(seed: int) -> None:
    assert cut_off_the_leader(seed) > 1000


@pytest.mark.long
def test_seed_reproduces_the_same_run_in_any_process(tmp_path: Path) -> None:
    """H2: the trace and history are byte-identical, regardless of string hash randomization."""
    said = []
    for seed in ("1", "2"):
        trace, history = tmp_path / f"trace{seed}", tmp_path / f"history{seed}"
        flags = ["--seed", "11", "--seconds", "2", "--trace", str(trace)]
        flags += ["--history", str(history)]
        subprocess.run(
            [sys.executable, "-m", "labs", "simulate", *flags],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            check=True,
        )
        said.append((trace.read_bytes(), history.read_bytes()))

    assert said[0] == said[1]
    assert said[0][0].count(b"\n") > 1000
    assert said[0][1].count(b"\n") > 50
    assert str(ROOT).encode() not in said[0][0]


@pytest.mark.long
def test_campaign_results_are_independent_of_process_count() -> None:
    """H2: neither the number of processes nor string hash randomization affects the results."""
    said = []
    for jobs, seed in (("1", "1"), ("2", "2")):
        flags = ["--seeds", "1..4", "--seconds", "1", "--jobs", jobs]
        done = subprocess.run(
            [sys.executable, "-m", "labs", "simulate", *flags],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            check=True,
            text=True,
        )
        said.append([line for line in done.stdout.splitlines() if line.startswith("stories ")])

    assert said[0] == said[1]
    assert len(said[0]) == 1


# Injected bugs that a run must detect. Each has occurred in systems of this kind.


def plays(seeds: range, config: ScenarioConfig | None = None) -> Iterator[Outcome]:
    for seed in seeds:
        yield play(f"bug/{seed}", config)[0]


@pytest.mark.long
def test_retry_with_new_sequence_number_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def forgetful(pending: Pending) -> object:
        session = pending.session
        if pending.send_count > 1 and session is not None:
            pending.seq = session.allocate_seq(session.last_used) or pending.seq
        return original(pending)

    original = Pending.to_wire
    monkeypatch.setattr(Pending, "to_wire", forgetful)

    with pytest.raises(RunFailed, match=r"C3: .* twice"):
        list(plays(range(10), ScenarioConfig(faults=("loss", "crash", "clients"))))


@pytest.mark.long
def test_reads_without_a_barrier_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    async def at_once(rsm: GroupStateMachine) -> None:
        return

    monkeypatch.setattr(GroupStateMachine, "read", at_once)

    with pytest.raises(NotLinearizable, match="real-time order"):
        for seed in CUT_OFF_SEEDS:
            cut_off_the_leader(seed)


@pytest.mark.long
def test_source_dropping_shard_too_early_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """S8: the source drops the shard before it is transferred, so the destination waits forever."""

    async def hasty(peers: Peers, gid: GroupId, shard: int, number: int) -> TakeoverReply:
        return TakeoverReply(True, number)

    monkeypatch.setattr(Peers, "query_takeover", hasty)

    with pytest.raises(RunFailed, match=r"S8: .* dropped shard"):
        list(plays(range(5), ScenarioConfig(seconds=6.0, faults=("changes", "loss"))))


@pytest.mark.long
def test_unknown_outcome_reported_as_failure_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """C4: a write that is reported as failed must not have taken effect."""
    monkeypatch.setattr(Pending, "maybe_applied", property(lambda pending: False))

    with pytest.raises(RunFailed, match=r"C4: .* reported as failed but took effect"):
        list(plays(range(10), ScenarioConfig(faults=("loss", "isolate", "deadlines"))))


@pytest.mark.long
def test_a_frozen_shard_that_still_takes_writes_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def served(machine: StoreMachine, write: Mutation, rows: Rows) -> Answer:
        held = machine.shards[write.shard]
        serves = held.serves
        held.serves = serves or held.record.phase is Phase.LEAVING
        try:
            return original(machine, write, rows)
        finally:
            held.serves = serves

    def admit_mutations(admission: ProposalFilter, command: object, **options: bool) -> object:
        return None if isinstance(command, Mutation) else check(admission, command, **options)

    original, check = StoreMachine._mutate, ProposalFilter.check
    monkeypatch.setattr(StoreMachine, "_mutate", served)
    monkeypatch.setattr(ProposalFilter, "check", admit_mutations)

    config = ScenarioConfig(seconds=6.0, topology="T1", faults=("changes", "loss", "isolate"))

    with pytest.raises(RunFailed, match=r"S9: group \d: Mutation"):
        list(plays(range(24), config))


@pytest.mark.long
def test_shard_migrated_without_its_sessions_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def forgetful(machine: StoreMachine, held: HeldShard, step, rows: Rows) -> Answer:
        answer = original(machine, held, step, rows)
        if isinstance(step, Install):
            prefix = machine.shards[step.shard].prefix + SESSIONS
            for key, _ in list(rows.range(prefix, prefix + ROW_KEYS_END)):
                rows.delete(key)
        return answer

    original = StoreMachine._migrate
    monkeypatch.setattr(StoreMachine, "_migrate", forgetful)

    with pytest.raises(
        RunFailed, match=r"S4: shard \d+, configuration \d+: group \d froze different sessions"
    ):
        list(plays(range(8), ScenarioConfig(seconds=6.0, faults=("changes",))))


@pytest.mark.long
def test_untracked_delete_during_transfer_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """H01: the deleted row survives at the destination, which had already copied it."""
    monkeypatch.setattr(ChangeTrackingRows, "delete", lambda self, key: self._rows.delete(key))
    config = ScenarioConfig(
        seconds=6.0, faults=("changes",), knobs=Knobs(chunk_bytes=64), change_pause_max=0.3
    )

    with pytest.raises(
        RunFailed, match=r"S[34]: shard \d+, configuration \d+: group \d froze different"
    ):
        list(plays(range(12), config))


# Requirements for a healthy cluster


def healthy(seconds_of_load: float = 2.0) -> tuple[History, float]:
    """Join a third group under client load. Return the history and the migration time."""
    history = History()

    async def main() -> float:
        cluster = SimCluster(RngStreams("healthy"))
        await cluster.start()
        pairs = [cluster.client() for _ in range(6)]
        _, admin = pairs[0]
        await admin.join([cluster.joining(gid) for gid in cluster.gids[:2]])
        config = WorkloadConfig(pairs=0, cross_shard_pairs=0)
        workload = Workload([clerk for clerk, _ in pairs], Random(1), config, history)
        asking = asyncio.ensure_future(workload.run())
        await asyncio.sleep(seconds_of_load)
        number = await admin.join([cluster.joining(cluster.gids[2])])
        joined = asyncio.get_running_loop().time()
        while not cluster.is_stable_at(number):  # noqa: ASYNC110 - nothing announces it
            await asyncio.sleep(0.01)
        settled = asyncio.get_running_loop().time() - joined
        await asyncio.sleep(seconds_of_load)
        workload.stop()
        await asking
        for clerk, controller in pairs:
            await clerk.close()
            await controller.close()
        return settled

    return history, run(main(), seed="healthy")


@pytest.mark.long
def test_a_group_that_joins_serves_its_shards_within_a_second() -> None:
    history, settled = healthy()

    assert settled < 1.0
    slowest = max(operation.ended - operation.began for operation in history.operations)
    assert slowest < 1.0, "an operation on a migrating shard must wait only for the migration"
    assert all(operation.happened for operation in history.operations)


@pytest.mark.long
def test_unmoved_shards_stay_available_during_migration() -> None:
    """S11: the first two groups keep most of their shards, and operations on those never stall."""
    history, _ = healthy()

    in_a_hop_or_two = sum(op.ended - op.began < 0.02 for op in history.operations)
    assert in_a_hop_or_two > 0.95 * len(history.operations)


@pytest.mark.long
def test_idle_cluster_makes_only_periodic_calls() -> None:
    """L6: an idle cluster does not retry any request forever."""

    async def main() -> tuple[int, int]:
        cluster = SimCluster(RngStreams("idle"))
        await cluster.start()
        clerk, admin = cluster.client()
        number = await admin.join([cluster.joining(gid) for gid in cluster.gids])
        await clerk.put("key", "value")
        while not cluster.is_stable_at(number):  # noqa: ASYNC110 - nothing announces it
            await asyncio.sleep(0.1)
        await asyncio.sleep(5.0)
        before = cluster.network.counts.calls
        await asyncio.sleep(60.0)
        after = cluster.network.counts.calls
        await clerk.close()
        await admin.close()
        return before, after

    before, after = run(main())

    watches, later_controllers = 6 * 30, 5 * 6  # every 2 s and every 10 s
    assert after - before <= watches + later_controllers + 20, (
        "the idle cluster made unexpected calls"
    )
