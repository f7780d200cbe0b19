"""File system checks that never mistake an error for a missing file.

Since Python 3.14, `Path.exists`, `Path.is_dir` and their relatives return False for every
`OSError`. `os.path.exists` always has, and `Path.glob` skips directories that it cannot list. Data
that cannot be examined then looks absent, and the caller may bootstrap, overwrite or delete.

These functions report a path as absent only for ENOENT and ENOTDIR. They raise every other
`OSError`, such as EACCES, EIO or ELOOP, on every version of Python.
"""

import os
import stat
from pathlib import Path
from typing import Final

_ABSENT: Final = (FileNotFoundError, NotADirectoryError)

Fingerprint = tuple[int, int, int]


def fingerprint(status: os.stat_result) -> Fingerprint:
    """Return a value that changes when a file is written or replaced, but not when it is linked."""
    return status.st_ino, status.st_size, status.st_mtime_ns


def exists(path: str | os.PathLike[str]) -> bool:
    """Return whether `path` exists. A dangling symbolic link does not."""
    return _stat_mode(path, follow=True) is not None


def lexists(path: str | os.PathLike[str]) -> bool:
    """Return whether `path` exists, even as a dangling symbolic link."""
    return _stat_mode(path, follow=False) is not None


def is_file(path: str | os.PathLike[str]) -> bool:
    """Return whether `path` is a regular file or a symbolic link to one."""
    return stat.S_ISREG(_stat_mode(path, follow=True) or 0)


def is_dir(path: str | os.PathLike[str]) -> bool:
    """Return whether `path` is a directory or a symbolic link to one."""
    return stat.S_ISDIR(_stat_mode(path, follow=True) or 0)


def is_symlink(path: str | os.PathLike[str]) -> bool:
    """Return whether `path` is a symbolic link."""
    return stat.S_ISLNK(_stat_mode(path, follow=False) or 0)


def entries(directory: Path, suffix: str = "") -> list[Path]:
    """Return the sorted entries whose names end in `suffix`. An absent directory has none."""
    try:
        return sorted(path for path in directory.iterdir() if path.name.endswith(suffix))
    except _ABSENT:
        return []


def files_under(directory: Path) -> list[Path]:
    """Return the regular files in a tree, without following symbolic links to directories."""
    found: list[Path] = []
    for path in entries(directory):
        if is_file(path):
            found.append(path)
        elif not is_symlink(path):
            found += files_under(path)
    return found


def _stat_mode(path: str | os.PathLike[str], *, follow: bool) -> int | None:
    """Return the file's type and permission bits, or None if it is absent."""
    try:
        return os.stat(path, follow_symlinks=follow).st_mode  # noqa: PTH116 - Path("") means "."
    except _ABSENT:
        return None
