"""The checks of an embedded store's path and options that need none of the server's code."""

import logging
import os
from os import PathLike
from pathlib import Path
from typing import Final

from labrpc.system.durability import sync_directory
from raft import file_checks
from shardkv.common.limits import SHARDS_MAX
from shardkv.datadir import LOG_DATABASE
from shardkv.errors import DataUnusable, InvalidArgument
from shardkv.settings import SETTINGS_FILE

log = logging.getLogger("shardkv.embedded")

MEMORY: Final = ":memory:"
"""The path that selects an in-memory store, as in SQLite."""
PLACEHOLDERS: Final = frozenset(
    {".gitkeep", ".keep", ".gitignore", ".DS_Store", "Thumbs.db", "desktop.ini", "lost+found"}
)
"""Entries that tools and file systems put into an empty directory. They are left alone."""
_OWN_PREFIX: Final = ".shardkv-"


def directory_of(path: str | PathLike[str]) -> Path | None:
    """Return the absolute directory that a path names, or None if it asks for an in-memory store.

    Before 0.4.0, `:memory:` was an ordinary directory name. A non-empty directory of that name
    therefore takes precedence, so that its owner never gets an empty store in its place.
    """
    if os.fspath(path) != MEMORY:
        return resolve(_expand_home(path))
    try:
        if not file_checks.is_dir(MEMORY):
            return None
    except PermissionError:  # An in-memory store must work in an inaccessible working directory.
        return None
    except OSError as error:
        raise DataUnusable(f"./{MEMORY}: cannot be read: {error.strerror}") from error
    if os.access(MEMORY, os.R_OK) and not any(Path(MEMORY).iterdir()):
        return None
    directory = Path(MEMORY).absolute()
    log.warning(
        "opening the existing directory %s, so this store is on disk and not in memory. Move or "
        "delete the directory to get an in-memory store, or open './%s' to keep using it",
        directory,
        MEMORY,
    )
    return directory


def resolve(directory: Path) -> Path:
    """Return a path that no change of the working directory or of a symbolic link can redirect.

    Databases create and delete files by path, so they would otherwise follow a link that is
    switched to another store. A dangling link is kept: its target may be on a volume that is not
    mounted, and no store must be created there.
    """
    try:
        directory = directory.absolute()
    except FileNotFoundError:
        raise InvalidArgument(
            f"{directory}: is a relative path, and the working directory was deleted. Use an "
            "absolute path, or change to a directory that exists"
        ) from None
    try:
        return Path(os.path.realpath(directory, strict=True))
    except OSError:  # Opening creates the directory, or reports why it cannot be used.
        if directory == directory.parent:
            return directory
        return resolve(directory.parent) / directory.name


def _expand_home(path: str | PathLike[str]) -> Path:
    """Expand a leading `~`, unless a version before 0.8.0 has created a store under that name."""
    literal = Path(path)
    expanded = Path(os.path.expanduser(path))  # noqa: PTH111 - pathlib would expand `./~` too
    if expanded == literal or not os.access(".", os.X_OK):
        return expanded
    try:
        if not _has_store_files(literal):
            return expanded
    except OSError as error:
        raise DataUnusable(f"./{literal}: cannot be read: {error.strerror}") from error
    log.warning(
        "opening the existing store %s instead of %s. Move it there, or open './%s' to keep it",
        literal.absolute(),
        expanded,
        literal,
    )
    return literal


def _has_store_files(directory: Path) -> bool:
    return any(file_checks.exists(directory / name) for name in (SETTINGS_FILE, LOG_DATABASE))


def prepare_directory(directory: Path) -> None:
    """Create a missing directory, and reject one that has nothing to do with shardkv.

    Raises:
        DataUnusable: The directory contains only other files. Nothing was changed.
        OSError: It cannot be read or created.
    """
    if not file_checks.is_dir(directory):
        if file_checks.is_symlink(directory) and not file_checks.exists(directory):
            raise DataUnusable(
                f"{directory}: is a symbolic link to {directory.readlink()}, which does not "
                "exist. Put the store back, or correct the link"
            )
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        sync_directory(directory.parent)
    names = {entry.name for entry in file_checks.entries(directory)} - PLACEHOLDERS
    is_ours = any(name.startswith(_OWN_PREFIX) for name in names) or _has_store_files(directory)
    if names and not is_ours:
        raise DataUnusable(
            f"{directory}: is not empty and does not contain a node; nothing was changed. "
            "Use a new or empty directory"
        )


def check_shard_range(shards: int | None) -> None:
    if shards is not None and not (type(shards) is int and 1 <= shards <= SHARDS_MAX):
        raise InvalidArgument(f"shards must be between 1 and {SHARDS_MAX}, not {shards!r:.40}")


def check_shards(directory: Path, requested: int | None, nshards: int | None) -> None:
    """Raise `InvalidArgument` if both numbers are known and differ."""
    if None not in (requested, nshards) and requested != nshards:
        raise InvalidArgument(f"{directory} was created with {nshards} shards, not {requested}")
