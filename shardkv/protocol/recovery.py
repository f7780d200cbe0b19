"""Messages for recovery from quorum loss, and what the surviving replicas can guarantee.

Raft acknowledges a write once a majority has stored it. After a majority is lost, only the
following is certain:

- Every entry that a survivor knows to be committed was committed, and is in the most up-to-date
  surviving log.
- If every possible majority includes a survivor, every acknowledged write is in the most up-to-date
  surviving log. Logs are compared by (term, index), as in a leader election (Raft, section 5.4.1).
- Otherwise the lost replicas may have formed a majority on their own, and may have committed
  entries beyond the last surviving one. The number of such entries cannot be determined without
  their disks.
- These guarantees apply to one incarnation of a group. If the group has been recovered since, its
  old majorities say nothing about writes to the new group. Recovering from a replica of the old
  group loses those writes.

The new group keeps the survivor's whole log and commits it. Entries beyond the highest known commit
index may never have been acknowledged. Keeping them is required for those that were, and for the
others it is one of the results that an unknown outcome allows. There is one exception: a write may
have been reported as rejected because another leader replaced its entry. If that leader and its
entry are lost, the rejected write is applied after all.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from raft.core.membership import IDS_SKIPPED
from raft.errors import LOST_DATA
from raft.types import Member
from shardkv.protocol.admin import SUPERSEDED

SURVIVOR: Final = "recover.left"
SHARD_STATES: Final = "recover.stands"
RECREATE_GROUP: Final = "recover.rebirth"
RETIRE: Final = "recover.retire"


class SurvivorQuery(NamedTuple):
    """Request for the state of this node's replica of a group."""

    gid: int


class Voter(NamedTuple):
    """A voting member of the group.

    Its node may now hold a different replica, created after the voter was lost. That replica has
    made none of the voter's promises.
    """

    replica: int
    node: str


class SurvivingReplica(NamedTuple):
    """The state of a surviving replica.

    If it was read from a data directory, `boot` and `applied` are 0, and `commit` is the start of
    its log, because nothing later is known to be committed.
    """

    node: str
    boot: int  # identifies the process that runs it
    gid: int
    uuid: bytes
    replica: int
    term: int  # the highest term that it has seen
    last_index: int
    last_term: int
    commit: int  # the highest commit index that it knows
    applied: int
    leads: int  # 1 if it believes that it is the leader
    leader: str  # the leader that it is in contact with; "" if none
    stopped: str
    voters: tuple[Voter, ...]
    outgoing: tuple[Voter, ...]  # not empty if the group was in joint consensus

    @property
    def log_position(self) -> tuple[int, int]:
        """The (term, index) of its last entry, by which Raft compares logs."""
        return self.last_term, self.last_index

    @property
    def is_running(self) -> bool:
        """Whether a process has loaded the replica and can re-create the group from it."""
        return self.boot > 0 and self.stopped in ("", SUPERSEDED, LOST_DATA)

    def descends_from(self, uuid: bytes, replica: int) -> bool:
        """Return whether this replica's group descends from group `uuid` by one or more recoveries.

        `replica` is the ID of a replica of that group. The replica IDs alone determine the result,
        so this works even if the controller is unavailable.

        A recovery skips `IDS_SKIPPED` IDs, of which the old group has assigned few, if any. Every
        ID in the new group therefore exceeds every ID in the old group by more than half of the
        skip. Two groups recovered from the same one start from about the same ID. Neither succeeds
        the other, and an operator must choose between them.
        """
        return self.uuid != uuid and self.replica - replica > IDS_SKIPPED // 2


class ShardStatesQuery(NamedTuple):
    """Request for the state of a group's shards, according to this node's replica."""

    gid: int
    whole: int  # 1 to treat the whole log as committed, as a recovery would


class ShardState(NamedTuple):
    """The externally relevant fields of a `statemachine.rows.ShardRecord`."""

    shard: int
    phase: int
    number: int
    taken_in: int
    peer: int


class ShardStates(NamedTuple):
    """The state of a replica's shards. A shard that is not listed has never been in the group."""

    node: str
    gid: int
    uuid: bytes
    config_number: int  # for the controller's group, the newest configuration in its state
    shards: tuple[ShardState, ...]


class RecreateGroup(NamedTuple):
    """Request to re-create a group from this replica's data, with it as the first member."""

    gid: int
    boot: int
    uuid: bytes  # the replica's current group
    replica: int
    last_index: int  # as seen by the recovery plan; the request is rejected if the log has changed
    last_term: int
    new_uuid: bytes


class GroupRecreated(NamedTuple):
    """Reply that the new group was created durably, with the replica ID of its first member."""

    replica: int


class RetireReplica(NamedTuple):
    """Request to delete a replica of a former group, whose gid now refers to another UUID."""

    gid: int
    boot: int
    uuid: bytes
    replica: int


def voters_of(members: Iterable[Member]) -> tuple[Voter, ...]:
    """Convert Raft members to the form used in `SurvivingReplica`."""
    return tuple(Voter(member.id, member.node) for member in members)
