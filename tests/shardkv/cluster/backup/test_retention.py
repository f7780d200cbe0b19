"""Tests that retention deletes only old backups that it created, and only after a new one."""

import shutil
from pathlib import Path

import pytest

from raft.errors import DataInUse
from raft.types import GroupId
from shardkv.cli.main import run
from shardkv.cluster.backup.create import BackupFailed
from shardkv.cluster.backup.files import BackupWriter
from shardkv.cluster.backup.retention import DELETING, STAGING, backup_name, prune, start_backup
from shardkv.cluster.backup.rows import BackupDamaged
from shardkv.settings.table import ConfigError
from tests.support.embedded_backups import EMPTY_CUT

GID = GroupId(0)
DAY = 86400


def finish(writer: BackupWriter, cluster: bytes = bytes(16)) -> Path:
    writer.begin(GID)
    writer.add(GID, b"rows")
    writer.finish(EMPTY_CUT, cluster=cluster, made="now")
    return writer.directory


def on_day(parent: Path, day: int, cluster: bytes = bytes(16)) -> Path:
    return finish(start_backup(parent, day * DAY), cluster)


def test_the_newest_backups_are_kept(tmp_path: Path) -> None:
    made = [on_day(tmp_path / "new", day) for day in range(4)]

    assert prune(made[-1], 2) == ([made[1].name, made[0].name], [], [])
    assert sorted((tmp_path / "new").iterdir()) == made[2:]


def test_the_new_backup_is_kept_even_if_the_clock_went_back(tmp_path: Path) -> None:
    on_day(tmp_path, 9)
    new = on_day(tmp_path, 1)

    prune(new, 1)

    assert list(tmp_path.iterdir()) == [new]


def test_nothing_else_is_deleted(tmp_path: Path) -> None:
    parent = tmp_path / "backups"
    on_day(parent, 0, cluster=b"another cluster.")
    finish(BackupWriter(parent / backup_name(1 * DAY)))
    on_day(parent, 2).rename(parent / "before-the-upgrade")
    (on_day(parent, 3) / "notes.txt").write_text("keep this one")
    linked = on_day(tmp_path / "elsewhere", 4)
    (parent / linked.name).symlink_to(linked)
    shutil.copytree(linked, parent / backup_name(5 * DAY))
    (parent / backup_name(6 * DAY)).write_text("a file")
    (parent / backup_name(7 * DAY)).mkdir()
    new = on_day(parent, 8)
    before = sorted(tmp_path.rglob("*"))

    pruned = prune(new, 1)

    assert sorted(tmp_path.rglob("*")) == before
    assert (pruned.removed, len(pruned.skipped), pruned.failed) == ([], 3, [])


def test_an_incomplete_backup_does_not_displace_a_complete_one(tmp_path: Path) -> None:
    good, broken, new = (on_day(tmp_path, day) for day in range(3))
    (broken / "group-0.rows").unlink()

    assert prune(new, 2).removed == []
    with pytest.raises(BackupDamaged):
        prune(tmp_path / backup_name(3 * DAY), 1)
    assert good.exists()


@pytest.mark.parametrize("damage", [slice(0), slice(-1), slice(None, None, -1)])
def test_a_damaged_backup_neither_counts_nor_is_deleted(tmp_path: Path, damage: slice) -> None:
    old, good, damaged, new = (on_day(tmp_path, day) for day in range(4))
    rows = damaged / "group-0.rows"
    rows.write_bytes(rows.read_bytes()[damage])

    pruned = prune(new, 2)

    assert (pruned.removed, len(pruned.skipped)) == ([old.name], 1)
    assert sorted(tmp_path.iterdir()) == [good, damaged, new]


def test_nothing_is_pruned_for_a_new_backup_that_is_damaged(tmp_path: Path) -> None:
    old, new = on_day(tmp_path, 0), on_day(tmp_path, 1)
    rows = new / "group-0.rows"
    rows.write_bytes(rows.read_bytes().replace(b"\x04rows", b"\x04ROWS"))

    with pytest.raises(BackupDamaged, match="hash does not match"):
        prune(new, 1)
    assert old.exists()


def test_future_dated_backups_have_lowest_retention_priority(tmp_path: Path) -> None:
    future, later, first, second, new = (on_day(tmp_path, day) for day in (900, 901, 0, 1, 2))

    assert prune(new, 4).removed == [future.name]
    assert prune(new, 3).removed == [later.name]
    assert sorted(tmp_path.iterdir()) == [first, second, new]


def test_a_backup_never_clears_files_that_are_not_its_leftovers(tmp_path: Path) -> None:
    finish(BackupWriter(tmp_path / "complete.partial"))
    (tmp_path / "foreign.partial").mkdir()
    (tmp_path / "foreign.partial" / "customers.rows").touch()
    before = sorted(tmp_path.rglob("*"))

    for name in ("complete", "foreign"):
        with pytest.raises(BackupFailed):
            BackupWriter(tmp_path / name)

    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize("words", [("restore", "--data", "new"), ("backup", "verify")])
def test_error_for_parent_directory_lists_its_backups(
    tmp_path: Path,
    words: tuple[str, ...],
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    old, new = (on_day(tmp_path / "backups", day) for day in range(2))

    assert run([*words, "backups"]) == 1
    assert f"(newest first): {new.name}, {old.name}" in capsys.readouterr().err


@pytest.mark.parametrize("deleted", [(), ("group-0.rows",), ("group-0.rows", "manifest")])
def test_an_interrupted_deletion_is_finished(tmp_path: Path, deleted: tuple[str, ...]) -> None:
    old, new = on_day(tmp_path, 0), on_day(tmp_path, 1)
    remains = old.rename(old.with_suffix(DELETING))
    for name in deleted:
        (remains / name).unlink()

    prune(new, 5)

    assert list(tmp_path.iterdir()) == [new]


def test_runs_do_not_overlap_and_a_killed_run_is_cleaned_up(tmp_path: Path) -> None:
    (tmp_path / STAGING).mkdir()
    (tmp_path / STAGING / "group-7.rows").write_bytes(b"left by a killed run")
    writer = start_backup(tmp_path, 0)

    with pytest.raises(DataInUse):
        start_backup(tmp_path, DAY)

    first = finish(writer)
    second = on_day(tmp_path, 0)
    assert sorted(tmp_path.iterdir()) == [first, second]
    assert not list(tmp_path.rglob("group-7.rows"))
    with pytest.raises(ConfigError, match="is itself a backup"):
        start_backup(first, DAY)
