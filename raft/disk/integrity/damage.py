"""The description of a damaged file, and the operations that checks and repairs share."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from labrpc.system.durability import sync_directory, sync_file
from labrpc.system.files import describe_user
from raft import file_checks

MISSING: Final = "was deleted or renamed"
REPLACED: Final = "was replaced"
MODIFIED: Final = "was truncated or overwritten"
REPLACE_NODE_ADVICE: Final = (
    "leave the node running and take a backup. If the other nodes are healthy, then stop this "
    "one, move its whole directory aside and add it again under the same name (restart `shardkv "
    "auto` or `shardkv up`, or use `shardkv init --join`). If they are not, restore the backup"
)
RESTART_ADVICE: Final = (
    "restart this node anyway if the other nodes are healthy. The cluster then re-creates the "
    "replicas that have values in that file"
)
TEMP_NAME: Final = ".shardkv-repair"


class Advice(NamedTuple):
    """What an operator should do about damage."""

    remedy: str
    last_resort: str = ""
    """What a cluster's operator can do if the remedy is impossible. It follows "Otherwise,"."""

    def text(self, own_last_resort: str = "") -> str:
        """Return the advice, with another last resort if it has one and the caller gives one."""
        if not self.last_resort:
            return self.remedy
        return f"{self.remedy}. Otherwise, {own_last_resort or self.last_resort}"


LOST_ADVICE: Final = Advice("Put it back if you have an exact copy", REPLACE_NODE_ADVICE)
LOST_VALUES_ADVICE: Final = Advice(LOST_ADVICE.remedy, RESTART_ADVICE)


class Damage(NamedTuple):
    """Something that would make a restart fail or lose data."""

    path: Path
    cause: str
    """The rest of a sentence whose subject is the path."""
    repair: Callable[[], object] | None = None
    """Undoes the damage, or raises `OSError`."""
    needs_flush: bool = False
    """Whether a flush of the database makes the file unnecessary."""
    advice: Advice = LOST_ADVICE
    """What to do if it is not repaired."""
    blocks_writes: bool = True


def stat_or_none(path: Path) -> os.stat_result | None:
    """Return a file's status, or None if it is absent. Raise any other `OSError`."""
    try:
        return path.stat()
    except FileNotFoundError, NotADirectoryError:
        return None


def unlinked_cause(path: Path, opened: os.stat_result) -> str:
    """Return why `path` no longer names a file that is open, or "" if it does."""
    found = stat_or_none(path)
    if found is None:
        return MISSING
    return "" if os.path.samestat(found, opened) else REPLACED


def check_access(path: Path, mode: int = os.R_OK) -> list[Damage]:
    """Report a file that exists but that a new process could not open."""
    if os.access(path, mode, effective_ids=True) or not file_checks.exists(path):
        return []
    if os.access(path, mode, effective_ids=True):  # It was created between the two calls.
        return []
    verb = "written" if os.access(path, os.R_OK, effective_ids=True) else "read"
    advice = Advice("Restore its owner, permissions and attributes (`chown`, `chmod`, `chattr`)")
    cause = f"cannot be {verb} by {describe_user()}"
    return [Damage(path, cause, advice=advice, blocks_writes=False)]


def is_untouched(path: str, expected: file_checks.Fingerprint) -> bool:
    """Return whether a file is unchanged and readable. `Path` is too slow for thousands of them."""
    try:
        found = file_checks.fingerprint(os.stat(path))  # noqa: PTH116
    except OSError:  # The caller then examines the file.
        return False
    return found == expected and os.access(path, os.R_OK, effective_ids=True)


def probe_directory(directory: Path) -> None:
    """Create and delete a file in a directory, or raise `OSError`."""
    (directory / TEMP_NAME).touch(mode=0o600)
    (directory / TEMP_NAME).unlink(missing_ok=True)


def set_aside(path: Path) -> Path:
    """Rename anything at `path`, which may belong to another store, and return its new name."""
    names = (Path(f"{path}.replaced-{number}") for number in count(1))
    aside = next(name for name in names if not file_checks.lexists(name))
    if file_checks.lexists(path):
        path.rename(aside)
    return aside


@contextmanager
def restoring(path: Path, content: bytes) -> Iterator[int]:
    """Durably put a new file at `path`, and yield a descriptor that is positioned at its end."""
    temp = path.with_name(TEMP_NAME)
    descriptor = os.open(temp, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        unwritten = memoryview(content)
        while unwritten:
            unwritten = unwritten[os.write(descriptor, unwritten) :]
        sync_file(descriptor)
        set_aside(path)
        temp.rename(path)
        sync_directory(path.parent)
        yield descriptor
    finally:
        os.close(descriptor)
        temp.unlink(missing_ok=True)


def restore(path: Path, content: bytes) -> None:
    """Durably put a new file at `path`."""
    with restoring(path, content):
        pass
