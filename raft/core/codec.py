"""Serialization of Raft messages, memberships and snapshot metadata as msgpack arrays.

A message is encoded as `(FORMAT, kind, source, target, term, ...)`, followed by the fields of its
kind. Entries are flattened into `term, kind, data` triples, and their indexes are implied by
`prev`. This keeps batches cheap and leaves each entry's `data` untouched.

The decoder checks the type and range of every field. For any input from a peer or a disk, it
returns a valid value or raises `BadMessage`, and it never allocates memory based on an unverified
length. The text of a `BadMessage` becomes a label value of the
`shardkv_raft_messages_dropped_total` metric.
"""

from collections.abc import Callable, Sequence
from itertools import chain, pairwise
from typing import Any, Final

import msgpack

from raft.core.membership import ADDRESS_CHARACTERS_MAX, LEARNERS_MAX, VOTERS_MAX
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
from raft.errors import BadMessage
from raft.types import (
    Entry,
    EntryId,
    EntryKind,
    Index,
    Member,
    Membership,
    NodeId,
    ReplicaId,
    SnapshotMeta,
    Term,
)

FORMAT: Final = 1
NUMBER_MAX: Final = 2**56
"""Exclusive upper limit for terms, indexes, IDs and tokens. It allows 2 million increments per
second for 1,000 years, and sums of such numbers still fit in 64 bits.
"""
CONTEXT_BYTES_MAX: Final = 64
MEMBERS_MAX: Final = VOTERS_MAX + LEARNERS_MAX
HEARTBEAT_BASE_FIELDS: Final = 6
"""Number of fields in a heartbeat or heartbeat reply that carries no piggybacked read."""
HEARTBEAT_WIRE_FIELDS: Final = 2 + HEARTBEAT_BASE_FIELDS
HEARTBEAT, HEARTBEAT_REPLY = 5, 6
LEASE_REQUEST: Final = b"lease request"
LEASE_GRANT: Final = b"lease grant"
LEASE_RELEASE: Final = b"lease release"
"""Kind 10 is a label and a number. With one of these labels, it is a lease message and its stamp.

With any other, it is a `ReadReply`, whose context and index these are. Invariant: a read is never
taken for a lease message, because its context has 16 bytes and these labels are shorter.
"""

_KINDS: Final[dict[int, EntryKind]] = {int(kind): kind for kind in EntryKind}
_Fields = Sequence[Any]


# Memberships and snapshot metadata


def encode_membership(membership: Membership) -> bytes:
    """Return the data of a MEMBERSHIP entry."""
    packed: bytes = msgpack.packb((FORMAT, *_membership_fields(membership)))
    return packed


def decode_membership(data: bytes) -> Membership:
    """Decode the data of a MEMBERSHIP entry, or raise `BadMessage`."""
    try:
        fields = msgpack.unpackb(data, max_array_len=MEMBERS_MAX)
    except (ValueError, msgpack.UnpackException) as error:
        raise BadMessage(f"not a membership: {type(error).__name__}") from error
    _, *rest = _parse_array(fields, 7, "membership")
    if fields[0] != FORMAT:
        raise BadMessage(f"membership of format {fields[0]!r:.20}")
    return _parse_membership(rest)


def encode_snapshot_meta(meta: SnapshotMeta) -> tuple[Any, ...]:
    """Return `meta` as an array that msgpack can serialize."""
    return (FORMAT, meta.last.index, meta.last.term, _membership_fields(meta.membership))


def decode_snapshot_meta(fields: Any) -> SnapshotMeta:
    """Decode snapshot metadata, or raise `BadMessage`."""
    version, index, term, membership = _parse_array(fields, 4, "snapshot meta")
    if version != FORMAT:
        raise BadMessage(f"snapshot meta of format {version!r:.20}")
    last = _parse_entry_id(index, term)
    return SnapshotMeta(last, _parse_membership(_parse_array(membership, 6, "membership")))


def _membership_fields(membership: Membership) -> tuple[Any, ...]:
    return (
        [tuple(member) for member in membership.voters],
        [tuple(member) for member in membership.outgoing],
        [tuple(member) for member in membership.learners],
        list(membership.promote),
        list(membership.leaving),
        membership.next_id,
    )


def _parse_membership(fields: Sequence[Any]) -> Membership:
    voters, outgoing, learners = (_parse_members(field) for field in fields[:3])
    promote, leaving = (_parse_replica_ids(field) for field in fields[3:5])
    next_id = _parse_number(fields[5], "next id")
    if any(member.id >= next_id for member in (*voters, *outgoing, *learners)):
        raise BadMessage("a member's id was never given")
    if any(member in voters or member in outgoing for member in learners):
        raise BadMessage("a learner is a voter too")
    return Membership(voters, outgoing, learners, promote, leaving, ReplicaId(next_id))


