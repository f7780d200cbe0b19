"""Tests for races in snapshot installation and bootstrap that random schedules rarely hit."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest

from labrpc.sim.loop import run
from raft.core.messages import (
    AnyMessage,
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    RequestVote,
)
from raft.disk.log_store import ReplicaRecord, ReplicaRefused
from raft.errors import NotLeader, RaftError, ReplicaStopped, Unavailable
from raft.host.envelope import Envelope
from raft.host.host import HOUSEKEEPING_SECONDS, CompactionConfig
from raft.host.replica import Replica
from raft.host.snapshot_stream import CHUNK_ATTEMPTS_MAX
from raft.types import (
    Entry,
    EntryId,
    GroupId,
    HardState,
    Index,
    NodeId,
    ReplicaId,
    SnapshotMeta,
    Term,
)
from tests.support.chaos import ChaosNode
from tests.support.hosts import GID, UUID, Ledger, ledger
from tests.support.raft_hosts import (
    QUICK,
    SHORT_LOGS,
    begin_install,
    fill,
    lagging_follower,
    make_world,
    others,
    start_three_hosts,
    watch_install,
)

STEP_SECONDS = 0.00005  # a quarter of a sync, a twentieth of a flush


# Power cuts in the middle of an installation


@pytest.mark.long
@pytest.mark.parametrize("gentle", [False, True], ids=["power cut", "process ended"])
def test_replica_recovers_from_interrupted_snapshot_install(gentle: bool) -> None:
    """The interruption comes a little later each time, until the installation completes. The
    replica must recover every time."""

    async def main() -> int:
        world, leader = await start_three_hosts(SHORT_LOGS)
        for steps in range(200):
            follower = await lagging_follower(world, leader)
            await begin_install(world, follower)
            installing = follower.replica
            for _ in range(steps):
                await asyncio.sleep(STEP_SECONDS)
            over = installing._installing is None
            follower.power_cut(gentle=gentle)
            follower.power_up()
            await world.until(lambda f=follower: _agrees(f, leader))  # type: ignore[misc]
            world.look_for_silent()
            world.oracle.check()
            if over:
                return steps
        raise AssertionError("the installation never ended")

    assert run(main()) > 20


async def all_is_sent(leader: ChaosNode, follower: ChaosNode) -> None:
    """Return as soon as the leader knows that the follower has received a whole snapshot."""
    progress = leader.replica.core.progress[_id_of(leader, follower)]
    for _ in range(100_000):
        if progress.staged_round:
            return
        await asyncio.sleep(STEP_SECONDS)
    raise AssertionError("it never was")


def _agrees(node: ChaosNode, leader: ChaosNode) -> bool:
    return node.has_replica and ledger(node.replica) == ledger(leader.replica)


def test_install_switches_rows_and_machine_state_atomically() -> None:
    """A reader sees either the old or the new state while a snapshot is being installed."""

    async def main() -> None:
        world, leader = await start_three_hosts(SHORT_LOGS)
        follower = await lagging_follower(world, leader)
        follower.drive.flush_seconds = 0.05
        await begin_install(world, follower)
        machine = follower.rsm.machine
        assert isinstance(machine, Ledger)
        counts: list[int] = []
        while not _agrees(follower, leader):
            assert machine.count == len(ledger(follower.replica))
            counts.append(machine.count)
            await asyncio.sleep(STEP_SECONDS)
        assert len(counts) > 100, "too few reads ran during the installation"

    run(main())


def test_entries_covered_by_snapshot_are_not_reapplied() -> None:
    """A follower saves before it applies, so committed entries queue up while its disk is stalled.
    The leader fills its in-flight window and compacts its log, and then sends a snapshot that
    covers the queued entries."""

    async def main() -> None:
        world, leader = await start_three_hosts(SHORT_LOGS, replace(QUICK, inflight_messages_max=2))
        follower = others(world, leader)[0]
        replica = follower.replica
        await world.until(lambda: replica.applied == leader.replica.applied)
        await world.submit(leader, b"durable")
        for _ in range(1000):
            await asyncio.sleep(STEP_SECONDS)
            if replica.core.log.durable == leader.replica.core.log.last.index:
                break
        follower.drive.stall()
        await world.submit(leader, b"on its way to the disk, and says that the one before counts")
        await world.until(lambda: replica.core.commit > replica.applied)
        begins = watch_install(follower)
        await fill(world, leader)
        assert leader.host is not None
        await leader.host.compact()
        await begins
        assert replica._committed, "the snapshot must cover queued entries"

        follower.drive.heal()

        await world.until(lambda: _agrees(follower, leader))
        world.look_for_silent()
        world.oracle.check()

    run(main())


class Behind:
    """Simulates backpressure from a node's data disk, until `catch_up` is called."""

    def __init__(self, node: ChaosNode) -> None:
        assert node.host is not None
        self._disk: Any = node.host._data_disk
        self._relief = self._disk.backpressure = asyncio.get_running_loop().create_future()

    def catch_up(self) -> None:
        self._disk.backpressure = None
        self._relief.set_result(None)


