"""Tests that keys expire eventually, and never early, under simulated faults."""

import asyncio
from collections.abc import Callable, Mapping
from itertools import combinations
from typing import Any

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import Unhandled, run
from labrpc.sim.network import HEALTHY
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.common.types import Put
from shardkv.group.server import key_expiry
from shardkv.group.server.key_expiry import KeyExpirer
from shardkv.group.server.shard_clocks import ShardClocks
from shardkv.group.statemachine.ttl import TtlEntry, TtlTable
from shardkv.protocol.commands import RenewTtls, WithShardTimes
from shardkv.protocol.kv import Proposal
from shardkv.recipes.leases import Lease
from shardkv.store.async_store import AsyncStore
from simulator.nemesis import Nemesis
from simulator.node import SimNode
from simulator.ttl_checker import TtlCluster, TtlWorkload
from tests.support.simulated_transactions import move
from tests.support.simulated_ttl import run_scenario, start_cluster

FAULTS = ("jump", "loss", "delay", "partition", "crash", "kill", "pause", "isolate", "power-cut")


def run_ttl_workload(
    seed: int, *, faults: tuple[str, ...] = FAULTS, seconds: float = 40.0, moves: bool = True
) -> Mapping[str, float]:
    """Create and expire keys with a TTL under faults, while shards move.

    Return what was observed.
    """

    async def main() -> Mapping[str, float]:
        chance = RngStreams(f"lifetimes {seed}")
        cluster, admin = await start_cluster(chance)
        clerks = [cluster.client()[0] for _ in range(4)]
        guests = TtlWorkload(clerks, chance.rng("guests"))
        nemesis = Nemesis(
            cluster, list(faults), chance.rng("faults"), pause_max=4.0,
            election_seconds=cluster.raft.election_seconds_max, acknowledged=lambda: 0,
        )  # fmt: skip
        with cluster.oracle.watching(), cluster.checker.watching():
            visiting = asyncio.ensure_future(guests.run())
            moving = asyncio.ensure_future(move(admin, chance) if moves else asyncio.sleep(0))
            await nemesis.inject(seconds)
            moving.cancel()
            await nemesis.heal(None)
            guests.stop()
            await visiting
            await guests.wait_for_expiry(10.0)
            cluster.check_indexes()
        cluster.observer.finish()
        late = sorted(cluster.checker.late)
        figures = {"late": late[-1], "median": late[len(late) // 2], "done": guests.done}
        return {**cluster.observer.probes, **figures}

    return run(main(), seed=f"lifetimes {seed}")


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_keys_expire_eventually_and_never_early(seed: int) -> None:
    seen = run_ttl_workload(seed)

    assert seen["key ended"] > 0


@pytest.mark.long
def test_keys_expire_within_two_seconds_with_stable_leader() -> None:
    seen = run_ttl_workload(1, faults=(), seconds=30.0, moves=False)

    assert seen["key ended"] > 10
    assert 0 <= seen["median"] <= seen["late"] < 2


# Injected bugs, each of which must violate its own invariant


def forgets_versions(patch: pytest.MonkeyPatch) -> None:
    """Expire a key without comparing its row's version with that of its TTL record."""
    look = TtlTable._expire_key

    def broken(self: Any, rows: Any, key: bytes, ttl_record: Any, *rest: Any) -> Any:
        row = rows.get(self._data_prefix + key)
        version = ttl_record.version if row is None else int.from_bytes(row[1:9])
        return look(self, rows, key, ttl_record._replace(version=version), *rest)

    patch.setattr(TtlTable, "_expire_key", broken)


def files_twice(patch: pytest.MonkeyPatch) -> None:
    """Give an overwritten key a new entry in the expiry index, and keep the old entry too."""

    def broken(
        self: Any,
        rows: Any,
        key: bytes,
        version: int,
        ttl: int,
        due: int | None = None,
        *,
        is_lease=False,
    ) -> None:
        filed = self.time + ttl
        self._add_to_index(rows, filed, key)
        self._write_entry(rows, key, TtlEntry(version, ttl, filed, filed))

    patch.setattr(TtlTable, "set_ttl", broken)


@pytest.mark.long
@pytest.mark.parametrize(
    ("bug", "invariant"),
    [
        pytest.param(forgets_versions, "K1", id="the row's version is not compared"),
        pytest.param(files_twice, "K3", id="the old place is not deleted"),
    ],
)
def test_checker_detects_injected_ttl_bugs(
    monkeypatch: pytest.MonkeyPatch, bug: Callable[[pytest.MonkeyPatch], None], invariant: str
) -> None:
    bug(monkeypatch)

    with pytest.raises(Unhandled, match=f"{invariant}: "):
        run_ttl_workload(0, faults=(), seconds=15.0, moves=False)


async def renews_late(_: TtlCluster, clerk: AsyncStore) -> None:
    version = await clerk.put(b"k", b"v", ttl=6.0)
    await asyncio.sleep(5.0)
    assert not await clerk.renew({b"k": version})


def silent_renewals(patch: pytest.MonkeyPatch) -> None:
    timed = KeyExpirer.add_timestamps

    def silent(self: KeyExpirer, proposal: Proposal) -> Any:
        said = timed(self, proposal)
        is_renewal = isinstance(proposal.command, RenewTtls)
        return said._replace(times=()) if is_renewal and isinstance(said, WithShardTimes) else said

    patch.setattr(KeyExpirer, "add_timestamps", silent)


@pytest.mark.long
def test_renewal_without_timestamp_breaks_k1(monkeypatch: pytest.MonkeyPatch) -> None:
    run_scenario(renews_late)
    silent_renewals(monkeypatch)

    with pytest.raises(Unhandled, match="K1: "):
        run_scenario(renews_late)


async def followers_run_ahead(cluster: TtlCluster, clerk: AsyncStore) -> tuple[GroupId, SimNode]:
    """Jump all followers' clocks far ahead. Return the group of the key `k` and its leader."""
    await clerk.put(b"k", b"v", ttl=60.0)
    (shard,) = await clerk.shards_of([b"k"])
    gid = next(gid for gid in cluster.gids if cluster.machines(gid)[0].serves(shard))
    leader = cluster.leader(gid)
    assert leader is not None
    for _ in range(60):
        for node in cluster.nodes.values():
            if node is not leader:
                node.jump_clock(3600.0)
        await asyncio.sleep(0.3)
    return gid, leader


async def loses_its_leader(cluster: TtlCluster, clerk: AsyncStore) -> None:
    """Jump the followers' clocks repeatedly, and then make one of them the leader."""
    _, leader = await followers_run_ahead(cluster, clerk)
    await clerk.put(b"k", b"v", ttl=20.0)
    await asyncio.sleep(0.2)
    leader.kill()


def careless_anchors(patch: pytest.MonkeyPatch) -> None:
    said = ShardClocks.anchor_recorded

    def careless(self: Any, times: Mapping[ShardId, int]) -> None:
        steady = self._steady.read()
        kept = {
            shard: max(time, known.time + int((steady - known.steady) * 1000))
            if (known := self._anchors.get(shard)) is not None
            else time
            for shard, time in times.items()
        }
        said(self, kept)

    patch.setattr(ShardClocks, "anchor_recorded", careless)


@pytest.mark.long
def test_clock_anchor_not_reset_by_log_breaks_k1(monkeypatch: pytest.MonkeyPatch) -> None:
    run_scenario(loses_its_leader)
    careless_anchors(monkeypatch)

    with pytest.raises(Unhandled, match="K1: "):
        run_scenario(loses_its_leader)


# K7: a live client keeps its leases


async def leased(cluster: TtlCluster, ttl: float, keys: int = 12) -> Lease:
    """Return a lease of a client that has written keys in all shards."""
    clerk, _ = cluster.client()
    lease = await clerk.lease(ttl).__aenter__()
    for number in range(keys):
        await lease.put(b"leased %d" % number, b"by me")
    return lease


async def keeps_all_keys(lease: Lease, keys: int = 12) -> bool:
    """Return whether all keys of `leased` exist, and the lease has stopped reporting a loss."""
    lease.lost.clear()
    await asyncio.sleep(2.0)
    return await lease._store.count("leased ") == keys and not lease.lost.is_set()


def outlives_outage(seconds: float) -> bool:
    """Return whether a lease survives an outage in which no group has a quorum.

    All nodes stay up and their clocks keep running, so every key looks long overdue to the next
    leader.
    """

    async def main() -> bool:
        cluster, _ = await start_cluster(RngStreams("ten minutes"))
        lease = await leased(cluster, 10.0)
        for one, other in combinations(cluster.nodes.values(), 2):
            cluster.network.cut(one.address, other.address)
            cluster.network.cut(other.address, one.address)
        await asyncio.sleep(seconds)
        assert lease.lost.is_set(), "the client cannot tell this outage from being cut off"
        cluster.network.heal()
        await asyncio.sleep(60.0)
        is_kept = await keeps_all_keys(lease)
        await lease.close()
        cluster.observer.finish()
        return is_kept

    return run(main(), seed="ten minutes")


def test_a_lease_outlives_an_outage_longer_than_its_ttl() -> None:
    assert outlives_outage(50.0)


@pytest.mark.long
def test_a_lease_outlives_ten_minutes_without_a_majority() -> None:
    assert outlives_outage(600.0)


@pytest.mark.long
def test_lease_expires_in_outage_without_grace_period(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_expiry, "GRACE_SECONDS", 0.0)

    assert not outlives_outage(50.0)


def keeps_leases(seed: int, seconds: float = 40.0) -> bool:
    """Return whether a client keeps its leases under faults."""

    async def main() -> bool:
        chance = RngStreams(f"leases {seed}")
        cluster, admin = await start_cluster(chance)
        lease = await leased(cluster, 5.0)
        nemesis = Nemesis(
            cluster, ["jump", "crash", "kill", "pause", "pause-all", "power-cut"],
            chance.rng("faults"), pause_max=3.0,
            election_seconds=cluster.raft.election_seconds_max, acknowledged=lambda: 0,
        )  # fmt: skip
        with cluster.checker.watching():
            moving = asyncio.ensure_future(move(admin, chance))
            await nemesis.inject(seconds)
            moving.cancel()
            await nemesis.heal(None)
            await asyncio.sleep(30.0)
        is_kept = await keeps_all_keys(lease)
        await lease.close()
        cluster.observer.finish()
        return is_kept

    return run(main(), seed=f"leases {seed}")


@pytest.mark.long
@pytest.mark.parametrize("seed", range(8))
def test_client_that_keeps_renewing_keeps_its_leases(seed: int) -> None:
    assert keeps_leases(seed)


@pytest.mark.long
def test_ttl_query_never_returns_an_expired_key() -> None:
    async def main() -> None:
        cluster, _ = await start_cluster(RngStreams("exact"))
        clerk, _ = cluster.client()
        await asyncio.sleep(10.0)  # wait out the grace period
        for number in range(30):
            began = asyncio.get_running_loop().time()
            await clerk.put(b"k", b"%d" % number, ttl=1.0)
            while (left := await clerk.remaining(b"k")) is not None:
                assert left > 0
                assert asyncio.get_running_loop().time() - began < 1.0 + 0.1 + number / 100
                await asyncio.sleep(0.001 * number)
            assert asyncio.get_running_loop().time() - began >= 1.0
            assert await clerk.get(b"k") is None
        cluster.observer.finish()

    run(main(), seed="exact")


@pytest.mark.long
def test_slow_disk_does_not_delay_mass_expiry() -> None:
    """A slow disk means fewer expiry entries, so each must carry more keys.

    Otherwise keys could be created faster than they expire.
    """

    async def main() -> None:
        cluster, _ = await start_cluster(RngStreams("slow disk"), nodes=3)
        clerk = cluster.client()[0]
        keys = [b"{many}%d" % number for number in range(5_000)]
        loop = asyncio.get_running_loop()
        await clerk.put("first", "x", ttl=1, timeout=60)
        over = loop.time() + 30
        for at in range(0, len(keys), 125):
            ttl = over - loop.time()
            await clerk.batch([Put(key, b"", ttl=ttl) for key in keys[at : at + 125]], timeout=60)
        for node in cluster.nodes.values():
            node.drive.sync_seconds = 0.2
        await asyncio.sleep(over + 3 - loop.time())

        assert [row async for row in clerk.list("{many}", limit=1)] == []

    run(main(), seed=1)


async def leads_before_it_knows(cluster: TtlCluster, clerk: AsyncStore) -> None:
    """Elect a follower whose clock is far ahead, before it applies the old leader's last entry.

    Slow links ensure that the entry is in its log but not yet applied.
    """
    gid, leader = await followers_run_ahead(cluster, clerk)
    cluster.network.set_faults(HEALTHY.with_(delay_seconds_min=0.15, delay_seconds_max=0.16))
    replicas = [server.replica for server in cluster.servers(gid)]
    last = max(replica.core.log.last.index for replica in replicas)
    putting = asyncio.ensure_future(clerk.put(b"k", b"v", ttl=20.0, timeout=30.0))
    while min(replica.core.log.last.index for replica in replicas) <= last:  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    leader.kill()
    await putting
    cluster.network.set_faults(HEALTHY)


def replies_before_its_barrier(patch: pytest.MonkeyPatch) -> None:
    """Start a new leader's clocks before it has applied its predecessor's entries."""

    async def begin(self: KeyExpirer) -> None:
        self._is_opening = False
        self._clocks.become_leader()
        self._started_in = self._replica.core.term, self._machine.level

    patch.setattr(KeyExpirer, "_start_clocks", begin)


@pytest.mark.long
def test_leader_advancing_time_before_read_barrier_breaks_k1(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run_scenario(leads_before_it_knows)
    replies_before_its_barrier(monkeypatch)

    with pytest.raises(Unhandled, match="K1: "):
        run_scenario(leads_before_it_knows)
