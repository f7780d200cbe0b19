"""What is left of a group whose majority is lost, and what may be gone with the rest (pure).

Raft answers a client once a majority holds the write. So only this is certain from what is left:

- Every entry that a survivor knows to be committed was committed, and is in the log of the longest
  survivor.
- If every majority has a survivor among its members, every acknowledged write is in the log of the
  longest one: longest by (term, index), which is how a leader is chosen (Raft, section 5.4.1).
- Otherwise the lost replicas may have been a majority by themselves, and may have held entries
  behind the last one that is left. How many, nobody can say without seeing their disks.
- All of this is about one group. If it was recovered since, its majorities say nothing about what
  was written to the group after it: to go on from a replica of the former group is to lose that.

The new group keeps the whole log of its survivor and commits it. Entries behind the highest known
commit may never have been acknowledged. Keeping them is right for those that were; for the others
it is one of the outcomes that "unknown" allows. An entry may also have been refused, because
another leader had put its own entry in the place. If that leader and its entry are lost, the
refused write is done after all.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from raft.core.membership import IDS_SKIPPED
from raft.types import Member
from shardkv.protocol.admin import SUPERSEDED

LEFT: Final = "recover.left"
STANDS: Final = "recover.stands"
REBIRTH: Final = "recover.rebirth"
RETIRE: Final = "recover.retire"


class AskLeft(NamedTuple):
    """What does this node hold of a group?"""

    gid: int


class Voter(NamedTuple):
    """A member that is counted. Its node may hold another replica by now, made after the voter's
    own was lost; that one has promised nothing to anybody."""

    replica: int
    node: str


class SurvivingReplica(NamedTuple):
    """A replica that is left. If it was read from a directory, `boot` and `applied` are 0, and
    `commit` is where its log begins, since no more is certain."""

    node: str
    boot: int  # of the process that runs it
    gid: int
    uuid: bytes
    replica: int
    term: int  # the highest that it has seen
    last_index: int
    last_term: int
    commit: int  # as far as it knows
    applied: int
    leads: int  # 1: it leads, or believes so
    leader: str  # the leader that it hears; "" if none
    stopped: str
    voters: tuple[Voter, ...]
    outgoing: tuple[Voter, ...]  # not empty: a change of voters was under way

    @property
    def reach(self) -> tuple[int, int]:
        """How far its log goes, as Raft compares logs."""
        return self.last_term, self.last_index

    @property
    def lives(self) -> bool:
        """Whether a process runs it."""
        return self.boot > 0 and self.stopped in ("", SUPERSEDED)

    def succeeds(self, uuid: bytes, replica: int) -> bool:
        """Whether its group came, by one recovery or several, from the group (`uuid`) of replica
        `replica`. The ids of the replicas tell this, so it is known even if no controller can be
        asked.

        A birth skips `IDS_SKIPPED` ids, of which the old group has given few if any. So every
        replica of the new group has an id above all of the old one's, by more than half of the
        skip. Two groups that were born from the same one count from about the same id: neither
        succeeds the other, and only an operator can say which one is meant.
        """
        return self.uuid != uuid and self.replica - replica > IDS_SKIPPED // 2


class AskStands(NamedTuple):
    """How do a group's shards stand, by this node's replica of it?"""

    gid: int
    whole: int  # 1: as if its whole log were committed, which is what a recovery makes of it


class ShardState(NamedTuple):
    """A shard's record (`statemachine.rows.ShardRecord`), as far as others are concerned."""

    shard: int
    phase: int
    number: int
    taken: int
    peer: int


class ShardStates(NamedTuple):
    """How a replica's shards stand. A shard that is not listed is absent, and was never there."""

    node: str
    gid: int
    uuid: bytes
    config_number: int  # for the controller's group: of the newest one in its state
    shards: tuple[ShardState, ...]


class Rebirth(NamedTuple):
    """Be the first member of a new group, with all that this replica holds."""

    gid: int
    boot: int
    uuid: bytes  # of the group that it is of now
    replica: int
    last_index: int  # as the plan saw it: refused if its log has changed since
    last_term: int
    new_uuid: bytes


class Reborn(NamedTuple):
    """The new group is born, durably; its first member has this replica id."""

    replica: int


class Retire(NamedTuple):
    """Delete a replica of a former group: its gid means another uuid now."""

    gid: int
    boot: int
    uuid: bytes
    replica: int


class Retired(NamedTuple):
    """The replica is deleted, durably."""


def voters_of(members: Iterable[Member]) -> tuple[Voter, ...]:
    """Members as `SurvivingReplica` names them."""
    return tuple(Voter(member.id, member.node) for member in members)
