"""Tests that batch files are freed on a real full disk, and that a kill then loses no value."""

import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

import shardkv
from shardkv.common.limits import MIB
from shardkv.datadir.disk_space import CHECK_SECONDS, directory_bytes
from tests.support import killed_overwriter
from tests.support.processes import ROOT, running, wait_for
from tests.support.small_disk import small_disk

pytestmark = pytest.mark.long

BATCH_KEYS = 250


def value_of(key: bytes) -> bytes:
    return Random(key).randbytes(8000)


class Subject(NamedTuple):
    kv: shardkv.Store
    compact: Callable[[], object]


@contextmanager
def embedded(_: Path, data: Path) -> Iterator[Subject]:
    with shardkv.open(data) as kv:
        yield Subject(kv, kv.compact)


@contextmanager
def node(directory: Path, data: Path) -> Iterator[Subject]:
    settings = {"SHARDKV_FREE_PERCENT_MIN": "5"}
    with (
        running(directory, nodes=1, replicas=1, data=data, settings=settings) as cluster,
        shardkv.connect(cluster.endpoints) as kv,
    ):
        yield Subject(kv, lambda: cluster.cli("ctl", "compact"))


def try_to_write(kv: shardkv.Store, keys: list[bytes]) -> bool:
    try:
        kv.put_many({key: value_of(key) for key in keys})
    except shardkv.DiskFull:
        return False
    return True


def load_until_full(kv: shardkv.Store) -> list[bytes]:
    """Return the acknowledged keys. The first batches have the prefix `old/`."""
    written: list[bytes] = []
    for batch in count():
        prefix = b"old" if batch < 12 else b"new"
        keys = [b"%s/%d/%d" % (prefix, batch, number) for number in range(BATCH_KEYS)]
        if not try_to_write(kv, keys):
            kv.delete_many(keys)
            break
        written += keys
    return written


@pytest.mark.parametrize("stride", [None, 2, 5])
@pytest.mark.parametrize("open_store", [embedded, node])
def test_deletes_free_a_disk_that_a_bulk_load_has_filled(tmp_path, open_store, stride) -> None:
    """Delete a prefix, or with a stride, keys from every file."""
    with (
        small_disk(tmp_path, 380 * MIB) as disk,
        open_store(tmp_path / "cluster", disk.path / "data") as (kv, compact),
    ):
        disk.fill(percent_left=70)
        keys = load_until_full(kv)
        disk.empty()
        compact()  # From now on, only the deletes can free space.
        for percent in range(20, 0, -1):  # The reserve for compactions depends on the files.
            disk.fill(percent_left=percent)
            time.sleep(1.2 * CHECK_SECONDS)
            if not try_to_write(kv, keys[-1:]):
                break

        if stride is None:
            deleted = {key for key in keys if key.startswith(b"old/")}
            assert kv.delete_prefix(b"old/") == len(deleted)
        else:
            deleted = set(keys[::stride])
            kv.delete_many(deleted)

        wait_for(lambda: try_to_write(kv, keys[-1:]), "an accepted write", 40, pause=0.2)
        found = {row.key for row in kv.list(values=True) if row.value == value_of(row.key)}
        assert found == set(keys) - deleted | {keys[-1]}


def test_kills_during_overwrites_and_reclamation_lose_no_value(tmp_path: Path) -> None:
    path, first_round = tmp_path / "store", 0
    expected: dict[bytes, bytes] = {}
    for point in killed_overwriter.KILL_POINTS:
        command = [sys.executable, "-m", killed_overwriter.__name__, path, point, str(first_round)]
        ended = subprocess.run(command, cwd=ROOT, capture_output=True, timeout=60, check=False)
        assert ended.returncode == -signal.SIGKILL, (point, ended.stderr)
        unfinished = first_round + len(ended.stdout.split())
        for number in range(first_round, unfinished):
            expected |= killed_overwriter.writes_of(number)

        with shardkv.open(path) as kv:
            found = {row.key: row.value for row in kv.list(values=True)}
        expected.update(killed_overwriter.writes_of(unfinished).items() & found.items())
        assert not sorted(key for key, _ in found.items() ^ expected.items()), point
        first_round = unfinished + 1

    with shardkv.open(path) as kv:
        kv.compact()
    assert directory_bytes(path) < 1.5 * sum(map(len, expected.values()))
