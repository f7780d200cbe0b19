"""How the HTTP and gRPC APIs report each error: a stable name to branch on, and a status."""

from typing import Final, NamedTuple

from shardctrler import errors as controller
from shardkv import errors


class ErrorRow(NamedTuple):
    """The name, HTTP status and gRPC status code of an error."""

    name: str
    http_status: int
    grpc_code: str


_ROWS: Final[dict[type, ErrorRow]] = {
    errors.InvalidArgument: ErrorRow("bad-request", 400, "INVALID_ARGUMENT"),
    errors.KeyTooLong: ErrorRow("key-too-long", 414, "INVALID_ARGUMENT"),
    errors.ValueTooLong: ErrorRow("value-too-long", 413, "INVALID_ARGUMENT"),
    errors.BatchTooLong: ErrorRow("batch-too-long", 413, "INVALID_ARGUMENT"),
    errors.TransactionTooLong: ErrorRow("transaction-too-long", 413, "INVALID_ARGUMENT"),
    # With another shard count, the keys might share a shard.
    errors.NotOneShard: ErrorRow("not-one-shard", 400, "FAILED_PRECONDITION"),
    errors.VersionMismatch: ErrorRow("version-mismatch", 412, "FAILED_PRECONDITION"),
    errors.CheckFailed: ErrorRow("check-failed", 412, "FAILED_PRECONDITION"),
    errors.UniqueViolation: ErrorRow("unique-violation", 409, "ALREADY_EXISTS"),
    errors.NotANumber: ErrorRow("not-a-number", 409, "FAILED_PRECONDITION"),
    errors.IdempotencyKeyReused: ErrorRow("idempotency-key-reused", 409, "FAILED_PRECONDITION"),
    errors.SequenceReused: ErrorRow("request-id-reused", 409, "FAILED_PRECONDITION"),
    errors.TooManyIdempotencyKeys: ErrorRow("too-many-idempotency-keys", 429, "RESOURCE_EXHAUSTED"),
    errors.Overloaded: ErrorRow("overloaded", 429, "RESOURCE_EXHAUSTED"),
    errors.WindowFull: ErrorRow("overloaded", 429, "UNAVAILABLE"),
    errors.DiskFull: ErrorRow("disk-full", 507, "RESOURCE_EXHAUSTED"),
    errors.OutcomeUnknown: ErrorRow("outcome-unknown", 504, "DEADLINE_EXCEEDED"),
    errors.NotEnoughReplicas: ErrorRow("not-enough-replicas", 504, "DEADLINE_EXCEEDED"),
    errors.PermissionDenied: ErrorRow("not-allowed", 403, "PERMISSION_DENIED"),
    errors.Unauthenticated: ErrorRow("login-required", 401, "UNAUTHENTICATED"),
    errors.InvalidCredentials: ErrorRow("wrong-login", 401, "UNAUTHENTICATED"),
    errors.TokenExpired: ErrorRow("token-expired", 401, "UNAUTHENTICATED"),
    errors.TooManyLogins: ErrorRow("too-many-logins", 429, "RESOURCE_EXHAUSTED"),
    errors.IsARedisCollection: ErrorRow("is-a-redis-collection", 409, "FAILED_PRECONDITION"),
    errors.IsAFile: ErrorRow("is-a-file", 409, "FAILED_PRECONDITION"),
    errors.NotAFile: ErrorRow("not-a-file", 409, "FAILED_PRECONDITION"),
    errors.NoSuchFile: ErrorRow("key-not-found", 404, "NOT_FOUND"),
    errors.FileExists: ErrorRow("version-mismatch", 412, "FAILED_PRECONDITION"),
    errors.FileDamaged: ErrorRow("file-damaged", 500, "FAILED_PRECONDITION"),
    controller.OutcomeUnknown: ErrorRow("outcome-unknown", 504, "DEADLINE_EXCEEDED"),
    controller.ConfigChanged: ErrorRow("configuration-changed", 409, "FAILED_PRECONDITION"),
    controller.ChangeRefused: ErrorRow("change-refused", 409, "FAILED_PRECONDITION"),
}
"""Wire format: clients compare these names. A subclass that is not listed has its parent's row."""


def error_row(error: errors.ShardKVError | controller.ShardCtrlerError) -> ErrorRow:
    """Return how to report an error."""
    if isinstance(error, errors.KeyTooLong) and error.operation is not None:
        return _ROWS[errors.InvalidArgument]  # Over HTTP, 414 means that the URL is too long.
    default = ErrorRow(
        "unavailable", 503, "UNAVAILABLE" if error.retriable else "FAILED_PRECONDITION"
    )
    return next((_ROWS[kind] for kind in type(error).__mro__ if kind in _ROWS), default)
