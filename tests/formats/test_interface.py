"""Tests for backward compatibility of the public interface.

`interface-N.txt` lists what a program written for an earlier version may rely on (`interface.py`
generates it). A missing line means that a call, command, route or name was removed or changed its
meaning, and must be restored. Additions to the interface do not need a line in the file.
"""

from pathlib import Path

import pytest

from tests.formats.interface import facts

KEPT = sorted(Path(__file__).parent.glob("interface-*.txt"))


@pytest.fixture(scope="module")
def today() -> set[str]:
    return set(facts())


@pytest.mark.parametrize("kept", KEPT, ids=lambda path: path.stem)
def test_what_programs_rely_on_is_still_there(kept: Path, today: set[str]) -> None:
    missing = [fact for fact in kept.read_text().splitlines() if fact not in today]

    assert not missing, "\n".join(missing)


def test_there_is_a_list_to_compare_with() -> None:
    assert KEPT