def test_leader_under_disk_backpressure_pauses_apply_and_leads() -> None:
    async def main() -> None:
        world, leader = await start_three_hosts()
        await world.submit(leader, b"before")
        term, applied = leader.replica.core.term, leader.replica.applied
        disk = Behind(leader)
        waiting = asyncio.ensure_future(world.submit(leader, b"meanwhile"))
        await asyncio.sleep(5 * QUICK.election_seconds_max)
        assert not waiting.done()
        assert leader.replica.core.commit > leader.replica.applied == applied
        one, other = others(world, leader)
        assert _agrees(one, other) and one.replica.applied > applied
        assert (leader.replica.is_leader, leader.replica.core.term) == (True, term)

        disk.catch_up()
        await waiting
        await world.until(lambda: all(_agrees(node, leader) for node in world.all))
        world.oracle.check()

    run(main())


def test_leader_under_prolonged_disk_backpressure_transfers() -> None:
    async def main() -> None:
        world, leader = await start_three_hosts()
        disk = Behind(leader)
        waiting = asyncio.ensure_future(world.submit(leader, b"nobody is answered"))
        await world.until(lambda: not leader.replica.is_leader)
        await world.until(lambda: world.leading() not in (None, leader))
        disk.catch_up()
        await asyncio.gather(waiting, return_exceptions=True)
        world.oracle.check()

    run(main())


def test_replica_lag_is_independent_of_heartbeat_interval() -> None:
    """An idle follower refreshes its read index with heartbeats, which are rare here. Neither it
    nor a leader that has just stepped down may report any lag."""

    async def main() -> None:
        slow = replace(
            QUICK, heartbeat_seconds=2.0, election_seconds_min=10.0, election_seconds_max=20.0
        )
        world, leader = await start_three_hosts(config=slow)
        await asyncio.sleep(60)
        most = 0.0
        for _ in range(300):
            await asyncio.sleep(0.3)
            most = max(most, *(node.replica.lag_seconds for node in world.all))
        assert most == 0.0
        assert leader.host is not None
        leader.host.transfer_leaderships()
        await world.until(lambda: not leader.replica.is_leader)
        assert leader.replica.lag_seconds == 0.0

    run(main())


def test_snapshot_stream_respects_disk_backpressure() -> None:
    async def main() -> None:
        world, leader = await start_three_hosts(SHORT_LOGS)
        follower = await lagging_follower(world, leader)
        follower.power_up()
        await world.until(lambda: follower.up and follower.has_replica)
        disk = Behind(follower)
        await world.until(lambda: follower.replica.transfers.receiver._next_chunk > 0)
        await asyncio.sleep(2 * QUICK.snapshot_reply_seconds)
        assert follower.replica.transfers.receiver._next_chunk == 1

        disk.catch_up()
        await world.until(lambda: _agrees(follower, leader))
        world.oracle.check()

    run(main())


