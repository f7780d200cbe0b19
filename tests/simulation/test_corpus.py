"""Tests that replay the seeds that have found bugs, and tests for the corpus file format."""

from pathlib import Path

import pytest

from simulator.cli import _parse_faults, run_seed
from simulator.corpus import SEEDS_MAX, BadCorpus, CorpusEntry, read_corpus
from simulator.scenario import ScenarioConfig
from tests.support.seeds import some

CORPUS = Path(__file__).with_name("corpus.txt")
KEPT = read_corpus(CORPUS, _parse_faults)


@pytest.mark.release
@pytest.mark.parametrize(
    "kept", some(reversed(KEPT)), ids=lambda kept: f"{kept.seed}-{kept.found[:24]}"
)
def test_corpus_seeds_still_pass(kept: CorpusEntry) -> None:
    """Replay the newest seeds first. `make ci-sim` runs all of them."""
    result = run_seed(kept.seed, kept.config)

    assert not result.failure, f"this seed once found: {kept.found}\nnow: {result.failure}"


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
