"""Tests for the texts of RPC errors."""

import pytest

from labrpc.errors import Unreachable, with_address


@pytest.mark.parametrize(
    ("failure", "expected"),
    [
        ("the transport is closed", "n1:74: the transport is closed"),
        ("n1:74: this node is shutting down", "n1:74: this node is shutting down"),
        ("no response from n1:74 within 1 s", "no response from n1:74 within 1 s"),
        ("n1:7400 cannot be reached", "n1:74: n1:7400 cannot be reached"),
    ],
)
def test_a_failure_names_its_address_once(failure: str, expected: str) -> None:
    assert with_address("n1:74", Unreachable(failure)) == expected
