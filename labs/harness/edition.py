"""The two editions of the labs' test suites, what a run is told from outside, and its replay.

The environment says how the tests run, so that any way of calling pytest can: `LAB_SEED` (of all
that is drawn), `LAB_IMPL` (`module:Class`, somebody else's Raft or server; see
`labs.harness.foreign` and `foreign_kv`) and `LAB_REAL_TIME` (on the real clock).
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
"""Of each test, counted from the making of its cluster."""
ALARM_AGAIN_SECONDS: Final = 2.0
"""Real ones, once a test's real time is up."""

REPEAT_MARK: Final = "@"
"""Begins what a repeated test's id has at its end, within the brackets."""


class Edition(Enum):
    """The year of a course; its harness differs where `labs.harness` says so."""

    E2024 = "2024"
    E2025 = "2025"


class LabFailure(AssertionError):
    """A lab test's own check has failed.

    Wherever it is raised, also in a task that nobody awaits, it ends the run, and is what the run
    raises: nothing needs to be unpacked to read it.
    """


class Tester:
    """What all testers have in common: an async context that ends its cluster, fails a test that
    took too long, and then judges what was seen."""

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
        """End all that runs, and let the observers of invariants finish."""
        raise NotImplementedError

    def _judge(self) -> None:
        """Fail a test that went well so far, if what was seen is not so."""

    def _explain(self) -> None:
        """A test has failed: find more to show of it."""


def seed_of(title: str, edition: Edition) -> str:
    """The seed of a test's run: fixed, unless the environment gives another one."""
    return os.environ.get(SEED_VARIABLE, f"{title}/{edition.value}")


def implementation() -> str | None:
    """`module:Class` of somebody else's Raft or server; None: the project's own is tested."""
    return os.environ.get(IMPLEMENTATION_VARIABLE)


def is_real_time() -> bool:
    """Whether runs are on the real clock."""
    return REAL_TIME_VARIABLE in os.environ


def configure(
    *, seed: str | None = None, implementation: str | None = None, real_time: bool = False
) -> None:
    """Tell the runs of this process, and of its children, what is not None."""
    if seed is not None:
        os.environ[SEED_VARIABLE] = seed
    if implementation is not None:
        os.environ[IMPLEMENTATION_VARIABLE] = implementation
    if real_time:
        os.environ[REAL_TIME_VARIABLE] = "1"


def replay_command(seed: str | None, test: str) -> str:
    """The command that does one run again."""
    names = (IMPLEMENTATION_VARIABLE, REAL_TIME_VARIABLE)
    told = {name: os.environ[name] for name in names if name in os.environ}
    if seed is not None:
        told = {SEED_VARIABLE: seed, **told}
    setting = "".join(f"{name}={shlex.quote(value)} " for name, value in told.items())
    return f"{setting}python -m pytest '{plain_id(test)}'"


def plain_id(test: str) -> str:
    """A pytest id without the mark of its repetition and without a group of pytest-xdist."""
    ungrouped = re.sub(rf"{REPEAT_MARK}[^\[\]]*$", "", test)
    return re.sub(rf"(?:\[{REPEAT_MARK}[^\[\]]*\]|-{REPEAT_MARK}[^\[\]]*(\]))$", r"\1", ungrouped)


def seed_marked(test: str) -> str | None:
    """The seed that the mark of a repetition names in a pytest id; None: it has none."""
    found = re.search(rf"[\[-]{REPEAT_MARK}([^\[\]]*)\]", test)
    return found.group(1) if found else None


@contextmanager
def _alarm_rings_on() -> Iterator[None]:
    """The alarm of pytest-timeout ends one coroutine that never awaits. Let it ring for the next
    ones too: servers are alike, and the second one's would go on for ever."""
    left, _ = signal.getitimer(signal.ITIMER_REAL)
    if left > 0:
        signal.setitimer(signal.ITIMER_REAL, left, ALARM_AGAIN_SECONDS)
    try:
        yield
    finally:
        left, _ = signal.getitimer(signal.ITIMER_REAL)
        # So little is left once it has rung: it must not ring in what pytest does next.
        signal.setitimer(signal.ITIMER_REAL, left if left > ALARM_AGAIN_SECONDS else 0.0)


def run_lab(main: Coroutine[Any, Any, None], *, seed: str, test: str) -> None:
    """Run a lab test, in virtual time unless told otherwise; a failure says how to replay it.

    Args:
        test: The pytest id of the test.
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
            # The loop has told of it in its own words.
            found.__notes__ = getattr(error, "__notes__", [])
            found.add_note(f"replay: {replay_command(seed, test)}")
            raise found from None
        error.add_note(f"replay: {replay_command(seed, test)}")
        raise
