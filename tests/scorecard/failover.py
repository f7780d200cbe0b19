"""Scorecard rows for the early election that follows the loss of a leader."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

RAFT = "tests/raft/test_failover.py::"
POWER = "tests/simulation/test_power_loss.py::"
TRANSPORT = "tests/labrpc/test_peer_down.py::"

_ROWS = (
    (
        "A30", "a follower campaigns without a pre-vote when its leader is reported down",
        RAFT + "test_false_reports_at_a_minority_never_depose_the_leader",
        Edit(
            "raft.core.raft",
            "state.election_deadline = state.failover.first_attempt(now)",
            "self._become_candidate(now, transfer_leadership=False)",
        ),
    ),
    (
        "A31", "two early pre-votes that cross both continue",
        RAFT + "test_pre_votes_that_cross_on_a_slow_link_do_not_split_the_votes",
        Edit("raft.core.raft", "if failover.should_yield_to(request, state.log.last):",
             "if False:"),
    ),
    (
        "A32", "an early pre-vote is not repeated",
        RAFT + "test_pre_vote_is_retried_for_voter_with_late_peer_down_report",
        Edit("raft.core.raft", "failover.next_attempt(now)", "state.election_deadline"),
    ),
    (
        "A33", "a closed connection alone is reported as a dead peer",
        TRANSPORT + "test_two_probes_in_a_row_must_be_rejected",
        Edit("labrpc.grpc.client.liveness", "elif await _is_refusing(address):", "elif True:"),
    ),
    (
        "A34", "a peer is reported down while its own stream is open",
        TRANSPORT + "test_a_peer_whose_own_stream_is_open_is_not_reported",
        Edit("labrpc.grpc.transport", "server.wire.has_feed_from(name)", "False"),
    ),
    (
        "A35", "a silent leader is reported down although its machine responds",
        POWER + "test_stalls_shorter_than_the_election_timeout_change_no_term",
        Edit("raft.host.silent_leaders", "await is_unreachable(address) and ", ""),
    ),
    (
        "A36", "two pre-votes that follow simultaneous timeouts both continue",
        RAFT + "test_simultaneous_election_timeouts_do_not_split_the_votes",
        Edit("raft.core.raft", "if state.leader != NO_REPLICA:  # another", "if False:  # another"),
    ),
)  # fmt: skip


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(test))
