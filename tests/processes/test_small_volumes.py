"""On any volume that a store accepts, a load ends in `DiskFull`, and deletes get out of it.

The nodes run with their default settings on real, small file systems. None of them may exit.
"""

import random
import shutil
import time

import pytest

import shardkv
from tests.support.private_mounts import in_mount_namespace, mount_volume
from tests.support.processes import Cluster, running, wait_for
from tests.support.small_disk import small_disk

DEFAULTS = {"SHARDKV_BALLAST_BYTES": str(72 * 2**20), "SHARDKV_FREE_PERCENT_MIN": "5"}
BATCH_BYTES = 2**21
RECOVERY_SECONDS = 180
pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


class Loader:
    """Writes incompressible values in random key order, which makes compactions large."""

    def __init__(self, value_bytes, check=lambda: None, key_bytes=120):
        self._value_bytes = value_bytes
        self._key_bytes = key_bytes
        self._batch = BATCH_BYTES // (value_bytes + key_bytes + 180)
        self._check = check
        self._rng = random.Random(1)
        self._keys = 0

    def write(self, kv, first):
        """Return whether a batch was accepted."""
        numbers = range(first, first + self._batch)
        keys = [f"k/{n * 2654435761 % 2**32:08x}/".ljust(self._key_bytes, "x") for n in numbers]
        try:
            kv.put_many({key: self._rng.randbytes(self._value_bytes) for key in keys})
        except shardkv.DiskFull:
            return False
        except (shardkv.Unavailable, shardkv.OutcomeUnknown) as error:
            self._check()
            if "disk" not in str(error):
                raise
            return False
        finally:
            self._check()
        return True

    def fill(self, kv, rounds):
        """Overwrite old keys and add new ones until `rounds` batches have been rejected."""
        for _ in range(rounds):
            while self.write(kv, self._keys):
                self._keys += self._batch
                if self._rng.random() < 0.3:
                    self.write(kv, self._rng.randrange(self._keys))
        assert self._keys, "the volume holds some data"

    def delete_and_write(self, kv, digits):
        """Delete the keys that start with these hexadecimal digits, and write again."""
        for digit in digits:
            kv.delete_prefix(f"k/{digit}")
        assert not list(kv.list(f"k/{digits[0]}"))
        wait_for(lambda: self.write(kv, self._keys), "a write after deletes", RECOVERY_SECONDS)


def exercise(cluster, value_bytes, rounds, deleted="01234567", key_bytes=120):
    def check():
        assert all(map(cluster.runs, cluster.nodes)), "a node has exited"

    loader = Loader(value_bytes, check, key_bytes)
    with shardkv.connect(cluster.endpoints, timeout=30) as kv:
        kv.put("first", "kept")
        loader.fill(kv, rounds)
        report(cluster, "full")
        cluster.crash()
        cluster.start()
        assert kv.get("first") == b"kept"
        loader.fill(kv, 1)
        report(cluster, "full again")
        loader.delete_and_write(kv, deleted)
        report(cluster, "writable")
        # A replica that was full first has stopped following, and needs space for a snapshot.
        loader.delete_and_write(kv, "89abcd")
    wait_for(lambda: cluster.cli("status").status == 0, "a healthy cluster", RECOVERY_SECONDS)
    check()


def report(cluster, step):
    free = [shutil.disk_usage(node.data).free >> 20 for node in cluster.nodes.values()]
    print(f"{time.strftime('%X')} {step}: {free} MiB are free")


def move_to_volumes(cluster, sizes):
    assert cluster.interrupt() == 0
    for node, mib in zip(cluster.nodes.values(), sizes, strict=True):
        (node.data / "ballast").unlink()
        mount_volume(node.data, mib)
    cluster.start()


