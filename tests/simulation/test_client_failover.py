"""Tests that every kind of call finds a new leader promptly, and leaves a slow one alone."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from random import Random

import pytest

from labrpc.backoff import BACKOFF_SECONDS_MAX
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.sim.network import Faults
from labrpc.transport import Address
from shardkv.common.types import KEEP, Put
from shardkv.errors import OutcomeUnknown
from shardkv.group.server.authorization import RestrictedCaller
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.node import SimNode
from tests.support.limited_users import AuthorizedCluster, shard_of, with_users
from tests.support.seeds import some
from tests.support.users import READER

NOTICE_SECONDS = 0.1
"""How long after the election a waiting call may finish."""
PROBE_DELAY_SECONDS = 0.15
"""How long a call waits for its reply before the client looks for another leader."""
CALL_SECONDS = 0.05
"""How long a call may take once any other call of its client has found the new leader."""


async def list_keys(kv: AsyncStore) -> None:
    assert [row.key async for row in kv.list("fixed/")] == [b"fixed/a"]


async def lock_and_release(kv: AsyncStore) -> None:
    async with kv.lock("job"):
        pass


CALLS: dict[str, Callable[[AsyncStore], Awaitable[object]]] = {
    "get": lambda kv: kv.get("key"),
    "append": lambda kv: kv.append("log", "x"),
    "large put": lambda kv: kv.put("large", bytes(100_000)),
    "put with a TTL": lambda kv: kv.put("ttl", "v", ttl=600),
    "put that keeps a TTL": lambda kv: kv.put("ttl", "v", ttl=KEEP),
    "add": lambda kv: kv.add("counter"),
    "transaction": lambda kv: kv.txn([], [Put("a", "1"), Put("b", "2")]),
    "snapshot": lambda kv: kv.snapshot(["a", "b"]),
    "list": list_keys,
    "count": lambda kv: kv.count("fixed/"),
    "delete_prefix": lambda kv: kv.delete_prefix("{gone}/"),
    "lock": lock_and_release,
}


async def start(seed: str) -> tuple[SimCluster, AsyncStore]:
    cluster = SimCluster(RngStreams(seed), nodes=3, groups=1, nshards=4)
    kv, _ = await cluster.bootstrap()
    await kv.put("fixed/a", "v")
    return cluster, kv


def leader_of(cluster: SimCluster) -> SimNode:
    leader = cluster.leader(cluster.gids[0])
    assert leader is not None
    return leader


def fail_leader(cluster: SimCluster, how: str) -> SimNode:
    leader = leader_of(cluster)
    others = [node.address for node in cluster.nodes.values() if node is not leader]
    if how == "pause":
        leader.pause()
    else:
        clients = cluster.client_addresses if how == "unplug" else []
        cluster.network.isolate(leader.address, [*others, *clients])
    return leader


async def seconds_of(call: Awaitable[object]) -> float:
    started = asyncio.get_running_loop().time()
    await call
    return asyncio.get_running_loop().time() - started


async def election(cluster: SimCluster, old: SimNode, gid: int = 1) -> None:
    while True:
        servers = cluster.servers(gid)
        if any(each.rsm.is_leader and each.leader().node != old.address for each in servers):
            return
        await asyncio.sleep(0.002)


@pytest.mark.long
@pytest.mark.parametrize(
    ("first", "how", "seed"),
    [
        (first, how, seed)
        for seed in range(4)
        for how in ("pause", "unplug", "cut from peers")
        for first in CALLS
    ],
)
def test_a_client_pays_for_a_failover_once(first: str, how: str, seed: int) -> None:
    async def main() -> None:
        rng = Random(f"{first}/{how}/{seed}")
        cluster, kv = await start(f"{first}/{how}/{seed}")
        for call in CALLS.values():
            await call(kv)
        await asyncio.sleep(rng.uniform(0, 0.1))

        old = fail_leader(cluster, how)
        elected, waited = await asyncio.gather(
            seconds_of(election(cluster, old)), seconds_of(CALLS[first](kv))
        )

        # After a split vote, the first attempt has timed out and the client may be backing off.
        backoff = BACKOFF_SECONDS_MAX if elected > 1 else 0
        assert waited < max(elected, PROBE_DELAY_SECONDS) + NOTICE_SECONDS + backoff
        later = {
            name: await seconds_of(CALLS[name](kv)) for name in rng.sample([*CALLS], len(CALLS))
        }
        assert {name: each for name, each in later.items() if each > CALL_SECONDS} == {}
        assert await kv.get("log") == b"x" * (2 + (first == "append"))
        assert await kv.get("counter") == b"%d" % (2 + (first == "add"))

    run(main())


@pytest.mark.parametrize("seed", some(range(8)))
def test_a_client_that_only_lists_waits_for_a_hung_node_once(seed: int) -> None:
    async def main() -> None:
        cluster, _ = await start(f"lists/{seed}")
        reader, _ = cluster.client()
        await list_keys(reader)
        await election(cluster, fail_leader(cluster, "pause"))

        total = sum([await seconds_of(list_keys(reader)) for _ in range(20)])

        assert total < PROBE_DELAY_SECONDS + 2 * NOTICE_SECONDS

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("delay", [0.1, 0.3])
def test_a_distant_leader_gets_each_write_once_and_few_probes(delay: float) -> None:
    async def main() -> None:
        cluster, kv = await start("distant")
        await kv.append("log", "x")
        leader, counts = leader_of(cluster), cluster.network.counts
        slow = Faults(delay_seconds_min=delay, delay_seconds_max=delay)
        for node in cluster.nodes.values():
            cluster.network.set_faults(slow, node.address, cluster.client_addresses[0])
            cluster.network.set_faults(slow, cluster.client_addresses[0], node.address)
        (server,) = [each for each in cluster.servers(cluster.gids[0]) if each.rsm.is_leader]
        operations, calls = server.operation_count, counts.calls_by_method["kv"]

        for _ in range(50):
            await kv.append("log", "x")

        assert leader_of(cluster) is leader
        assert server.operation_count - operations == 50
        assert counts.calls_by_method["kv"] - calls <= 50 + 15

    run(main())


def test_probes_write_nothing_and_slow_down_during_a_long_outage() -> None:
    async def main() -> None:
        cluster, kv = await start("outage")
        await kv.put("key", "old")
        leader = fail_leader(cluster, "pause")
        next(node for node in cluster.nodes.values() if node is not leader).pause()
        calls = cluster.network.counts.calls_by_method
        write = asyncio.ensure_future(kv.put("key", "new", timeout=20))
        await asyncio.sleep(9)
        before = calls["kv"]

        with pytest.raises(OutcomeUnknown):
            await write

        assert calls["kv"] - before < 10 * 11

    run(main())


def test_a_probe_that_finds_the_leader_adds_no_log_entry() -> None:
    async def main() -> None:
        cluster, kv = await start("entries")
        await kv.get("key")
        await election(cluster, fail_leader(cluster, "pause"))
        await asyncio.sleep(0.5)
        servers = cluster.servers(cluster.gids[0])
        before = max(each.replica.applied for each in servers)

        assert await seconds_of(kv.get("key")) < PROBE_DELAY_SECONDS + NOTICE_SECONDS

        assert max(each.replica.applied for each in servers) == before

    run(main())


@pytest.mark.parametrize("version", [1, 2])
def test_a_read_only_user_finds_the_new_leader_without_being_denied(
    version: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    denials = []
    monkeypatch.setattr(RestrictedCaller, "deny", lambda _, error: denials.append(error))

    async def scenario(world: AuthorizedCluster) -> None:
        kv = world.clerk(READER, version)
        await kv.get("web/a")
        gid, leader = world.leader_of(shard_of(b"web/a"))
        world.cluster.nodes[leader].pause()
        await election(world.cluster, world.cluster.nodes[leader], gid)

        assert await seconds_of(kv.get("web/a")) < PROBE_DELAY_SECONDS + NOTICE_SECONDS
        world.cluster.nodes[leader].resume()

    with_users(scenario)
    assert denials == []


@pytest.mark.long
@pytest.mark.parametrize("known", ["the old leader", "the new leader"])
@pytest.mark.parametrize("seed", range(4))
def test_an_idle_watch_follows_a_failover_after_the_members_changed(seed: int, known: str) -> None:
    """Of the group's three members, the watcher's view has only one."""

    async def main() -> None:
        cluster, kv = await start(f"members/{seed}")
        watcher, _ = cluster.client()
        watch = await watcher.watch(key="key")
        await asyncio.sleep(0.1)
        view = watcher._internals.engine.shared.view
        current, gid, old = view.view, cluster.gids[0], leader_of(cluster)
        record = current.directory.groups[gid]
        old.pause()
        await kv.put("key", "new")
        new = kv._internals.engine.shared.leaders.known[gid]
        if known == "the new leader":
            members = [each for each in record.members if each.address == new]
        else:
            members = [
                each if each.address == old.address else each._replace(address=f"gone {each.node}")
                for each in record.members
            ]
        groups = {**current.directory.groups, gid: record._replace(members=tuple(members))}
        view.view = current._replace(directory=replace(current.directory, groups=groups))

        async with asyncio.timeout(3):
            assert (await anext(watch)).value == b"new"

    run(main())


def test_an_interrupted_write_has_an_unknown_outcome_until_it_is_answered() -> None:
    """The old leader commits the write, and its reply is lost. The retry is never sent."""

    async def main() -> None:
        cluster, kv = await start("interrupted")
        await kv.put("key", "old")
        old, engine = leader_of(cluster), kv._internals.engine
        cluster.network.cut(old.address, cluster.client_addresses[0])
        write = asyncio.ensure_future(kv.put("key", "new", timeout=0.9))
        await asyncio.sleep(0.05)
        engine._links[cluster.gids[0]]._start_backoff(5)
        fail_leader(cluster, "cut from peers")

        with pytest.raises(OutcomeUnknown):
            await write

        assert engine.shared.leaders.known[cluster.gids[0]] != old.address
        assert await cluster.client()[0].get("key") == b"new"

    run(main())


def test_closing_a_client_ends_its_probes() -> None:
    async def main() -> None:
        cluster, kv = await start("closing")
        for node in cluster.nodes.values():
            node.pause()
        read = asyncio.ensure_future(kv.get("key"))
        await asyncio.sleep(2 * PROBE_DELAY_SECONDS)
        probes = [*kv._internals.engine.shared.leaders._tasks.values()]

        await kv.close()

        assert probes and all(probe.done() for probe in probes)
        await asyncio.gather(read, return_exceptions=True)

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("seed", range(8))
def test_a_large_read_on_a_slow_link_succeeds_while_a_watch_confirms_the_leader(seed: int) -> None:
    async def main() -> None:
        cluster, kv = await start(f"slow/{seed}")
        await kv.put("large", bytes(1_000_000))
        reader, _ = cluster.client()
        await reader.get("key")
        reader._internals.engine.shared.new_transport = partial(
            cluster.network.transport, Address("watches")
        )
        watch = await reader.watch(key="key")
        for node in cluster.nodes.values():
            slow = Faults(bytes_per_second=150_000)
            cluster.network.set_faults(slow, node.address, cluster.client_addresses[-1])

        read = asyncio.ensure_future(reader.get("large", timeout=16))
        while not read.done():
            await kv.put("key", "v")
            await anext(watch)
            await asyncio.sleep(0.02)

        assert await read == bytes(1_000_000)

    run(main())
