"""Tests for the advisory locks on files."""

import os

import pytest

from labrpc.system.descriptors import descriptors_of
from labrpc.system.locks import LockHeld, open_locked, try_lock, unlock


def test_a_second_open_is_refused_and_leaks_no_descriptor(tmp_path) -> None:
    held = open_locked(tmp_path / "lock")

    with pytest.raises(LockHeld, match=r"locked by .*process"):
        open_locked(tmp_path / "lock")

    assert descriptors_of(tmp_path / "lock") == [held]
    os.close(held)
    os.close(open_locked(tmp_path / "lock"))


def test_shared_locks_exclude_only_an_exclusive_one(tmp_path) -> None:
    with (tmp_path / "lock").open("w") as first, (tmp_path / "lock").open() as second:
        assert try_lock(first.fileno(), shared=True) and try_lock(second.fileno(), shared=True)
        assert not try_lock(first.fileno())
        unlock(second.fileno())
        assert try_lock(first.fileno())
