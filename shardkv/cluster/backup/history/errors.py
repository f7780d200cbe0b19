"""Which errors end a continuous backup. After the others, it keeps trying.

An error is permanent if only a new process can get past it, by discovering the cluster, reading its
credentials or creating its directory again. An error that is not listed is permanent too.
"""

from typing import Final

from labrpc.errors import RpcError
from shardctrler import errors as controller
from shardkv.cluster.backup.cluster import TryAgain
from shardkv.cluster.backup.rows import BackupDamaged
from shardkv.errors import PermissionDenied

TEMPORARY: Final = 0
WRITE_FAILED: Final = "cannot write to the target: "
ERRORS: Final = (  # The first matching row gives the exit status and the start of the message.
    ((controller.Rejected,), 4, "the cluster was replaced or runs an incompatible version: "),
    ((controller.PermissionDenied, PermissionDenied), 1, "the cluster denies access: "),
    ((PermissionError,), 1, "the target denies access: "),
    ((FileNotFoundError, NotADirectoryError), 1, "the target is missing: "),
    ((OSError,), TEMPORARY, WRITE_FAILED),
    ((controller.ShardCtrlerError,), TEMPORARY, "the controller is unavailable: "),
    ((TryAgain, RpcError, BackupDamaged), TEMPORARY, ""),
)


def classify(error: Exception) -> tuple[int, str]:
    """Return an error's exit status and its message's prefix. Raise it if it is not listed."""
    for kinds, status, prefix in ERRORS:
        if isinstance(error, kinds):
            return status, prefix
    raise error


def describe_or_raise(error: Exception) -> str:
    """Describe a temporary error, or raise a permanent one."""
    status, prefix = classify(error)
    if status != TEMPORARY:
        raise error
    return f"{prefix}{error}"
