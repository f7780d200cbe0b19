"""Tests that transactions of many pieces stay atomic under faults, and are bounded and gated."""

import asyncio
from random import Random

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import Unhandled, run
from raft.ports import Rows
from shardkv.client.txn import large, transaction
from shardkv.common.limits import KIB, MIB
from shardkv.common.transactions import Add, Version
from shardkv.common.types import DONE, LOCKED, Answer, Append, Put
from shardkv.errors import (
    CheckFailed,
    TransactionCount,
    TransactionTooLong,
    Unavailable,
    VersionMismatch,
)
from shardkv.group.server.abandoned_transactions import PIECE_TIMEOUT_SECONDS
from shardkv.group.statemachine import two_phase_commit
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.commands import LARGE_FORMAT, Finish
from simulator.cluster import SimCluster
from tests.support.disruptions import disrupt
from tests.support.older_nodes import run_as_older
from tests.support.simulated_backups import take_backups
from tests.support.simulated_transactions import transferred, unlocked

PATIENT = 300.0
KEYS = [b"key %d" % number for number in range(24)]


@pytest.fixture
def tiny_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every transaction large, with one key per piece and few pieces per wave."""
    monkeypatch.setattr(transaction, "TRANSACTION_OPERATIONS_MAX", 0)
    monkeypatch.setattr(large, "PIECE_OPERATIONS", 1)
    monkeypatch.setattr(large, "WAVE_OPERATIONS", 4)


@pytest.mark.long
@pytest.mark.usefixtures("tiny_pieces")
@pytest.mark.parametrize("seed", range(3))
def test_transfers_in_pieces_are_serializable_under_faults(seed: int) -> None:
    seen = transferred(seed)

    assert seen["done"] > 0
    assert seen["finish KEY_LOCKED"] > 0, "no shard held several pieces"


@pytest.mark.long
@pytest.mark.usefixtures("tiny_pieces")
@pytest.mark.parametrize("seed", range(3))
def test_conflicting_writers_are_atomic_under_moves_and_failovers(seed: int) -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams(f"large {seed}"), groups=2, nshards=4)
        reader, admin = await cluster.bootstrap()
        trouble = asyncio.create_task(disrupt(cluster, admin, Random(seed)))

        async def write(name: bytes) -> None:
            clerk, _ = cluster.client()
            for _ in range(8):
                await clerk.txn([], [Append(key, name, ttl=3600) for key in KEYS], timeout=PATIENT)
                await asyncio.sleep(0.5)

        writers = asyncio.gather(write(b"a"), write(b"b"))
        while not writers.done():
            # A later read never sees fewer transactions than an earlier one.
            values = [await reader.get(key, timeout=PATIENT) or b"" for key in KEYS[::5]]
            assert values == sorted(values), values
            await asyncio.sleep(0.02)
        await writers
        (value,) = {await reader.get(key, timeout=PATIENT) or b"" for key in KEYS}
        assert sorted(value) == sorted(b"ab" * 8)
        await unlocked(cluster)
        assert not trouble.done()
        trouble.cancel()
        await asyncio.wait([trouble])
        cluster.observer.finish()

    run(main(), seed=f"large {seed}")


@pytest.mark.long
@pytest.mark.usefixtures("tiny_pieces")
def test_a_backup_has_all_pieces_of_a_transaction_or_none() -> None:
    assert take_backups(0, backups=3) >= 1


def abandoned_at(step: str) -> tuple[bytes | None, float]:
    """Cut a client off at a step. Return the keys' common value and how long they were locked."""

    async def main() -> tuple[bytes | None, float]:
        cluster = SimCluster(RngStreams(f"large {step}"), nodes=3, groups=2, nshards=2)
        await cluster.start()
        clerk, admin = cluster.client()
        dead, _ = cluster.client()
        (_, gone) = cluster.client_addresses
        await admin.join([cluster.joining(gid) for gid in cluster.gids])
        loop = asyncio.get_running_loop()
        stopped = loop.create_future()

        def cut(reached: str) -> None:
            if reached == step and not stopped.done():
                cluster.network.isolate(gone, cluster.nodes)
                stopped.set_result(loop.time())

        cluster.oracle.transactions.on_step = cut
        asking = asyncio.ensure_future(dead.txn([], [Add(key, 1) for key in KEYS], timeout=3.0))
        await stopped
        (value,) = {await clerk.get(key, timeout=30.0) for key in KEYS}
        took = loop.time() - stopped.result()
        await asyncio.gather(asking, return_exceptions=True)
        await unlocked(cluster)
        cluster.observer.finish()
        return value, took

    return run(main(), seed=step)


