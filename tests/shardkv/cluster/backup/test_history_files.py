"""Tests for damaged histories, wrong clocks and pruning, on copies of one recorded history."""

import asyncio
import shlex
import shutil
from pathlib import Path

import pytest

from labrpc.sim.loop import run
from shardkv.cli import backup_history
from shardkv.cluster.backup.history import catalog, follower, pruning, replay, segments
from shardkv.cluster.backup.history.catalog import NoSuchPoint, Series
from shardkv.cluster.backup.history.segments import SegmentName
from shardkv.cluster.backup.history.targets import put
from shardkv.cluster.backup.history.times import format_time
from shardkv.cluster.backup.manifest import UnknownBackupFormat
from shardkv.cluster.backup.rows import BackupDamaged
from simulator.node import CLUSTER
from tests.support.backup_runs import quiet_cluster
from tests.support.following import EPOCH, History

DAY = 86400
CLOCKS = (0, DAY, 2 * DAY, -100 * DAY, 3 * DAY)
"""The clock's offset for each series, in the order in which they were made."""


@pytest.fixture(scope="module")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    async def main() -> Path:
        async with quiet_cluster("recorded", nodes=1) as scene:
            history = History(tmp_path_factory.mktemp("history"), scene.cluster)
            for number, history.clock_error in enumerate(CLOCKS):
                await scene.controller.move(0, 1 + number % 2)
                async with history.following(scene.access(), resume=False):
                    for step in range(4):
                        await scene.kv.put(b"step", b"%d.%d" % (number, step))
                        await asyncio.sleep(1)
            return history.directory

    return run(main(), seed="recorded")


@pytest.fixture
def history(recorded: Path, tmp_path: Path) -> History:
    return History(shutil.copytree(recorded, tmp_path / "history"))


