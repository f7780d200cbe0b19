"""The wire format of frames, which batch the messages of all groups between two nodes.

A frame is a checksum followed by a msgpack array that identifies the sender and lists the
envelopes, which error messages call parcels:

    CRC-32 of the rest, 4 bytes, big-endian
    [format, cluster ID, sender's node ID, sender's address, whether its disk has free space,
     [[gid, uuid, kind, content], ...]]

An envelope with traced entries has a fifth field, `[[index, traceparent], ...]` (see
`raft/host/tracing.py`).

TCP's checksum is weak and does not cover corruption in a proxy or in memory, and no other check
would detect a flipped bit in a term or an index. A frame that is corrupt or malformed, or has
another cluster ID or format, raises `BadMessage`. The receiver drops it like a lost message and
counts it, using the error's text as a metric label value. Frames are never unpickled.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgpack

from raft.checksum import crc32
from raft.core.codec import (
    HEARTBEAT_WIRE_FIELDS,
    decode_message,
    decode_plain_heartbeat,
    decode_snapshot_meta,
    encode_message,
    encode_snapshot_meta,
)
from raft.errors import BadMessage
from raft.host.envelope import Envelope
from raft.host.snapshot_stream import ChunkReply, SnapshotChunk
from raft.host.tracing import CONTEXT_CHARACTERS_MAX, TRACES_MAX, Traces
from raft.types import GroupId, GroupUuid, Index, NodeId, ReplicaId, Term

FORMAT: Final = 1
CHECKSUM_BYTES: Final = 4
COPIED_BYTES_MAX: Final = 4096
DAMAGED: Final = "a frame that was damaged on its way"
MESSAGE, CHUNK, CHUNK_REPLY = 0, 1, 2
NUMBER_MAX: Final = 2**63 - 1


class Frame(NamedTuple):
    """A decoded frame."""

    node: NodeId
    address: str
    envelopes: list[Envelope]
    has_disk_space: bool = True
    """Whether the sender's disk has free space for client writes."""


class FrameCodec:
    """Encodes and decodes frames for one node.

    Args:
        cluster: The 16-byte cluster ID. Frames from other clusters are rejected.
        node: This node's ID.
        address: This node's peer address.
    """

    def __init__(self, cluster: bytes, node: NodeId, address: str) -> None:
        self._cluster = cluster
        self._node = node
        self._address = address
        self._packer = msgpack.Packer(use_bin_type=True)
        self.has_disk_space: Callable[[], bool] = lambda: True
        """Returns whether this node's disk has space for client writes. Sent in every frame."""
        self.frames_packed = self.envelopes_packed = 0

    def pack(self, envelopes: list[Envelope]) -> bytes:
        self.frames_packed += 1
        self.envelopes_packed += len(envelopes)
        items = list(map(_encode_envelope, envelopes))
        packed: bytes = self._packer.pack(
            (FORMAT, self._cluster, self._node, self._address, self.has_disk_space(), items)
        )
        return crc32(packed).to_bytes(CHECKSUM_BYTES, "big") + packed

    def unpack(self, data: bytes) -> Frame:
        """Decode a frame.

        Raises:
            BadMessage: The frame is corrupt or malformed, or has another format or cluster ID.
        """
        short = len(data) <= COPIED_BYTES_MAX  # for short frames, a copy is faster than a view
        packed = (data if short else memoryview(data))[CHECKSUM_BYTES:]
        if crc32(packed).to_bytes(CHECKSUM_BYTES, "big") != data[:CHECKSUM_BYTES]:
            raise BadMessage(DAMAGED)
        try:
            fields = msgpack.unpackb(packed, use_list=True, strict_map_key=True)
        except (ValueError, msgpack.UnpackException) as error:
            raise BadMessage(f"not a frame: {type(error).__name__}") from error
        if not isinstance(fields, list) or len(fields) != 6 or fields[0] != FORMAT:
            raise BadMessage(f"not a frame of format {FORMAT}")
        _, cluster, node, address, has_disk_space, items = fields
        if cluster != self._cluster:
            raise BadMessage("frame of another cluster")
        if not (
            type(node) is type(address) is str
            and type(has_disk_space) is bool
            and type(items) is list
        ):
            raise BadMessage("frame with a malformed sender")
        envelopes = list(map(_decode_envelope, items))
        return tuple.__new__(Frame, (node, address, envelopes, has_disk_space))


