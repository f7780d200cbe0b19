"""The bodies of the `verify.*` calls, by which the replicas of a group are compared.

- `Begin` -> `Begun`. The replica waits for a mark in its group's log. As it applies that, it holds
  its state, and hashes it in slices.
- `Mark` -> `Marked`, for the group's leader: put a mark into the log.
- `Ask` -> `VerifyProgress`. How far that is.
- `Condemn` -> `Condemned`. The replica's state is not that of the others: it stops, and goes.

A node that was started before there were these calls refuses them as `UNIMPLEMENTED`, and applies a
mark like any entry, for there is nothing in it.
"""

from typing import Final, NamedTuple

BEGIN: Final = "verify.begin"
MARK: Final = "verify.mark"
ASK: Final = "verify.ask"
CONDEMN: Final = "verify.condemn"
METHODS: Final = (BEGIN, MARK, ASK, CONDEMN)

WAITING: Final = "waiting"
READING: Final = "reading"
DONE: Final = "done"


class Begin(NamedTuple):
    """Hold this replica's state as the next mark leaves it, and hash it."""

    gid: int
    uuid: bytes
    shards: tuple[int, ...]  # only these; none: all
    bytes_per_second: int  # how fast to read at most


class Begun(NamedTuple):
    """The replica waits for a mark."""

    ticket: int
    replica: int


class Mark(NamedTuple):
    """For the leader: put a mark into the group's log."""

    gid: int
    uuid: bytes


class Marked(NamedTuple):
    """Where the mark stands, if the entry is committed."""

    index: int  # type: ignore[assignment]
    term: int


class Ask(NamedTuple):
    """How far is it?"""

    ticket: int


class ShardDigest(NamedTuple):
    """What the replica holds of one shard (`verify/digests.py`)."""

    shard: int
    digest: bytes


class VerifyProgress(NamedTuple):
    """How far it is. Only `DONE` says something of all shards."""

    state: str
    index: int  # type: ignore[assignment]  # of the mark that the state was held at; 0: none yet
    term: int
    bytes_read: int
    digests: tuple[ShardDigest, ...]


class Condemn(NamedTuple):
    """Stop, and delete the replica's data once the others go on without it, so that a new one can
    be made: of this shard they have another digest at the same index."""

    ticket: int
    shard: int
    digest: bytes  # what most replicas have; b"": they have nothing of it
    others: tuple[str, ...]  # the nodes that agree
    places: tuple[str, ...]  # where each of them takes clients' calls


class Condemned(NamedTuple):
    """The replica has stopped."""
