"""Mutation tests that verify that each scenario in `test_field_bugs_*.py` can fail.

A table pairs each scenario with a safeguard to patch out. Where this code has an equivalent of the
component that caused the original bug, the patch targets that component.
"""

import inspect
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import raft.core.election
import raft.core.raft
from labrpc.sim.loop import SimulationError
from raft.core.config import Mode, RaftConfig
from raft.core.election import Candidacy
from raft.core.leader import Leader
from raft.core.log import Log
from raft.core.membership import leave_joint
from raft.core.messages import AppendReply, HeartbeatReply, RequestVote, VoteReply
from raft.core.progress import Progress
from raft.core.quorum import VoterConfig, VoteResult
from raft.core.raft import Raft
from raft.core.reads import ForwardedReads
from raft.core.ready import ReadState, Ready
from raft.core.state import State
from raft.disk.records import ReplicaRecord
from raft.errors import Compacted
from raft.types import EntryId, Index, ReplicaId, Term
from tests.raft import test_field_bugs_elections as elections
from tests.raft import test_field_bugs_fuzzy as fuzzy
from tests.raft import test_field_bugs_reads as reads
from tests.raft import test_field_bugs_replication as replication
from tests.raft import test_field_bugs_snapshots as snapshots
from tests.raft import test_field_bugs_storage as storage
from tests.raft import test_field_bugs_transfer as transfer
from tests.raft import test_safeguards as safeguards
from tests.scorecard import raft_host
from tests.support.chaos import ChaosNode
from tests.support.hosts import GID, UUID

ROOT = Path(__file__).parents[2]
Patch = pytest.MonkeyPatch
NOTICED = (AssertionError, SimulationError, LookupError, ValueError, TypeError, TimeoutError)


def small_terms_say_nothing(patch: Patch) -> None:
    """Ignore requests with a lower term, and grant pre-votes in the voter's own term."""
    answer = raft.core.election.handle_vote_request

    def broken(state: State, request: RequestVote, now: float) -> None:
        answer(state, request, now)
        said = state.messages[-1]
        if request.pre and isinstance(said, VoteReply) and said.granted:
            state.messages[-1] = said._replace(term=state.term)

    patch.setattr(raft.core.election, "handle_vote_request", broken)
    patch.setattr(raft.core.election, "reject_vote_request", lambda state, request: None)


def old_leaders_hear_nothing(patch: Patch) -> None:
    settle = Raft._handle_term_mismatch

    def broken(self: Raft, message: Any, now: float) -> bool:
        return False if message.term < self.term else settle(self, message, now)

    patch.setattr(Raft, "_handle_term_mismatch", broken)


def a_step_down_leaves_the_leader_at_work(patch: Patch) -> None:
    become = Raft._become_follower

    def broken(self: Raft, *args: Any) -> None:
        led = self._leader
        become(self, *args)
        self._leader = led

    patch.setattr(Raft, "_become_follower", broken)


def no_vote_for_oneself_when_leaving(patch: Patch) -> None:
    counts = Candidacy.record_vote

    def broken(self: Candidacy, state: State, reply: VoteReply) -> VoteResult:
        voters = [member.id for member in state.log.membership.voters]
        if reply.source == state.id and state.id not in voters:
            return VoteResult.PENDING
        return counts(self, state, reply)

    patch.setattr(Candidacy, "record_vote", broken)


def no_prevote_and_no_check_of_the_quorum(patch: Patch) -> None:
    patch.setattr(RaftConfig, "checks_quorum", property(lambda self: False))


def everybody_must_agree(patch: Patch) -> None:
    def broken(self: VoterConfig, acked: Callable[[ReplicaId], int]) -> int:
        return min((acked(voter) for voter in self.all_voters), default=0)

    patch.setattr(VoterConfig, "quorum_acked", broken)


