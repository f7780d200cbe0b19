"""Select and list the points of generated histories."""

from itertools import pairwise, permutations, product
from math import inf
from random import Random

import pytest

from shardkv.cluster.backup.history import catalog
from shardkv.cluster.backup.history.catalog import NoSuchPoint
from shardkv.cluster.backup.history.pruning import prune
from shardkv.cluster.backup.history.times import format_time
from shardkv.cluster.backup.rows import BackupDamaged
from shardkv.protocol.commands import DeleteRange
from tests.support.synthetic_histories import OURS, THEIRS, Step, SyntheticHistory


def select(history: SyntheticHistory, time: float) -> catalog.Point:
    return catalog.select(history, catalog.list_series(history), time)


def summarize(history: SyntheticHistory) -> catalog.Summary:
    [summary] = summaries(history)
    return summary


def summaries(history: SyntheticHistory) -> list[catalog.Summary]:
    return catalog.summarize(history, catalog.list_series(history))


@pytest.mark.long
def test_the_newest_point_not_after_a_time_is_selected_from_overlapping_series() -> None:
    rng = Random(1)
    for _ in range(15):
        history, times = SyntheticHistory(), {}
        for started in rng.sample(range(990, 1000), 3):
            drawn = sorted(rng.sample(range(1000, 1020), rng.randrange(13)))
            steps = [Step(rng.choice((time, time, None))) for time in drawn]
            name = history.add_series(started, steps)
            times |= {f"{name}/{n}": step.time for n, step in enumerate(steps, 2) if step.time}
        history.files["not a series"] = history.files[name]
        listed, first = catalog.list_series(history), min(times.values())

        assert [series.name for series in listed] == sorted(history.files)[:-1]
        assert {id_: catalog.point_with_id(listed, id_).time for id_ in times} == times
        for wanted in (inf, *[at + part for at in range(first, 1021) for part in (0, 0.9)]):
            point = catalog.select(history, listed, wanted)
            assert point.time == times[point.id] == max(t for t in times.values() if t <= wanted)
        with pytest.raises(NoSuchPoint, match=format_time(first)):
            select(history, first - 0.1)
        with pytest.raises(NoSuchPoint):
            catalog.point_with_id(listed, f"{name}/1")


def test_a_time_is_refused_if_the_clock_passed_it_more_than_once() -> None:
    for times in permutations((1000, 1010, 1020, 1030)):
        history = SyntheticHistory()
        history.add_series(990, [*map(Step, times)])
        for wanted in times:
            # After a point, the clock may have run on before it was set back.
            spans = [(a, b if b > a else a + 20) for a, b in pairwise((*times, inf))]
            passed = [a for a, b in spans if a <= wanted < b]
            if len(passed) == 1:
                assert select(history, wanted).time == passed[0]
            else:
                with pytest.raises(NoSuchPoint, match="set back"):
                    select(history, wanted)


@pytest.mark.parametrize("distance", [-900, -1, 0, 1, 300])
def test_points_of_unrelated_clusters_are_ambiguous(distance: int) -> None:
    history = SyntheticHistory()
    history.add_series(100, [Step(110)])
    history.add_series(500, [Step(1000)])
    history.add_series(600, [Step(1000 + distance)], THEIRS)

    for wanted in (1300, 9000, inf):
        with pytest.raises(NoSuchPoint, match="two clusters"):
            select(history, wanted)


def test_a_missing_segment_hides_later_points_but_no_earlier_one() -> None:
    for middle, lost in product(product((1010, None), (1020, None), (1030, None)), (1, 2, 3)):
        history, times = SyntheticHistory(), (1000, *middle, 1040)
        stored = history.files[history.add_series(990, [*map(Step, times)])]
        del stored[sorted(stored)[lost + 1]]
        *earlier, last = filter(None, times[:lost])

        assert summarize(history).points == [*earlier, last]
        assert f"{lost + 2:08}*.segment: missing" in summarize(history).damage
        assert [select(history, time + 1).time for time in earlier] == earlier
        assert select(history, last).time == last
        with pytest.raises(BackupDamaged, match=format_time(last)):
            select(history, last + 1)


def test_a_missing_snapshot_hides_the_points_that_need_it() -> None:
    history = SyntheticHistory()
    stored = history.files[history.add_series(990, [Step(1000), Step(1010, has_snapshot=True)])]
    del stored[snapshot := max(stored)]

    assert summarize(history).points == [1000]
    assert snapshot in summarize(history).damage


@pytest.mark.parametrize(("every", "allowed"), [(1, 7), (10, 25), (60, 80), (300, 320)])
def test_an_overdue_point_leaves_a_gap(every: int, allowed: int) -> None:
    history, late = SyntheticHistory(), 1001 + allowed
    history.add_series(0, [*map(Step, (1000 - allowed, 1000, None, late, late + 1))], every=every)

    assert summarize(history).gaps == [(1000, late)]


