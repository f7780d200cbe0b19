"""Tests that every key remains readable after a group leaves and rejoins 100 times."""

import asyncio

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.types import GroupId
from simulator.cluster import SimCluster

pytestmark = pytest.mark.long

KEYS = 1_000
"""The test also passes with 10,000 keys, but takes ten times as long."""
TURNS = 100
AT_A_TIME = 500
CLEAN_SECONDS_MAX = 150.0


async def there_and_back(turns: int, keys: int) -> None:
    """In each round, move half of the shards to the other group and back.

    Some keys are overwritten during each migration.
    """
    cluster = SimCluster(RngStreams("many moves"), groups=2)
    await cluster.start()
    clerk, admin = cluster.client()
    number = await admin.join([cluster.joining(gid) for gid in cluster.gids])
    names = [b"key %d" % at for at in range(keys)]
    expected = dict.fromkeys(names, b"0")
    for at in range(0, keys, AT_A_TIME):
        await asyncio.gather(*(clerk.put(name, b"0") for name in names[at : at + AT_A_TIME]))
    leaving = GroupId(cluster.gids[1])
    for turn in range(turns):
        change = admin.leave([leaving]) if turn % 2 == 0 else admin.join([cluster.joining(leaving)])
        some = names[turn::turns]
        value = b"%d" % turn
        number, *_ = await asyncio.gather(change, *(clerk.put(name, value) for name in some))
        expected |= dict.fromkeys(some, value)
        while not cluster.is_stable_at(number):  # noqa: ASYNC110 - nothing announces it
            await asyncio.sleep(0.05)
    for at in range(0, keys, AT_A_TIME):
        some = names[at : at + AT_A_TIME]
        found = await asyncio.gather(*(clerk.get(name) for name in some))
        assert dict(zip(some, found, strict=True)) == {name: expected[name] for name in some}
    servers = [server for gid in cluster.gids for server in cluster.servers(gid)]
    deadline = asyncio.get_running_loop().time() + CLEAN_SECONDS_MAX
    while any(server.machine.has_garbage for server in servers):  # type: ignore[attr-defined]
        assert asyncio.get_running_loop().time() < deadline, "L6"
        await asyncio.sleep(1.0)
    config = (await admin.newest()).config
    for server in servers:
        cluster.oracle.check_at_rest(server.machine, server.replica.store.reader, config)
    await clerk.close()
    await admin.close()


def test_every_key_survives_a_hundred_moves() -> None:
    run(there_and_back(TURNS, KEYS), seed="many moves")
