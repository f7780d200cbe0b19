"""The stable names of errors, which the HTTP and gRPC APIs report for programs to branch on."""

from typing import Final

from shardctrler import errors as controller
from shardkv import errors, file_errors

_TYPES: Final[dict[type, str]] = {
    errors.InvalidArgument: "bad-request",
    errors.KeyTooLong: "key-too-long",
    errors.ValueTooLong: "value-too-long",
    errors.BatchTooLong: "batch-too-long",
    errors.TransactionTooLong: "transaction-too-long",
    errors.NotOneShard: "not-one-shard",
    errors.VersionMismatch: "version-mismatch",
    errors.CheckFailed: "check-failed",
    errors.NotANumber: "not-a-number",
    errors.IdempotencyKeyReused: "idempotency-key-reused",
    errors.SequenceReused: "request-id-reused",
    errors.TooManyIdempotencyKeys: "too-many-idempotency-keys",
    errors.Overloaded: "overloaded",
    errors.WindowFull: "overloaded",
    errors.DiskFull: "disk-full",
    errors.OutcomeUnknown: "outcome-unknown",
    errors.NotEnoughReplicas: "not-enough-replicas",
    errors.PermissionDenied: "not-allowed",
    errors.Unauthenticated: "login-required",
    errors.InvalidCredentials: "wrong-login",
    errors.TokenExpired: "token-expired",
    errors.TooManyLogins: "too-many-logins",
    file_errors.IsAFile: "is-a-file",
    file_errors.NotAFile: "not-a-file",
    file_errors.NoSuchFile: "key-not-found",
    file_errors.FileExists: "version-mismatch",
    file_errors.FileDamaged: "file-damaged",
    controller.OutcomeUnknown: "outcome-unknown",
    controller.ConfigChanged: "configuration-changed",
    controller.ChangeRefused: "change-refused",
}
"""Wire format: clients compare these names. A subclass that is not listed has its parent's."""


def error_type(error: errors.ShardKVError | controller.ShardCtrlerError) -> str:
    """Return the name of an error, such as `version-mismatch`."""
    if isinstance(error, errors.KeyTooLong) and error.operation is not None:
        return "bad-request"  # Over HTTP, `key-too-long` means that the URL is too long.
    return next((_TYPES[kind] for kind in type(error).__mro__ if kind in _TYPES), "unavailable")