def test_hard_state_is_saved_in_order_during_snapshot_install() -> None:
    """The snapshot carries a new term, and an even higher term arrives during its installation."""

    async def main() -> None:
        world, leader = await start_three_hosts(SHORT_LOGS)
        follower = await lagging_follower(world, leader)
        follower.power_up()
        await world.until(lambda: follower.up)
        replica, third = follower.replica, others(world, leader)[1].replica
        begins, step, term = watch_install(follower), replica.core.step, replica.core.term

        def later(message: AnyMessage, now: float) -> None:
            staged = isinstance(message, InstallSnapshot)
            step(message._replace(term=Term(term + 1)) if staged else message, now)

        replica.core.step = later  # type: ignore[method-assign]
        assert (await begins).hard_state == HardState(Term(term + 1))
        last = leader.replica.core.log.last
        campaign = RequestVote(third.id, replica.id, Term(term + 2), last, transfer=True)
        replica.receive(campaign, "n9")

        await world.until(lambda: not replica.installing or replica.stop_reason is not None)
        world.look_for_silent()
        assert (replica.core.term, replica.core.vote) == (term + 2, third.id)
        await world.until(lambda: _agrees(follower, leader))

    run(main())


# Outgoing snapshots


def test_snapshot_stream_is_cancelled_on_step_down() -> None:
    async def main() -> None:
        world, leader = await start_three_hosts(SHORT_LOGS)
        follower = await lagging_follower(world, leader)
        follower.power_up()
        await world.until(lambda: follower.up)
        world.network.cut(follower.address, leader.address)  # no chunk is acknowledged
        leader.replica.transfers.send(_id_of(leader, follower))
        await asyncio.sleep(0.01)
        assert leader.replica.transfers.floor is not None and leader.replica._tasks

        world.network.isolate(leader.address, [node.address for node in world.all])
        await world.until(lambda: not leader.replica.is_leader)
        await asyncio.sleep(0.01)

        assert leader.replica.transfers.floor is None
        assert not leader.replica.transfers.streams and not leader.replica._tasks

    run(main())


def test_snapshot_stream_blocks_compaction_past_its_index() -> None:
    async def main() -> None:
        world, leader = await start_three_hosts(SHORT_LOGS)
        follower = await lagging_follower(world, leader)
        world.network.cut(follower.address, leader.address)
        follower.power_up()
        leader.replica.transfers.send(follower_id := _id_of(leader, follower))
        await asyncio.sleep(0)
        floor = leader.replica.transfers.floor
        assert floor is not None and follower_id in leader.replica.transfers.streams
        await fill(world, leader)
        assert leader.host is not None

        await leader.host.compact()

        assert leader.replica.core.log.start.last.index <= floor
        assert leader.replica.applied > floor + 20

    run(main())


def test_follower_needs_only_one_snapshot_under_writes() -> None:
    """The leader keeps the entries after the snapshot exactly until the follower has them."""

    async def main() -> None:
        world, leader = await start_three_hosts(SHORT_LOGS)
        follower = await lagging_follower(world, leader)
        sent = leader.replica.transfers.stream_number
        assert leader.host is not None
        writing = asyncio.create_task(fill(world, leader, 60))
        follower.power_up()
        await all_is_sent(leader, follower)
        world.network.cut(leader.address, follower.address)
        await writing

        await leader.host.compact()
        world.network.heal()
        await world.until(lambda: _agrees(follower, leader))

        assert leader.replica.transfers.stream_number == sent + 1
        await world.until(lambda: leader.replica.transfers.floor is None)

    run(main())


def test_follower_crash_after_snapshot_unblocks_compaction() -> None:
    async def main() -> None:
        world, leader = await start_three_hosts(SHORT_LOGS)
        follower = await lagging_follower(world, leader)
        follower.power_up()
        await all_is_sent(leader, follower)
        follower.power_cut()
        await fill(world, leader)
        floor = leader.replica.transfers.floor
        assert floor is not None

        await asyncio.sleep(2 * CHUNK_ATTEMPTS_MAX * QUICK.snapshot_reply_seconds)
        await fill(world, leader)
        await asyncio.sleep(2 * HOUSEKEEPING_SECONDS)

        assert leader.replica.transfers.floor is None
        assert leader.replica.core.log.start.last.index > floor

    run(main())


