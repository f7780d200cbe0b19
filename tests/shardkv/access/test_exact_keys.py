"""Tests that a permission on an exact key covers that key and its derived keys, and no others."""

import pytest

from shardkv.access.table import User
from shardkv.protocol.hinted_handoff import sibling_prefix

PERMISSIONS = User("web", read_keys=(b"t/1",), write_keys=(b"t/2",)).permissions


def test_an_exact_key_is_covered_with_its_lock_and_siblings() -> None:
    assert PERMISSIONS.may_read(b"t/1") and not PERMISSIONS.may_write(b"t/1")
    assert PERMISSIONS.may_list(sibling_prefix(b"t/1"))
    assert PERMISSIONS.may_read(b"t/2") and PERMISSIONS.may_write_hinted(b"t/2")
    assert PERMISSIONS.may_write(b"{t/2}/lock/7") and not PERMISSIONS.may_write(b"{t/1}/lock/7")


@pytest.mark.parametrize(
    "key",
    [b"", b"t/", b"t/20", b"t/2/", b"t/2\0", b"{t/2}", b"{t/}2", b"{t/20}/lock/7", b"{t/2}/x"],
)
def test_no_other_key_is_covered(key: bytes) -> None:
    assert not PERMISSIONS.may_read(key) and not PERMISSIONS.may_write(key)


@pytest.mark.parametrize("prefix", [b"", b"t/2", b"{t/2}", b"{t/2}/"])
def test_an_exact_key_is_not_a_prefix(prefix: bytes) -> None:
    assert not PERMISSIONS.may_list(prefix) and not PERMISSIONS.may_delete_prefix(prefix)