@pytest.mark.parametrize("value_bytes", [100, 500, 200_000])
@pytest.mark.parametrize("mib", [128, 256, 512])
@in_mount_namespace
def test_three_nodes_fill_their_volumes_restart_and_recover(tmp_path, mib, value_bytes):
    with running(tmp_path, settings=DEFAULTS) as cluster:
        move_to_volumes(cluster, [mib] * 3)
        exercise(cluster, value_bytes, rounds=3)


@pytest.mark.parametrize("value_bytes", [100, 200_000])
@in_mount_namespace
def test_three_nodes_share_one_volume(tmp_path, value_bytes):
    mount_volume(tmp_path / "volume", 768)
    with running(tmp_path, data=tmp_path / "volume" / "data", settings=DEFAULTS) as cluster:
        exercise(cluster, value_bytes, rounds=3)


@in_mount_namespace
def test_deletes_as_large_as_the_data_stop_no_node(tmp_path):
    with running(tmp_path, settings=DEFAULTS) as cluster:
        move_to_volumes(cluster, [512] * 3)
        exercise(cluster, 0, rounds=3, deleted=("",), key_bytes=900)


@pytest.mark.parametrize("value_bytes", [100, 200_000])
@in_mount_namespace
def test_follower_with_a_smaller_volume_falls_behind_and_catches_up(tmp_path, value_bytes):
    with running(tmp_path, settings=DEFAULTS) as cluster:
        move_to_volumes(cluster, [384, 384, 192])
        exercise(cluster, value_bytes, rounds=1, deleted="0123456789abcdef")


@in_mount_namespace
def test_node_fills_the_smallest_volume_restarts_and_recovers(tmp_path):
    mount_volume(tmp_path / "volume", 130)
    shape = {"nodes": 1, "replicas": 1, "data": tmp_path / "volume" / "data"}
    with running(tmp_path, settings=DEFAULTS, **shape) as cluster:
        exercise(cluster, 200_000, rounds=1)


@pytest.mark.parametrize("value_bytes", [100, 500, 200_000])
@pytest.mark.parametrize("mib", [96, 384])
def test_embedded_store_fills_its_volume_reopens_and_recovers(tmp_path, mib, value_bytes):
    """LevelDB's thread belongs to the whole process, so it would not see a private mount."""
    loader = Loader(value_bytes)
    with small_disk(tmp_path, mib * 2**20) as disk:
        with shardkv.open(disk.path / "store") as kv:
            loader.fill(kv, 2)
        with shardkv.open(disk.path / "store") as kv:
            loader.fill(kv, 1)
            loader.delete_and_write(kv, "01234567")


def test_deletes_as_large_as_the_data_do_not_fill_an_embedded_store(tmp_path):
    loader = Loader(0, key_bytes=900)
    with small_disk(tmp_path, 512 * 2**20) as disk, shardkv.open(disk.path / "store") as kv:
        loader.fill(kv, 3)
        loader.delete_and_write(kv, ("",))


@pytest.mark.parametrize(("nodes", "mib"), [(1, 100), (3, 300)])
@in_mount_namespace
def test_too_small_volume_is_refused_before_anything_is_created(tmp_path, nodes, mib):
    volume = tmp_path / "volume"
    mount_volume(volume, mib)
    cluster = Cluster(tmp_path, nodes=nodes, replicas=nodes, data=volume / "data")
    try:
        cluster.begin()
        assert cluster.up.wait(20) == 4
    finally:
        cluster.close()
    assert f"{mib} MiB" in cluster.up_stderr() and f"{128 * nodes} MiB" in cluster.up_stderr()
    assert not list(volume.iterdir())


@in_mount_namespace
def test_existing_node_starts_on_a_volume_that_is_too_small_for_a_new_one(tmp_path):
    with (
        running(tmp_path, nodes=1, replicas=1, settings=DEFAULTS) as cluster,
        shardkv.connect(cluster.endpoints) as kv,
    ):
        kv.put("key", "value")
        move_to_volumes(cluster, [32])
        assert kv.get("key") == b"value"
        kv.delete("key")
