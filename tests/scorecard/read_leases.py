"""Scorecard rows for read leases."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

CORE = "tests/raft/test_leases.py::test_"
USERS = "tests/simulation/test_read_leases.py::test_only_a_single_get_relies_on_the_lease"
LEASES, LEADER, RAFT = "raft.core.leases", "raft.core.leader", "raft.core.raft"
REPLICA = "raft.host.replica"
DRIFT = CORE + "lease_on_the_slowest_clock_ends_before_the_hold_on_the_fastest"
ABORTED = CORE + "messages_of_an_aborted_transfer_do_not_break_a_later_lease"
RESTARTED = CORE + "restarted_follower_keeps_the_hold_that_it_may_have_granted"

_ROWS = (
    (
        "A40", "a lease does not allow for clock drift", DRIFT,
        Edit(LEASES, "HOLD_SECONDS * (1 - DRIFT_MAX) / (1 + DRIFT_MAX)", "HOLD_SECONDS * 0.9"),
    ),
    (
        "A41", "a lease counts from the arrival of its grants",
        CORE + "lease_counts_from_the_request_and_not_from_the_grant",
        Edit(LEASES, "stamp / STAMPS_PER_SECOND + LEASE_SECONDS", "self.clock() + LEASE_SECONDS"),
    ),
    (
        "A42", "a read does not check the lease against the clock",
        CORE + "paused_leader_notices_the_expiry_without_any_timer_or_message",
        Edit(LEADER, "lease.is_held(time)", "lease.is_held(lease._requested / 1e6 - 0.1)"),
    ),
    (
        "A43", "one grant is enough for a lease",
        CORE + "lease_needs_a_quorum_with_the_setting_on[5-3-0]",
        Edit(LEASES, "voters.quorum_acked(self._stamp_of)", "max([0, *self._grants.values()])"),
    ),
    (
        "A44", "a grant that was never requested counts",
        CORE + "grant_that_was_never_requested_does_not_count",
        Edit(LEASES, "< stamp <= self._requested:", "< stamp:"),
    ),
    (
        "A45", "the grant of a follower that lost data counts",
        CORE + "follower_that_lost_data_does_not_count",
        Edit(LEADER, "not progress.lost_data:\n            self.l", "True:\n            self.l"),
    ),
    (
        "A46", "a new leader serves leased reads before it commits in its term",
        CORE + "new_leader_serves_no_leased_read_before_it_commits_in_its_term",
        Edit(LEADER, "is_held(time) and self.has_committed_in_term", "is_held(time)"),
    ),
    (
        "A47", "a follower votes during its hold", DRIFT,
        Edit(RAFT, "if self._defer_if_held(request, now):", "if False:"),
    ),
    (
        "A48", "a follower obeys `TimeoutNow` during its hold", ABORTED,
        Edit(RAFT, "if self._defer_if_held(message, now):", "if False:"),
    ),
    (
        "A49", "a follower's election timeout ignores its hold",
        CORE + "election_timeout_does_not_start_a_campaign_during_the_hold",
        Edit(RAFT, "election_deadline = now + hold.remaining()", "election_deadline = now"),
    ),
    (
        "A50", "the turns of an early election ignore the hold",
        CORE + "early_election_waits_for_the_hold_and_no_longer",
        Edit(RAFT, "now += state.vote_hold.remaining()", "pass"),
    ),
    (
        "A51", "a replica grants a lease after it has forgotten its leader",
        CORE + "follower_that_forgot_its_leader_grants_nothing",
        Edit(RAFT, " and state.leader == request.source:", ":"),
    ),
    (
        "A52", "a node with leases off grants them",
        CORE + "lease_needs_a_quorum_with_the_setting_on[3-2-0]",
        Edit(RAFT, " and state.lease_clock is not None and ", " and "),
    ),
    (
        "A53", "a replica starts without a hold if leases are now off", RESTARTED + "[True]",
        Edit("raft.core.state", "granted=self.term > 0", "granted=leases.enabled"),
    ),
    (
        "A54", "a delayed release ends the hold of a restarted replica", RESTARTED + "[False]",
        Edit(
            LEASES,
            ">= self._granted:\n            self._granted_until =",
            ">= self._granted:\n            self._granted_until = self._startup_until =",
        ),
    ),
    (
        "A55", "a leader releases its followers but keeps its lease",
        CORE + "transfer_releases_the_hold[3]",
        Edit(LEASES, "self._grants.clear()", "pass"),
    ),
    (
        "A56", "a grant that crosses the release counts",
        CORE + "grant_that_crosses_the_release_does_not_count",
        Edit(LEASES, "max(self._released, ", "max(0, "),
    ),
    (
        "A57", "a delayed release ends a later hold", ABORTED,
        Edit(LEASES, "if (release.term, release.stamp) >= self._granted:", "if True:"),
    ),
    (
        "A58", "a lease is not recounted when the voters change",
        CORE + "grants_are_recounted_when_the_voters_change",
        Edit(
            LEADER,
            "if self.lease is not None:\n            self.lease.recount",
            "if self.lease is not None and not followers:\n            self.lease.recount",
        ),
    ),
    (
        "A59", "a leased read does not wait for the commit index to be applied",
        CORE + "leased_read_waits_until_the_commit_index_is_applied",
        Edit(REPLICA, "if index <= self.applied:", "if True:"),
    ),
    (
        "A60", "a stopped replica serves leased reads",
        CORE + "stopped_replica_serves_no_leased_read",
        Edit(REPLICA, "index() if self.stop_reason is None", "index() if True"),
    ),
    (
        "A61", "a snapshot of several keys relies on the lease", USERS + "[snapshot]",
        Edit("shardkv.group.server.group", "_uses_leases and len(operations) == 1", "_uses_leases"),
    ),
    (
        "A62", "the store's own reads rely on the lease", USERS + "[file_gc]",
        Edit("shardkv.group.server.group", " and not frame.wants_epochs", ""),
    ),
    (
        "A63", "a snapshot across groups relies on the lease", USERS + "[locked_snapshot]",
        Edit(
            "shardkv.client.txn.snapshots",
            "store._internals.read_row(key, retry_policy.remaining)",
            "store.get_row(key)",
        ),
    ),
    (
        "A64", "the lease clock stops while the machine is suspended",
        "tests/processes/test_read_leases.py::test_lease_clock_counts_the_time_suspended",
        Edit("shardkv.process.node", ", monotonic_with_suspend)", ", time.monotonic)"),
    ),
)  # fmt: skip


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(test))
