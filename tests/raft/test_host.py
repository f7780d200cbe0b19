"""Tests for the Raft host on a simulated disk and network: bootstrap, crashes, snapshots, reads."""

import asyncio
from dataclasses import replace
from zlib import crc32

import msgpack
import pytest

import raft.host.replica
from labrpc.sim.loop import run
from raft.core.config import RaftConfig
from raft.core.messages import HeartbeatReply
from raft.disk.leveldb_options import LARGE_BYTES
from raft.disk.log_store import ReplicaRecord
from raft.errors import NotLeader, OutcomeUnknown, RaftError
from raft.host.envelope import Envelope
from raft.host.frames import CHECKSUM_BYTES, FORMAT, FrameCodec
from raft.host.group_commit import HOLD_SECONDS
from raft.host.host import (
    DROP_REASONS_MAX,
    LARGE_LOG_FACTOR,
    SENDER_MISMATCH,
    CompactionConfig,
    Host,
)
from raft.host.replica import APPLY_LAG_MAX, Replica
from raft.types import Member, NodeId, ReplicaId, Role
from tests.support.hosts import CLUSTER, GID, UUID, Node, World, ledger


async def three(seed: int, compaction: CompactionConfig | None = None) -> World:
    world = World(seed, compaction=compaction)
    await world.found("n1")
    await world.join("n2")
    await world.join("n3")
    return world


async def submit(world: World, command: bytes) -> None:
    """Retry until the command commits. The ledger would show a duplicate, so an unknown outcome
    fails the test."""
    while True:
        leader = await world.leader()
        try:
            await leader.rsm.submit(command)
        except NotLeader:
            await asyncio.sleep(0.05)
        else:
            return


def test_group_bootstraps_with_one_voter_and_grows() -> None:
    async def main() -> None:
        world = await three(1)

        await submit(world, b"a")
        await world.until(lambda: all(ledger(n.replica) == [b"a"] for n in world.nodes.values()))

        membership = (await world.leader()).replica.core.membership
        assert [member.node for member in membership.voters] == ["n1", "n2", "n3"]
        assert membership.next_id == 4

    run(main())


def test_replicas_apply_same_commands_in_same_order() -> None:
    async def main() -> None:
        world = await three(2)
        commands = [b"%d" % i for i in range(200)]
        leader = await world.leader()

        results = await asyncio.gather(*(leader.rsm.submit(c) for c in commands))

        assert results == list(range(1, 201))
        await world.until(lambda: all(ledger(n.replica) == commands for n in world.nodes.values()))

    run(main())


