"""Tests that an embedded store opens with constant work, and still finds its damage."""

import asyncio
import logging
import os
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import shardkv
from raft.disk import leveldb, log_store
from raft.disk.large_values.store import LargeValues
from raft.host import host
from shardkv.datadir import background_check, row_check
from shardkv.datadir.background_check import BackgroundCheck
from shardkv.embedded import single_node as embedded
from shardkv.embedded.single_node import GROUP, open_node, open_store
from tests.support.batch_files import flip_bit
from tests.support.damaged_values import location_of, revive_neighbor
from tests.support.steady_loop import run_steadily

pytestmark = pytest.mark.long

IN_TABLE, IN_FILE, INTACT = "in a table", "{tag} in a file", "intact"
MARKER = b"a value that is easy to find in a table"
FILLER = b"x" * 400
RESCUE = "shardkv rescue"


def rows(first: int, count: int) -> dict[str, bytes]:
    return {f"key {number}": FILLER for number in range(first, first + count)}


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a store that is too large to be verified by `open`."""
    path = tmp_path_factory.mktemp("opening") / "store"
    with shardkv.open(path, shards=4) as kv:
        kv.put(INTACT, b"value")
        kv.put(IN_TABLE, MARKER)
        kv.put(IN_FILE, os.urandom(200_000))
        kv.put_many({f"in a shared block {number}": FILLER for number in range(200)})
        for first in range(0, 4000, 1000):
            kv.put_many(rows(first, 1000))
        kv.compact()
    return path


@pytest.fixture
def store(original: Path, tmp_path: Path) -> Path:
    return shutil.copytree(original, tmp_path / "store")


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the rows that scans yield, and the bytes read from log entries and value files."""
    counts: Counter[str] = Counter()
    scan, decode, read = leveldb.LevelDB._scan, log_store.decode_entry, LargeValues.read

    def counted_scan(*args, **kwargs) -> Iterator[tuple[bytes, bytes]]:
        found = scan(*args, **kwargs)
        return (counts.update(rows=1) or row for row in found)

    def counted_decode(gid, index, raw, chain):
        counts["log bytes"] += len(raw)
        return decode(gid, index, raw, chain)

    def counted_read(large, stored, *args) -> bytes:
        value = read(large, stored, *args)
        counts["file bytes"] += len(value) if large.file_of(stored) else 0
        return value

    monkeypatch.setattr(leveldb.LevelDB, "_scan", counted_scan)
    monkeypatch.setattr(log_store, "decode_entry", counted_decode)
    monkeypatch.setattr(LargeValues, "read", counted_read)
    monkeypatch.setattr(background_check, "DELAY_SECONDS", 3600)
    return counts


@pytest.fixture
def prompt_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_check, "DELAY_SECONDS", 0)
    monkeypatch.setattr(background_check, "POLL_SECONDS", 0.01)


def work_of_opening(path: Path, work: Counter[str]) -> Counter[str]:
    work.clear()
    with shardkv.open(path) as kv:
        assert kv.get(INTACT) == b"value"
    return work.copy()


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


def flip_table(store: Path) -> tuple[Path, int]:
    (table,) = (file for file in store.glob("data/*.ldb") if MARKER in file.read_bytes())
    place = table, table.read_bytes().index(MARKER)
    flip_bit(*place)
    return place


def flip_value(store: Path) -> tuple[Path, int]:
    """Damage a value without leaving a sign that another program has opened the database."""
    place = location_of(store, IN_FILE)
    row_check.record_check(store / "data")
    flip_bit(*place)
    return place


def test_opening_after_a_close_reads_neither_the_rows_nor_a_long_log(store, work):
    before = work_of_opening(store, work)
    with shardkv.open(store) as kv:
        for first in range(4000, 8000, 1000):
            kv.put_many(rows(first, 1000))
    after = work_of_opening(store, work)

    for counts in (before, after):
        assert 0 < counts["rows"] < 100
        assert counts["log bytes"] < embedded.CLOSED_LOG_BYTES_MAX
        assert counts["file bytes"] == 0


def test_opening_after_a_crash_reads_a_bounded_log(store, tmp_path, work, monkeypatch):
    monkeypatch.setattr(host, "HOUSEKEEPING_SECONDS", 0.02)
    limit = 2 * 1024 * 1024

    async def load_and_crash() -> None:
        async with open_node(store) as node:
            for first in range(4000, 24_000, 1000):
                await node.store.put_many(rows(first, 1000))
            await until(lambda: node.assembly.host.log_bytes(GROUP) <= limit)
            await node.store.put("last", "write")
            while not copy_if_unchanged(store, tmp_path / "crashed"):  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    run_steadily(load_and_crash())
    counts = work_of_opening(tmp_path / "crashed", work)

    assert counts["rows"] < 200
    assert counts["log bytes"] < 4 * limit  # It is verified, searched for levels, and replayed.
    with shardkv.open(tmp_path / "crashed") as kv:
        assert kv.get("last") == b"write" and kv.count("key ") == 24_000


