"""The two editions of the lab test suites, the settings of a run, and replay commands.

Settings come from environment variables, so that they work however pytest is invoked:

- `LAB_SEED`: The seed for all randomness.
- `LAB_IMPL`: A student's Raft or server as `module:Class`; see `labs.harness.foreign` and
  `foreign_kv`.
- `LAB_REAL_TIME`: If set, run in real time instead of virtual time.
"""

import asyncio
import os
import re
import shlex
import signal
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from enum import Enum
from typing import Any, Final

from labrpc.sim.loop import run
from labs.harness.realtime import run_in_real_time
from labs.harness.run_stats import StatsCollector

SEED_VARIABLE: Final = "LAB_SEED"
IMPLEMENTATION_VARIABLE: Final = "LAB_IMPL"
REAL_TIME_VARIABLE: Final = "LAB_REAL_TIME"
TEST_SECONDS_MAX: Final = 120.0
"""The time limit of each test, measured from the creation of its cluster."""
ALARM_AGAIN_SECONDS: Final = 2.0
"""The wall-clock interval at which the alarm repeats after a test's real time limit."""

REPEAT_MARK: Final = "@"
"""Precedes the seed at the end of a repeated test's ID, inside the brackets."""


class Edition(Enum):
    """The year of the course. `labs.harness` documents where the testers differ."""

    E2024 = "2024"
    E2025 = "2025"


class LabFailure(AssertionError):
    """A check in a lab test failed.

    It ends the run wherever it is raised, even in a task that is never awaited. The run raises it
    directly, without wrapping it in another exception.
    """


class Tester:
    """Base class of the testers, used as an async context manager.

    On exit, it shuts down the cluster, fails a test that took too long, and runs the final checks.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._began = self._loop.time()

    async def __aexit__(self, kind: object, *_: object) -> None:
        took = self._loop.time() - self._began
        await self._end()
        if kind is not None:
            self._explain()
            return
        if took > TEST_SECONDS_MAX:
            raise LabFailure(f"the test took {took:.1f} s; the limit is {TEST_SECONDS_MAX} s")
        self._judge()

    async def _end(self) -> None:
        """Shut everything down and finish the invariant checkers."""
        raise NotImplementedError

    def _judge(self) -> None:
        """Run the final checks of a test that has passed so far."""

    def _explain(self) -> None:
        """Gather more details about a test that has failed."""


def seed_of(title: str, edition: Edition) -> str:
    """Return the seed of a test's run, which is fixed unless `LAB_SEED` overrides it."""
    return os.environ.get(SEED_VARIABLE, f"{title}/{edition.value}")


def implementation() -> str | None:
    """Return the student's implementation as `module:Class`, or None to test the project's own."""
    return os.environ.get(IMPLEMENTATION_VARIABLE)


def is_real_time() -> bool:
    """Return whether tests run in real time."""
    return REAL_TIME_VARIABLE in os.environ


def configure(
    *, seed: str | None = None, implementation: str | None = None, real_time: bool = False
) -> None:
    """Apply the given settings to the runs in this process and its children."""
    if seed is not None:
        os.environ[SEED_VARIABLE] = seed
    if implementation is not None:
        os.environ[IMPLEMENTATION_VARIABLE] = implementation
    if real_time:
        os.environ[REAL_TIME_VARIABLE] = "1"


def replay_command(seed: str | None, test: str) -> str:
    """Return the pytest command that replays a run."""
    names = (IMPLEMENTATION_VARIABLE, REAL_TIME_VARIABLE)
    variables = {name: os.environ[name] for name in names if name in os.environ}
    if seed is not None:
        variables = {SEED_VARIABLE: seed, **variables}
    setting = "".join(f"{name}={shlex.quote(value)} " for name, value in variables.items())
    return f"{setting}python -m pytest '{plain_id(test)}'"


def plain_id(test: str) -> str:
    """Return a pytest ID without its repetition marker and its pytest-xdist group."""
    ungrouped = re.sub(rf"{REPEAT_MARK}[^\[\]]*$", "", test)
    return re.sub(rf"(?:\[{REPEAT_MARK}[^\[\]]*\]|-{REPEAT_MARK}[^\[\]]*(\]))$", r"\1", ungrouped)


def seed_marked(test: str) -> str | None:
    """Return the seed in a pytest ID's repetition marker, or None if there is no marker."""
    found = re.search(rf"[\[-]{REPEAT_MARK}([^\[\]]*)\]", test)
    return found.group(1) if found else None


@contextmanager
def _alarm_rings_on() -> Iterator[None]:
    """Make pytest-timeout's alarm repeat.

    The alarm interrupts only one coroutine that never awaits. All servers run the same code, so the
    next server would otherwise loop forever.
    """
    left, _ = signal.getitimer(signal.ITIMER_REAL)
    if left > 0:
        signal.setitimer(signal.ITIMER_REAL, left, ALARM_AGAIN_SECONDS)
    try:
        yield
    finally:
        left, _ = signal.getitimer(signal.ITIMER_REAL)
        # Cancel an alarm that has already fired, so that it does not interrupt pytest later.
        signal.setitimer(signal.ITIMER_REAL, left if left > ALARM_AGAIN_SECONDS else 0.0)


def run_lab(main: Coroutine[Any, Any, None], *, seed: str, test: str) -> None:
    """Run a lab test, by default in virtual time, and add a replay command to any failure.

    Args:
        test: The pytest ID of the test.
    """
    gauge = StatsCollector(seed)
    try:
        with gauge.counting(), _alarm_rings_on():
            if is_real_time():
                run_in_real_time(gauge.timed(main))
            else:
                run(gauge.timed(main), seed=seed)
    except Exception as error:
        found = error.__cause__
        if isinstance(found, LabFailure) and not isinstance(error, LabFailure):
            # Unwrap the failure from the loop's own exception.
            found.__notes__ = getattr(error, "__notes__", [])
            found.add_note(f"replay: {replay_command(seed, test)}")
            raise found from None
        error.add_note(f"replay: {replay_command(seed, test)}")
        raise