def test_step_down_answers_bounded_backlog_and_rest_is_unknown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A large apply backlog can be the reason for losing leadership, so only part of it is applied
    at step-down. The other commands get an unknown outcome, but are still applied later."""
    monkeypatch.setattr(raft.host.replica, "APPLY_ENTRIES_MAX", 2)
    monkeypatch.setattr(raft.host.replica, "FINAL_BATCHES_MAX", 3)

    async def main() -> None:
        world = await three(9)
        leader = await world.leader()
        commands = [b"%d" % i for i in range(20)]
        with monkeypatch.context() as held_up:
            held_up.setattr(Replica, "should_apply", False)
            before = leader.replica.applied
            waiting = []
            for command in commands:  # one entry each
                waiting.append(leader.rsm.submit(command))
                await asyncio.sleep(HOLD_SECONDS)
            await world.until(lambda: len(leader.replica._committed) == len(commands))
            others = [node.address for node in world.nodes.values() if node is not leader]
            world.network.isolate(leader.address, others)
            await world.until(lambda: not leader.replica.is_leader)
            assert leader.replica.applied == before + 6
        outcomes = await asyncio.gather(*waiting, return_exceptions=True)
        assert outcomes[:6] == list(range(1, 7))
        assert all(isinstance(outcome, OutcomeUnknown) for outcome in outcomes[6:])

        world.network.heal()
        await world.until(lambda: all(ledger(n.replica) == commands for n in world.nodes.values()))

    run(main())


@pytest.mark.parametrize("seed", range(5))
def test_acknowledged_writes_survive_power_loss_on_all_nodes(seed: int) -> None:
    async def main() -> None:
        world = await three(seed)
        for i in range(20):
            await submit(world, b"%d" % i)

        for node in world.nodes.values():
            node.crash()
        for node in world.nodes.values():
            await node.start()

        leader = await world.leader()
        await leader.rsm.read()
        assert ledger(leader.replica) == [b"%d" % i for i in range(20)]

    run(main())


@pytest.mark.parametrize("seed", range(5))
def test_a_crashed_leader_is_replaced_and_catches_up_when_it_returns(seed: int) -> None:
    async def main() -> None:
        world = await three(seed)
        await submit(world, b"before")
        old = await world.leader()

        old.crash()
        await submit(world, b"without")
        await old.start()
        await submit(world, b"after")

        expected = [b"before", b"without", b"after"]
        await world.until(lambda: ledger(old.replica) == expected)

    run(main())


@pytest.mark.parametrize("seed", range(3))
def test_a_follower_far_behind_gets_a_snapshot_and_keeps_it_through_a_crash(seed: int) -> None:
    async def main() -> None:
        compaction = CompactionConfig(log_entries_max=20, keep_entries=5)
        world = await three(seed, compaction)
        leader = await world.leader()
        behind = next(n for n in world.nodes.values() if n is not leader)

        behind.crash()
        for i in range(100):
            await submit(world, b"%d" % i)
        await asyncio.sleep(2)
        start = (await world.leader()).replica.core.log.start.last.index
        await behind.start()
        assert behind.replica.core.log.last.index < start, "the follower must need a snapshot"
        expected = [b"%d" % i for i in range(100)]
        await world.until(lambda: ledger(behind.replica) == expected)
        behind.crash()
        await behind.start()
        await submit(world, b"last")

        await world.until(lambda: ledger(behind.replica) == [*expected, b"last"])

    run(main())


def test_log_of_large_entries_is_compacted_rarely_to_half_limit() -> None:
    """A few entries, such as the chunks of an incoming shard, can exceed the log's byte limit. Each
    log compaction costs a flush, so it must free enough: frequent flushes create small tables that
    LevelDB compacts repeatedly."""

    async def main() -> None:
        compaction = CompactionConfig(log_bytes_max=100_000, keep_entries=1000)
        world = await three(3, compaction)
        await world.leader()
        flushes: dict[NodeId, int] = {}
        for node in world.nodes.values():
            assert node.host is not None
            count_flushes(node.host, flushes)

        for _ in range(80):
            await submit(world, bytes(5_000))
            await asyncio.sleep(0.5)

        for node in world.nodes.values():
            assert node.host is not None
            assert node.host.log_bytes(GID) <= 100_000 + 2 * 5_016
            assert 400_000 / 75_000 <= flushes[node.host.node] <= 400_000 / 40_000

    run(main())


@pytest.mark.long
def test_entries_in_value_files_allow_a_longer_log() -> None:
    """A follower that is down for a few seconds during a file upload must not need a full snapshot.
    These entries share their value files, so they use no extra space."""

    async def main() -> None:
        compaction = CompactionConfig(log_bytes_max=1_000_000, keep_entries=1000)
        world = await three(3, compaction)
        await world.leader()
        highest = 0
        for _ in range(80):
            await submit(world, bytes(LARGE_BYTES))
            await asyncio.sleep(0.5)
            held = [node.host.log_bytes(GID) for node in world.nodes.values() if node.host]
            highest = max(highest, *held)

        assert 7_000_000 <= highest <= LARGE_LOG_FACTOR * 1_000_000 + 2 * LARGE_BYTES

        hosts = [node.host for node in world.nodes.values() if node.host]
        assert min(host.log_bytes(GID) for host in hosts) > 2_000_000
        for host in hosts:
            host.set_disk_space_check(lambda: False)
        await asyncio.sleep(5)
        assert max(host.log_bytes(GID) for host in hosts) <= 1_000_000  # deletes free the space

    run(main())


def count_flushes(host: Host, flushes: dict[NodeId, int]) -> None:
    compact = host.compact
    flushes[host.node] = 0

    async def counted() -> None:
        flushes[host.node] += 1
        await compact()

    host.compact = counted  # type: ignore[method-assign]


def test_read_barrier_on_any_replica_sees_acknowledged_writes() -> None:
    async def main() -> None:
        world = await three(3)
        for i in range(10):
            await submit(world, b"%d" % i)
            for node in world.nodes.values():
                await node.rsm.read()
                assert len(ledger(node.replica)) == i + 1

    run(main())


def test_reads_on_idle_group_do_not_wait_for_heartbeat() -> None:
    """This includes a read that arrives while others are being confirmed."""

    async def main() -> None:
        world = await three(3)
        loop = asyncio.get_running_loop()
        await asyncio.sleep(1.03)
        for node in world.nodes.values():
            began = loop.time()
            first = node.replica.read_barrier()
            await asyncio.sleep(0.0001)
            second = node.replica.read_barrier()
            await asyncio.gather(first, second)
            assert loop.time() - began < 0.01 < world.config.heartbeat_seconds / 5

    run(main())


def test_a_deposed_leader_answers_no_read_and_no_command() -> None:
    async def main() -> None:
        world = await three(4)
        await submit(world, b"a")
        old = await world.leader()

        world.network.isolate(old.address, [n.address for n in world.nodes.values()])
        read = asyncio.ensure_future(old.rsm.read())
        write = old.rsm.submit(b"lost")
        await asyncio.sleep(3)

        assert old.replica.core.role is not Role.LEADER
        with pytest.raises(RaftError):
            await read
        with pytest.raises(OutcomeUnknown):
            await write

    run(main())


def test_state_machine_error_stops_only_its_replica() -> None:
    async def main() -> None:
        world = await three(5)
        victim = next(n for n in world.nodes.values() if not n.replica.is_leader)
        _break(victim)

        await submit(world, b"a")
        await world.until(lambda: victim.replica.stop_reason is not None)
        await submit(world, b"b")

        assert victim.replica.stop_reason == "ZeroDivisionError: a bug"
        assert victim.host is not None and victim.host.replicas[GID] is victim.replica

    run(main())


def test_stopped_leader_rejects_leadership_transfer() -> None:
    """A stopped replica sends no messages, so it must not report a transfer as started."""

    async def main() -> None:
        world = await three(5)
        victim = await world.leader()
        heir = next(n for n in world.nodes.values() if n is not victim)
        _break(victim)
        victim.replica.propose(b"a")
        await world.until(lambda: victim.replica.stop_reason is not None)

        with pytest.raises(NotLeader):
            victim.replica.transfer_leadership(heir.replica.id)

    run(main())


def _break(node: Node) -> None:
    def apply(*_: object) -> object:
        raise ZeroDivisionError("a bug")

    node.rsm.machine.apply = apply  # type: ignore[method-assign]


def test_leadership_is_transferred_on_request() -> None:
    async def main() -> None:
        world = await three(6)
        await submit(world, b"a")
        old = await world.leader()
        assert old.host is not None

        old.host.transfer_leaderships()
        await world.until(lambda: not old.replica.is_leader, seconds=1)
        await submit(world, b"b")

        assert (await world.leader()) is not old

    run(main())


@pytest.mark.parametrize("avoided", [0, 1])
def test_leadership_transfer_skips_avoided_nodes(avoided: int) -> None:
    async def main() -> None:
        world = await three(6)
        await submit(world, b"a")
        await asyncio.sleep(0.5)
        old = await world.leader()
        assert old.host is not None
        others = [name for name, node in world.nodes.items() if node is not old]

        old.host.transfer_leaderships([others.pop(avoided)])
        await world.until(lambda: not old.replica.is_leader, seconds=1)

        assert (await world.leader()) is world.nodes[others[0]]

    run(main())


def test_voter_with_freed_disk_space_counts_toward_quorum_again() -> None:
    async def main() -> None:
        world = await three(6)
        leader = await world.leader()
        host = leader.host
        assert host is not None

        def say(node: Node, *, has_disk_space: bool) -> None:
            codec = FrameCodec(CLUSTER, NodeId(node.name), node.address)
            codec.has_disk_space = lambda: has_disk_space
            host.receive(codec.pack([]))

        one, other = [node for node in world.nodes.values() if node is not leader]
        say(one, has_disk_space=False)
        assert host.quorum_has_space(GID), "a majority has free space"
        say(other, has_disk_space=False)
        assert not host.quorum_has_space(GID)
        say(one, has_disk_space=True)
        assert host.quorum_has_space(GID)

    run(main())


def test_dead_voter_does_not_count_toward_disk_space_quorum() -> None:
    """With one voter dead and one full, no quorum has space; more writes would stop the full
    one."""

    async def main() -> None:
        world = await three(6)
        leader = await world.leader()
        host = leader.host
        assert host is not None
        full, dead = [node for node in world.nodes.values() if node is not leader]
        assert full.host is not None
        full.host.set_disk_space_check(lambda: False)

        await asyncio.sleep(2)
        assert host.quorum_has_space(GID), "the other two voters can write"
        dead.crash()
        await asyncio.sleep(2)

        assert leader.replica.is_leader
        assert not host.quorum_has_space(GID)

    run(main())


def test_a_replica_that_stopped_keeps_no_entries_in_memory() -> None:
    async def main() -> None:
        world = await three(6)
        for number in range(20):
            await submit(world, b"%d" % number)
        leader = await world.leader()
        assert leader.host is not None and leader.host.entry_cache.used > 0

        leader.replica.stop("enough")

        assert leader.host.entry_cache.used == 0

    run(main())


@pytest.mark.long
def test_follower_applies_under_continuous_load() -> None:
    """Entries arrive faster than its disk saves them, so each save starts as the last one ends."""

    async def main() -> None:
        world = await three(9)
        leader = await world.leader()
        follower = next(node for node in world.nodes.values() if node is not leader)
        follower.drive.sync_seconds = 0.005
        writes = []
        for number in range(400):
            writes.append(asyncio.ensure_future(submit(world, b"%d" % number)))
            await asyncio.sleep(0.002)

        committed = leader.replica.core.commit
        assert committed > 4 * APPLY_LAG_MAX
        assert follower.replica.applied > committed - 2 * APPLY_LAG_MAX
        await asyncio.gather(*writes)

    run(main())


def test_a_backlog_is_applied_without_waiting_for_heartbeats() -> None:
    """The backlog exceeds both one page from the core and one apply batch."""

    async def main() -> None:
        config = replace(RaftConfig(), unapplied_bytes_max=1000, append_bytes_max=500)
        world = World(6, config=config)
        node = await world.found("n1")
        loop = asyncio.get_running_loop()
        began = loop.time()
        node.rsm._entry_bytes_max = 1
        await asyncio.gather(*[node.rsm.submit(bytes(100)) for _ in range(100)])
        assert loop.time() - began < config.heartbeat_seconds / 5

    run(main())


def test_shutdown_keeps_target_of_in_flight_transfer() -> None:
    """The transfer's target is not the successor that the leader would choose now."""

    async def main() -> None:
        world = await three(6)
        leader = await world.leader()
        slow, quick = [node for node in world.nodes.values() if node is not leader]
        world.network.cut(leader.address, slow.address)
        await submit(world, b"a")
        leader.replica.transfer_leadership(slow.replica.id)
        assert leader.host is not None
        assert leader.replica.core.best_successor() == quick.replica.id

        leader.host.transfer_leaderships()

        assert leader.replica.core.transfer_target == slow.replica.id

    run(main())


