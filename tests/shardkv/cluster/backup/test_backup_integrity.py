"""Tests that a backup is durable once it has its name, and that any damage to it is refused."""

import asyncio
import hashlib
import os
import stat
from dataclasses import replace
from itertools import product
from pathlib import Path

import pytest

from raft.errors import StorageFailed
from shardkv.cluster.backup import files, manifest, restore
from shardkv.cluster.backup.create import BackupFailed
from shardkv.cluster.backup.history.targets import LOCK, LocalTarget, put
from shardkv.cluster.backup.reader import BackupReader
from shardkv.cluster.backup.restore import RestoreOptions, restore_to
from shardkv.cluster.backup.rows import BackupDamaged
from tests.support.embedded_backups import EMPTY_CUT, embedded_store


def back_up(directory: Path) -> Path:
    async def main() -> Path:
        async with embedded_store() as store:
            await store.kv.put_many({b"key %d" % number: bytes(50) for number in range(8)})
            return store.back_up(directory, chunk_bytes=400)

    return asyncio.run(main())


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    return back_up(tmp_path / "backup")


def check_refused(backup: Path) -> None:
    with pytest.raises(BackupDamaged):
        files.verify(backup)
    with pytest.raises(BackupDamaged):
        restore_to(backup, backup.with_name("new"), RestoreOptions(), lambda line: None)
    assert not list(backup.parent.glob("new*"))


def test_damage_to_any_file_is_refused(backup: Path, tmp_path: Path) -> None:
    for path in sorted(backup.iterdir()):
        data = path.read_bytes()
        for at in (0, 16, 18, len(data) // 2, len(data) - 1):
            for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
                path.write_bytes(damaged)
                check_refused(backup)
        path.write_bytes(data)
        moved = path.rename(tmp_path / "moved")
        check_refused(backup)
        path.symlink_to(moved)
        check_refused(backup)
        moved.rename(path)
        files.verify(backup)


def test_a_manifest_that_disagrees_with_the_files_is_refused(backup: Path) -> None:
    good = files.read_manifest(backup)
    controller, group = good.groups
    numbers = ("gid", "index", "term", "rows", "keys", "sessions", "bytes")
    changes = [{name: getattr(group, name) + step} for name in numbers for step in (-1, 1)]
    changes += [{"sha256": "0" * 64}, {"uuid": "0" * 33}, {"newest_term": -1}, {"nodes": "n1"}]
    layouts = [(), (group,), (controller,), (group, controller), (controller, group, group)]
    layouts += [(controller, replace(group, **change)) for change in changes]

    for bad in (
        *[replace(good, groups=groups) for groups in layouts],
        replace(good, config=good.config + 1),
        replace(good, settings={"heal": "false"}),
        replace(good, nshards=good.nshards + 1),
    ):
        (backup / manifest.NAME).write_bytes(manifest.encode(bad))
        check_refused(backup)
    with pytest.raises(BackupDamaged, match="every shard"):
        BackupReader(backup)


def test_a_manifest_round_trips_with_any_of_its_optional_fields(backup: Path) -> None:
    choices = {
        "nodes": (0, 5),
        "settings": (None, {}, {"keep_writes": ("b", "a")}),
        "rotated_as": ("", "name"),
        "exact": (False, True),
    }
    for values in product(*choices.values()):
        changed = replace(files.read_manifest(backup), **dict(zip(choices, values, strict=True)))
        assert manifest.decode(manifest.encode(changed)) == changed


def test_a_group_can_be_rewritten_while_its_old_file_is_read(tmp_path: Path) -> None:
    writer = files.BackupWriter(tmp_path / "backup")
    for gid in (0, 7):
        writer.begin(gid)
        writer.add(gid, b"old")
        writer.end(gid)
    with (writer.staging / "group-0.rows").open("rb") as old:
        writer.begin(0)
        writer.add(0, b"new")
        writer.end(0)
        assert old.read().endswith(b"old")

    [group] = writer.finish(EMPTY_CUT, cluster=bytes(16), made="now").groups

    assert list(files.read_chunks(writer.directory, group)) == [b"new"]
    assert {path.name for path in writer.directory.iterdir()} == {group.name, manifest.NAME}


def test_a_lost_or_repeated_chunk_is_refused_despite_a_matching_hash(backup: Path) -> None:
    good = files.read_manifest(backup)
    controller, group = good.groups
    chunks = [files.LENGTH.pack(len(one)) + one for one in files.read_chunks(backup, group)]
    assert len(chunks) > 2
    for at, chunk in enumerate(chunks):
        for count in (0, 2):
            data = b"".join([files.HEADER, *chunks[:at], chunk * count, *chunks[at + 1 :]])
            (backup / group.name).write_bytes(data)
            bad = replace(group, bytes=len(data), sha256=hashlib.sha256(data).hexdigest())
            (backup / manifest.NAME).write_bytes(
                manifest.encode(replace(good, groups=(controller, bad)))
            )
            check_refused(backup)


def test_a_restore_on_a_failing_disk_leaves_nothing(backup: Path, monkeypatch) -> None:
    async def fail(*_):
        raise StorageFailed("no space")

    monkeypatch.setattr(restore, "create_first_replica", fail)

    with pytest.raises(BackupFailed, match="full or failing"):
        restore_to(backup, backup.with_name("new"), RestoreOptions(), print)
    assert list(backup.parent.iterdir()) == [backup]


def test_files_are_synced_before_a_rename_and_directories_after_it(tmp_path, monkeypatch) -> None:
    synced, rename = {}, Path.rename

    def state(file: Path | int) -> object:
        if stat.S_ISDIR(os.stat(file).st_mode):
            return set(os.listdir(file)) - {files.LOCK, LOCK}
        return os.stat(file).st_size

    def check_synced(root: Path) -> None:
        for path in (root, *root.rglob("*")):
            assert not state(path) or synced.get(path.stat().st_ino) == state(path), path

    def checked_rename(source: Path, destination: Path) -> Path:
        check_synced(source)
        return rename(source, destination)

    monkeypatch.setattr(os, "fsync", lambda fd: synced.update({os.fstat(fd).st_ino: state(fd)}))
    monkeypatch.setattr(Path, "rename", checked_rename)

    assert back_up(tmp_path / "backup").stat().st_mode & 0o077 == 0
    check_synced(tmp_path)
    with (target := LocalTarget(tmp_path / "history")).locked():
        target.create_series("series")
        put(target, "series", "file", b"data")
    check_synced(tmp_path)
