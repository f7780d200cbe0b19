"""Checks that the accounting of the program tests detects each kind of failure."""

import pytest

from tests.programs.accounting import account_for


@pytest.mark.parametrize(
    ("runs", "records", "complaint"),
    [
        ([], [], "lost"),
        ([3], [], "lost"),
        ([], [(3, True, 9)], "lost"),
        ([3], [(3, True, 8)], "lost"),
        ([3], [(3, False, None)], "unfinished"),
        ([3, 3], [(3, True, 9)], "repeated"),
        ([3, 4], [(3, True, 9)], "never submitted"),
    ],
)
def test_a_job_that_did_not_succeed_exactly_once_fails_the_check(
    runs: list[int], records: list[tuple[int, bool, object]], complaint: str
) -> None:
    with pytest.raises(AssertionError, match=complaint):
        account_for([3], [], runs, records).check(1)


def test_permitted_repeats_and_unacknowledged_jobs_are_counted() -> None:
    account = account_for([2, 3], [4, 5], [2, 3, 3, 4], [(2, True, 4), (3, True, 9)])

    account.check(2, may_repeat=[3])
    assert (account.once, account.repeated) == ([2], [3])
    assert (account.unacknowledged_ran, account.unacknowledged_dropped) == ([4], [5])