def test_dropped_frame_reasons_are_bounded() -> None:
    """A reason may quote text from an untrusted sender."""

    async def main() -> None:
        world = await three(6)
        host = (await world.leader()).host
        assert host is not None
        for number in range(3 * DROP_REASONS_MAX):
            fields = (FORMAT, CLUSTER, "n2", "n2", True, [[GID, UUID, f"kind {number}", []]])
            packed = msgpack.packb(fields)
            host.receive(crc32(packed).to_bytes(CHECKSUM_BYTES, "big") + packed)

        assert sum(host.dropped.values()) >= 3 * DROP_REASONS_MAX
        assert len(host.dropped) <= DROP_REASONS_MAX + 1

    run(main())


def test_reply_goes_to_sender_despite_uncommitted_membership() -> None:
    """An uncommitted membership may map the leader's replica ID to another node. The follower must
    reply to the node that sent the message.

    1. The leader and one follower are partitioned from three voters, and add n6 with ID 6.
    2. The three elect another leader, which adds n7 as a voter, also with ID 6.
    3. n7 becomes leader. The follower reconnects and must discard the membership of step 1.
    """

    async def main() -> None:
        world = await three(7)
        await world.join("n4")
        await world.join("n5")
        await submit(world, b"a")
        for name in ("n6", "n7"):
            await world.add_node(name)
        old = await world.leader()
        follower, *rest = [
            n for n in world.nodes.values() if n.host and n.host.replicas and n is not old
        ]
        apart = [world.nodes[name].address for name in ("n6", "n7")]
        world.network.partition(
            [old.address, follower.address], [*(node.address for node in rest), *apart]
        )

        old.replica.change_members(add=[(NodeId("n6"), world.nodes["n6"].address)])
        await world.until(lambda: _learners(follower) == [(ReplicaId(6), "n6")], seconds=1)
        old.crash()
        await world.until(lambda: any(node.replica.is_leader for node in rest))
        second = await world.leader()
        await submit(world, b"b")
        seventh = await _add(world, second, "n7")
        second.replica.transfer_leadership(ReplicaId(6))
        await world.until(lambda: seventh.replica.is_leader)
        assert _learners(follower) == [(ReplicaId(6), "n6")]
        world.network.heal()

        await world.until(lambda: ledger(follower.replica) == [b"a", b"b"], seconds=10)
        assert _learners(follower) == []

    run(main())


