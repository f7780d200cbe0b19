"""Concise builders for Raft cores in a given state, and for their output.

`log_of("1 1 2")` builds a log of three entries with those terms, and `core(...)` builds a replica.
`effects(core)` acts as a driver whose disk writes complete instantly. Tests compare the full
output.
"""

from collections.abc import Sequence
from random import Random

from raft.core.config import Mode, RaftConfig
from raft.core.log import Log
from raft.core.messages import AnyMessage, AppendReply, HeartbeatReply, VoteReply
from raft.core.raft import Raft
from raft.core.ready import Ready
from raft.host.quiescence import QuiescentRaft
from raft.types import (
    NO_REPLICA,
    ZERO,
    Entry,
    EntryId,
    EntryKind,
    HardState,
    Index,
    Member,
    Membership,
    NodeId,
    ReplicaId,
    Role,
    SnapshotMeta,
    Term,
)

N1, N2, N3, N4, N5 = (ReplicaId(n) for n in range(1, 6))
PRODUCTION = RaftConfig()
LAB = RaftConfig(mode=Mode.LAB)
NOW = 100.0  # no timer is due at this time, unless a test sets one


def member(replica: int) -> Member:
    return Member(ReplicaId(replica), NodeId(f"n{replica}"), f"n{replica}:1")


def members(*replicas: int) -> tuple[Member, ...]:
    return tuple(member(replica) for replica in replicas)


def membership(
    *voters: int,
    outgoing: Sequence[int] = (),
    learners: Sequence[int] = (),
    promote: Sequence[int] = (),
    leaving: Sequence[int] = (),
) -> Membership:
    return Membership(
        voters=members(*voters),
        outgoing=members(*outgoing),
        learners=members(*learners),
        promote=tuple(map(ReplicaId, promote)),
        leaving=tuple(map(ReplicaId, leaving)),
        next_id=ReplicaId(max((*voters, *outgoing, *learners), default=0) + 1),
    )


def id_of(index: int, term: int) -> EntryId:
    return EntryId(Index(index), Term(term))


def entry(index: int, term: int, data: bytes | None = None) -> Entry:
    content = b"%d/%d" % (index, term) if data is None else data
    return Entry(Index(index), Term(term), EntryKind.COMMAND, content)


def empty(index: int, term: int) -> Entry:
    return Entry(Index(index), Term(term), EntryKind.EMPTY, b"")


def entries(terms: str, after: int = 0) -> tuple[Entry, ...]:
    """Build entries with these terms: `entries("1 1 2")` returns entries 1, 2 and 3."""
    return tuple(entry(after + k, int(term)) for k, term in enumerate(terms.split(), 1))


def snapshot(index: int, term: int, at: Membership) -> SnapshotMeta:
    return SnapshotMeta(id_of(index, term), at)


def log_of(
    terms: str,
    start: SnapshotMeta | None = None,
    *,
    at: Membership | None = None,
    cache_bytes_max: int = 1 << 20,
) -> Log:
    """Build a durable log.

    Entries evicted from its cache are read from a list in place of a disk.
    """
    if start is None:
        start = SnapshotMeta(ZERO, at if at is not None else membership(1, 2, 3))
    held = entries(terms, after=start.last.index)

    def read(lo: Index, hi: Index, bytes_max: int) -> tuple[Entry, ...]:
        return tuple(e for e in held if lo <= e.index < hi)

    log = Log(start, read, cache_bytes_max)
    log.restore(held)
    return log


def core(
    replica: int = 1,
    terms: str = "",
    *,
    term: int | None = None,
    vote: int = NO_REPLICA,
    voters: Membership | None = None,
    config: RaftConfig = PRODUCTION,
    log: Log | None = None,
    applied: int = 0,
    seed: int = 0,
) -> QuiescentRaft:
    """Build a newly started replica, which is a follower (Raft (extended), section 5.2)."""
    held = log if log is not None else log_of(terms, at=voters)
    at_term = term if term is not None else held.last.term
    return QuiescentRaft(
        config,
        id=ReplicaId(replica),
        log=held,
        hard_state=HardState(Term(at_term), ReplicaId(vote)),
        applied=Index(max(applied, held.start.last.index)),
        rng=Random(f"{seed}/{replica}"),
        now=NOW,
    )


