"""The regression corpus: seeds that once found a bug and are replayed by the tests.

Each line has a seed, its flags and a description of the bug:

    SEED [--faults A,B] [--also C] [--topology T] [--seconds S] [--clients N] # L1: what it found

Blank lines and lines that start with `#` are ignored. Inserting a random draw into the simulator
changes what a seed does, so an important bug also has a dedicated test.
"""

from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from shlex import split
from typing import Final, NoReturn

from simulator.scenario import ScenarioConfig

SEEDS_MAX: Final = 200


@dataclass(frozen=True, slots=True)
class CorpusEntry:
    """One line of the corpus."""

    seed: int
    config: ScenarioConfig
    found: str


class BadCorpus(ValueError):
    """The corpus cannot be parsed. The message identifies the line."""


class _Parser(ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise BadCorpus(message)


def read_corpus(path: Path, faults: Callable[[str], tuple[str, ...]]) -> list[CorpusEntry]:
    """Return the entries of a corpus file in order.

    Args:
        faults: Parses a list of fault types.

    Raises:
        BadCorpus: A line is invalid, or there are too many seeds.
    """
    parser = _Parser(add_help=False)
    parser.add_argument("seed", type=int)
    parser.add_argument("--faults", type=faults)
    parser.add_argument("--also", type=faults, default=())
    parser.add_argument("--topology")
    parser.add_argument("--seconds", type=float)
    parser.add_argument("--clients", type=int)
    entries = []
    for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
        if not line.strip() or line.startswith("#"):
            continue
        words, _, found = line.partition(" # ")
        try:
            read = parser.parse_args(split(words))
            config = _build_config(read)
        except (BadCorpus, ValueError) as error:
            raise BadCorpus(f"{path.name}, line {number}: {error}") from None
        if not found.strip():
            raise BadCorpus(
                f"{path.name}, line {number}: missing description; add ' # ' and the bug that "
                "the seed found"
            )
        entries.append(CorpusEntry(read.seed, config, found.strip()))
    if len(entries) > SEEDS_MAX:
        raise BadCorpus(f"{path.name}: {len(entries)} seeds exceed the limit of {SEEDS_MAX}")
    return entries


def _build_config(read: Namespace) -> ScenarioConfig:
    default = ScenarioConfig()
    clients = default.workload.clients if read.clients is None else read.clients
    return replace(
        default,
        faults=read.faults,
        also=read.also,
        topology=read.topology,
        seconds=default.seconds if read.seconds is None else read.seconds,
        workload=replace(default.workload, clients=clients),
    )
