"""Tests based on read bugs in other Raft implementations.

Each test's docstring cites the bug and describes it. `test_field_bugs_can_fail.py` verifies that
each test fails without the corresponding safeguard.
"""

import asyncio
from functools import partial

import pytest

from labrpc.sim.loop import run
from raft.core.messages import AppendEntries, AppendReply, Heartbeat, ReadReply, ReadRequest
from raft.core.ready import ReadState, Ready
from raft.errors import RaftError
from raft.types import Index, Role, Term
from tests.support.builders import (
    N1,
    N2,
    N3,
    NOW,
    ack,
    beat_reply,
    core,
    effects,
    elect,
    entries,
    id_of,
    leader,
)
from tests.support.chaos import ChaosNode, ChaosWorld, Knobs
from tests.support.hosts import Ledger
from tests.support.raft_scripts import LONG_LOGS, PLAIN, QUICK, current_leader, others


def world_of(seed: int, size: int = 3, *, plain: bool = False) -> ChaosWorld:
    config = PLAIN if plain else QUICK
    return ChaosWorld(seed, Knobs(size=size, faults=(), config=config, compaction=LONG_LOGS))


@pytest.mark.long
def test_etcd_7331_new_leader_serves_no_read_at_stale_commit_index() -> None:
    """etcd#7331 (2017): ReadIndex used a new leader's commit index, which may lag behind its
    predecessor's acknowledged writes until it commits an entry in its own term. Here the old leader
    crashes just as it acknowledges a write, so no other replica knows that the write is committed.
    Reads start as soon as the new leader is elected (R14)."""

    async def main() -> None:
        for seed in range(12):
            world = world_of(seed)
            await world.grow()
            old = await current_leader(world)
            await world.submit(old, b"first")
            await world.until(partial(equal, world))
            await world.submit(old, b"acknowledged")
            old.power_cut()
            for node in others(world, old):
                node.drive.sync_seconds = 0.02  # the no-op entry takes longer than a heartbeat
            await world.until(partial(is_led, world))
            new = await current_leader(world)
            await world.read(new)
            world.oracle.check()

    run(main())


def test_tikv_6340_follower_read_waits_for_leaders_first_commit() -> None:
    """TiKV#6340 (2020): with follower reads, a replica requested a read index before its new leader
    had applied an entry of its own term, and received a stale index. The request must wait, like a
    read on the leader."""
    lead = core(1, "1 1")
    elect(lead)
    lead.step(ReadRequest(N2, N1, lead.term, b"r"), NOW + 10)
    lead.tick(lead.deadline)
    for beat in beats(effects(lead)):
        lead.step(beat_reply(int(beat.target), lead, beat.token, 2), NOW + 10)
    early = [m for m in effects(lead).messages if isinstance(m, ReadReply)]
    assert early == [], "the leader's commit index may still be stale"

    lead.step(ack(2, lead, 3), NOW + 10)
    beat = beats(effects(lead))[0]
    lead.step(beat_reply(2, lead, beat.token, 3), NOW + 10)

    answers = [m for m in effects(lead).messages if isinstance(m, ReadReply)]
    assert answers == [ReadReply(N1, N2, lead.term, b"r", Index(3))]


def test_etcd_12680_read_before_first_commit_is_queued() -> None:
    """etcd#12680 (2021): a leader that had not yet committed in its term dropped read index
    requests, so callers waited seconds for a timeout. Here the read is queued and answered as soon
    as the first entry is committed, without a retry."""

    async def main() -> None:
        world = world_of(3)
        await world.grow()
        old = await current_leader(world)
        await world.submit(old, b"acknowledged")
        old.power_cut()
        for node in others(world, old):
            node.drive.sync_seconds = 0.02
        await world.until(partial(is_led, world))
        new = await current_leader(world)
        core = new.replica.core
        assert core.log.term(core.commit) < core.term, (
            "no entry of the current term is committed yet"
        )

        async with asyncio.timeout(0.25):
            await new.rsm.read()

        assert core.log.term(core.commit) == core.term
        world.oracle.check()

    run(main())


