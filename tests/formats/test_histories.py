"""Tests that the golden histories replay to the digests that their releases computed.

A history stores commands, so a change to what an old command does would change old backups.
"""

import asyncio
import json
import tarfile
from pathlib import Path

import pytest

from shardkv.cli import backup_history
from shardkv.cli.failures import Failure
from shardkv.cluster.backup import files
from shardkv.cluster.backup.history import catalog, segments
from shardkv.cluster.backup.history.targets import LocalTarget
from shardkv.cluster.backup.history.times import format_time
from shardkv.cluster.backup.restore import RestoreOptions, restore_to
from tests.formats.make_history import HERE, digests_of
from tests.support.following import EPOCH, History

RELEASES = ["0.6.0+early", "0.6.0", "0.7.0", "0.9.0", "0.10.0"]
"""The versions that recorded a history. A `+` suffix marks a commit before the release."""


@pytest.fixture(params=RELEASES)
def golden(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[Path, dict]:
    with tarfile.open(HERE / f"history-{request.param}.tar.gz") as tar:
        tar.extractall(tmp_path)
    return tmp_path / "history", json.loads((HERE / f"history-{request.param}.json").read_text())


def test_every_point_replays_to_the_recorded_digests(golden) -> None:
    directory, expected = golden

    assert asyncio.run(digests_of(History(directory))) == expected


def test_a_point_can_be_extracted_and_restored(golden, tmp_path: Path) -> None:
    directory, expected = golden
    time = list(expected)[-3]

    backup_history.extract(str(directory), tmp_path / "backup", time)

    manifest, _ = files.verify(tmp_path / "backup")
    assert (manifest.made, manifest.exact) == (time, True)
    assert manifest.settings == {"heal": ("false",)}
    assert (
        len(restore_to(tmp_path / "backup", tmp_path / "new", RestoreOptions(), print).nodes) == 4
    )
    assert sorted(path.name for path in tmp_path.iterdir()) == ["backup", "history", "new"]


def test_the_timeline_has_the_recorded_points_and_deletes(golden) -> None:
    history = History(golden[0])

    summaries = catalog.summarize(history.target, history.series)

    assert {format_time(time) for one in summaries for time in one.points} == set(golden[1])
    assert any(one.deletes for one in summaries) and not any(one.damage for one in summaries)


def test_the_golden_segment_with_a_number_of_keys_is_read_and_written(tmp_path: Path) -> None:
    data = (HERE / "segment-1-initial-keys.bin").read_bytes()
    path = tmp_path / "20270301T020000Z-0123abcd" / "00000002-20270301T020004Z.segment"
    path.parent.mkdir()
    path.write_bytes(data)
    target = LocalTarget(tmp_path)

    [series] = catalog.list_series(target)

    assert series.initial_keys(target) == 12
    assert segments.encode(series.header(target, 0), [])[0] == data


def test_a_point_from_the_future_is_not_taken_for_the_newest(golden, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(backup_history.time, "time", lambda: EPOCH - 86400)

    with pytest.raises(Failure, match="a clock is wrong"):
        backup_history.extract(str(golden[0]), tmp_path / "backup", None)
