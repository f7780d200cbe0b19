"""Error responses as problem documents (RFC 9457), and the mapping from store errors to them.

`type` is `/problems/` followed by a short, stable name that clients can match. `detail` says what
failed, which limit applies and what to do. It contains only the store's own messages, and reveals
nothing about an internal error.
"""

import json
from http import HTTPStatus
from typing import Final

from shardctrler.errors import ShardCtrlerError
from shardkv import errors
from shardkv.errors import ShardKVError
from shardkv.frontend.error_types import error_row
from shardkv.http.limits import RETRY_SECONDS

MEDIA_TYPE: Final = "application/problem+json"
IDEMPOTENCY_RETRY_SECONDS: Final = 60.0
"""`Retry-After` for a shard that has reached its limit of idempotency keys.

Keys older than 24 hours are dropped once a minute.
"""
DETAIL_CHARACTERS_MAX: Final = 400

TITLES: Final = {status.value: status.phrase for status in HTTPStatus}


_CHALLENGE: Final = b'Bearer realm="shardkv"'
"""RFC 6750, section 3. Basic is not offered, so browsers never prompt for a password."""
AUTH_CHALLENGE: Final = ((b"www-authenticate", _CHALLENGE),)
_INVALID_TOKEN: Final = ((b"www-authenticate", _CHALLENGE + b', error="invalid_token"'),)
_INSUFFICIENT_SCOPE: Final = ((b"www-authenticate", _CHALLENGE + b', error="insufficient_scope"'),)
USE_FILES_HINT: Final = "use PUT /files/KEY for data of any size"


class Problem(Exception):
    """An error to report to the client as a problem document.

    Args:
        status: The HTTP status.
        name: The machine-readable name, such as `key-not-found`. It never changes.
        detail: The human-readable text: what failed, which limit applies and what to do.
        headers: Additional response headers.
        operation: The zero-based index of the failed operation in a batch.
        check: The zero-based index of the failed check in a transaction.
    """

    def __init__(
        self,
        status: int,
        name: str,
        detail: str,
        headers: tuple[tuple[bytes, bytes], ...] = (),
        operation: int | None = None,
        check: int | None = None,
    ) -> None:
        super().__init__(detail)
        self.status = status
        self.name = name
        self.headers = headers
        self.operation = operation
        self.check = check
        self.deleted: int | None = None  # How many keys a failed delete of many keys removed.
        self.detail = detail[:DETAIL_CHARACTERS_MAX]

    def body(self) -> bytes:
        """Return the problem document as JSON."""
        fields: dict[str, object] = {
            "type": f"/problems/{self.name}",
            "title": TITLES[self.status],
            "status": self.status,
            "detail": self.detail,
        }
        if self.operation is not None:
            fields["operation"] = self.operation
        if self.check is not None:
            fields["check"] = self.check
        if self.deleted is not None:
            fields["deleted"] = self.deleted
        return json.dumps(fields).encode()


class BadRequest(Problem):
    """An invalid request (status 400)."""

    def __init__(self, detail: str, *, operation: int | None = None) -> None:
        super().__init__(400, "bad-request", detail, operation=operation)


class UnknownOption(BadRequest):
    """A query parameter, JSON field or header that the route does not accept.

    Args:
        option: Its name, as the client sent it.
        rejection: What was rejected.
        hint: What to do, unless the route has a better hint (`WriteOptions.hint`).
    """

    def __init__(self, option: str, rejection: str, hint: str = "") -> None:
        super().__init__(f"{rejection}; {hint}" if hint else rejection)
        self.option = option
        self.rejection = rejection
        self.hint = hint


def retry_after(seconds: float = RETRY_SECONDS) -> tuple[tuple[bytes, bytes], ...]:
    """Return a `Retry-After` header, rounded to whole seconds and at least 1."""
    return ((b"retry-after", b"%d" % max(1, round(seconds))),)


def not_ready(detail: str) -> Problem:
    """Return the 503 problem for a request that cannot be served now and had no effect."""
    return Problem(503, "unavailable", detail, retry_after())


def shed(retry_seconds: float = RETRY_SECONDS) -> Problem:
    """Return the 429 problem for a request that admission control did not start."""
    detail = (
        "this node is overloaded; this attempt had no effect, but an earlier attempt may have "
        "been applied. Retry later"
    )
    return Problem(429, "overloaded", detail, retry_after(retry_seconds))


def problem_of(error: Problem | ShardKVError | ShardCtrlerError) -> Problem:
    """Convert a store or controller error to a problem. A problem is returned unchanged.

    `OutcomeUnknown` maps to 504, never 503. Clients retry a 503 automatically, which is unsafe for
    a request that may have been applied.
    """
    if isinstance(error, Problem):
        return error
    name, status, _ = error_row(error)
    text = str(error)
    if status == 413:
        text += f"; {USE_FILES_HINT}"
    elif name == "outcome-unknown":
        text += "; check whether it was applied before retrying"
    problem = Problem(status, name, text, _error_headers(error, status))
    if isinstance(error, ShardKVError):
        problem.operation, problem.deleted = error.operation, error.deleted
    if isinstance(error, errors.CheckFailed):
        problem.check = error.check
    return problem


def _error_headers(error: Exception, status: int) -> tuple[tuple[bytes, bytes], ...]:
    """Return the headers that tell the client when to retry or how to authenticate."""
    match error:
        case errors.Overloaded():
            return retry_after(error.retry_seconds)
        case errors.TooManyIdempotencyKeys():
            return retry_after(IDEMPOTENCY_RETRY_SECONDS)
        case errors.InvalidCredentials():
            return _INVALID_TOKEN
        case errors.Unauthenticated():
            return AUTH_CHALLENGE
        case errors.PermissionDenied():
            return _INSUFFICIENT_SCOPE
    return retry_after() if status in (429, 503) else ()


def key_not_found() -> Problem:
    return Problem(404, "key-not-found", "the key does not exist")


def no_such_path() -> Problem:
    return Problem(404, "no-such-path", "this path does not exist; see /docs")


def internal_error() -> Problem:
    """Return the problem for an internal error. The details go only to the node's log."""
    return Problem(
        500, "internal-error", "internal error; see the node's log. A write may have been applied"
    )