def test_slow_snapshot_stream_does_not_grow_log_without_bound() -> None:
    """The follower accepts few or no chunks while the group keeps writing. Past a limit, the leader
    compacts its log anyway, and sends a newer snapshot once the follower can accept it."""

    async def main() -> None:
        world, leader = await start_three_hosts(
            CompactionConfig(log_entries_max=5, keep_entries=0, snapshot_log_bytes_max=2_000),
            replace(QUICK, snapshot_reply_seconds=60.0),
        )
        follower = await lagging_follower(world, leader)
        world.network.cut(leader.address, follower.address)
        follower.power_up()
        leader.replica.transfers.send(_id_of(leader, follower))
        await asyncio.sleep(0)
        began = leader.replica.transfers.floor
        assert began is not None and leader.host is not None
        await fill(world, leader)
        await asyncio.sleep(2 * HOUSEKEEPING_SECONDS)
        assert leader.replica.core.log.start.last.index <= began, (
            "the log must be kept up to the limit"
        )

        await fill(world, leader, 200)
        await asyncio.sleep(3 * HOUSEKEEPING_SECONDS)

        assert leader.replica.core.log.start.last.index > began
        assert leader.host.log_bytes(GID) < 2_000
        world.network.heal()
        await world.until(lambda: _agrees(follower, leader))
        world.look_for_silent()

    run(main())


def test_no_flush_while_stream_blocks_compaction() -> None:
    """Each flush creates tables that must be compacted, so flush only if the log can be
    shortened."""

    async def main() -> None:
        world, leader = await start_three_hosts(SHORT_LOGS)
        follower = await lagging_follower(world, leader)
        world.network.cut(leader.address, follower.address)
        follower.power_up()
        leader.replica.transfers.send(_id_of(leader, follower))
        await asyncio.sleep(0)
        flushes = 0
        assert leader.host is not None
        compact = leader.host.compact

        async def counted() -> None:
            nonlocal flushes
            flushes += 1
            await compact()

        leader.host.compact = counted  # type: ignore[method-assign]
        await fill(world, leader)
        await asyncio.sleep(0.9 * CHUNK_ATTEMPTS_MAX * QUICK.snapshot_reply_seconds)

        assert leader.replica.transfers.floor is not None
        assert flushes <= 1

    run(main())


def test_housekeeping_survives_step_down_during_snapshot_stream() -> None:
    """After stepping down, a replica knows only where the stream began, and not the follower's
    progress. The log may already be compacted past that index."""

    async def main() -> None:
        slow = replace(QUICK, append_bytes_max=100, inflight_messages_max=1)
        world, leader = await start_three_hosts(SHORT_LOGS, slow)
        follower = await lagging_follower(world, leader)
        host, replica = leader.host, leader.replica
        assert host is not None
        writing = asyncio.create_task(fill(world, leader, 250))
        follower.power_up()
        await all_is_sent(leader, follower)
        id = _id_of(leader, follower)
        stream = replica.transfers.streams[id]
        while replica.core.progress[id].match < stream.floor + 60:
            assert replica.transfers.streams.get(id) is stream, "the stream must still be tracked"
            await asyncio.sleep(0.0005)
        world.network.cut(leader.address, follower.address)
        writing.cancel()
        await asyncio.gather(writing, return_exceptions=True)
        await asyncio.sleep(HOUSEKEEPING_SECONDS)
        assert replica.core.log.start.last.index > stream.floor, "the log must have been compacted"

        third = next(node for node in others(world, leader) if node is not follower)
        bound = host._limit_snapshot_backlog

        def deposed_before(one: Replica) -> None:
            if one.is_leader:  # the replica cancels its streams one iteration later
                newer_term_reply = AppendReply(third.replica.id, one.id, Term(one.core.term + 1))
                one.receive(newer_term_reply, third.address)
            bound(one)

        host._limit_snapshot_backlog = deposed_before  # type: ignore[method-assign]
        await asyncio.sleep(3 * HOUSEKEEPING_SECONDS)  # a housekeeping error fails the run

    run(main())


def _id_of(leader: ChaosNode, node: ChaosNode) -> ReplicaId:
    voters = leader.replica.core.membership.voters
    return next(member.id for member in voters if member.node == node.name)


# Stopping