def a_blank_node_gets_its_old_name(patch: Patch) -> None:
    """Re-create a wiped node's replica under its old ID, as an operator or start script might."""
    start = ChaosNode.start

    async def broken(self: ChaosNode, *, create: bool = False) -> Any:
        host = await start(self, create=create)
        if create and len(self.world.nodes) == 3 and self._boot > 1:
            number = ReplicaId(int(self.name.removeprefix("n")))
            await host.create_replica(ReplicaRecord(GID, UUID, number, incarnation=1))
            await self.start_replica(GID)
        return host

    patch.setattr(ChaosNode, "start", broken)


def no_term_is_zero(patch: Patch) -> None:
    term = Log.term

    def broken_term(self: Log, index: Index) -> Term:
        try:
            return term(self, index) if index <= self.last.index else Term(0)
        except Compacted:
            return Term(0)

    def broken_holds(self: Log, entry: EntryId) -> bool:
        return broken_term(self, entry.index) == entry.term

    patch.setattr(Log, "term", broken_term)
    patch.setattr(Log, "matches", broken_holds)


def a_late_rejection_is_believed(patch: Patch) -> None:
    patch.setattr(Progress, "expects_rejection", lambda self, prev: True)


def acknowledged_before_the_save(patch: Patch) -> None:
    ready = Raft.ready

    def broken(self: Raft) -> Ready:
        effects = ready(self)
        acks = tuple(m for m in effects.messages if isinstance(m, AppendReply))
        rest = tuple(m for m in effects.messages if not isinstance(m, AppendReply))
        early: Any = (*effects.early_messages, *acks)
        return effects._replace(early_messages=early, messages=rest)

    patch.setattr(Raft, "ready", broken)


def joint_is_left_at_once(patch: Patch) -> None:
    become = Raft._become_leader

    def broken(self: Raft, now: float) -> None:
        become(self, now)
        at = self._state.log.membership
        if at.outgoing and self._leader is not None:
            self._leader._append_membership(leave_joint(at))

    patch.setattr(Raft, "_become_leader", broken)


def a_transfer_never_expires(patch: Patch) -> None:
    start = Leader.start_transfer

    def broken(self: Leader, to: ReplicaId) -> None:
        start(self, to)
        if self.transfer is not None:
            self.transfer = self.transfer._replace(expires_at=float("inf"))

    patch.setattr(Leader, "start_transfer", broken)


def early_reads_are_dropped(patch: Patch) -> None:
    read = Leader.handle_read

    def broken(self: Leader, asked: Any) -> None:
        if self.has_committed_in_term:
            read(self, asked)

    patch.setattr(Leader, "handle_read", broken)


def any_answer_confirms_reads(patch: Patch) -> None:
    def broken(self: Leader, reply: HeartbeatReply, now: float) -> None:
        self.reads.start_round(self.replication.round)
        self.reads.confirm(2**62)

    patch.setattr(Leader, "handle_heartbeat_reply", broken)


def any_answer_is_the_answer(patch: Patch) -> None:
    def broken(self: ForwardedReads, reply: Any) -> None:
        for context in self._requested_at:
            self._state.reads.append(ReadState(context, reply.index))
        self._requested_at = {}

    patch.setattr(ForwardedReads, "handle_reply", broken)


def restored_by_half_and_going_on(patch: Patch) -> None:
    raft_host.never_stop_replica(patch)


def quorum_of_one_for_reads(patch: Patch) -> None:
    safeguards.read_without_a_quorum(patch)
    raft_host.read_on_a_follower(patch)


@dataclass(frozen=True)
class Bug:
    scenario: Callable[..., None]
    breaks: Callable[[Patch], None]
    arguments: tuple[Any, ...] = ()
    tries: Sequence[tuple[Any, ...]] = ()
    """Alternatives to `arguments`, usually seeds. At least one must detect the bug."""

    def __str__(self) -> str:
        return f"{self.scenario.__name__.removeprefix('test_')}-{self.breaks.__name__}"


ONE_WAY = elections.test_three_nodes_make_progress_under_asymmetric_partition
SLOW_VOTES = fuzzy.test_hashicorp_fuzzy_slow_votes

