"""Runs a command and keeps pausing it, as an overloaded machine would (`make test-paused`).

The command gets its own process group, and only that group is signaled. Its children, such as
pytest's workers, pause with it unless they start another group. A child that leaves the group at
the very moment of a SIGSTOP misses the SIGCONT, and must be resumed with `kill -CONT`.
"""

import argparse
import math
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Final

FORWARDED_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
POLL_SECONDS: Final = 0.05


def run_paused(command: Sequence[str], *, pause: float, period: float) -> int:
    """Stop a command for `pause` seconds in every `period`, and return its status as a shell would.

    Each of the `FORWARDED_SIGNALS` is passed on, and ends the pauses so that the command can clean
    up at full speed.
    """
    received: SimpleQueue[int] = SimpleQueue()  # Its `put` is safe in a signal handler.
    for number in FORWARDED_SIGNALS:
        signal.signal(number, lambda number, _: received.put(number))
    # A background group that read from the terminal would be stopped.
    child = subprocess.Popen(command, stdin=subprocess.DEVNULL, process_group=0)

    def signal_group(number: int) -> None:
        # The child has not been reaped, so the group's ID cannot have been reused. macOS reports
        # an error if only zombies are left.
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(child.pid, number)

    def forward_signal(timeout: float) -> bool:
        """Wait for a signal, pass it on, and return whether there was one."""
        try:
            signal_group(received.get(timeout=timeout))
        except Empty:
            return False
        return True

    while not forward_signal(period - pause) and child.poll() is None:
        try:
            signal_group(signal.SIGSTOP)
            if forward_signal(pause):
                break
        finally:
            signal_group(signal.SIGCONT)
    while (status := child.poll()) is None:
        forward_signal(POLL_SECONDS)
    return status if status >= 0 else 128 - status


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.run_paused", description=__doc__)
    parser.add_argument("--pause", type=float, default=0.4, help="seconds that each pause lasts")
    parser.add_argument("--period", type=float, default=0.5, help="seconds from pause to pause")
    parser.add_argument("command", nargs="+", help="the command and its arguments, after `--`")
    arguments = parser.parse_args()
    if not 0 < arguments.pause < arguments.period < math.inf:
        parser.error("the pause must be positive and shorter than the period")
    try:
        return run_paused(arguments.command, pause=arguments.pause, period=arguments.period)
    except OSError as error:
        parser.error(f"cannot run {arguments.command[0]!r}: {error.strerror}")


if __name__ == "__main__":
    sys.exit(main())
