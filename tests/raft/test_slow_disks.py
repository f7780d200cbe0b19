"""Tests for elections, replication and reads in a group whose disks are slow or stalled."""

import asyncio
from contextlib import suppress

import pytest

from labrpc.sim.loop import run
from raft.core.config import RaftConfig
from raft.core.log import Log
from raft.core.messages import AppendEntries, AppendReply
from raft.errors import RaftError
from raft.host.host import CompactionConfig
from raft.types import NO_REPLICA, EntryId, Index, SnapshotMeta, Term
from tests.support.builders import N1, N2, NOW, ack, core, effects, elect, entries, membership
from tests.support.chaos import ChaosWorld, Knobs


async def three() -> ChaosWorld:
    quiet = Knobs(size=3, faults=(), config=RaftConfig(), compaction=CompactionConfig())
    world = ChaosWorld(1, quiet)
    await world.grow()
    return world


@pytest.mark.long
@pytest.mark.parametrize("seconds", [0.1, 0.25, 0.5])
def test_leader_is_elected_when_votes_outlast_election_timeout(seconds: float) -> None:
    """A vote costs a sync on the candidate and one on the voter. A healthy group must still
    work."""

    async def main() -> float:
        """Return the fraction of a minute during which the group has a leader."""
        world = await three()
        led = world.leading()
        assert led is not None and led.replica is not None
        for node in world.all:
            node.drive.sync_seconds = seconds
        other = next(node for node in world.all if node is not led)
        assert other.replica is not None
        await world.submit(led, b"0/0", 30)
        led.replica.transfer_leadership(other.replica.id)
        with_leader = 0
        for _ in range(600):
            await asyncio.sleep(0.1)
            with_leader += world.leading() is not None
        return with_leader / 600

    assert run(main()) > 0.75


def test_candidate_waits_for_slow_votes_instead_of_new_term() -> None:
    """Each new term costs every voter another sync, so a candidate that restarts its campaign too
    early never receives a vote in time."""

    async def main() -> float:
        """Return how many seconds the two remaining nodes take to elect a leader."""
        world = await three()
        for node in world.all:
            node.drive.sync_seconds = 0.8
        led = world.leading()
        assert led is not None
        await world.submit(led, b"0/0", 30)
        led.power_cut()
        begun = asyncio.get_running_loop().time()
        await world.until(lambda: world.leading() not in (None, led))
        return asyncio.get_running_loop().time() - begun

    assert run(main()) < 10


@pytest.mark.long
def test_no_leadership_transfer_when_all_disks_are_slow() -> None:
    """Syncs complete at different times, so some followers are always ahead of the leader's disk.
    That does not mean that they are faster."""

    async def main() -> float:
        world = await three()
        led = world.leading()
        assert led is not None and led.replica is not None
        for node in world.all:
            node.drive.sync_seconds = 1.6
        writes = []
        for number in range(600):
            writes.append(asyncio.ensure_future(world.submit(led, b"0/%d" % number, 30)))
            await asyncio.sleep(0.1)
            assert led.replica.is_leader and led.replica.core.transfer_target == NO_REPLICA
        await asyncio.gather(*writes, return_exceptions=True)
        return led.replica.core.slow_disk_at

    assert run(main()) < 0


def test_a_learner_on_a_slow_disk_becomes_a_voter() -> None:
    """Every catch-up round exceeds an election timeout, and no sync reaches the end of the log."""

    async def main() -> None:
        world = await three()
        led = world.leading()
        assert led is not None
        for node in world.all:
            node.drive.sync_seconds = 0.6

        async def write() -> None:
            for number in range(10_000):
                writes.append(asyncio.ensure_future(world.submit(led, b"0/%d" % number, 30)))
                await asyncio.sleep(0.2)

        writes: list[asyncio.Future[None]] = []
        writing = asyncio.ensure_future(write())
        joining = asyncio.ensure_future(world.join("n4"))
        async with asyncio.timeout(20):
            await joining
        writing.cancel()
        await asyncio.gather(writing, *writes, return_exceptions=True)

    run(main())


@pytest.mark.long
def test_abandoned_reads_on_stalled_follower_do_not_accumulate() -> None:
    async def main() -> int:
        world = await three()
        led = world.leading()
        follower = next(node for node in world.all if node is not led)
        assert led is not None and follower.replica is not None
        follower.drive.stall()
        for number in range(300):
            await world.submit(led, b"0/%d" % number)
            with suppress(TimeoutError, RaftError):
                async with asyncio.timeout(0.05):
                    await follower.replica.read_barrier()
        return len(follower.replica.reads.ready) + len(follower.replica.reads.staleness._confirmed)

    assert run(main()) < 100


def test_rejection_of_old_term_message_triggers_no_snapshot() -> None:
    """A late heartbeat from an old term causes a reply with match 0, which could suggest a
    snapshot."""
    leads = core(1, "1 1 1 1 1 1", term=1, applied=6)
    leads.compact(Index(5))
    elect(leads)
    assert leads.progress[N2].next == 7, "the follower's log is still unknown"

    leads.step(AppendReply(N2, N1, leads.term), NOW + 10)

    assert effects(leads).send_snapshot == ()
    assert leads.progress[N2].next == 7


def test_entries_read_from_disk_are_sent_one_batch_at_a_time() -> None:
    """Reading and encoding them all at once would block the loop for longer than an election."""
    held = entries("1 " * 40)
    start = SnapshotMeta(EntryId(Index(0), Term(0)), membership(1, 2, 3))
    log = Log(start, lambda lo, hi, bytes_max: held[lo - 1 : min(hi - 1, lo + 1)], 800)
    log.restore(held)
    leads = core(1, log=log)
    elect(leads)

    behind = AppendReply(N2, N1, leads.term, rejected=Index(40), hint=EntryId(Index(1), Term(1)))
    leads.step(behind, NOW + 10)
    effects(leads)
    leads.step(ack(2, leads, 3), NOW + 10)
    pieces = [m for m in leads.ready().early_messages if isinstance(m, AppendEntries)]
    assert [len(piece.entries) for piece in pieces] == [2]

    leads.step(ack(2, leads, 5), NOW + 10)
    assert len(leads.ready().early_messages) == 1, "the next batch follows the acknowledgement"