def test_stopped_node_sends_no_messages_for_pending_saves() -> None:
    """Saves that are in flight at shutdown may complete, but must not be acknowledged."""

    async def main() -> None:
        world, leader = await start_three_hosts()
        follower = others(world, leader)[0]
        follower.drive.sync_seconds = 0.05
        doomed = leader.rsm.submit(b"x")
        await asyncio.sleep(0.005)
        assert follower.replica._last_save is not None
        assert not follower.replica._last_save.done()
        sent = follower.drive.syncs, world.network.counts.frames

        assert follower.host is not None
        follower.host.stop("closing")
        frames = _frames_of(follower)
        await asyncio.sleep(0.5)

        assert follower.drive.syncs > sent[0], "the save must have completed"
        assert frames() == 0
        await doomed

    run(main())


def _frames_of(node: ChaosNode) -> Callable[[], int]:
    """Count the messages that the node posts from now on."""
    assert node.host is not None
    posted: list[object] = []
    node.host._sender.post = lambda *envelope: posted.append(envelope)  # type: ignore[method-assign]
    return lambda: len(posted)


def test_store_closes_after_cancelled_bootstrap() -> None:
    """A save that is in flight when bootstrap is cancelled completes, and close waits for it."""

    async def main() -> None:
        world = make_world(1)
        node = world.nodes["n1"] = world.make_node("n1")
        await node.start(create=True)
        node.made = True
        assert node.host is not None
        birth = asyncio.ensure_future(node.host.bootstrap_group(GID, UUID, incarnation=1))
        await asyncio.sleep(0.0001)
        birth.cancel()
        await asyncio.gather(birth, return_exceptions=True)

        node.host.stop("closing")
        await node.host._log_store.close()
        node.power_cut()
        node.power_up()
        await world.until(lambda: node.up)

        assert node.has_replica

    run(main())


def test_reads_and_commands_fail_when_node_stops() -> None:
    async def main() -> None:
        world, leader = await start_three_hosts()
        world.network.isolate(leader.address, [node.address for node in world.all])
        read = asyncio.ensure_future(leader.rsm.read())
        command = leader.rsm.submit(b"x")
        await asyncio.sleep(0.01)

        assert leader.host is not None
        leader.host.stop("closing")

        with pytest.raises(ReplicaStopped):
            await read
        with pytest.raises(RaftError):
            await command
        with pytest.raises(ReplicaStopped):
            await leader.rsm.submit(b"y")
        with pytest.raises(ReplicaStopped):
            await leader.rsm.read()

    run(main())


# Between the completion of a save and the step in which the replica learns of it


def test_heartbeat_reply_never_reports_less_than_acknowledged() -> None:
    """If a follower reports less than it acknowledged, its leader assumes data loss and stops
    counting it. Messages are also handled just after a save completes, and must not be acknowledged
    too early then."""

    async def main() -> None:
        world, leader = await start_three_hosts()
        follower = others(world, leader)[0].replica
        lead, save, post = leader.replica.core, follower._log_store.save, follower._sender.post
        acknowledged = asked = 0

        def saves(
            gid: GroupId, state: HardState | None, entries: Sequence[Entry]
        ) -> "asyncio.Future[None]":
            saved = save(gid, state, entries)
            saved.add_done_callback(ask)  # runs before the replica's own callback
            return saved

        def ask(_: "asyncio.Future[None]") -> None:
            nonlocal asked
            asked += 1
            (source, target), last = (leader.replica.id, follower.id), follower.core.log.last
            follower.receive(
                AppendEntries(source, target, lead.term, last, (), lead.commit), leader.address
            )
            follower.run_turn()
            follower.receive(Heartbeat(source, target, lead.term, Index(0), 0), leader.address)
            follower.run_turn()

        def posts(address: str, envelope: Envelope) -> None:
            nonlocal acknowledged
            match envelope.content:
                case AppendReply(match=match_):
                    acknowledged = max(acknowledged, match_)
                case HeartbeatReply(last=last):
                    assert last >= acknowledged
            post(address, envelope)

        follower._log_store.save = saves  # type: ignore[assignment]
        follower._sender.post = posts  # type: ignore[method-assign]
        await fill(world, leader, 10)
        await world.until(lambda: follower.applied == leader.replica.applied)

        assert asked >= 10 and acknowledged == follower.core.log.last.index

    run(main())


