"""Reports application code that blocks or spins outside the simulation, instead of hanging."""

import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from traceback import walk_stack
from typing import Final

from simulator.applications.processes import World, find_process

STUCK_SECONDS: Final = 10
DEBUGGERS: Final = ("bdb", "pdb", "pydevd", "_pydev", "debugpy")
SIGNAL: Final = signal.SIGVTALRM  # Only a signal interrupts a lock. pytest-timeout uses SIGALRM.


@contextmanager
def watchdog(world: World) -> Iterator[None]:
    """Interrupt this thread, the main thread, if the loop stands still outside a debugger."""
    main, done, loop = threading.get_ident(), threading.Event(), world.loop

    def watch() -> None:
        events, seconds = -1, 0
        while not done.wait(1):
            frames = (at for top in sys._current_frames().values() for at, _ in walk_stack(top))
            modules = (frame.f_globals.get("__name__", "") for frame in frames)
            is_stuck = loop.events == events and not any(m.startswith(DEBUGGERS) for m in modules)
            events, seconds = loop.events, seconds + 1 if is_stuck else 0
            if seconds and seconds % STUCK_SECONDS == 0:
                signal.pthread_kill(main, SIGNAL)

    def report(_: int, interrupted: object) -> None:
        frame = sys._current_frames()[world.running] if world.running else sys._getframe(1)
        (find_process() or world.processes[0]).escape(
            f"the wait at {frame.f_code.co_filename}:{frame.f_lineno}",
            "wait with time.sleep, threading, queue or asyncio, and sleep in polling loops",
        )

    thread = threading.Thread(target=watch, name="shardkv_sim watchdog", daemon=True)
    previous = signal.signal(SIGNAL, report)
    try:
        thread.start()
        yield
    finally:
        done.set()
        thread.join()
        signal.signal(SIGNAL, previous)
