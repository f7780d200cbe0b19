"""Tests that a slow backup neither fills a small disk nor makes its store reject writes."""

import os
import subprocess
from contextlib import contextmanager
from random import Random

import pytest

import shardkv
from shardkv.common.limits import MIB
from tests.support.processes import PROGRAM, environment, run_program, running, wait_for
from tests.support.small_disk import small_disk

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(os.geteuid() != 0, reason="mounting a file system requires root"),
]

DISK_BYTES = 6000 * MIB
DATA_BYTES = 160 * MIB
ROUNDS_MAX = 12


def overwrite(kv, value_bytes, seed):
    rng = Random(seed)
    for first in range(0, DATA_BYTES // value_bytes, 2000):
        kv.put_many({f"{n}": rng.randbytes(value_bytes) for n in range(first, first + 2000)})


@contextmanager
def shared_store(tmp_path):
    with small_disk(tmp_path, DISK_BYTES) as disk:
        with shardkv.open(disk.path / "store", shared=True, timeout=120) as kv:
            yield disk, kv, str(disk.path / "store")
        shardkv.open(disk.path / "store").close()  # This stops the idle node.


@contextmanager
def single_node(tmp_path):
    shape = {"nodes": 1, "replicas": 1, "settings": {"SHARDKV_FREE_PERCENT_MIN": "5"}}
    with (
        small_disk(tmp_path, DISK_BYTES) as disk,
        running(tmp_path / "cluster", data=disk.path / "data", **shape) as cluster,
        shardkv.connect(cluster.endpoints, timeout=120) as kv,
    ):
        yield disk, kv, cluster.endpoints[0]


@pytest.mark.parametrize(
    ("store", "value_bytes", "percent_left"), [(single_node, 800, 12), (shared_store, 4000, 7)]
)
def test_backup_fails_with_the_reason_while_writes_continue(
    tmp_path, store, value_bytes, percent_left
):
    """The free space above the watermark suffices for the writes, but not for an old copy too."""
    output = tmp_path / "backup.log"
    with store(tmp_path) as (disk, kv, endpoint):
        overwrite(kv, value_bytes, 0)
        disk.fill(percent_left)
        command = [*PROGRAM, "backup", str(tmp_path / "slow"), "--rate", "1"]
        with output.open("w") as stream:
            env = environment(SHARDKV_ENDPOINTS=endpoint)
            backup = subprocess.Popen(command, env=env, stdout=stream, stderr=stream)
        try:
            wait_for(lambda: any(tmp_path.glob("slow*/*")), "the backup has started")
            for seed in range(1, ROUNDS_MAX):
                overwrite(kv, value_bytes, seed)
                if backup.poll() is not None:
                    break
            assert backup.poll() == 1, output.read_text()
        finally:
            backup.kill()
            backup.wait()

        assert "of free space left" in output.read_text().splitlines()[-1]
        repeated = run_program("backup", str(tmp_path / "repeated"), SHARDKV_ENDPOINTS=endpoint)
        assert repeated.status == 0, repeated


def test_node_that_rejects_writes_can_still_be_backed_up(tmp_path):
    with single_node(tmp_path) as (disk, kv, endpoint):
        kv.put_many({f"{number}": os.urandom(800) for number in range(20_000)})
        disk.fill(percent_left=2)
        wait_for(lambda: rejects_writes(kv), "the node rejects writes")

        ended = run_program(
            "backup", str(tmp_path / "backup"), "--rate", "4", SHARDKV_ENDPOINTS=endpoint
        )

        assert ended.status == 0, ended


def rejects_writes(kv):
    try:
        kv.put("probe", "value")
    except shardkv.DiskFull:
        return True
    return False
