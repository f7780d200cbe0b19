"""The lab's eight MapReduce applications, and loading of `module:Class` or `path.py:Class`.

Each worker creates one app instance, with the job's directory and its own RNG. The app runs in the
worker's process and may block, sleep or exit. Three of the apps observe other workers by PID, and
one crashes its own process on purpose.
"""

import os
import time
from collections.abc import Callable, Iterable, Mapping
from itertools import count, groupby
from pathlib import Path
from random import Random
from typing import Final, Protocol, cast

from labs.loading import load
from labs.mapreduce.files import Pair, encode

CRASHES_IN_1000: Final = 330
DELAYS_IN_1000: Final = 330
DELAY_SECONDS_MAX: Final = 10.0


class App(Protocol):
    def map(self, file: str, contents: str) -> Iterable[Pair]:
        """Return the intermediate key/value pairs for one input file."""
        ...

    def reduce(self, key: str, values: list[str]) -> str:
        """Combine all values of one key into its result."""
        ...


MakeApp = Callable[[Path, Random], App]


class _Base:
    def __init__(self, directory: Path, rng: Random) -> None:
        self.directory, self.rng = directory, rng


class WordCount(_Base):
    """Counts the occurrences of each word."""

    def map(self, file: str, contents: str) -> Iterable[Pair]:
        return [Pair(word, "1") for word in words(contents)]

    def reduce(self, key: str, values: list[str]) -> str:
        return str(len(values))


class Indexer(_Base):
    """Lists the files in which each word occurs."""

    def map(self, file: str, contents: str) -> Iterable[Pair]:
        return [Pair(word, file) for word in dict.fromkeys(words(contents))]

    def reduce(self, key: str, values: list[str]) -> str:
        return f"{len(values)} {','.join(sorted(values))}"


class MapTiming(_Base):
    """Measures how many workers run map tasks in parallel."""

    def map(self, file: str, contents: str) -> Iterable[Pair]:
        began, own = time.time(), os.getpid()
        together = parallel(self.directory, "map")
        return [Pair(f"times-{own}", f"{began:.1f}"), Pair(f"parallel-{own}", str(together))]

    def reduce(self, key: str, values: list[str]) -> str:
        return " ".join(sorted(values))


class ReduceTiming(_Base):
    """Measures how many workers run reduce tasks in parallel."""

    def map(self, file: str, contents: str) -> Iterable[Pair]:
        return [Pair(key, "1") for key in "abcdefghij"]

    def reduce(self, key: str, values: list[str]) -> str:
        return str(parallel(self.directory, "reduce"))


class JobCount(_Base):
    """Counts the Map invocations, using a file that each one creates."""

    PREFIX: Final = "mr-worker-jobcount"

    def __init__(self, directory: Path, rng: Random) -> None:
        super().__init__(directory, rng)
        self._calls = count()

    def map(self, file: str, contents: str) -> Iterable[Pair]:
        name = f"{self.PREFIX}-{os.getpid()}-{next(self._calls)}"
        (self.directory / name).write_text("x", encoding="ascii")
        time.sleep((2000 + self.rng.randrange(3000)) / 1000)
        return [Pair("a", "x")]

    def reduce(self, key: str, values: list[str]) -> str:
        return str(sum(path.name.startswith(self.PREFIX) for path in self.directory.iterdir()))


class EarlyExit(_Base):
    """Makes two reduce calls slow, to check that no process exits before the job finishes."""

    def map(self, file: str, contents: str) -> Iterable[Pair]:
        return [Pair(file, "1")]

    def reduce(self, key: str, values: list[str]) -> str:
        if "sherlock" in key or "tom" in key:
            time.sleep(3.0)
        return str(len(values))


class NoCrash(_Base):
    """Produces the output of `Crash` without any faults."""

    def map(self, file: str, contents: str) -> Iterable[Pair]:
        return [
            Pair("a", file),
            Pair("b", str(len(encode(file)))),
            Pair("c", str(len(encode(contents)))),
            Pair("d", "xyzzy"),
        ]

    def reduce(self, key: str, values: list[str]) -> str:
        return " ".join(sorted(values))


class Crash(NoCrash):
    """Crashes the process in a third of its calls, and stalls up to 10 s in another third."""

    def map(self, file: str, contents: str) -> Iterable[Pair]:
        self._maybe_crash()
        return super().map(file, contents)

    def reduce(self, key: str, values: list[str]) -> str:
        self._maybe_crash()
        return super().reduce(key, values)

    def _maybe_crash(self) -> None:
        drawn = self.rng.randrange(1000)
        if drawn < CRASHES_IN_1000:
            os._exit(1)  # exit from this thread, without cleanup
        elif drawn < CRASHES_IN_1000 + DELAYS_IN_1000:
            time.sleep(self.rng.uniform(0, DELAY_SECONDS_MAX))


APPS: Final[Mapping[str, MakeApp]] = {
    "wc": WordCount,
    "indexer": Indexer,
    "mtiming": MapTiming,
    "rtiming": ReduceTiming,
    "jobcount": JobCount,
    "early_exit": EarlyExit,
    "crash": Crash,
    "nocrash": NoCrash,
}


def load_app(name: str) -> MakeApp:
    """Return an app from `APPS`, or load one from `module:Class` or `path.py:Class`.

    Raises:
        LookupError: No app has that name.
    """
    if name in APPS:
        return APPS[name]
    if ":" not in name:
        raise LookupError(
            f"unknown app {name!r}; choose from {', '.join(APPS)}, or use module:Class"
        )
    return cast(MakeApp, load(name))


def words(contents: str) -> list[str]:
    """Split text into maximal runs of letters in any alphabet."""
    return ["".join(run) for letters, run in groupby(contents, str.isalpha) if letters]


def parallel(directory: Path, phase: str) -> int:
    """Return how many live processes are in `phase`. Takes 1 s, so that others can see this one."""
    prefix = f"mr-worker-{phase}-"
    own = directory / f"{prefix}{os.getpid()}"
    own.write_text("x", encoding="ascii")
    try:
        pids = [path.name.removeprefix(prefix) for path in directory.glob(f"{prefix}*")]
        together = sum(_is_alive(int(pid)) for pid in pids)
        time.sleep(1.0)
    finally:
        own.unlink()
    return together


def _is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True  # it belongs to another user
    return True
