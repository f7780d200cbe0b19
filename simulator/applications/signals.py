"""Signal handlers and the alarm timer of each simulated process.

A process inherits the real handlers, and receives only the signals that it sends to itself. Real
signals, such as Ctrl-C, still go to pytest's handlers.
"""

import asyncio
import errno
import math
import operator
import os
import signal
import sys
import threading
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from simulator.applications.clocks import Fake
from simulator.applications.processes import Process, on_thread

IGNORED_BY_DEFAULT: Final = (signal.SIGCHLD, signal.SIGCONT, signal.SIGURG, signal.SIGWINCH)


class Signals:
    """The handlers and the timer of one process."""

    def __init__(self, process: Process) -> None:
        self._process, self._loop = process, process.world.loop
        self.handlers: dict[int, object] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._interval = 0.0

    def handler(self, number: int) -> object:
        with on_thread(None):
            return self.handlers.get(number, signal.getsignal(number))

    def send(self, number: int) -> None:
        """Run the handler on the process's main thread, as Python does."""
        if _is_main_thread(self._process):
            self._handle(number)
        else:
            self._process.main.interrupt(partial(self._handle, number))

    def _handle(self, number: int) -> None:
        handler = self.handler(number)
        if callable(handler):
            handler(int(number), sys._getframe(1))
        elif handler != signal.SIG_IGN and number not in IGNORED_BY_DEFAULT:
            self._process.escape(
                f"the default action of signal {number} ({signal.strsignal(number)})",
                "install a handler in the process that sends the signal",
            )

    def timer(self) -> tuple[float, float]:
        """Return the seconds until the next SIGALRM, and the interval between later ones."""
        if self._timer is None:
            return 0.0, 0.0
        return max(self._timer.when() - self._loop.time(), 1e-6), self._interval

    def set_timer(self, seconds: float, interval: float) -> tuple[float, float]:
        """Replace the timer, and return the previous one. Zero seconds cancel it."""
        previous = self.timer()
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._interval = None, float(interval)
        if seconds:
            context = self._process.context.copy()
            self._timer = self._loop.call_later(seconds, self._expire, context=context)
        return previous

    def _expire(self) -> None:
        self._timer = None
        self.set_timer(self._interval, self._interval)
        self.send(signal.SIGALRM)


def functions() -> Iterator[tuple[object, Fake]]:
    """Yield the real functions and their replacements."""
    builtin = sys.modules["_signal"]  # `signal` wraps these two, to convert integers to enums.
    yield builtin.signal, _set_handler
    yield builtin.getsignal, lambda process, number: _signals(process).handler(number)
    yield signal.raise_signal, _raise_signal
    yield signal.pthread_kill, lambda process, _, number: _raise_signal(process, number)
    yield os.kill, partial(_kill, os.kill)
    yield signal.alarm, _alarm
    yield signal.setitimer, partial(_set_timer, signal.setitimer)
    yield signal.getitimer, partial(_get_timer, signal.getitimer)


def _signals(process: Process) -> Signals:
    return process.leader.own(Signals, partial(Signals, process.leader))


def _is_main_thread(process: Process) -> bool:
    return threading.current_thread() is process.leader.main.thread and not process.is_on_loop


def _set_handler(process: Process, number: int, handler: Any, /) -> object:
    if not _is_main_thread(process):
        raise ValueError("signal only works in main thread of the main interpreter")
    previous = _signals(process).handler(number)
    if not callable(handler) and handler not in (signal.SIG_DFL, signal.SIG_IGN):
        raise TypeError(
            "signal handler must be signal.SIG_IGN, signal.SIG_DFL, or a callable object"
        )
    if number in (signal.SIGKILL, signal.SIGSTOP):
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
    _signals(process).handlers[number] = handler
    return previous


def _raise_signal(process: Process, number: int, /) -> None:
    if not 0 <= operator.index(number) < signal.NSIG:
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
    if number:
        _signals(process).send(number)


def _kill(real: Fake, process: Process, pid: int, number: int, /) -> None:
    if pid == os.getpid():
        _raise_signal(process, number)
    else:
        real(pid, number)


def _alarm(process: Process, seconds: int, /) -> int:
    left, _ = _signals(process).set_timer(max(operator.index(seconds), 0), 0)
    return math.ceil(round(left, 6))


def _set_timer(
    real: Fake, process: Process, which: int, seconds: float, interval: float = 0, /
) -> object:
    if which != signal.ITIMER_REAL or not (0 <= seconds < math.inf and 0 <= interval < math.inf):
        if which in (signal.ITIMER_VIRTUAL, signal.ITIMER_PROF):
            process.escape("a timer of CPU time", "use signal.ITIMER_REAL")
        return real(which, seconds, interval)  # It raises the error.
    return _signals(process).set_timer(seconds, interval)


def _get_timer(real: Fake, process: Process, which: int, /) -> object:
    return _signals(process).timer() if which == signal.ITIMER_REAL else real(which)