@pytest.mark.long
@pytest.mark.usefixtures("tiny_pieces")
@pytest.mark.parametrize(("step", "value"), [("prepare", None), ("commit", b"1"), ("finish", b"1")])
def test_leaders_finish_every_piece_that_a_dead_client_left(step: str, value: bytes | None) -> None:
    found, seconds = abandoned_at(step)

    assert found == value
    assert seconds < PIECE_TIMEOUT_SECONDS + 2.0


@pytest.mark.long
@pytest.mark.usefixtures("tiny_pieces")
def test_a_shard_that_reports_ok_with_pieces_left_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    finish = two_phase_commit.finish

    def broken(self: StoreMachine, held: HeldShard, command: Finish, rows: Rows) -> Answer:
        answer = finish(self, held, command, rows)
        return DONE if answer == LOCKED else answer

    monkeypatch.setattr(two_phase_commit, "finish", broken)
    with pytest.raises(Unhandled, match="X5"):
        abandoned_at("commit")


def test_results_and_failures_refer_to_the_callers_positions() -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams("positions"), nodes=3, groups=1, nshards=1)
        clerk, _ = await cluster.bootstrap()
        adds = [Add(f"k{number % 300}", 1) for number in range(600)]

        with pytest.raises(CheckFailed) as failed:
            await clerk.txn([Version("k1", 0), Version("k299", 7)], adds)
        assert failed.value.check == 1
        with pytest.raises(VersionMismatch) as mismatch:
            await clerk.txn([], [*adds, Put("last", "", 7)])
        assert mismatch.value.operation == 600
        done = await clerk.txn([], adds)
        assert list(done.numbers) == [1] * 300 + [2] * 300
        assert await clerk.get_row("k299") == (b"2", done.versions[-1])
        cluster.observer.finish()

    run(main(), seed="positions")


def test_a_transaction_above_a_limit_is_rejected_before_it_is_sent() -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams("limits"), nodes=3, groups=1, nshards=2)
        clerk, _ = await cluster.bootstrap()
        value = bytes(600 * KIB)

        with pytest.raises(TransactionCount, match="1 to 32768 checks and writes, not 32769"):
            await clerk.txn([], [Put("k", "")] * 32_769)
        with pytest.raises(TransactionTooLong, match=f"at most {16 * MIB} bytes"):
            await clerk.txn([], [Put(f"k{number}", value) for number in range(28)])
        with pytest.raises(TransactionCount, match="1 to 512 checks and writes for one key"):
            await clerk.txn([], [Add("k", 1)] * 513)
        with pytest.raises(TransactionTooLong, match=f"{1028 * KIB} bytes for one key"):
            await clerk.txn([], [Put("k", value)] * 2)
        assert not [probe for probe in cluster.observer.probes if probe.startswith("prepare")]
        await clerk.txn([], [Put(f"{{tag}}{number}", value) for number in range(3)])
        assert await clerk.get("{tag}2") == value

    run(main(), seed="limits")


@pytest.mark.long
def test_a_transaction_waits_for_the_feature_level_until_its_timeout() -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams("older"), nodes=3, groups=1, nshards=2)
        await cluster.start()
        upgrade = run_as_older(cluster.nodes["n2"], LARGE_FORMAT - 1)
        clerk, _ = await cluster.join_all()
        puts = [Put(f"k{number}", "v") for number in range(513)]
        await clerk.txn([], puts[1:])

        with pytest.raises(Unavailable, match="once every node is upgraded"):
            await clerk.txn([], puts, timeout=3.0)
        assert await clerk.get("k0") is None
        asyncio.get_running_loop().call_later(3.0, upgrade)
        await clerk.txn([], puts)
        assert await clerk.get("k0") == b"v"

    run(main(), seed="older")
