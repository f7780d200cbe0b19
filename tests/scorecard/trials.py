"""Trials that can detect a mutation: simulation seeds and scripts.

A trial must fail with the safeguard broken and pass with it intact, so a trial that fails for an
unrelated reason does not count.
"""

import contextlib
import io
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from inspect import isfunction, signature
from typing import Any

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
        caught_by: The invariants that may be violated first.
        trials: Yields the trials, which run in order until one fails.
    """

    id: str
    what: str
    breaks: consensus.Break
    caught_by: tuple[str, ...]
    trials: Callable[[], Iterator[Trial]]


def violated_invariants(error: BaseException) -> tuple[str, ...]:
    """Return the IDs of the invariants that a trial's error reports as violated."""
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
            yield Trial(f"group, seed {seed}", lambda s=seed: quietly(live, s, knobs))

    knobs = consensus.knobs(guard)
    return trials


def model(seeds: int = 40) -> Callable[[], Iterator[Trial]]:
    """Return trials of the pure model of shard migration, one per seed."""

    def trials() -> Iterator[Trial]:
        for seed in range(seeds):
            yield Trial(
                f"migration model, seed {seed}",
                lambda s=seed: quietly(migration_model.run, f"card {s}"),
            )

    return trials


def cluster(*faults: str, seeds: int = 10, seconds: float = 6.0) -> Callable[[], Iterator[Trial]]:
    """Return trials that simulate a whole cluster, one per seed."""

    def trials() -> Iterator[Trial]:
        for seed in range(seeds):
            config = ScenarioConfig(seconds=seconds, faults=faults or None)
            yield Trial(
                f"cluster, seed {seed}", lambda s=seed, c=config: quietly(run_cluster, s, c)
            )

    return trials


def quietly(action: Callable[..., object], *args: object) -> None:
    """Run the action and discard what mutated nodes print to standard error."""
    with contextlib.redirect_stderr(io.StringIO()):
        action(*args)


class SignatureCheckingPatch(pytest.MonkeyPatch):
    """A `MonkeyPatch` that rejects a replacement function with an incompatible signature.

    Such a replacement would make every trial fail, so the row would prove nothing.
    """

    def setattr(self, target: Any, name: Any, value: Any = ..., raising: bool = True) -> None:
        original = getattr(target, str(name), None)
        if isfunction(original) and isfunction(value):
            parameters = signature(original).parameters.values()
            required = [p for p in parameters if p.default is p.empty]
            positional = [p.name for p in required if p.kind is p.POSITIONAL_OR_KEYWORD]
            keywords = {p.name: None for p in required if p.kind is p.KEYWORD_ONLY}
            try:
                signature(value).bind(*positional, **keywords)
            except TypeError as error:
                raise LookupError(
                    f"the signature of {original.__qualname__} has changed"
                ) from error
        super().setattr(target, name, value, raising)


def failure_with(breaks: consensus.Break, trial: Trial) -> BaseException | None:
    """Run a trial with a mutation, and return its error if it fails."""
    with SignatureCheckingPatch.context() as patch:
        breaks(patch)
        try:
            trial.run()
        except FAILURES as error:
            return error
    return None
