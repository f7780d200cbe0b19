"""Reads of an embedded store, served from the applied state without a frame or a read barrier.

The group has one voter, so no other leader can acknowledge a write, and ReadIndex needs no message.
A get or a small listing, on any thread, is linearizable because:

- An entry is durable before it commits, and is applied before it is acknowledged. Once the leader
  has applied an entry of its own term, it has also applied those from before a restart.
- Rows and key locks change only while the commit index is ahead of the applied index. If the commit
  index after the read equals the applied index before it, the read saw the one current state.

Keys expire only through the log, so a read checks only that the process was not just paused. Only a
row completes a get. After anything else, such as a locked key, damaged data or a stopped replica,
the ordinary path repeats it, waits if necessary and reports the errors. Nothing here takes a lock
or needs cleaning up, so a signal handler may call the store, close it or raise an exception at any
point.
"""

import asyncio
from typing import Final, cast

from raft.disk.leveldb import LevelDB
from raft.disk.memory import MemoryDisk
from raft.disk.range_heads import Columns
from raft.disk.state_rows import rows_prefix
from raft.errors import Unavailable
from raft.ports import Reader
from shardkv.common.types import Row
from shardkv.group.server.directory_pages import read_directory_page
from shardkv.group.server.group import GroupServer
from shardkv.group.server.traffic_sampler import TrafficSampler
from shardkv.group.statemachine.rows import RowDamaged
from shardkv.protocol.list_pages import ListReply, ListRequest

SAMPLE_SECONDS: Final = 0.1
"""The interval at which served gets are passed to the sampler, which is not thread-safe."""


class EmbeddedReads:
    """Reads the rows of an embedded store's group. Create and close it on the event loop."""

    def __init__(
        self, server: GroupServer, disk: LevelDB | MemoryDisk, sampler: TrafficSampler
    ) -> None:
        self.server = server
        self._get = disk.get_from_any_thread
        self._small_rows = disk.small_rows_from_any_thread
        self._sampler = sampler
        self._prefix = rows_prefix(server.gid, server.replica.store.install)
        self._rows = cast(Reader, self)  # Its users need only `get` and `small_rows`.
        self.served: list[bytes] = []
        """The keys that have been read, until they are sampled."""
        self._timer = asyncio.get_running_loop().call_later(SAMPLE_SECONDS, self.sample)

    def read(self, key: bytes) -> Row | None:
        """Return a key's row, or None if the caller must use the ordinary path. Thread-safe."""
        server, replica = self.server, self.server.replica
        if server.key_expirer.is_behind():
            return None
        core = replica.core
        applied = core.applied
        try:
            row = server.machine.get(self._rows, server.routing(key), key)
        except Unavailable, RowDamaged:
            return None
        is_current = replica.is_leader and replica.store.applied.term == core.term
        if type(row) is not Row or not is_current or core.commit != applied:
            return None
        self.served.append(key)
        return row

    def read_page(self, request: ListRequest) -> ListReply | None:
        """Like `read`, for a page that the key directory can provide."""
        if self.server.key_expirer.is_behind():
            return None
        replica = self.server.replica
        core = replica.core
        applied = core.applied
        try:
            page = read_directory_page(self.server, request, self._rows)
        except Unavailable, RowDamaged:
            return None
        if not replica.is_leader or replica.store.applied.term != core.term:
            return None
        return page if core.commit == applied else None

    def get(self, row_key: bytes) -> bytes | None:
        return self._get(self._prefix + row_key)

    def small_rows(self, lo: bytes, hi: bytes, rows_max: int, skip: int, reverse: bool) -> Columns:
        prefix = self._prefix
        return self._small_rows(prefix + lo, prefix + hi, rows_max, len(prefix) + skip, reverse)

    def sample(self) -> None:
        """Pass the served gets to the sampler, now and from now on."""
        self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(SAMPLE_SECONDS, self.sample)
        served, self.served = self.served, []
        self._sampler.skip -= len(served)
        if self._sampler.skip < 0:
            self._sampler.sample(served, served, self.server.routing)

    def close(self) -> None:
        self._timer.cancel()
