"""Tests of what the series of a history show together: undo points, gaps and configurations."""

from collections import Counter

import pytest

from shardkv.client.range_delete import FIRST_STEP_KEYS, STEP_KEYS
from shardkv.cluster.backup.history import catalog
from shardkv.cluster.backup.history.remote import RemoteTarget
from shardkv.cluster.backup.history.targets import put
from shardkv.protocol.commands import DeleteRange
from tests.support.buckets import directory_bucket
from tests.support.synthetic_histories import OURS, THEIRS, Step, SyntheticHistory

FIRST = DeleteRange(0, 1, 1, 0, b"p", b"", None, FIRST_STEP_KEYS)
NEXT_SHARD = FIRST._replace(shard=1, session=7)
CONTINUED = FIRST._replace(seq=3, start=b"p5", keys_max=STEP_KEYS)


def point(time: int, *deletes: DeleteRange) -> Step:
    return Step(time, deletes=deletes, store_index=time)


def undo_points(history: SyntheticHistory) -> list[int]:
    summaries = catalog.summarize(history, catalog.list_series(history))
    return [at.time for one in summaries for _, at in one.deletes]


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        ([point(1005), point(1190), point(1200, FIRST), point(1300, NEXT_SHARD)], 1190),
        ([point(1100)], 1100),
        ([point(1250), point(1300, NEXT_SHARD)], 1000),  # Its snapshot is half deleted.
    ],
)
def test_the_undo_point_is_the_latest_of_any_series(other: list[Step], expected: int) -> None:
    history, caught_up = SyntheticHistory(), point(1200, FIRST)._replace(time=None)
    history.add_series(990, [point(1000), caught_up, point(1300, NEXT_SHARD)])
    history.add_series(991, other)
    history.add_series(992, [point(1195)], THEIRS)

    assert undo_points(history) == [expected]


def test_clusters_may_use_the_same_session_numbers() -> None:
    history = SyntheticHistory()
    for time, cluster in ((1000, OURS), (2000, THEIRS)):
        history.add_series(time, [point(time), point(time + 10, FIRST)], cluster)

    assert undo_points(history) == [1000, 2000]


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        (CONTINUED, [1000]),
        (NEXT_SHARD, [1000]),
        (FIRST._replace(seq=2, start=b"p5\0"), [1000]),
        (FIRST._replace(seq=2, start=b"p5"), [1000, 1070]),
    ],
)
def test_a_delete_that_spans_an_outage_is_listed_once(later, expected) -> None:
    history = SyntheticHistory()
    history.add_series(990, [point(1000), point(1010, FIRST), point(1070), point(1080, later)])

    assert undo_points(history) == expected


@pytest.mark.parametrize(
    ("before", "after"), [([FIRST], [NEXT_SHARD]), ([], [CONTINUED]), ([], [NEXT_SHARD, CONTINUED])]
)
def test_a_delete_that_began_before_the_first_point_has_no_undo_point(before, after) -> None:
    history, again = SyntheticHistory(), point(1020, FIRST._replace(seq=9))
    history.add_series(990, [point(1000, *before), point(1010, *after), again])

    assert undo_points(history) == [1010]


def test_nightly_backups_leave_no_gaps() -> None:
    history = SyntheticHistory()
    for time in (1000, 87400):
        history.add_series(time, [point(time)], every=catalog.EVERY_SECONDS_MAX)

    assert not any(one.gaps for one in catalog.summarize(history, catalog.list_series(history)))


def test_each_header_is_read_once(monkeypatch) -> None:
    history, reads = SyntheticHistory(), Counter()
    for time in (1000, 1020, 1040):
        history.add_series(time, [point(time), point(time + 10)])
    open_file = history.open
    monkeypatch.setattr(history, "open", lambda *path: reads.update([path]) or open_file(*path))

    catalog.summarize(history, listed := catalog.list_series(history))
    catalog.select(history, listed)

    assert set(reads.values()) == {1}


@pytest.mark.parametrize("prefixes", [1, 200])
def test_a_remote_body_is_fetched_only_with_a_huge_header(prefixes, tmp_path, monkeypatch) -> None:
    directory_bucket(monkeypatch)
    history, target, sizes = SyntheticHistory(), RemoteTarget(f"s3://{tmp_path}"), []
    deletes = [FIRST._replace(prefix=b"%500d" % (n % prefixes)) for n in range(200)]
    target.create_series(series := history.add_series(990, [point(1000, *deletes)]))
    for name, data in history.files[series].items():
        put(target, series, name, data)
    cat_file = target._files.cat_file

    def measuring(path, **options):
        sizes.append(len(found := cat_file(path, **options)))
        return found

    monkeypatch.setattr(target._files, "cat_file", measuring)

    assert len(catalog.list_series(target)[0].header(target, 1).deletes) == prefixes
    assert (len(data) in sizes) == (prefixes > 1)
