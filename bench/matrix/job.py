"""How a job is defined.

A job is a generator function, much like a pytest fixture. It prepares the store, yields the call to
time, and is then sent the last call's result to verify. Only the yielded call is timed.
"""

import reprlib
from collections.abc import Callable, Generator, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from bench.matrix.dataset import Dataset


class Timed(NamedTuple):
    call: Callable[[], object]
    units: float = 1
    """How many keys, records or MiB a call handles. Results are per unit."""


type Steps = Generator[Timed, Any]


class Job(NamedTuple):
    name: str
    steps: Callable[[Any, Dataset], Steps]
    once: bool
    """Whether the call uses up its input, and so cannot be repeated."""
    needs: tuple[str, ...]
    """The earlier jobs that must have run, even if they are not selected."""


class Jobs[Client](list[Job]):
    """The jobs of one module in the order of their definition, which is the order of a run."""

    def __init__(self, *needs: str) -> None:
        super().__init__()
        self._needs = needs

    def add(
        self, name: str, *, once: bool = False, needs: Iterable[str] = ()
    ) -> Callable[[Callable[[Client, Dataset], Steps]], Callable[[Client, Dataset], Steps]]:
        """Return a decorator that adds a job."""

        def register(
            steps: Callable[[Client, Dataset], Steps],
        ) -> Callable[[Client, Dataset], Steps]:
            self.append(Job(name, steps, once, (*self._needs, *needs)))
            return steps

        return register


class WrongResult(Exception):
    """A store did not do what a job asked."""


class Unsupported(Exception):
    """A store lacks the feature that a job needs, so its cell stays empty."""


def with_prerequisites(jobs: Sequence[Job], names: Iterable[str]) -> list[Job]:
    """Return the named jobs and all that they need, in the order of `jobs`."""
    wanted = set(names)
    for job in reversed(jobs):
        if job.name in wanted:
            wanted.update(job.needs)
    return [job for job in jobs if job.name in wanted]


def expect(found: object, wanted: object) -> None:
    if found != wanted:
        raise WrongResult(f"expected {reprlib.repr(wanted)}, but got {reprlib.repr(found)}")


def in_threads[T](threads: int, calls: int, work: Callable[[int], T]) -> list[T]:
    """Make `calls` calls on each thread, pass the thread's number, and return all results."""
    with ThreadPoolExecutor(threads) as pool:
        parts = pool.map(lambda thread: [work(thread) for _ in range(calls)], range(threads))
        return [result for part in parts for result in part]