def _encode_envelope(envelope: Envelope) -> tuple[Any, ...]:
    gid, uuid, content, traces = envelope
    if isinstance(content, SnapshotChunk):
        fields: Any = (*content[:5], encode_snapshot_meta(content.meta), content.data, content.done)
        return (gid, uuid, CHUNK, fields)
    if isinstance(content, ChunkReply):
        return (gid, uuid, CHUNK_REPLY, tuple(content))
    if traces:
        return (gid, uuid, MESSAGE, encode_message(content), traces)
    return (gid, uuid, MESSAGE, encode_message(content))


def _decode_envelope(item: Any) -> Envelope:
    size = len(item) if type(item) is list else 0
    if size == 4:
        gid, uuid, kind, fields = item
    elif size == 5:
        gid, uuid, kind, fields, _ = item
    else:
        raise BadMessage("malformed parcel")
    if type(gid) is not int or not 0 <= gid <= NUMBER_MAX or type(uuid) is not bytes:
        raise BadMessage("malformed parcel header")
    if kind == MESSAGE:
        if size == 4 and type(fields) is list and len(fields) == HEARTBEAT_WIRE_FIELDS:
            beat = decode_plain_heartbeat(fields)
            if beat is not None:  # the common case
                return tuple.__new__(Envelope, (gid, uuid, beat, ()))
        traces = _decode_traces(item[4]) if size == 5 else ()
        return tuple.__new__(Envelope, (gid, uuid, decode_message(fields), traces))
    head = (GroupId(gid), GroupUuid(uuid))
    if kind == CHUNK:
        return Envelope(*head, _decode_chunk(fields))
    if kind == CHUNK_REPLY:
        return Envelope(*head, _decode_chunk_reply(fields))
    raise BadMessage(f"parcel of unknown kind {kind!r:.20}")


def _decode_traces(rows: Any) -> Traces:
    if not isinstance(rows, list) or len(rows) > TRACES_MAX:
        raise BadMessage("malformed traces")
    found = []
    for row in rows:
        if not isinstance(row, list) or len(row) != 2 or not _is_number(row[0]):
            raise BadMessage("malformed trace")
        if type(row[1]) is not str or len(row[1]) > CONTEXT_CHARACTERS_MAX:
            raise BadMessage("malformed trace")
        found.append((Index(row[0]), row[1]))
    return tuple(found)


def _decode_chunk(fields: Any) -> SnapshotChunk:
    if not isinstance(fields, list) or len(fields) != 8:
        raise BadMessage("malformed snapshot chunk")
    source, target, term, stream, number, meta, data, done = fields
    numbers = (source, target, term, stream, number)
    if not all(map(_is_number, numbers)) or not isinstance(data, bytes) or type(done) is not bool:
        raise BadMessage("malformed snapshot chunk")
    return SnapshotChunk(
        ReplicaId(source), ReplicaId(target), Term(term), stream, number,
        decode_snapshot_meta(meta), data, done,
    )  # fmt: skip


def _decode_chunk_reply(fields: Any) -> ChunkReply:
    if not isinstance(fields, list) or len(fields) != 4:
        raise BadMessage("malformed chunk reply")
    source, target, stream, next_chunk = fields
    if not all(map(_is_number, (source, target, stream))) or type(next_chunk) is not int:
        raise BadMessage("malformed chunk reply")
    return ChunkReply(ReplicaId(source), ReplicaId(target), stream, next_chunk)


def _is_number(value: object) -> bool:
    return type(value) is int and 0 <= value <= NUMBER_MAX
