"""Tests for each guarantee of replica reads, sessions and listings, on a simulated cluster."""

import asyncio
from typing import Any

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.sim.network import HEALTHY
from raft.errors import NotLeader, RaftError
from raft.host.envelope import Envelope
from raft.host.staleness import REFRESH_SECONDS
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.common.routing import SlotRouting
from shardkv.common.types import ABSENT, KeyVersion, Row
from shardkv.errors import InvalidArgument, TooStale, Unavailable, VersionMismatch
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster, SimNode
from simulator.scenario import ScenarioConfig, play
from simulator.workload import WorkloadConfig
from tests.support.weaker_reads import World, run_scenario

KEY = b"key"
ONE, TWO = GroupId(1), GroupId(2)


# Linearizable reads on followers


def test_spread_reads_are_fresh_and_served_by_followers() -> None:
    async def test_body(world: World) -> int:
        for number in range(30):
            await world.clerk.put(KEY, b"%d" % number)
            assert await world.clerk.get(KEY, consistency="spread") == b"%d" % number
        return world.cluster.observer.probes["read confirmed on a follower"]

    assert run_scenario(test_body) >= 15, "two of three replicas are followers"


def test_a_spread_read_after_a_write_does_not_wait_for_the_next_heartbeat() -> None:
    """The leader's reply carries the commit index (`ForwardedReads.handle_reply`)."""

    async def test_body(world: World) -> float:
        loop, longest = asyncio.get_running_loop(), 0.0
        for number in range(30):
            await world.clerk.put(KEY, b"%d" % number)
            began = loop.time()
            await world.clerk.get(KEY, consistency="spread")
            longest = max(longest, loop.time() - began)
        return longest

    assert run_scenario(test_body) < 0.05


def test_a_follower_without_its_leader_answers_no_linearizable_read() -> None:
    """The result could be stale (safeguard D11), so the clerk uses other replicas."""

    async def test_body(world: World) -> None:
        follower = world.node(ONE, leads=False)
        await world.clerk.put(KEY, b"old")
        world.cut_off(follower)
        await world.clerk.put(KEY, b"new")

        for _ in range(12):
            assert await world.clerk.get(KEY, consistency="spread") == b"new"

        assert follower.host is not None
        with pytest.raises(RaftError):
            await follower.host.replicas[ONE].read_barrier()

    run_scenario(test_body)


def test_concurrent_follower_reads_share_one_read_index() -> None:
    async def test_body(world: World) -> int:
        follower = world.node(ONE, leads=False)
        assert follower.host is not None
        replica = follower.host.replicas[ONE]
        before = replica.reads._context_counter
        await asyncio.gather(*[replica.read_barrier() for _ in range(300)])
        return replica.reads._context_counter - before

    assert run_scenario(test_body) <= 2, "at most one periodic request may fall in between"


# Stale reads


@pytest.mark.long
def test_max_age_zero_is_linearizable_on_just_confirmed_replica() -> None:
    """This holds even if the replica was confirmed within the same millisecond."""

    async def main() -> None:
        quick = HEALTHY.with_(delay_seconds_min=0.00005, delay_seconds_max=0.00015)
        cluster = SimCluster(RngStreams("quick"), nodes=3, groups=1, faults=quick)
        await cluster.start()
        clerk, admin = cluster.client()
        busy, _ = cluster.client()
        await admin.join([cluster.joining(gid) for gid in cluster.gids])

        async def confirm() -> None:
            while True:
                await busy.get(KEY, consistency="spread")

        confirming = [asyncio.create_task(confirm()) for _ in range(8)]
        for number in range(100):
            await clerk.put(KEY, b"%d" % number)
            assert await clerk.get(KEY, consistency="stale", max_age=0) == b"%d" % number
        for task in confirming:
            task.cancel()

    run(main(), seed="quick")


async def leaderless(world: World) -> SimNode:
    """Stop two of the three nodes for a while, and return the remaining one."""
    await world.clerk.put(KEY, b"value")
    last = world.node(ONE, leads=False)
    await asyncio.sleep(2 * REFRESH_SECONDS)
    for node in world.others(ONE, last):
        node.crash()
    await asyncio.sleep(5.0)
    return last


