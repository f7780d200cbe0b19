"""Tests for the policy that paces data movement, and for the limits that a node's groups share."""

import asyncio
import heapq

import pytest

from labrpc.sim.loop import run
from raft.host.pacing import is_optional_move
from raft.types import GroupId, Member, Membership, NodeId, ReplicaId
from shardkv.common.limits import (
    BUSY_CHUNK_BYTES,
    CHUNK_BYTES_MAX,
    MOVE_BUDGET_PERCENT,
    PACED_CHANGES_MAX,
    TRANSFERS_MAX,
)
from shardkv.group.migration.peers import RPC_SECONDS
from shardkv.group.server.move_budget import (
    BUSY_OPERATIONS,
    BYTE_SECONDS,
    CONTENDED_SECONDS,
    PAUSE_SECONDS_MAX,
    SCAN_BUSY_OPERATIONS,
    MoveBudget,
)
from shardkv.group.server.transfer_source import may_pause
from shardkv.group.server.transfer_throttle import IDLE_BATCH_CHUNKS, TransferThrottle
from shardkv.protocol.commands import changes_cursor

SHARE = MOVE_BUDGET_PERCENT / 100


def budget_at(operations_per_second: float) -> MoveBudget:
    """Return a budget that has sampled this load at time 0."""
    budget = MoveBudget()
    budget.sample(0.0, int(operations_per_second))
    return budget


def test_an_idle_node_never_pauses() -> None:
    budget = budget_at(0)
    assert [budget.charge(0.0, 5.0, 10**9) for _ in range(3)] == [0.0] * 3
    assert budget.chunk_bytes(paused=0) == CHUNK_BYTES_MAX
    assert not budget.is_contended(0.0)


def test_pauses_queue_up_and_are_paid_off_over_time() -> None:
    budget, pause = budget_at(1000), 0.01 / SHARE
    assert budget.charge(0.0, 0.01, 0) == pytest.approx(pause)
    assert budget.charge(0.0, 0.0, int(0.01 / BYTE_SECONDS)) == pytest.approx(2 * pause, rel=1e-3)
    assert budget.charge(pause, 0.0, 0) == pytest.approx(pause, rel=1e-3)
    assert budget.charge(60.0, 0.01, 0) == pytest.approx(pause), "unused time is not saved up"


def test_a_light_load_shortens_the_pause() -> None:
    assert budget_at(BUSY_OPERATIONS / 4).charge(0.0, 0.01, 0) == pytest.approx(0.01 / SHARE / 4)


def test_a_light_client_slows_a_move_but_hardly_a_scan() -> None:
    assert budget_at(100).charge(0.0, 0.01, 0) == pytest.approx(0.01 / SHARE)
    assert 0 < budget_at(100).charge_scan(0.0, 0.01) < 0.005
    assert budget_at(0).charge_scan(0.0, 0.01) == 0


def test_scans_and_moves_share_the_budget_of_a_busy_node() -> None:
    budget, pause = budget_at(SCAN_BUSY_OPERATIONS), 0.01 / SHARE
    assert budget.charge_scan(0.0, 0.01) == pytest.approx(pause)
    assert budget.charge(0.0, 0.01, 0) == pytest.approx(2 * pause)
    assert budget.charge_scan(0.0, 0.01) == pytest.approx(3 * pause)
    assert budget.charge_scan(0.0, 900.0) == PAUSE_SECONDS_MAX


def test_a_pause_ends_before_the_pull_times_out() -> None:
    budget = budget_at(1000)
    assert [budget.charge(0.0, 900.0, 0) for _ in range(2)] == [PAUSE_SECONDS_MAX] * 2
    assert PAUSE_SECONDS_MAX < RPC_SECONDS
    assert budget.charge(PAUSE_SECONDS_MAX, 0.0, 0) == 0.0


def test_the_debt_ends_with_the_client_load() -> None:
    budget = budget_at(1000)
    budget.charge(0.0, 900.0, 0)
    budget.sample(0.25, 1000)
    assert budget.charge(0.25, 1.0, 0) == 0.0


def test_a_falling_operation_count_keeps_the_load() -> None:
    budget = budget_at(1000)
    budget.sample(0.25, 10)
    assert budget.load == 1.0


def test_only_recently_moved_bytes_count_as_contention() -> None:
    budget = budget_at(1000)
    budget.charge(0.0, 0.01, 0)  # a scan or a deletion
    assert not budget.is_contended(0.0)
    budget.charge(1.0, 0.0, 1)
    assert budget.is_contended(1.0) and not budget.is_contended(1.0 + CONTENDED_SECONDS)


