"""Recording of the project's own Raft replicas for visualization.

`RaftInvariants` calls this module from its hooks. It reads the core's state after each iteration
and modifies nothing, so recording does not change the run.
"""

import re
from collections.abc import Mapping
from typing import Final

import msgpack

from raft.core.log import Log
from raft.core.messages import AnyMessage, AppendEntries, AppendReply, RequestVote, VoteReply
from raft.core.state import State
from raft.host.snapshot_stream import ChunkReply, SnapshotChunk
from raft.types import Entry, EntryId, EntryKind, Index, ReplicaId
from raft.types import Role as CoreRole
from simulator.page.record import (
    Group,
    Kind,
    Message,
    MessageResult,
    ProcessState,
    Recorder,
    Role,
    Slot,
    abbreviate,
)

ROLES: Final = {CoreRole.LEADER: Role.LEADER, CoreRole.CANDIDATE: Role.CANDIDATE}
_LAB_SERVER: Final = re.compile(r"s(\d+)")


def server_name(node: str) -> str:
    """Return a node's display name. The lab tester refers to node `s0` as server 0."""
    found = _LAB_SERVER.fullmatch(node)
    return f"server {found.group(1)}" if found else node


class ReplicaRecorder:
    """Recorder for one group's replicas on all nodes."""

    def __init__(self, recorder: Recorder, group: str) -> None:
        self._recorder, self._group = recorder, recorder.group(group)
        # log start and last entry, as last recorded
        self._lasts: dict[str, tuple[EntryId, EntryId]] = {}
        self._pending: dict[tuple[str, str], Message] = {}

    def on_started(self, at: float, node: str, state: State) -> None:
        self._recorder.record_process(at, server_name(node), ProcessState.RUNNING)
        self._lasts.pop(node, None)
        self._group.record_applied(at, server_name(node), 0)
        self.on_iteration(at, node, state)

    def on_stopped(self, at: float, node: str) -> None:
        self._recorder.record_process(at, server_name(node), ProcessState.DOWN)

    def on_iteration(self, at: float, node: str, state: State) -> None:
        """Record any change to the replica's role, log or applied index."""
        name, group = server_name(node), self._group
        group.record_role(at, name, ROLES.get(state.role, Role.FOLLOWER), state.term)
        log = state.log
        ends = (log.start.last, log.last)
        if self._lasts.get(node) != ends:
            self._lasts[node] = ends
            _record_log(group, at, name, log)
        group.record_applied(at, name, state.applied)

    def on_send(
        self,
        at: float,
        node: str,
        message: AnyMessage | SnapshotChunk | ChunkReply,
        nodes: Mapping[ReplicaId, str],
    ) -> None:
        """Record an outgoing message. Heartbeats and pre-votes are omitted."""
        if message.target not in nodes:
            return
        source, target = server_name(node), server_name(nodes[message.target])
        match message:
            case RequestVote(pre=False):
                self._record_request(at, Kind.VOTE, source, target, message.term)
            case VoteReply(pre=False):
                self._record_reply(
                    at,
                    target,
                    source,
                    MessageResult.GRANTED if message.granted else MessageResult.REFUSED,
                )
            case AppendEntries() if message.entries:
                self._record_request(at, Kind.APPEND, source, target, message.term)
            case AppendReply():
                self._record_reply(
                    at,
                    target,
                    source,
                    MessageResult.REFUSED if message.rejected else MessageResult.ANSWERED,
                )
            case SnapshotChunk(number=0):
                self._record_request(at, Kind.SNAPSHOT, source, target, message.term)
            case ChunkReply():
                self._record_reply(at, target, source, MessageResult.ANSWERED)

    def _record_request(self, at: float, kind: Kind, source: str, target: str, term: int) -> None:
        self._pending[source, target] = self._group.record_message(at, kind, source, target, term)

    def _record_reply(self, at: float, source: str, target: str, end: MessageResult) -> None:
        request = self._pending.pop((source, target), None)
        if request is not None:
            request.ended, request.end = at, end


def _record_log(group: Group, at: float, name: str, log: Log) -> None:
    """Record the changed suffix of a log. By R3, entries before a matching one are equal."""
    base, last = log.start.last.index, log.last.index
    known_base, known = group.log_of(name)
    same = min(last, known_base + len(known))
    while same > max(base, known_base) and known[same - known_base - 1].term != log.term(
        Index(same)
    ):
        same -= 1
    first = max(base, min(same, last)) + 1
    slots = [Slot(log.term(Index(index)), "") for index in range(first, last + 1)]
    # Use only cached entries, because an extra disk read would change the run.
    for entry in log._cache[max(first - log._cache_first, 0) :]:
        slots[entry.index - first] = Slot(entry.term, _entry_label(entry))
    group.record_log(at, name, base, first, slots)


def _entry_label(entry: Entry) -> str:
    """Return the label of an entry. Only the Raft lab's commands can be decoded."""
    if entry.kind is not EntryKind.COMMAND:
        return "·"
    try:
        command = msgpack.unpackb(entry.data)
    except ValueError, msgpack.UnpackException:
        return ""
    return abbreviate(command) if isinstance(command, (int, str)) else ""
