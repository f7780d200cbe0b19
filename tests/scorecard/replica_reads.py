"""Scorecard rows for replica reads, read sessions and listings."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest

from raft.core.messages import HeartbeatReply
from raft.core.reads import ForwardedReads
from raft.host.host import Host
from raft.host.read_barriers import ReadBarriers
from raft.host.staleness import Staleness
from raft.types import Role
from shardkv.client.listing import Scan
from shardkv.group.server.reads import ReplicaReads
from shardkv.group.statemachine.store_machine import StoreMachine
from simulator.scenario import ScenarioConfig
from simulator.scenario import play as play_cluster
from simulator.workload import WorkloadConfig
from tests.scorecard.raft_host import read_on_a_follower
from tests.scorecard.trials import Row, Trial, _quietly, tests

Patch = pytest.MonkeyPatch
FAULTS = ("loss", "partition", "crash", "changes")


def readers(*faults: str, seeds: int = 12) -> Callable[[], Iterator[Trial]]:
    """Seeds of the whole product, with more clients that read than clients that write."""

    def trials() -> Iterator[Trial]:
        for seed in range(seeds):
            workload = WorkloadConfig(clients=3, readers=8, lists=4, registers=4, pause_max=0.1)
            config = ScenarioConfig(seconds=8.0, faults=faults or FAULTS, workload=workload)
            yield Trial(
                f"cluster of readers, seed {seed}", partial(_quietly, play_cluster, seed, config)
            )

    return trials


def followers_do_not_wait(patch: Patch) -> None:
    confirmed = ReadBarriers.handle_read_state

    def broken(self: ReadBarriers, read: Any, applied: Any) -> None:
        leads = self._core.role is Role.LEADER
        confirmed(self, read if leads or not read.index else read._replace(index=1), applied)

    patch.setattr(ReadBarriers, "handle_read_state", broken)


def an_answer_commits_all_that_is_here(patch: Patch) -> None:
    answered = ForwardedReads.handle_reply

    def broken(self: ForwardedReads, reply: Any) -> None:
        state = self._state
        asked = reply.context in self._requested_at
        answered(self, reply)
        if asked and state.installing is None:
            state.commit_to(min(reply.index, state.log.last.index))

    patch.setattr(ForwardedReads, "handle_reply", broken)


def always_young(patch: Patch) -> None:
    patch.setattr(Staleness, "age", lambda self, now: 0.0)


def an_answer_counts_before_it_is_applied(patch: Patch) -> None:
    answered = Staleness.record_result

    def broken(self: Staleness, read: Any, applied: Any) -> None:
        answered(self, read, max(applied, read.index))

    patch.setattr(Staleness, "record_result", broken)


def marks_are_ignored(patch: Patch) -> None:
    patch.setattr(ReplicaReads, "covers", lambda self, shard, mark: True)


def marks_are_indexes_alone(patch: Patch) -> None:
    """As if every group counted in one log."""

    def broken(self: ReplicaReads, shard: Any, mark: Any) -> bool:
        applied: bool = self._server.replica.applied >= mark.index
        return applied

    patch.setattr(ReplicaReads, "covers", broken)


def pages_of_whatever_is_here(patch: Patch) -> None:
    """The phase is not looked at."""
    spans = StoreMachine.spans

    def broken(self: StoreMachine, *asked: Any) -> Any:
        with patch.context() as inside:
            inside.setattr(StoreMachine, "_is_served", lambda self, held: True)
            return spans(self, *asked)

    patch.setattr(StoreMachine, "spans", broken)


def pages_are_the_ends(patch: Patch) -> None:
    """What a page left out is not asked for."""
    fetch = Scan._fetch

    async def broken(self: Scan, rows_max: int | None) -> None:
        await fetch(self, rows_max)
        for run in self._runs:
            run.cursors = {}

    patch.setattr(Scan, "_fetch", broken)


def answers_confirm_every_group(patch: Patch) -> None:
    deliver = Host.deliver

    def broken(self: Host, envelope: Any, address: str) -> None:
        deliver(self, envelope, address)
        if not isinstance(envelope.content, HeartbeatReply):
            return
        for gid, replica in self.replicas.items():
            led = replica.core._leader
            if gid == envelope.gid or not replica.is_leader or led is None:
                continue
            for member in replica.core.membership.voters:
                if member.address == address:
                    answer = HeartbeatReply(
                        member.id,
                        replica.id,
                        replica.core.term,
                        led.replication.round,
                        replica.core.log.last.index,
                    )
                    replica.receive(answer, address)

    patch.setattr(Host, "deliver", broken)


def rows() -> list[Row]:
    scenarios = "tests/simulation/test_weaker_reads.py::"
    reads = ("R14", "C1", "C2", "C6", "C9")
    return [
        Row("J01", "a follower serves reads without querying its leader", read_on_a_follower, reads,
            readers()),
        Row("J02", "a follower serves reads before it applies the read index",
            followers_do_not_wait, reads, readers()),
        Row("J03", "a ReadIndex response commits unverified follower entries",
            an_answer_commits_all_that_is_here, ("test",),
            tests("tests/raft/test_paper_reads.py::"
                  "test_read_reply_does_not_commit_unmatched_entries")),
        Row("J04", "the staleness limit is ignored", always_young, ("C6",), readers()),
        Row("J05", "a read index resets staleness before it is applied",
            an_answer_counts_before_it_is_applied, ("test", "C6"),
            tests("tests/raft/test_freshness.py::"
                  "test_reply_counts_only_once_its_index_is_applied")),
        Row("J06", "causal tokens are ignored", marks_are_ignored, ("test", "C6"),
            tests("tests/shardkv/group/server/test_replica_reads.py::"
                  "test_session_read_ahead_of_the_replica_waits_for_a_barrier")),
        Row("J07", "causal tokens compare indexes without epochs", marks_are_indexes_alone,
            ("test", "C6"), tests("tests/shardkv/group/server/test_replica_reads.py::"
                                  "test_replica_does_not_cover_a_mark_from_a_newer_epoch")),
        Row("J08", "a listing includes a shard that is not being served", pages_of_whatever_is_here,
            ("C9",), readers()),
        Row("J09", "a listing stops after the first page of each shard",
            pages_are_the_ends, ("test",),
            tests(scenarios + "test_page_is_limited_to_1000_rows_or_1_mib")),
        Row("H11", "a heartbeat response confirms every group of its sender",
            answers_confirm_every_group, ("test", "R14"),
            tests(scenarios + "test_heartbeat_reply_for_one_group_confirms_no_other")),
    ]  # fmt: skip
