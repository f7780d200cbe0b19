"""Tests that garbage collection reads no value files, which would block the event loop."""

import asyncio

import pytest

from raft.disk.data_store import OrphanSweep, ReplicaData
from raft.disk.large_values.store import LargeValues
from raft.disk.leveldb import LevelDB
from raft.types import ZERO
from shardkv.group.statemachine.rows import generation_prefix
from tests.support.shard_states import sole_owner
from tests.support.stores import S0, A


@pytest.mark.parametrize("kind", ["moved shard", "replaced state", "dropped replica"])
def test_garbage_is_deleted_without_reading_its_values(tmp_path, monkeypatch, kind):
    group, _ = sole_owner()
    rows = [(generation_prefix(S0, 2) + bytes([at]), bytes(4_000)) for at in range(100)]
    group.rows.write(rows)
    group.machine.reload(group.rows)

    async def main():
        disk = LevelDB.create(tmp_path / "data")
        try:
            data = ReplicaData(disk, A)
            data.commit(rows[:-1], ZERO, None)
            await disk.flush()
            data.commit(rows[-1:], ZERO, None)
            assert disk.large_values.files_on_disk()
            with monkeypatch.context() as patch:
                patch.setattr(LargeValues, "read", lambda *_: pytest.fail("a value was read"))
                if kind == "moved shard":
                    data.commit(group.machine.find_garbage(data, 1_000), ZERO, None)
                elif kind == "replaced state":
                    data.bind_incarnation(2, data.membership)
                    data.collect_garbage(1_000)
                else:
                    OrphanSweep(disk).delete_batch((), 1_000)
            assert not any(len(value) == 4_000 for _, value in disk.range(b"", b"\xfe"))
        finally:
            await disk.close()

    asyncio.run(main())
