"""Mutation tests for the invariants that a cluster must satisfy after its faults are healed."""

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import Unhandled, VirtualLoop, run
from raft.core.config import RaftConfig
from raft.disk.state_snapshots import Capture
from raft.host.sender import FrameSender
from raft.types import GroupId
from shardctrler import machine
from shardkv.common.types import Answer, Append, Code, KeyVersion, Put
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.group.statemachine import execution
from shardkv.group.statemachine.idempotency import IdempotencyTable
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.commands import IdempotencyKey
from shardkv.store.async_store import AsyncStore
from simulator import weaker_reads
from simulator.cluster import SimCluster
from simulator.convergence import check_clean_shutdown
from simulator.history import History, Kind, Operation
from simulator.knobs import Knobs
from simulator.observer import InvariantBroken
from simulator.scenario import RunFailed, ScenarioConfig, play
from simulator.weaker_reads import WeakerReads
from simulator.workload import Workload, WorkloadConfig
from tests.support.migration_model import half_a_batch

pytestmark = pytest.mark.long  # these test the checkers, which seldom change

SMALL = ScenarioConfig(seconds=4.0, topology="T1", faults=("changes", "loss"))


def until_broken(seeds: Sequence[int], config: ScenarioConfig) -> str:
    """Return the first invariant that one of these seeds violates."""
    for seed in seeds:
        try:
            play(f"teeth/{seed}", config)
        except RunFailed as error:
            return error.invariant
    return ""


def test_a_join_that_does_not_balance_breaks_s10(monkeypatch: pytest.MonkeyPatch) -> None:
    def all_to_one(
        shards: Sequence[GroupId], groups: Sequence[GroupId], holders: Sequence[GroupId]
    ) -> tuple[GroupId, ...]:
        return (min(groups),) * len(shards) if groups else (GroupId(0),) * len(shards)

    monkeypatch.setattr(machine, "balance", all_to_one)

    assert until_broken(range(2), SMALL) == "S10"


def test_snapshot_missing_a_row_breaks_r13(monkeypatch: pytest.MonkeyPatch) -> None:
    class Forgetful:
        def __init__(self, rows: object) -> None:
            self._rows = rows

        def range(self, lo: bytes, hi: bytes) -> Iterator[tuple[bytes, bytes]]:
            rows = list(self._rows.range(lo, hi))  # type: ignore[attr-defined]
            return iter(rows[:-1])

        def close(self) -> None:
            self._rows.close()  # type: ignore[attr-defined]

    def chunks(capture: Capture, bytes_max: int) -> Iterator[bytes]:
        capture._rows = Forgetful(capture._rows)  # type: ignore[assignment]
        return original(capture, bytes_max)

    original = Capture.chunks
    monkeypatch.setattr(Capture, "chunks", chunks)
    config = ScenarioConfig(seconds=6.0, topology="T1", faults=("members", "points"))

    assert until_broken(range(6), config) == "R13"


def test_delayed_heartbeat_replies_break_l7(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replies held for a full election timeout make an idle, healthy group change leaders."""

    def init(sender: FrameSender, dial: Any, codec: Any, hold_seconds: float) -> None:
        original(sender, dial, codec, 0.1)

    original = FrameSender.__init__
    monkeypatch.setattr(FrameSender, "__init__", init)
    hasty = RaftConfig(heartbeat_seconds=0.01, election_seconds_min=0.04, election_seconds_max=0.1)
    config = ScenarioConfig(seconds=1.0, topology="T0", faults=(), knobs=Knobs(raft=hasty))

    assert until_broken(range(6), config) == "L7"


def test_partially_applied_batch_breaks_c10(monkeypatch: pytest.MonkeyPatch) -> None:
    """The state machine keeps the writes that precede the rejected one."""
    half_a_batch(monkeypatch)

    assert until_broken(range(3), SMALL) == "C10"


def blind(
    machine: StoreMachine, held: Any, op: Any, key: bytes, value: bytes, named: Any, *rest: Any
) -> Answer:
    """Apply the write regardless of the key's version."""
    return WRITE(machine, held, op, key, value, None, *rest)


def stubborn(
    machine: StoreMachine, held: Any, op: Any, key: bytes, value: bytes, named: Any, *rest: Any
) -> Answer:
    """Reject every conditional write."""
    if named is not None:
        return Answer(Code.VERSION_MISMATCH, (named,))
    return WRITE(machine, held, op, key, value, named, *rest)


WRITE = execution.write


@pytest.mark.parametrize("broken", [blind, stubborn])
@pytest.mark.parametrize("together", [False, True], ids=["alone", "in a batch"])
def test_wrongly_evaluated_version_condition_breaks_c12(
    monkeypatch: pytest.MonkeyPatch, broken: Any, together: bool
) -> None:
    """A write succeeds although another client wrote first, or fails although none did."""
    monkeypatch.setattr(execution, "write", broken)

    async def main() -> None:
        cluster = SimCluster(RngStreams("teeth"), groups=1)
        await cluster.start()
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(cluster.gids[0])])
        await clerk.put("{a}key", "first")
        version = KeyVersion(7 if broken is blind else 1)
        if together:
            await clerk.batch([Put("{a}other", "second"), Put("{a}key", "second", version)])
        else:
            await clerk.put("{a}key", "second", if_version=version)

    with pytest.raises((Unhandled, InvariantBroken), match=r"C12: .* had version 1"):
        run(main())


