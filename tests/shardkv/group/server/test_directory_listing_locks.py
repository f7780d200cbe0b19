"""Tests for when a listing may use the key directory, which knows nothing about write locks."""

import pytest

from shardkv.common.types import Code, SessionId
from shardkv.group.server.directory_pages import _is_readable
from shardkv.protocol.commands import (
    BatchWrite,
    Op,
    Prepare,
    RaiseFeatureLevel,
    TransactionId,
)
from tests.support.stores import S0, S1, S2, S3, A, B, Group, configures


@pytest.fixture
def group() -> Group:
    """A group that serves shards 0 to 2. A transaction is about to write d and m in shard 1."""
    group = Group(A)
    group.apply(configures([A, A, A, B])[0])
    group.apply(RaiseFeatureLevel(3))
    transaction = TransactionId(S3, SessionId(1), 1)
    writes = (BatchWrite(Op.PUT, b"d", b"new"), BatchWrite(Op.PUT, b"m", b"new"))
    prepare = Prepare(S1, group.open(S1), 1, 1, transaction, 1, (), writes)
    assert group.apply(prepare).code is Code.OK
    return group


@pytest.mark.parametrize(
    ("start", "end", "is_readable"),
    [
        pytest.param(b"", None, False, id="unbounded"),
        pytest.param(b"e", None, False, id="no-end-and-start-between-the-locks"),
        pytest.param(b"m", None, False, id="no-end-and-start-at-the-last-lock"),
        pytest.param(b"m\0", None, True, id="no-end-and-start-after-the-last-lock"),
        pytest.param(b"", b"d", True, id="end-at-the-first-lock"),
        pytest.param(b"", b"d\0", False, id="end-after-the-first-lock"),
        pytest.param(b"d\0", b"m", True, id="between-the-locks"),
        pytest.param(b"m", b"z", False, id="start-at-the-last-lock"),
    ],
)
def test_a_listing_uses_the_directory_only_if_its_range_has_no_write_lock(
    group: Group, start: bytes, end: bytes | None, is_readable: bool
) -> None:
    assert _is_readable(group.machine, (S0, S1, S2), start, end) is is_readable


def test_a_write_lock_in_a_shard_that_is_not_listed_is_ignored(group: Group) -> None:
    assert _is_readable(group.machine, (S0, S2), b"", None)


def test_a_listing_of_another_groups_shard_does_not_use_the_directory(group: Group) -> None:
    assert not _is_readable(group.machine, (S0, S3), b"", None)
