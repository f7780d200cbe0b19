"""Guesses the keys that a running script will need next, so that they can be read together.

A script that deletes the jobs named in a list discovers one key per command, and would wait for the
store once for each. After a few misses, the worker therefore forks. The child continues the script
as if every unread key did not exist, reports the keys that it asks for, and exits.

The child has no connection to the gateway, and its replies and writes are discarded. A wrong guess
therefore costs a read, but cannot change the result of the script.
"""

import logging
import os
import signal
import time
from collections.abc import Sequence
from typing import Final

import msgpack

FIRST_AT_MISSES: Final = 8
"""The first lookahead happens at this many misses, and another whenever their number doubles."""
USEFUL_ROWS: Final = 64
"""If a lookahead has saved this many misses, the next one happens at the next miss."""
KEYS_MIN: Final = 512
KEYS_PER_ROW: Final = 8
"""A lookahead reports up to this many keys per row that has been read, or `KEYS_MIN` if more."""
QUIET_SECONDS: Final = 0.1
"""The child, whose false view may make it loop, dies after this much CPU time without a miss."""
SECONDS_MAX: Final = 1.0
"""Maximum duration of one lookahead."""
CPU_SECONDS_MAX: Final = 3.0
"""A run starts no more lookaheads once those since the last useful one have used this much."""


class Lookahead:
    """The lookaheads of one run of scripts."""

    def __init__(self) -> None:
        self._misses = 0
        self._rows_at_miss = 0
        self._has_guessed = False
        self._next_at = FIRST_AT_MISSES
        self._cpu_seconds = 0.0
        self._deadline = 0.0
        self._keys_left = 0
        self._pipe: int | None = None

    @property
    def is_child(self) -> bool:
        """Whether this process is the child, which must call `report` instead of reading rows."""
        return self._pipe is not None

    def on_miss(self, rows_read: int) -> list[bytes]:
        """Count a miss, and return the guessed keys if a lookahead is due.

        In that case, this method also returns in the child, where `is_child` is true.
        """
        self._misses += 1
        if self._has_guessed and rows_read - self._rows_at_miss > USEFUL_ROWS:
            self._misses = self._next_at = 1
            self._cpu_seconds = 0.0
        self._rows_at_miss = rows_read
        if self._misses < self._next_at or self._cpu_seconds >= CPU_SECONDS_MAX:
            return []
        self._next_at *= 2
        self._keys_left = max(KEYS_MIN, KEYS_PER_ROW * rows_read)
        self._deadline = time.monotonic() + SECONDS_MAX
        source, sink = os.pipe()
        try:
            child = os.fork()
        except OSError:  # The system is short of processes or memory, and guesses are optional.
            os.close(source)
            os.close(sink)
            return []
        if not child:
            self._become_child(source, sink)
            return []
        os.close(sink)
        with os.fdopen(source, "rb") as pipe:
            guessed = list(msgpack.Unpacker(pipe))
        _, _, usage = os.wait4(child, 0)
        self._cpu_seconds += usage.ru_utime + usage.ru_stime
        self._has_guessed = self._has_guessed or bool(guessed)
        return guessed

    def _become_child(self, source: int, sink: int) -> None:
        self._pipe = sink
        # The default action ends the process even while Lua code is running.
        signal.signal(signal.SIGPROF, signal.SIG_DFL)
        signal.setitimer(signal.ITIMER_PROF, QUIET_SECONDS)
        for descriptor in (0, 1, 2, source):
            os.close(descriptor)
        logging.disable()

    def report(self, names: Sequence[bytes]) -> None:
        """In the child, send keys to the parent, and exit if that was enough."""
        assert self._pipe is not None
        os.write(self._pipe, b"".join(map(msgpack.packb, names)))
        self._keys_left -= len(names)
        if self._keys_left <= 0 or time.monotonic() > self._deadline:
            self.finish()
        signal.setitimer(signal.ITIMER_PROF, QUIET_SECONDS)

    def finish(self) -> None:
        """Exit if this process is the child. Call this when the run ends, however it ends."""
        if self.is_child:
            os._exit(0)
