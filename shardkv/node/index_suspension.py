"""Suspends the unique indexes that a shard's loss of writes may have broken.

This is L4 in `shardkv/group/server/admission/lost_writes.py`.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Final

from shardctrler.types import ShardId
from shardkv.client.internals import internals_of
from shardkv.errors import ShardKVError
from shardkv.group.server.group import GroupServer
from shardkv.group.server.leader_task import LeaderTask
from shardkv.protocol.commands import BatchWrite, Op
from shardkv.protocol.index_advice import suspension_notice
from shardkv.protocol.indexes import CATALOG, encode_report, prefix_of, report_key
from shardkv.store.async_store import AsyncStore

log = logging.getLogger("shardkv.indexes")

REQUEST_SECONDS: Final = 5.0
RETRY_SECONDS: Final = 0.5


class IndexSuspender:
    """Reports the losses of a group's shards while this replica is the leader.

    Args:
        store: Returns the client that it uses.
    """

    def __init__(self, server: GroupServer, store: Callable[[], AsyncStore]) -> None:
        self._server = server
        self._store = store
        self._gate = server.proposal_filter.losses
        server.rsm.listen(self._gate.may_have_work.set)
        self._task = LeaderTask(server.rsm, self._run, "failed to suspend the unique indexes")

    async def close(self) -> None:
        """Stop the task. The replica may keep running."""
        await self._task.close()

    async def _run(self) -> None:
        machine, gate = self._server.machine, self._gate
        while True:
            gate.may_have_work.clear()
            epochs = {
                held.id: held.epoch_start for held in machine.shards if gate.is_closed(held.id)
            }
            if not epochs:
                await gate.may_have_work.wait()
                continue
            try:
                await self._suspend(epochs)
            except ShardKVError as error:
                log.warning(
                    "group %d has lost writes, and accepts no JSON objects in %d shards until it "
                    "has checked all groups for unique indexes: %s",
                    machine.gid,
                    len(epochs),
                    error,
                )
                await asyncio.sleep(RETRY_SECONDS)

    async def _suspend(self, epochs: Mapping[ShardId, int]) -> None:
        """Suspend the indexes, and then report the losses that started these epochs."""
        # Imported here, because most nodes never need them.
        from shardkv.client.indexes.catalogs import list_rows, transact_with_indexes
        from shardkv.records.indexes.builds import PrefixIndexes

        client, nshards = internals_of(self._store()), self._server.machine.nshards
        reports = {
            shard: BatchWrite(Op.PUT, report_key(shard, nshards), encode_report(start))
            for shard, start in epochs.items()
        }
        rows = list_rows(client, CATALOG, REQUEST_SECONDS, values=False)
        for prefix in sorted(filter(None, {prefix_of(row.key) async for row in rows})):
            for index in await PrefixIndexes(client, prefix, REQUEST_SECONDS).suspend(reports):
                log.warning("%s", suspension_notice(index))
        await transact_with_indexes(client, (), [*reports.values()], REQUEST_SECONDS)
