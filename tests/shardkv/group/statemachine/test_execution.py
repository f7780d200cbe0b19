"""Tests for the steps that all client commands share: one write, and the result for its retries."""

from itertools import permutations, product

import msgpack
import pytest

from raft.disk.overlay import Overlay
from raft.host.sessions import SequenceCheck
from shardkv.common.limits import INTEGER_MAX, VALUE_BYTES_MAX
from shardkv.common.types import ABSENT, DONE, Answer, Code, KeyVersion, SessionId
from shardkv.group.statemachine import execution
from shardkv.protocol.commands import Batch, BatchWrite, Op, RaiseFeatureLevel, TrackKeys
from shardkv.protocol.files import HEAD
from shardkv.protocol.redis_segments import MARK
from tests.support.memory_rows import MemoryRows
from tests.support.shard_states import apply_all, sole_owner
from tests.support.stores import S0, append, ok, put, row, served


def appending_batch(seq: int, floor: int, if_version: KeyVersion | None = None) -> Batch:
    return Batch(S0, SessionId(1), seq, floor, (BatchWrite(Op.APPEND, b"k", b"x", if_version),))


@pytest.mark.parametrize("restarts", [False, True])
def test_retry_at_or_above_a_raised_floor_returns_its_result_without_a_second_write(
    restarts: bool,
) -> None:
    for seqs, floor in product(permutations(range(1, 5), 2), range(1, 6)):
        group = served()
        answers = {seq: group.apply(appending_batch(seq, 1)) for seq in seqs}
        if restarts:
            group.restart()
        answers[5] = group.apply(appending_batch(5, floor))

        for seq, answer in answers.items():
            expected = answer if seq >= floor else Answer(Code.SEQUENCE_STALE)
            assert group.apply(appending_batch(seq, 1)) == expected, (seqs, floor, seq)
        assert group.get(b"k") == row(b"xxx", 3), (seqs, floor)


def test_floor_of_a_retried_batch_fences_an_abandoned_command() -> None:
    group = served()
    assert group.apply(appending_batch(2, floor=1)) == ok(1)

    assert group.apply(appending_batch(2, floor=2)) == ok(1)

    assert group.apply(put(1, 1, b"k", b"late")) == Answer(Code.SEQUENCE_STALE)


def test_rejected_batch_stays_rejected_after_its_condition_becomes_true() -> None:
    group = served()
    conditional = appending_batch(1, 1, KeyVersion(1))
    rejection = group.apply(conditional)
    assert rejection.code is Code.VERSION_MISMATCH
    assert group.apply(put(1, 2, b"k", b"v")) == ok(1)

    assert group.apply(conditional) == rejection
    assert group.get(b"k") == row(b"v", 1)


def test_every_write_checks_its_condition_and_never_reuses_a_version() -> None:
    writes = [*product([Op.PUT, Op.APPEND, Op.DELETE], [False, True])]
    for steps in product(writes, repeat=3):
        group = served()
        machine, held = group.machine, group.machine.shards[S0]
        value, version, highest = b"", 0, 0
        for op, is_conditional in steps:
            for wrong in {0, max(version - 1, 0), version + 1} - {version}:
                answer = execution.write(machine, held, op, b"k", b"?", wrong, group.rows)
                assert answer == Answer(Code.VERSION_MISMATCH, (version,)), (steps, wrong)

            condition, data = version if is_conditional else None, b"%d" % highest
            answer = execution.write(machine, held, op, b"k", data, condition, group.rows)

            if op is Op.DELETE:
                value, version = b"", 0
            else:
                value = value + data if op is Op.APPEND else data
                version = highest = highest + 1
            assert answer == ok(version), steps
            assert group.get(b"k") == (row(value, version) if version else ABSENT), steps


def test_append_may_fill_a_value_exactly_to_the_size_limit() -> None:
    group = served()
    assert group.apply(put(1, 1, b"k", bytes(VALUE_BYTES_MAX - 1))) == ok(1)

    assert group.apply(append(1, 2, b"k", b"x")) == ok(2)
    rejection = Answer(Code.VALUE_TOO_LONG, (VALUE_BYTES_MAX + 1,))
    assert group.apply(append(1, 3, b"k", b"x")) == rejection


@pytest.mark.parametrize("level", [2, 3, 4])
def test_append_to_the_head_of_a_file_is_rejected_only_from_level_3(level: int) -> None:
    """Below that level, the group may have older replicas, which apply the append."""
    group = served()
    assert group.apply(RaiseFeatureLevel(level)) == DONE
    assert group.apply(put(1, 1, b"file", HEAD)) == ok(1)

    outcome = group.apply(append(1, 2, b"file", b"x")), group.get(b"file")

    if level < 3:
        assert outcome == (ok(2), row(HEAD + b"x", 2))
    else:
        assert outcome == (Answer(Code.VALUE_TOO_LONG, (INTEGER_MAX,)), row(HEAD, 1))


def test_only_a_transaction_that_checks_the_version_may_append_to_a_collection() -> None:
    effect = msgpack.packb(["HSET", b"field", b"value"])
    for verified, if_version, data in product((None, ()), (None, 1), (b"", b"text", effect)):
        group, _ = sole_owner()
        assert group.apply(put(1, 1, b"k", MARK)) == ok(1)
        machine, held = group.machine, group.machine.shards[S0]

        answer = execution.write(
            machine, held, Op.APPEND, b"k", data, if_version, group.rows, verified=verified
        )

        is_allowed = verified is not None and (not data or (data, if_version) == (effect, 1))
        assert (answer == ok(2)) == is_allowed, (verified, if_version, data)


def test_removal_reports_the_version_of_its_tombstone_and_whether_the_key_existed() -> None:
    group, _ = sole_owner()
    apply_all(group, TrackKeys(S0, (b"h/",)), put(1, 1, b"k", b"v"), put(1, 2, b"h/k", b"v"))
    held = group.machine.shards[S0]

    results = [execution.remove(held, key, group.rows) for key in (b"k", b"k", b"h/k", b"h/k")]

    assert results == [(0, 1), (0, 0), (3, 1), (4, 0)]


def test_buffered_puts_and_deletes_all_reach_the_rows() -> None:
    rows = MemoryRows({b"deleted": b"1", b"emptied": b"2", b"untouched": b"3"})
    overlay = Overlay(rows)
    overlay.delete(b"deleted")
    overlay.put(b"emptied", b"")
    overlay.put(b"new", b"4")

    execution.apply_buffered_writes(overlay, rows)

    assert rows.map == {b"emptied": b"", b"new": b"4", b"untouched": b"3"}


def test_fresh_command_cannot_be_turned_into_a_rejection() -> None:
    with pytest.raises(AssertionError):
        execution.session_rejection(served().machine, SequenceCheck.FRESH)
