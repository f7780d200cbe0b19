"""Backups in memory, and the checks of what they contain, for simulated clusters."""

from collections.abc import Iterable, Mapping
from math import inf

from raft.disk.memory import MemoryDisk
from raft.disk.state_snapshots import chunk_fields
from raft.ports import Reader
from raft.types import GroupId
from shardkv.cluster.backup.create import ConsistentCut, settle_cut
from shardkv.cluster.backup.rows import check_cut
from shardkv.common.types import Row
from shardkv.group.statemachine.rows import (
    DATA,
    DATA_KEY_BYTES,
    RECORDS,
    after_prefix,
    decode_record,
    decode_row,
    generation_prefix,
    record_shard,
)
from shardkv.protocol.indexes import ENTRY
from simulator.cluster import SimCluster


class MemorySink:
    """A `ChunkSink` that keeps each group's chunks in memory."""

    def __init__(self) -> None:
        self.chunks: dict[GroupId, list[bytes]] = {}

    def begin(self, gid: GroupId) -> None:
        self.chunks[gid] = []

    def add(self, gid: GroupId, chunk: bytes) -> None:
        self.chunks[gid].append(chunk)

    def end(self, gid: GroupId) -> None:
        assert self.chunks[gid], f"the snapshot of group {gid} has no chunks"

    def rows(self, gid: GroupId) -> Reader:
        disk = MemoryDisk()
        for fields in map(chunk_fields, self.chunks[gid]):
            disk.write(list(zip(fields[::2], fields[1::2], strict=True)))
        return disk

    def settle(self, cut: ConsistentCut) -> ConsistentCut:
        """Finish the backup as `shardkv backup` does."""
        cut = settle_cut(cut, {gid: self.rows(gid) for gid in cut.groups if gid}, self)
        check_cut(cut.contents)
        assert not cut.unsettled
        return cut

    def keys(self, cut: ConsistentCut) -> dict[bytes, Row]:
        """Return the value and version of every key in a settled cut."""
        return keys_of([self.rows(gid) for gid in cut.groups if gid])


def keys_of(groups: Iterable[Reader]) -> dict[bytes, Row]:
    found = {}
    for rows in groups:
        for key, record in rows.range(*RECORDS):
            data = (
                generation_prefix(record_shard(key), decode_record(key, record).generation) + DATA
            )
            for row_key, row in rows.range(data, after_prefix(data)):
                assert row_key[DATA_KEY_BYTES:] not in found, "P4: a key is in two groups"
                found[row_key[DATA_KEY_BYTES:]] = decode_row(row_key, row)
    return found


def instant_of(cluster: SimCluster, indexes: Mapping[GroupId, int]) -> float:
    """Return a time at which these were the data groups' commit indexes (P1)."""
    times = [(cluster.watchers[gid].committed_at, at) for gid, at in indexes.items() if gid]
    begin = max(committed_at[index] for committed_at, index in times)
    end = min([*committed_at, inf][index + 1] for committed_at, index in times)
    assert begin <= end, f"P1: {indexes} were never current together"
    return begin


def check_point(
    cluster: SimCluster, indexes: Mapping[GroupId, int], found: Mapping[bytes, Row]
) -> None:
    """Check that a backup equals the simulator's reference model at one instant (P1, P4)."""
    instant, expected = instant_of(cluster, indexes), {}
    for key, timeline in cluster.oracle._keys.items():
        for state, origin in zip(timeline.states, timeline.origins, strict=True):
            if origin is None:
                continue
            gid, index = origin
            if index <= indexes[gid] if gid in indexes else state.since <= instant:
                expected[key] = (state.value, state.version)
    expected = {key: state for key, state in expected.items() if state[0] is not None}
    # The model has no entries of indexes, which the state machines derive.
    keys = {*expected, *(key for key in found if not key.startswith(ENTRY))}
    wrong = sorted(key for key in keys if expected.get(key) != found.get(key))
    assert not wrong, f"P4: {wrong[0]!r} is {found.get(wrong[0])}, not {expected.get(wrong[0])}"
