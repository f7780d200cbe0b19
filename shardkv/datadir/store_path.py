"""The checks of an embedded store's path and options that need none of the server's code."""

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

MEMORY: Final = ":memory:"
"""The path that selects an in-memory store, as in SQLite."""
PLACEHOLDERS: Final = frozenset(
    {".gitkeep", ".keep", ".gitignore", ".DS_Store", "Thumbs.db", "desktop.ini", "lost+found"}
)
"""Entries that tools and file systems put into an empty directory. They are left alone."""
_OWN_PREFIX: Final = ".shardkv-"


def directory_of(path: str | PathLike[str]) -> Path | None:
    """Return the absolute directory that a path names, or None for an in-memory store."""
    if os.fspath(path) == MEMORY:
        return None
    return resolve(Path(os.path.expanduser(path)))  # noqa: PTH111 - pathlib would expand `./~` too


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
    is_ours = any(n.startswith(_OWN_PREFIX) or n in (SETTINGS_FILE, LOG_DATABASE) for n in names)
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