def copy_if_unchanged(store: Path, target: Path) -> bool:
    """Copy what a crash would leave. Return False if a background thread has interfered."""
    shutil.rmtree(target, ignore_errors=True)
    try:
        before = {file: file.stat().st_mtime_ns for file in store.rglob("*")}
        shutil.copytree(store, target)
        return before == {file: file.stat().st_mtime_ns for file in store.rglob("*")}
    except OSError:
        return False


@pytest.mark.parametrize(("damage", "key"), [(flip_table, IN_TABLE), (flip_value, IN_FILE)])
def test_read_finds_damage_and_the_next_open_fails(store, work, damage, key):
    damage(store)

    with shardkv.open(store) as kv:
        assert kv.get(INTACT) == b"value"
        with pytest.raises(shardkv.ShardKVError, match=RESCUE):
            kv.get(key)

    for _ in range(2):
        with pytest.raises(shardkv.DataUnusable, match=RESCUE):
            shardkv.open(store)


@pytest.mark.parametrize("damage", [flip_table, flip_value])
@pytest.mark.parametrize("shard", [0, 3])
def test_background_check_raises_an_alarm(store, prompt_check, monkeypatch, damage, shard):
    damage(store)
    monkeypatch.setattr(embedded.secrets, "randbelow", lambda _: shard)
    monitors = []
    run = BackgroundCheck.run
    monkeypatch.setattr(
        BackgroundCheck, "run", lambda self, at: monitors.append(self._monitor) or run(self, at)
    )

    async def scenario() -> None:
        async with open_node(store) as node:
            await until(node.storage_alarm)
            (problem,) = await monitors[0].restart_problems()
            assert "checksum" in problem and RESCUE in problem
            with pytest.raises(shardkv.ShardKVError, match=RESCUE):
                await node.store.put("new", "value", timeout=0.3)
            assert await node.store.get(INTACT) == b"value"

    run_steadily(scenario())
    with pytest.raises(shardkv.DataUnusable, match=RESCUE):
        shardkv.open(store)


def test_alarm_ends_when_the_file_is_put_back(store, prompt_check, caplog):
    caplog.set_level(logging.INFO, "shardkv.nodedir")
    place = flip_value(store)

    async def scenario() -> None:
        async with open_node(store) as node:
            await until(node.storage_alarm)
            flip_bit(*place)
            await until(lambda: "data verified" in caplog.messages)
            await node.store.put("new", "value")

    run_steadily(scenario())


def test_background_check_reads_every_row_in_bounded_steps(
    store, prompt_check, monkeypatch, caplog
):
    caplog.set_level(logging.INFO, "shardkv.nodedir")
    written_rows = leveldb.LevelDB.written_rows
    steps: list[list[bytes]] = []

    def recorded(*args) -> Iterator[tuple[bytes, bytes]]:
        steps.append([])
        for row in written_rows(*args):
            steps[-1].append(row[0])
            yield row

    async def scenario() -> None:
        async with open_store(store):
            await until(lambda: "data verified" in caplog.messages)

    monkeypatch.setattr(leveldb.LevelDB, "written_rows", recorded)
    run_steadily(scenario())

    # Each key has a data row and a directory row.
    assert len({key for step in steps for key in step if b"key " in key}) == 2 * 4000
    assert max(map(len, steps)) <= background_check.STEP_ROWS + 1


def truncate_table(store: Path) -> None:
    table = max(store.glob("data/*.ldb"), key=lambda file: file.stat().st_size)
    os.truncate(table, table.stat().st_size - 1)


def delete_value_file(store: Path) -> None:
    flip_value(store)[0].unlink()


def revive_key_in_an_older_release(store: Path) -> None:
    revive_neighbor(store, IN_FILE)


@pytest.mark.parametrize(
    "damage", [truncate_table, delete_value_file, revive_key_in_an_older_release]
)
def test_open_verifies_every_row_if_it_has_a_reason(store, work, damage):
    damage(store)

    for _ in range(2):
        with pytest.raises(shardkv.DataUnusable, match=RESCUE):
            shardkv.open(store)


def test_only_the_first_open_after_an_older_release_reads_every_row(store, work):
    (store / "data" / row_check.CHECKED_FILE).unlink()

    assert work_of_opening(store, work)["rows"] > 4000
    assert work_of_opening(store, work)["rows"] < 100
