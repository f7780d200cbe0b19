"""Checks whether a path can hold a node's data.

Every command that creates or runs nodes calls this before it creates anything, so all of them
report the same errors, using the path that the user gave.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from labrpc.errors import CannotListen
from raft import file_checks
from raft.errors import DataUnusable
from shardkv.datadir.disk_space import OPENING_BYTES


def check(place: Path, *, new: bool) -> None:
    """Reject a path that cannot hold a node's data.

    Args:
        place: A directory, which need not exist.
        new: Whether new data will be created there. Free space is not checked for an existing node,
            which may have a ballast to release and checks the space itself.

    Raises:
        DataUnusable: The path is a file or a dangling link, is not writable, or is on a full disk.
            Nothing was changed.
    """
    with unusable(place):
        if file_checks.is_symlink(place) and not file_checks.exists(place):
            raise DataUnusable(
                f"{place}: is a symbolic link to {place.readlink()}, which does not exist"
            )
        above = place
        while not file_checks.exists(above):
            above = above.absolute().parent
        if not file_checks.is_dir(above):
            what = "is a file" if above == place else f"{above} is a file"
            raise DataUnusable(f"{place}: {what}, but a directory is required")
        if not new and above != place:
            return  # the path does not exist and will not be created
        if not os.access(above, os.W_OK | os.X_OK, effective_ids=True):
            is_read_only = os.statvfs(above).f_flag & os.ST_RDONLY
            why = (
                "the file system is mounted read-only"
                if is_read_only
                else "permission denied for this user"
            )
            raise DataUnusable(f"{place}: is not writable: {why}")
        free = shutil.disk_usage(above).free
        if new and free < OPENING_BYTES:
            raise DataUnusable(
                f"{place}: only {free} bytes of disk space are free, but opening the databases "
                f"requires {OPENING_BYTES}"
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
def unusable(place: Path) -> Iterator[None]:
    """Convert an `OSError` in the block to a `DataUnusable` that names `place`."""
    try:
        yield
    except CannotListen:  # also an OSError, but about a port
        raise
    except OSError as error:
        why = error.strerror or str(error)
        raise DataUnusable(f"{place}: cannot be used as a data directory: {why}") from error
