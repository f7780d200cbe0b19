"""Creates an embedded store from rows, with the steps of a restore."""

import secrets
from collections.abc import Callable, Iterable
from itertools import chain
from pathlib import Path
from typing import Final

from raft.disk.state_snapshots import encode_chunks
from raft.ports import Rows
from raft.types import EntryId, Index, Term
from shardctrler import commands
from shardctrler.machine import ControllerMachine, rewrite_restored_rows
from shardctrler.settings import set_auto_grow_command
from shardctrler.types import CONTROLLER, ConfigNumber, GroupInfo, GroupMember, ShardConfig, ShardId
from shardkv.cluster.backup.restore import (
    GroupBootstrap,
    create_first_replica,
    rewrite_group,
)
from shardkv.cluster.backup.settling import GENERATION
from shardkv.common.limits import MIB
from shardkv.datadir import node_directory
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import ShardRecord, encode_record, record_key
from shardkv.node.promotion import GROUP, NODE
from shardkv.rescue.contents import Contents

CHUNK_BYTES: Final = MIB
_LAST: Final = EntryId(Index(GENERATION), Term(1))
"""The entry after which both logs start. Later generations are log indexes, and must be higher."""


def create_directory(store: Path, nshards: int) -> None:
    """Create a store without replicas. This runs its own event loop."""
    settings = {"node": str(NODE), "shards": nshards}
    node_directory.write_new_node(store, cluster=secrets.token_bytes(16), settings=settings)


async def install(store: Path, nshards: int, number: ConfigNumber, contents: Contents) -> None:
    """Create the replicas of a new store, whose versions start in configuration `number`."""
    controller, group = [GroupBootstrap.new(gid, NODE, NODE) for gid in (CONTROLLER, GROUP)]
    configs: list[ShardConfig] = []
    record = encode_record(ShardRecord(Phase.SERVING, number, number, GENERATION))
    records = [(record_key(ShardId(shard)), record) for shard in range(nshards)]
    identity = node_directory.identity(store)
    databases = await node_directory.open_databases(store, identity, on_failure=lambda _: None)

    async def create(
        replica: GroupBootstrap,
        rows: Iterable[tuple[bytes, bytes]],
        rewrite: Callable[[Rows], None],
    ) -> None:
        chunks = encode_chunks(rows, _LAST, CHUNK_BYTES)
        await create_first_replica(
            databases.log_store, databases.data_disk, replica, _LAST, Term(2), chunks, rewrite
        )

    def finish_group(rows: Rows) -> None:
        contents.add_indexes(rows)
        rewrite_group(rows, configs[0])

    try:
        await create(
            controller, (), lambda new: configs.append(_configure(new, group, nshards, number))
        )
        await create(group, chain(records, contents.rows()), finish_group)
    finally:
        await databases.close()


def _configure(rows: Rows, group: GroupBootstrap, nshards: int, number: int) -> ShardConfig:
    """Write the rows of a controller in which the group has all shards, up to `number`."""
    machine = ControllerMachine(nshards)
    machine.reload(rows)

    def apply(command: commands.Command) -> tuple[int, ...]:
        result = machine.apply(_LAST.index, commands.encode_command(command), rows)
        assert result.code is commands.Code.OK, result
        return result.details

    info = GroupInfo(group.record.uuid, (GroupMember(NODE, str(NODE)),))
    (session,) = apply(commands.OpenSession())
    join = commands.Join((commands.JoiningGroup(GROUP, info.uuid, info.members),))
    apply(commands.Request(session, 1, 1, join))
    config = rewrite_restored_rows(rows, {GROUP: info}, {}, number)
    machine.reload(rows)
    auto_grow = set_auto_grow_command(machine.view, True)  # as in every new embedded store
    assert config is not None and auto_grow is not None, "the group has just joined"
    apply(commands.Request(session, 2, 2, auto_grow))
    apply(commands.CloseSession(session))
    return config
