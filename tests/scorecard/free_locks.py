"""Scorecard rows for locks that are acquired on the calling thread."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

TESTS = "tests/shardkv/client/recipes/test_free_locks.py::test_"
MODULE = "shardkv.client.recipes.free_locks"

_ROWS = (
    (
        "FL1", "a thread holds a lock although its claim is not the first",
        TESTS + "waiters_keep_their_claims_and_their_order",
        Edit(MODULE, "self._status is not QueueStatus.FIRST or ", ""),
    ),
    (
        "FL2", "the sweep does not adopt a held claim",
        TESTS + "a_claim_that_was_overwritten_is_lost_and_spared[renewal]",
        Edit(MODULE, "claim.adopt()", "pass"),
    ),
    (
        "FL3", "a thread's release does not report a claim that was overwritten",
        TESTS + "a_claim_that_was_overwritten_is_lost_and_spared[exit]",
        Edit(MODULE, "Mismatch:\n            return False", "Mismatch:\n            return True"),
    ),
)  # fmt: skip


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(test))
