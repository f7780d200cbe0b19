"""What clients are told where the store refuses (pure).

They go by the first word. `TRYAGAIN` is repeated by cluster clients, so it is said only where
certainly nothing was done. No client knows `OUTCOMEUNKNOWN`, so none repeats what it is told of.
"""

from typing import Final

from shardkv.errors import (
    CheckFailed,
    DiskFull,
    NotAllowed,
    NotLoggedIn,
    OutcomeUnknown,
    Overloaded,
    ShardKVError,
    TooManyLogins,
    TransactionCount,
    TransactionTooLong,
    Unavailable,
    ValueTooLong,
    WrongLogin,
)
from shardkv.redis.data.replies import Refused
from shardkv.util.text import one_line

# Wire format: Redis clients choose an exception by the first word of each error in this module.
NO_AUTH: Final = "NOAUTH Authentication required."


def loading(why: ShardKVError) -> Refused:
    """The answer while the cluster cannot be reached: clients wait, and try again."""
    return Refused(f"LOADING the gateway has not reached the cluster: {one_line(str(why), 500)}")


def refusal(error: ShardKVError) -> Refused:
    """The answer that stands for an error of the store."""
    text = one_line(str(error), 500)
    match error:
        case OutcomeUnknown():
            return Refused(f"OUTCOMEUNKNOWN {text}")
        case DiskFull():
            return Refused(f"OOM command not allowed when the disk is full: {text}")
        case TooManyLogins():
            return Refused(f"ERR {text}")
        case WrongLogin():
            return Refused(f"WRONGPASS invalid username-password pair: {text}")
        case Unavailable() | Overloaded() | CheckFailed():
            return Refused(f"TRYAGAIN {text}")
        case NotLoggedIn():
            return Refused(NO_AUTH)
        case NotAllowed():
            return Refused(f"NOPERM {text}")
        case TransactionCount() | TransactionTooLong():
            return Refused(f"ERR too much for one transaction: {text}")
        case ValueTooLong():
            return Refused(f"ERR value too long: {text}")
    return Refused(f"ERR {text}")