# Reads in an otherwise idle group


def test_follower_read_does_not_wait_for_unrelated_save() -> None:
    """A follower saves before it applies, unless a read is waiting for the apply."""

    async def main() -> None:
        world, leader = await start_three_hosts()
        follower, third = others(world, leader)
        replica = follower.replica
        await world.until(lambda: replica.applied == leader.replica.applied)
        await world.submit(leader, b"committed")
        for _ in range(1000):
            await asyncio.sleep(STEP_SECONDS)
            if replica.core.log.durable == leader.replica.core.log.last.index:
                break
        for node in (follower, third):
            node.drive.stall()
        leader.rsm.submit(b"not to be committed while they stand still")
        await world.until(lambda: replica.core.commit > replica.applied)

        async with asyncio.timeout(0.05):
            await follower.rsm.read()

        assert ledger(replica)[-1] == b"committed" and replica._is_saving
        for node in (follower, third):
            node.drive.heal()

    run(main())


def test_read_on_partitioned_learner_fails() -> None:
    """A learner has no election timer, so nothing else would ever wake it."""

    async def main() -> None:
        world, leader = await start_three_hosts()
        learner = await world.add_node("n4")
        assert isinstance(learner, ChaosNode) and learner.host is not None
        leader.replica.core.change_members(add=[(NodeId("n4"), learner.address)], promote=False)
        leader.replica._wake(leader.replica)
        added = leader.replica.core.membership.learners[-1]
        await learner.host.create_replica(ReplicaRecord(GID, UUID, added.id, 99))
        await learner.start_replica(GID)
        await world.until(lambda: learner.replica.applied == leader.replica.applied)
        await learner.rsm.read()

        world.network.isolate(learner.address, [node.address for node in world.all])
        async with asyncio.timeout(2):
            with pytest.raises((Unavailable, NotLeader)):
                await learner.rsm.read()

    run(main())


def test_a_blank_replica_refuses_reads_and_never_campaigns() -> None:
    """A new replica that its leader has not yet reached knows no members, not even itself."""

    async def main() -> None:
        world = make_world(1)
        node = world.make_node("n1")
        world.nodes["n1"] = node
        await node.start(create=True)
        assert node.host is not None
        await node.host.create_replica(ReplicaRecord(GID, UUID, ReplicaId(5), 99))
        await node.start_replica(GID)

        with pytest.raises(NotLeader):
            await node.rsm.read()
        await asyncio.sleep(5)

        assert node.replica.core.term == 0
        assert node.replica.stop_reason is None

    run(main())


# Creating, dropping and re-creating replicas


@pytest.mark.parametrize("crash", ["none", "before it starts", "after it caught up"])
def test_recreated_replica_sees_no_data_of_its_predecessor(crash: str) -> None:
    async def main() -> None:
        world, leader = await start_three_hosts()
        await fill(world, leader)
        old = others(world, leader)[0]
        await world.until(lambda: _agrees(old, leader))
        assert old.host is not None
        await old.host._data_disk.flush()  # so that the old rows are there after any crash
        leader.replica.change_members(remove=[old.replica.id])
        await world.until(world._is_settled)

        await old.host.drop_replica(GID)
        with pytest.raises(ReplicaRefused):
            await old.host.create_replica(ReplicaRecord(GID, UUID, ReplicaId(1), 98))
        await old.host.create_replica(ReplicaRecord(GID, UUID, ReplicaId(9), 99))
        if crash == "before it starts":
            old.power_cut()
            old.power_up()
            await world.until(lambda: old.up)
        else:
            await old.start_replica(GID)

        assert ledger(old.replica) == [] and old.replica.applied == 0
        assert old.replica.store.reader.get((1).to_bytes(8, "big")) is None
        if crash == "after it caught up":
            old.power_cut()
            old.power_up()
            await world.until(lambda: old.up)
            assert ledger(old.replica) == [] and old.replica.applied == 0

    run(main())


