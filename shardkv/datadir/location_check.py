"""Checks whether a path can hold a node's data.

Every command that creates or runs nodes calls this before it creates anything, so all of them
report the same errors, using the path that the user gave.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from labrpc.errors import CannotListen
from labrpc.system.files import inode_usage
from raft import file_checks
from raft.errors import DataUnusable
from shardkv.common.limits import MIB
from shardkv.datadir import LOG_DATABASE
from shardkv.datadir.disk_space import NODE_BYTES_MIN, OPENING_INODES


def check(path: Path, *, new: bool, nodes: int = 1) -> None:
    """Reject a path that cannot hold a node's data.

    Args:
        path: A directory, which need not exist.
        new: Whether new data will be created there. Free space is not checked for an existing node,
            which may have a ballast to release and checks the space itself.
        nodes: The number of new nodes.

    Raises:
        DataUnusable: The path is a file or a dangling link, is not writable, or is on a full disk.
            Nothing was changed.
    """
    with as_data_unusable(path):
        if file_checks.is_symlink(path) and not file_checks.exists(path):
            raise DataUnusable(
                f"{path}: is a symbolic link to {path.readlink()}, which does not exist"
            )
        ancestor = path
        while not file_checks.exists(ancestor):
            ancestor = ancestor.absolute().parent
        if not file_checks.is_dir(ancestor):
            what = "is a file" if ancestor == path else f"{ancestor} is a file"
            raise DataUnusable(f"{path}: {what}, but a directory is required")
        if not new and ancestor != path:
            return  # the path does not exist and will not be created
        if not os.access(ancestor, os.W_OK | os.X_OK, effective_ids=True):
            is_read_only = os.statvfs(ancestor).f_flag & os.ST_RDONLY
            why = (
                "the file system is mounted read-only"
                if is_read_only
                else "permission denied for this user"
            )
            raise DataUnusable(f"{path}: is not writable: {why}")
        free = shutil.disk_usage(ancestor).free
        if new and free < NODE_BYTES_MIN * nodes:
            raise DataUnusable(
                f"{path}: only {free // MIB} MiB of disk space are free, but at least "
                f"{NODE_BYTES_MIN * nodes // MIB} MiB are required ({NODE_BYTES_MIN // MIB} MiB "
                "per node). Free some space, or use a larger volume"
            )
        if new:
            check_inodes(ancestor)


def nodes_on_volume(directory: Path) -> int:
    """Count a node and those beside it on its volume, as `shardkv up` lays them out."""
    device, nodes = directory.stat().st_dev, 0
    with suppress(PermissionError):  # The nodes of one user can list their parent.
        for sibling in file_checks.entries(directory.absolute().parent):
            with suppress(OSError):  # not a node of this user
                nodes += (sibling / LOG_DATABASE / "CURRENT").stat().st_dev == device
    return max(nodes, 1)


def check_inodes(directory: Path) -> None:
    """Raise `DataUnusable` if a volume has too few free inodes to open a node's databases."""
    free, total = inode_usage(directory)
    if total and free < OPENING_INODES:
        raise DataUnusable(
            f"{directory}: only {free} inodes are free, but opening the databases requires "
            f"{OPENING_INODES}. Delete other files on that volume (see `df -i`)"
        )


def is_present(path: Path) -> bool:
    """Return whether a file or directory that belongs to a node or a cluster exists.

    Raises:
        DataUnusable: That cannot be determined.
    """
    try:
        return file_checks.exists(path)
    except OSError as error:
        raise DataUnusable(f"{path}: cannot be read: {error.strerror}") from error


@contextmanager
def as_data_unusable(path: Path) -> Iterator[None]:
    """Convert an `OSError` in the block to a `DataUnusable` that names `path`."""
    try:
        yield
    except CannotListen:  # also an OSError, but about a port
        raise
    except OSError as error:
        why = error.strerror or str(error)
        raise DataUnusable(f"{path}: cannot be used as a data directory: {why}") from error
