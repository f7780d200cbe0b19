"""Tests for hinted writes under combined faults: failovers, late requests, locks and full disks."""

import asyncio

import pytest

from raft.host.host import CompactionConfig
from shardkv.common.types import Delete, Put
from shardkv.errors import OutcomeUnknown, Unavailable
from shardkv.node.hinted_handoff.queue import HintedWriteQueue
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import BatchWrite, Op, OpenSession, Prepare, TransactionId
from shardkv.protocol.hinted_handoff import HintedStatus
from tests.support.hinted import KEPT, Sides, run_scenario

OLD, NEW = b"cart/7", b"cart/8"
"""A key that has the value "tea" at the start, and one that is absent."""


def queue_of(sides: Sides, name: str) -> HintedWriteQueue:
    queue = sides.cluster.nodes[name].hint_queue
    assert queue is not None
    return queue


async def isolate_every_node(sides: Sides) -> None:
    """Leave every node without a quorum. Clients still reach all of them."""
    sides.cluster.network.partition(*[[node.address] for node in sides.cluster.nodes.values()])
    await asyncio.sleep(3)


async def deliver_in_order(sides: Sides, *names: str) -> None:
    """Restart these nodes one by one, so that each delivers its writes before the next."""
    for name in names:
        if sides.cluster.nodes[name].hint_queue is not None:
            sides.cluster.nodes[name].crash()
    sides.cluster.network.heal()
    for name in names:
        await sides.cluster.nodes[name].start()
        await asyncio.sleep(8)


