"""Tests for the attributes and policies of errors, and the mapping from replies to errors."""

import pickle
from pathlib import Path

import pytest

import shardkv
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv import errors
from shardkv.common.types import Answer, Code
from shardkv.errors import ShardKVError
from shardkv.protocol.answer_errors import error_of

SHARD, GROUP = ShardId(5), GroupId(2)


@pytest.mark.parametrize(
    ("answer", "kind", "text", "retriable", "config_is_stale"),
    [
        (Answer(Code.VERSION_MISMATCH, (3,)), errors.VersionMismatch, "version 3", False, False),
        (Answer(Code.VERSION_MISMATCH, (0,)), errors.VersionMismatch, "absent", False, False),
        (Answer(Code.VALUE_TOO_LONG, (1048577,)), errors.ValueTooLong, "1048577", False, False),
        (Answer(Code.SESSION_EXPIRED), errors.SessionExpired, "expired", False, False),
        (Answer(Code.SEQUENCE_STALE), errors.SequenceStale, "acknowledged", False, False),
        (Answer(Code.SEQUENCE_OVER_WINDOW, (64,)), errors.WindowFull, "at most 64", True, False),
        (Answer(Code.SEQUENCE_REUSED), errors.SequenceReused, "number reused", False, False),
        (Answer(Code.SESSIONS_FULL, (9,)), errors.Overloaded, "9 open sessions", True, False),
        (Answer(Code.WRONG_GROUP, (7,)), errors.WrongGroup, "shard 5 in config 7", True, True),
        (Answer(Code.NOT_READY, (7, 1)), errors.ShardNotReady, "from group 1 to", True, False),
        (Answer(Code.STALE_CONFIG, (7,)), errors.StepRefused, r"STALE_CONFIG \(7,\)", False, False),
        (
            Answer(Code.CONFIG_OUT_OF_ORDER, (7,)),
            errors.StepRefused,
            "CONFIG_OUT_OF_ORDER",
            False,
            False,
        ),
        (
            Answer(Code.MIGRATION_IN_PROGRESS, (7,)),
            errors.StepRefused,
            "MIGRATION_IN_PROGRESS",
            False,
            False,
        ),
        (Answer(Code.TRANSFER_MISMATCH), errors.StepRefused, "TRANSFER_MISMATCH", False, False),
        (Answer(Code.BAD_COMMAND), errors.BadCommand, "group 2", False, False),
    ],
)
def test_each_error_code_maps_to_its_exception_and_policy(
    answer: Answer, kind: type[ShardKVError], text: str, retriable: bool, config_is_stale: bool
) -> None:
    error = error_of(answer, shard=SHARD, group=GROUP)

    assert type(error) is kind
    assert (error.retriable, error.config_is_stale) == (retriable, config_is_stale)
    with pytest.raises(kind, match=text):
        raise error


@pytest.mark.parametrize("code", [code for code in Code if code is not Code.OK])
def test_errors_survive_pickling(code: Code) -> None:
    """Process pools pickle errors. One that cannot be rebuilt breaks or hangs the pool."""
    error = error_of(Answer(code, (7, 1, 3)), shard=SHARD, group=GROUP)
    assert error is not None

    for original in (error, errors.TooStale(2, None), errors.NotOneShard(1, SHARD, ShardId(6))):
        there = pickle.loads(pickle.dumps(original))

        assert type(there) is type(original)
        assert (str(there), vars(there)) == (str(original), vars(original))


def test_operation_errors_are_exported_and_documented() -> None:
    """A program must be able to import every error that it may have to catch."""
    refusals = [
        Code.VERSION_MISMATCH,
        Code.VALUE_TOO_LONG,
        Code.IDEMPOTENCY_KEY_REUSED,
        Code.TOO_MANY_IDEMPOTENCY_KEYS,
    ]
    answers = [error_of(Answer(code, (7,)), shard=SHARD, group=GROUP) for code in refusals]
    guide = (Path(__file__).parents[2] / "docs/python.md").read_text()

    for kind in {errors.DiskFull, errors.DataUnusable, *map(type, answers)}:
        assert getattr(shardkv, kind.__name__) is kind
        assert f"`{kind.__name__}`" in guide


def test_ok_is_no_error() -> None:
    assert error_of(Answer(Code.OK, (1,)), shard=SHARD, group=GROUP) is None


def test_every_code_except_ok_maps_to_an_error() -> None:
    facts = (1, 2, 3)

    mapped = [error_of(Answer(code, facts), shard=SHARD, group=GROUP) for code in Code]

    assert mapped.count(None) == 1


def test_outcome_unknown_is_distinct_and_not_retriable() -> None:
    """A retry with a new sequence number could apply the write twice."""
    assert not errors.OutcomeUnknown.retriable
    assert errors.OutcomeUnknown.__bases__ == (ShardKVError,)
    assert errors.Unavailable.retriable


def test_codes_keep_their_numbers() -> None:
    """Codes are stored in sessions and sent to clients, so their values must never change."""
    assert {code.name: code.value for code in Code} == {
        "OK": 0,
        "VERSION_MISMATCH": 1,
        "VALUE_TOO_LONG": 2,
        "IDEMPOTENCY_KEY_REUSED": 3,
        "CHECK_FAILED": 4,
        "NOT_A_NUMBER": 5,
        "LOCK_CONFLICT": 6,
        "ABORTED": 7,
        "SUPERSEDED": 8,
        "RANGE_TOO_LARGE": 9,
        "SESSION_EXPIRED": 10,
        "SEQUENCE_STALE": 11,
        "SEQUENCE_OVER_WINDOW": 12,
        "SEQUENCE_REUSED": 13,
        "SESSIONS_FULL": 14,
        "TOO_MANY_IDEMPOTENCY_KEYS": 15,
        "TOO_MANY_INDEXES": 16,
        "NO_INDEX": 17,
        "WRONG_GROUP": 20,
        "NOT_READY": 21,
        "SHARD_NOT_LOCAL": 23,
        "TRANSACTION_NOT_FOUND": 24,
        "FEATURE_LEVEL_TOO_LOW": 25,
        "KEY_LOCKED": 26,
        "DEFERRED": 27,
        "UNIQUE_CHECK_NEEDED": 18,
        "STALE_CONFIG": 30,
        "CONFIG_OUT_OF_ORDER": 31,
        "MIGRATION_IN_PROGRESS": 32,
        "TRANSFER_MISMATCH": 33,
        "BAD_COMMAND": 40,
    }
