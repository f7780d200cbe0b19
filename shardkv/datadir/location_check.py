"""Whether a place can hold a node's data. Every command that makes or runs nodes asks before it
makes anything. So all say it in one way, by the path that the user gave."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from labrpc.errors import CannotListen
from raft.errors import DataUnusable
from shardkv.datadir.disk_space import OPENING_BYTES


def check(place: Path, *, new: bool) -> None:
    """Refuse a place that cannot hold a node.

    Args:
        place: A directory, which need not be there.
        new: Whether data is to be made there. A node that is there already may have a ballast to
            give up when the disk is full, so it judges the room itself.

    Raises:
        DataUnusable: it is a file or a link to nothing, cannot be written, or its disk is full.
            Nothing was touched.
    """
    with unusable(place):
        if place.is_symlink() and not place.exists():
            raise DataUnusable(
                f"{place}: is a symbolic link to {place.readlink()}, which does not exist"
            )
        above = place
        while not above.exists():
            above = above.absolute().parent
        if not above.is_dir():
            what = "is a file" if above == place else f"{above} is a file"
            raise DataUnusable(f"{place}: {what}, but a directory is required")
        if not new and above != place:
            return  # nothing is there, and nothing is to be made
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


@contextmanager
def unusable(place: Path) -> Iterator[None]:
    """Tell an error of the system as one of the place.

    Raises:
        DataUnusable: in place of an OSError.
    """
    try:
        yield
    except CannotListen:  # an OSError, too, and about a port
        raise
    except OSError as error:
        why = error.strerror or str(error)
        raise DataUnusable(f"{place}: cannot be used as a data directory: {why}") from error
