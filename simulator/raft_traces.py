"""Formats each effect of the Raft core as one line of text, for traces of runs and of tests.

    sync  1: term=1 vote=1 entries=[1/1]
    send  1->2 AppendEntries term=1 prev=0/0 entries=[1/1] commit=0
    role  1: leader term=1

Lines show indexes and terms, never a command's data. The format is meant for people.
`tests/raft/test_traces.py` compares it with golden files, but nothing parses it.
"""

from collections.abc import Iterator, Sequence
from typing import Final, assert_never

from raft.core.messages import (
    AnyMessage,
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    LeaseGrant,
    LeaseRelease,
    LeaseRequest,
    ReadReply,
    ReadRequest,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from raft.core.raft import Raft
from raft.core.ready import Ready
from raft.types import NO_REPLICA, Entry, EntryId, Member, Membership, ReplicaId, SnapshotMeta

ENTRIES_SHOWN_MAX: Final = 8


def format_ready(replica: ReplicaId, ready: Ready) -> Iterator[str]:
    """Yield one line per effect of `ready`, in execution order."""
    for early in ready.early_messages:
        yield format_send(early)
    if ready.must_save:
        yield f"sync  {replica}: {_format_save(ready)}"
    for message in ready.messages:
        yield format_send(message)
    if ready.committed:
        yield f"apply {replica}: {format_entries(ready.committed)}"
    for read in ready.reads:
        outcome = f"index={read.index}" if read.index else "refused"
        yield f"read  {replica}: {format_context(read.context)} {outcome}"
    for follower in ready.send_snapshot:
        yield f"snap  {replica}->{follower}"


def format_role(core: Raft) -> str:
    """Format the replica's role, term and leader."""
    leader = "" if core.leader in (NO_REPLICA, core.id) else f" leader={core.leader}"
    return f"role  {core.id}: {core.role.value} term={core.term}{leader}"


def format_send(message: AnyMessage) -> str:
    """Format a message with its source and target."""
    return f"send  {message.source}->{message.target} {format_message(message)}"


def format_message(message: AnyMessage) -> str:
    """Format a message without its source and target."""
    match message:
        case RequestVote(_, _, term, last, pre, transfer):
            kind = "RequestPreVote" if pre else "RequestVote"
            return f"{kind} term={term} last={format_id(last)}" + (" transfer" if transfer else "")
        case VoteReply(_, _, term, granted, pre):
            kind = "PreVoteReply" if pre else "VoteReply"
            return f"{kind} term={term} {'granted' if granted else 'refused'}"
        case AppendEntries(_, _, term, prev, entries, commit):
            shown, after = format_entries(entries), format_id(prev)
            return f"AppendEntries term={term} prev={after} entries={shown} commit={commit}"
        case AppendReply(_, _, term, match_, rejected, hint):
            if rejected:
                return f"AppendReply term={term} rejected={rejected} hint={format_id(hint)}"
            return f"AppendReply term={term} match={match_}"
        case Heartbeat(_, _, term, commit, token, urgent, read_context, at):
            answer = f" told={format_context(read_context)} at={at}" if read_context else ""
            beat = f"Heartbeat term={term} commit={commit} token={token}"
            return beat + (" asks" if urgent else "") + answer
        case HeartbeatReply(_, _, term, token, last, was_urgent, piggybacked):
            read = f" question={format_context(piggybacked)}" if piggybacked else ""
            beat = f"HeartbeatReply term={term} token={token} last={last}"
            return beat + (" asked" if was_urgent else "") + read
        case InstallSnapshot(_, _, term, snapshot):
            return f"InstallSnapshot term={term} {format_snapshot(snapshot)}"
        case TimeoutNow(_, _, term):
            return f"TimeoutNow term={term}"
        case LeaseRequest() | LeaseGrant() | LeaseRelease():
            return f"{type(message).__name__} term={message.term} stamp={message.stamp}"
        case ReadRequest(_, _, term, context):
            return f"ReadRequest term={term} {format_context(context)}"
        case ReadReply(_, _, term, context, index):
            return f"ReadReply term={term} {format_context(context)} index={index}"
        case _:
            assert_never(message)


def format_id(entry: EntryId) -> str:
    """Format an entry ID as `index/term`."""
    return f"{entry.index}/{entry.term}"


def format_entries(entries: Sequence[Entry]) -> str:
    """Format entries as `[1/1 2/1]`. A long list shows only its first, last and length."""
    if len(entries) > ENTRIES_SHOWN_MAX:
        return f"[{format_id(entries[0].id)} .. {format_id(entries[-1].id)} ({len(entries)})]"
    return f"[{' '.join(format_id(entry.id) for entry in entries)}]"


def format_snapshot(snapshot: SnapshotMeta) -> str:
    """Format a snapshot's last entry and membership."""
    return f"last={format_id(snapshot.last)} {format_membership(snapshot.membership)}"


def format_membership(membership: Membership) -> str:
    """Format a membership as `voters=(1 2 3)`, followed by any learners and pending changes."""
    parts = [f"voters={_format_ids(membership.voters)}"]
    if membership.outgoing:
        parts.append(f"outgoing={_format_ids(membership.outgoing)}")
    if membership.learners:
        parts.append(f"learners={_format_ids(membership.learners)}")
    if membership.promote:
        parts.append(f"promote=({' '.join(map(str, membership.promote))})")
    if membership.leaving:
        parts.append(f"leaving=({' '.join(map(str, membership.leaving))})")
    return " ".join(parts)


def format_context(context: bytes) -> str:
    """Format a read context in hexadecimal."""
    return f"context={context.hex()}"


def _format_ids(members: Sequence[Member]) -> str:
    return f"({' '.join(str(member.id) for member in members)})"


def _format_save(ready: Ready) -> str:
    parts = []
    if ready.hard_state is not None:
        parts.append(f"term={ready.hard_state.term} vote={ready.hard_state.vote}")
    if ready.snapshot is not None:
        parts.append(f"snapshot {format_snapshot(ready.snapshot)}")
    if ready.entries:
        parts.append(f"entries={format_entries(ready.entries)}")
    return " ".join(parts)
