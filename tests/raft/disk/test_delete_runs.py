"""Tests for tracking the long runs of deletes that range cleanup produces."""

from raft.disk.delete_runs import (
    RUN_BYTES_MAX,
    RUN_BYTES_MIN,
    RUN_IDLE_SECONDS,
    RUN_ROWS_MAX,
    RUN_ROWS_MIN,
    RUNS_MAX,
    DeleteRuns,
)
from raft.ports import Write


def nothing(lo: bytes, hi: bytes) -> int:
    """Estimate the size of any range as zero, as for an almost empty database."""
    return 0


def key_of(shard: int, number: int) -> bytes:
    return b"group and install/%02d/%08d" % (shard, number)


def deletes(shard: int, *numbers: int) -> list[Write]:
    return [(key_of(shard, number), None) for number in numbers]


def test_long_delete_run_ends_after_a_pause() -> None:
    runs = DeleteRuns(nothing)
    assert runs.record(deletes(1, *range(15_000)), 0.0) == []
    assert runs.record([*deletes(1, *range(15_000, 20_000)), (b"progress", b"row")], 1.0) == []
    assert runs.record(deletes(2, 1, 2), 2.0) == []

    assert runs.end_idle(RUN_IDLE_SECONDS) == [], "the last delete was a moment ago"
    assert runs.end_idle(1.0 + RUN_IDLE_SECONDS) == [(key_of(1, 0), key_of(1, 19_999) + b"\0")]
    assert runs.end_idle(9.0 + RUN_IDLE_SECONDS) == [], "the second run is too short to report"
    assert not runs


def test_interleaved_cleanups_are_tracked_as_separate_runs() -> None:
    """Several groups drop migrated shards at once, while clients also delete keys."""
    runs = DeleteRuns(nothing)
    for at in range(0, RUN_ROWS_MIN, 1000):
        for shard in (1, 2):
            assert runs.record(deletes(shard, *range(at, at + 1000)), 0.0) == []
        assert runs.record(deletes(3, 5), 0.0) == []

    assert [lo for lo, _ in runs.end_idle(RUN_IDLE_SECONDS)] == [key_of(1, 0), key_of(2, 0)]


def test_run_is_split_at_row_limit() -> None:
    runs = DeleteRuns(nothing)

    ended = runs.record(deletes(1, *range(RUN_ROWS_MAX + 1)), 0.0)

    assert ended == [(key_of(1, 0), key_of(1, RUN_ROWS_MAX - 1) + b"\0")]


def test_descending_deletes_do_not_form_a_run() -> None:
    """Otherwise the range between the run's first and last key would not cover the deletes."""
    runs = DeleteRuns(nothing)

    assert runs.record(deletes(1, *reversed(range(RUN_ROWS_MIN + 1))), 0.0) == []
    assert runs.end_idle(RUN_IDLE_SECONDS) == []


def test_active_run_is_not_evicted_by_other_deletes() -> None:
    """Clients delete keys in all shards while the run is active."""
    runs = DeleteRuns(nothing)
    for at in range(0, RUN_ROWS_MIN, 500):
        runs.record(deletes(0, *range(at, at + 500)), 0.0)
        for shard in range(2 * RUNS_MAX):
            runs.record(deletes(1 + (at + shard) % 99, at), 0.0)

    assert runs.end_idle(RUN_IDLE_SECONDS) == [(key_of(0, 0), key_of(0, RUN_ROWS_MIN - 1) + b"\0")]


def test_number_of_tracked_runs_is_bounded() -> None:
    runs = DeleteRuns(nothing)
    runs.record(deletes(0, *range(RUN_ROWS_MIN)), 0.0)

    ended = [runs.record(deletes(shard, *range(100)), 0.0) for shard in range(1, RUNS_MAX + 2)]

    assert len(runs) == RUNS_MAX
    assert [lo for each in ended for lo, _ in each] == [key_of(0, 0)], (
        "the evicted run must be reported"
    )


def test_few_deletes_of_large_values_form_a_run() -> None:
    """A shard of large values has few rows: 10 GB may be only ten thousand rows."""
    runs = DeleteRuns(lambda lo, hi: RUN_BYTES_MIN)
    runs.record(deletes(1, 1), 0.0)
    runs.record(deletes(2, 1, 2), 0.0)

    assert runs.end_idle(RUN_IDLE_SECONDS) == [(key_of(2, 1), key_of(2, 2) + b"\0")]


def test_scattered_client_deletes_do_not_form_a_run() -> None:
    """Each client delete comes with session and version rows. If such deletes formed a run, three
    of them could cause a whole shard to be rewritten."""
    runs = DeleteRuns(lambda lo, hi: RUN_BYTES_MAX)
    beside: list[Write] = [(b"session", b"row"), (b"versions", b"row")]
    for number in (1, 500, 900):
        assert runs.record([*deletes(1, number), *beside], 0.0) == []

    assert runs.end_idle(RUN_IDLE_SECONDS) == []


def test_run_is_split_at_byte_limit() -> None:
    held = 0
    runs = DeleteRuns(lambda lo, hi: held)
    assert runs.record(deletes(1, 1, 2), 0.0) == []
    held = RUN_BYTES_MAX

    assert runs.record(deletes(1, 3, 4), 0.0) == [(key_of(1, 1), key_of(1, 4) + b"\0")]
