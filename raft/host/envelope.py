"""The envelope that addresses a message to a group."""

from typing import NamedTuple

from raft.core.messages import AnyMessage
from raft.host.snapshot_stream import ChunkReply, SnapshotChunk
from raft.host.tracing import Traces
from raft.types import GroupId, GroupUuid


class Envelope(NamedTuple):
    """A message or snapshot chunk between two replicas, with the identity of their group."""

    gid: GroupId
    uuid: GroupUuid
    content: AnyMessage | SnapshotChunk | ChunkReply
    traces: Traces = ()
