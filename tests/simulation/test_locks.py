"""Tests for lock acquisition and failure handling on a simulated cluster."""

import asyncio
from collections.abc import Awaitable
from random import Random
from typing import Any

import pytest

from shardkv.client.internals import ClientInternals
from shardkv.common.transactions import Version
from shardkv.errors import CheckFailed, InvalidArgument, LockLost, LockTimeout
from shardkv.group.server.group import GroupServer
from shardkv.group.server.locks import QueueService, locks_held
from shardkv.protocol.locks import LockInfo, QueueStatus
from shardkv.recipes.locks import RENEWALS, HeldLock
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from tests.support.simulated_locks import run_scenario


@pytest.mark.long
@pytest.mark.parametrize("is_old", [False, True], ids=["nodes of today", "nodes of before"])
def test_lock_is_exclusive_and_fifo(is_old: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Older nodes do not report a claim's position, so clients inspect the queue themselves."""
    if is_old:
        monkeypatch.setattr(QueueService, "__init__", lambda *_: None)

    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        inside: list[int] = []
        order: list[int] = []
        tokens: list[int] = []

        async def client(number: int) -> None:
            await asyncio.sleep(number / 10)
            async with clerks[number].lock("stock") as held:
                inside.append(number)
                order.append(number)
                tokens.append(held.token)
                assert held.sure
                await asyncio.sleep(1)
                assert inside == [number]
                inside.remove(number)

        await asyncio.gather(*[client(number) for number in range(4)])
        assert order == [0, 1, 2, 3]
        assert tokens == sorted(tokens)
        assert await clerks[0].holder("stock") is None

    run_scenario(scenario)


@pytest.mark.long
def test_lock_costs_one_put_and_delete_and_passes_on_promptly() -> None:
    """Latencies are compared on the same network.

    The next waiter learns of the release at the same time as the holder, even with other clients
    waiting.
    """

    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        loop = asyncio.get_running_loop()

        async def time_of(work: Awaitable[object]) -> float:
            begun = loop.time()
            await work
            return loop.time() - begun

        one = clerks[0]
        async with one.lock("a"):  # the first one finds the leaders
            pass
        puts = sorted([await time_of(one.put("x", "1")) for _ in range(9)])
        locks = [one.lock("a") for _ in range(9)]
        taken, left = [], []
        for lock in locks:
            taken.append(await time_of(lock.acquire()))
            left.append(await time_of(lock.end(is_failing=False)))
        assert max(sorted(taken)[4], sorted(left)[4]) < 1.25 * puts[4]

        passed_on: list[float] = []
        released = 0.0

        async def client(clerk: AsyncStore) -> None:
            nonlocal released
            for _ in range(5):
                async with clerk.lock("b"):
                    passed_on.append(loop.time() - released)
                    await asyncio.sleep(0.1)
                    released = loop.time()

        await asyncio.gather(*[client(clerk) for clerk in clerks])
        assert sorted(passed_on[4:])[7] < 1.25 * puts[4]

    run_scenario(scenario)


def test_unresponsive_leader_delays_lock_only_briefly() -> None:
    """This applies both to a new request for a lock and to a client that is already waiting."""

    async def scenario(cluster: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, third, *_rest = clerks
        loop = asyncio.get_running_loop()
        (shard,) = await one.shards_of(["{a}"])
        async with one.lock("a", ttl=60) as held:
            waiting = asyncio.ensure_future(other.lock("a", ttl=60).acquire())
            await asyncio.sleep(1)
            led = [
                node
                for node in cluster.nodes.values()
                if node.assembly is not None
                for server in node.assembly.service.groups.values()
                if server.rsm.is_leader and server.machine.check_ownership(shard) is None
            ]
            (leader,) = led
            everybody = [node.address for node in cluster.nodes.values() if node is not leader]
            cluster.network.isolate(leader.address, [*everybody, *cluster.client_addresses])
            assert await held.put("x", "1", timeout=20)
        begun = loop.time()
        await waiting
        assert loop.time() - begun < 8

        async with third.lock("b", ttl=60):
            pass
        cluster.network.heal()

    run_scenario(scenario)


def test_leader_reports_lock_queue_status() -> None:
    """The leader responds at once if the status is final, and otherwise when the claim is first.

    It stops waiting when it loses leadership.
    """

    async def scenario(cluster: SimCluster, clerks: list[AsyncStore]) -> None:
        one = clerks[0]
        asked = b"{q}/lock/"
        first, second, third = [asked + digit * 32 for digit in (b"1", b"2", b"3")]
        for claim in (first, second):
            await one.put(claim, "x", ttl=60)
        assert await one._internals.queue_status(asked, first, 1) is QueueStatus.FIRST
        begun = asyncio.get_running_loop().time()
        assert await one._internals.queue_status(asked, second, 1) is QueueStatus.BEHIND
        assert 1 <= asyncio.get_running_loop().time() - begun < 1.1
        assert await one._internals.queue_status(asked, third, 9) is QueueStatus.ABSENT
        waiting = asyncio.ensure_future(one._internals.queue_status(asked, second, 9))
        await asyncio.sleep(0.5)
        leaders = [server for server in _servers(cluster) if server.rsm.is_leader]
        for server in leaders:
            server.rsm.on_leadership_change(False)  # simulate stepping down
        assert await waiting is QueueStatus.UNKNOWN
        for server in leaders:
            server.rsm.on_leadership_change(True)

    run_scenario(scenario)


def test_a_leader_that_sees_only_part_of_a_queue_names_no_holder(monkeypatch) -> None:
    monkeypatch.setattr("shardkv.group.server.locks.KEYS_MAX", 2)

    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        one, queue = clerks[0], b"{q}/lock/"
        holder, second, third = [queue + digit * 32 for digit in (b"3", b"1", b"2")]
        for claim in (holder, second, third):
            await one.put(claim, "x", ttl=60)

        assert await one._internals.queue_status(queue, second, 1) is QueueStatus.UNKNOWN

    run_scenario(scenario)


def _servers(cluster: SimCluster) -> list[GroupServer]:
    assemblies = [node.assembly for node in cluster.nodes.values()]
    return [s for each in assemblies if each is not None for s in each.service.groups.values()]


def test_lock_holder_can_be_queried() -> None:
    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, *_rest = clerks
        async with one.lock("boss", value="n1") as held:
            found = await other.holder("boss")
            assert found == (b"n1", held.token)
            for wait in (0, 2.0):
                with pytest.raises(LockTimeout, match="n1"):
                    async with other.lock("boss", wait=wait):
                        raise AssertionError("it is held")
            await asyncio.sleep(1)
            assert len([row async for row in one.list("{boss}/lock/")]) == 1
        async with other.lock("boss", wait=0):
            pass

    run_scenario(scenario)


def test_lock_of_dead_holder_expires_after_ttl() -> None:
    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, *_rest = clerks
        await one.lock("a", ttl=5).acquire()
        loop = asyncio.get_running_loop()
        begun = loop.time()
        await one.close()
        async with other.lock("a", ttl=5):
            assert 4 < loop.time() - begun < 8

    run_scenario(scenario)


def test_writes_through_a_lost_lock_are_fenced() -> None:
    """The claim is deleted manually. Fencing applies in whichever group owns the written key."""

    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, *_rest = clerks
        lock = one.lock("stock")
        held = await lock.acquire()
        for number in range(6):
            assert await held.put(f"key {number}", "mine") > 0
        assert await held.add("count", 5) == 5
        with pytest.raises(CheckFailed) as failed:
            await held.txn([Version("count", 0)])
        assert failed.value.check == 0
        (claim,) = [row.key async for row in other.list("{stock}/lock/")]
        await other.delete(claim)
        async with other.lock("stock", wait=0) as mine:
            await mine.put("key 1", "yours")
            assert mine.token > held.token
            for key in ("key 0", "key 1", "{stock}"):
                with pytest.raises(LockLost):
                    await held.put(key, "late")
            assert held.lost.is_set()
        with pytest.raises(LockLost):
            await lock.end(is_failing=False)
        assert await one.get("key 1") == b"yours"
        assert await one.get("key 0") == b"mine"

    run_scenario(scenario)


def test_lock_loss_interrupts_the_with_block() -> None:
    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, *_rest = clerks

        async def take_away() -> None:
            await asyncio.sleep(1)
            async for row in other.list("{a}/lock/"):
                await other.delete(row.key)

        taking = asyncio.ensure_future(take_away())
        with pytest.raises(LockLost):
            async with asyncio.timeout(8), one.lock("a", ttl=8):
                await asyncio.sleep(100)
        await taking
        await asyncio.sleep(1)  # the task's cancellation was withdrawn

    run_scenario(scenario)


async def _take_away(clerk: AsyncStore, name: str) -> None:
    async for row in clerk.list(f"{{{name}}}/lock/"):
        await clerk.delete(row.key)


@pytest.mark.long
@pytest.mark.parametrize("is_over", [True, False], ids=["who entered has ended", "has gone on"])
def test_lock_loss_cancels_working_task_not_entering_task(is_over: bool) -> None:
    """One task enters the block, and another works in it and exits it."""

    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, *_rest = clerks
        lock = one.lock("a", ttl=8)

        async def enter() -> HeldLock:
            held = await lock.__aenter__()
            if not is_over:
                entered.set_result(held)
                await asyncio.sleep(30)
            return held

        async def work(held: HeldLock) -> None:
            await held.put("x", "1")
            if not is_over:
                held.interrupts(asyncio.current_task())
            try:
                await asyncio.sleep(100)
            except BaseException as error:
                await lock.__aexit__(type(error), error, None)
                raise

        entered: asyncio.Future[HeldLock] = asyncio.get_running_loop().create_future()
        entering = asyncio.ensure_future(enter())
        working = asyncio.ensure_future(work(await (entering if is_over else entered)))
        await asyncio.sleep(1)
        await _take_away(other, "a")
        with pytest.raises(LockLost):
            async with asyncio.timeout(8):
                await working
        await entering

    run_scenario(scenario)


@pytest.mark.long
def test_loss_of_long_ttl_lock_is_noticed_within_a_minute() -> None:
    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, *_rest = clerks
        held = await one.lock("a", ttl=86_400).acquire()
        await asyncio.sleep(1)
        assert await other.holder("a") is not None
        async for row in other.list("{a}/lock/"):
            await other.delete(row.key)
        async with asyncio.timeout(65):
            await held.lost.wait()

    run_scenario(scenario)


@pytest.mark.long
@pytest.mark.parametrize("is_old", [False, True], ids=["nodes of today", "nodes of before"])
def test_waiter_requeues_when_its_claim_is_deleted(
    is_old: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The waiter notices at its next renewal and rejoins the queue immediately.

    If it waited for the holder to release, all other clients would be ahead of it.
    """
    if is_old:
        monkeypatch.setattr(QueueService, "__init__", lambda *_: None)

    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, third, *_rest = clerks
        async with one.lock("a"):
            waiting = asyncio.ensure_future(other.lock("a").acquire())
            await asyncio.sleep(1)
            rows = [row async for row in one.list("{a}/lock/")]
            await one.delete(max(rows, key=lambda row: row.version).key)
            await asyncio.sleep(15 / RENEWALS)
            assert len([row async for row in one.list("{a}/lock/")]) == 2
            late = asyncio.ensure_future(third.lock("a").acquire())
            await asyncio.sleep(1)
        held = await waiting
        assert not late.done()
        await held.release()
        await (await late).release()

    run_scenario(scenario)


def test_cancelled_waiter_leaves_the_queue() -> None:
    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, third, *_rest = clerks
        async with one.lock("a"):
            waiting = asyncio.ensure_future(other.lock("a").acquire())
            await asyncio.sleep(1)
            behind = asyncio.ensure_future(third.lock("a").acquire())
            await asyncio.sleep(1)
            waiting.cancel()
            await asyncio.sleep(1)
            assert len([row async for row in one.list("{a}/lock/")]) == 2
            assert not behind.done()
        async with asyncio.timeout(1):
            await behind

    run_scenario(scenario)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_random_cancellation_keeps_exclusion_and_leaks_no_claim(seed: int) -> None:
    """Tasks are canceled while they enqueue, wait, hold or release.

    A leaked claim would block all other clients for a day.
    """
    rng = Random(f"cancelled locks/{seed}")
    inside: list[str] = []

    async def hold(clerk: AsyncStore, name: str) -> None:
        wait = rng.choice([None, 0, 0.01, 0.05, 1.0])
        async with clerk.lock(name, ttl=86_400, wait=wait):
            assert name not in inside
            inside.append(name)
            try:
                await asyncio.sleep(rng.choice([0, 0.001, 0.01]))
            finally:
                inside.remove(name)

    async def client(clerk: AsyncStore) -> None:
        for _ in range(50):
            holding = asyncio.ensure_future(hold(clerk, rng.choice("ab")))
            if rng.random() < 0.6:
                await asyncio.sleep(rng.uniform(0, rng.choice([0.002, 0.01, 0.05])))
                holding.cancel()
            (end,) = await asyncio.gather(holding, return_exceptions=True)
            assert end is None or isinstance(end, asyncio.CancelledError | LockTimeout)

    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        async with asyncio.timeout(600):
            await asyncio.gather(*[client(clerk) for clerk in clerks * 2])
        await asyncio.sleep(3)
        for name in "ab":
            assert [row async for row in clerks[0].list(f"{{{name}}}/lock/")] == []

    run_scenario(scenario, seed=seed)


@pytest.mark.long
def test_cancel_during_enqueue_leaks_no_claim() -> None:
    """The claim may be in flight.

    If it leaked, it would block all others for a day, even unrenewed.
    """

    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, *_rest = clerks
        async with one.lock("a"):
            pass
        for steps in range(1, 40):
            entering = asyncio.ensure_future(one.lock("a", ttl=86_400).acquire())
            await asyncio.sleep(steps / 10_000)
            entering.cancel()
            held = (await asyncio.gather(entering, return_exceptions=True))[0]
            if not isinstance(held, asyncio.CancelledError):
                break
            async with asyncio.timeout(5), other.lock("a"):
                pass
        assert steps > 1

    run_scenario(scenario)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_abandoned_claim_is_deleted_before_client_closes(is_cancelled: bool) -> None:
    """The client closes right away, as a CLI command does.

    A leaked claim would eventually be first in the queue and block all other clients.
    """

    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, third, *_rest = clerks
        async with one.lock("a"):
            waiting = asyncio.ensure_future(other.lock("a", wait=2, ttl=86_400).acquire())
            if is_cancelled:
                await asyncio.sleep(1)
                waiting.cancel()
            with pytest.raises(asyncio.CancelledError if is_cancelled else LockTimeout):
                await waiting
            await other.close()
        async with asyncio.timeout(5), third.lock("a"):
            pass

    run_scenario(scenario)


def test_lock_and_lease_blocks_exit_while_cluster_is_down() -> None:
    """Exiting must not wait for the TTL, which may be a day."""

    async def scenario(cluster: SimCluster, clerks: list[AsyncStore]) -> None:
        async with asyncio.timeout(60):
            async with clerks[0].lock("a", ttl=86_400), clerks[1].lease(ttl=86_400) as lease:
                await lease.put("b", "x")
                for node in cluster.nodes.values():
                    node.crash()
        for node in cluster.nodes.values():
            await node.start()

    run_scenario(scenario)


def test_lock_rejects_reentry_and_invalid_arguments() -> None:
    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        lock = clerks[0].lock("a")
        async with lock:
            with pytest.raises(InvalidArgument):
                async with lock:
                    raise AssertionError("it is held")
        async with lock:
            pass
        for wrong in ("", "}a", "a" * 2_000):
            with pytest.raises(InvalidArgument):
                clerks[0].lock(wrong)
        with pytest.raises(InvalidArgument):
            clerks[0].lock("a", ttl=1)
        with pytest.raises(InvalidArgument):
            clerks[0].lock("a", value="x" * 5_000)

    run_scenario(scenario)


def test_transaction_under_lock_retries_and_keeps_the_lock() -> None:
    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        one = clerks[0]
        async with one.lock("a") as held:

            async def count(t: object) -> None:
                t["n"] = str(int(await t["n"] or 0) + 1)  # type: ignore[index]

            await asyncio.gather(*[held.transact(count, timeout=60) for _ in range(5)])
            assert await one.get("n") == b"5"

    run_scenario(scenario)


def cut_off(kv_sure: float | None, monkeypatch: pytest.MonkeyPatch) -> float:
    """Partition a holder from all nodes, and return its safety margin in seconds.

    The margin runs from when it was last sure of the lock until the next client holds it. It is
    negative if the holder was sure for too long.
    """
    if kv_sure is not None:
        for bound in ("SURE_FRACTION", "LOST_FRACTION"):
            monkeypatch.setattr(f"shardkv.recipes.lock_queue.{bound}", kv_sure)
    found: list[float] = []

    async def scenario(cluster: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, *_rest = clerks
        loop = asyncio.get_running_loop()
        held = await one.lock("a", ttl=10).acquire()
        nodes = [node.address for node in cluster.nodes.values()]
        cluster.network.isolate(cluster.client_addresses[0], nodes)
        waiting = asyncio.ensure_future(other.lock("a").acquire())
        last = loop.time()
        while not waiting.done():
            if held.sure:
                last = loop.time()
            await asyncio.sleep(0.01)
        if held.sure:
            last = loop.time() + 1
        found.append(loop.time() - last)
        cluster.network.heal()

    run_scenario(scenario)
    return found[0]


@pytest.mark.long
def test_partitioned_holder_is_unsure_before_lock_passes_on(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """K5: the holder has a quarter of the TTL to finish its work."""
    assert cut_off(None, monkeypatch) > 2
    assert cut_off(1.5, monkeypatch) < 0


def test_late_claim_reply_does_not_extend_lock_validity() -> None:
    """K5: the response to the claim is lost, and a repeated one arrives nine seconds later."""

    async def scenario(cluster: SimCluster, clerks: list[AsyncStore]) -> None:
        one, other, *_rest = clerks
        network, address = cluster.network, cluster.client_addresses[0]
        nodes = [node.address for node in cluster.nodes.values()]
        async with one.lock("a", ttl=10):
            pass
        for node in nodes:
            network.cut(node, address)
        taking = asyncio.ensure_future(one.lock("a", ttl=10).acquire())
        await asyncio.sleep(9)
        network.heal()
        held = await taking
        network.isolate(address, nodes)
        waiting = asyncio.ensure_future(other.lock("a").acquire())
        while not waiting.done():  # noqa: ASYNC110 - it is asked all the time whether it is sure
            await asyncio.sleep(0.01)
        assert not held.sure
        network.heal()

    run_scenario(scenario)


def test_lock_object_is_reusable_after_timeout() -> None:
    async def scenario(_: SimCluster, clerks: list[AsyncStore]) -> None:
        lock = clerks[1].lock("a", wait=1)
        async with clerks[0].lock("a"):
            with pytest.raises(LockTimeout):
                await lock.acquire()
        async with lock as held:
            assert held.sure

    run_scenario(scenario)


def test_renewal_is_measured_from_send_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """K5: one renewal is applied after 2.5 s and its response takes 4 s more.

    All others are lost.
    """

    async def scenario(cluster: SimCluster, clerks: list[AsyncStore]) -> None:
        renew_ttls, nodes = (
            ClientInternals.renew_ttls,
            [node.address for node in cluster.nodes.values()],
        )

        async def heard_late(self: ClientInternals, *args: Any) -> Any:
            gone = await renew_ttls(self, *args)
            cluster.network.isolate(cluster.client_addresses[0], nodes)
            await asyncio.sleep(4)
            return gone

        monkeypatch.setattr(ClientInternals, "renew_ttls", heard_late)
        held = await clerks[0].lock("a", ttl=10).acquire()
        await asyncio.sleep(9.5)
        assert held.sure
        await asyncio.sleep(1)
        assert not held.sure
        cluster.network.heal()

    run_scenario(scenario)


def test_nodes_report_holder_regardless_of_renewal_order() -> None:
    async def scenario(cluster: SimCluster, clerks: list[AsyncStore]) -> None:
        async with clerks[0].lock("a", ttl=5, value="holds") as held:
            waiting = asyncio.ensure_future(clerks[1].lock("a", ttl=60, value="waits").acquire())
            await asyncio.sleep(3)

            seen: list[LockInfo] = []
            for server in (cluster.servers(gid)[0] for gid in cluster.gids):
                seen += locks_held(server.machine, server.replica.store.reader)
            assert seen == [LockInfo(b"a", b"holds", held.token, 1)]
        await waiting

    run_scenario(scenario)
