"""Tests that clients continue with new sessions after a shard evicts theirs."""

import asyncio

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardctrler.types import ShardId
from shardkv.common.transactions import Add
from shardkv.common.types import Code, SessionId
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import ExpireSessions
from simulator.cluster import SimCluster


def test_cross_group_transactions_continue_after_session_expiry() -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams("forgotten"), nodes=3, groups=2, nshards=4)
        clerk, _ = await cluster.bootstrap()
        writes = [Add(b"key %d" % number, 1) for number in range(20)]
        await clerk.txn([], writes)
        await asyncio.sleep(2.0)
        assert await clerk.get(b"key 1") == b"1"
        config = clerk._internals.config
        assert config is not None
        home = ShardId(3)
        leader = cluster.leader(config.owner(home))
        assert leader is not None
        assert leader.assembly is not None
        server = leader.assembly.groups[config.owner(home)].server
        known = server.machine.scan_sessions(server.replica.store.reader, home)
        idle = tuple([(SessionId(session), last) for session, last in known])
        answer = await server.rsm.submit(encode(ExpireSessions(home, idle)))
        assert answer.code is Code.OK
        assert answer.details == (len(idle),)

        for _ in range(2):
            await clerk.txn([], writes, timeout=5.0)

        assert await clerk.get(b"key 1") == b"3"
        cluster.observer.finish()

    run(main(), seed=1)
