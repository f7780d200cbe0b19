"""Properties of threads: whether one serves the storage, and how precisely one sleeps."""

from contextlib import suppress
from pathlib import Path
from threading import Thread, current_thread, main_thread


class StorageThread(Thread):
    """A thread whose disk operations an event loop waits for.

    The garbage collector can run a program's finalizers on it. They must not wait for that loop.
    This class lets the client recognize such threads without importing the storage.
    """


def remove_timer_slack() -> None:
    """Keep Linux from extending this thread's timed waits by 50 microseconds, even those of 0.

    This is only an optimization. It does nothing on other threads than the main one, on other
    systems, or without a writable `/proc`.
    """
    if current_thread() is main_thread():
        with suppress(OSError):
            Path("/proc/self/timerslack_ns").write_bytes(b"1")  # 0 would restore the default.