TABLE = (
    Bug(
        elections.test_etcd_8243_low_term_node_does_not_block_election,
        small_terms_say_nothing,
    ),
    Bug(
        elections.test_etcd_8501_node_with_high_term_and_short_log_rejoins,
        old_leaders_hear_nothing,
    ),
    Bug(
        elections.test_hashicorp_695_higher_term_heartbeat_cannot_race_with_append,
        a_step_down_leaves_the_leader_at_work,
    ),
    Bug(
        elections.test_hashicorp_695_partitions_that_heal_while_clients_write,
        a_step_down_leaves_the_leader_at_work,
        (0,),
    ),
    Bug(
        elections.test_scylladb_10618_outgoing_voter_votes_for_itself,
        no_vote_for_oneself_when_leaving,
    ),
    Bug(
        elections.test_howard_2020_leader_is_stable_under_partial_connectivity,
        no_prevote_and_no_check_of_the_quorum,
    ),
    Bug(ONE_WAY, no_prevote_and_no_check_of_the_quorum, ("leader", True, "all")),
    Bug(ONE_WAY, everybody_must_agree, ("leader", True, "one")),
    Bug(ONE_WAY, everybody_must_agree, ("leader", False, "all")),
    Bug(ONE_WAY, no_prevote_and_no_check_of_the_quorum, ("leader", False, "one")),
    Bug(ONE_WAY, no_prevote_and_no_check_of_the_quorum, ("follower", True, "all")),
    Bug(ONE_WAY, no_prevote_and_no_check_of_the_quorum, ("follower", True, "one")),
    Bug(ONE_WAY, everybody_must_agree, ("follower", False, "all")),
    Bug(ONE_WAY, everybody_must_agree, ("follower", False, "one")),
    Bug(
        elections.test_rethinkdb_wiped_node_does_not_vote_and_rejoins_with_new_id,
        a_blank_node_gets_its_old_name,
    ),
    Bug(fuzzy.test_hashicorp_fuzzy_leader_partitions, safeguards.commit_the_highest, (0,)),
    Bug(SLOW_VOTES, safeguards.vote_twice, tries=[(n, VoteReply, Mode.LAB) for n in range(5)]),
    Bug(SLOW_VOTES, safeguards.vote_twice, tries=[(n, RequestVote, Mode.LAB) for n in range(5)]),
    Bug(
        fuzzy.test_hashicorp_fuzzy_add_and_remove_members,
        safeguards.change_twice_at_once,
        tries=[(n,) for n in range(5)],
    ),
    Bug(
        replication.test_figure_8_old_term_entry_on_majority_is_not_committed,
        safeguards.commit_by_counting,
    ),
    Bug(replication.test_figure_8_with_disks_and_elections, safeguards.commit_by_counting),
    Bug(replication.test_etcd_raft_76f1249_a_compacted_term_matches_nothing, no_term_is_zero),
    Bug(
        replication.test_etcd_raft_8ecce32_paginated_apply_skips_no_entries,
        safeguards.skip_pages,
    ),
    Bug(
        replication.test_openraft_1501_late_rejection_is_not_treated_as_log_loss,
        a_late_rejection_is_believed,
    ),
    Bug(
        replication.test_tikv_994_acknowledged_entry_survives_power_loss,
        acknowledged_before_the_save,
    ),
    Bug(
        replication.test_camunda_60086_recovered_joint_config_commits_before_leave,
        joint_is_left_at_once,
    ),
    Bug(
        transfer.test_hashicorp_696_aborted_transfer_does_not_block_later_term,
        raft_host.a_transfer_outlives_its_term,
    ),
    Bug(
        transfer.test_hashicorp_493_leader_resumes_after_failed_transfer,
        a_transfer_never_expires,
    ),
    Bug(
        snapshots.test_hashicorp_697_snapshot_discards_conflicting_log_tail,
        safeguards.keep_the_tail,
    ),
    Bug(
        snapshots.test_scylladb_9551_snapshot_membership_overrides_log,
        safeguards.keep_the_tail,
    ),
    Bug(
        snapshots.test_redisraft_43_no_gap_between_the_snapshot_and_the_log,
        safeguards.compact_before_flush,
        (False,),
    ),
    Bug(
        snapshots.test_redisraft_52_no_divergence_after_crashes_and_partitions,
        safeguards.two_batches,  # duplicate elements
        tries=[(n,) for n in range(6)],
    ),
    Bug(
        snapshots.test_redisraft_52_no_divergence_after_crashes_and_partitions,
        safeguards.append_without_sync,  # lost elements
        tries=[(n,) for n in range(6)],
    ),
    Bug(
        snapshots.test_rqlite_2759_failed_restore_stops_only_that_replica,
        restored_by_half_and_going_on,
    ),
    Bug(
        reads.test_etcd_7331_new_leader_serves_no_read_at_stale_commit_index,
        safeguards.read_before_an_own_commit,
    ),
    Bug(
        reads.test_tikv_6340_follower_read_waits_for_leaders_first_commit,
        safeguards.read_before_an_own_commit,
    ),
    Bug(
        reads.test_etcd_12680_read_before_first_commit_is_queued,
        early_reads_are_dropped,
    ),
    Bug(
        reads.test_etcd_20418_acks_from_before_pause_confirm_no_later_read,
        any_answer_confirms_reads,
    ),
    Bug(
        reads.test_etcd_20418_late_read_reply_does_not_match_newer_request,
        any_answer_is_the_answer,
    ),
    Bug(
        reads.test_redisraft_18_restarted_minority_serves_no_reads,
        quorum_of_one_for_reads,
    ),
    Bug(
        reads.test_redisraft_19_deposed_leader_serves_no_stale_reads,
        safeguards.read_without_a_quorum,
    ),
    Bug(
        storage.test_etcd_13766_applied_index_and_data_commit_atomically,
        safeguards.two_batches,
    ),
    Bug(storage.test_etcd_14685_background_flush_does_not_split_an_entry, safeguards.two_batches),
    Bug(
        storage.test_tikv_994_power_loss_during_log_sync,
        safeguards.acknowledge_before_sync,
        (0.05,),
    ),
)