def day(history: History, number: int) -> Series:
    return next(one for one in history.series if (one.started - EPOCH) // DAY == number)


def days(history: History) -> list[int]:
    return [(series.started - EPOCH) // DAY for series in history.series]


def extract_at(history: History, time: float) -> bytes:
    point = catalog.select(history.target, history.series, time)
    return asyncio.run(history.extract(point))[b"step"]


DAMAGE = {
    "missing": lambda data: None,
    "empty": lambda data: b"",
    "truncated": lambda data: data[:-1],
    "halved": lambda data: data[: len(data) // 2],
    "extended": lambda data: data + b"\0",
    "header altered": lambda data: data[:90] + bytes([data[90] ^ 1]) + data[91:],
    "body altered": lambda data: data[:-1] + bytes([data[-1] ^ 1]),
}


@pytest.mark.long_except("body altered")
@pytest.mark.parametrize("damage", DAMAGE)
def test_damage_to_any_file_names_it_and_the_last_good_point(history: History, damage: str):
    series = day(history, 1)
    values = {point.time: extract_at(history, point.time) for point in series.points}
    last = series.points[-1]
    for name in (*map(str, series.segments), *series.others):
        if (damage, name) == ("missing", str(series.segments[-1])):
            continue  # That cannot be told from a backup that stopped earlier.
        path = history.directory / series.name / name
        data = path.read_bytes()
        path.unlink()
        if (damaged := DAMAGE[damage](data)) is not None:
            path.write_bytes(damaged)

        with pytest.raises(BackupDamaged, match=f"{series.name}/{name[:8]}") as caught:
            extract_at(history, last.time)

        good = [time for time in values if format_time(time) in str(caught.value).partition(";")[2]]
        at = [str(one) for one in series.segments].index(name) if name[0] == "0" else 0
        assert good == [point.time for point in series.points if point.at < at][-1:]
        for time in good:
            assert extract_at(history, time) == values[time]
        path.write_bytes(data)


def test_a_time_whose_point_may_be_missing_is_refused(history: History) -> None:
    series = day(history, 1)
    before, lost = series.points[1:3]
    history.target.delete(series.name, str(series.segments[lost.at]))

    with pytest.raises(BackupDamaged, match=f"missing.*{format_time(before.time)}"):
        catalog.select(history.target, history.series, lost.time)
    [summary] = catalog.summarize(history.target, [day(history, 1)])
    assert (summary.points[-1], "missing" in summary.damage) == (before.time, True)


def test_a_renamed_segment_does_not_change_the_time_of_its_point(history: History) -> None:
    series = day(history, 1)
    name, directory = series.segments[-1], history.directory / series.name
    (directory / str(name)).rename(directory / str(name._replace(time=name.time + 60)))

    with pytest.raises(BackupDamaged, match="renamed"):
        extract_at(history, name.time + 60)


def rewrite(history: History, series: Series, at: int, pages=None, **changes) -> None:
    """Replace a segment with one that is valid in itself."""
    old = segments.read(history.target, series.name, series.segments[at])
    data, _ = segments.encode(old.header._replace(**changes), old.pages if pages is None else pages)
    put(history.target, series.name, str(old.name), data)


def test_a_replaced_segment_breaks_the_chain(history: History) -> None:
    series = day(history, 1)
    rewrite(history, series, len(series.segments) - 2, every=7)

    with pytest.raises(BackupDamaged, match="does not continue the segment"):
        extract_at(history, series.points[-1].time)


def test_a_point_that_lacks_entries_is_refused(history: History) -> None:
    series = day(history, 1)
    rewrite(history, series, series.points[2].at, pages=[])

    with pytest.raises(BackupDamaged, match="does not reach this point"):
        extract_at(history, series.points[2].time)


def test_a_group_may_restart_from_a_snapshot_with_a_lower_index(history: History) -> None:
    """A recovery that loses entries has this effect."""
    early, series = day(history, 0), day(history, 2)
    headers = [early.header(history.target, at) for at in range(early.points[0].at + 1)]
    starts = tuple(start for header in headers for start in header.starts)
    for name in early.others:
        shutil.copy(history.directory / early.name / name, history.directory / series.name)
    previous = segments.read(history.target, series.name, series.segments[-1])
    name = SegmentName(previous.name.number + 1, series.points[-1].time + 1, True)
    header = headers[-1]._replace(
        path=f"{series.name}/{name}",
        previous=previous.digest,
        starts=starts,
        snapshots=tuple(snapshot for header in headers for snapshot in header.snapshots),
        positions=tuple(start.position for start in starts),
    )
    put(history.target, series.name, str(name), segments.encode(header, [])[0])

    keys = asyncio.run(history.extract(day(history, 2).points[-1]))

    assert keys[b"step"] == b"0.0"


def test_a_newer_format_is_reported_as_such(history: History) -> None:
    path = history.directory / day(history, 1).name / "00000001-noted.segment"
    path.write_bytes(path.read_bytes().replace(b"segment 1 ", b"segment 2 ", 1))

    with pytest.raises(UnknownBackupFormat, match="format 2"):
        extract_at(history, EPOCH + DAY + 100)


def test_verification_finds_a_replay_that_differs_from_a_later_snapshot(tmp_path, monkeypatch):
    monkeypatch.setattr(follower, "SERIES_SECONDS", 2.0)

    async def main() -> None:
        async with quiet_cluster("differs", nodes=1) as scene:
            history = History(tmp_path, scene.cluster)
            async with history.following(scene.access()):
                for step in range(20):
                    await scene.kv.put(b"step", b"good %02d" % step)
                    await asyncio.sleep(0.25)
        assert not any(one.damage for one in await history.verify())
        decode = replay.decode_entry
        monkeypatch.setattr(
            replay,
            "decode_entry",
            lambda entry: [c.replace(b"good", b"evil") for c in decode(entry)],
        )
        assert "differs from the state" in (await history.verify())[-1].damage

    run(main(), seed="differs")


# Selection


def listing(name: str, *times: int) -> Series:
    return Series(name, [SegmentName(at, time, False) for at, time in enumerate(times, 1)], [], {})


@pytest.mark.long
def test_a_time_selects_the_newest_point_that_is_not_after_it(history: History) -> None:
    points = day(history, 1).points

    assert extract_at(history, points[1].time + 0.9) == extract_at(history, points[1].time)
    assert extract_at(history, points[1].time) < extract_at(history, points[2].time)
    assert extract_at(history, EPOCH + 1.5 * DAY).startswith(b"1.")
    with pytest.raises(NoSuchPoint, match="starts later"):
        extract_at(history, 0)


@pytest.mark.parametrize(
    ("times", "wanted", "number"),
    [
        ((1000, 1010, 1020, 1005, 1015, 1025), 1012, None),
        ((1000, 1010, 1020, 1005, 1015, 1025), 1002, 1),
        ((1000, 1010, 1020, 1005, 1015, 1025), 1040, 6),
        ((1000, 9_000_000, 5000, 5010), 5005, 3),
    ],
)
def test_a_time_that_the_clock_showed_twice_is_refused(history, times, wanted, number) -> None:
    series = [listing("s", *times)]
    if number is None:
        with pytest.raises(NoSuchPoint, match="set back") as caught:
            catalog.select(history.target, series, wanted)
        assert [point.id for point in caught.value.choices] == ["s/4", "s/2"]
    else:
        assert catalog.select(history.target, series, wanted).id == f"s/{number}"
        assert catalog.point_with_id(series, f"s/{number}").time == times[number - 1]


def test_a_time_that_two_clusters_share_is_refused(history: History) -> None:
    one, other = day(history, 1), day(history, 2)
    rewrite(history, other, -1, cluster="ff" * 16)

    with pytest.raises(NoSuchPoint, match="two clusters"):
        catalog.select(history.target, [one, other])


@pytest.mark.parametrize("problem", ["other cluster", "damage"])
def test_a_refusal_prints_a_command_that_works(history, problem, tmp_path, capsys) -> None:
    series = day(history, 1)
    if problem == "damage":
        history.target.delete(series.name, series.others[0])
    else:
        rewrite(history, series, -1, cluster="ff" * 16)
    with pytest.raises((NoSuchPoint, BackupDamaged)):
        at = format_time(series.points[-1].time)
        backup_history.extract(str(history.directory), tmp_path / "new dir", at)

    command = next(line for line in capsys.readouterr().err.splitlines() if "--at" in line)
    *_, place, new, _, at = shlex.split(command, comments=True)

    made = backup_history.extract(place, Path(new), at).made
    assert made == format_time(day(history, 0).points[-1].time)


def test_a_series_behind_a_symbolic_link_is_read(history: History, tmp_path: Path) -> None:
    directory = history.directory / day(history, 1).name
    directory.symlink_to(directory.rename(tmp_path / "elsewhere"))

    assert extract_at(history, EPOCH + 1.5 * DAY).startswith(b"1.")


# Pruning


def prune(history: History, cutoff_day: float) -> list[str]:
    current = day(history, 3).name
    return pruning.prune(history.target, CLUSTER.hex(), {current}, EPOCH + cutoff_day * DAY, 0)


@pytest.mark.parametrize(
    ("cutoff_day", "left"),
    [(0.5, [-100, 0, 1, 2, 3]), (1.5, [-100, 1, 2, 3]), (2.5, [-100, 2, 3])],
)
def test_a_series_goes_only_if_a_later_one_covers_the_window(history, cutoff_day, left) -> None:
    """The series of day -100 is the second newest, and a wrong clock labeled it."""
    prune(history, cutoff_day)

    assert days(history) == left


def test_a_clock_that_is_far_ahead_deletes_nothing(history: History) -> None:
    pruning.prune(history.target, CLUSTER.hex(), set(), EPOCH + 10_000 * DAY, 7 * DAY)

    assert len(days(history)) == len(CLOCKS)


def test_a_damaged_successor_covers_nothing(history: History) -> None:
    successor = day(history, 1)
    (history.directory / successor.name / successor.others[0]).write_bytes(b"shardkv-rows 1\n")

    assert successor.others[0] in prune(history, 1.5)[0]
    assert 0 in days(history)


@pytest.mark.parametrize("change", ["other cluster", "foreign file", "renamed", "link"])
def test_pruning_deletes_only_its_own_series(history: History, change: str, tmp_path: Path) -> None:
    directory = history.directory / (series := day(history, 0)).name
    if change == "other cluster":
        rewrite(history, series, 0, cluster="ff" * 16)
    elif change == "foreign file":
        (directory / "notes.txt").touch()
    elif change == "renamed":
        directory = directory.rename(directory.with_name(series.name[:-8] + "00000000"))
    else:
        directory.symlink_to(directory.rename(tmp_path / "elsewhere"))
    before = sorted(directory.iterdir())

    prune(history, 1.5)

    assert sorted(directory.iterdir()) == before


def test_an_interrupted_deletion_leaves_a_valid_series(history: History, monkeypatch) -> None:
    delete = history.target.delete

    def checked_delete(series: str, name: str) -> None:
        delete(series, name)
        for point in day(history, 0).points[-1:]:
            asyncio.run(history.extract(point))
            remaining.append(point)

    remaining = []
    monkeypatch.setattr(history.target, "delete", checked_delete)

    prune(history, 1.5)

    assert remaining and 0 not in days(history)
