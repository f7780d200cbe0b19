"""The bodies of the `backup.*` calls, by which a backup reads the state of replicas.

- `PauseTransactions` -> `LeaderState`. The leader of a group begins no transaction over several
  groups for a while, and says how it stands.
- `OpenSnapshot` -> `SnapshotOpened`. The node holds the replica's state as it is at that moment,
  for a while. The answer gives the number of a stream that reads it.
- `NextChunk` -> the bytes of a chunk, the same as a follower gets (`raft/disk/state_snapshots.py`).
- `CloseSnapshot` -> `SnapshotClosed`. The node lets the state go.
- `Nothing` -> `NodeSettings`. The node's settings that a restore carries over. Since 0.4.0.

All of them may be repeated: the store is not changed.
"""

from typing import Final, NamedTuple

STILL: Final = "backup.still"
OPEN: Final = "backup.open"
NEXT: Final = "backup.next"
CLOSE: Final = "backup.close"
SETTINGS: Final = "backup.settings"

CHUNK_BYTES_MAX: Final = 128 * 1024
"""The size of the rows in a chunk, which has at least one row. While a node reads a chunk, its
clients wait for a millisecond or so."""


class PauseTransactions(NamedTuple):
    """Begin no transaction over several groups for so long; 0: go on."""

    gid: int
    ms: int


class PendingParticipant(NamedTuple):
    """A part of a transaction that is not finished yet."""

    shard: int
    home: int  # the shard that decides, or has decided


class LeaderState(NamedTuple):
    """How the group's leader stands, behind a read barrier.

    If it says the same twice, without a part that waits and without a shard on its way, the group
    had no part of any transaction in between.
    """

    level: int  # below 3 there are no transactions over several groups
    term: int
    number: int  # the configuration that the group has applied
    unsettled: int  # how many shards are on their way to it, or away
    parts_made: int
    waiting: tuple[PendingParticipant, ...]


class OpenSnapshot(NamedTuple):
    """Hold the state of this node's replica of a group, after everything acknowledged so far."""

    gid: int
    uuid: bytes  # the group's; b"": whichever group has this gid here (used for the controller)


class MigratingShard(NamedTuple):
    """A shard that is on its way to a group, or away from it."""

    shard: int
    phase: str
    other: int  # the group it comes from or goes to


class SnapshotOpened(NamedTuple):
    """The node holds a state; this says which one."""

    stream: int
    node: str
    uuid: bytes
    index: int  # type: ignore[assignment]  # the last entry whose effects it holds
    term: int  # that entry's term
    newest_term: int  # the highest term that the replica has seen
    number: int  # the configuration that the group has applied; for the controller, its newest
    unsettled: tuple[MigratingShard, ...]


class NextChunk(NamedTuple):
    """Ask for a chunk by its number, from 0. It must be the one given last, or the next one."""

    stream: int
    number: int


class CloseSnapshot(NamedTuple):
    """The state is no longer needed."""

    stream: int


class SnapshotClosed(NamedTuple):
    """The state is no longer held."""


class NodeSettings(NamedTuple):
    """The items of a node's `shardkv.settings.backup_settings.Carried`."""

    items: tuple[tuple[str, tuple[str, ...]], ...]
