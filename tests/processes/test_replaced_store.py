"""Tests for a shared store that is replaced with an earlier copy under a running worker."""

import shutil

import pytest

import shardkv
from tests.support.shared_stores import kill_node, without_leftovers

pytestmark = pytest.mark.long


def test_worker_from_before_a_restored_copy_loses_no_writes(tmp_path):
    store, copy = tmp_path / "store", tmp_path / "copy"
    with shardkv.open(store) as kv:
        kv.put("tickets", "0")
    shutil.copytree(store, copy)

    with without_leftovers(tmp_path), shardkv.open(store, shared=True, timeout=60) as old:
        old.add("tickets")
        kill_node(store)
        store.rename(tmp_path / "replaced")
        copy.rename(store)

        with shardkv.open(store, shared=True, timeout=60) as new:
            tickets = [worker.add("tickets") for _ in range(20) for worker in (new, old)]

    assert tickets == list(range(1, 41))
