"""Back up an in-memory store, for tests that need real backups without starting a cluster."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from raft.host.host import Host
from shardkv import aio
from shardkv.backup.create import ConsistentCut, SnapshotSource
from shardkv.backup.files import BackupWriter
from shardkv.backup.rows import RowReader
from shardkv.node import embedded
from shardkv.protocol.backup import SnapshotOpened


class Embedded(NamedTuple):
    kv: aio.Store
    host: Host

    def back_up(self, directory: Path, chunk_bytes: int = 2000) -> Path:
        writer, sources, contents = BackupWriter(directory), {}, {}
        for gid, replica in sorted(self.host.replicas.items()):
            capture = replica.store.capture()
            index, term = last = capture.meta.last
            reader = RowReader(gid, last)
            writer.begin(gid)
            for chunk in capture.chunks(chunk_bytes):
                reader.add(chunk)
                writer.add(gid, chunk)
            writer.end(gid)
            opened = SnapshotOpened(0, "n1", replica.uuid, index, term, term, 0, ())
            sources[gid], contents[gid] = SnapshotSource(gid, "", opened, ("n1",)), reader.contents
        config = contents[0].config
        cut = ConsistentCut(config.number, len(config.shards), sources, contents, 1)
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
        async with aio.open(":memory:", shards=shards) as kv:
            yield Embedded(kv, hosts[0])
