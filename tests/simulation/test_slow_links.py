"""Tests for large requests on a slow link, and for the limits of keepalives."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.sim.network import HEALTHY
from shardctrler.types import ShardId
from shardkv import Put
from shardkv.client.txn.transaction_runner import keepalive_for
from shardkv.common.routing import SlotRouting
from shardkv.common.types import SessionId
from shardkv.group.server.abandoned_transactions import PART_TIMEOUT_SECONDS, PIECE_TIMEOUT_SECONDS
from shardkv.protocol.commands import BatchWrite, Op, Prepare, TransactionId
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from tests.support.simulated_transactions import unlocked

PATIENT = 120.0
VALUE = bytes(900_000)
Scenario = Callable[[SimCluster, AsyncStore, AsyncStore], Awaitable[None]]


def simulate(scenario: Scenario, bytes_per_second: int) -> None:
    """Run a scenario with a client on a slow link and a client on a fast one."""

    async def main() -> None:
        cluster = SimCluster(RngStreams("slow links"), nodes=3, groups=2, nshards=2)
        slow, _ = await cluster.bootstrap()
        fast, _ = cluster.client()
        await slow.get("key")
        faults = HEALTHY.with_(bytes_per_second=bytes_per_second)
        for node in cluster.nodes:
            cluster.network.set_faults(faults, cluster.client_addresses[0], node)
            cluster.network.set_faults(faults, node, cluster.client_addresses[0])
        await scenario(cluster, slow, fast)
        await unlocked(cluster)
        cluster.observer.finish()

    run(main(), seed="slow links")


def key_in(shard: int, name: object) -> str:
    """Return a key of a shard. Each of the two shards is in a group of its own."""
    tag = next(tag for tag in "abcdefgh" if SlotRouting(2)(tag.encode()) == shard)
    return f"{{{tag}}}{name}"


def lopsided(large_shard: int, count: int) -> list[Put]:
    """Return one small write in one group, and `count` writes of 100 kB in the other."""
    large = [Put(key_in(large_shard, number), bytes(100_000)) for number in range(count)]
    return [Put(key_in(1 - large_shard, "small"), "v"), *large]


@pytest.mark.long_except("two commands-1")
@pytest.mark.parametrize("large_shard", [0, 1])
@pytest.mark.parametrize("count", [9, 30], ids=["two commands", "pieces"])
def test_participant_stays_prepared_during_slow_send_to_another(
    count: int, large_shard: int
) -> None:
    async def scenario(_: SimCluster, slow: AsyncStore, fast: AsyncStore) -> None:
        writes = lopsided(large_shard, count)

        done = await slow.txn([], writes, timeout=PATIENT)

        rows = [await fast.get_row(write.key) for write in writes]
        assert [row.version for row in rows] == list(done.versions)

    simulate(scenario, 200_000)


@pytest.mark.long
@pytest.mark.parametrize("end", ["crash", "cancel", "timeout"])
def test_locks_are_released_soon_after_a_slow_client_stops(end: str) -> None:
    async def scenario(cluster: SimCluster, slow: AsyncStore, fast: AsyncStore) -> None:
        writes, clock = lopsided(0, 60), asyncio.get_running_loop().time
        sending = 2.5 * PIECE_TIMEOUT_SECONDS
        timeout = sending + 0.1 if end == "timeout" else PATIENT
        transaction = asyncio.ensure_future(slow.txn([], writes, timeout=timeout))
        await asyncio.sleep(sending / 4)
        reading = asyncio.ensure_future(fast.get(writes[0].key, timeout=PATIENT))
        await asyncio.sleep(3 * sending / 4)
        assert not reading.done() and not transaction.done()

        stopped = clock()
        if end == "crash":
            cluster.network.isolate(cluster.client_addresses[0], cluster.nodes)
        elif end == "cancel":
            transaction.cancel()

        assert await reading is None
        assert clock() - stopped < PIECE_TIMEOUT_SECONDS + 2.0
        transaction.cancel()
        await asyncio.gather(transaction, return_exceptions=True)
        assert await fast.count() == 0

    simulate(scenario, 250_000)


def test_client_stuck_on_one_group_releases_locks_in_the_other() -> None:
    async def scenario(cluster: SimCluster, slow: AsyncStore, fast: AsyncStore) -> None:
        writes, loop = lopsided(1, 1), asyncio.get_running_loop()
        await slow.txn([], writes)
        await unlocked(cluster)
        for node in cluster.nodes:  # Keepalives still arrive, but the data never does.
            faults = HEALTHY.with_(bytes_per_second=500)
            cluster.network.set_faults(faults, cluster.client_addresses[0], node)
        transaction = asyncio.ensure_future(slow.txn([], writes, timeout=40.0))
        await asyncio.sleep(1.0)

        begun = loop.time()
        await fast.put(writes[0].key, "other", timeout=PATIENT)
        assert 4.0 < loop.time() - begun < 6.0 + PART_TIMEOUT_SECONDS + 2.0
        transaction.cancel()
        await asyncio.gather(transaction, return_exceptions=True)

    simulate(scenario, 10_000_000)


def test_a_keepalive_requires_a_key_to_be_both_absent_and_present() -> None:
    transaction = TransactionId(ShardId(2), SessionId(1), 1)
    put = BatchWrite(Op.PUT, b"key", b"value")
    prepare = Prepare(ShardId(1), SessionId(1), 1, 1, transaction, 1, (), (put,))

    shard, checks, writes = keepalive_for(prepare).part

    assert (shard, writes) == (1, ())
    assert {(check.key, check.operand) for check in checks} == {(b"key", 0), (b"key", None)}


async def listed(kv: AsyncStore) -> bytes | None:
    return (await kv.list_page("big", values=True, timeout=PATIENT)).rows[0].value


async def watched(kv: AsyncStore) -> bytes | None:
    async with kv.watch("big", existing=True, timeout=PATIENT) as watch:
        change = await watch.next(PATIENT)
    return change and change.value


async def in_snapshot(kv: AsyncStore) -> bytes | None:
    return (await kv.snapshot(["big", "{big}other"], timeout=PATIENT))["big"].value


async def with_ttl(kv: AsyncStore) -> bytes | None:
    return (await kv.get_with_ttl("big", timeout=PATIENT)).value


async def from_file(kv: AsyncStore) -> bytes:
    async with kv.files.open("file", "rb") as file:
        return await file.read()


READS: dict[str, Callable[[AsyncStore], Awaitable[bytes | None]]] = {
    "get": lambda kv: kv.get("big", timeout=PATIENT),
    "stale": lambda kv: kv.get("big", consistency="stale", timeout=PATIENT),
    "ttl": with_ttl,
    "list": listed,
    "watch": watched,
    "snapshot": in_snapshot,
    "file": from_file,
}


@pytest.mark.long
@pytest.mark.parametrize("read", READS)
def test_a_large_value_can_be_read(read: str) -> None:
    async def scenario(_: SimCluster, slow: AsyncStore, fast: AsyncStore) -> None:
        await fast.put("big", VALUE)
        async with fast.files.open("file", "wb") as file:
            await file.write(VALUE)

        assert await READS[read](slow) == VALUE

    simulate(scenario, 100_000)


def test_a_large_write_is_sent_once_after_the_client_has_measured_the_link() -> None:
    async def scenario(_: SimCluster, slow: AsyncStore, __: AsyncStore) -> None:
        await slow.put("big", VALUE, timeout=PATIENT)
        await slow.put("big", "a quick reply does not reset the measurement")

        await slow.put("big", VALUE, timeout=5.0)

    simulate(scenario, 200_000)