@pytest.mark.long
@pytest.mark.parametrize("order", [("n1", "n2"), ("n2", "n1")], ids="-".join)
def test_abandoned_request_does_not_lose_another_clients_write(
    order: tuple[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(sides: Sides) -> None:
        kv, queue, arrives = sides.here, sides.local_queue, asyncio.Event()
        write, late = queue.write, list[asyncio.Task[object]]()

        async def arrive_late(*request: object) -> object:
            await arrives.wait()
            return await write(*request)

        async def delayed(*request: object) -> object:
            late.append(asyncio.create_task(arrive_late(*request)))
            return await asyncio.shield(late[0])

        await isolate_every_node(sides)
        with monkeypatch.context() as patch, pytest.raises(OutcomeUnknown):
            patch.setattr(queue, "write", delayed)
            await kv.put(OLD, "abandoned", consistency="one")
        queue.is_stopping = True
        assert (await kv._internals.write_with_handoff(OLD, "retried")).kept_by == "n2"
        assert (await write(OLD, b"theirs", 5)).status is HintedStatus.HINTED
        arrives.set()
        await late[0]

        await deliver_in_order(sides, *order)
        value, siblings = await sides.values(OLD)
        assert {value, *siblings} == {b"abandoned", b"retried"}, "n1's last write has to arrive"

    run_scenario(scenario)


@pytest.mark.long
@pytest.mark.parametrize("order", [("n1", "n2"), ("n2", "n1")], ids="-".join)
def test_client_supersedes_own_write_that_replaced_another_clients(
    order: tuple[str, str],
) -> None:
    async def scenario(sides: Sides) -> None:
        await isolate_every_node(sides)
        assert await sides.there._internals.write_with_handoff(OLD, "theirs") == KEPT
        assert await sides.here._internals.write_with_handoff(OLD, "first") == KEPT
        sides.n1.crash()
        assert await sides.here.get(OLD, consistency="one") == b"first"
        assert (await sides.here._internals.write_with_handoff(OLD, "second")).kept_by == "n2"

        await deliver_in_order(sides, *order)
        assert await sides.values(OLD) == (b"second", [])

    run_scenario(scenario)


@pytest.mark.long_except("delete-no replica")
@pytest.mark.parametrize("has_replica", [True, False], ids=["replica", "no replica"])
@pytest.mark.parametrize("first", [b"first", None], ids=["put", "delete"])
def test_client_reads_its_last_write_after_partial_delivery(
    first: bytes | None, has_replica: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(sides: Sides) -> None:
        kv = sides.here
        await isolate_every_node(sides)
        for name, value in (("n1", first), ("n2", b"second")):
            assert (await kv._internals.write_with_handoff(OLD, value)).kept_by == name
            sides.cluster.nodes[name].crash()
        await deliver_in_order(sides, "n1")
        if not has_replica:
            monkeypatch.setattr(sides.local_queue._replicas, "_groups", {})
            sides.local_queue._view._recent.clear()

        assert await kv.get(OLD, consistency="one") == b"second"
        await kv.put(OLD, "third", consistency="one")
        await deliver_in_order(sides, "n2")
        assert await sides.values(OLD) == (b"third", [])

    run_scenario(scenario)


def test_a_failed_write_does_not_hide_the_current_value_from_its_client() -> None:
    async def scenario(sides: Sides) -> None:
        kv = sides.here
        await kv.put(OLD, "first", consistency="one")
        own = kv._hints.hint_nodes.own_writes
        unanswered = own.begin_write(OLD)
        await sides.local_queue.write(OLD, b"applied", 5, unanswered.base, unanswered.stamp)
        own.begin_write(OLD)  # this one reaches no node

        assert await kv.get(OLD, consistency="one") == b"applied"

    run_scenario(scenario)


@pytest.mark.long
@pytest.mark.parametrize("value", [b"second", None], ids=["put", "delete"])
def test_a_client_remembers_a_write_that_went_straight_to_the_group(value: bytes | None) -> None:
    async def scenario(sides: Sides) -> None:
        kv, queues = sides.here, [queue_of(sides, name) for name in sides.cluster.nodes]
        await sides.there.put(OLD, "first")
        await asyncio.sleep(1)
        for queue in queues:
            queue.is_stopping = True
        await kv._internals.write_with_handoff(OLD, value)
        for queue in queues:
            queue.is_stopping = False
        sides.n1.crash()
        await isolate_every_node(sides)
        assert queue_of(sides, "n2").peek(OLD).value == b"first"

        assert await kv.get(OLD, consistency="one") == value
        assert (await kv._internals.write_with_handoff(OLD, "third")).kept_by == "n2"
        await deliver_in_order(sides, "n1")
        assert await sides.values(OLD) == (b"third", [])

    run_scenario(scenario)


def test_failed_hinted_write_does_not_block_later_writes() -> None:
    async def scenario(sides: Sides) -> None:
        queue = sides.local_queue
        queue._has_disk_space = lambda: False
        await sides.partition(0)
        with pytest.raises((Unavailable, OutcomeUnknown), match="is full"):
            await queue.write(OLD, b"refused", 5)
        await sides.heal()

        assert (await queue.write(OLD, b"rum", 5)).status is HintedStatus.DONE

    run_scenario(scenario)


@pytest.mark.long
@pytest.mark.parametrize(("key", "before"), [(OLD, b"tea"), (NEW, None)], ids=["present", "absent"])
def test_isolated_node_reads_and_hints_key_locked_by_transaction(
    key: bytes, before: bytes | None
) -> None:
    async def scenario(sides: Sides) -> None:
        async def submit(command: OpenSession | Prepare) -> tuple[int, ...]:
            leader = next(server for server in sides.cluster.servers(1) if server.rsm.is_leader)
            return (await leader.rsm.submit(encode(command))).details

        await sides.there.put(NEW, "salt")
        await sides.there.delete(NEW)
        shard = sides.local_queue._routing(key)
        (session,), (at_home,) = (
            await submit(OpenSession(shard)),
            await submit(OpenSession(1 - shard)),
        )
        id_ = TransactionId(1 - shard, at_home, 1)
        await submit(Prepare(shard, session, 1, 1, id_, 1, (), (BatchWrite(Op.PUT, key, b"rum"),)))
        await asyncio.sleep(0.2)
        await sides.partition(0)
        sides.n1.pause()
        await sides.there.get(key, timeout=60)  # it returns once the others have aborted it
        sides.n1.resume()
        await asyncio.sleep(3)

        assert await sides.here.get(key, consistency="one") == before
        assert await sides.here._internals.write_with_handoff(key, "gin") == KEPT
        await sides.heal()
        assert await sides.values(key) == (b"gin", [])

    run_scenario(scenario)


@pytest.mark.long
def test_a_transaction_over_two_groups_leaves_tombstones_in_both() -> None:
    async def scenario(sides: Sides) -> None:
        by_shard = {
            sides.local_queue._routing(key): key for key in (b"cart/a%d" % n for n in range(20))
        }
        keys, config = [*by_shard.values()], sides.there._internals.config
        assert config is not None and len({config.shards[shard] for shard in by_shard}) == 2
        await sides.partition()
        for key in keys:
            assert await sides.here._internals.write_with_handoff(key, "salt") == KEPT
        await sides.there.txn([], [Put(key, "pepper") for key in keys])
        await sides.there.txn([], [Delete(key) for key in keys])

        await sides.heal()
        assert [await sides.values(key) for key in keys] == [(None, [b"salt"])] * 2

    run_scenario(scenario, groups=2)


@pytest.mark.long
def test_a_replica_that_caught_up_by_snapshot_knows_the_tombstones() -> None:
    async def scenario(sides: Sides) -> None:
        keys = (NEW, b"{cart/8}x")
        await sides.partition()
        for key in keys:
            assert await sides.here._internals.write_with_handoff(key, "salt") == KEPT
        await sides.there.put(NEW, "pepper")
        await sides.there.delete(NEW)
        for _ in range(60):
            await sides.there.put("other", "")
        await asyncio.sleep(3)
        await sides.heal()

        assert sides.cluster.observer.probes["snapshot installed"]
        assert [await sides.values(key) for key in keys] == [(None, [b"salt"]), (b"salt", [])]
        for key in (*keys, b"{cart/8}never written"):
            states = {queue_of(sides, name).peek(key)._replace(node="") for name in ("n1", "n2")}
            assert len(states) == 1

    compaction = CompactionConfig(log_entries_max=20, keep_entries=5)
    run_scenario(scenario, keeps=("cart/", "{cart/"), compaction=compaction)


def test_a_write_waits_for_an_early_election_instead_of_being_hinted() -> None:
    async def scenario(sides: Sides) -> None:
        cluster = sides.cluster
        leader = cluster.leader(cluster.gids[0])
        assert leader is not None
        last = [node for node in cluster.nodes.values() if node is not leader][-1]
        assert last.host is not None
        leader.kill()
        last.host.on_peer_down(leader.address)

        written = await queue_of(sides, last.name).write(OLD, b"coffee", 5)

        assert written.status is HintedStatus.DONE

    run_scenario(scenario)
