"""Tests that the state machine avoids needless seeks, writes and retained memory."""

import sys

import pytest

from raft.disk.overlay import LazyOverlay, Overlay
from shardkv.common.limits import GARBAGE_BYTES_MAX
from shardkv.group.statemachine.rows import generation_prefix
from shardkv.group.statemachine.store_machine import LAZY_DIGEST_BYTES_MAX
from shardkv.protocol import commands as c
from tests.support.memory_rows import MemoryRows
from tests.support.shard_states import PREPARED, apply_all, freeze, group_with_shard, sole_owner
from tests.support.stores import S0, S1, A, B, append, configure, delete, ok, put


class SeekCountingRows(MemoryRows):
    seeks = 0

    def range(self, lo, hi, *, reverse=False):
        self.seeks += 1
        return super().range(lo, hi, reverse=reverse)


def keys_written_by(group, command):
    overlay = Overlay(group.rows)
    group.machine.apply(group.index + 1, command, overlay)
    return [key for key, _ in overlay.writes()]


def test_no_migration_step_scans_rows_at_the_source():
    """A scan would step over the tombstones of earlier transfers while the group waits."""
    group, history = sole_owner()
    group.rows = SeekCountingRows(group.rows.map)

    apply_all(group, configure(history.then(B, A, A, A)))
    apply_all(group, c.RestartTransfer(S0, 2, group.machine.record(S0).transfer_id))
    freeze(group)
    apply_all(group, c.Drop(S0, 2))

    assert group.rows.seeks == 0


def test_a_step_within_a_transfer_does_not_visit_every_shard():
    class ScanCountingList(list):
        scans = 0

        def __iter__(self):
            self.scans += 1
            return super().__iter__()

    group = group_with_shard("moving")
    machine = group.machine
    machine.shards = ScanCountingList(machine.shards)
    step = c.Freeze(S0, 2, machine.record(S0).transfer_id)

    machine.apply(group.index + 1, step, group.rows)

    assert not machine.serves(S0)
    assert machine.shards.scans == 0


def test_creating_a_shard_leaves_no_garbage_to_search():
    group, _ = sole_owner()
    rows = SeekCountingRows(group.rows.map)

    assert group.machine.find_garbage(rows, 10) == []
    assert rows.seeks == 0


@pytest.mark.parametrize(("rows_max", "value_bytes"), [(1, 1), (10, GARBAGE_BYTES_MAX)])
def test_a_full_batch_of_garbage_does_not_seek_the_next_prefix(rows_max, value_bytes):
    group, _ = sole_owner()
    keys = [generation_prefix(shard, 2) + b"a" for shard in (S0, S1)]
    group.rows.write([(key, bytes(value_bytes)) for key in keys])
    group.machine.reload(group.rows)
    rows = SeekCountingRows(group.rows.map)

    assert group.machine.find_garbage(rows, rows_max) == [(keys[0], None)]
    assert rows.seeks == 1


def test_raising_the_feature_level_again_writes_nothing():
    group, _ = sole_owner(level=3)

    assert keys_written_by(group, c.RaiseFeatureLevel(3)) == []


def test_deleting_an_equal_version_does_not_rewrite_the_highest_versions():
    group, _ = sole_owner()
    assert group.entry(append(1, 1, b"a", b"v"), append(1, 2, b"b", b"v")) == [ok(1), ok(1)]
    apply_all(group, delete(1, 3, b"a"))
    held = group.machine.shards[S0]

    written = keys_written_by(group, delete(1, 4, b"b"))

    assert held.data_prefix + b"b" in written
    assert held.versions_key not in written


def test_a_prepared_delete_of_an_absent_key_writes_neither_the_key_nor_the_highest_versions():
    group, _ = sole_owner()
    held, overlay = group.machine.shards[S0], Overlay(group.rows)
    prepare = c.Prepare(S0, 1, 1, 1, PREPARED, 1, (), (c.BatchWrite(c.Op.DELETE, b"k"),))

    assert group.machine.apply(group.index + 1, prepare, overlay) == ok(0)
    assert group.machine.apply(group.index + 2, c.Finish(S0, PREPARED, True), overlay) == ok()

    assert not {held.data_prefix + b"k", held.versions_key} & dict(overlay.writes()).keys()


@pytest.mark.parametrize("size", [LAZY_DIGEST_BYTES_MAX, LAZY_DIGEST_BYTES_MAX + 1])
def test_a_session_retains_a_command_in_place_of_its_digest_only_if_it_is_small(size):
    group, _ = sole_owner()
    key = b"key"
    value = bytes(size - len(key))
    references = sys.getrefcount(value)

    group.machine.apply(group.index + 1, put(1, 1, key, value), LazyOverlay(group.rows))

    is_retained = sys.getrefcount(value) > references
    assert is_retained == (size <= LAZY_DIGEST_BYTES_MAX)


def test_a_frozen_shard_frees_its_cached_batch_results():
    assert group_with_shard("serving").machine.shards[S0].batches._cached
    assert not group_with_shard("frozen").machine.shards[S0].batches._cached
