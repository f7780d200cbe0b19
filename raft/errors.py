"""The exceptions of the `raft` package.

RaftError
├── NotLeader           retry at the leader named in the error; nothing was proposed
├── Unavailable         no leader could be confirmed in time; nothing was proposed
├── OutcomeUnknown      proposed, but this replica cannot tell whether it will be applied
├── Overloaded          too much is uncommitted, or for too long; nothing was proposed
├── MembershipRefused   the membership change is unsafe or invalid
│   └── MembershipBusy  another change must finish first
├── TransferRefused     leadership cannot be transferred to that replica
├── ReplicaStopped      the replica violated an invariant or was closed
├── Compacted           the entry is covered by a snapshot and no longer in the log
├── BadMessage          a peer sent an invalid message
├── BadChunk            a snapshot chunk is invalid
├── SnapshotRevoked     the disk has taken back a point-in-time view; take a new one
│   └── SnapshotDamaged one of its files is lost or corrupt
├── UnreadableValue     one value is damaged; its replica stops, and the database stays usable
├── StopReplica         the state machine found data that it cannot safely interpret
├── DataUnusable        the data is corrupt, truncated, too new or another node's; do not start
├── DataInUse           another process, or another handle in this one, has the directory open
└── StorageFailed       a write, fsync or read failed; the handle is unusable and the process exits
"""

from typing import ClassVar, Final

from raft.types import Index, Member

REJOIN_ADVICE: Final = (
    "This node can no longer vote safely. Move its whole directory aside and add it again under "
    "the same name: restart `shardkv auto` or `shardkv up`, or run `shardkv init --data DIR --node "
    "NAME --join ADDRESS` before `shardkv node`. The other nodes re-create each replica under a "
    "new ID; `shardkv status` says if they cannot. If there is no other node, restore a backup."
)

# These two reasons are also codes: nodes send them as they are, and compare them as a whole.
LOST_DATA: Final = "it lost acknowledged log entries, as when an old copy of its disk is restored"
"""The stop reason of a fenced replica (rule 5 in `raft/host/replica.py`)."""
UNREADABLE_DATA: Final = "a value in its data is unreadable; the node's log names the file"
"""The stop reason of a replica that has met an `UnreadableValue` (rule 6 in the same file)."""
NEEDS_REPLACEMENT: Final = (LOST_DATA, UNREADABLE_DATA)
"""The stop reasons of replicas that are deleted and re-created from the others."""


class RaftError(Exception):
    """The base class of all errors that `raft` raises deliberately."""


class NotLeader(RaftError):
    """The operation requires the leader. `leader` is the probable leader, or None if unknown."""

    def __init__(self, leader: Member | None = None) -> None:
        super().__init__(f"not the leader; try {leader.node}" if leader else "not the leader")
        self.leader = leader


class Unavailable(RaftError):
    """No leader could be confirmed. The request had no effect."""


class OutcomeUnknown(RaftError):
    """The command was proposed and may still be applied. Retry it only within a session."""


class Overloaded(RaftError):
    """Too much data is pending, or a command has waited too long. Retry later."""


class MembershipRefused(RaftError):
    """The membership change was rejected. The message gives the reason."""


class MembershipBusy(MembershipRefused):
    """Another change, or a new leader's first entry, must commit first. Recheck and retry."""


class TransferRefused(RaftError):
    """The leadership transfer was rejected. The message gives the reason."""


class ReplicaStopped(RaftError):
    """The replica has stopped. The message gives the reason."""


class Compacted(RaftError):
    """The index is covered by a snapshot and is no longer in the log.

    This is an error because returning term 0 could match another 0 (etcd-io/raft 76f1249).
    """

    def __init__(self, index: Index, first: Index) -> None:
        super().__init__(f"index {index} is compacted; the log starts at {first}")
        self.index = index
        self.first = first


class BadMessage(RaftError):
    """Data from a peer is not a valid message. The receiver counts and drops it."""


class BadChunk(RaftError):
    """A snapshot chunk is corrupt, out of order, or belongs to another snapshot."""


class SnapshotRevoked(RaftError):
    """A point-in-time view cannot be read any further. The message gives the reason."""


class SnapshotDamaged(SnapshotRevoked):
    """The view was revoked because one of its files is lost or corrupt, not to free space."""


class UnreadableValue(RaftError):
    """The file that holds a row's value is missing or corrupt. `key` is the row's stored key."""

    def __init__(self, key: bytes, cause: str) -> None:
        super().__init__(f"a value is unreadable: {cause}")
        self.key = key


class StopReplica(RaftError):
    """This version cannot apply a committed command. Guessing would make the replicas diverge."""


class DataUnusable(RaftError):
    """This node's data or identity cannot be used. The process exits with status 4.

    The message names the file or record, the problem and the remedy.
    """


class DataInUse(RaftError):
    """The directory is already open. The process exits with status 5 and changes nothing."""


class BindingMissing(RaftError):
    """No LevelDB binding can be imported. The installation is at fault, not the data."""


class StorageFailed(RaftError):
    """A write, fsync or verified read failed. No operation on this handle may be retried.

    In production, the process exits with `exit_status` before this is raised. After a failed fsync,
    the page cache may not match the disk (ATC'20). After a failed append, LevelDB continues with a
    hole in its WAL; in a test, 50 of 50 later acknowledged writes were missing after a restart.
    """

    exit_status: ClassVar[int] = 4


class OutOfFiles(StorageFailed):
    """A `StorageFailed` caused by the open-file limit. The disk is fine, so a restart is safe."""

    exit_status: ClassVar[int] = 1
