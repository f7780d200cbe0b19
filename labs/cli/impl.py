"""Selection of tests for `--impl`: 3A to 3D for a Raft, and kvraft for a key/value server."""

import sys
from typing import Final, NamedTuple

from labs.cli import catalog
from labs.harness import foreign, foreign_kv
from labs.harness.foreign import InterfaceMismatch
from labs.loading import load

RAFT, KVRAFT, RAFT_PLUS = "tests/labs/raft", "tests/labs/kvraft", "tests/labs/raft_plus"
LABS: Final = {
    RAFT: "the Raft lab (raft, 3A to 3D)",
    KVRAFT: "the kvraft lab (kvraft, kvraft1)",
    RAFT_PLUS: "the extra Raft tests (raft+)",
}


class ApplicableTests(NamedTuple):
    """The directory of the applicable tests, and their edition (None for both)."""

    place: str
    edition: str | None


def applicable_tests(name: str, part: str, edition: str | None) -> ApplicableTests:
    """Check that an implementation can run the selected tests, and return their location.

    Args:
        name: `module:Class` or `file.py:Class`.
        part, edition: The selection; see `catalog.matches`.

    Raises:
        LookupError: The class cannot be loaded, does not implement the interface, or is for another
            lab.
    """
    places = [
        place
        for place in catalog.places_of(part)
        if place in LABS and edition in (None, *catalog.editions_of(part, place))
    ]
    if len(places) != 1:
        of = f" in edition {edition}" if edition is not None else ""
        *most, last = LABS.values()
        listed = f"{', '.join(most)} and {last}"
        raise InterfaceMismatch(f"--impl applies to {listed}, not to {part}{of}")
    (place,) = places
    path = sys.path.copy()
    found = load(name)
    sys.path[:] = path  # pytest's workers inherit it, and must first import the project's packages
    if place == KVRAFT:
        return ApplicableTests(place, _edition_of_server(found, part, edition))
    if foreign_kv.is_server(found):
        raise InterfaceMismatch(
            f"{name} is a key/value server, so it can run {LABS[KVRAFT]} but not {part}"
        )
    foreign.check_interface(found, foreign.RAFT_METHODS, "a Raft server")
    return ApplicableTests(place, edition)


def _edition_of_server(found: object, part: str, wanted: str | None) -> str | None:
    """Return the edition to run, or None for both."""
    foreign_kv.check_server(found)
    have = [edition.value for edition in foreign_kv.editions(found)]
    asked = catalog.editions_of(part, KVRAFT) if wanted is None else [wanted]
    common = [edition for edition in asked if edition in have]
    if not common:
        parts = {"2024": "4A and 4B", "2025": "4B and 4C"}[have[0]]
        raise InterfaceMismatch(
            f"{getattr(found, '__name__', found)} has no clerk for edition "
            f"{' or '.join(asked)}, only for {' and '.join(have)}; run {parts} with --edition "
            f"{have[0]}"
        )
    return common[0] if len(common) == 1 else None
