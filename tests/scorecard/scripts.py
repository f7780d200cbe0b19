"""Scorecard rows that need a scripted scenario, because random runs rarely reach the violation.

The scripts are those in `tests/raft/test_field_bugs_*.py`, plus a few defined here.
"""

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from zlib import crc32

import msgpack
import pytest

import raft.core.election
import raft.disk.log_store
from labrpc.sim.loop import run
from raft.core.leader import Leader
from raft.core.messages import AppendReply, Heartbeat, RequestVote
from raft.core.quorum import VoterConfig
from raft.disk.log_store import ReplicaRefused
from raft.disk.records import ReplicaRecord
from raft.disk.state_snapshots import Capture
from raft.host.envelope import Envelope
from raft.host.frames import CHECKSUM_BYTES, FrameCodec
from raft.types import Index, NodeId, Term
from shardctrler.types import ShardId
from shardkv.group.migration.driver import MigrationDriver
from tests.raft import test_field_bugs_elections as elections
from tests.raft import test_field_bugs_snapshots as snapshots
from tests.raft import test_field_bugs_transfer as transfer
from tests.raft.test_field_bugs_can_fail import (
    a_blank_node_gets_its_old_name,
    a_transfer_never_expires,
    joint_is_left_at_once,
    no_prevote_and_no_check_of_the_quorum,
)
from tests.raft.test_safeguards import Safeguard
from tests.scorecard import raft_host, sharding
from tests.scorecard.trials import Row, Trial, chaos, cluster, quietly
from tests.simulation.test_field_bugs_shards import A, B, Scene
from tests.simulation.test_field_bugs_shards import run_script as run_shard_script
from tests.support.chaos import ChaosWorld, Knobs
from tests.support.hosts import GID, UUID
from tests.support.raft_scripts import LONG_LOGS, QUICK, current_leader, others
from tests.support.scripted import E, Scripted

Patch = pytest.MonkeyPatch
MEMBERS = ("members", "isolate", "slow disk", "crash")


def script(test: Callable[..., None], *arguments: Any) -> Callable[[], Iterator[Trial]]:
    """Return a trial of one scenario, whose assertion messages start with an invariant's ID."""

    def trials() -> Iterator[Trial]:
        name = test.__name__.removeprefix("test_")
        yield Trial(f"script `{name}`", partial(quietly, test, *arguments))

    return trials


# Scenarios


def a_candidate_that_cannot_win() -> None:
    """A14: a node with a stale log keeps requesting votes. The others must still elect a leader."""
    group = Scripted(5)
    leader = group.commits(b"before")
    group.run(2 * E)
    leader = group.leading()[-1]
    stale = group.node(group.numbers(leader.id)[0])
    assert stale.core is not None
    last = stale.core.log.last
    group.cut_off(stale.id)
    group.commits(b"the stale one has it not")
    group.run(E)
    group.crash(leader)

    end = group.now + 20 * E
    while not group.leading():
        assert group.now < end, "L1: no leader was elected while a stale node campaigned"
        for node in group.nodes.values():
            if node.core is not None and node is not stale:
                node.core.step(
                    RequestVote(stale.id, node.id, Term(max(1, node.core.term - 1)), last),
                    group.now,
                )
                group.turn(node)
        group.run(0.2)


def an_idle_group_after_a_restart() -> None:
    """A19: a new leader must learn the commit index even if no client writes."""
    group = Scripted(3)
    group.commits(b"before")
    group.run(E)
    for node in group.nodes.values():
        group.crash(node)
    for node in group.nodes.values():
        group.start(node)
    leader = group.led()
    group.run(5 * E)
    assert leader.core is not None
    leader = group.leading()[-1]
    assert leader.core is not None
    assert any(e.data == b"before" for e in leader.applied), "L3: the old entry was not applied"


def one_apply_that_fails() -> None:
    """G05: a replica whose state machine fails on an entry must not apply the next one."""

    async def main() -> None:
        world = ChaosWorld(2, Knobs(size=3, faults=(), config=QUICK, compaction=LONG_LOGS))
        await world.grow()
        leader = await current_leader(world)
        await world.submit(leader, b"before")
        victim = others(world, leader)[0]
        await world.until(lambda: victim.replica.applied == leader.replica.applied)
        machine = victim.rsm.machine
        apply = machine.apply

        def failing(index: Index, command: bytes, rows: Any) -> Any:
            machine.apply = apply  # type: ignore[method-assign]
            raise ZeroDivisionError("a bug")

        machine.apply = failing  # type: ignore[method-assign]
        for number in range(5):
            await world.submit(leader, b"after %d" % number)
        await asyncio.sleep(0.5)
        world.oracle.must(
            victim.replica.stop_reason is not None,
            "R6",
            "the replica continued past a failed entry",
        )
        world.oracle.check()

    run(main())


