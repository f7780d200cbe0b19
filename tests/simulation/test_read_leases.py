"""Tests for read leases on simulated clusters: which reads use them, and runs under faults."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

import shardkv
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.core.leases import LeaseOptions, VoteHold
from shardkv.client.txn import snapshots
from shardkv.redis import segment_gc
from shardkv.store.async_store import AsyncStore
from simulator import read_leases
from simulator.cluster import SimCluster
from simulator.read_leases import READ_LEASES
from simulator.scenario import RunFailed, ScenarioConfig, play

SHORT = ScenarioConfig(
    seconds=3.0, nodes=3, groups=1, faults=("transfer", "pause", "kill"), also=(READ_LEASES,)
)


async def lock_once(kv: AsyncStore) -> None:
    async with kv.lock("lock"):
        pass


async def list_all(kv: AsyncStore) -> None:
    assert [row async for row in kv.list("")]


READS: dict[str, tuple[Callable[[AsyncStore], Awaitable[object]], int]] = {
    "get": (lambda kv: kv.get("a"), 1),
    "snapshot": (lambda kv: kv.snapshot(["a", "b"]), 0),
    "snapshot_of_one": (lambda kv: kv.snapshot(["a"]), 0),
    "ttl": (lambda kv: kv.get_with_ttl("a"), 0),
    "spread": (lambda kv: asyncio.gather(*[kv.get("a", consistency="spread") for _ in "abc"]), 0),
    "list": (list_all, 0),
    "lock": (lock_once, 0),
    "session": (lambda kv: kv.get("a", session=kv.session()), 0),
    "read_row": (lambda kv: kv._internals.read_row(b"a"), 0),
    "locked_snapshot": (
        lambda kv: snapshots._read_all(kv, [b"a"], kv._internals.retry_policy(None)),
        0,
    ),
    "file_gc": (lambda kv: kv.files.names(b"a", "0" * 32, None), 0),
    "segment_gc": (lambda kv: segment_gc._value_at(kv, b"a"), 0),
    "segment_home": (lambda kv: segment_gc._collect(kv, b"long", {}), 0),
}


@pytest.mark.long_except("snapshot", "locked_snapshot", "file_gc")
@pytest.mark.parametrize("name", READS)
def test_only_a_single_get_relies_on_the_lease(name: str) -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams("leases"), nodes=3, groups=1)
        options = LeaseOptions(True, asyncio.get_running_loop().time)
        cluster.lease_options = lambda node, start: options
        kv, _ = await cluster.bootstrap()
        await kv.put_many({"a": "1", "long": bytes(5000)})
        read, expected = READS[name]
        await read(kv)  # opens its sessions and connections
        hosts = [node.host for node in cluster.nodes.values() if node.host is not None]
        replicas = [replica for host in hosts for replica in host.replicas.values()]
        while not any(replica.core.holds_lease for replica in replicas):
            await kv.get("a")
        before = sum(replica.leased_reads for replica in replicas)

        await read(kv)

        assert sum(replica.leased_reads for replica in replicas) - before == expected

    run(main())


MAY_USE_LEASE = re.compile(
    r"\.get_(row|many)\b|(kv|clerk|store|client)(\(\))?\.get\b|await [\w.]+\.get\((?!\))"
    r"|\b(Get|Pending|get_rows)\("
)
REVIEWED_READS = {
    # A user's get, in each interface.
    "store/keys.py": 4, "store/async_store.py": 1, "store/blocking_store.py": 3,
    "store/calling_thread.py": 6, "cli/keys.py": 1,
    "http/keys.py": 3, "grpc_api/service.py": 1, "node/local_reads.py": 2,
    "frontend/authorized_store.py": 1, "cli/bench.py": 2, "cli/demo.py": 2,
    "records/async_view.py": 8, "records/blocking_view.py": 3,
    "recipes/cache.py": 2, "client/bulk.py": 1, "client/bulk_reads.py": 1,
    "client/engine/row_reads.py": 4,
    # A user's get, whose version is checked by any write that depends on it.
    "client/txn/optimistic.py": 1, "client/blocking.py": 3, "client/siblings.py": 1,
    "client/indexes/guards.py": 1, "records/rewrites.py": 1,
    # Gets in a session or with others in their frame, and a probe that ignores the value.
    "client/internals.py": 1, "client/txn/snapshots.py": 1, "diagnosis/shard_availability.py": 1,
    "client/indexes/unique.py": 2,  # The version of an appended record is checked too.
    # Not reads.
    "errors.py": 1, "records/results.py": 1, "redis/data/stream.py": 3, "protocol/kv.py": 1,
    "client/engine/read_session.py": 1, "client/engine/operations.py": 1,
    "client/engine/arguments.py": 1, "client/scope.py": 1, "client/write_plan.py": 1,
}  # fmt: skip
"""The number of lines in each file that match `MAY_USE_LEASE`."""


def test_only_reviewed_code_sends_a_get_that_may_use_the_lease() -> None:
    root, found = Path(shardkv.__file__).parent, {}
    for file in root.rglob("*.py"):
        lines = [
            line
            for line in file.read_text().splitlines()
            if "get" in line.lower() or "Pending" in line
        ]
        if count := sum(bool(MAY_USE_LEASE.search(line)) for line in lines):
            found[file.relative_to(root).as_posix()] = count

    new = {name: count for name, count in found.items() if count > REVIEWED_READS.get(name, 0)}
    assert found
    assert not new, f"use `_internals.read_row` unless the read serves a user's get: {new}"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 7))
def test_invariants_hold_with_leases_under_faults(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_leases, "ENABLED_RATE", 1.0)

    outcome, _ = play(seed, SHORT)

    assert outcome.probes["read confirmed by a lease"] > 0


@pytest.mark.long
def test_invariants_hold_when_only_some_nodes_use_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """In a single run, every leader may happen to have leases disabled."""
    monkeypatch.setattr(read_leases, "ENABLED_RATE", 0.6)

    outcomes = [play(seed, SHORT)[0] for seed in range(1, 7)]

    assert any(outcome.probes["read confirmed by a lease"] for outcome in outcomes)


@pytest.mark.long
def test_simulator_detects_followers_that_ignore_their_hold(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(VoteHold, "remaining", lambda self: 0.0)
    config = ScenarioConfig(
        seconds=15.0,
        nodes=3,
        groups=2,
        faults=("reset", "isolate", "flapping"),
        also=(READ_LEASES,),
    )

    with pytest.raises(RunFailed, match="R19"):
        for seed in range(1, 20):
            play(seed, config)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 4))
def test_invariants_hold_with_the_startup_hold_of_nodes_that_use_no_leases(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A real node withholds its vote after a restart even by default, unlike a simulated one."""
    monkeypatch.setattr(read_leases, "ENABLED_RATE", 0.0)

    outcome, _ = play(seed, SHORT)

    assert not outcome.probes.get("read confirmed by a lease")
