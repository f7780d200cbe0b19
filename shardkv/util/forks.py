"""Fork detection, so that a child process does not use a store that its parent opened."""

from typing import Final

from labrpc.system.support import register_at_fork

FORKED_MESSAGE: Final = (
    "a store can be used only by the process that opened it; open a separate one in each "
    "process, with shared=True if it is an embedded store"
)

_forks = 0


def count() -> int:
    """Return the number of forks that led to this process since this module was imported.

    A store that was opened at a different count belongs to an ancestor process.
    """
    return _forks


def _on_fork() -> None:
    global _forks
    _forks += 1


register_at_fork(after_in_child=_on_fork)
