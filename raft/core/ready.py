"""`Ready`: the effects that the core asks its driver to execute.

Safety depends on executing them in field order. Only `raft/host/replica.py` executes them.
"""

from typing import Final, NamedTuple

from raft.core.messages import AnyMessage, EarlyMessage
from raft.types import Entry, HardState, Index, ReplicaId, SnapshotMeta


class ReadState(NamedTuple):
    """The result of a read request. Serve the read once `applied >= index`.

    Index 0 means that the read was rejected, for example because leadership was lost.
    """

    context: bytes
    index: Index  # type: ignore[assignment]  # shadows the unused tuple.index


class Ready(NamedTuple):
    """The effects produced since the last `ready()`. An empty `Ready` is false.

    The driver must execute them in this order:

    1. Send `early_messages`, which may overlap with step 2. It contains the leader's appends
       (dissertation, section 10.2.1), heartbeats and lease messages, whose term is already durable.
    2. Persist `hard_state` and `entries` in one atomic batch. The entries replace any existing ones
       from `entries[0].index` onward. Then install `snapshot`, in separate steps that tolerate a
       crash at any point (`Replica._install_snapshot`).
    3. Send `messages` once step 2 and the saves of all earlier `Ready` values are durable. Votes
       and acknowledgments must never be forgotten after they are sent. Messages that depend
       only on the term wait only for the hard state (`TERM_ONLY` in `raft/host/replica.py`).
    4. Apply `committed` in order, each entry exactly once. It contains only entries that are also
       durable on *this* replica.
    5. Serve each of `reads` once the applied index reaches its read index.
    """

    early_messages: tuple[EarlyMessage, ...] = ()
    hard_state: HardState | None = None  # None if unchanged
    snapshot: SnapshotMeta | None = None  # the staged snapshot to install; the log restarts there
    entries: tuple[Entry, ...] = ()
    messages: tuple[AnyMessage, ...] = ()
    committed: tuple[Entry, ...] = ()
    reads: tuple[ReadState, ...] = ()
    send_snapshot: tuple[ReplicaId, ...] = ()  # followers whose next entries are compacted

    def __bool__(self) -> bool:
        return any(self)  # a non-empty tuple would always be true

    @property
    def must_save(self) -> bool:
        return bool(self.hard_state is not None or self.entries or self.snapshot is not None)


EMPTY_READY: Final = Ready()
"""The `Ready` returned when there is nothing to do. Drivers can test for it by identity."""