def test_leaderless_stale_read_is_served_only_within_max_age() -> None:
    """The bound counts from the last moment that a leader had a quorum."""

    async def test_body(world: World) -> None:
        await leaderless(world)

        assert await world.clerk.get(KEY, consistency="stale", max_age=30.0) == b"value"
        with pytest.raises(TooStale, match="at most 2 s old: the freshest is") as caught:
            await world.clerk.get(KEY, consistency="stale", max_age=2.0)
        assert caught.value.age is not None
        assert 5.0 < caught.value.age < 5.0 + 3 * REFRESH_SECONDS
        with pytest.raises(Unavailable):
            await world.clerk.get(KEY, consistency="spread", timeout=2.0)

    run_scenario(test_body)


def test_new_client_serves_stale_reads_without_controller() -> None:
    """The newest configuration is unknown, but any configuration will do for a stale read."""

    async def test_body(world: World) -> None:
        await leaderless(world)
        fresh, _ = world.cluster.client()

        assert await fresh.get(KEY, consistency="stale", max_age=30.0) == b"value"
        with pytest.raises(Unavailable):
            await fresh.get(KEY, timeout=2.0)
        another, _ = world.cluster.client()
        rows = another.list(consistency="stale", max_age=30.0)
        assert [row.key async for row in rows] == [KEY, b"warm"]

    run_scenario(test_body)


def test_a_replica_that_was_restarted_does_not_know_its_age() -> None:
    async def test_body(world: World) -> None:
        last = await leaderless(world)
        last.crash()
        await last.start()
        await asyncio.sleep(2.0)

        with pytest.raises(TooStale, match="no replica knows how stale it is"):
            await world.clerk.get(KEY, consistency="stale", max_age=60.0)

    run_scenario(test_body)


def test_fresh_replica_serves_stale_read_without_leader_contact() -> None:
    async def test_body(world: World) -> list[int]:
        await world.clerk.put(KEY, b"value")
        await asyncio.sleep(2 * REFRESH_SECONDS)
        replicas = [node.host.replicas[ONE] for node in world.cluster.nodes.values() if node.host]
        followers = [replica for replica in replicas if not replica.is_leader]
        before = [replica.reads.in_flight for replica in followers]
        rounds = world.cluster.observer.probes["read confirmed on a follower"]
        for _ in range(30):
            assert await world.clerk.get(KEY, consistency="stale", max_age=5.0) == b"value"
        assert [replica.reads.in_flight for replica in followers] == before
        return [world.cluster.observer.probes["read confirmed on a follower"] - rounds]

    assert run_scenario(test_body) == [0]


def test_max_age_zero_is_linearizable() -> None:
    async def test_body(world: World) -> None:
        for number in range(20):
            await world.clerk.put(KEY, b"%d" % number)
            value = await world.clerk.get(KEY, consistency="stale", max_age=0)
            assert value == b"%d" % number

    run_scenario(test_body)


# Sessions


async def lagging(world: World) -> SimNode:
    """Return a follower that will miss the next write, but is reachable and still fresh enough."""
    await world.clerk.put(KEY, b"old")
    await asyncio.sleep(2 * REFRESH_SECONDS)
    follower = world.node(ONE, leads=False)
    world.cut_off(follower)
    return follower


def test_stale_read_sees_own_write_only_with_a_session() -> None:
    async def test_body(world: World) -> tuple[set[bytes | None], set[bytes | None]]:
        await lagging(world)
        session = world.clerk.session()
        await world.clerk.put(KEY, b"new", session=session)
        plain = {await world.clerk.get(KEY, consistency="stale", max_age=60) for _ in range(9)}
        own = {
            await world.clerk.get(KEY, consistency="stale", max_age=60, session=session)
            for _ in range(9)
        }
        return plain, own

    plain, own = run_scenario(test_body)

    assert plain == {b"old", b"new"}, "a read without a session must see both values"
    assert own == {b"new"}


