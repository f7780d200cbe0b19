"""Runs three real nodes with four levels of LevelDB tables, under a mixed load and faults.

`DEPTH_SECONDS` is the duration of the load after the first fill, but every procedure runs at least
once. `DEPTH_SEED` determines the operations, though not their timing.
"""

import os
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path
from threading import Event

import pytest

import shardkv
from raft.disk.file_formats.manifest import read_version
from raft.errors import DataUnusable
from shardkv.upgrade.splits import find_splits
from tests.depth.load import MixedLoad
from tests.depth.operations import GROUPS, RAFT_LOG_BYTES, SHARDS, STEP_SECONDS, Operations
from tests.support.processes import Cluster, running

SECONDS = float(os.environ.get("DEPTH_SECONDS") or 600)
SEED = int(os.environ.get("DEPTH_SEED") or 1)
LEVELS = 4

pytestmark = [pytest.mark.long, pytest.mark.timeout(SECONDS + 4 * STEP_SECONDS)]


class TableObserver:
    """Reads the MANIFEST of each node's data database every second."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.deepest: dict[str, dict[int, int]] = {name: {} for name in cluster.nodes}
        """The bytes in each level of a node, when it last had the most levels with tables."""
        self.splits: set[bytes] = set()

    def run(self, stop: Event) -> None:
        while not stop.wait(1):
            for name, node in self._cluster.nodes.items():
                try:
                    version = read_version(node.data / "data")
                except DataUnusable:  # A starting node has just replaced its MANIFEST.
                    continue
                self.splits |= find_splits(version)
                levels: dict[int, int] = {}
                for table in version.tables.values():
                    levels[table.level] = levels.get(table.level, 0) + table.size
                self.deepest[name] = max(levels, self.deepest[name], key=len)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster whose databases are deleted afterward. The nodes' log files stay."""
    settings = {"SHARDKV_RAFT_LOG_BYTES_MAX": str(RAFT_LOG_BYTES), "SHARDKV_HEAL": "false"}
    with running(tmp_path, groups=GROUPS, shards=SHARDS, settings=settings) as started:
        yield started
    for database in [file.parent for file in tmp_path.rglob("CURRENT")]:
        shutil.rmtree(database)


@contextmanager
def timed(step: str) -> Iterator[None]:
    began = time.monotonic()
    yield
    print(f"{step}: {time.monotonic() - began:.0f} s", flush=True)


def run_load_and_procedures(cluster: Cluster, load: MixedLoad, tables: TableObserver) -> Operations:
    stop = Event()
    with ThreadPoolExecutor() as threads:
        loading = threads.submit(load.run, stop)
        observing = threads.submit(tables.run, stop)
        operations = Operations(cluster, load, SEED, lambda: loading.done() and loading.result())
        procedures, until = operations.procedures(), time.monotonic() + SECONDS
        try:
            for number, procedure in enumerate(cycle(procedures)):
                if number >= len(procedures) and time.monotonic() > until:
                    break
                with timed(procedure.__name__):
                    procedure()
        finally:
            stop.set()
    loading.result()
    observing.result()
    return operations


def test_every_key_matches_the_model_after_a_mixed_load_on_four_levels(cluster: Cluster) -> None:
    print(f"replay: DEPTH_SEED={SEED} DEPTH_SECONDS={SECONDS:g} pytest -m long tests/depth")
    tables = TableObserver(cluster)
    with shardkv.connect(cluster.endpoints, timeout=STEP_SECONDS) as kv:
        load = MixedLoad(kv, SEED)
        with timed("first fill"):
            load.fill()
        operations = run_load_and_procedures(cluster, load, tables)

        with timed("comparison"):
            operations.wait(load.have_all_ttls_expired, "the expiry of all short TTLs")
            load.check_every_key()
            operations.compare_replicas()
        with timed("comparison after a restart and a full compaction"):
            operations.restart_all_nodes()
            operations.run("ctl", "compact")
            load.check_every_key()
            operations.compare_replicas()

    print(f"{load.live_keys} keys, {load.written_bytes // 10**6} MB written, {dict(load.counts)}")
    print(f"{operations.snapshots_sent()} snapshot transfers, {dict(operations.counts)}")
    for name, levels in tables.deepest.items():
        megabytes = {level: size // 10**6 for level, size in sorted(levels.items())}
        print(f"{name}: MB of tables by level: {megabytes}")
        assert len(levels) >= LEVELS
        value_files = (cluster.nodes[name].data / "data" / "large").iterdir()
        assert {file.suffix for file in value_files} == {"", ".batch"}
    assert not tables.splits, "a table ended between two versions of a key"
    assert all(load.counts[kind] for kind in ("deleted", "deleted by prefix", "expired"))
