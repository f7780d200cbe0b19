"""Messages of the `backup.*` RPCs, through which a backup reads the state of replicas.

- `MakePoint` -> `PointMade`. A node makes a point, using the next three RPCs.
- `HoldGroups` -> `Positions`. A node briefly stops proposing in groups that it leads, and reports
  what they have applied.
- `ReleaseGroups` -> `Commits`. It resumes, and confirms what they had committed.
- `NamedGroup` -> `SnapshotOpened`. For a limited time, the node holds a snapshot of the replica
  that includes every acknowledged write. The reply contains the ID of a stream that reads it.
- `NextChunk` -> the bytes of a chunk, in the format that a follower receives
  (`raft/disk/state_snapshots.py`).
- `CloseSnapshot` -> `Empty`. The node releases the snapshot.
- `Empty` -> `NodeLoad`. The node reports whether it has clients, which a backup must spare.
- `ReadLog` -> a msgpack array of the replica's applied index and a *page*, which is an encoded
  array of `[index, term, kind, data]`. `OUT_OF_RANGE` means that the entries are gone.
- `RetainLogs` -> `Empty`. The node delays compaction, within its own limits.
- `Empty` -> `NodeSettings`. The node's settings that a restore carries over.
- `BackupDone` -> `Empty`. The node records the time of a successful backup or point.

All of these RPCs are safe to retry, because none of them modifies any key.
"""

from typing import Final, NamedTuple

from shardkv.protocol.recovery import ShardState

POINT: Final = "backup.point"
HOLD: Final = "backup.hold"
RELEASE: Final = "backup.release"
OPEN: Final = "backup.open"
NEXT: Final = "backup.next"
CLOSE: Final = "backup.close"
LOAD: Final = "backup.load"
SETTINGS: Final = "backup.settings"
DONE: Final = "backup.done"
LOG: Final = "backup.log"
RETAIN: Final = "backup.retain"

REVOKED: Final = "ABORTED"
"""The code with which `NEXT` reports that the node has revoked the snapshot to free space."""
MISSED: Final = "ABORTED"
"""The code with which `POINT` reports a hold that ended too early, or a failed pin."""
CHUNK_BYTES_MAX: Final = 128 * 1024
"""Maximum total size of the rows in a chunk, although a chunk always has at least one row.

Reading a chunk blocks the node's clients for about 1 ms.
"""
HOLD_MS_MAX: Final = 400
"""The longest hold that is not stretched (`cluster/backup/holds.py`)."""
POINT_SECONDS: Final = 15.0
"""The time limit of `POINT`."""


class NamedGroup(NamedTuple):
    gid: int
    uuid: bytes  # the group's UUID, or b"" for any group with this gid


class HoldGroups(NamedTuple):
    """Request to hold proposals for at most `ms` ms or, if that is 0, to pass a read barrier."""

    groups: tuple[NamedGroup, ...]
    ms: int


class Position(NamedTuple):
    """A group's applied state."""

    index: int  # type: ignore[assignment]
    term: int  # the term of that entry
    number: int  # the configuration that the group has applied; for the controller, its newest
    shards: tuple[ShardState, ...]


class Positions(NamedTuple):
    groups: tuple[Position, ...]  # in the order of the request
    budget_ms: int  # the time for which the node would still hold writes


class ReleaseGroups(NamedTuple):
    """Request to end the node's hold, and to confirm these groups' commit indexes."""

    groups: tuple[NamedGroup, ...]


class Commits(NamedTuple):
    indexes: tuple[int, ...]  # in the order of the request


class SnapshotOpened(NamedTuple):
    """Reply that identifies the snapshot that the node now holds."""

    stream: int
    node: str
    uuid: bytes
    index: int  # type: ignore[assignment]  # the last entry included in the snapshot
    term: int  # that entry's term
    newest_term: int  # the highest term that the replica has seen
    number: int  # the configuration that the group has applied; for the controller, its newest
    unused: tuple[tuple[int, str, int], ...] = ()  # 0.9.0 requires this field


class PointGroup(NamedTuple):
    gid: int
    uuid: bytes
    leader: str  # the name of its leader's node
    source: str  # the name of the node on which to pin its snapshot


class MakePoint(NamedTuple):
    """Request for positions of these groups that were all current at one instant."""

    groups: tuple[PointGroup, ...]
    misses: int  # how many attempts have ended with `MISSED` since the last point
    pins: int  # 1 to also pin a snapshot of each group


class PointMade(NamedTuple):
    positions: tuple[Position, ...]  # in the order of the request
    snapshots: tuple[SnapshotOpened, ...]  # likewise, or empty if none were pinned


class NextChunk(NamedTuple):
    """Request for a chunk by its zero-based number, which must be the last one sent or the next."""

    stream: int
    number: int


class CloseSnapshot(NamedTuple):
    """Request to release a snapshot."""

    stream: int


class NodeLoad(NamedTuple):
    is_busy: int  # 1 if the node has recently served or replicated client operations


class ReadLog(NamedTuple):
    """Request for the applied entries after the one with this index and term."""

    gid: int
    uuid: bytes
    index: int  # type: ignore[assignment]
    term: int
    until: int  # the last index to return, or 0 for no limit


class RetainedLog(NamedTuple):
    gid: int
    uuid: bytes
    index: int  # type: ignore[assignment]  # the entries after this one are needed


class RetainLogs(NamedTuple):
    """Request to keep these logs for a reader, instead of those that it asked for before."""

    reader: str
    logs: tuple[RetainedLog, ...]


class BackupDone(NamedTuple):
    is_point: int = 0  # 1 for a point of a continuous backup


class NodeSettings(NamedTuple):
    """The items of a node's `shardkv.settings.backup_settings.BackupSettings`."""

    items: tuple[tuple[str, tuple[str, ...]], ...]
