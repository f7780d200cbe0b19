"""The node side of a backup: pin a snapshot of a replica and stream it in chunks, or its log.

Pinning a snapshot copies nothing, but it costs disk space because the database must retain old
rows. A snapshot is therefore released after `IDLE_SECONDS` without a read, and a node pins at most
`STREAMS_MAX`. If space runs short, the disk revokes it, and the next read fails with the reason.

A snapshot contains every write acknowledged before the call, on any replica, because `backup.open`
first passes a read barrier (`ReplicatedStateMachine.read`). It contains only committed writes,
because nothing else is applied. The state, index and configuration number are read from one
database snapshot without yielding to the event loop.
"""

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from random import Random
from typing import Final, Protocol

import msgpack

from labrpc.errors import Refused
from labrpc.transport import Transport
from raft.disk.state_snapshots import Capture
from raft.errors import SnapshotDamaged, SnapshotRevoked
from raft.host.host import Host
from raft.host.rsm import ReplicatedStateMachine
from raft.types import GroupId, Index
from shardctrler.types import CONTROLLER, View
from shardkv.cluster.backup.holds import HoldService, LocalGroup, barrier_timeout
from shardkv.cluster.backup.point_rounds import PointRounds
from shardkv.group.statemachine.rows import DERIVED
from shardkv.protocol.admin import Empty, rpc_handler
from shardkv.protocol.backup import (
    CHUNK_BYTES_MAX,
    CLOSE,
    HOLD,
    LOAD,
    LOG,
    NEXT,
    OPEN,
    POINT,
    POINT_SECONDS,
    RELEASE,
    RETAIN,
    REVOKED,
    CloseSnapshot,
    HoldGroups,
    MakePoint,
    NamedGroup,
    NextChunk,
    NodeLoad,
    PointMade,
    ReadLog,
    ReleaseGroups,
    RetainLogs,
    SnapshotOpened,
)

STREAMS_MAX: Final = 128
"""The maximum number of snapshots that a node pins at once."""
PAGE_BYTES: Final = 256 * 1024
"""Maximum size of the entries in a reply to `backup.log`, unless it has only one."""
IDLE_SECONDS: Final = 60.0


class Groups(Protocol):
    """The operations on local replicas that a backup needs."""

    def state_machine(self, gid: GroupId) -> ReplicatedStateMachine | None:
        """Return the state machine of a group's local replica, or None if none is running."""
        ...

    def latest_config_number(self, gid: GroupId) -> int:
        """Return a group's applied configuration number, or the controller's newest."""
        ...


class _Stream:
    """A pinned snapshot and its read position."""

    __slots__ = ("capture", "chunk", "chunks", "number", "timer")

    def __init__(self, capture: Capture, timer: asyncio.TimerHandle) -> None:
        self.capture = capture
        omitted = (b"", b"") if capture.gid == CONTROLLER else DERIVED  # D5 in `key_directory.py`
        self.chunks: Iterator[bytes] = iter(capture.chunks(CHUNK_BYTES_MAX, omitted))
        self.number = -1  # the number of the last chunk sent
        self.chunk = b""
        self.timer = timer