def _parse_members(fields: Any) -> tuple[Member, ...]:
    if not isinstance(fields, list | tuple) or len(fields) > MEMBERS_MAX:
        raise BadMessage("malformed members")
    decoded: list[Member] = []
    for field in fields:
        replica, node, address = _parse_array(field, 3, "member")
        if not (isinstance(node, str) and isinstance(address, str)):
            raise BadMessage("malformed member")
        if len(node) > ADDRESS_CHARACTERS_MAX or len(address) > ADDRESS_CHARACTERS_MAX:
            raise BadMessage("a member's node or address is too long")
        decoded.append(Member(_parse_replica_id(replica), NodeId(node), address))
    _check_ascending([member.id for member in decoded])
    return tuple(decoded)


def _parse_replica_ids(fields: Any) -> tuple[ReplicaId, ...]:
    if not isinstance(fields, list | tuple) or len(fields) > MEMBERS_MAX:
        raise BadMessage("malformed replica ids")
    replicas = tuple(_parse_replica_id(field) for field in fields)
    _check_ascending(replicas)
    return replicas


def _check_ascending(replicas: list[ReplicaId] | tuple[ReplicaId, ...]) -> None:
    if any(a >= b for a, b in pairwise(replicas)):
        raise BadMessage("replica ids are not ascending")


# Messages


def encode_message(message: AnyMessage) -> tuple[Any, ...]:
    """Return `message` as an array. The caller packs many such arrays into one frame."""
    match message:
        case AppendEntries(source, target, term, prev, entries, commit):
            flat = list(chain.from_iterable([entry[1:] for entry in entries]))
            return (FORMAT, 3, source, target, term, prev[0], prev[1], commit, flat)
        case AppendReply(source, target, term, match_, rejected, hint):
            return (FORMAT, 4, source, target, term, match_, rejected, hint[0], hint[1])
        case Heartbeat():
            return (
                FORMAT,
                HEARTBEAT,
                *(message if message.read_context else message[:HEARTBEAT_BASE_FIELDS]),
            )
        case HeartbeatReply():
            fields = message if message.read_context else message[:HEARTBEAT_BASE_FIELDS]
            return (FORMAT, HEARTBEAT_REPLY, *fields)
        case RequestVote(source, target, term, last, pre, transfer):
            return (FORMAT, 1, source, target, term, last[0], last[1], pre, transfer)
        case VoteReply():
            return (FORMAT, 2, *message)
        case InstallSnapshot(source, target, term, snapshot):
            return (FORMAT, 7, source, target, term, encode_snapshot_meta(snapshot))
        case TimeoutNow():
            return (FORMAT, 8, *message)
        case ReadRequest():
            return (FORMAT, 9, *message)
        case ReadReply():
            return (FORMAT, 10, *message)
        case LeaseRequest(source, target, term, stamp):
            return (FORMAT, 10, source, target, term, LEASE_REQUEST, stamp)
        case LeaseGrant(source, target, term, stamp):
            return (FORMAT, 10, source, target, term, LEASE_GRANT, stamp)
        case LeaseRelease(source, target, term, stamp):
            return (FORMAT, 10, source, target, term, LEASE_RELEASE, stamp)


def decode_message(fields: Any) -> AnyMessage:
    """Decode and validate a message, or raise `BadMessage`."""
    if not isinstance(fields, (list, tuple)) or len(fields) < 5:
        raise BadMessage("not a message")
    if (
        len(fields) == HEARTBEAT_WIRE_FIELDS
        and (beat := decode_plain_heartbeat(fields)) is not None
    ):
        return beat
    version, kind = fields[0], fields[1]
    if type(version) is not int or version != FORMAT:
        raise BadMessage(f"message of format {version!r:.20}")
    decoder = _DECODERS.get(kind) if type(kind) is int else None
    if decoder is None:
        raise BadMessage(f"message of unknown kind {kind!r:.20}")
    source, target, term = fields[2:5]
    if (
        type(source) is type(target) is type(term) is int
        and 0 < source < NUMBER_MAX
        and 0 < target < NUMBER_MAX
        and 0 <= term < NUMBER_MAX
    ):
        return decoder(fields[2], fields[3], fields[4], fields[5:])
    for number in (source, target, term):  # slow path: report which field is invalid
        if type(number) is not int or not 0 <= number < NUMBER_MAX:
            raise BadMessage(f"replica id or term out of range: {number!r:.20}")
    raise BadMessage("nobody is no replica")


