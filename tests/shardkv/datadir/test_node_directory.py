"""Tests that a node's directory is created atomically and belongs to only one node."""

import asyncio
import contextlib
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from raft.disk.leveldb import LevelDB
from raft.disk.leveldb_options import LARGE_BYTES
from raft.disk.records import NodeIdentity
from raft.errors import DataInUse, DataUnusable, StorageFailed
from raft.types import NodeId
from shardkv.cluster.healing.heartbeats import restart_backoff_seconds
from shardkv.datadir import node_directory
from shardkv.datadir.node_directory import NodeLock
from shardkv.process.checks import check_identity
from shardkv.process.run import run
from shardkv.settings.sources import load
from shardkv.settings.table import ConfigError
from tests.support.platforms import needs_linux

CLUSTER = bytes(range(16))


@pytest.fixture
def made(tmp_path: Path) -> Path:
    directory = tmp_path / "n1"
    node_directory.create(directory, cluster=CLUSTER, settings={"node": "n1", "shards": 8})
    return directory


def test_restart_backoff_grows_and_resets_after_an_hour(made: Path) -> None:
    """The backoff delays leadership transfers to the node, and resets after an hour without a
    restart."""
    restarts = [node_directory.count_restart(made) for _ in range(6)]
    assert [restart_backoff_seconds(count) for count in restarts] == [0, 20, 80, 320, 1280, 1800]

    an_hour_ago = time.time() - 3700
    os.utime(made / node_directory.RESTARTS_FILE, (an_hour_ago, an_hour_ago))
    assert node_directory.count_restart(made) == 1


def test_created_directory_has_identity_and_settings(made: Path) -> None:
    assert node_directory.identity(made) == NodeIdentity(CLUSTER, NodeId("n1"))
    settings = load(file=made / "node.yaml").config
    assert (settings.node, settings.shards) == ("n1", 8)


def test_create_rejects_non_empty_directory(made: Path, tmp_path: Path) -> None:
    with pytest.raises(DataUnusable, match="already contains a node"):
        node_directory.create(made, cluster=CLUSTER, settings={"node": "n1"})
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "letter").touch()
    with pytest.raises(DataUnusable, match="not empty and does not contain a node"):
        node_directory.create(tmp_path / "full", cluster=CLUSTER, settings={"node": "n1"})


def test_create_accepts_empty_directory(tmp_path: Path) -> None:
    (tmp_path / "n1").mkdir()
    node_directory.create(tmp_path / "n1", cluster=CLUSTER, settings={"node": "n1"})

    assert node_directory.exists(tmp_path / "n1")


def test_create_clears_leftovers_of_earlier_attempt(tmp_path: Path) -> None:
    half = tmp_path / f".n1{node_directory.TEMP_SUFFIX}"
    half.mkdir()
    (half / "half").touch()
    node_directory.create(tmp_path / "n1", cluster=CLUSTER, settings={"node": "n1"})

    assert [path.name for path in tmp_path.iterdir()] == ["n1"]


def test_only_one_concurrent_create_succeeds(tmp_path: Path) -> None:
    """The losers must not touch the winner's directory."""

    def make(number: int) -> bool:
        try:
            node_directory.create(
                tmp_path / "n1", cluster=bytes(16), settings={"node": f"n{number}"}
            )
        except DataUnusable:
            return False
        return True

    with ThreadPoolExecutor(4) as pool:
        made = list(pool.map(make, range(4)))

    assert sum(made) == 1
    assert node_directory.identity(tmp_path / "n1").node == f"n{made.index(True)}"
    assert [path.name for path in tmp_path.iterdir()] == ["n1"]


def test_create_times_out_waiting_for_another_creator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_directory, "CREATE_LOCK_SECONDS", 0.05)
    with (
        node_directory.creation_lock(tmp_path),
        pytest.raises(DataInUse, match="another process that is creating a node"),
    ):
        node_directory.create(tmp_path / "n1", cluster=bytes(16), settings={"node": "n1"})

    node_directory.create(tmp_path / "n1", cluster=bytes(16), settings={"node": "n1"})


def test_node_refuses_uninitialized_directory(tmp_path: Path) -> None:
    for directory in (tmp_path / "absent", tmp_path):
        with pytest.raises(DataUnusable, match="not initialized; run `shardkv init"):
            run(directory, flags={})
    assert list(tmp_path.iterdir()) == []


