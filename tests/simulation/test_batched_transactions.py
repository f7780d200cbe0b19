"""Tests that cross-group transactions that share a frame do not interfere with each other."""

import asyncio

import pytest

from labrpc.admission.limit import COST_MAX
from labrpc.calls import Caller
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.types import GroupId
from shardkv import Overloaded, Put
from shardkv.client.engine import shared_state
from shardkv.common.routing import SlotRouting
from shardkv.common.types import DONE, SessionId
from shardkv.group.statemachine import transaction_table
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import BatchWrite, Finish, ForgetOutcomes, Op, Prepare, TransactionId
from shardkv.protocol.kv import KV_TXN, FailureReason, decode_reply, encode_frame
from simulator import transaction_map
from simulator.cluster import SimCluster

ONE, TWO = GroupId(1), GroupId(2)


@pytest.mark.long
def test_concurrent_transactions_exceeding_a_frame_all_commit() -> None:
    """At every step of the protocol, their combined size exceeds the frame limit."""

    async def main() -> None:
        cluster = SimCluster(RngStreams("large"), nodes=3, groups=2)
        await cluster.start()
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(ONE), cluster.joining(TWO)])
        value = b"x" * 60_000

        done = await asyncio.gather(
            *[clerk.txn([], [Put(f"{at} {key}", value) for key in range(4)]) for at in range(80)]
        )

        assert {len(each.versions) for each in done} == {4}
        cluster.observer.finish()
        assert cluster.observer.probes["transaction over groups"], cluster.observer.probes

    run(main(), seed="large")


@pytest.mark.long
def test_client_limits_in_flight_transaction_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each transaction that commits or is rejected frees its share of the limit."""
    monkeypatch.setattr(shared_state, "OPERATIONS_BYTES_MAX", 10_000)

    async def main() -> None:
        cluster = SimCluster(RngStreams("bound"), nodes=3, groups=2)
        await cluster.start()
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(ONE), cluster.joining(TWO)])
        writes = [Put(f"{key}", b"x" * 1000) for key in range(4)]
        await clerk.txn([], writes)

        for _ in range(2):
            asked = [clerk.txn([], writes) for _ in range(3)]
            ends = await asyncio.gather(*asked, return_exceptions=True)
            assert [isinstance(end, Overloaded) for end in ends] == [False, False, True]

    run(main(), seed="bound")


@pytest.mark.long
def test_client_frees_outcomes_promptly_when_coordinator_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Clients normally free outcomes once a second.

    If many share a home shard, they would repeatedly have to wait for that.
    """
    for module in (transaction_table, transaction_map):
        monkeypatch.setattr(module, "OUTCOMES_MAX", 8)

    async def main() -> None:
        cluster = SimCluster(RngStreams("full"), nodes=3, groups=2)
        await cluster.start()
        clients = [cluster.client() for _ in range(4)]
        await clients[0][1].join([cluster.joining(ONE), cluster.joining(TWO)])
        loop = asyncio.get_running_loop()

        async def write(at: int) -> None:
            for _ in range(20):
                await clients[at][0].txn([], [Put(f"{at} {key}", "") for key in (0, 4)])

        for at in range(4):
            await clients[at][0].txn([], [Put(f"{at} {key}", "") for key in (0, 4)])
        began = loop.time()
        await asyncio.gather(*map(write, range(4)))

        assert cluster.observer.probes["transaction over groups"] > 20
        assert loop.time() - began < 1.0

    run(main(), seed="full")


def test_overloaded_group_admits_only_steps_that_release_locks() -> None:
    """Other steps in the same frame are rejected, because they would add to the overload."""

    async def main() -> None:
        cluster = SimCluster(RngStreams("busy"), nodes=3, groups=2)
        await cluster.start()
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(ONE), cluster.joining(TWO)])
        await clerk.txn([], [Put(f"{key}", "") for key in range(12)])
        config = (await admin.newest()).config
        shard, home = config.shards_of(ONE)[0], config.shards_of(TWO)[0]
        routing = SlotRouting(len(config.shards))
        key = next(key for at in range(999) if routing(key := b"%d" % at) == shard)
        id_, writes = TransactionId(home, SessionId(9), 1), (BatchWrite(Op.PUT, key, b""),)
        steps = [
            Finish(shard, id_, False),
            Prepare(shard, SessionId(9), 1, 1, id_, 1, (), writes),
            ForgetOutcomes(shard),
        ]
        frame = encode_frame(ONE, config.number, [encode(step) for step in steps])
        leader = cluster.leader(ONE)
        assert leader is not None and leader.assembly is not None
        leader.assembly.service.write_queue.try_admit(COST_MAX, Caller())

        transport = cluster.network.transport(Address("somebody"))
        body = await transport.call(leader.address, KV_TXN, frame, timeout=9.0)

        assert decode_reply(body).results == (DONE, FailureReason.BUSY, DONE)

    run(main(), seed="busy")
