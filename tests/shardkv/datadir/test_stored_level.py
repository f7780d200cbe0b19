"""Tests that a directory with a newer feature level is rejected at startup."""

import asyncio
from pathlib import Path

import pytest

import shardkv
from raft.disk.data_store import ReplicaData
from raft.host.rsm import encode_entry
from raft.types import Entry, EntryKind
from shardkv.datadir import node_directory
from shardkv.datadir.node_directory import NodeDatabases
from shardkv.embedded.single_node import GROUP
from shardkv.group.statemachine.rows import CONFIG_KEY
from shardkv.protocol.command_codec import NEWEST_FORMAT
from tests.support.rescues import flush

NEXT = NEWEST_FORMAT + 1
RAISE_TO_NEXT = bytes([0x92, NEXT, 13])


async def raise_in_log(databases: NodeDatabases) -> None:
    """The newer version crashed before it applied the entry."""
    *_, last = databases.log_store.load(GROUP).entries
    entry = Entry(last.index + 1, last.term, EntryKind.COMMAND, encode_entry([RAISE_TO_NEXT]))
    await databases.log_store.save(GROUP, None, [entry])


async def raise_in_row(databases: NodeDatabases) -> None:
    """The level came with a snapshot or a restore."""
    data = ReplicaData(databases.data_disk, GROUP)
    row = data.get(CONFIG_KEY)
    assert row is not None and row[0] == NEWEST_FORMAT
    data.commit([(CONFIG_KEY, bytes([NEXT]) + row[1:])], data.applied, None)
    await data.flush()


@pytest.mark.long_except("raise_in_row")
@pytest.mark.parametrize("raise_level", [raise_in_log, raise_in_row])
def test_a_newer_level_is_rejected_at_startup(tmp_path: Path, raise_level) -> None:
    with shardkv.open(tmp_path / "db", shards=2) as kv:
        kv.put("not a command", RAISE_TO_NEXT)
    flush(tmp_path / "db", trims_log=False)

    async def upgrade() -> None:
        identity = node_directory.identity(tmp_path / "db")
        databases = await node_directory.open_databases(tmp_path / "db", identity)
        try:
            await raise_level(databases)
        finally:
            await databases.close()

    asyncio.run(upgrade())

    for _ in range(2):
        with pytest.raises(shardkv.DataUnusable, match=f"level {NEXT},.* Start the newer version"):
            shardkv.open(tmp_path / "db")