def test_node_refuses_cluster_directory_and_suggests_up(tmp_path: Path) -> None:
    """The error must not advise initializing a node in a directory that holds a whole cluster."""
    (tmp_path / "cluster.yaml").touch()
    with pytest.raises(DataUnusable, match=r"contains a whole cluster, .* `shardkv up --data"):
        run(tmp_path, flags={})


@pytest.mark.parametrize("database", ["log", "data"])
def test_missing_database_is_reported_as_data_loss(made: Path, database: str) -> None:
    shutil.rmtree(made / database)

    with pytest.raises(DataUnusable, match=f"{database}: missing .* a new ID"):
        asyncio.run(node_directory.open_databases(made, node_directory.identity(made)))


def test_shard_count_mismatch_is_rejected(
    made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node would apply the same log to different shards, and answer for rows that it lacks."""
    monkeypatch.setenv("SHARDKV_SHARDS", "16")
    with pytest.raises(ConfigError, match=r"shards is set to 16, but .* a cluster with 8 shards"):
        run(made, flags={})

    monkeypatch.delenv("SHARDKV_SHARDS")
    own = tmp_path / "own.yaml"
    own.write_text("node: n1\nshards: 64\n")
    with pytest.raises(ConfigError, match="shards is set to 64"):
        run(made, flags={}, file=own)
    with pytest.raises(ConfigError, match="shards is set to 4"):
        run(made, flags={"shards": "4"})


@needs_linux("/proc/locks")
def test_node_directory_lock_is_exclusive(made: Path) -> None:
    lock = NodeLock(made)
    with pytest.raises(
        DataInUse, match=f"in use by process {os.getpid()}: a node is already running"
    ):
        run(made, flags={})
    lock.release()
    NodeLock(made).release()


def test_running_pid_does_not_disturb_the_lock(made: Path) -> None:
    assert node_directory.running_pid(made) is None, "the node has never run"
    lock = NodeLock(made)

    assert node_directory.running_pid(made) == os.getpid()
    with pytest.raises(DataInUse):
        NodeLock(made)

    lock.release()
    assert node_directory.running_pid(made) is None
    NodeLock(made).release()


def test_settings_of_another_node_are_refused(made: Path) -> None:
    settings = load(flags={"node": "n2"}).config
    with pytest.raises(
        DataUnusable, match=r"belongs to node n1 of cluster 0001.*settings name node n2"
    ):
        check_identity(made, settings, node_directory.identity(made))


def test_wrong_settings_are_refused_before_the_data_is_opened(made: Path) -> None:
    before = sorted(path.name for path in (made / "log").iterdir())
    with pytest.raises(ConfigError, match="--heartbeat-ms: '1' must be from 10 to 60000 ms"):
        run(made, flags={"heartbeat_ms": "1"})
    assert sorted(path.name for path in (made / "log").iterdir()) == before


@pytest.mark.parametrize("change", ["cut", "deleted", "zeroed"])
def test_identity_needs_one_intact_promise_file(made: Path, change: str) -> None:
    def damage(path: Path) -> None:
        if change == "deleted":
            path.unlink()
        else:
            path.write_bytes(path.read_bytes()[:20] if change == "cut" else bytes(64))

    damage(made / "promise-a")
    assert node_directory.identity(made).node == "n1"
    damage(made / "promise-b")
    with pytest.raises(DataUnusable, match=r"promise-a and .*promise-b: missing or damaged"):
        node_directory.identity(made)


@pytest.mark.parametrize("damage", ["a bit", "cut short", "emptied"])
def test_corrupt_sstable_is_detected_at_startup(made: Path, damage: str) -> None:
    """The damage is in the middle of the largest table, where only a full read can find it."""

    async def fill() -> None:
        data = LevelDB.open(made / "data", trust_log=False)
        rng = Random(7)
        data.write([(b"d%05d" % n, rng.randbytes(500)) for n in range(2000)])
        await data.flush()
        await data.close()

    failures: list[str] = []

    def fails(error: BaseException) -> None:
        failures.append(str(error))

    async def start() -> None:
        databases = await node_directory.open_databases(
            made, node_directory.identity(made), on_failure=fails
        )
        await databases.close()

    asyncio.run(fill())
    asyncio.run(start())
    assert failures == []
    table = max((made / "data").glob("*.ldb"), key=lambda path: path.stat().st_size)
    content = bytearray(table.read_bytes())
    content[len(content) // 2] ^= 0x10
    kept = {"a bit": len(content), "cut short": len(content) // 2, "emptied": 0}
    table.write_bytes(content[: kept[damage]])

    with pytest.raises(StorageFailed):
        asyncio.run(start())
    assert len(failures) == 1
    assert "data" in failures[0]


def test_remembered_endpoints_tolerate_missing_or_corrupt_file(tmp_path: Path) -> None:
    """The file is only a hint. If it is lost, truncated or corrupt, startup uses whatever
    remains."""
    assert node_directory.load_endpoints(tmp_path) == []

    (tmp_path / "endpoints").write_text("old:7400\n")
    assert node_directory.load_endpoints(tmp_path) == ["old:7400"], "the list of the first releases"

    file = tmp_path / node_directory.NODES_FILE
    file.write_text("n1 127.0.0.1:7400 127.0.0.1:7401\nn4 n4.local:7430\n")
    assert node_directory.load_endpoints(tmp_path) == ["127.0.0.1:7400", "n4.local:7430"]
    file.write_text("n1 127.0.0.1:7400\nn3\nn4 n4.lo\n")
    assert node_directory.load_endpoints(tmp_path) == ["127.0.0.1:7400"]
    (tmp_path / "endpoints").unlink()
    file.write_bytes(b"\xff\xfe")
    assert node_directory.load_endpoints(tmp_path) == []


def test_the_lock_names_the_process(made: Path) -> None:
    lock = node_directory.NodeLock(made)
    try:
        assert (made / node_directory.LOCK_FILE).read_text() == f"{os.getpid()}\n"
    finally:
        lock.release()


def test_compression_can_be_enabled_between_restarts(made: Path) -> None:
    """Existing tables stay readable, whichever compression they use."""

    async def tables(compression: str, begin: int) -> int:
        databases = await node_directory.open_databases(
            made, node_directory.identity(made), compression=compression
        )
        disk = databases.data_disk
        disk.write([(b"%06d" % number, b"the same " * 100) for number in range(begin, begin + 500)])
        await disk.flush()
        assert len(list(disk.range(b"", b"\xff"))) == begin + 500
        await databases.close()
        return sum(path.stat().st_size for path in (made / "data").glob("*.ldb"))

    plain = asyncio.run(tables("none", 0))
    assert plain > 400_000
    assert asyncio.run(tables("snappy", 500)) - plain < 100_000
    assert load(file=made / "node.yaml").config.compression == "none"


def test_bloom_filter_setting_can_change_between_restarts(made: Path) -> None:
    async def kept(bits: int, begin: int) -> None:
        databases = await node_directory.open_databases(
            made, node_directory.identity(made), bloom_filter_bits=bits
        )
        disk = databases.data_disk
        disk.write([(b"%06d" % number, b"%d" % number) for number in range(begin, begin + 50)])
        await disk.flush()
        found = [disk.get(b"%06d" % number) for number in range(begin + 51)]
        assert found == [*(b"%d" % number for number in range(begin + 50)), None]
        await databases.close()

    for begin, bits in enumerate((0, 10, 0, 4)):
        asyncio.run(kept(bits, 50 * begin))


def test_data_store_closes_after_log_failure(made: Path) -> None:
    """The data store's first large value needs to write a format marker to the failed log."""

    async def main() -> None:
        failures: list[BaseException] = []
        databases = await node_directory.open_databases(
            made, node_directory.identity(made), on_failure=failures.append
        )
        with pytest.raises(StorageFailed):
            databases.log_disk._failure.fail(OSError("the disk is gone"))
        databases.data_disk.write([(b"k", bytes(LARGE_BYTES))])
        async with asyncio.timeout(10):
            databases.data_disk.snapshot().close()  # this flushes the row to LevelDB
            with contextlib.suppress(StorageFailed):  # the last promise could not be written
                await databases.close()
        assert len(failures) == 1

    asyncio.run(main())
