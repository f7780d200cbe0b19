"""Any number of clients can come and go, and no write is applied twice when sessions expire."""

import asyncio

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.common.limits import SESSIONS_MAX
from shardkv.common.types import Code
from shardkv.group.server.session_expiry import SESSIONS_KEPT, SURPLUS_IDLE_SECONDS, idle_sessions
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import Mutation, Op, OpenSession
from simulator.cluster import SimCluster

GROUP, SHARD = GroupId(1), ShardId(0)
OPEN = encode(OpenSession(SHARD))


def simulate(scenario, nodes=1):
    async def main():
        cluster = SimCluster(RngStreams("short"), nodes=nodes, replicas=nodes, groups=1, nshards=1)
        kv, controller = await cluster.bootstrap()
        await controller.close()
        await kv.put("early", "")
        await scenario(cluster, kv)
        await kv.close()

    run(main())


def server_of(cluster):
    return cluster.leader(GROUP).assembly.groups[GROUP].server


async def abandon_sessions(cluster, count):
    """Open 500 sessions per second, as clients do that are closed, dropped or killed."""
    for _ in range(0, count, 250):
        answers = await server_of(cluster).rsm.submit_frame([OPEN] * 250)
        assert {answer.code for answer in answers} == {Code.OK}
        await asyncio.sleep(0.5)


def test_only_the_least_recently_used_surplus_expires_early():
    used = [(session, 7) for session in range(1, SESSIONS_KEPT + 3)]
    before = {(SHARD, session): (7, 1.0) for session, _ in used}
    before[SHARD, 1] = (6, 0.0)  # used since
    before[SHARD, 9] = (7, 0.0)

    def expired(now):
        return [session for session, _ in idle_sessions(SHARD, used, now, before, {})]

    assert expired(SURPLUS_IDLE_SECONDS - 0.1) == []
    assert expired(SURPLUS_IDLE_SECONDS) == [9]
    assert expired(SURPLUS_IDLE_SECONDS + 100) == [9, 2]


def test_abandoned_sessions_never_fill_a_shard_and_a_late_retry_is_not_applied_again():
    async def scenario(cluster, kv):
        rsm = server_of(cluster).rsm
        appends = []
        for key in (b"silent", b"active"):
            session = (await rsm.submit(OPEN)).session
            appends.append(Mutation(Op.APPEND, SHARD, session, 1, 1, key, b"x"))
        silent, active = appends
        assert (await rsm.submit(encode(silent))).code is Code.OK
        for seq in (1, 2, 3):
            write = encode(active._replace(seq=seq))
            answer = await rsm.submit(write)
            await abandon_sessions(cluster, SESSIONS_MAX // 2)
            assert await rsm.submit(write) == answer

        assert (await rsm.submit(encode(silent))).code is Code.SESSION_EXPIRED
        assert await kv.get_many(["silent", "active"]) == {"silent": b"x", "active": b"xxx"}
        assert await kv.add("count") == 1, "a client whose session has expired opens another"

    simulate(scenario)


@pytest.mark.long
def test_new_leader_frees_a_full_shard_within_a_clients_timeout():
    async def scenario(cluster, kv):
        for _ in range(SESSIONS_MAX // 256):
            await server_of(cluster).rsm.submit_frame([OPEN] * 256)
        cluster.leader(GROUP).crash()
        late, controller = cluster.client()
        assert await late.add("count") == 1
        await late.close()
        await controller.close()

    simulate(scenario, nodes=3)