def test_rows_of_a_dropped_replica_stay_until_the_drop_is_durable() -> None:
    """A crash could undo the drop, so its rows stay even while other rows are being swept."""

    async def main() -> None:
        world, leader = await start_three_hosts()
        await fill(world, leader)
        old = others(world, leader)[0]
        await world.until(lambda: _agrees(old, leader))
        host = old.host
        assert host is not None

        def rows() -> int:
            return sum(1 for _ in host._data_disk.range(b"", b"\xff" * 9))

        leader.replica.change_members(remove=[old.replica.id])
        await world.until(world._is_settled)
        before = rows()
        old.drive.stall()
        dropping = asyncio.ensure_future(host.drop_replica(GID))
        host._may_have_orphans = True
        await asyncio.sleep(5 * HOUSEKEEPING_SECONDS)
        assert not dropping.done() and rows() == before > 0

        old.drive.heal()
        await dropping
        await asyncio.sleep(5 * HOUSEKEEPING_SECONDS)
        assert rows() == 0

    run(main())


@pytest.mark.parametrize("turns", range(0, 40, 4))
def test_bootstrap_is_atomic_across_power_loss(turns: int) -> None:
    async def main() -> None:
        world = make_world(1)
        node = world.nodes["n1"] = world.make_node("n1")
        await node.start(create=True)
        node.made = True
        assert node.host is not None
        birth = asyncio.ensure_future(node.host.bootstrap_group(GID, UUID, incarnation=1))
        for _ in range(turns):
            await asyncio.sleep(0.00002)
        was_done = birth.done()
        node.power_cut()
        birth.cancel()
        node.power_up()
        await world.until(lambda: node.up)

        assert node.host is not None
        assert node.has_replica or not was_done, "an acknowledged bootstrap was lost"
        if not node.has_replica:
            await node.host.bootstrap_group(GID, UUID, incarnation=2)
            await node.start_replica(GID)
        await world.until(lambda: node.replica.is_leader)
        await world.submit(node, b"x")
        world.oracle.check()

    run(main())


def test_snapshot_records_membership_at_applied_index() -> None:
    """The log before a snapshot may be compacted, so the snapshot must record the voters."""

    async def main() -> None:
        world, _ = await start_three_hosts()
        await asyncio.sleep(0.5)
        for node in world.all:
            core, store = node.replica.core, node.replica.store
            assert len(core.membership.voters) == 3 and core.log.membership_index <= core.applied
            capture = store.capture()
            assert capture.meta.membership == core.membership
            capture.close()

    run(main())


def test_read_contexts_are_unique_across_restarts() -> None:
    """A reply to a request from before the restart may arrive late."""

    async def main() -> None:
        world, leader = await start_three_hosts()
        follower = others(world, leader)[0]
        names = []
        for _ in range(3):
            names.append(follower.replica.reads.new_context())
            follower.power_cut()
            await follower.start()
        assert len(set(names)) == 3

    run(main())


def test_install_snapshot_message_from_network_is_dropped() -> None:
    """Only the local driver may send this message, once it has staged the whole snapshot."""

    async def main() -> None:
        world, leader = await start_three_hosts()
        follower = others(world, leader)[0].replica
        before = follower.core.log.last
        far = SnapshotMeta(EntryId(Index(before.index + 9), before.term), follower.core.membership)
        install = InstallSnapshot(leader.replica.id, follower.id, follower.core.term, far)

        follower.receive(install, leader.name)
        await asyncio.sleep(0.1)

        assert follower.stop_reason is None and not follower.installing
        assert follower.core.log.last == before

    run(main())


def test_reload_failure_stops_only_the_replica() -> None:
    async def main() -> None:
        world, leader = await start_three_hosts(SHORT_LOGS)
        follower = await lagging_follower(world, leader)
        follower.power_up()
        await world.until(lambda: follower.up)

        def reload(_: object) -> None:
            raise ZeroDivisionError("a bug")

        follower.rsm.machine.reload = reload  # type: ignore[assignment, method-assign]
        await world.until(lambda: follower.replica.stop_reason is not None)
        await fill(world, leader, 3)

        assert follower.replica.stop_reason == "ZeroDivisionError: a bug"
        assert follower.host is not None and not follower.replica._tasks
        follower.power_cut()
        follower.power_up()
        await world.until(lambda: _agrees(follower, leader))

    run(main())
