"""Tests that the documented interface of the previous release is still provided.

`interface.txt` lists what a program may rely on (`interface.py` generates it). A missing line means
that a call, command, route or name was removed or changed its meaning. Restore it, or add it to
`REMOVED` and its upgrade step to `CHANGELOG.md`.
"""

import re
from pathlib import Path

import pytest

from tests.formats.interface import ROOT, facts
from tests.support.platforms import IS_LINUX

RECORDED = Path(__file__).with_name("interface.txt").read_text().splitlines()
REMOVED = frozenset({"--as-built"})
"""The names that were removed on purpose."""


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


def names_in(fact: str) -> list[str]:
    return re.findall(r"[\w-]+", fact)


def test_recorded_public_interface_is_still_provided(today: set[str]) -> None:
    changelog = names_in((ROOT / "CHANGELOG.md").read_text().split("\n## ")[1])
    kept = [fact for fact in RECORDED if REMOVED.isdisjoint(names_in(fact))]
    missing = [fact for fact in kept if not holds(fact, today)]
    if not IS_LINUX:  # The Prometheus client reads these from /proc.
        missing = [fact for fact in missing if not fact.startswith("metric process_")]

    assert not missing, "\n".join(missing)
    assert REMOVED.issubset(changelog), "each removed name needs an upgrade step"
