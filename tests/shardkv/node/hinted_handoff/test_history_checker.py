"""Tests that the hinted write checker rejects the outcomes that the manual forbids.

`tests/processes/test_hinted_under_faults.py` uses this checker.
"""

import pytest

from tests.support.hinted_ledger import Ledger, Outcome, Write


def hinted(client: str, value: bytes | None, at: float, node: str = "n1") -> Write:
    return Write(client, value, at, at + 1, Outcome.HINTED, node)


def applied(client: str, value: bytes | None, at: float) -> Write:
    return Write(client, value, at, at + 1, Outcome.APPLIED)


CONFLICT = [hinted("a", b"1", 10), applied("b", b"2", 20)]
DELETED = [hinted("a", b"1", 10), applied("b", None, 20)]
DELETING = [hinted("a", None, 10), applied("b", b"2", 20)]
FAILOVER = [hinted("a", b"1", 10), hinted("a", b"2", 20, "n2")]
CASES = {
    "a sibling": (CONFLICT, b"2", [b"1"], ""),
    "a dropped put": (CONFLICT, b"2", [], "lost"),
    "an overwrite": (CONFLICT, b"1", [], "lost"),
    "two deliveries": (CONFLICT, b"2", [b"1", b"1"], "duplicates"),
    "an invented value": (CONFLICT, b"3", [b"1"], "never written"),
    "a resurrection": (DELETED, b"1", [], "lost"),
    "a deletion as a sibling": (DELETING, b"2", [None], ""),
    "a dropped delete": (DELETING, b"2", [], "lost"),
    "a failover": (FAILOVER, b"2", [], ""),
    "a reordering": (FAILOVER, b"1", [], "lost"),
    "a needless sibling": (FAILOVER, b"2", [b"1"], "single writer"),
}


@pytest.mark.parametrize("case", CASES)
def test_the_final_state_of_a_key_is_checked(case: str) -> None:
    writes, value, siblings, expected = CASES[case]
    problems = Ledger({"key": writes}, [("n1", 0, 100)]).check("key", value, siblings)

    assert expected in problems[0] if expected else not problems