def test_a_restored_cluster_continues_the_timeline_unless_its_ancestor_does() -> None:
    history = SyntheticHistory()
    history.add_series(990, [Step(1000, 9)])
    history.add_series(1090, [Step(1100)], THEIRS, ancestors=[OURS, "cc" * 16])

    assert [select(history, time).time for time in (1099, inf)] == [1000, 1100]
    assert summaries(history)[0].gaps == [(1000, 1100)]
    assert [point.time for point in summaries(history)[1].unlogged] == [1000]
    assert not catalog.unrelated_warnings(history, THEIRS)
    assert OURS in catalog.unrelated_warnings(history, "dd" * 16)[0]

    history.add_series(4990, [Step(5000, 10)])
    with pytest.raises(NoSuchPoint) as caught:
        select(history, inf)
    assert {point.time for point in caught.value.choices} == {1100, 5000}


def test_a_clock_that_was_set_back_between_series_is_noticed() -> None:
    history = SyntheticHistory()
    history.add_series(990, [Step(1000, 1), Step(1010, 2), Step(1020, 3), Step(5000, 4)])
    history.add_series(1001, [Step(1005, 5), Step(1015, 6)])

    assert select(history, 1004).time == 1000
    for wanted in (1005, 1012, 6000, inf):
        with pytest.raises(NoSuchPoint, match="set back"):
            select(history, wanted)


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_clock_set_back_after_a_recovery_or_restore_selects_no_old_data(is_restored) -> None:
    history = SyntheticHistory()
    history.add_series(4990, [Step(5000, 9)])
    if is_restored:
        history.add_series(5090, [Step(5100), Step(1000, 2)], THEIRS, ancestors=[OURS])
    else:
        history.add_series(990, [Step(1000, 2, recoveries=1)])

    with pytest.raises(NoSuchPoint) as caught:
        select(history, inf)
    assert {point.time for point in caught.value.choices} == {1000, 5000}


def test_a_second_follower_fills_a_gap_and_causes_no_ambiguity() -> None:
    history = SyntheticHistory()
    for times in ((1000, 1010, 1050), (1005, 1025, 1045)):
        history.add_series(990, [Step(time, time) for time in times])

    assert [select(history, time).time for time in (1007, 1012, 1030)] == [1005, 1010, 1025]
    assert not any(one.gaps for one in summaries(history))


@pytest.mark.parametrize("is_new_series", [False, True])
@pytest.mark.parametrize(("index", "unlogged"), [(1, []), (2, [1000])])
def test_a_snapshot_that_skips_entries_may_hide_a_delete(is_new_series, index, unlogged) -> None:
    history, steps = SyntheticHistory(), [Step(1000), Step(1100, 2, (), True, index)]
    for part in (steps[:1], steps[1:]) if is_new_series else (steps,):
        history.add_series(part[0].time, part)

    assert [point.time for one in summaries(history) for point in one.unlogged] == unlogged
    assert [gap for one in summaries(history) for gap in one.gaps] == [(1000, 1100)]


def test_a_delete_is_listed_once_with_the_last_point_before_its_first_step() -> None:
    rng = Random(1)
    for _ in range(20):
        steps, expected = [Step(1000)], []
        for _ in range(3):
            expected.append(steps[-1].time)
            shards = rng.sample([0, 0, 1, 1, 2], 5)
            for at, shard in enumerate(shards):
                start, seq = b"p%d" % shard if shard in shards[:at] else b"", len(steps)
                step = DeleteRange(shard, 1, seq, 0, b"p", start, None, 256 if start else 16)
                for _ in range(rng.randint(1, 2)):  # The second is a retry.
                    steps.append(Step(1000 + len(steps), len(steps), (step,)))
        history, split = SyntheticHistory(), rng.randrange(4, len(steps))
        history.add_series(990, steps[:split])
        history.add_series(991, steps[split - rng.randrange(3) :])

        assert [at.time for one in summaries(history) for _, at in one.deletes] == expected


def test_merged_copies_of_a_series_are_read_along_their_hash_chains() -> None:
    """Where both copies have a file of the same name, ours is kept."""
    ours = [1000, 1010, 1020, 1030, 1040]
    for offsets in (*product((0, 1), repeat=3), (1,), (1, 1, 1, 1)):
        history, copy = SyntheticHistory(), SyntheticHistory()
        theirs = [time - offset for time, offset in zip(ours[1:], offsets, strict=False)]
        name = history.add_series(990, [Step(time, time) for time in ours])
        copy.add_series(990, [Step(1000, 1000), *[Step(time, time - 1) for time in theirs]])
        history.files[name] = copy.files[name] | history.files[name]
        listed = catalog.list_series(history)

        points = [point for one in listed for point in catalog.intact_points(history, one)]
        assert {point.time for point in points} == {*ours, *theirs[: (*offsets, 0).index(0)]}
        assert all(catalog.point_with_id(listed, one.id).time == one.time for one in points)
        assert select(history, inf).time == 1040
        successor = history.add_series(1050, [Step(1060, 1060)])
        prune(history, OURS, {successor}, 1060, 0)
        assert history.names() == [successor]
