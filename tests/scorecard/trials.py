"""Trials that can detect a mutation: simulation seeds, scripts and named tests.

A trial must fail with the safeguard broken and pass with it intact, so a trial that fails for an
unrelated reason does not count.
"""

import contextlib
import io
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import pytest

from labrpc.sim.loop import SimulationError, Unhandled
from simulator.scenario import RunFailed, ScenarioConfig, broken_invariant
from simulator.scenario import play as run_cluster
from tests.raft import test_safeguards as consensus
from tests.support import migration_model
from tests.support.chaos import live

FAILURES = (AssertionError, SimulationError, LookupError, ArithmeticError, ValueError, TypeError)
"""Exceptions that mean a trial detected something. Any other is a bug in the scorecard."""
DEFAULT_INVARIANT = "H1"
"""The invariant for an error that names none: no replica stops and no task dies unexpectedly."""


@dataclass(frozen=True)
class Trial:
    name: str
    run: Callable[[], None]


@dataclass(frozen=True)
class Row:
    """A safeguard, the mutation that removes it, and the trials that must detect the mutation.

    Args:
        breaks: Removes the safeguard by patching the code.
        caught_by: The invariants that may be violated first, or "test" for a named test.
        trials: Yields the trials, which run in order until one fails.
    """

    id: str
    what: str
    breaks: consensus.Break
    caught_by: tuple[str, ...]
    trials: Callable[[], Iterator[Trial]]


class TestFailed(AssertionError):
    """A named test failed."""

    __test__ = False


def violated_invariants(error: BaseException) -> tuple[str, ...]:
    """Return the IDs of the invariants that a trial's error reports as violated."""
    if isinstance(error, TestFailed):
        return ("test",)
    if isinstance(error, RunFailed):
        return (error.invariant,)
    if isinstance(error, Unhandled) and (invariant := broken_invariant(error)) != DEFAULT_INVARIANT:
        return (invariant,)
    first = error.args[0] if error.args else ""
    if isinstance(first, tuple):  # the migration model: ("S3, S4", shard)
        first = first[0]
    if first == "the hand-overs do not end":
        return ("L4",)
    # If pytest rewrote the assertion, the message is the tuple as text, followed by more lines.
    prefix = str(first).partition(":")[0].split("\n")[0]
    words = "".join(" " if char in ",()'\"" else char for char in prefix).split()
    names = tuple(word for word in words if _is_invariant_id(word))
    return names or (_invariant_by_location(error),)


def _invariant_by_location(error: BaseException) -> str:
    """Infer the invariant of an assertion without a message from where it was raised."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    if trace is None:
        return DEFAULT_INVARIANT
    code = trace.tb_frame.f_code
    if "/tests/" not in code.co_filename:
        return "silent"
    return {"restart": "R13", "check_end": "C1"}.get(code.co_name, DEFAULT_INVARIANT)


def _is_invariant_id(word: str) -> bool:
    letter, number = word[:1], word[1:]
    return word in ("silent", "start", "lost") or (letter in "RSCLBHXK" and number.isdigit())


def chaos(guard: consensus.Safeguard) -> Callable[[], Iterator[Trial]]:
    """Return trials of one group under faults, starting at seed 0 and not at the known seed."""

    def trials() -> Iterator[Trial]:
        for seed in range(guard.first + guard.seeds):
            yield Trial(f"group, seed {seed}", lambda s=seed: _quietly(live, s, knobs))

    knobs = consensus.knobs(guard)
    return trials


def scripted(script: consensus.Script) -> Callable[[], Iterator[Trial]]:
    def trials() -> Iterator[Trial]:
        name = script.scenario.__name__
        yield Trial(f"script `{name}`", lambda: consensus.run_script(script))

    return trials


def model(seeds: int = 40) -> Callable[[], Iterator[Trial]]:
    """Return trials of the pure model of shard migration, one per seed."""

    def trials() -> Iterator[Trial]:
        for seed in range(seeds):
            yield Trial(
                f"migration model, seed {seed}",
                lambda s=seed: _quietly(migration_model.run, f"card {s}"),
            )

    return trials


def cluster(*faults: str, seeds: int = 10, seconds: float = 6.0) -> Callable[[], Iterator[Trial]]:
    """Return trials that simulate a whole cluster, one per seed."""

    def trials() -> Iterator[Trial]:
        for seed in range(seeds):
            config = ScenarioConfig(seconds=seconds, faults=faults or None)
            yield Trial(
                f"cluster, seed {seed}", lambda s=seed, c=config: _quietly(run_cluster, s, c)
            )

    return trials


def tests(*names: str) -> Callable[[], Iterator[Trial]]:
    """Return one trial for each pytest node ID."""

    def trials() -> Iterator[Trial]:
        for name in names:
            yield Trial(f"`{name}`", lambda n=name: _run_test(n))

    return trials


def first_of(*sources: Callable[[], Iterator[Trial]]) -> Callable[[], Iterator[Trial]]:
    def trials() -> Iterator[Trial]:
        for source in sources:
            yield from source()

    return trials


def _quietly(action: Callable[..., object], *args: object) -> None:
    """Run the action and discard what mutated nodes print to standard error."""
    with contextlib.redirect_stderr(io.StringIO()):
        action(*args)


class _FailureRecorder:
    """A pytest plugin that counts the tests that ran and records the first failure."""

    def __init__(self) -> None:
        self.ran = 0
        self.first = ""

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call":
            self.ran += 1
            if report.failed and not self.first:
                self.first = report.nodeid


def _run_test(name: str) -> None:
    failures = _FailureRecorder()
    state, out = random.getstate(), io.StringIO()
    options: Sequence[str] = ("-q", "-x", "-m", "", "-p", "no:cacheprovider", "-p", "no:xdist")
    # The scorecard has already imported support modules that `conftest.py` asks pytest to rewrite.
    allow_imported = "-Wignore::pytest.PytestAssertRewriteWarning"
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(out):
        code = pytest.main([name, *options, allow_imported], plugins=[failures])
    random.setstate(state)
    if failures.first:
        raise TestFailed(failures.first)
    if code != pytest.ExitCode.OK or not failures.ran:
        raise RuntimeError(f"{name} did not run:\n{out.getvalue()}")
