"""Detection of RPC storms, which would otherwise hit the real-time limit with no explanation."""

import asyncio
from collections import Counter
from collections.abc import Hashable
from typing import Final

from labrpc.sim.labnet import LabNetwork
from labs.harness.edition import LabFailure

WINDOW_SECONDS: Final = 0.1
CALLS_MAX: Final = 1_000
"""The limit per sender, receiver and method in one window, or 10,000 per simulated second.

A storm doubles every few milliseconds, so it reaches the limit quickly.
"""
MULTIPLYING_MIN: Final = CALLS_MAX // 4
"""With this many calls in flight, a storm is multiplying. With fewer, it is a retry loop."""


class StormGuard:
    """Counts the RPCs on a network and fails the run if there are too many."""

    def __init__(self, network: LabNetwork) -> None:
        self._loop = asyncio.get_running_loop()
        self._window, self._calls = -1, Counter[tuple[Hashable, str]]()
        self._in_flight = Counter[tuple[Hashable, str]]()
        self._over = False
        network.watches.append(self._called)

    def _called(
        self, end: Hashable, server: Hashable, method: str, answer: "asyncio.Future[bytes | None]"
    ) -> None:
        window = int(self._loop.time() / WINDOW_SECONDS)
        if window != self._window:
            self._window = window
            self._calls.clear()
        self._calls[end, method] += 1
        self._in_flight[end, method] += 1
        answer.add_done_callback(lambda _: self._in_flight.subtract([(end, method)]))
        if self._calls[end, method] > CALLS_MAX and not self._over:
            self._over = True
            source, _, target = str(end).partition("->")
            count = self._in_flight[end, method]
            kind = f"with {count:,} in flight" if count >= MULTIPLYING_MIN else "in a retry loop"
            error = LabFailure(
                f"RPC storm: {_name(source)} called {method!r} on {_name(target)} "
                f"{CALLS_MAX:,} times within {WINDOW_SECONDS} s, {kind}"
            )
            # Raise from the loop, because the caller might catch the error and continue.
            self._loop.call_soon(_throw, error)


def _name(end: str) -> str:
    """Return a display name for an endpoint. `1.2` is the second incarnation of server 1."""
    number = end.partition(".")[0].removeprefix("s")
    return f"server {number}" if number.isdigit() else end


def _throw(error: LabFailure) -> None:
    raise error