@pytest.mark.parametrize("workers", [1, 3, 12, 48, 300])
def test_any_number_of_workers_share_one_budget_evenly(workers: int) -> None:
    budget, seconds = budget_at(1000), 30.0
    due = [(0.0, worker) for worker in range(workers)]
    moved = [0] * workers
    while due[0][0] < 2 * seconds:
        now, worker = heapq.heappop(due)
        size = budget.chunk_bytes(paused=len(due))
        moved[worker] += size if now >= seconds else 0
        heapq.heappush(due, (now + budget.charge(now, 0.0, size), worker))

    assert sum(moved) * BYTE_SECONDS / seconds == pytest.approx(SHARE, rel=0.05)
    assert max(moved) <= 1.05 * min(moved)


@pytest.mark.parametrize(
    ("cursor", "is_frozen", "changes", "expected"),
    [
        pytest.param(b"", False, 0, True, id="the first rows"),
        pytest.param(b"dkey", False, PACED_CHANGES_MAX, True, id="later rows"),
        pytest.param(b"dkey", True, 0, False, id="frozen"),
        pytest.param(b"dkey", False, PACED_CHANGES_MAX + 1, False, id="a long change log"),
        pytest.param(changes_cursor(0), False, 1, False, id="change rows"),
    ],
)
def test_only_the_scan_of_a_served_shard_pauses(
    cursor: bytes, is_frozen: bool, changes: int, expected: bool
) -> None:
    assert may_pause(cursor, is_frozen=is_frozen, changes=changes) is expected


@pytest.mark.parametrize(
    ("follower", "leaving", "down", "expected"),
    [
        pytest.param(4, (3,), (), True, id="a live voter is replaced"),
        pytest.param(4, (3,), (3,), False, id="a dead voter is replaced"),
        pytest.param(4, (3,), (2,), False, id="another voter is down"),
        pytest.param(4, (), (), False, id="a voter is added"),
        pytest.param(2, (3,), (), False, id="a voter lags"),
    ],
)
def test_only_the_move_of_a_live_replica_is_optional(
    follower: int, leaving: tuple[ReplicaId, ...], down: tuple[int, ...], expected: bool
) -> None:
    *voters, learner = [Member(ReplicaId(at), NodeId(f"n{at}"), f"n{at}") for at in range(1, 5)]
    membership = Membership(tuple(voters), (), (learner,), (learner.id,), leaving)
    assert is_optional_move(membership, ReplicaId(follower), lambda v: v not in down) is expected


def test_chunks_are_large_and_batched_only_on_an_idle_node_that_commits_quickly() -> None:
    async def main() -> None:
        operations = 0
        throttle = TransferThrottle(lambda: operations, asyncio.get_running_loop().time)

        async def step() -> tuple[int, int]:
            await asyncio.sleep(1.0)
            return throttle.batch_chunks, throttle.chunk_bytes

        assert await step() == (1, CHUNK_BYTES_MAX), "the speed of the link is not known yet"
        throttle.record_commit(1, 0.01)
        assert await step() == (IDLE_BATCH_CHUNKS, CHUNK_BYTES_MAX)
        operations += 1
        assert await step() == (1, BUSY_CHUNK_BYTES)
        assert await step() == (IDLE_BATCH_CHUNKS, CHUNK_BYTES_MAX)
        throttle.record_commit(4, 0.3)
        assert await step() == (1, CHUNK_BYTES_MAX)

    run(main())


def test_groups_share_the_limit_on_pulls_but_each_gets_one() -> None:
    async def main() -> None:
        operations, one, two = 0, GroupId(1), GroupId(2)
        throttle = TransferThrottle(lambda: operations, asyncio.get_running_loop().time)
        throttle.record_pulls(one, TRANSFERS_MAX)
        assert [throttle.may_start_pull(one), throttle.may_start_pull(two)] == [False, True]
        throttle.record_pulls(two, 1)
        assert not throttle.may_start_pull(two)
        throttle.record_pulls(one, 0)
        assert throttle.may_start_pull(two)
        operations += 100
        await asyncio.sleep(1.0)
        assert [throttle.may_start_pull(one), throttle.may_start_pull(two)] == [True, False]

    run(main())


@pytest.mark.parametrize(("percent", "pulls"), [(1, 1), (25, 1), (60, 3), (100, TRANSFERS_MAX)])
def test_a_larger_budget_lets_a_busy_node_pull_more_shards(percent: int, pulls: int) -> None:
    async def main() -> None:
        throttle = TransferThrottle(lambda: 100, asyncio.get_running_loop().time)
        throttle.budget.percent = percent
        throttle.record_pulls(GroupId(1), pulls - 1)
        assert throttle.may_start_pull(GroupId(1))
        throttle.record_pulls(GroupId(1), pulls)
        assert not throttle.may_start_pull(GroupId(1))

    run(main())
