"""Tests that all kinds of writes of one client share a session, without blocking each other."""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random

import pytest

from labrpc.errors import Refused
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.sim.network import Faults
from shardctrler.types import ShardId
from shardkv.client.engine.operation import SESSIONS_PER_SHARD_MAX, Pending, ShardSessions
from shardkv.common.limits import SESSION_WINDOW
from shardkv.common.types import KEEP, Put, SessionId
from shardkv.errors import PermissionDenied, Unavailable
from shardkv.protocol.kv import KV_TXN
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from tests.support.limited_users import AuthorizedCluster, with_users
from tests.support.older_nodes import run_as_older
from tests.support.seeds import some
from tests.support.users import WATCHER

KEYS = [f"key {number}" for number in range(12)]
WRITES: list[Callable[[AsyncStore], Awaitable[object]]] = [
    lambda kv: kv.put_many(dict.fromkeys(KEYS, "v")),
    lambda kv: asyncio.gather(*[kv.append(f"{{{key}}} log", "x") for key in KEYS]),
    lambda kv: asyncio.gather(*[kv.add(f"{{{key}}} counter") for key in KEYS]),
    lambda kv: asyncio.gather(*[kv.put(f"{{{key}}} a", "v", ttl=600) for key in KEYS]),
    lambda kv: asyncio.gather(*[kv.put(f"{{{key}}} b", "v", ttl=KEEP) for key in KEYS]),
    lambda kv: kv.delete_prefix("absent/"),
    lambda kv: kv.txn([], [Put(f"{{{key}}} c", "v") for key in KEYS]),
    lambda kv: kv.txn([], [Put(f"{{{key}}} d", "v", ttl=KEEP) for key in KEYS]),
    lambda kv: kv.txn([], [Put(f"large {number}", "v") for number in range(600)]),
]


def session_counts(cluster: SimCluster) -> list[int]:
    """Return the number of sessions in each shard."""
    leaders = [each for gid in cluster.gids for each in cluster.servers(gid) if each.rsm.is_leader]
    return [
        sum(len([*s.machine.scan_sessions(s.replica.store.reader, ShardId(n))]) for s in leaders)
        for n in range(cluster.nshards)
    ]


@pytest.mark.long
@pytest.mark.parametrize("is_concurrent", [False, True])
@pytest.mark.parametrize("seed", range(6))
def test_a_client_has_one_session_in_each_shard(seed: int, is_concurrent: bool) -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams(f"sessions/{seed}"), nodes=3, groups=2, nshards=4)
        kv, _ = await cluster.bootstrap()
        writes = Random(seed).sample(WRITES, len(WRITES))

        if is_concurrent:
            await asyncio.gather(*[write(kv) for write in writes])
        else:
            for write in writes:
                await write(kv)

        assert session_counts(cluster) == [1] * 4

    run(main())


@pytest.mark.parametrize("seed", some(range(12)))
def test_mixed_writes_in_one_session_are_applied_once_on_a_lossy_network(seed: int) -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams(f"lossy/{seed}"), nodes=3, groups=1, nshards=1)
        kv, _ = await cluster.bootstrap()
        for node in cluster.nodes.values():
            cluster.network.set_faults(Faults(loss=0.1), node.address, cluster.client_addresses[0])

        async def repeat(write: Callable[[], Awaitable[object]]) -> None:
            for _ in range(3):
                await write()

        await asyncio.gather(
            *[repeat(lambda: kv.append("plain", "x", timeout=60)) for _ in range(40)],
            *[repeat(lambda: kv.append("ttl", "x", ttl=600, timeout=60)) for _ in range(40)],
            *[repeat(lambda: kv.add("counter", timeout=60)) for _ in range(40)],
        )

        cluster.network.set_faults(Faults())
        expected = {"plain": b"x" * 120, "ttl": b"x" * 120, "counter": b"120"}
        assert await kv.get_many(expected) == expected

    run(main())


@pytest.mark.long
def test_blocked_writes_of_one_kind_neither_delay_others_nor_use_up_sessions() -> None:
    async def refuse(_: bytes) -> bytes:
        raise Refused("UNAVAILABLE", "the node is starting")

    async def main() -> None:
        cluster = SimCluster(RngStreams("blocked"), nodes=3, groups=1, nshards=1)
        kv, _ = await cluster.bootstrap()
        for node in cluster.nodes.values():
            node.transport._handlers[KV_TXN] = refuse
        blocked = []

        for _ in range(2 * SESSIONS_PER_SHARD_MAX):
            for _ in range(SESSION_WINDOW):
                blocked.append(asyncio.ensure_future(kv.put("ttl", "v", ttl=600, timeout=30)))
            await asyncio.gather(*[kv.put("key", "v", timeout=0.2) for _ in range(SESSION_WINDOW)])

        assert session_counts(cluster)[0] <= SESSIONS_PER_SHARD_MAX + 2
        assert all(await asyncio.gather(*blocked, return_exceptions=True))

    run(main())


def test_below_its_feature_level_a_write_fails_with_a_definite_error() -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams("older"), nodes=3, groups=1, nshards=1)
        await cluster.start()
        run_as_older(cluster.nodes["n3"], 3)
        kv, _ = await cluster.join_all()
        await kv.put("plain", "v")
        await kv.add("counter", ttl=None)
        await kv.put("ttl", "v", ttl=600)

        with pytest.raises(Unavailable, match="upgrade"):
            await kv.put("ttl", "v", ttl=KEEP, timeout=2)

        assert session_counts(cluster) == [1]

    run(main())


def test_a_denied_session_fails_and_releases_the_waiting_writes_of_every_kind() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        await world.ops.put("key", "v", ttl=KEEP)  # This raises the cluster's feature level.
        kv = world.clerk(WATCHER)
        writes = kv.put("key", "v"), kv.put("key", "v", ttl=600), kv.add("key")

        errors = await asyncio.gather(*writes, return_exceptions=True)

        assert [isinstance(error, PermissionDenied) for error in errors] == [True] * 3
        assert kv._internals.engine.shared.budget.operations == 0

    with_users(scenario)


def test_the_threads_session_is_lent_again_after_another_kind_of_write_used_it() -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams("lent"), nodes=3, groups=1, nshards=1)
        kv, _ = await cluster.bootstrap()
        await kv.put("key", "v")
        sessions, loop = kv._internals.engine._sessions[0], asyncio.get_running_loop()
        sessions.lend(loop.time())

        await kv.add("counter")

        assert sessions.borrow(Pending(loop.create_future(), b"key"), loop.time())
        assert session_counts(cluster) == [1]

    run(main())


def test_a_spare_session_serves_the_engine_that_takes_it() -> None:
    sessions = ShardSessions("plain", window=1)
    sessions.add_session(SessionId(1), 0.0)
    sessions.lend(0.0)
    sessions.add_session(SessionId(2), 0.0)
    writes = [Pending(None, b"key") for _ in range(2)]

    assert all(sessions.assign_seq(write, 0.0, "ttl") for write in writes)

    assert [write.session.number for write in writes] == [2, 1]
