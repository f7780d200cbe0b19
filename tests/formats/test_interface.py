"""Tests for backward compatibility of the public interface.

`interface-N.txt` lists what a program written for an earlier version may rely on (`interface.py`
generates it). A missing line means that a call, command, route or name was removed or changed its
meaning, and must be restored. Additions to the interface do not need a line in the file.
"""

import re
from pathlib import Path

import pytest

from tests.formats.interface import facts
from tests.support.platforms import IS_LINUX

KEPT = sorted(Path(__file__).parent.glob("interface-*.txt"))
REMOVED = {"command shardkv restore takes --above-version, a value"}
"""Facts that no longer hold on purpose. Each has a step in docs/upgrading.md."""


@pytest.fixture(scope="module")
def today() -> set[str]:
    return set(facts())


def holds(fact: str, today: set[str]) -> bool:
    """Return whether a fact is still true. A required parameter may have become optional."""
    if fact in today:
        return True
    if call := re.fullmatch(r"(python \S+ needs) \((.*)\)", fact):
        names = call[2].split(", ")
        return any(f"{call[1]} ({', '.join(names[:n])})" in today for n in range(len(names)))
    return any(other.startswith(f"{fact}, else ") for other in today)


def test_a_parameter_may_become_optional_but_not_required() -> None:
    required = {"python f needs (a, b)", "python f takes b (argument 1)"}
    optional = {"python f needs (a)", "python f takes b (argument 1), else None"}

    assert all(holds(fact, optional) for fact in required)
    assert not any(holds(fact, required) for fact in optional)


@pytest.mark.parametrize("kept", KEPT, ids=lambda path: path.stem)
def test_recorded_public_interface_is_still_provided(kept: Path, today: set[str]) -> None:
    missing = [fact for fact in kept.read_text().splitlines() if not holds(fact, today | REMOVED)]
    if not IS_LINUX:  # The Prometheus client reads these from /proc.
        missing = [fact for fact in missing if not fact.startswith("metric process_")]

    assert not missing, "\n".join(missing)


def test_recorded_interface_files_exist() -> None:
    assert KEPT