async def _add(world: World, leader: Node, name: str) -> Node:
    """Add a replica on an existing node, and wait until it is a voter."""
    node = world.nodes[name]
    assert node.host is not None
    leader.replica.change_members(add=[(NodeId(name), node.address)])
    (added,) = leader.replica.core.membership.learners
    await node.host.create_replica(ReplicaRecord(GID, UUID, added.id, incarnation=1))
    await node.start_replica(GID)
    await world.until(lambda: _votes(leader, added))
    return node


def _votes(leader: Node, member: Member) -> bool:
    membership = leader.replica.core.membership
    return member in membership.voters and not membership.outgoing


def _learners(node: Node) -> list[tuple[ReplicaId, str]]:
    return [(member.id, str(member.node)) for member in node.replica.core.membership.learners]


def test_messages_impersonating_another_node_are_dropped() -> None:
    """The certificate identifies the sender. A vote or acknowledgement under another node's name
    would otherwise count for that node."""

    async def main() -> None:
        world = await three(6)
        leader = await world.leader()
        host, core = leader.host, leader.replica.core
        assert host is not None
        one, other = [node for node in world.nodes.values() if node is not leader]

        def say(frame_of: Node, replica: Node, speaker: str) -> int:
            """Deliver a heartbeat reply, and return how often it was dropped for a sender
            mismatch."""
            before = host.dropped[SENDER_MISMATCH]
            codec = FrameCodec(CLUSTER, NodeId(frame_of.name), frame_of.address)
            message = HeartbeatReply(
                source=replica.replica.id, target=leader.replica.id, term=core.term
            )
            host.receive(codec.pack([Envelope(GID, UUID, message)]), speaker)
            return host.dropped[SENDER_MISMATCH] - before

        assert say(one, one, one.name) == 0
        assert say(other, other, one.name) == 1, "the frame names another node"
        assert say(one, other, one.name) == 1, "the message names another node's replica"
        assert say(one, other, "") == 0, "an unauthenticated sender is not checked"

    run(main())