def effects(replica: Raft, now: float = NOW) -> Ready:
    """Perform all effects with an instant disk and state machine, and return them as one value.

    Messages from the replica to itself are delivered, and omitted from the result.
    """
    early, entries_, messages, committed = [], [], [], []
    reads, send_snapshot = [], []
    hard_state, installed = None, None
    while ready := replica.ready():
        early += ready.early_messages
        hard_state = ready.hard_state or hard_state
        installed = ready.snapshot or installed
        entries_ += ready.entries
        committed += ready.committed
        reads += ready.reads
        send_snapshot += ready.send_snapshot
        if ready.snapshot is not None:
            replica.on_persisted(*ready.snapshot.last)
        if ready.entries:
            replica.on_persisted(*ready.entries[-1].id)
        for message in ready.messages:
            if message.target == replica.id:
                replica.step(message, now)
            else:
                messages.append(message)
        if ready.committed:
            replica.applied_to(ready.committed[-1].index)
    return Ready(
        early_messages=tuple(early),
        hard_state=hard_state,
        snapshot=installed,
        entries=tuple(entries_),
        messages=tuple(messages),
        committed=tuple(committed),
        reads=tuple(reads),
        send_snapshot=tuple(send_snapshot),
    )


def sent_messages(replica: Raft, now: float = NOW) -> list[AnyMessage]:
    """Return the messages that a replica sends once its disk writes have completed."""
    done = effects(replica, now)
    return [*done.early_messages, *done.messages]


def campaign(replica: Raft, now: float = NOW + 10) -> None:
    """Make a replica win the pre-vote, vote for itself and send its vote requests."""
    replica.tick(max(now, replica.deadline))
    effects(replica, now)
    if replica.role is Role.PRE_CANDIDATE:
        for voter in _others(replica):
            grant = VoteReply(voter, replica.id, Term(replica.term + 1), True, pre=True)
            if replica.role is Role.PRE_CANDIDATE:
                replica.step(grant, now)
        effects(replica, now)


def elect(replica: Raft, now: float = NOW + 10) -> Ready:
    """Elect a replica unanimously in the next term, and return its effects on winning."""
    campaign(replica, now)
    for voter in _others(replica):
        if replica.role is Role.CANDIDATE:
            replica.step(VoteReply(voter, replica.id, replica.term, True), now)
    assert replica.role is Role.LEADER
    return effects(replica, now)


def settle(replica: Raft, now: float = NOW + 10) -> Ready:
    """Make every follower acknowledge the leader's whole log, and return the leader's effects."""
    for follower in list(replica.progress):
        replica.step(AppendReply(follower, replica.id, replica.term, replica.log.last.index), now)
    return effects(replica, now)


def leader(
    replica: int = 1,
    terms: str = "",
    *,
    voters: Membership | None = None,
    config: RaftConfig = PRODUCTION,
    settled: bool = True,
    now: float = NOW + 10,
) -> QuiescentRaft:
    """Build a leader of the term after its log's last.

    With `settled`, all followers have its log.
    """
    made = core(replica, terms, voters=voters, config=config)
    elect(made, now)
    if settled:
        settle(made, now)
    return made


def ack(source: int, to: Raft, match: int) -> AppendReply:
    return AppendReply(ReplicaId(source), to.id, to.term, Index(match))


def beat_reply(source: int, to: Raft, token: int, last: int) -> HeartbeatReply:
    return HeartbeatReply(ReplicaId(source), to.id, to.term, token, Index(last))


def _others(replica: Raft) -> list[ReplicaId]:
    at = replica.membership
    everyone = sorted({m.id for m in (*at.voters, *at.outgoing)})
    return [voter for voter in everyone if voter != replica.id]