def a_node_of_another_cluster() -> None:
    """G14: a node of another cluster sends a message with a much higher term.

    The node was restored from a copy under another cluster ID, so it still knows this cluster's
    addresses.
    """

    async def main() -> None:
        world = ChaosWorld(3, Knobs(size=3, faults=(), config=QUICK, compaction=LONG_LOGS))
        await world.grow()
        leader = await current_leader(world)
        await world.submit(leader, b"a command")
        core, host = leader.replica.core, leader.host
        assert host is not None
        other = others(world, leader)[0]
        term = core.term
        reply = AppendReply(other.replica.id, leader.replica.id, Term(term + 5))
        foreign_codec = FrameCodec(b"x" * 16, NodeId(other.name), other.address)

        host.receive(foreign_codec.pack([Envelope(GID, UUID, reply)]))

        await asyncio.sleep(0.01)
        world.oracle.must(core.term == term, "R17", "the leader adopted another cluster's term")
        world.oracle.check()

    run(main())


def a_stale_log_is_restored() -> None:
    """K05: the log is replaced with an intact older copy that lacks acknowledged entries."""

    async def main() -> None:
        world = ChaosWorld(4, Knobs(size=3, faults=(), config=QUICK, compaction=LONG_LOGS))
        await world.grow()
        leader = await current_leader(world)
        await world.submit(leader, b"old")
        victim = others(world, leader)[0]
        await world.until(lambda: victim.replica.applied == leader.replica.applied)
        image = victim.drive.image()
        for number in range(10):
            await world.submit(leader, b"newer %d" % number)
        await asyncio.sleep(0.3)  # the promise file lags the log by at most 0.1 s
        victim.power_cut()
        victim.drive.roll_back("log", image)
        victim.power_up()
        await asyncio.sleep(0.5)
        refused = [text for text in world.oracle.violations if "DataUnusable" in text]
        world.oracle.violations = [s for s in world.oracle.violations if s not in refused]
        world.oracle.must(bool(refused), "R18", "a log missing acknowledged entries was accepted")
        world.oracle.check()

    run(main())


def a_leader_with_a_slow_disk() -> None:
    """K06: a leader must step down if its fsyncs take 5 s and the others' 0.2 ms (gray failure)."""

    async def main() -> None:
        world = ChaosWorld(5, Knobs(size=3, faults=(), config=QUICK, compaction=LONG_LOGS))
        await world.grow()
        leader = await current_leader(world)
        leader.drive.sync_seconds = 5.0
        waiting = leader.rsm.submit(b"the others have it")
        await asyncio.sleep(3.0)
        world.oracle.must(
            world.leading() is not leader, "L8", "a leader with a slow disk kept leading"
        )
        waiting.cancel()
        world.oracle.check()

    run(main())


def a_removed_id_is_reused() -> None:
    """H12: a replica is removed and dropped, and the ID under which it made promises is reused."""

    async def main() -> None:
        world = ChaosWorld(6, Knobs(size=3, faults=(), config=QUICK, compaction=LONG_LOGS))
        await world.grow()
        leader = await current_leader(world)
        removed = others(world, leader)[0]
        old = removed.replica.id
        leader.replica.change_members(remove=[old])
        await world.until(lambda: len(leader.replica.core.membership.voters) == 2)
        await asyncio.sleep(0.5)
        assert removed.host is not None
        await removed.host.drop_replica(GID)
        removed.power_cut()
        removed.power_up()
        await world.until(lambda: removed.up)
        try:
            await removed.host.create_replica(ReplicaRecord(GID, UUID, old, incarnation=9))
        except ReplicaRefused:
            return
        world.oracle.must(False, "R1", f"replica {old} was re-created without its promises")
        world.oracle.check()

    run(main())


