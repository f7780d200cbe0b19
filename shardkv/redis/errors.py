"""Mapping from store errors to Redis error replies.

Clients act on the first word of an error. Redis Cluster clients retry `TRYAGAIN`, so it is used
only if the command certainly had no effect. No client recognizes `OUTCOMEUNKNOWN`, so none retries
it automatically. During an outage, most commands get neither of them; see `outages.py`.
"""

import logging
from typing import Final

from shardkv.errors import (
    CheckFailed,
    DiskFull,
    InvalidArgument,
    InvalidCredentials,
    NotIndexable,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    ShardKVError,
    TokenExpired,
    TooManyLogins,
    TransactionCount,
    TransactionTooLong,
    Unauthenticated,
    Unavailable,
    UniqueViolation,
    ValueTooLong,
)
from shardkv.redis.data.replies import ErrorReply
from shardkv.util.text import one_line

log = logging.getLogger("shardkv.redis")

# Wire format: Redis clients choose an exception by the first word of each error in this module.
NO_AUTH: Final = "NOAUTH Authentication required."
COMMAND_ERRORS: Final = (ErrorReply, InvalidArgument, PermissionDenied, UniqueViolation)
"""One command causes these, and nothing is applied. The commands batched with it can run again."""


def loading_reply(why: ShardKVError) -> ErrorReply:
    """Return the reply for an unreachable cluster, which makes clients wait and retry."""
    return ErrorReply(f"LOADING the gateway has not reached the cluster: {one_line(str(why), 500)}")


def error_reply_for(error: Exception) -> ErrorReply:
    """Return the error reply for an exception. An unexpected one is logged."""
    if isinstance(error, ErrorReply):
        return error
    if not isinstance(error, ShardKVError):
        log.error("unexpected error while running a command", exc_info=error)
        return ErrorReply("ERR internal error")
    text = one_line(str(error), 500)
    match error:
        case OutcomeUnknown():
            return ErrorReply(f"OUTCOMEUNKNOWN {text}")
        case DiskFull():
            return ErrorReply(f"OOM command not allowed when the disk is full: {text}")
        case TooManyLogins():
            return ErrorReply(f"ERR {text}")
        case TokenExpired():
            return ErrorReply(f"WRONGPASS {text}")
        case InvalidCredentials():
            return ErrorReply(f"WRONGPASS invalid username-password pair: {text}")
        case Unavailable() | Overloaded() | CheckFailed():
            return ErrorReply(f"TRYAGAIN {text}")
        case Unauthenticated():
            return ErrorReply(NO_AUTH)
        case PermissionDenied():
            return ErrorReply(f"NOPERM {text}")
        case TransactionCount() | TransactionTooLong():
            return ErrorReply(f"ERR transaction too large: {text}")
        case UniqueViolation() | NotIndexable():
            # Its index in the gateway's transaction means nothing to a client.
            return ErrorReply(f"ERR {one_line(error.args[0], 500)}")
        case ValueTooLong():
            return ErrorReply(f"ERR value too long: {text}")
    return ErrorReply(f"ERR {text}")
