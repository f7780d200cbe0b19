"""The priority of the requests that the current task makes (`labrpc/calls.py`)."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from labrpc.calls import NORMAL

PRIORITY: Final = ContextVar("priority", default=NORMAL)


@contextmanager
def prioritized(priority: int) -> Iterator[None]:
    """Give this priority to the block's requests, and to those of the tasks that it starts."""
    token = PRIORITY.set(priority)
    try:
        yield
    finally:
        PRIORITY.reset(token)
