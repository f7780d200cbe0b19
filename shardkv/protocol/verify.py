"""Messages of the `verify.*` RPCs, which check that the replicas of a group are consistent.

- `DigestQuery` -> `VerifyProgress`. The replica waits for a marker entry in its group's log. When
  it applies the marker, it takes a snapshot of its state and hashes it incrementally. The caller
  repeats the request with the reply's ticket until the digests are complete.
- `AppendMarker` -> `MarkerPosition`. The group's leader appends a marker to the log.
- `DiscardReplica` -> `Empty`. The replica has diverged from the others, so it stops and is removed.
"""

from typing import Final, NamedTuple

DIGEST: Final = "verify.digest"
MARK: Final = "verify.mark"
CONDEMN: Final = "verify.condemn"

WAITING: Final = "waiting"
READING: Final = "reading"
DONE: Final = "done"


class DigestQuery(NamedTuple):
    """Request for the digests of this replica's state as of the next marker."""

    gid: int
    uuid: bytes
    shards: tuple[int, ...]  # the shards to hash; empty for all
    bytes_per_second: int  # the read rate limit
    ticket: int = 0  # from the previous reply, or 0 to begin


class AppendMarker(NamedTuple):
    """Request to the leader to append a marker to the group's log."""

    gid: int
    uuid: bytes


class MarkerPosition(NamedTuple):
    """The marker's position in the log, provided that the entry commits."""

    index: int  # type: ignore[assignment]
    term: int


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
    folded: tuple[str, ...] = ()  # the fields that ignore case


class VerifyProgress(NamedTuple):
    """The progress of a verification. The digests cover all shards only in state `DONE`."""

    state: str
    index: int  # type: ignore[assignment]  # index of the marker; 0 before it is applied
    term: int
    bytes_read: int
    digests: tuple[ShardDigest, ...]
    damaged_indexes: tuple[DamagedIndex, ...] = ()
    ticket: int = 0
    has_damaged_directory: int = 0  # 1 if the key directory was wrong, and is being rebuilt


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
