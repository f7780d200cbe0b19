"""Notes that this process was forked, for stores that its parent opened."""

import os
from typing import Final

STAYS: Final = (
    "a store can be used only by the process that opened it; open a separate one in each process"
)

_forks = 0


def count() -> int:
    """How many forks led to this process, as far as they came after this module was imported. A
    store that was opened at another count is one of a parent's."""
    return _forks


def _note() -> None:
    global _forks
    _forks += 1


os.register_at_fork(after_in_child=_note)
