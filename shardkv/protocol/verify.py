"""Messages of the `verify.*` RPCs, which check that the replicas of a group are consistent.

- `BeginDigest` -> `BeginDigestReply`. The replica waits for a marker entry in its group's log. When
  it applies the marker, it takes a snapshot of its state and hashes it incrementally.
- `AppendMarker` -> `MarkerPosition`. The group's leader appends a marker to the log.
- `ProgressQuery` -> `VerifyProgress`. The replica reports its progress.
- `DiscardReplica` -> `ReplicaDiscarded`. The replica has diverged from the others, so it stops and
  is removed.

A node that predates these RPCs rejects them with `UNIMPLEMENTED`. It applies a marker like any
other entry, because the marker is empty.
"""

from typing import Final, NamedTuple

BEGIN: Final = "verify.begin"
MARK: Final = "verify.mark"
PROGRESS: Final = "verify.ask"
CONDEMN: Final = "verify.condemn"
METHODS: Final = (BEGIN, MARK, PROGRESS, CONDEMN)

WAITING: Final = "waiting"
READING: Final = "reading"
DONE: Final = "done"


class BeginDigest(NamedTuple):
    """Request to hash this replica's state as of the next marker."""

    gid: int
    uuid: bytes
    shards: tuple[int, ...]  # the shards to hash; empty for all
    bytes_per_second: int  # the read rate limit


class BeginDigestReply(NamedTuple):
    """Reply that the replica is waiting for a marker."""

    ticket: int
    replica: int


class AppendMarker(NamedTuple):
    """Request to the leader to append a marker to the group's log."""

    gid: int
    uuid: bytes


class MarkerPosition(NamedTuple):
    """The marker's position in the log, provided that the entry commits."""

    index: int  # type: ignore[assignment]
    term: int


class ProgressQuery(NamedTuple):
    """Request for the progress of a verification."""

    ticket: int


class ShardDigest(NamedTuple):
    """The digest of the replica's data in one shard (`statemachine/digests.py`)."""

    shard: int
    digest: bytes


class DamagedIndex(NamedTuple):
    """An index whose rows on this replica do not match its records (`index_audit.py`)."""

    prefix: bytes
    fields: tuple[str, ...]
    is_unique: int  # 1 if it is unique
    shards: tuple[int, ...]


class VerifyProgress(NamedTuple):
    """The progress of a verification. The digests cover all shards only in state `DONE`."""

    state: str
    index: int  # type: ignore[assignment]  # index of the marker; 0 before it is applied
    term: int
    bytes_read: int
    digests: tuple[ShardDigest, ...]
    damaged_indexes: tuple[DamagedIndex, ...] = ()


class DiscardReplica(NamedTuple):
    """Request to stop a replica whose digest of a shard differs from the others' at one index.

    The node deletes the replica's data once the group continues without it, so that a new replica
    can be created.
    """

    ticket: int
    shard: int
    digest: bytes  # the digest on most replicas; b"" if they have no data for the shard
    others: tuple[str, ...]  # the nodes that agree
    addresses: tuple[str, ...]  # the client address of each of those nodes


class ReplicaDiscarded(NamedTuple):
    """Reply that the replica has stopped."""
