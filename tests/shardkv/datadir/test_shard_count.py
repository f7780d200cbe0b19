"""Tests that each node persists the cluster's shard count instead of relying on its settings."""

import asyncio
from pathlib import Path

import pytest

import shardkv
from raft.disk.data_store import ReplicaData
from raft.errors import DataUnusable
from raft.types import EntryId, GroupId, Index, Term
from shardctrler.codec import encode_config
from shardctrler.types import first_config
from shardkv.datadir import node_directory, shard_count
from shardkv.datadir.node_directory import SETTINGS_FILE
from shardkv.datadir.shard_count import FILE, agreed_count, read_saved, save
from shardkv.group.statemachine.rows import CONFIG_KEY, encode_config_row
from shardkv.protocol.admin import NodeStatus
from shardkv.settings.sources import load
from shardkv.settings.table import ConfigError


@pytest.fixture
def store(tmp_path: Path) -> Path:
    """A store of 5 shards with a key in it. Its data is only in the log."""
    path = tmp_path / "store"
    with shardkv.open(path, shards=5) as kv:
        kv.put("k", "v")
    return path


def as_before(store: Path, *settings: str) -> None:
    """Make a directory look like one from before the shard count file existed."""
    (store / FILE).unlink()
    (store / SETTINGS_FILE).write_text(
        "".join(f"{line}\n" for line in ("node: embedded", *settings))
    )


def test_shard_count_is_persisted_at_creation(store: Path) -> None:
    assert read_saved(store) == 5


def test_persisted_shard_count_survives_lost_setting(store: Path) -> None:
    """With the default count, the node would derive a different state from the same log."""
    (store / SETTINGS_FILE).write_text("node: embedded\n")

    with shardkv.open(store, shards=5) as kv:
        assert kv.get("k") == b"v"


def test_conflicting_shard_setting_is_rejected(store: Path) -> None:
    (store / SETTINGS_FILE).write_text("node: embedded\nshards: 64\n")

    with pytest.raises(shardkv.DataUnusable, match=r"set to 64, but .* a cluster with 5 shards"):
        shardkv.open(store)


def test_older_directory_recovers_shard_count_from_log(store: Path) -> None:
    """The latest writes are not in any table yet, so only the log has the shard count."""
    as_before(store)

    with shardkv.open(store) as kv:
        assert kv.get("k") == b"v"
    assert read_saved(store) == 5


def test_an_older_directory_refuses_a_setting_that_its_log_contradicts(store: Path) -> None:
    as_before(store, "shards: 6")

    with pytest.raises(shardkv.DataUnusable, match=r"set to 6, but .* a cluster with 5 shards"):
        shardkv.open(store)

    assert not (store / FILE).exists(), "no shard count may be saved"


@pytest.mark.long
@pytest.mark.parametrize("text", ["", "64", "64 00000000\n", "many\n", "5 \xff"])
def test_corrupt_shard_count_file_is_rebuilt(store: Path, text: str) -> None:
    (store / FILE).write_text(text, encoding="latin-1")

    assert read_saved(store) is None
    with shardkv.open(store) as kv:
        assert kv.get("k") == b"v"
    assert read_saved(store) == 5


def test_shard_count_file_that_contradicts_data_is_rejected(store: Path) -> None:
    """The data has 5 shards, but a file copied from elsewhere says 7."""
    identity = node_directory.identity(store)

    async def flushed_and_counted() -> None:
        opened = await node_directory.open_databases(store, identity)
        try:
            rows = ReplicaData(opened.data_disk, GroupId(1))
            config = encode_config_row(encode_config(first_config(5)))
            rows.commit([(CONFIG_KEY, config)], EntryId(Index(1), Term(1)), None)
            settings = load(file=store / SETTINGS_FILE)
            await shard_count.determine(store, settings, opened.log_store, opened.data_disk)
        finally:
            await opened.close()

    save(store, 7)
    (store / SETTINGS_FILE).write_text("node: embedded\n")
    with pytest.raises(DataUnusable, match=r"has 5 shards, but .*shards records 7"):
        asyncio.run(flushed_and_counted())


def status(node: str, nshards: int, state: str = "running") -> NodeStatus:
    return NodeStatus(
        node=node, cluster=bytes(16), version="", pid=1, boot=1, uptime_ms=0, client="", peer="",
        http="", nshards=nshards, state=state, config_number=0, known=(), replicas=(),
    )  # fmt: skip


def test_shard_count_from_peers_must_be_unanimous() -> None:
    assert agreed_count([]) is None
    assert agreed_count([None, status("n1", 64, "starting")]) is None, (
        "a starting node may not know the count either"
    )
    assert agreed_count([status("n1", 8), None, status("n2", 8)]) == 8
    with pytest.raises(ConfigError, match="n1 reports 8, n2 reports 64"):
        agreed_count([status("n1", 8), status("n2", 64)])
