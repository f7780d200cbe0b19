"""Tests that a file which cannot be examined is never treated as absent.

Permissions do not restrict root, so these tests provoke errors with symbolic link loops.
"""

import asyncio
import errno
import os
from pathlib import Path
from typing import Final

import pytest

import shardkv
from labrpc.grpc.client.discovery import ClusterInfo
from raft.disk.leveldb import LevelDB
from raft.disk.preallocation import newest_wal
from raft.errors import DataUnusable
from shardkv.cli.main import run
from shardkv.cli.request import known_locations
from shardkv.client import credentials
from shardkv.cluster.backup import files, retention
from shardkv.datadir import cluster_file, node_directory
from shardkv.process.run import load_settings
from shardkv.settings.values import ConfigError
from shardkv.store.environment import find_endpoints

LOOP: Final = os.strerror(errno.ELOOP)


@pytest.fixture(autouse=True)
def empty_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in [name for name in os.environ if name.startswith("SHARDKV_")]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)


def loop(name: str) -> Path:
    """Create a symbolic link to itself, and return its path."""
    path = Path(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(path.name)
    return path


def test_a_wal_directory_does_not_look_empty() -> None:
    with pytest.raises(OSError, match=LOOP):
        newest_wal(loop("log"))


@pytest.mark.parametrize("name", ["log", "log/CURRENT"])
def test_a_database_does_not_look_uninitialized(name: str) -> None:
    loop(name)

    with pytest.raises(DataUnusable, match=f"^{name}: cannot be read: {LOOP}"):
        LevelDB.open(Path("log"), trust_log=True)


def test_an_embedded_store_is_not_created_again() -> None:
    link = loop(f"store/{node_directory.SETTINGS_FILE}")

    with pytest.raises(shardkv.DataUnusable, match=f"cannot be read: {LOOP}"):
        shardkv.open("store")

    assert list(link.parent.iterdir()) == [link]


def test_up_does_not_bootstrap_a_second_cluster(capsys: pytest.CaptureFixture[str]) -> None:
    link = loop(f"data/{cluster_file.NAME}")

    assert run(["up"]) == 4
    assert LOOP in capsys.readouterr().err
    assert list(link.parent.iterdir()) == [link]


def test_a_node_does_not_drop_its_settings() -> None:
    link = loop(f"n1/{node_directory.SETTINGS_FILE}")

    with pytest.raises(DataUnusable, match=f"{link}: cannot be read: {LOOP}"):
        load_settings(link.parent, {}, Path("shared.yaml"))


def test_a_backup_does_not_look_absent() -> None:
    link = loop("backups")

    with pytest.raises(OSError, match=LOOP):
        files.check_target(link)
    with pytest.raises(OSError, match=LOOP):
        files.read_manifest(link)
    with pytest.raises(OSError, match=LOOP):
        retention.start_backup(link, 0)


def test_a_client_does_not_skip_the_cluster_file(monkeypatch: pytest.MonkeyPatch) -> None:
    loop("data")
    monkeypatch.setenv("SHARDKV_SEEDS", "127.0.0.1:1")

    with pytest.raises(ConfigError, match=f"cluster file ./data/{cluster_file.NAME}: {LOOP}"):
        find_endpoints("--endpoints")


def test_explicit_endpoints_do_not_need_the_cluster_file(monkeypatch: pytest.MonkeyPatch) -> None:
    loop("data")
    monkeypatch.setenv("SHARDKV_ENDPOINTS", "127.0.0.1:1")

    assert find_endpoints("--endpoints") == ("127.0.0.1:1",)
    assert known_locations(["127.0.0.1:1"]) == ()


def test_saved_logins_are_needed_only_if_the_cluster_has_users() -> None:
    login = credentials.saved_login({"XDG_CONFIG_HOME": str(loop("config"))})

    show = asyncio.run(login.credential_provider(ClusterInfo(b"id"), None))
    assert not credentials.has_credential(show)

    with pytest.raises(ConfigError, match=f"saved login in config/shardkv: {LOOP}"):
        asyncio.run(login.credential_provider(ClusterInfo(b"id", salt=b"salt"), None))
