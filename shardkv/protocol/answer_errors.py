"""The exception for each code with which a group rejects a request."""

from collections.abc import Sequence
from typing import Final

from raft.types import GroupId
from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.limits import INDEXES_MAX, RANGE_BYTES_MAX, RANGE_KEYS_MAX
from shardkv.common.types import Answer, Code, KeyVersion
from shardkv.errors import (
    MISSING_INDEX,
    BadCommand,
    CheckFailed,
    IdempotencyKeyReused,
    InvalidArgument,
    NoIndex,
    NotANumber,
    OutcomeUnknown,
    Overloaded,
    SequenceReused,
    SequenceStale,
    SessionExpired,
    ShardKVError,
    ShardNotReady,
    StepRefused,
    TooManyIdempotencyKeys,
    Unavailable,
    UniqueCheckNeeded,
    ValueTooLong,
    VersionMismatch,
    WindowFull,
    WrongGroup,
    not_applied,
)

OF_A_TRANSACTION: Final = (
    *(Code.CHECK_FAILED, Code.NOT_A_NUMBER, Code.RANGE_TOO_LARGE),
    *(Code.TOO_MANY_INDEXES, Code.NO_INDEX),
)
"""Rejections that are specific to transactions and also reveal the state of a key."""
OF_AN_OPERATION: Final = (Code.VERSION_MISMATCH, Code.VALUE_TOO_LONG)
"""Rejections that include the index of the operation when they refer to a batch."""
_EXCEEDED_LIMITS: Final = {
    Code.RANGE_TOO_LARGE: (
        f"the ranges of a transaction are limited to {RANGE_KEYS_MAX} keys and "
        f"{RANGE_BYTES_MAX} bytes of values, including internal rows; narrow the range"
    ),
    Code.TOO_MANY_INDEXES: f"a shard is limited to {INDEXES_MAX} indexes; drop one first",
}
_OBSTACLES: Final = {
    Code.KEY_LOCKED: "a transaction has locked the key in shard {shard}",
    Code.DEFERRED: "an older transaction has reserved a range in shard {shard}",
    Code.LOCK_CONFLICT: "another transaction has locked a key in shard {shard}",
    Code.ABORTED: "the transaction was aborted before its commit reached the home shard",
    Code.FEATURE_LEVEL_TOO_LOW: "group {group} does not accept transactions yet",
}


def error_of(answer: Answer, *, shard: ShardId, group: GroupId) -> ShardKVError | None:
    """Return the exception for a response from `group` about `shard`, or None if it is OK.

    `types.Code` documents the `details` of each code.
    """
    code, details = answer
    match code:
        case Code.OK:
            return None
        case Code.VERSION_MISMATCH:
            version, *operation = details
            return _with_operation(VersionMismatch(KeyVersion(version)), operation)
        case Code.VALUE_TOO_LONG:
            size, *operation = details
            return _with_operation(ValueTooLong(size), operation)
        case Code.CHECK_FAILED:
            check, version, *more = details
            return CheckFailed(check, KeyVersion(version), is_range=more == [True])
        case Code.RANGE_TOO_LARGE | Code.TOO_MANY_INDEXES:
            return InvalidArgument(_EXCEEDED_LIMITS[code])
        case Code.NO_INDEX:
            return NoIndex(MISSING_INDEX.format(shard))
        case Code.NOT_A_NUMBER:
            return _with_operation(NotANumber(), details)
        case Code.IDEMPOTENCY_KEY_REUSED:
            return IdempotencyKeyReused()
        case Code.TOO_MANY_IDEMPOTENCY_KEYS:
            return TooManyIdempotencyKeys(answer.limit)
        case _ if code in _OBSTACLES:
            return Unavailable(_OBSTACLES[code].format(shard=shard, group=group))
        case Code.SESSION_EXPIRED:
            return SessionExpired()
        case Code.SEQUENCE_STALE:
            return SequenceStale()
        case Code.SEQUENCE_OVER_WINDOW:
            return WindowFull(answer.limit)
        case Code.SUPERSEDED:
            return not_applied("a later write by the same client superseded this one")
        case Code.TRANSACTION_NOT_FOUND:
            return OutcomeUnknown(f"shard {shard} no longer has a record of the transaction")
        case Code.SEQUENCE_REUSED:
            return SequenceReused()
        case Code.SESSIONS_FULL:
            return Overloaded(
                f"shard {shard} has reached its limit of {answer.limit} open sessions; idle "
                "sessions are closed after 2 minutes"
            )
        case Code.WRONG_GROUP:
            return WrongGroup(shard, group, ConfigNumber(answer.config_number))
        case Code.NOT_READY:
            number, source, *_ = details
            return ShardNotReady(shard, group, ConfigNumber(number), GroupId(source))
        case Code.SHARD_NOT_LOCAL:
            return WrongGroup(ShardId(answer.shard), group, ConfigNumber(0))
        case Code.UNIQUE_CHECK_NEEDED:
            prefix_bytes, *operation = details
            return _with_operation(UniqueCheckNeeded(prefix_bytes), operation)
        case Code.BAD_COMMAND:
            return BadCommand(f"group {group} does not recognize the command")
        case _:  # The other codes reject a configuration or a step of a migration.
            return StepRefused(code, details)


def _with_operation(error: ShardKVError, details: Sequence[int]) -> ShardKVError:
    """Record which operation of a batch or transaction was rejected, if the response says so."""
    if details:
        error.operation, *_ = details
    return error
