"""Test timeouts that discount the time during which the machine was paused or overloaded."""

import time
from pathlib import Path
from typing import Final

LOOK_SECONDS_MAX: Final = 1.0
CROWDED: Final = 0.25
"""What a second counts in which somebody waited for a processor all the time."""
PRESSURE: Final = Path("/proc/pressure/cpu")


class Patience:
    """So many seconds of waiting, by looks.

    From one look to the next at most `LOOK_SECONDS_MAX` count. Where a machine stands still, or
    gives its time to others, whoever waits and what is waited for stand still alike: then it is no
    failure that nothing came of it.
    """

    def __init__(self, seconds: float) -> None:
        self._left = seconds
        self._looked_at = time.monotonic()
        self._crowded = _crowded_seconds()

    def ended(self) -> bool:
        """To be asked at each look that finds nothing."""
        now, crowded = time.monotonic(), _crowded_seconds()
        seconds = now - self._looked_at
        waited = min(crowded - self._crowded, seconds)
        self._left -= min(seconds - (1 - CROWDED) * waited, LOOK_SECONDS_MAX)
        self._looked_at, self._crowded = now, crowded
        return self._left < 0


class Stopwatch:
    """How long something took, where a bound is set to it. A crowded second counts as above."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._crowded = _crowded_seconds()

    def seconds(self) -> float:
        """Since it was made."""
        passed = time.monotonic() - self._began
        waited = min(_crowded_seconds() - self._crowded, passed)
        return passed - (1 - CROWDED) * waited


def _crowded_seconds() -> float:
    """For how long, since it started, somebody on this machine has waited for a processor; 0 where
    the system does not count it."""
    try:
        some = PRESSURE.read_text().splitlines()[0]
    except OSError:
        return 0.0
    return int(some.rpartition("=")[2]) / 1e6