def test_etcd_20418_acks_from_before_pause_confirm_no_later_read() -> None:
    """etcd#20418 (2025): a leader's process was paused while the others elected a new leader and
    acknowledged writes. When it resumed, replies to heartbeats from before the pause were still in
    its sockets. They confirmed new reads, which returned the old value. A lease measured in ticks
    had not expired either, because ticks also stop during a pause."""
    lead = leader(1, "1")
    lead.read_index(b"before the pause")
    beat = beats(effects(lead))[0]

    wakes = NOW + 40
    lead.read_index(b"after the pause")
    lead.step(beat_reply(2, lead, beat.token, 2), wakes)
    served = effects(lead, wakes).reads
    assert ReadState(b"after the pause", Index(2)) not in served

    lead.step(AppendReply(N3, N1, Term(lead.term + 1)), wakes)
    assert effects(lead, wakes).reads == (ReadState(b"after the pause", Index(0)),)

    lead = leader(1, "1")
    lead.read_index(b"before the pause")
    effects(lead)
    lead.tick(wakes)
    assert lead.role is not Role.LEADER, "by the clock, the leader has long been without a quorum"
    assert effects(lead, wakes).reads == (ReadState(b"before the pause", Index(0)),)


def test_etcd_20418_late_read_reply_does_not_match_newer_request() -> None:
    """The follower's side of etcd#20418: the paused leader's reply to an old request arrived after
    a newer request had been sent, and was mistaken for its reply."""
    follower = core(2, "1 1")
    follower.step(Heartbeat(N1, N2, Term(1)), NOW)
    follower.read_index(b"boot 1, 1")
    effects(follower)
    follower.step(Heartbeat(N1, N2, Term(2)), NOW + 1)
    follower.step(AppendEntries(N1, N2, Term(2), id_of(2, 1), entries("2", after=2)), NOW + 1)
    follower.read_index(b"boot 1, 2")
    refused = effects(follower, NOW + 1).reads
    assert refused == (ReadState(b"boot 1, 1", Index(0)),), (
        "the read must fail when its leader is gone"
    )

    follower.step(ReadReply(N1, N2, Term(2), b"boot 1, 1", Index(1)), NOW + 1)
    follower.step(ReadReply(N1, N2, Term(1), b"boot 1, 2", Index(1)), NOW + 1)

    assert effects(follower, NOW + 1).reads == ()


def test_redisraft_18_restarted_minority_serves_no_reads() -> None:
    """RedisRaft#18 (2020): all nodes were killed and restarted, and then a majority was killed. A
    minority node that had applied nothing yet answered a read with an empty list."""

    async def main() -> None:
        world = world_of(4, size=5)
        await world.grow()
        lead = await current_leader(world)
        for number in range(10):
            await world.submit(lead, b"element %d" % number)
        for node in world.all:
            node.power_cut()
        for node in world.all:
            node.power_up()
        await world.until(lambda: all(node.has_replica for node in world.all))
        for node in world.all[2:]:
            node.power_cut()

        for _ in range(20):
            for node in world.all[:2]:
                await must_not_be_stale(world, node)
            await asyncio.sleep(0.05)

        for node in world.all[2:]:
            node.power_up()
        await world.until(partial(is_led, world))
        await world.read(await current_leader(world))
        world.oracle.check()

    run(main())


def test_redisraft_19_deposed_leader_serves_no_stale_reads() -> None:
    """RedisRaft#19 (2020): with process pauses, reads missed writes that had been acknowledged 0.7
    seconds earlier. Here an old leader without CheckQuorum continuously receives reads, while a new
    leader acknowledges writes."""

    async def main() -> None:
        world = world_of(5, plain=True)
        await world.grow()
        old = await current_leader(world)
        await world.submit(old, b"known to all")
        world.network.isolate(old.address, [node.address for node in world.all])
        assert old.replica.is_leader
        await world.until(lambda: world.leading() is not old)
        new = await current_leader(world)

        for number in range(20):
            await world.submit(new, b"newer %d" % number)
            await must_not_be_stale(world, old)

        assert old.replica.core.role is Role.LEADER, (
            "the old leader must still believe that it leads"
        )
        world.oracle.check()

    run(main())


async def must_not_be_stale(world: ChaosWorld, node: ChaosNode) -> None:
    """Check that a read is fresh or fails. A replica that cannot confirm it may block, so wait only
    briefly."""
    acknowledged = max(world.oracle.acknowledged.values(), default=0)
    rsm = node.rsm
    try:
        async with asyncio.timeout(0.05):
            await rsm.read()
    except RaftError, TimeoutError:
        return
    assert isinstance(rsm.machine, Ledger)
    world.oracle.is_fresh(node.name, rsm.machine.count, acknowledged)


def is_led(world: ChaosWorld) -> bool:
    return world.leading() is not None


def beats(done: Ready) -> list[Heartbeat]:
    return [m for m in (*done.early_messages, *done.messages) if isinstance(m, Heartbeat)]


def equal(world: ChaosWorld) -> bool:
    return len({node.replica.applied for node in world.all if node.has_replica}) == 1