def test_a_token_carries_a_session_to_another_process() -> None:
    async def test_body(world: World) -> None:
        await lagging(world)
        session = world.clerk.session()
        await world.clerk.put(KEY, b"new", session=session)
        other, _ = world.cluster.client()
        for _ in range(9):
            later = other.session(str(session))
            row = await other.get_row(KEY, consistency="stale", max_age=60, session=later)
            assert row == Row(b"new", KeyVersion(2))

    run_scenario(test_body)


def test_session_reads_are_monotonic() -> None:
    async def test_body(world: World) -> None:
        await lagging(world)
        await world.clerk.put(KEY, b"new")  # outside the session
        session = world.clerk.session()
        seen = [
            await world.clerk.get(KEY, consistency="stale", max_age=60, session=session)
            for _ in range(12)
        ]
        assert seen.count(b"new") > 0
        assert b"old" not in seen[seen.index(b"new") :]

    run_scenario(test_body)


@pytest.mark.long
def test_a_token_survives_the_shards_moves() -> None:
    """The shard moves to another group, whose log has different indexes, and back again."""

    async def test_body(world: World) -> None:
        clerk, cluster = world.clerk, world.cluster
        for number in range(100):  # so that indexes of the two groups are far apart
            await clerk.put(b"elsewhere %d" % number, b"")
        session = clerk.session()
        await clerk.put(KEY, b"value", session=session)
        assert (
            clerk._operations._cluster_view.routing is not None
            and clerk._internals.config is not None
        )
        shard = clerk._operations._cluster_view.routing(KEY)
        home = clerk._internals.config.shards[shard]
        for gid in (ONE if home == TWO else TWO, home):
            await world.admin.move(ShardId(shard), gid)
            for number in range(6):
                for kv in (clerk, cluster.client()[0]):
                    row = await kv.get_row(
                        KEY, consistency="stale", max_age=60, session=kv.session(str(session))
                    )
                    assert row.value == b"value", (gid, number)
            await clerk.get(KEY, consistency="stale", session=session)

    run_scenario(test_body, nodes=6, groups=2)


# Lists


async def fill(clerk: AsyncStore, count: int) -> list[bytes]:
    keys = [b"key %05d" % number for number in range(count)]
    await asyncio.gather(*[clerk.put(key, b"value of " + key) for key in keys])
    return keys


@pytest.mark.long
@pytest.mark.parametrize("consistency", ["linearizable", "spread", "stale"])
def test_a_list_is_in_order_over_all_shards(consistency: str) -> None:
    async def test_body(world: World) -> None:
        keys = await fill(world.clerk, 3000)
        how: Any = {"consistency": consistency, "max_age": 0 if consistency == "stale" else None}

        rows = [row async for row in world.clerk.list(b"key ", values=True, **how)]
        assert [row.key for row in rows] == keys
        assert all(row.value == b"value of " + row.key and row.version > 0 for row in rows)

        some = [row.key async for row in world.clerk.list(b"key 01", after=b"key 01234", limit=3)]
        assert some == keys[1235:1238]

    run_scenario(test_body, nodes=6, groups=3)


@pytest.mark.long
def test_listing_continues_while_shards_move() -> None:
    async def test_body(world: World) -> None:
        keys = await fill(world.clerk, 2000)
        listed: list[bytes] = []
        async for row in world.clerk.list(b"key "):
            listed.append(row.key)
            if len(listed) % 200 == 0:
                shard = len(listed) // 200
                await world.admin.move(ShardId(shard), GroupId(shard % 3 + 1))
        assert listed == keys

    run_scenario(test_body, nodes=6, groups=3)


