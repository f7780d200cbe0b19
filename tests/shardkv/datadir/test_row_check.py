"""Tests for the startup check of values in files, on embedded stores."""

import os
import shutil

import pytest

import shardkv
from raft.disk.state_rows import rows_prefix, split_row_key
from shardkv.group.statemachine.rows import DATA, changes_prefix, generation_prefix, parse_prefix
from tests.support import damaged_values
from tests.support.batch_files import flip_bit
from tests.support.damaged_values import location_of, put_dangling_reference, stored_row

VALUES = {f"{{tag}}{number:03d}": os.urandom(1100) for number in range(200)}
KEY = "{tag}000"


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    path = tmp_path_factory.mktemp("rows") / "store"
    for _ in range(2):  # The first large batch only writes the format marker.
        with shardkv.open(path, shards=1) as kv:
            kv.put_many(VALUES)
            kv.compact()
    return path


@pytest.fixture
def store(original, tmp_path):
    return shutil.copytree(original, tmp_path / "my store")


@pytest.mark.parametrize("damage", ["revive_neighbor", "flip_value"])
def test_store_with_an_unreadable_value_names_the_rescue_command(store, damage):
    getattr(damaged_values, damage)(store, KEY)

    with pytest.raises(shardkv.DataUnusable, match=f"unreadable.*shardkv rescue '{store}' --to"):
        shardkv.open(store)


def test_value_that_is_damaged_while_the_store_is_open_is_never_returned(store):
    file, offset = location_of(store, KEY)

    with shardkv.open(store) as kv:
        flip_bit(file, offset)
        with pytest.raises(shardkv.ShardKVError, match="shardkv rescue"):
            kv.get(KEY)
        with pytest.raises(shardkv.Closed, match="shardkv rescue"):
            kv.put("other", "value")


def test_unreadable_garbage_does_not_matter(store):
    gid, install, key = split_row_key(stored_row(store, KEY)[0])
    shard, generation = parse_prefix(key)
    for garbage in (
        rows_prefix(gid + 1, install) + key,
        rows_prefix(gid, install - 1) + key,
        rows_prefix(gid, install) + generation_prefix(shard, generation - 1) + DATA,
        rows_prefix(gid, install) + changes_prefix(shard, 1),
    ):
        put_dangling_reference(store, garbage)

    with shardkv.open(store) as kv:
        assert {row.key.decode(): row.value for row in kv.list(values=True)} == VALUES


def test_file_with_a_damaged_catalog_is_deleted_only_after_its_values(store):
    file, _ = location_of(store, KEY)
    flip_bit(file, -1)
    for _ in range(2):
        with shardkv.open(store) as kv:
            assert kv.get(KEY) == VALUES[KEY]
            kv.compact()

    for _ in range(3):
        assert file.exists()
        with shardkv.open(store) as kv:
            kv.delete_prefix("{tag}")
            kv.compact()

    assert not file.exists()
