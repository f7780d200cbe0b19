"""Tests for recovery after a group loses its quorum or all its replicas.

Every invariant is checked, and the actual data loss is compared with the recovery plan.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import Unhandled, run
from labrpc.transport import Address
from raft.ports import Reader
from raft.types import GroupId
from shardctrler.types import ConfigNumber
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.cluster.recovery.abandon_group import AbandonProcedure
from shardkv.cluster.recovery.lost_shards import ShardOutcomes
from shardkv.cluster.recovery.recover_group import RecoveryProcedure
from shardkv.errors import Unavailable
from shardkv.group.migration import abandoned, driver
from shardkv.group.statemachine.shard import HeldShard
from shardkv.protocol.commands import AbandonTransfer
from simulator.cli import run_seed
from simulator.cluster import SimCluster
from simulator.observer import NAMED_PROBES, InvariantBroken
from simulator.scenario import RunFailed, ScenarioConfig, play
from simulator.workload import WorkloadConfig

QUORUM_LOSS = ScenarioConfig(seconds=8.0, also=("quorum-loss",))
GROUP_LOSS = ScenarioConfig(seconds=8.0, also=("group-loss",))
SEEDS = range(1, 26)
"""Enough seeds for each test to find a run that reaches the state it needs."""


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 5))
def test_group_recovers_from_surviving_replica(seed: int) -> None:
    play(f"survivor/{seed}", QUORUM_LOSS)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 3))
def test_group_without_survivors_is_abandoned(seed: int) -> None:
    play(f"given up/{seed}", GROUP_LOSS)


@pytest.mark.long
@pytest.mark.parametrize("config", [QUORUM_LOSS, GROUP_LOSS], ids=["quorum-loss", "group-loss"])
def test_runs_reach_their_recovery_probes(config: ScenarioConfig) -> None:
    visited: Counter[str] = Counter()
    probes = NAMED_PROBES[config.also[0]]
    for seed in SEEDS:
        if all(visited[probe] for probe in probes):
            return
        visited += play(seed, config)[0].probes
    raise AssertionError(f"never visited: {[probe for probe in probes if not visited[probe]]}")


@pytest.mark.long
def test_same_seed_reproduces_the_run() -> None:
    assert not run_seed(100, QUORUM_LOSS).failure, "every twentieth seed runs twice"


def test_recovery_run_types_are_mutually_exclusive() -> None:
    with pytest.raises(
        ValueError, match="quorum-loss and group-loss select different types of run"
    ):
        ScenarioConfig(faults=("group-loss",), also=("quorum-loss",))


# Injected bugs


def broken_by(config: ScenarioConfig) -> str:
    """Return the first invariant that one of the seeds violates.

    With few clients and no other faults, runs are short and most of them reach the loss of the
    group.
    """
    few = WorkloadConfig(clients=2, readers=0)
    for seed in SEEDS:
        try:
            play(seed, replace(config, seconds=5.0, faults=("changes",), workload=few))
        except RunFailed as error:
            return error.invariant
    return ""


@pytest.mark.long
def test_plan_that_omits_emptied_shards_breaks_c8(monkeypatch: pytest.MonkeyPatch) -> None:
    forgotten = RecoveryProcedure.predict_lost_shards

    async def broken(self: RecoveryProcedure, *asked: Any) -> ShardOutcomes | None:
        fates = await forgotten(self, *asked)
        return None if fates is None else fates._replace(emptied=())

    monkeypatch.setattr(RecoveryProcedure, "predict_lost_shards", broken)

    assert broken_by(QUORUM_LOSS) == "C8"


def abandon_with_lagging_owner(seed: str) -> None:
    """Abandon a group while an earlier owner of its shard is still serving it.

    Group 1 misses that its shard moved to group 2 and then to group 3. Group 2 is then lost and
    abandoned, and group 3 must wait for group 1.

    Raises `InvariantBroken` if it does not wait.
    """

    async def main() -> None:
        nodes = [f"n{number + 1}" for number in range(12)]
        cluster = SimCluster(
            RngStreams(seed), nodes=12, groups=3, nshards=3,
            placement={GroupId(gid): nodes[3 * gid : 3 * gid + 3] for gid in range(4)},
            heal=HealPolicy(heal=False, uneven_seconds=1e9),
        )  # fmt: skip
        owner, between, after = cluster.gids
        await cluster.start()
        clerk, admin = cluster.client()
        number = await admin.join([cluster.joining(gid) for gid in cluster.gids])
        while not cluster.is_stable_at(number):  # noqa: ASYNC110 - nothing announces it
            await asyncio.sleep(0.1)
        shard = (await admin.newest()).config.shards_of(owner)[0]
        behind = [Address(name) for name in cluster.placement[owner]]
        cluster.network.partition(behind, [Address(n) for n in nodes if Address(n) not in behind])
        await admin.move(shard, between)
        await admin.move(shard, after)
        await asyncio.sleep(1.0)
        cluster.watchers[between].superseded = True
        for name in cluster.placement[between]:
            cluster.nodes[name].crash()
            cluster.nodes[name].lose_disk()
            cluster.nodes[name].condemned = True
        cluster.oracle.recovery.on_group_lost(between)
        addresses = {name: str(node.address) for name, node in cluster.nodes.items()}
        operator = cluster.network.transport(Address("operator"))
        abandoner = AbandonProcedure(operator, addresses, lambda _: None)
        deadline = asyncio.get_running_loop().time() + 3.0
        with pytest.raises(Unavailable, match="group 1 is at"):
            await abandoner.abandon(admin, between, deadline=deadline, although_held=True)
        await clerk.close()
        await admin.close()
        cluster.observer.finish()

    try:
        run(main(), seed=seed)
    except Unhandled as error:
        assert error.__cause__ is not None
        raise error.__cause__ from None


def test_shard_reset_while_old_owner_serves_breaks_s1(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The injected bug ignores earlier owners, so a group that lags far behind keeps serving."""
    abandon_with_lagging_owner("S1")
    due = abandoned.plan_abandon

    async def broken(
        gid: GroupId, number: Any, unsettled: Any, feed: Any,
        at_config: Callable[[GroupId], Awaitable[int]],
    ) -> AbandonTransfer | None:  # fmt: skip
        async def far(_: GroupId) -> int:
            return 2**31

        return await due(gid, number, unsettled, feed, far)

    monkeypatch.setattr(driver, "plan_abandon", broken)

    with pytest.raises(InvariantBroken, match="S1: "):
        abandon_with_lagging_owner("S1")


@pytest.mark.long
def test_version_reuse_after_recovery_breaks_c11(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    refresh = HeldShard.refresh

    def broken(self: HeldShard, rows: Reader, number: ConfigNumber) -> None:
        refresh(self, rows, number)
        self.epoch_start = 0

    monkeypatch.setattr(HeldShard, "refresh", broken)
    # A restart also raises the versions, which would hide this bug.
    monkeypatch.setattr("shardkv.group.statemachine.shard.version_floor", lambda *_: 0)

    assert broken_by(QUORUM_LOSS) == "C11"
