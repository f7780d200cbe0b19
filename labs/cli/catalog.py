"""Mapping from collected pytest tests to official lab tests, and test selection by name."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from labs.cli.official import BEYOND, GO_SECONDS, OFFICIAL, OfficialTest

_PART: Final = re.compile(r"_(\d[a-d])$")
_OFFICIAL_PART: Final = re.compile(r"\d[A-D]$")


@dataclass(frozen=True, slots=True, kw_only=True)
class LabTest:
    """A test in this project that corresponds to an official test."""

    nodeid: str
    edition: str
    """The edition that it runs as: "2024", "2025", or "both" if they do not differ."""
    official: OfficialTest

    @property
    def name(self) -> str:
        """The name of the test function."""
        return function_of(self.nodeid)

    @property
    def part(self) -> str:
        """The lab part, such as `3B`, or the lab's number if it has no parts."""
        if self.official in BEYOND:
            return self.official.lab
        found = _PART.search(self.name)
        return found.group(1).upper() if found else self.official.lab.split()[0].upper()


def function_of(nodeid: str) -> str:
    return nodeid.rpartition("::")[2].partition("[")[0]


def recognise(nodeid: str, edition: str | None) -> LabTest | None:
    """Match a collected test to an official one. Return None if it has no counterpart.

    Args:
        edition: The edition that the test declares, or None if it declares none.
    """
    file = nodeid.partition("::")[0]
    places = (file, file.rpartition("/")[0])
    name = function_of(nodeid)
    spellings = (_plain(name), _plain(_PART.sub("", name)))
    for official in (*OFFICIAL, *BEYOND):
        if official.where not in places or _plain(official.name) not in spellings:
            continue
        if edition is None or official.edition in {"both", edition}:
            return LabTest(nodeid=nodeid, edition=edition or official.edition, official=official)
    return None


def _plain(name: str) -> str:
    """Normalize a name, so that `TestReElection3A` equals `test_reelection_3a`."""
    return re.sub(r"[^a-z0-9]", "", name.lower()).removeprefix("test")


def counterparts(tests: Iterable[LabTest]) -> list[list[LabTest]]:
    """Group tests by official test and edition. A parameterized test forms one group."""
    found: dict[tuple[OfficialTest, str], list[LabTest]] = {}
    for test in tests:
        found.setdefault((test.official, test.edition), []).append(test)
    return list(found.values())


def place_of(tests: Sequence[LabTest]) -> str:
    """Return the pytest ID of such a group, without parameters if it has several tests."""
    nodeid = tests[0].nodeid
    return nodeid.partition("[")[0] if len(tests) > 1 else nodeid


def matches(test: LabTest, what: str, name: str | None, edition: str | None) -> bool:
    """Return whether a test matches the user's selection.

    Args:
        what: A part (`3B`), a lab by number or name (`3`, `raft`, `kvraft1`, `mr`), `all`, or
            `raft+` for the extra tests.
        name: A substring of the project's or the official test name, or None for any test.
        edition: The edition, or None for any.
    """
    if what.lower() not in _names(test.official, test.part):
        return False
    if edition is not None and test.edition not in {"both", edition}:
        return False
    if name is None:
        return True
    names = _plain(test.name), _plain(test.official.name)
    if any(_plain(name) == _plain(official.name) for official in _meant(what)):
        return _plain(name) in names  # an exact name excludes longer names that contain it
    return any(_plain(name) in one for one in names)


def places_of(what: str) -> list[str]:
    """Return the directories and files that hold the tests selected by `what` (see `matches`)."""
    return list(dict.fromkeys(official.where for official in _meant(what)))


def editions_of(what: str, place: str) -> list[str]:
    """Return the editions of the tests in `place` that `what` selects."""
    found = [official.edition for official in _meant(what) if official.where == place]
    return ["2024", "2025"] if "both" in found else sorted(set(found))


def _meant(what: str) -> Iterator[OfficialTest]:
    for official in (*OFFICIAL, *BEYOND):
        part = _OFFICIAL_PART.search(official.name)
        if what.lower() in _names(official, part.group() if part else ""):
            yield official


def _names(official: OfficialTest, part: str) -> list[str]:
    """Return the lowercase names that select a test's lab or part."""
    if official in BEYOND:  # `all` selects only the official tests
        return [official.lab]
    number, _, lab = official.lab.lower().rpartition(" ")
    folder = official.where.rpartition("/")[2]
    return ["all", lab, *filter(None, (number, number[:1])), folder, part.lower()]


class LabDurations(NamedTuple):
    """The number of runs of one lab and their total durations in seconds."""

    runs: int
    real: float
    simulated: float


def table(
    tests: Iterable[LabTest], failed: Sequence[str], spent: Mapping[str, LabDurations] | None = None
) -> str:
    """Return a Markdown table of every official test, its counterpart and its result.

    Args:
        tests: The tests that were run.
        failed: The IDs of the tests that failed.
        spent: Durations by lab, to compare with the official suites. If None, they are omitted.
    """
    found = {(own[0].official, own[0].edition): own for own in counterparts(tests)}
    rows = []
    for official in OFFICIAL:
        here = {edition: own for (of, edition), own in found.items() if of == official}
        for edition, own in sorted(here.items()):
            passed = not any(test.nodeid in failed for test in own)
            rows.append((edition, official, f"`{place_of(own)}`", "yes" if passed else "**no**"))
        if not here:
            rows.append((official.edition, official, "", "not implemented"))
    lines = [f"| {e} | {of.lab} | {of.name} | {ours} | {passed} |" for e, of, ours, passed in rows]
    if spent:
        lines += ["", _TIMES_HEAD]
        for lab, (runs, real, simulated) in spent.items():
            go = str(GO_SECONDS.get(lab, ""))
            lines.append(f"| {lab} | {runs} | {real:.1f} | {simulated:.0f} | {go} |")
    return "\n".join([_TABLE_HEAD, *lines, ""])


_TABLE_HEAD: Final = """\
# Lab test results

The edition is `both` if the test is the same in both suites. A test that runs once per edition has
one row for each.

| edition | lab | official test | pytest ID | passed |
|---|---|---|---|---|"""

_TIMES_HEAD: Final = """\
## Running time

Wall-clock seconds of the run that produced this table, with one test per core, compared with the
official Go suites, which wait in real time. The Go figures approximate what the course states or
shows for a correct solution; the field is empty where no figure was found.

| lab | runs | seconds here | simulated seconds | seconds in Go |
|---|---|---|---|---|"""