def test_page_token_survives_move_and_is_bound_to_its_listing() -> None:
    async def test_body(world: World) -> None:
        clerk = world.clerk
        keys = await fill(clerk, 50)
        first = await clerk.list_page(b"key ", limit=20)
        assert first.token is not None
        assert [row.key for row in first.rows] == keys[:20]
        await world.admin.move(ShardId(3), GroupId(2))
        await world.admin.move(ShardId(4), GroupId(1))

        second = await clerk.list_page(b"key ", limit=10**9, token=first.token)
        assert [row.key for row in second.rows] == keys[20:]
        assert second.token is None

        edited = first.token[:-1] + ("A" if first.token[-1] != "A" else "B")
        refused: list[tuple[Any, str]] = [
            ({"token": edited}, "truncated or modified"),
            ({"token": first.token[:9]}, "truncated or modified"),
            ({"token": str(clerk.session())}, "unsupported format version"),
            ({"token": first.token, "values": True}, "different listing"),
            ({"token": first.token, "after": b"a"}, "not both"),
            ({"limit": 0}, "positive integer"),
            ({"limit": -1}, "positive integer"),
        ]
        for options, why in refused:
            with pytest.raises(InvalidArgument, match=why):
                await clerk.list_page(b"key ", **options)
        with pytest.raises(InvalidArgument, match="different listing"):
            await clerk.list_page(b"key", token=first.token)

    run_scenario(test_body, nodes=6, groups=2)


def test_page_is_limited_to_1000_rows_or_1_mib() -> None:
    async def test_body(world: World) -> None:
        clerk = world.clerk
        await fill(clerk, 1100)
        assert len((await clerk.list_page(b"key ", limit=10**9)).rows) == 1000
        for number in range(5):
            await clerk.put(b"large %d" % number, bytes(400_000))
        page = await clerk.list_page(b"large ", values=True)
        assert [row.key for row in page.rows] == [b"large 0", b"large 1"]
        rows = [row async for row in clerk.list(b"large ", values=True)]
        assert [len(row.value or b"") for row in rows] == [400_000] * 5

    run_scenario(test_body)


def test_prefix_with_hash_tag_queries_one_shard() -> None:
    async def test_body(world: World) -> list[int]:
        clerk = world.clerk
        await asyncio.gather(*[clerk.put(b"{tag}%d" % number, b"") for number in range(5)])
        asked: list[int] = []
        transport = clerk._internals.lists.network.transport
        call = transport.call

        async def counted(to: Any, method: str, body: bytes, *, timeout: float) -> bytes:
            asked.append(len(body))
            return await call(to, method, body, timeout=timeout)

        transport.call = counted  # type: ignore[method-assign]
        rows = [row.key async for row in clerk.list(b"{tag}")]
        assert rows == [b"{tag}%d" % number for number in range(5)]
        return asked

    asked = run_scenario(test_body, nodes=6, groups=3)
    assert len(asked) == 1
    assert asked[0] < 60, "one shard, not twelve"


@pytest.mark.long
@pytest.mark.parametrize(
    ("prefix", "after"),
    [(b"zzz", None), (b"key", b"z"), (b"key", b"key 00099"), (b"\xff\xff", None)],
    ids=["no such key", "after the prefix", "after the last", "above all"],
)
def test_listing_without_matches_is_empty(prefix: bytes, after: bytes | None) -> None:
    async def test_body(world: World) -> list[bytes]:
        await fill(world.clerk, 100)
        return [row.key async for row in world.clerk.list(prefix, after=after)]

    assert run_scenario(test_body) == []


def test_keys_of_any_bytes_are_listed_exactly() -> None:
    keys = [b"\x00", b"\x00\x00", b"..", b"/", b"a/../b", b"\xff" * 10, b"\xff", b"d", b"k\n"]

    async def test_body(world: World) -> list[bytes]:
        for key in keys:
            await world.clerk.put(key, key)
        await world.clerk.delete(b"warm")
        return [row.key async for row in world.clerk.list()]

    assert run_scenario(test_body) == sorted(keys)


# Heartbeats of several groups