def test_ignored_condition_on_deleted_key_breaks_c12(monkeypatch: pytest.MonkeyPatch) -> None:
    """The injected bug accepts a deleted key's old version as its current one."""

    def lenient(
        machine: StoreMachine, held: Any, op: Any, key: bytes, value: bytes, named: Any, *rest: Any
    ) -> Answer:
        rows = rest[0]
        gone = rows.get(held.data_prefix + key) is None
        return WRITE(machine, held, op, key, value, None if gone else named, *rest)

    monkeypatch.setattr(execution, "write", lenient)
    busy = replace(
        SMALL, faults=(), workload=WorkloadConfig(pairs=1, cross_shard_pairs=0, batches=0.7)
    )

    assert until_broken(range(2), busy) == "C12"


def test_forgotten_idempotency_key_breaks_c3(monkeypatch: pytest.MonkeyPatch) -> None:
    """The retry comes from a different session, so session deduplication cannot catch it."""
    monkeypatch.setattr(IdempotencyTable, "lookup", lambda self, idempotency_key, digest: None)

    assert until_broken(range(2), SMALL) == "C3"


def test_listing_of_partial_batch_breaks_c10(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each write is valid by itself, as if the batch had been sent in pieces.

    Only a reader that sees both keys at one instant can detect the violation.
    """

    async def broken(
        clerk: AsyncStore,
        batch: Sequence[Any],
        *,
        idempotency_key: IdempotencyKey | None,
        timeout: float,
    ) -> list[int]:
        versions = []
        for one in batch:
            match one:
                case Put(key, value):
                    versions.append(await clerk.put(key, value, timeout=timeout))
                case Append(key, value):
                    versions.append(await clerk.append(key, value, timeout=timeout))
                case _:
                    await clerk.delete(one.key, timeout=timeout)
                    versions.append(0)
        return versions

    monkeypatch.setattr(AsyncStore, "batch", broken)
    busy = replace(
        SMALL,
        faults=(),
        workload=WorkloadConfig(
            pairs=1, cross_shard_pairs=0, batches=0.7, readers=4, idempotent=0.0
        ),
    )

    assert until_broken(range(4), busy) == "C10"


def test_stale_read_of_second_key_of_batch_breaks_c2() -> None:
    """Once a client has read one key of a batch, no read may return the other key's older value."""

    async def main() -> None:
        cluster = SimCluster(RngStreams("teeth"), groups=1)
        oracle = cluster.oracle
        oracle.values_are_unique = True
        await cluster.start()
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(cluster.gids[0])])
        left, right = b"{pair}left", b"{pair}right"
        await clerk.batch([Put(left, "1", 0), Put(right, "1", 0)])
        await clerk.batch([Put(left, "2", 1), Put(right, "2", 1)])

        def read(key: bytes, value: bytes, version: int) -> None:
            said = Operation(0, Kind.GET, key, value, 0.0, 1.0, version, True)
            oracle.on_complete(said, oracle.on_invoke(said), 10.0)

        read(right, b"1", 1)  # no client has seen the second batch yet
        read(left, b"2", 2)
        read(right, b"2", 2)
        assert not oracle.observer.violations
        read(right, b"1", 1)
        await clerk.close()
        await admin.close()
        oracle.observer.finish()

    with pytest.raises((Unhandled, InvariantBroken), match="C2: the read returned a stale"):
        run(main())


@pytest.mark.parametrize("kind", [Workload, WeakerReads])
def test_hung_operation_breaks_c7(monkeypatch: pytest.MonkeyPatch, kind: type[Workload]) -> None:
    """The check must fire during the run, which would otherwise wait for the operation forever."""

    async def hang(clerk: AsyncStore, *_: object, **__: object) -> None:
        await asyncio.get_running_loop().create_future()

    async def main() -> None:
        cluster = SimCluster(RngStreams("teeth"), groups=1)
        clerks = [cluster.client()[0]]
        config = WorkloadConfig(writes=0.0, batches=0.0)
        workload = kind(clerks, Random(1), config, History(), cluster.oracle, first_client=0)
        asking = asyncio.ensure_future(workload.run())
        await asyncio.sleep(100.0)
        assert not asking.done()
        cluster.oracle.observer.finish()
        pytest.fail("no check reported the bug")

    monkeypatch.setattr(AsyncStore, "get_row", hang)
    monkeypatch.setattr(weaker_reads, "KINDS", {"stale": 1})
    with pytest.raises(Unhandled, match="C7: still pending at"):
        run(main())


def test_leaked_task_breaks_b8(monkeypatch: pytest.MonkeyPatch) -> None:
    async def close(feed: ConfigFeed) -> None:
        return

    async def main() -> None:
        cluster = SimCluster(RngStreams("leak"), groups=1)
        await cluster.start()
        await check_clean_shutdown(cluster, 1.0)

    run(main())  # a cluster that closes properly leaks no task

    monkeypatch.setattr(ConfigFeed, "close", close)
    with pytest.raises(InvariantBroken, match=r"B8: .*ConfigFeed"):
        run(main())


def test_paused_leader_is_frozen_and_then_replaced() -> None:
    """The group elects a new leader in just over E, which the old one learns when it resumes."""

    async def main() -> None:
        cluster = SimCluster(RngStreams("pause"), groups=1)
        await cluster.start()
        gid = cluster.gids[0]
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(gid)])
        await clerk.put("key", "value")
        paused = cluster.leader(gid)
        assert paused is not None
        assert paused.host is not None
        said = paused.host.replicas[gid]
        paused.pause()
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        applied = said.applied
        await clerk.put("key", "another", timeout=20.0)
        assert said.applied == applied, "a paused node must apply nothing"
        assert said.is_leader, "a paused leader cannot know that it was deposed"
        paused.resume()
        await asyncio.sleep(0.5)
        assert not said.is_leader
        assert await clerk.get("key") == b"another"
        await clerk.close()
        await admin.close()

    run(main())