async def _two_administrators(scene: Scene) -> None:
    _, other = scene.cluster.client()
    number = (await scene.admin.newest()).config.number
    moves = [
        admin.move(ShardId(shard), gid, expect=number)
        for admin, shard, gid in ((scene.admin, 0, B), (other, 1, B), (other, 2, A))
    ]
    results = await asyncio.gather(*moves, return_exceptions=True)
    created = [result for result in results if isinstance(result, int) and result > number]
    assert len(created) == len(set(created)) <= 1, (
        f"S6: several changes were based on {number}: {results}"
    )
    await other.close()


def two_administrators() -> None:
    """F31: two administrators read the same configuration and change it concurrently."""
    run_shard_script(_two_administrators, 1)


# Mutations


def snapshots_without(patch: Patch, hidden: Callable[[bytes], bool]) -> None:
    """Snapshots that are streamed to a follower omit the rows that `hidden` selects."""
    init, chunks = Capture.__init__, Capture.chunks

    def init_with_gid(self: Capture, gid: Any, *args: Any) -> None:
        init(self, gid, *args)
        self.of = gid  # type: ignore[attr-defined]

    def broken(self: Capture, bytes_max: int) -> Iterator[bytes]:
        inner, skip = self._rows, len(self._lo)
        if not self.of:  # type: ignore[attr-defined]
            return chunks(self, bytes_max)  # the controller's rows have another layout

        class Rows:
            def range(self, lo: bytes, hi: bytes) -> Iterator[tuple[bytes, bytes]]:
                return ((k, v) for k, v in inner.range(lo, hi) if not hidden(k[skip:]))

            def close(self) -> None:
                inner.close()

        self._rows = Rows()  # type: ignore[assignment]
        return chunks(self, bytes_max)

    patch.setattr(Capture, "__init__", init_with_gid)
    patch.setattr(Capture, "chunks", broken)


def is_session(key: bytes) -> bool:
    return key[:1] == b"s" and key[11:12] == b"t"


def is_record(key: bytes) -> bool:
    return key[:1] in (b"r", b"c")


def successors_do_not_resume(patch: Patch) -> None:
    """Only the leader that adopted a configuration runs the migrations that it requires."""
    reconcile, advance = MigrationDriver.reconcile, MigrationDriver._advance

    async def advance_and_record(self: MigrationDriver, step: Any) -> bool:
        done = await advance(self, step)
        if done:
            self.saw = step.number  # type: ignore[attr-defined]
        return done

    def broken(self: MigrationDriver) -> None:
        machine = self._server.machine
        if machine.migrating and getattr(self, "saw", None) != machine.config_number:
            return
        reconcile(self)

    patch.setattr(MigrationDriver, "_advance", advance_and_record)
    patch.setattr(MigrationDriver, "reconcile", broken)


def accept_foreign_frames(patch: Patch) -> None:
    unpack = FrameCodec.unpack

    def broken(self: FrameCodec, data: bytes) -> Any:
        fields = msgpack.unpackb(data[CHECKSUM_BYTES:])
        fields[1] = self._cluster
        return unpack(self, _with_checksum(msgpack.packb(fields)))

    patch.setattr(FrameCodec, "unpack", broken)


def accept_corrupt_frames(patch: Patch) -> None:
    unpack = FrameCodec.unpack

    def broken(self: FrameCodec, data: bytes) -> Any:
        return unpack(self, _with_checksum(data[CHECKSUM_BYTES:]))

    patch.setattr(FrameCodec, "unpack", broken)


def _with_checksum(packed: bytes) -> bytes:
    return crc32(packed).to_bytes(CHECKSUM_BYTES, "big") + packed


def vote_despite_live_leader(patch: Patch) -> None:
    patch.setattr(raft.core.election, "has_live_leader", lambda state, now: False)
    no_prevote_and_no_check_of_the_quorum(patch)


def learners_count(patch: Patch) -> None:
    of = VoterConfig.of

    def broken(at: Any) -> VoterConfig:
        return of(at._replace(voters=(*at.voters, *at.learners), learners=()))

    patch.setattr(VoterConfig, "of", staticmethod(broken))


def skip_promise_check(patch: Patch) -> None:
    find = raft.disk.log_store.find_promise  # type: ignore[attr-defined]

    def broken(slots: Any) -> Any:
        found = find(slots)
        if found.promise is None:
            return found
        return found._replace(promise=found.promise._replace(write_number=0, promises=()))

    patch.setattr(raft.disk.log_store, "find_promise", broken)