def test_heartbeat_reply_for_one_group_confirms_no_other() -> None:
    """A heartbeat reply for one group must not confirm another group's leader (R14).

    Two groups share three nodes, and only one group's messages are partitioned. Its old leader
    keeps receiving its peers' replies for the other group.
    """

    async def test_body(world: World) -> None:
        cluster, clerk = world.cluster, world.clerk
        assert (
            clerk._internals.config is not None
            and clerk._operations._cluster_view.routing is not None
        )
        old = world.node(TWO, leads=True)
        assert old.host is not None
        if cluster.leader(ONE) is not old:
            leader = world.node(ONE, leads=True)
            assert leader.host is not None
            membership = leader.host.replicas[ONE].core.membership
            here = next(m.id for m in membership.voters if m.node == old.name)
            leader.host.replicas[ONE].transfer_leadership(here)
            await world.until(lambda: cluster.leader(ONE) is old)
        for node in cluster.nodes.values():
            assert node.host is not None
            _drop(node, TWO, old)
        new = world.others(TWO, old)
        await world.until(
            lambda: any(node.host is not None and node.host.replicas[TWO].is_leader for node in new)
        )
        leading = next(node for node in new if node.host and node.host.replicas[TWO].is_leader)
        assert leading.assembly is not None
        await leading.assembly.groups[TWO].server.rsm.read()

        with pytest.raises((NotLeader, RaftError)):
            await asyncio.wait_for(old.host.replicas[TWO].read_barrier(), 3.0)

    run_scenario(test_body, nodes=3, groups=2)


def _drop(node: SimNode, gid: GroupId, other: SimNode) -> None:
    """Drop all of the group's messages between this node and the other."""
    host = node.host
    assert host is not None
    deliver = host.deliver

    def filtered(envelope: Envelope, address: str) -> None:
        if envelope.gid != gid or other.address not in (address, node.address):
            deliver(envelope, address)

    host.deliver = filtered  # type: ignore[method-assign]


# All of it under faults


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 5))
def test_weaker_reads_keep_their_guarantees_under_faults(seed: int) -> None:
    workload = WorkloadConfig(clients=3, readers=5)
    outcome, _ = play(f"weaker {seed}", ScenarioConfig(seconds=8.0, workload=workload))

    for kind in ("spread read", "stale read", "session read", "list"):
        assert outcome.probes[kind], "no read of this kind ran"


def test_an_absent_key_is_absent_everywhere() -> None:
    async def test_body(world: World) -> set[Row]:
        return {
            await world.clerk.get_row(b"nothing", consistency=consistency)
            for consistency in ("linearizable", "spread", "stale")
        }

    assert run_scenario(test_body) == {ABSENT}


def test_rejected_write_advances_its_session() -> None:
    async def test_body(world: World) -> None:
        other, _ = world.cluster.client()
        version = await world.clerk.put(KEY, b"old")
        await asyncio.sleep(1.0)
        world.cut_off(world.node(ONE, leads=False))
        newest = await world.clerk.put(KEY, b"new")
        session = other.session()
        with pytest.raises(VersionMismatch):
            await other.put(KEY, b"mine", if_version=version, session=session)

        for _ in range(8):
            row = await other.get_row(KEY, consistency="stale", session=other.session(str(session)))
            assert row.version == newest

    run_scenario(test_body)


@pytest.mark.long
def test_session_listing_works_during_and_after_shard_move(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test_body(world: World) -> None:
        await world.clerk.put(KEY, b"1")
        late, _ = world.cluster.client()
        await late.put(KEY, b"2")  # it knows this configuration
        config = world.clerk._internals.config
        assert config is not None
        shard = SlotRouting(len(config.shards))(KEY)
        session = world.clerk.session()
        await world.clerk.put(KEY, b"3", session=session)

        async def listed(clerk: AsyncStore) -> list[bytes]:
            seen = clerk.session(str(session))
            return [row.key async for row in clerk.list(KEY, session=seen, timeout=2.0)]

        monkeypatch.setattr("shardkv.group.server.group.GroupServer.should_pull_shards", False)
        await world.admin.move(shard, TWO if config.shards[shard] == ONE else ONE)
        await asyncio.sleep(2.0)
        await world.clerk.get(b"another key")
        assert await listed(world.clerk) == [KEY]

        monkeypatch.undo()
        await asyncio.sleep(5.0)
        await world.clerk.put(KEY, b"4", session=session)
        assert await listed(late) == [KEY]

    run_scenario(test_body, nodes=6, groups=2)
