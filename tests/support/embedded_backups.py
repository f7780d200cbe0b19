"""Back up an in-memory store, for tests that need real backups without starting a cluster."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from raft.host.host import Host
from raft.types import EntryId
from shardkv import aio
from shardkv.cluster.backup.create import ConsistentCut, GroupCut
from shardkv.cluster.backup.files import BackupWriter
from shardkv.cluster.backup.rows import GroupSummary, RowReader
from shardkv.embedded import single_node as embedded

EMPTY_CUT = ConsistentCut(
    0,
    4,
    {0: GroupCut(bytes(16), EntryId(1, 1), 1, ("n1",), GroupSummary(1, None, (), 0, 0))},
    3,
)
"""The cut of a cluster without groups."""


class Embedded(NamedTuple):
    kv: aio.Store
    host: Host

    def back_up(self, directory: Path, chunk_bytes: int = 2000) -> Path:
        writer, groups = BackupWriter(directory), {}
        for gid, replica in sorted(self.host.replicas.items()):
            capture = replica.store.capture()
            last = capture.meta.last
            reader = RowReader(gid, last)
            writer.begin(gid)
            for chunk in capture.chunks(chunk_bytes):
                reader.add(chunk)
                writer.add(gid, chunk)
            writer.end(gid)
            groups[gid] = GroupCut(replica.uuid, last, last.term, ("n1",), reader.contents)
        config = groups[0].contents.config
        cut = ConsistentCut(config.number, len(config.shards), groups, 1)
        writer.finish(cut, cluster=bytes(16), made="2027-03-01T00:00:00Z")
        return directory


@asynccontextmanager
async def embedded_store(shards: int = 4) -> AsyncIterator[Embedded]:
    hosts, create = [], embedded._create_host

    def recording(*arguments):
        hosts.append(create(*arguments))
        return hosts[-1]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(embedded, "_create_host", recording)
        async with aio.open(":memory:", shards=shards, timeout=100) as kv:
            yield Embedded(kv, hosts[0])