def _decode_request_vote(s: ReplicaId, t: ReplicaId, term: Term, rest: _Fields) -> RequestVote:
    index, last_term, pre, transfer = _parse_array(rest, 4, "vote request")
    last = _parse_entry_id(index, last_term)
    if last.term > term:
        raise BadMessage("a candidate's log is ahead of its term")
    return RequestVote(s, t, term, last, _parse_flag(pre), _parse_flag(transfer))


def _decode_vote_reply(s: ReplicaId, t: ReplicaId, term: Term, rest: _Fields) -> VoteReply:
    granted, pre = _parse_array(rest, 2, "vote reply")
    return VoteReply(s, t, term, _parse_flag(granted), _parse_flag(pre))


def _decode_append_entries(s: ReplicaId, t: ReplicaId, term: Term, rest: _Fields) -> AppendEntries:
    index, prev_term, commit, flat = _parse_array(rest, 4, "append")
    if _are_numbers(index, prev_term, commit) and (index or not prev_term):
        prev = tuple.__new__(EntryId, (index, prev_term))
        commit_index = commit
    else:  # slow path: report which field is invalid
        prev = _parse_entry_id(index, prev_term)
        commit_index = Index(_parse_number(commit, "commit"))
    if not isinstance(flat, (list, tuple)) or len(flat) % 3:
        raise BadMessage("malformed entries")
    entries: list[Entry] = []
    last_index, last_term = prev.index, prev.term
    triples = iter(flat)
    for entry_term, kind, data in zip(triples, triples, triples, strict=True):
        last_index = Index(last_index + 1)
        # Terms never decrease within a log and never exceed the sender's term.
        if type(entry_term) is not int or not 0 < entry_term <= term or entry_term < last_term:
            raise BadMessage(f"entry {last_index} has a term out of order")
        if type(kind) is not int or kind not in _KINDS or type(data) is not bytes:
            raise BadMessage(f"entry {last_index} is malformed")
        last_term = Term(entry_term)
        entry_kind = _KINDS[kind]
        if entry_kind is EntryKind.MEMBERSHIP:
            decode_membership(data)  # validate now, so that no log stores a corrupt membership
        entries.append(tuple.__new__(Entry, (last_index, last_term, entry_kind, data)))
    if last_term > term or last_index >= NUMBER_MAX:
        raise BadMessage("entries reach past their leader")
    return tuple.__new__(AppendEntries, (s, t, term, prev, tuple(entries), commit_index))


def _decode_append_reply(s: ReplicaId, t: ReplicaId, term: Term, rest: _Fields) -> AppendReply:
    match_, rejected, index, hint_term = _parse_array(rest, 4, "append reply")
    if (
        _are_numbers(match_, rejected, hint_term)
        and type(index) is int
        and 0 <= index < NUMBER_MAX
        and (index or not hint_term)
    ):
        hint = tuple.__new__(EntryId, (index, hint_term))
        return tuple.__new__(AppendReply, (s, t, term, match_, rejected, hint))
    return AppendReply(  # slow path: report which field is invalid
        s,
        t,
        term,
        Index(_parse_number(match_, "match")),
        Index(_parse_number(rejected, "rejected")),
        _parse_entry_id(index, hint_term),
    )


def decode_plain_heartbeat(fields: Sequence[Any]) -> Heartbeat | HeartbeatReply | None:
    """Decode a heartbeat or heartbeat reply that has `HEARTBEAT_WIRE_FIELDS` fields.

    This is a fast path with inlined checks, because an idle node receives little else. Return None
    if the fields describe another kind of message or are invalid.
    """
    version, kind, source, target, term, first, second, flag = fields
    if not (
        type(version) is type(kind) is type(source) is type(target) is type(term) is int
        and type(first) is type(second) is int
        and type(flag) is bool
        and version == FORMAT
        and 0 < source < NUMBER_MAX
        and 0 < target < NUMBER_MAX
        and 0 <= term < NUMBER_MAX
        and 0 <= first < NUMBER_MAX
        and 0 <= second < NUMBER_MAX
    ):
        return None
    # `tuple.__new__` is three times as fast as the NamedTuple constructor.
    if kind == HEARTBEAT:
        return tuple.__new__(Heartbeat, (source, target, term, first, second, flag, b"", 0))
    if kind == HEARTBEAT_REPLY:
        return tuple.__new__(HeartbeatReply, (source, target, term, first, second, flag, b""))
    return None


