"""Tests for backup directories, including two concurrent backups to the same directory."""

from dataclasses import replace
from pathlib import Path

import pytest

from raft.errors import DataInUse
from raft.types import GroupId
from shardkv.cluster.backup import files
from shardkv.cluster.backup.files import BackupWriter
from shardkv.cluster.backup.manifest import GroupFile, Manifest, decode, encode
from shardkv.cluster.backup.restore import RestoreOptions, _plan_cluster
from tests.support.embedded_backups import EMPTY_CUT
from tests.support.platforms import needs_linux

GID = GroupId(0)
ROWS = b"rows"


def written(directory: Path) -> BackupWriter:
    """Return a writer whose backup is complete except for the final step."""
    writer = BackupWriter(directory)
    writer.begin(GID)
    writer.add(GID, ROWS)
    writer.end(GID)
    return writer


def finish(writer: BackupWriter) -> None:
    writer.finish(EMPTY_CUT, cluster=bytes(16), made="now")


def test_concurrent_backup_never_clears_the_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second backup starts at each point where the first one waits for the disk."""
    synced = files.sync_directory
    refused = []

    def sync_directory(path: Path) -> None:
        synced(path)
        with pytest.raises((DataInUse, files.BackupFailed)) as caught:
            BackupWriter(tmp_path / "backup")
        refused.append(caught.type)

    writer = written(tmp_path / "backup")
    monkeypatch.setattr(files, "sync_directory", sync_directory)
    finish(writer)

    assert refused == [DataInUse, files.BackupFailed]
    (group,) = files.read_manifest(tmp_path / "backup").groups
    assert list(files.read_chunks(tmp_path / "backup", group)) == [ROWS]
    assert sorted(path.name for path in tmp_path.iterdir()) == ["backup"]
    assert sorted(path.name for path in (tmp_path / "backup").iterdir()) == [
        group.name,
        "manifest",
    ]


def test_backup_follows_symlinked_destination(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("disk")

    finish(written(tmp_path / "link"))

    assert files.read_manifest(tmp_path / "disk").groups
    assert (tmp_path / "link").is_symlink()


@needs_linux("/dev/full")
def test_abandoned_backup_on_full_disk_leaves_no_files(tmp_path: Path) -> None:
    """Closing a file fails because its buffered data does not fit, but the cleanup must
    continue."""
    writer = written(tmp_path / "backup")
    writer._files[GID].close()
    full = writer._files[GID] = Path("/dev/full").open("wb")  # noqa: SIM115  (`abandon` closes it)
    full.write(b"held")

    writer.abandon()

    assert list(tmp_path.iterdir()) == []


def test_mount_point_destination_is_rejected_up_front(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The temporary directory would be on the parent file system, and could never be renamed to
    it."""
    disk = tmp_path / "disk"
    disk.mkdir()
    monkeypatch.setattr(Path, "is_mount", lambda path: path == disk)

    with pytest.raises(files.BackupFailed, match="specify a directory inside it"):
        BackupWriter(disk)

    assert list(tmp_path.iterdir()) == [disk]


@pytest.mark.parametrize(
    ("nodes", "restored"),
    [
        pytest.param(5, 5, id="two nodes held no voter"),
        pytest.param(0, 3, id="an older version wrote only who held one"),
    ],
)
def test_restore_plans_the_original_node_count(nodes: int, restored: int) -> None:
    group = GroupFile(
        gid=0, uuid="00" * 16, index=7, term=2, newest_term=3, nodes=("n1", "n2", "n3"), rows=1,
        keys=0, sessions=0, bytes=10, sha256="00" * 32,
    )  # fmt: skip
    manifest = Manifest(
        version="1", made="now", cluster="00" * 16, nshards=4, config=0, nodes=nodes,
        groups=(group, replace(group, gid=1)),
    )  # fmt: skip

    assert decode(encode(manifest)) == manifest
    assert (
        len(_plan_cluster(decode(encode(manifest)), Path("/data"), RestoreOptions()).nodes)
        == restored
    )


def test_restore_keeps_the_order_of_the_nodes_and_any_extra_voters(tmp_path: Path) -> None:
    finish(written(tmp_path / "backup"))
    manifest, names = files.read_manifest(tmp_path / "backup"), [f"kv-{n}" for n in range(8, 13)]
    groups = tuple(
        replace(manifest.groups[0], gid=gid, nodes=tuple(names[:voters]))
        for gid, voters in ((0, 3), (2, 5), (7, 2))
    )
    manifest = replace(manifest, nodes=5, groups=groups)
    for options, expected in (
        (RestoreOptions(), {2: 5, 7: 3}),
        (RestoreOptions(nodes=4), {2: 4, 7: 3}),
        (RestoreOptions(replicas=3), {2: 3, 7: 3}),
    ):
        planned = _plan_cluster(manifest, tmp_path / "new", options)

        assert list(planned.nodes) == names[: options.nodes]
        assert {gid: len(set(nodes)) for gid, nodes in planned.groups.items()} == expected
