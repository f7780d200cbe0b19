"""The clocks of `time` and `datetime`, in simulated time."""

import time
from collections.abc import Callable
from datetime import UTC, date, datetime, tzinfo
from typing import Any, Final

from simulator.applications.processes import Process
from simulator.node import EPOCH

READING_SECONDS: Final = 1e-6
"""Each reading advances the application's clocks by this much, so that no duration is zero."""
Fake = Callable[..., Any]


def _cpu_time(process: Process) -> float:
    if process.is_on_loop:
        return 0.0
    process.world.readings += 1
    return process.world.readings * READING_SECONDS


def _monotonic(process: Process) -> float:
    return process.world.loop.time() + _cpu_time(process)


def _unix_time(process: Process) -> float:
    return EPOCH + _monotonic(process)


def _clock_gettime(process: Process, clock: int) -> float:
    _REAL["clock_gettime"](clock)  # It validates the argument.
    name = next((name for name, one in _REAL.items() if "CLOCK_" in name and one == clock), "")
    if "CPUTIME" in name:
        return _cpu_time(process)
    return (_unix_time if name in ("CLOCK_REALTIME", "CLOCK_TAI") else _monotonic)(process)


def _in_nanoseconds(clock: Fake) -> Fake:
    return lambda *arguments: int(clock(*arguments) * 1e9)


def _with_default(name: str) -> Fake:
    return lambda process, at=None, /: _REAL[name](_unix_time(process) if at is None else at)


def _now(process: Process, cls: type[datetime], tz: tzinfo | None = None) -> datetime:
    return cls.fromtimestamp(_unix_time(process), tz)


_CLOCKS: Final[dict[str, Fake]] = {
    "time": _unix_time,
    "monotonic": _monotonic,
    "perf_counter": _monotonic,
    "process_time": _cpu_time,
    "thread_time": _cpu_time,
    "clock_gettime": _clock_gettime,
}
_REAL: Final = dict(vars(time))
"""`patches.py` replaces the references in modules and closures, but not those in here."""
FUNCTIONS: Final[dict[str, Fake]] = {
    **_CLOCKS,
    **{f"{name}_ns": _in_nanoseconds(clock) for name, clock in _CLOCKS.items()},
    **{name: _with_default(name) for name in ("gmtime", "localtime", "ctime")},
    "asctime": lambda _, *at: _REAL["asctime"](*(at or [time.localtime()])),
    "strftime": lambda _, form, /, *at: _REAL["strftime"](form, *(at or [time.localtime()])),
}
"""The replacement for each function of `time` that reads a clock."""
CLASS_METHODS: Final[list[tuple[type, str, Fake]]] = [
    (datetime, "now", _now),
    (datetime, "utcnow", lambda process, cls: _now(process, cls, UTC).replace(tzinfo=None)),
    (date, "today", lambda process, cls: cls.fromtimestamp(_unix_time(process))),
]
