"""Replaces a small file so that a crash leaves either its old or its new content."""

import os
from pathlib import Path

from labrpc.system.durability import sync_directory, sync_file


def replace_file(path: Path, content: str | bytes, *, mode: int = 0o666) -> None:
    """Replace the file at `path` with `content` atomically and durably.

    Args:
        mode: The file's permissions, subject to the umask.
    """
    temp = path.with_name(path.name + ".new")
    temp.unlink(missing_ok=True)  # a file left by a crash may have wider permissions
    handle = os.open(temp, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, mode)
    with os.fdopen(handle, "wb") as stream:
        stream.write(content.encode() if isinstance(content, str) else content)
        stream.flush()
        sync_file(stream.fileno())
    temp.replace(path)
    sync_directory(path.parent)
