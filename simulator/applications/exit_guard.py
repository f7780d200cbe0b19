"""Keeps `atexit` callbacks from writing a simulated test's data to a real cluster.

Any callback may flush a buffer that a simulated test has filled, even if it was registered on
import. After the first simulated test, all calls to a cluster are therefore refused at exit.
"""

import os
import threading
from contextlib import suppress
from functools import cache, partial
from typing import Any, NoReturn

from shardkv import Closed
from shardkv.client import simulation_hooks
from simulator.applications.clients import Guard
from simulator.applications.clocks import Fake
from simulator.applications.processes import Process
from simulator.applications.socket_guard import SocketGuard


class _ExitGuard(Guard):
    def refuse(self, what: str = "a call to a real cluster") -> NoReturn:
        raise Closed(
            f"{what} was refused at exit, because it could write data from a shardkv_sim test; "
            "clean up a real cluster in a fixture instead"
        )


@cache
def install() -> None:
    """Start the guard when Python exits. `threading` runs its callbacks before `atexit` does."""
    vars(threading)["_register_atexit"](_start, os.getpid())


@cache
def _start(pid: int) -> None:
    if pid != os.getpid():  # An ordinary test has forked.
        return
    simulation_hooks.simulator = guard = _ExitGuard()
    os.putenv(simulation_hooks.CHILD_VARIABLE, "1")
    for cls, name, method in SocketGuard(guard.refuse).replacements():
        setattr(cls, name, method)


class _QuietCallback(partial[object]):
    """A callback of simulated code. Python would print its refusal once for every seed."""

    def __call__(self) -> None:
        _start(os.getpid())  # A forked process inherits the callback, and must not call either.
        with suppress(Closed):
            super().__call__()

    def __eq__(self, other: object) -> bool:
        return self.func == other  # for `atexit.unregister`


def register(real: Fake, process: Process, callback: Fake, /, *args: Any, **kwargs: Any) -> Fake:
    """Implement `atexit.register`."""
    real(_QuietCallback(callback, *args, **kwargs))
    return callback
