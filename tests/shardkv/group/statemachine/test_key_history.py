"""Tests that the tombstone table is bounded and never underestimates a key's last delete."""

from random import Random

import pytest

from shardkv.group.statemachine import key_history
from shardkv.group.statemachine.key_history import BUCKET_TOMBSTONES, KeyHistory
from shardkv.group.statemachine.rows import RowDamaged
from shardkv.protocol.commands import NO_STAMP, WriteStamp
from tests.support.memory_rows import MemoryRows


def tracking(prefix: bytes, horizon: int = 0) -> tuple[KeyHistory, MemoryRows]:
    history, rows = KeyHistory(b"s"), MemoryRows()
    history.track(rows, [prefix], horizon)
    return history, rows


def test_an_overflowing_table_only_overestimates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_history, "BUCKETS", 4)
    (history, rows), rng, deleted = tracking(b""), Random(1), {}
    for version in range(1, 2000):
        key = b"%d" % rng.randrange(300)
        history.record_delete(rows, key, version, NO_STAMP)
        deleted[key] = version

        assert history.last_delete(rows, key) == version
        other = rng.choice([*deleted])
        assert deleted[other] <= history.last_delete(rows, other) <= version
    assert sum(len(row) for _, row in rows.range(b"sh", b"si")) == 4 * (9 + 32 * BUCKET_TOMBSTONES)


def test_two_thousand_deletes_do_not_affect_other_keys() -> None:
    history, rows = tracking(b"")
    for version in range(1, 2001):
        history.record_delete(rows, b"deleted %d" % version, version, NO_STAMP)

    assert {history.last_delete(rows, b"other %d" % number) for number in range(200)} == {0}


def test_a_key_may_have_been_deleted_before_its_prefix_was_tracked() -> None:
    history, rows = tracking(b"cart/", 10)
    history.track(rows, [b"cart/", b""], 50)
    restarted = KeyHistory(b"s")
    restarted.load(rows)

    assert [restarted.last_delete(rows, key) for key in (b"cart/7", b"stock/7")] == [10, 50]


def test_a_stamp_is_current_until_someone_else_changes_the_key() -> None:
    (history, rows), stamp = tracking(b""), WriteStamp(5, 1)
    history.record_writer(rows, b"k", 7, stamp)
    assert [history.last_writer(rows, b"k", at)[1] for at in (7, 8)] == [True, False]

    history.record_delete(rows, b"k", 9, NO_STAMP)
    assert history.last_writer(rows, b"k", 0)[0] == NO_STAMP
    assert not [*rows.range(b"sw", b"sx")], "a deleted key leaves no row of its own"


@pytest.mark.parametrize("kind", [b"g", b"h", b"w"])
def test_a_truncated_row_stops_the_replica(kind: bytes) -> None:
    history, rows = tracking(b"cart/")
    history.record_delete(rows, b"cart/8", 3, NO_STAMP)
    history.record_writer(rows, b"cart/7", 4, WriteStamp(5, 1))
    ((key, row),) = rows.range(b"s" + kind, b"s" + kind + b"\xff")
    rows.put(key, row[:-1])

    with pytest.raises(RowDamaged):
        history.load(rows)
        history.last_delete(rows, b"cart/8")
        history.last_writer(rows, b"cart/7", 4)
