"""Tests that an embedded store reserves enough free disk space to be reopened."""

import os
from pathlib import Path

import pytest

import shardkv
from shardkv.common.limits import MIB
from tests.support.small_disk import small_disk


@pytest.mark.long
def test_a_store_on_a_full_disk_reads_deletes_and_opens_again(tmp_path: Path) -> None:
    """If writes used up all free space, the store could not be reopened."""
    values = [os.urandom(MIB // 2) for _ in range(400)]  # distinct values cannot share a file
    with small_disk(tmp_path, 96 * MIB) as disk:
        path = disk.path / "store"
        written = 0
        with shardkv.open(path) as kv:
            with pytest.raises(shardkv.DiskFull, match="free some space or delete") as full:
                for written, value in enumerate(values):
                    kv.put(f"{written}", value)
            assert " node" not in str(full.value)
            assert kv.get("0") == values[0]
            kv.delete("0")
        for _ in range(2):
            with shardkv.open(path) as kv:
                assert kv.get("0") is None
                assert sum(1 for _ in kv.list()) == written - 1 > 10
                assert kv.get("1") == values[1]


@pytest.mark.parametrize(
    ("lost", "advice"),
    [
        (["log/CURRENT"], "restore its whole directory from a copy"),
        (["promise-a", "promise-b"], "Restore both files, or open a new store"),
    ],
)
def test_corruption_error_omits_cluster_advice(
    tmp_path: Path, lost: list[str], advice: str
) -> None:
    shardkv.open(tmp_path / "store").close()
    for name in lost:
        (tmp_path / "store" / name).unlink()

    with pytest.raises(shardkv.DataUnusable, match=advice) as one:
        shardkv.open(tmp_path / "store")

    assert "replicas" not in str(one.value) and "cluster" not in str(one.value)
