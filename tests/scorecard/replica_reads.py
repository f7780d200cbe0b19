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
from shardkv.client.scan import Scan
from shardkv.group.server.reads import ReplicaReads
from shardkv.group.statemachine.store_machine import StoreMachine
from simulator.scenario import ScenarioConfig
from simulator.scenario import play as run_cluster
from simulator.workload import WorkloadConfig
from tests.scorecard.raft_host import read_on_a_follower
from tests.scorecard.trials import Row, Trial, _quietly, tests

Patch = pytest.MonkeyPatch
FAULTS = ("loss", "partition", "crash", "changes")


def readers(*faults: str, seeds: int = 12) -> Callable[[], Iterator[Trial]]:
    """Return trials that simulate a whole cluster with more readers than writers."""

    def trials() -> Iterator[Trial]:
        for seed in range(seeds):
            workload = WorkloadConfig(clients=3, readers=8, lists=4, registers=4, pause_max=0.1)
            config = ScenarioConfig(seconds=8.0, faults=faults or FAULTS, workload=workload)
            yield Trial(
                f"cluster of readers, seed {seed}", partial(_quietly, run_cluster, seed, config)
            )

    return trials


def followers_do_not_wait(patch: Patch) -> None:
    handle_read_state = ReadBarriers.handle_read_state

    def broken(self: ReadBarriers, read: Any, applied: Any) -> None:
        is_leader = self._core.role is Role.LEADER
        handle_read_state(
            self, read if is_leader or not read.index else read._replace(index=1), applied
        )

    patch.setattr(ReadBarriers, "handle_read_state", broken)


def reply_commits_unverified_entries(patch: Patch) -> None:
    handle_reply = ForwardedReads.handle_reply

    def broken(self: ForwardedReads, reply: Any) -> None:
        state = self._state
        was_requested = reply.context in self._requested_at
        handle_reply(self, reply)
        if was_requested and state.installing is None:
            state.commit_to(min(reply.index, state.log.last.index))

    patch.setattr(ForwardedReads, "handle_reply", broken)


def never_stale(patch: Patch) -> None:
    patch.setattr(Staleness, "age", lambda self, now: 0.0)


def read_index_counts_before_apply(patch: Patch) -> None:
    record_result = Staleness.record_result

    def broken(self: Staleness, read: Any, applied: Any) -> None:
        record_result(self, read, max(applied, read.index))

    patch.setattr(Staleness, "record_result", broken)


def ignore_causal_tokens(patch: Patch) -> None:
    patch.setattr(ReplicaReads, "covers", lambda self, shard, mark: True)


def tokens_ignore_epochs(patch: Patch) -> None:
    """A replica compares only indexes, as if all groups shared one log."""

    def broken(self: ReplicaReads, shard: Any, mark: Any) -> bool:
        applied: bool = self._server.replica.applied >= mark.index
        return applied

    patch.setattr(ReplicaReads, "covers", broken)


def list_unserved_shards(patch: Patch) -> None:
    """A listing does not check the shard's phase."""
    spans = StoreMachine.spans

    def broken(self: StoreMachine, *args: Any) -> Any:
        with patch.context() as inner:
            inner.setattr(StoreMachine, "_is_served", lambda self, held: True)
            return spans(self, *args)

    patch.setattr(StoreMachine, "spans", broken)


def stop_after_first_page(patch: Patch) -> None:
    """The client never requests the rows that did not fit in a page."""
    fetch = Scan._fetch

    async def broken(self: Scan, rows_max: int | None) -> None:
        await fetch(self, rows_max)
        for run in self._runs:
            run.cursors = {}

    patch.setattr(Scan, "_fetch", broken)


def reply_confirms_every_group(patch: Patch) -> None:
    deliver = Host.deliver

    def broken(self: Host, envelope: Any, address: str) -> None:
        deliver(self, envelope, address)
        if not isinstance(envelope.content, HeartbeatReply):
            return
        for gid, replica in self.replicas.items():
            leader = replica.core._leader
            if gid == envelope.gid or not replica.is_leader or leader is None:
                continue
            for member in replica.core.membership.voters:
                if member.address == address:
                    reply = HeartbeatReply(
                        member.id,
                        replica.id,
                        replica.core.term,
                        leader.replication.round,
                        replica.core.log.last.index,
                    )
                    replica.receive(reply, address)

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
            reply_commits_unverified_entries, ("test",),
            tests("tests/raft/test_paper_reads.py::"
                  "test_read_reply_does_not_commit_unmatched_entries")),
        Row("J04", "the staleness limit is ignored", never_stale, ("C6",), readers()),
        Row("J05", "a read index resets staleness before it is applied",
            read_index_counts_before_apply, ("test", "C6"),
            tests("tests/raft/test_freshness.py::"
                  "test_reply_counts_only_once_its_index_is_applied")),
        Row("J06", "causal tokens are ignored", ignore_causal_tokens, ("test", "C6"),
            tests("tests/shardkv/group/server/test_replica_reads.py::"
                  "test_session_read_ahead_of_the_replica_waits_for_a_barrier")),
        Row("J07", "causal tokens compare indexes without epochs", tokens_ignore_epochs,
            ("test", "C6"), tests("tests/shardkv/group/server/test_replica_reads.py::"
                                  "test_replica_does_not_cover_a_mark_from_a_newer_epoch")),
        Row("J08", "a listing includes a shard that is not being served", list_unserved_shards,
            ("C9",), readers()),
        Row("J09", "a listing stops after the first page of each shard",
            stop_after_first_page, ("test",),
            tests(scenarios + "test_page_is_limited_to_1000_rows_or_1_mib")),
        Row("H11", "a heartbeat response confirms every group of its sender",
            reply_confirms_every_group, ("test", "R14"),
            tests(scenarios + "test_heartbeat_reply_for_one_group_confirms_no_other")),
    ]  # fmt: skip
