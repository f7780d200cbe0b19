"""Tests for the checks of who may open an embedded store, and of its resolved path."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

import shardkv
from shardkv.datadir import permissions, store_path


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_is_refused_before_it_changes_another_users_store(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()
    os.chown(tmp_path / "log", 54321, 54321)

    with pytest.raises(shardkv.DataUnusable, match=r"log: .*UID 54321.*shared=True.*chown -R 0"):
        shardkv.open(tmp_path)

    assert list(tmp_path.rglob("*")) == [tmp_path / "log"]


def test_a_read_only_mount_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "log").mkdir()
    monkeypatch.setattr(os, "access", lambda path, mode, **_: not mode & os.W_OK)
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=os.ST_RDONLY))

    with pytest.raises(shardkv.DataUnusable, match=r"read-only file system.*copy the directory"):
        permissions.check(tmp_path)


def test_links_are_resolved_unless_they_dangle(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to("real")
    (tmp_path / "real/dangling").symlink_to("unmounted")

    assert store_path.resolve(tmp_path / "link/new/store") == tmp_path / "real/new/store"
    assert store_path.resolve(tmp_path / "link/dangling") == tmp_path / "real/dangling"
    with pytest.raises(shardkv.DataUnusable, match="link to unmounted, which does not exist"):
        shardkv.open(tmp_path / "link/dangling")
