"""Prune generated histories that have damage, wrong clocks and the series of another cluster."""

from collections import Counter
from copy import deepcopy
from random import Random
from typing import NamedTuple

import pytest

from shardkv.cluster.backup.history.pruning import prune
from tests.support.synthetic_histories import OURS, THEIRS, Step, SyntheticHistory

FLAWS = ("damaged", "damaged", "other cluster", "foreign file", "partial file", *[""] * 5)


class Written(NamedTuple):
    """What the generator knows about a series."""

    name: str
    started: int
    points: list[Step]
    flaw: str


def generate(history: SyntheticHistory, rng: Random, is_clock_right: bool) -> list[Written]:
    written, now, index = [], 1000, 1
    for _ in range(rng.randint(2, 5)):
        started, steps, flaw = now, [Step(None, index, has_snapshot=True)], rng.choice(FLAWS)
        for _ in range(rng.choice((0, 1, 2, 2, 3))):
            now += 1 if is_clock_right else rng.randint(-4, 4)
            index += rng.random() < 0.3
            steps.append(Step(now, index, has_snapshot=rng.random() < 0.2))
        name = history.add_series(started, steps, THEIRS if flaw == "other cluster" else OURS)
        stored = history.files[name]
        if flaw == "damaged":
            file = rng.choice(sorted(stored))
            stored[file] = stored[file][:-1] + b"?"
            if file.endswith(".rows") and rng.random() < 0.3:
                del stored[file]
        elif flaw == "foreign file":
            stored[rng.choice(("notes", "notes.0123abcd.partial", f"{max(stored)}.bak"))] = b""
        elif flaw == "partial file":
            stored[f"{rng.choice(sorted(stored))}.0123abcd.partial"] = b""
        written.append(Written(name, started, steps[1:], flaw))
    return written


def obstacle(series: Written, kept: list[Written], current: Written, cutoff: int) -> str:
    """Return why a series must stay, or "" if one of `kept` makes it unnecessary."""
    if series.flaw in ("other cluster", "foreign file"):
        return series.flaw
    if series is current:
        return "current"
    if series.started > cutoff:
        return "recent"
    if not series.points:
        return ""
    successors = {
        other.flaw
        for other in kept
        for point in other.points
        if other is not series
        and max(own.time for own in series.points) <= point.time <= cutoff
        and series.points[-1].controller_index <= point.controller_index
    } - {"other cluster"}
    if successors == {"damaged"}:
        return "damaged successor"
    return "" if successors else "no successor"


@pytest.mark.long
@pytest.mark.parametrize("is_clock_right", [True, False])
@pytest.mark.parametrize("seed", range(4))
def test_a_series_is_pruned_only_if_an_intact_one_replaces_it(seed, is_clock_right) -> None:
    rng, seen = Random(seed), Counter[str]()
    for _ in range(200):
        history = SyntheticHistory()
        written = generate(history, rng, is_clock_right)
        before, cutoff = deepcopy(history.files), rng.randint(999, 1010)
        current = rng.choice((written[-1], rng.choice(written)))

        lines = prune(history, OURS, {current.name}, cutoff, 0)

        kept = [series for series in written if series.name in history.files]
        pruned = [series for series in written if series not in kept]
        obstacles = {series.name: obstacle(series, kept, current, cutoff) for series in written}
        assert not any(obstacles[series.name] for series in pruned), (written, cutoff)
        assert history.files == {series.name: before[series.name] for series in kept}
        assert {line for line in lines if line.startswith("pruned")} == {
            f"pruned series {series.name}" for series in pruned
        }
        assert all(series.points or obstacles[series.name] for series in kept)
        if is_clock_right:
            expired = [one for one in written if one.points and not obstacles[one.name]]
            assert all(oldest in pruned for oldest in expired[:1]), (written, cutoff)
        seen.update(obstacles.values())
    assert len(seen) == 7 and min(seen.values()) >= 5, seen


def test_a_series_is_pruned_when_its_successor_starts_at_its_last_point() -> None:
    history = SyntheticHistory()
    history.add_series(1000, [Step(1001), Step(1010)])
    successor = history.add_series(1005, [Step(1010), Step(1020)])

    assert prune(history, OURS, {successor}, 1009.9, 0) == []
    prune(history, OURS, {successor}, 1010, 0)

    assert history.names() == [successor]


def test_the_history_returns_to_its_window_and_other_clusters_are_mentioned() -> None:
    history = SyntheticHistory()
    lost = history.add_series(900, [Step(900)], THEIRS)
    names = [history.add_series(time, [Step(time, time)]) for time in range(1000, 1101, 10)]

    assert lost in prune(history, OURS, set(), 1100, 30, nodes_time=1090)[0]
    assert sorted(history.files) == [lost, *names[-5:]]


@pytest.mark.parametrize(("step", "are_nodes_right"), [(1, False), (1, True), (9000, True)])
def test_restarts_with_a_wrong_clock_delete_nothing_in_the_window(step, are_nodes_right) -> None:
    history = SyntheticHistory()
    names = {history.add_series(time, [Step(time, time)]) for time in (1000, 1010, 1020)}
    for now in range(9000, 9000 + 10 * step, step):
        current = history.add_series(now, [Step(now, now)])
        prune(history, OURS, {current}, now, 30, 1030 if are_nodes_right else now)

    assert names <= set(history.files)
