"""Guards a lock file. Once it is deleted, its lock no longer excludes other processes."""

import os
from functools import partial
from pathlib import Path

from labrpc.system.locks import take_lock
from raft.disk.integrity.damage import MODIFIED, Advice, Damage, check_access, unlinked_cause
from raft.disk.process import held_lock


class LockFile:
    """A file that starts with `content`. It is ignored unless this process has locked it."""

    def __init__(self, path: Path, content: bytes = b"") -> None:
        self._path = path
        self._content = content
        self._descriptor = held_lock(path)

    def inspect(self) -> list[Damage]:
        held = self._descriptor
        if held is None:
            return []
        if denied := check_access(self._path, os.R_OK | os.W_OK):
            return denied
        cause = unlinked_cause(self._path, os.fstat(held))
        if not cause and os.pread(held, len(self._content), 0) == self._content:
            return []
        advice = Advice("Stop any other process that uses the directory, and delete the file")
        repair = partial(self._lock_again, held)
        return [Damage(self._path, cause or MODIFIED, repair, advice=advice, blocks_writes=False)]

    def _lock_again(self, held: int) -> None:
        new = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        try:
            if not os.path.sameopenfile(new, held):
                take_lock(new)
                os.dup2(new, held, inheritable=False)  # Its owner releases it by this number.
        finally:
            os.close(new)
        os.ftruncate(held, 0)
        os.pwrite(held, self._content, 0)
