"""The labs' `maxraftstate`: log compaction as soon as the log exceeds a size, not periodically."""

import asyncio
from collections.abc import Sequence
from typing import Final

from labs.server.node import LabNode
from raft.host.host import CompactionConfig
from raft.ports import Reader, Rows, StateMachine, Write
from raft.types import Entry, Index

NEVER: Final = -1
KEPT_ENTRY_BYTES: Final = 250
"""One applied entry is retained for slow followers per this many bytes of `maxraftstate`."""
GARBAGE_ROWS_MAX: Final = 10_000


def compaction(maxraftstate: int) -> CompactionConfig:
    """Return the host's compaction settings. Its periodic pass acts up to 0.5 s later."""
    if maxraftstate == NEVER:
        return CompactionConfig()
    return CompactionConfig(
        log_bytes_max=maxraftstate, keep_entries=maxraftstate // KEPT_ENTRY_BYTES
    )


class CompactingMachine:
    """A state machine wrapper that compacts the log when it exceeds `maxraftstate`.

    As in production, the applied state is made durable first, and then the log is compacted up to
    that index.
    """

    def __init__(self, inner: StateMachine, node: LabNode, maxraftstate: int) -> None:
        self._inner, self._node, self._bytes_max = inner, node, maxraftstate
        self._cutting: asyncio.Task[None] | None = None

    def apply(self, entries: Sequence[Entry], rows: Rows) -> int:
        count = self._inner.apply(entries, rows)
        if (
            self._cutting is None
            and self._bytes_max != NEVER
            and self._node.persist_bytes() > self._bytes_max
        ):
            self._cutting = asyncio.get_running_loop().create_task(self._cut())
        return count

    async def _cut(self) -> None:
        host, gid = self._node.host, self._node.gid
        try:
            if not self._node.dead:
                host.replicas[gid].collect_garbage(GARBAGE_ROWS_MAX)
                await host.compact()
        finally:
            self._cutting = None

    def on_stop(self) -> None:
        if self._cutting is not None:
            self._cutting.cancel()
        self._inner.on_stop()

    def reload(self, rows: Reader) -> None:
        self._inner.reload(rows)

    def on_leadership_change(self, is_leader: bool) -> None:
        self._inner.on_leadership_change(is_leader)

    def on_snapshot_installed(self, index: Index) -> None:
        self._inner.on_snapshot_installed(index)

    def find_garbage(self, rows: Reader, rows_max: int) -> Sequence[Write]:
        return self._inner.find_garbage(rows, rows_max)


class Measured:
    """Base class of servers whose storage size the lab tests measure."""

    node: LabNode

    def persist_bytes(self) -> int:
        """Return the size of the Raft state, excluding the snapshot."""
        return self.node.persist_bytes()

    def snapshot_bytes(self) -> int:
        """Return the size of a snapshot for a follower, or 0 if the log was never compacted."""
        replica = self.node.host.replicas[self.node.gid]
        if replica.core.log.start.last.index == 0:
            return 0
        capture = replica.store.capture()
        try:
            return sum(len(chunk) for chunk in capture.chunks(2**20))
        finally:
            capture.close()