@pytest.mark.long
@pytest.mark.parametrize("bug", TABLE, ids=str)
def test_scenario_detects_its_injected_bug(bug: Bug, monkeypatch: Patch) -> None:
    bug.breaks(monkeypatch)

    for arguments in bug.tries or (bug.arguments,):
        try:
            bug.scenario(*arguments)
        except NOTICED:
            return
    pytest.fail("nothing was noticed")


def test_every_scenario_is_in_the_table() -> None:
    modules = (elections, fuzzy, reads, replication, snapshots, storage, transfer)
    tests = [
        test
        for module in modules
        for name, test in inspect.getmembers(module, inspect.isfunction)
        if name.startswith("test_") and test.__module__ == module.__name__
    ]

    assert len(tests) > 25
    missing = {test.__name__ for test in tests} - {bug.scenario.__name__ for bug in TABLE}
    assert not missing


def test_field_bugs_page_lists_exactly_the_scenarios() -> None:
    """In tests/raft/field-bugs.md, a `::name` without a file refers to the preceding file."""
    page = (ROOT / "tests/raft/field-bugs.md").read_text()
    named: dict[str, list[str]] = {}
    for row in page.splitlines():
        file = ""
        for path, name in re.findall(r"`(tests/\S+?\.py)?(?:::(\w+))?`", row):
            file = path or file
            if file:
                named.setdefault(file, []).extend([name] if name else [])

    for file, names in named.items():
        source = (ROOT / file).read_text()
        for name in names:
            assert f"def {name}(" in source, f"{file}::{name}"
    for path in sorted(ROOT.glob("tests/*/test_field_bugs_*.py")):
        if path.stem.endswith(("can_fail", "membership")):
            continue
        tests = set(re.findall(r"^def (test_\w+)", path.read_text(), re.MULTILINE))
        missing = tests - {
            *named[str(path.relative_to(ROOT))],
            "test_scenario_detects_its_injected_bug",
        }
        assert not missing, f"not in tests/raft/field-bugs.md: {missing}"