def skip_disk_check(patch: Patch) -> None:
    patch.setattr(Leader, "_check_disk", lambda self, now: None)


def heartbeats_ignore_match(patch: Patch) -> None:
    """A heartbeat commits past the follower's match index, although its log may diverge there."""
    broadcast = Leader.broadcast_heartbeat

    def broken(self: Leader) -> None:
        broadcast(self)
        early = self._state.early_messages
        for index, message in enumerate(early):
            if isinstance(message, Heartbeat):
                early[index] = message._replace(commit=self._state.commit)

    patch.setattr(Leader, "broadcast_heartbeat", broken)


def rows() -> list[Row]:
    one_way = elections.test_three_nodes_make_progress_under_asymmetric_partition
    return [
        Row("A14", "any message resets the election timer",
            raft_host.any_message_restarts_the_timer,
            ("L1",), script(a_candidate_that_cannot_win)),
        Row("A19", "a new leader does not append a no-op entry", raft_host.skip_no_op_entry,
            ("L3",), script(an_idle_group_after_a_restart)),
        Row("C04", "snapshots omit sessions",
            lambda p: snapshots_without(p, is_session), ("R13", "R6", "C3", "S4", "silent"),
            cluster("isolate", "crash", "power-cut", seeds=30)),
        Row("C05", "snapshots omit the shard states and the configuration",
            lambda p: snapshots_without(p, is_record), ("R13", "R6", "S5", "S1", "silent"),
            cluster("isolate", "crash", "power-cut", seeds=30)),
        Row("C18", "a replica continues after a failed restore", raft_host.never_stop_replica,
            ("R13",), script(snapshots.test_rqlite_2759_failed_restore_stops_only_that_replica)),
        Row("E14", "a wiped node rejoins under its old ID", a_blank_node_gets_its_old_name,
            ("R8", "R1", "R5", "R9"),
            script(elections.test_rethinkdb_wiped_node_does_not_vote_and_rejoins_with_new_id)),
        Row("F24", "a new leader does not resume shard migrations", successors_do_not_resume,
            ("L4", "L2", "S12"),
            cluster("changes", "migration-crash", "transfer", "kill", seeds=20, seconds=8.0)),
        Row("F31", "a change ignores the expected configuration number",
            sharding.ignore_expected_config, ("S6",), script(two_administrators)),
        Row("G05", "a replica continues after an error in apply", raft_host.never_stop_replica,
            ("R6",), script(one_apply_that_fails)),
        Row("G14", "frames from another cluster are accepted", accept_foreign_frames, ("R17",),
            script(a_node_of_another_cluster)),
        Row("H12", "a removed replica's ID is reused", raft_host.forget_tombstones, ("R1",),
            script(a_removed_id_is_reused)),
        Row("K01", "votes are granted despite a live leader, without PreVote",
            vote_despite_live_leader, ("L9",), script(one_way, "follower", True, "all")),
        Row("K02", "learners count toward the quorum",
            learners_count, ("R10", "R8", "R5", "R1", "R11"),
            chaos(Safeguard("K02", "", learners_count, (), MEMBERS))),
        Row("K03", "joint consensus ends before it is committed", joint_is_left_at_once,
            ("R10", "R11"),
            chaos(Safeguard("K03", "", joint_is_left_at_once, (), (*MEMBERS, "transfer")))),
        Row("K04", "a leadership transfer never times out", a_transfer_never_expires, ("R16",),
            script(transfer.test_hashicorp_493_leader_resumes_after_failed_transfer)),
        Row("K05", "the log is not checked against the promise file", skip_promise_check,
            ("R18",), script(a_stale_log_is_restored)),
        Row("K06", "a leader with a failing disk keeps leading", skip_disk_check,
            ("L8",), script(a_leader_with_a_slow_disk)),
        Row("K07", "a heartbeat commits past the follower's match index",
            heartbeats_ignore_match, ("R6", "R8", "R7", "silent"),
            chaos(Safeguard("K07", "", heartbeats_ignore_match, (), ("isolate", "partition"),
                            knobs={"clients": 8}))),
        Row("K08", "a corrupt frame is accepted", accept_corrupt_frames,
            ("R9", "R17", "R3", "R6", "R8", "R10", "R18", "H1", "silent"),
            cluster("corruption", seeds=20)),
    ]  # fmt: skip
