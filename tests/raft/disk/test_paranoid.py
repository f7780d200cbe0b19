"""Tests for corruption that only LevelDB's `paranoid_checks` option detects.

A flipped bit in the middle of a WAL makes LevelDB skip a whole block, silently unless paranoid
checks are enabled. Our log chain check detects lost entries, and the promise file detects lost hard
state. Neither detects the lost deletion of a replica, which reappears with rows that are intact but
outdated.
"""

import asyncio
from pathlib import Path

import pytest

from raft.disk.leveldb import LOG_OPTIONS, LevelDB
from raft.disk.log_store import LogStore
from raft.disk.slot import FileSlot
from raft.disk.worker import Worker
from raft.errors import DataUnusable
from raft.types import SnapshotMeta
from tests.support.storage import G1, G2, IDENTITY, ONE_VOTER, entry, record, vote

BLOCK = 32 * 1024
"""The block size of LevelDB's WAL. A damaged record loses the rest of its block."""


class NodeRun:
    """A node's log database and promise on real files, for one run of the node."""

    def __init__(self, path: Path, *, create: bool = False) -> None:
        self.path, self.create = path, create
        self.worker = Worker("slots")
        self.slots = (
            FileSlot(path / "promise.0", self.worker, on_failure=lambda error: None),
            FileSlot(path / "promise.1", self.worker, on_failure=lambda error: None),
        )
        self.disk: LevelDB | None = None

    async def __aenter__(self) -> LogStore:
        try:
            return await self._open()
        except BaseException:
            await self.__aexit__()
            raise

    async def _open(self) -> LogStore:
        if self.create:
            self.disk = LevelDB.create(self.path / "log", LOG_OPTIONS)
            return await LogStore.create(self.disk, self.slots, IDENTITY)
        self.disk = LevelDB.open(self.path / "log", LOG_OPTIONS, trust_log=True)
        return await LogStore.open(self.disk, self.slots, IDENTITY)

    async def __aexit__(self, *_: object) -> None:
        if self.disk is not None:
            await self.disk.close()
        self.worker.stop()
        for slot in self.slots:
            slot.close()


def newest_log(path: Path) -> Path:
    return max(path.glob("log/*.log"))


def length(log: Path) -> int:
    """Return the length up to the end of the last record, excluding preallocated space."""
    return len(log.read_bytes().rstrip(b"\0"))


async def drop_in_a_block_of_its_own(path: Path) -> tuple[int, int]:
    """Create a node that has dropped group 2. Return the WAL offsets where the drop starts and
    ends."""
    async with NodeRun(path, create=True) as store:
        for gid in (1, 2):
            await store.create_replica(record(gid), SnapshotMeta(membership=ONE_VOTER))
            await store.save((G1, G2)[gid - 1], vote(1, 1), [entry(1, 1)])
        wal = newest_log(path)
        padding = bytes(BLOCK - length(wal) % BLOCK - 400)
        await store.save(G1, None, [entry(2, 1, padding)])
        before = length(wal)
        await store.drop_replica(G2)
        after = length(wal)
        for index in range(3, 8):  # later records put the damage in the middle of the WAL
            await store.save(G1, None, [entry(index, 1, bytes(BLOCK))])
        await store.close()
    return before, after


def test_bit_flip_does_not_resurrect_dropped_replica(tmp_path: Path) -> None:
    """Without its tombstone, the replica would vote as if it had never left."""
    path = tmp_path / "n1"
    path.mkdir()
    before, after = asyncio.run(drop_in_a_block_of_its_own(path))
    wal = newest_log(path)
    raw = bytearray(wal.read_bytes())
    raw[(before + after) // 2] ^= 1
    wal.write_bytes(bytes(raw))

    async def start() -> list[int]:
        async with NodeRun(path) as store:
            held = [int(found.gid) for found in store.replicas()]
            store.abandon()
            return held

    with pytest.raises(DataUnusable, match="LevelDB cannot open the database"):
        pytest.fail(f"it starts, with the groups {asyncio.run(start())}")
