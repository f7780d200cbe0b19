"""Checks whether a path can hold a node's data.

Every command that creates or runs nodes calls this before it creates anything, so all of them
report the same errors, using the path that the user gave.
"""

import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from labrpc.errors import CannotListen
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
        if place.is_symlink() and not path_exists(place):
            raise DataUnusable(
                f"{place}: is a symbolic link to {place.readlink()}, which does not exist"
            )
        above = place
        while not path_exists(above):
            above = above.absolute().parent
        if not above.is_dir():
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


def path_exists(path: Path) -> bool:
    """Return whether `path` exists, or raise `OSError` if that cannot be determined.

    Since Python 3.14, `Path.exists` returns False for every error, including a denied permission.
    """
    try:
        path.stat()
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            return False
        raise
    return True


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
