"""Mutation tests for the invariants on timing, resource limits and availability."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from labrpc.sim.loop import Unhandled, run
from raft.core.config import RaftConfig
from raft.core.entry_cache import EntryCache
from raft.core.leader import Leader
from raft.core.progress import Progress
from raft.core.raft import Raft
from raft.core.replication import Replication
from raft.disk.data_store import OrphanSweep, ReplicaData
from raft.disk.log_store import LogStore
from raft.host.host import CompactionConfig, Host
from raft.host.snapshot_stream import SnapshotChunk, SnapshotReceiver
from raft.types import GroupId, Index, ReplicaId
from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.types import Answer, Code
from shardkv.group.server.service import StoreService
from shardkv.group.server.transfer_source import TransferSource
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import ShardRecord
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.command_codec import decode
from shardkv.protocol.commands import Command, Mutation
from shardkv.protocol.kv import Frame, Reply
from shardkv.protocol.migration import PullReply, PullRequest
from simulator.knobs import Knobs
from simulator.observer import InvariantBroken, Observer
from simulator.scenario import RunFailed, ScenarioConfig, play
from simulator.wait_graph import Wait, WaitGraph

pytestmark = pytest.mark.long  # these test the checkers, which seldom change

Patch = pytest.MonkeyPatch

SEEDS = 5

SHORT_LOGS = Knobs(compaction=CompactionConfig(log_entries_max=5, keep_entries=0))
SMALL_WINDOWS = Knobs(
    raft=RaftConfig(append_bytes_max=1, inflight_messages_max=1, cache_bytes_max=1000)
)


def small(*faults: str, knobs: Knobs | None = None, topology: str = "T1") -> ScenarioConfig:
    return ScenarioConfig(seconds=5.0, topology=topology, faults=faults, knobs=knobs)


# Injected bugs


def the_last_chunk_is_never_taken(patch: Patch) -> None:
    take = SnapshotReceiver.receive_chunk

    def broken(self: SnapshotReceiver, chunk: SnapshotChunk) -> int:
        return -1 if chunk.done else take(self, chunk)

    patch.setattr(SnapshotReceiver, "receive_chunk", broken)


def logs_are_never_cut(patch: Patch) -> None:
    patch.setattr(Host, "_should_compact", lambda self, replica: False)


def what_is_committed_still_counts_as_waiting(patch: Patch) -> None:
    def broken(self: Leader) -> None:
        if self.replication.maybe_commit():
            self._advance_membership()

    patch.setattr(Leader, "_maybe_commit", broken)


def no_window_is_looked_at(patch: Patch) -> None:
    stream = Replication._send_pipelined

    def broken(self: Replication, progress: Progress) -> None:
        state = self._state
        usual, wide = state.config, replace(state.config, inflight_messages_max=10**6)
        state.config = wide
        try:
            stream(self, progress)
        finally:
            state.config = usual

    patch.setattr(Replication, "_send_pipelined", broken)


def the_cache_of_the_log_grows(patch: Patch) -> None:
    patch.setattr(EntryCache, "maybe_evict", lambda self: None)


def rows_of_replaced_states_stay(patch: Patch) -> None:
    patch.setattr(ReplicaData, "collect_garbage", lambda self, rows_max: None)


def logs_of_idle_groups_are_not_swept(patch: Patch) -> None:
    patch.setattr(LogStore, "sweep", lambda self, rows_max: False)


def rows_of_dropped_replicas_stay(patch: Patch) -> None:
    patch.setattr(OrphanSweep, "delete_batch", lambda self, held, rows_max: False)


def shards_that_stay_are_refused_while_others_move(patch: Patch) -> None:
    apply = StoreMachine.apply

    def broken(self: StoreMachine, index: Index, command: bytes | Command, rows: Any) -> Answer:
        decoded = decode(command) if isinstance(command, bytes) else command
        if self.migrating and isinstance(decoded, Mutation):
            return Answer(Code.WRONG_GROUP, (self.config_number,))
        return apply(self, index, command, rows)

    patch.setattr(StoreMachine, "apply", broken)


def the_door_sends_away_what_stays_while_others_move(patch: Patch) -> None:
    """Reject writes to unaffected shards while any shard migrates.

    Such a write never reaches the log, where the checkers see each command.
    """
    refusal = StoreMachine.check_ownership

    def broken(self: StoreMachine, shard: ShardId) -> Answer | None:
        return (
            Answer(Code.WRONG_GROUP, (self.config_number,))
            if self.migrating
            else refusal(self, shard)
        )

    patch.setattr(StoreMachine, "check_ownership", broken)


def one_hand_over_at_a_time(patch: Patch) -> None:
    """Release no shard while the group has more than one migration (compare safeguard F21)."""
    pull = TransferSource.pull

    async def broken(self: TransferSource, request: PullRequest) -> PullReply:
        if self.machine.migrating_count > 1:
            return PullReply(code=Code.TRANSFER_MISMATCH)
        return await pull(self, request)

    patch.setattr(TransferSource, "pull", broken)


def whoever_has_given_up_is_still_worked_for(patch: Patch) -> None:
    """Process frames from an unbounded queue, including those of clients that have given up."""
    answer = StoreService.handle_frame
    free_at: dict[tuple[StoreService, GroupId], float] = {}

    async def broken(self: StoreService, frame: Frame, caller: object) -> Reply:
        now, replica = asyncio.get_running_loop().time(), (self, frame.gid)
        free_at[replica] = max(free_at.get(replica, 0.0), now) + 0.25
        await asyncio.sleep(free_at[replica] - now)
        return await answer(self, frame)  # Without a caller, there is no admission control.

    patch.setattr(StoreService, "handle_frame", broken)


@pytest.mark.parametrize(
    ("breaks", "config", "invariants"),
    [
        (logs_are_never_cut, small(knobs=SHORT_LOGS), ("B1",)),
        (what_is_committed_still_counts_as_waiting, small(knobs=Knobs()), ("B2",)),
        (no_window_is_looked_at, small("loss", knobs=SMALL_WINDOWS), ("B3",)),
        (the_cache_of_the_log_grows, small(knobs=SMALL_WINDOWS), ("B5",)),
        (rows_of_replaced_states_stay, small("isolate", "crash", knobs=SHORT_LOGS), ("B7",)),
        (rows_of_dropped_replicas_stay, small("members"), ("B7",)),
        (logs_of_idle_groups_are_not_swept, small("members", knobs=SHORT_LOGS), ("B7",)),
        (
            whoever_has_given_up_is_still_worked_for,
            replace(small("overload"), seconds=1.0),
            ("L10",),
        ),
        (the_last_chunk_is_never_taken, small("isolate", "crash", knobs=SHORT_LOGS), ("L11",)),
        (one_hand_over_at_a_time, small("changes"), ("L12",)),
        (shards_that_stay_are_refused_while_others_move, small("changes"), ("S11",)),
        (the_door_sends_away_what_stays_while_others_move, small("changes"), ("S11",)),
    ],
)
def test_injected_bug_breaks_its_invariant(
    breaks: Callable[[Patch], None],
    config: ScenarioConfig,
    invariants: tuple[str, ...],
    monkeypatch: Patch,
) -> None:
    """The first run that fails must report the invariant. That is nearly always the first seed."""
    breaks(monkeypatch)

    for number in range(SEEDS):
        try:
            play(f"teeth/{number}", config)
        except RunFailed as failed:
            assert failed.invariant in invariants
            return
    pytest.fail(f"{SEEDS} runs without it, and nothing noticed")


def test_flapping_nodes_break_l8_without_prevote(monkeypatch: Patch) -> None:
    """Each time a node reconnects, the terms that it accumulated depose the leader."""
    monkeypatch.setattr(RaftConfig, "checks_quorum", property(lambda self: False))

    with pytest.raises(RunFailed, match=r"only .* were flapping") as failed:
        for seed in range(4, 40):  # about one in ten fails
            play(f"teeth/{seed}", ScenarioConfig(seconds=1.0, topology="T0", faults=("loss",)))

    assert failed.value.invariant == "L8"


def test_disruptive_rejoining_node_breaks_l9(
    monkeypatch: Patch,
) -> None:
    """A restarted node briefly campaigns on every message from its leader.

    Without PreVote, each campaign deposes the leader.
    """
    hear = Raft._record_leader_contact
    created_at: dict[Raft, float] = {}

    def broken(self: Raft, leader: ReplicaId, now: float) -> None:
        young = now - created_at.setdefault(self, now) < 4 * self.config.election_seconds_max
        hear(self, leader, now)
        if young:
            self._state.election_deadline = now

    monkeypatch.setattr(Raft, "_record_leader_contact", broken)
    monkeypatch.setattr(RaftConfig, "checks_quorum", property(lambda self: False))

    with pytest.raises(RunFailed, match=r"elections, although only .* rejoined") as failed:
        play("teeth/L9/21", ScenarioConfig(seconds=1.0, topology="T0", faults=("loss",)))

    assert failed.value.invariant == "L9"


def test_a_handler_that_fails_breaks_h1(monkeypatch: Patch) -> None:
    """The caller gets a server error and retries, so no other check would reveal the exception."""

    async def broken(self: TransferSource, request: PullRequest) -> PullReply:
        raise TypeError("a mistake")

    monkeypatch.setattr(TransferSource, "pull", broken)

    with pytest.raises(RunFailed, match=r"the handler for shard\.pull failed: TypeError") as failed:
        play("teeth/0", small("changes"))

    assert failed.value.invariant == "H1"


def test_wait_graph_finds_cycle_from_any_member() -> None:
    """1 waits for 2, 2 for 3, and 3 for 2. Groups 2 and 3 form a cycle, which 1 is not part of."""

    async def main() -> WaitGraph:
        waits = WaitGraph(Observer())
        for gid, number, peer in ((1, 9, 2), (2, 5, 3), (3, 4, 2)):
            record = ShardRecord(Phase.ARRIVING, ConfigNumber(9), peer=GroupId(peer))
            waits._numbers[GroupId(gid)] = ConfigNumber(number)
            waits._waits[GroupId(gid)] = (
                Wait(ShardId(0), record.number, record.phase, record.peer),
            )
        return waits

    waits = run(main())

    assert waits.waits_for(GroupId(1)) == [2]
    assert waits.find_cycle(GroupId(1)) == []
    assert waits.find_cycle(GroupId(2)) == [2, 3]
    assert waits.find_cycle(GroupId(3)) == [3, 2]


def test_shard_waiting_for_its_own_group_breaks_l12() -> None:
    async def main() -> None:
        observer = Observer()
        record = ShardRecord(Phase.ARRIVING, ConfigNumber(2), peer=GroupId(7))
        WaitGraph(observer).update(GroupId(7), ConfigNumber(2), ((ShardId(1), record),))
        observer.finish()

    with pytest.raises(
        (Unhandled, InvariantBroken), match="L12: group 7 is waiting for an invalid peer"
    ):
        run(main())