class BackupService:
    """The handler of a node's `backup.*` RPCs.

    Args:
        view: Returns the controller's state as this node knows it, if it does.
        is_busy: Returns whether the node has recently handled client operations.
        rng: The source of stream IDs, which are random so that they do not repeat after a restart.
    """

    def __init__(
        self,
        host: Host,
        groups: Groups,
        view: Callable[[], View | None],
        is_busy: Callable[[], bool],
        rng: Random,
    ) -> None:
        self._host = host
        self._groups = groups
        self._view = view
        self._is_busy = is_busy
        self._rng = rng
        self._making_point = asyncio.Lock()  # One point's release would end another's hold.
        self._streams: dict[int, _Stream] = {}
        self._holds = HoldService(self._find)

    def serve(self, transport: Transport) -> None:
        """Register the RPC handlers."""
        transport.serve(HOLD, rpc_handler(HoldGroups, self._holds.hold))
        transport.serve(RELEASE, rpc_handler(ReleaseGroups, self._holds.release))
        transport.serve(POINT, rpc_handler(MakePoint, partial(self._handle_point, transport)))
        transport.serve(OPEN, rpc_handler(NamedGroup, self._handle_open))
        transport.serve(NEXT, rpc_handler(NextChunk, self._handle_next_chunk))
        transport.serve(CLOSE, rpc_handler(CloseSnapshot, self._handle_close))
        transport.serve(LOAD, rpc_handler(Empty, self._handle_load))
        transport.serve(LOG, rpc_handler(ReadLog, self._handle_read_log))
        transport.serve(RETAIN, rpc_handler(RetainLogs, self._handle_retain))

    def close(self) -> None:
        """Release all snapshots, and end any hold."""
        self._holds.end()
        for number in list(self._streams):
            self._release_stream(number)

    async def _handle_point(self, transport: Transport, request: MakePoint) -> PointMade:
        """Make a point. A request names nodes, so that it cannot direct calls anywhere else."""
        if len({group.gid for group in request.groups}) < len(request.groups):
            raise Refused("INVALID_ARGUMENT", "a group is named more than once")
        view = self._view()
        addresses = {} if view is None else view.directory.client_addresses()
        try:
            async with asyncio.timeout(POINT_SECONDS), self._making_point:
                return await PointRounds(transport, addresses, request).run()
        except TimeoutError:
            raise Refused("UNAVAILABLE", "timed out making a point") from None

    def _find(self, name: NamedGroup) -> LocalGroup:
        gid = GroupId(name.gid)
        replica = self._host.replicas.get(gid)
        rsm = self._groups.state_machine(gid)
        if replica is None or replica.stop_reason is not None or rsm is None:
            raise Refused("NOT_FOUND", f"this node has no running replica of group {gid}")
        if name.uuid not in (b"", replica.record.uuid):
            raise Refused(
                "FAILED_PRECONDITION", f"this node's replica of group {gid} has a different UUID"
            )
        return LocalGroup(replica, rsm)

    async def _handle_open(self, request: NamedGroup) -> SnapshotOpened:
        gid = GroupId(request.gid)
        replica, rsm = self._find(request)
        if len(self._streams) >= STREAMS_MAX:
            raise Refused(
                "RESOURCE_EXHAUSTED",
                f"this node has reached its limit of {STREAMS_MAX} open snapshots",
            )
        async with barrier_timeout(gid):
            await rsm.read()
        if self._host.replicas.get(gid) is not replica or replica.stop_reason is not None:
            raise Refused("UNAVAILABLE", f"the replica of group {gid} has stopped")
        # Nothing is awaited from here on, so all fields of the reply describe the same instant.
        capture = replica.store.capture()
        number = self._rng.getrandbits(62)
        timer = asyncio.get_running_loop().call_later(IDLE_SECONDS, self._release_stream, number)
        self._streams[number] = _Stream(capture, timer)
        index, term = capture.meta.last
        return SnapshotOpened(
            number,
            self._host.node,
            replica.record.uuid,
            index,
            term,
            replica.core.term,
            self._groups.latest_config_number(gid),
        )

    async def _handle_next_chunk(self, request: NextChunk) -> bytes:
        stream = self._streams.get(request.stream)
        if stream is None:
            raise Refused(
                "NOT_FOUND", "unknown stream: it was closed or expired, or the node restarted"
            )
        if request.number == stream.number + 1:
            try:
                chunk = next(stream.chunks, None)
            except SnapshotRevoked as error:
                self._release_stream(request.stream)
                code = "UNAVAILABLE" if isinstance(error, SnapshotDamaged) else REVOKED
                raise Refused(code, str(error)) from error
            if chunk is None:
                raise Refused("OUT_OF_RANGE", "the last chunk was already sent")
            stream.number, stream.chunk = request.number, chunk
        elif request.number != stream.number:
            raise Refused(
                "FAILED_PRECONDITION",
                f"chunk requested out of order; the last one sent was {stream.number}",
            )
        stream.timer.cancel()
        stream.timer = asyncio.get_running_loop().call_later(
            IDLE_SECONDS, self._release_stream, request.stream
        )
        return stream.chunk

    async def _handle_close(self, request: CloseSnapshot) -> Empty:
        self._release_stream(request.stream)
        return Empty()

    async def _handle_load(self, _: Empty) -> NodeLoad:
        return NodeLoad(int(self._is_busy()))

    async def _handle_read_log(self, request: ReadLog) -> bytes:
        """Return applied entries, which are committed and thus the same on every replica."""
        replica = self._find(NamedGroup(request.gid, request.uuid)).replica
        log, after = replica.core.log, Index(request.index)
        if replica.installing:
            raise Refused("UNAVAILABLE", "the replica is installing a snapshot")
        if after < log.start.last.index:
            raise Refused("OUT_OF_RANGE", f"the entry after {after} has been compacted")
        if after <= replica.applied and log.term(after) != request.term:
            raise Refused("OUT_OF_RANGE", f"entry {after} has a different term")
        end = min(replica.applied, request.until or replica.applied)
        entries = log.slice(Index(after + 1), Index(end + 1), PAGE_BYTES) if after < end else ()
        reply: bytes = msgpack.packb((replica.applied, msgpack.packb(entries)))
        return reply

    async def _handle_retain(self, request: RetainLogs) -> Empty:
        uuids = {record.gid: record.uuid for record in self._host.records()}
        positions = {
            GroupId(gid): Index(index)
            for gid, uuid, index in request.logs
            if uuids.get(GroupId(gid)) == uuid
        }
        self._host.log_retention.retain(request.reader, positions)
        return Empty()

    def _release_stream(self, number: int) -> None:
        stream = self._streams.pop(number, None)
        if stream is not None:
            stream.timer.cancel()
            stream.capture.close()
