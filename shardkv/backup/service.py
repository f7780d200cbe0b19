"""A node's part in a backup: it holds the state of a replica, and gives it out in chunks.

To hold a state copies nothing, but takes disk space: the database must keep old rows. So a state is
let go if its stream was not read for `IDLE_SECONDS`, and a node holds `STREAMS_MAX` at most.

Why the state is a right one: `OpenSnapshot` first passes a read barrier. So the state has every
write that was acknowledged before the call, whichever replica is asked
(`ReplicatedStateMachine.read`). And it has only what is committed, since nothing else is applied.
State, index and configuration number are read in one step of the loop, from one snapshot of the
database.
"""

import asyncio
from collections.abc import Iterator
from random import Random
from typing import Final, Protocol

from labrpc.errors import Refused
from labrpc.transport import Transport
from raft.errors import RaftError
from raft.host.host import Host
from raft.ports import Capture
from raft.types import GroupId
from shardkv.protocol.admin import rpc_handler
from shardkv.protocol.backup import (
    CHUNK_BYTES_MAX,
    CLOSE,
    NEXT,
    OPEN,
    STILL,
    CloseSnapshot,
    LeaderState,
    MigratingShard,
    NextChunk,
    OpenSnapshot,
    PauseTransactions,
    SnapshotClosed,
    SnapshotOpened,
)

STREAMS_MAX: Final = 128
"""How many states a node holds at a time."""
IDLE_SECONDS: Final = 60.0
BARRIER_SECONDS: Final = 2.0


class Groups(Protocol):
    """What a backup needs to know of the groups that have a replica on this node."""

    async def read_barrier(self, gid: GroupId) -> None:
        """Return once everything that was acknowledged before this call is applied here.

        Raises:
            RaftError: that cannot be known now.
        """
        ...

    def stands_at(self, gid: GroupId) -> int:
        """The number of the configuration that a group has applied; for the controller, of its
        newest one."""
        ...

    def unsettled(self, gid: GroupId) -> tuple[MigratingShard, ...]:
        """The shards that are on their way to this group or away."""
        ...

    async def stand_still(self, gid: GroupId, seconds: float) -> LeaderState | None:
        """See `transaction_pause.py`. None: this node does not lead the group.

        Raises:
            RaftError: that cannot be known now.
        """
        ...


class _Stream:
    """A state that is held, and how far it was read."""

    __slots__ = ("capture", "chunk", "chunks", "number", "timer")

    def __init__(self, capture: Capture, timer: asyncio.TimerHandle) -> None:
        self.capture = capture
        self.chunks: Iterator[bytes] = iter(capture.chunks(CHUNK_BYTES_MAX))
        self.number = -1  # the number of the chunk given last
        self.chunk = b""
        self.timer = timer


class BackupService:
    """Serves the `backup.*` calls of one node.

    Args:
        rng: Draws the numbers of streams, so that none of an earlier process comes again.
    """

    def __init__(self, host: Host, groups: Groups, rng: Random) -> None:
        self._host = host
        self._groups = groups
        self._rng = rng
        self._streams: dict[int, _Stream] = {}

    @property
    def streams(self) -> int:
        """How many states are held now."""
        return len(self._streams)

    def serve(self, transport: Transport) -> None:
        """Answer on a transport."""
        transport.serve(STILL, rpc_handler(PauseTransactions, self._still))
        transport.serve(OPEN, rpc_handler(OpenSnapshot, self._open))
        transport.serve(NEXT, rpc_handler(NextChunk, self._next))
        transport.serve(CLOSE, rpc_handler(CloseSnapshot, self._close))

    def close(self) -> None:
        """Let every state go."""
        for number in list(self._streams):
            self._let_go(number)

    async def _still(self, question: PauseTransactions) -> LeaderState:
        gid = GroupId(question.gid)
        try:
            async with asyncio.timeout(BARRIER_SECONDS):
                stood = await self._groups.stand_still(gid, question.ms / 1000)
        except (RaftError, TimeoutError) as error:
            raise Refused("UNAVAILABLE", f"group {gid}: {error or 'timed out'}") from None
        if stood is None:
            raise Refused("UNAVAILABLE", f"this node is not the leader of group {gid}")
        return stood

    async def _open(self, question: OpenSnapshot) -> SnapshotOpened:
        gid = GroupId(question.gid)
        replica = self._host.replicas.get(gid)
        if replica is None or replica.stopped_because is not None:
            raise Refused("NOT_FOUND", f"this node has no running replica of group {gid}")
        if question.uuid not in (b"", replica.record.uuid):
            raise Refused(
                "FAILED_PRECONDITION", f"this node's replica of group {gid} has a different UUID"
            )
        if len(self._streams) >= STREAMS_MAX:
            raise Refused(
                "RESOURCE_EXHAUSTED",
                f"this node has reached its limit of {STREAMS_MAX} open snapshots",
            )
        try:
            async with asyncio.timeout(BARRIER_SECONDS):
                await self._groups.read_barrier(gid)
        except (RaftError, TimeoutError) as error:
            raise Refused("UNAVAILABLE", f"group {gid}: {error or 'timed out'}") from None
        if self._host.replicas.get(gid) is not replica or replica.stopped_because is not None:
            raise Refused("UNAVAILABLE", f"the replica of group {gid} has stopped")
        # From here on nothing is awaited: all that the answer says is true at the same moment.
        capture = replica.store.capture()
        number = self._rng.getrandbits(62)
        timer = asyncio.get_running_loop().call_later(IDLE_SECONDS, self._let_go, number)
        self._streams[number] = _Stream(capture, timer)
        index, term = capture.meta.last
        return SnapshotOpened(
            number,
            self._host.node,
            replica.record.uuid,
            index,
            term,
            replica.core.term,
            self._groups.stands_at(gid),
            self._groups.unsettled(gid),
        )

    async def _next(self, question: NextChunk) -> bytes:
        stream = self._streams.get(question.stream)
        if stream is None:
            raise Refused(
                "NOT_FOUND", "unknown stream: it was closed or expired, or the node restarted"
            )
        if question.number == stream.number + 1:
            chunk = next(stream.chunks, None)
            if chunk is None:
                raise Refused("OUT_OF_RANGE", "the last chunk was already sent")
            stream.number, stream.chunk = question.number, chunk
        elif question.number != stream.number:
            raise Refused(
                "FAILED_PRECONDITION",
                f"chunk requested out of order; the last one sent was {stream.number}",
            )
        stream.timer.cancel()
        stream.timer = asyncio.get_running_loop().call_later(
            IDLE_SECONDS, self._let_go, question.stream
        )
        return stream.chunk

    async def _close(self, question: CloseSnapshot) -> SnapshotClosed:
        self._let_go(question.stream)
        return SnapshotClosed()

    def _let_go(self, number: int) -> None:
        stream = self._streams.pop(number, None)
        if stream is not None:
            stream.timer.cancel()
            stream.capture.close()
