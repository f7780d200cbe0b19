"""Checks that this user can open a store's directory, and would not lock its owner out."""

import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from labrpc.system.files import describe_user, unnamed_file
from raft import file_checks
from shardkv.datadir import LOG_DATABASE
from shardkv.errors import DataUnusable
from shardkv.settings import SETTINGS_FILE

_READ_WRITE: Final = os.R_OK | os.W_OK
_DATABASES: Final = (LOG_DATABASE, "data")
_SUBDIRECTORIES: Final = ("large", "set-aside")
_WRITTEN_FILES: Final = ("promise-a", "promise-b", "LOCK", "OWNER")
_READ_FILES: Final = re.compile(r"CURRENT|MANIFEST-\d+|\d+\.(log|ldb)|[0-9a-f]{16}(\.batch)?")


def check(store: Path) -> None:
    """Raise `DataUnusable` if this user cannot open a store, or must not. Nothing is changed."""
    if problem := first_problem(store):
        raise DataUnusable(problem)
    check_owner_keeps_access(store)


def first_problem(store: Path) -> str:
    """Describe the first needed file that this user cannot use, or return "" if there is none."""
    for path, mode in _needed_files(store):
        if is_denied(path, mode):
            return describe_denial(store, path)
    return ""


def _needed_files(store: Path) -> Iterator[tuple[Path, int]]:
    """Yield each path with the access that opening needs. A directory precedes its entries."""
    if not _may_be_directory(store):
        return
    yield store, os.R_OK | os.X_OK
    if not file_checks.is_dir(store / LOG_DATABASE):  # This is not a store.
        return
    for database in (store / name for name in _DATABASES):
        for directory in (database, *(database / name for name in _SUBDIRECTORIES)):
            if file_checks.is_dir(directory):
                yield directory, _READ_WRITE | os.X_OK
        yield from ((database / name, _READ_WRITE) for name in _WRITTEN_FILES)
        files = (*file_checks.entries(database), *file_checks.entries(database / "large"))
        yield from ((file, os.R_OK) for file in files if _READ_FILES.fullmatch(file.name))
    yield store / SETTINGS_FILE, os.R_OK
    yield from ((store / name, _READ_WRITE) for name in _WRITTEN_FILES)


def _may_be_directory(path: Path) -> bool:
    try:
        return file_checks.is_dir(path)
    except PermissionError:
        return True


def is_denied(path: Path, mode: int) -> bool:
    """Return whether a file exists, but this user lacks the access `mode` to it."""
    if os.access(path, mode, effective_ids=True):
        return False
    try:
        # The file may have been created after the first call.
        return file_checks.exists(path) and not os.access(path, mode, effective_ids=True)
    except PermissionError:
        return True


def describe_denial(store: Path, path: Path) -> str:
    """Return why this user cannot use a file of a store, and the remedy."""
    while not os.access(path, os.F_OK, effective_ids=True) and path != path.parent:
        path = path.parent  # This directory cannot be searched, or accepts no new file.
    if os.statvfs(path).f_flag & os.ST_RDONLY:
        return (
            f"{store}: is on a read-only file system, but even reading a store writes to its "
            "directory. Mount it read-write, or copy the directory to a writable place and open "
            "the copy"
        )
    owner, user = path.stat().st_uid, os.geteuid()
    if not path.is_relative_to(store):
        return f"{store}: permission denied: give {describe_user()} access to {path}"
    if owner != user:
        return (
            f"{path}: permission denied: it belongs to the user with UID {owner}. Run this "
            f"program as that user, or {chown_advice(store, user)}"
        )
    return (
        f"{path}: permission denied for {describe_user()}, who owns it. Restore the permissions "
        f"with `chmod -R u+rwX {shlex.quote(str(store))}`"
    )


def chown_advice(store: Path, user: int) -> str:
    command = f"chown -R {user} {shlex.quote(str(store))}"
    return f"give the store to UID {user} by running `{command}` as root"


def check_owner_keeps_access(store: Path) -> None:
    """Refuse root if the files that it creates would be unreadable for the store's owner."""
    database = store / LOG_DATABASE
    if os.geteuid() != 0 or not file_checks.is_dir(database):
        return
    owner = database.stat().st_uid
    if owner == 0:
        return
    with unnamed_file(database) as probe:
        if os.fstat(probe.fileno()).st_uid == owner:  # Some mounts give every file one owner.
            return
    raise DataUnusable(
        f"{database}: belongs to the user with UID {owner}, who could not read the files that "
        "root would create; nothing was changed. Run this program as that user, open an embedded "
        f"store with shared=True, or {chown_advice(store, 0)}"
    )
