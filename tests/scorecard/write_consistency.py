"""Scorecard rows for writes with `consistency="all"`."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

TESTS = "tests/simulation/test_write_consistency.py::"
SERVER, CLIENT = "shardkv.group.server.replica_waits", "shardkv.client.replica_waits"

_ROWS = (
    (
        "D50", "a voter counts as having entries that were only sent to it",
        "test_write_waits_for_a_voter_with_a_slow_disk",
        Edit(SERVER, "else progress.match", "else progress.next - 1"),
    ),
    (
        "D51", "the leader skips a voter that is down by default",
        "test_write_fails_if_too_few_replicas_confirm_it",
        Edit(SERVER, "self._write_quorum or len(voters)", "self._write_quorum"),
    ),
    (
        "D52", "a group confirms a write for a shard that has left it",
        "test_wait_follows_a_shard_to_the_voters_of_its_new_group",
        Edit(SERVER, "map(server.machine.refusal_for, ", "map(lambda _: None, "),
    ),
    (
        "D53", "a new leader measures the followers' lag against what its predecessor awaited",
        "test_reelected_leader_waits_for_a_voter_whose_progress_it_has_yet_to_learn",
        Edit(SERVER, "awaited is None or awaited.term < term", "awaited is None"),
    ),
    (
        "D54", "an error after the commit claims that nothing was written",
        "test_failure_after_the_commit_never_claims_that_nothing_was_written",
        Edit(CLIENT, "except NotEnoughReplicas:", "except ShardKVError:"),
    ),
    (
        "D55", "a wait joins a call whose read barrier started before its write",
        "test_write_does_not_share_a_call_that_was_sent_before_it",
        Edit(CLIENT, "self._next = None\n                left =", "left ="),
    ),
)  # fmt: skip


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(TESTS + test))
