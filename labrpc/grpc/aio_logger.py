"""Prevents a deadlock between `grpc.aio` and the `logging` module (grpc/grpc#43421).

Whenever grpcio creates a channel, a server or a call, it logs a debug message while it holds a
global lock. After a change of any log level, checking that message's level takes the lock of
`logging`. Another thread can take the two locks in the opposite order: it configures logging, and
the garbage collector then finalizes one of grpcio's objects in it.
"""

import logging
from functools import partial
from typing import Final

LOGGER: Final = "grpc._cython.cygrpc"


def avoid_logging_lock() -> None:
    """Make grpcio's logger check levels without a lock. It still logs the same messages."""
    logger = logging.getLogger(LOGGER)
    logger.isEnabledFor = partial(_is_enabled, logger)  # type: ignore[method-assign]


def _is_enabled(logger: logging.Logger, level: int) -> bool:
    """Do `Logger.isEnabledFor` without its cache, which is what the lock protects."""
    if logger.disabled or level <= logger.manager.disable:
        return False
    return level >= logger.getEffectiveLevel()
