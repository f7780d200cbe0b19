"""Tests that replay the seeds that have found bugs, and tests for the corpus file format."""

from pathlib import Path

import pytest

from simulator.cli import _parse_faults, run_seed
from simulator.corpus import SEEDS_MAX, BadCorpus, CorpusEntry, read_corpus
from simulator.scenario import ScenarioConfig

CORPUS = Path(__file__).with_name("corpus.txt")
KEPT = read_corpus(CORPUS, _parse_faults)
PRECONDITIONS = {
    2110391728: set(),  # Its run no longer replaces a replica, so it may miss its situation.
    2568674899: {"learner promoted"},
    153: {"replica replaced", "writes under way lost by a power cut"},
    212: set(),  # Every run starts initial replicas.
    347: {"learner promoted"},
    350: set(),  # No probe counts delayed heartbeats.
    679: {"node re-added with new id"},
    5: {"node re-added with new id"},
    534378921: {"learner promoted"},
    1005: {"replica replaced", "uncommitted tail overwritten"},
    3686491685: {"point: a snapshot instead of the log"},
    910000406: {"node re-added with new id"},
    622: {"snapshot sent"},
    593: {"power cut of all nodes with acked writes", "replica replaced"},
    950000061: {"overload borne"},
    32: {"acknowledged write lost with a majority", "shard begun anew, as the plan said"},
    62: {"group given up", "group left while its hand-over ran"},
    77: {"group given up", "group left while its hand-over ran"},
    660057: {"group given up", "group left while its hand-over ran"},
    660106: {"group given up"},
    770097: {"group went on from a survivor", "shard moved A to B to A"},
    69: {"snapshot sent", "outsiders flapped"},
}
"""The probes that each seed must hit. They approximate its bug's situation, and do not prove it.

The simulator draws its faults while it runs, so there is no plan to store. If a seed stops hitting
its probes, replace it with one that hits them under the same flags.
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "kept", [*reversed(KEPT)], ids=lambda kept: f"{kept.seed}-{kept.found[:24]}"
)
def test_corpus_seeds_still_pass(kept: CorpusEntry) -> None:
    """Replay the newest seeds first. The gate runs all of them."""
    result = run_seed(kept.seed, kept.config)

    assert not result.failure, f"this seed once found: {kept.found}\nnow: {result.failure}"
    missed = {name for name in PRECONDITIONS[kept.seed] if not result.outcome.probes[name]}
    assert not missed, f"replace this seed, which no longer reaches its situation: {kept.found}"


def test_every_corpus_seed_lists_its_preconditions() -> None:
    assert PRECONDITIONS.keys() == {kept.seed for kept in KEPT}


def test_corpus_line_parses_to_seed_flags_and_finding(tmp_path: Path) -> None:
    file = tmp_path / "corpus.txt"
    file.write_text("# a remark\n\n7 --faults loss,crash --topology T4 --seconds 2 # L1: why\n")

    (kept,) = read_corpus(file, _parse_faults)

    wanted = ScenarioConfig(seconds=2.0, topology="T4", faults=("loss", "crash"))
    assert kept == CorpusEntry(7, wanted, "L1: why")


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("seven # L1", "line 1: argument seed"),
        ("7 --faults gremlins # L1", "unknown fault type gremlins"),
        ("7 --colour red # L1", "unrecognized arguments: --colour red"),
        ("7", "add ' # ' and the bug that the seed found"),
        ("\n".join(["7 # L1"] * (SEEDS_MAX + 1)), "exceed the limit of 200"),
    ],
)
def test_invalid_corpus_line_is_reported(tmp_path: Path, line: str, says: str) -> None:
    file = tmp_path / "corpus.txt"
    file.write_text(line + "\n")

    with pytest.raises(BadCorpus, match=r"corpus\.txt") as refused:
        read_corpus(file, _parse_faults)

    assert says in str(refused.value)