def _decode_heartbeat(s: ReplicaId, t: ReplicaId, term: Term, rest: _Fields) -> Heartbeat:
    """Decode a heartbeat that confirms a piggybacked read (see also `decode_plain_heartbeat`)."""
    commit, token, urgent, context, at = _parse_array(rest, 5, "heartbeat")
    commit_index = Index(_parse_number(commit, "commit"))
    number = _parse_number(token, "token")
    read_index = Index(_parse_number(at, "index"))
    is_urgent, read_context = _parse_flag(urgent), _parse_context(context)
    return Heartbeat(s, t, term, commit_index, number, is_urgent, read_context, read_index)


def _decode_heartbeat_reply(
    s: ReplicaId, t: ReplicaId, term: Term, rest: _Fields
) -> HeartbeatReply:
    """Decode a reply that carries a piggybacked read (see also `decode_plain_heartbeat`)."""
    token, last, urgent, context = _parse_array(rest, 4, "heartbeat reply")
    number = _parse_number(token, "token")
    durable = Index(_parse_number(last, "last"))
    return HeartbeatReply(s, t, term, number, durable, _parse_flag(urgent), _parse_context(context))


def _decode_install_snapshot(
    s: ReplicaId, t: ReplicaId, term: Term, rest: _Fields
) -> InstallSnapshot:
    (meta,) = _parse_array(rest, 1, "snapshot")
    return InstallSnapshot(s, t, term, decode_snapshot_meta(meta))


def _decode_timeout_now(s: ReplicaId, t: ReplicaId, term: Term, rest: _Fields) -> TimeoutNow:
    _parse_array(rest, 0, "hand-over")
    return TimeoutNow(s, t, term)


def _decode_read_request(s: ReplicaId, t: ReplicaId, term: Term, rest: _Fields) -> ReadRequest:
    (context,) = _parse_array(rest, 1, "read request")
    return ReadRequest(s, t, term, _parse_context(context))


def _decode_read_reply(s: ReplicaId, t: ReplicaId, term: Term, rest: _Fields) -> AnyMessage:
    context, index = _parse_array(rest, 2, "read reply")
    read_context = _parse_context(context)
    number = _parse_number(index, "index")
    if read_context == LEASE_REQUEST:
        return LeaseRequest(s, t, term, number)
    if read_context == LEASE_GRANT:
        return LeaseGrant(s, t, term, number)
    if read_context == LEASE_RELEASE:
        return LeaseRelease(s, t, term, number)
    return ReadReply(s, t, term, read_context, Index(number))


_DECODERS: Final[dict[int, Callable[[ReplicaId, ReplicaId, Term, _Fields], AnyMessage]]] = {
    1: _decode_request_vote,
    2: _decode_vote_reply,
    3: _decode_append_entries,
    4: _decode_append_reply,
    HEARTBEAT: _decode_heartbeat,
    HEARTBEAT_REPLY: _decode_heartbeat_reply,
    7: _decode_install_snapshot,
    8: _decode_timeout_now,
    9: _decode_read_request,
    10: _decode_read_reply,
}


# Fields


def _parse_array(fields: Any, size: int, what: str) -> Sequence[Any]:
    if not isinstance(fields, (list, tuple)) or len(fields) != size:
        raise BadMessage(f"malformed {what}")
    return fields


def _parse_number(value: Any, what: str) -> int:
    if type(value) is not int or not 0 <= value < NUMBER_MAX:  # `type` also rejects bool
        raise BadMessage(f"{what} out of range: {value!r:.20}")
    return value


def _are_numbers(one: Any, two: Any, three: Any) -> bool:
    """Return whether `_parse_number` would accept all three values."""
    return (
        type(one) is type(two) is type(three) is int
        and 0 <= one < NUMBER_MAX
        and 0 <= two < NUMBER_MAX
        and 0 <= three < NUMBER_MAX
    )


def _parse_replica_id(value: Any) -> ReplicaId:
    replica = _parse_number(value, "replica id")
    if replica == 0:
        raise BadMessage("nobody is no replica")
    return ReplicaId(replica)


def _parse_entry_id(index: Any, term: Any) -> EntryId:
    valid_index = _parse_number(index, "index")
    valid_term = _parse_number(term, "term")
    if valid_index == 0 and valid_term != 0:
        raise BadMessage("the place before the first entry has term 0")
    return EntryId(Index(valid_index), Term(valid_term))


def _parse_flag(value: Any) -> bool:
    if type(value) is not bool:
        raise BadMessage("malformed flag")
    return value


def _parse_context(value: Any) -> bytes:
    if type(value) is not bytes or len(value) > CONTEXT_BYTES_MAX:
        raise BadMessage("malformed read context")
    return value
