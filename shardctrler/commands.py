"""The commands in the controller's log, its answers to them, and how both are encoded.

A command is a msgpack array `[format, kind, [field, ...]]`. The type and range of every field is
checked when a command is read: by the server that takes it from a client, and again by each replica
that applies it. Only gids and shards that are out of range are let through here: the state machine
refuses them, with an answer that says why.
"""

from enum import IntEnum
from typing import Any, Final, NamedTuple

import msgpack

from raft.errors import StopReplica
from raft.host.sessions import digest
from raft.types import GroupId, GroupUuid, NodeId
from shardctrler.codec import (
    BadConfig,
    decode_view,
    encode_view,
    fields,
    integer,
    members,
    members_fields,
    node_id,
    sequence,
    text,
    uuid,
)
from shardctrler.types import ConfigNumber, GroupMember, NodeAddresses, ShardId, View

FORMAT: Final = 1
COMMAND_BYTES_MAX: Final = 256 * 1024
ACCESS_BYTES_MAX: Final = 192 * 1024
"""Of a table of users."""
_LOWEST: Final = -(2**63)
NO_UUID: Final = GroupUuid(b"")
NO_NUMBER: Final = -1  # on the wire: no configuration number is expected


class JoiningGroup(NamedTuple):
    """A group that is to take part. Whoever asks for that must have learnt `uuid` from the group
    itself, so that a gid never comes to mean two groups."""

    gid: GroupId
    uuid: GroupUuid
    members: tuple[GroupMember, ...]
    version: int = 0  # the version of the membership in `members`


class Join(NamedTuple):
    """Let groups take part; shards move to them until all own equally many."""

    groups: tuple[JoiningGroup, ...]


class Leave(NamedTuple):
    """Let groups take part no more; their shards go to those that stay."""

    gids: tuple[GroupId, ...]


class Move(NamedTuple):
    """Give one shard to one group. If the group owns it already, that succeeds without a change."""

    shard: ShardId
    gid: GroupId


class UpdateMembers(NamedTuple):
    """Tell who a group's members are now. The highest version counts, in whatever order updates
    come. The same update again succeeds."""

    gid: GroupId
    version: int
    members: tuple[GroupMember, ...]
    uuid: GroupUuid = NO_UUID
    """The group that says so. The update is refused if the gid means another group by now."""


class Recover(NamedTuple):
    """A group has lost its majority: from here on its gid means the group `uuid`, which is born
    from what one survivor holds. Only this command and `Abandon` change what a gid means. Only an
    operator gives them, explicitly."""

    gid: GroupId
    expected: GroupUuid  # which group the gid means so far; refused if it means another one
    uuid: GroupUuid  # the new group's, never used before
    member: GroupMember  # where the new group is born


class Abandon(NamedTuple):
    """A group is lost with all its replicas. It takes part no more, and its gid never means a group
    again. Its shards begin anew, empty, except those that another group still holds."""

    gid: GroupId
    expected: GroupUuid
    kept: tuple[tuple[ShardId, GroupId], ...]
    """Shards of the lost group that had not reached it, with the groups that still hold them."""
    lost: tuple[ShardId, ...]
    """Shards that other groups own by now, and that had not reached them from the lost group."""


class Adopt(NamedTuple):
    """Take over a configuration that the controller has lost, as nodes still know it.

    This is needed if the controller's own group lost its majority, and goes on from a survivor that
    lacked some entries. The view's configuration follows the survivor's newest one, or is that very
    one if none is missing. Only `shardkv ctl recover` gives this command."""

    view: View


class RegisterNode(NamedTuple):
    """Where a node listens now. Replaces what it said before."""

    node: NodeId
    addresses: NodeAddresses


class ForgetNode(NamedTuple):
    """Forget a node that is gone for good. Refused while any known group has a member there. If the
    node lives after all, it registers again."""

    node: NodeId


class SetAccess(NamedTuple):
    """Replace the table of who may do what. The controller keeps it and does not look into it.

    Refused unless `expected` is the version of the table that is there (0: none is). So two who
    change it at once do not undo each other's changes. The new version is that of the directory,
    which the change raises: it never falls, not even after a recovery (`recovery_marker.py`)."""

    expected: int
    table: bytes


Change = (
    Join
    | Leave
    | Move
    | UpdateMembers
    | RegisterNode
    | ForgetNode
    | Recover
    | Abandon
    | Adopt
    | SetAccess
)


class Request(NamedTuple):
    """A change, to be carried out exactly once.

    `seq` counts the session's changes from 1. The client no longer waits for answers to those below
    `floor`. If `expect` is given, the change is refused unless that is the newest configuration.
    """

    session: int
    seq: int
    floor: int
    change: Change
    expect: ConfigNumber | None = None

    @property
    def digest(self) -> bytes:
        """8 bytes that tell this change from another one that has the same session and number."""
        return digest(_packed([_change_fields(self.change), _expect_field(self.expect)]))


class OpenSession(NamedTuple):
    """Open a session; the answer holds its number."""


class CloseSession(NamedTuple):
    """The client will not come back with this session."""

    session: int


class ExpireSessions(NamedTuple):
    """Forget sessions that were idle for long. Each is named with the highest `seq` that it had
    used when it was found idle; if it has used a higher one since, it stays."""

    idle: tuple[tuple[int, int], ...]


Command = Request | OpenSession | CloseSession | ExpireSessions


class Code(IntEnum):
    """The kinds of answers. They are stored in sessions and sent to clients, so a number always
    keeps its meaning. The comments say what the answer's `facts` hold."""

    # Done, now or before: (newest configuration's number), (the session opened), or (the version of
    # the table of users).
    OK = 0
    # Refusals. Final, and recorded in the session like any other answer.
    CONFIG_CHANGED = 1  # (newest configuration's number): another one was expected
    GROUP_ID_OUT_OF_RANGE = 2  # (gid)
    ALREADY_JOINED = 3  # (gid)
    UUID_DIFFERS = 4  # (gid): it means another group, or another gid has the uuid
    TOO_MANY_GROUPS = 5  # (limit)
    NO_MEMBERS = 6  # (gid)
    UNKNOWN_GROUP = 7  # (gid)
    LAST_GROUP = 8  # (gid)
    SHARD_OUT_OF_RANGE = 9  # (shard, highest shard)
    NOTHING_ASKED = 10  # (): an empty list, or a gid twice
    OLD_MEMBERSHIP = 11  # (gid, the version known)
    BAD_COMMAND = 12  # (): no server should have taken this command
    UUID_CHANGED = 13  # (gid): it means another group by now
    NODE_IS_MEMBER = 14  # (gid): the node has a member of this group, as far as is known
    HISTORY_DIFFERS = 15  # (configuration's number): another one has it, or it does not follow
    ACCESS_CHANGED = 16  # (version): another table of users was expected
    # The session refuses the request. Never recorded.
    SESSION_EXPIRED = 20  # ()
    SEQUENCE_STALE = 21  # ()
    SEQUENCE_OVER_WINDOW = 22  # (window)
    SEQUENCE_REUSED = 23  # ()
    SESSIONS_FULL = 24  # (limit)


class Answer(NamedTuple):
    """The controller's answer to one command: a code and a few whole numbers."""

    code: Code
    facts: tuple[int, ...] = ()


def encode_answer(answer: Answer) -> bytes:
    """An answer as bytes: 64 at most, since sessions record it."""
    return _packed([int(answer.code), list(answer.facts)])


def decode_answer(data: bytes) -> Answer:
    """Raises: BadConfig."""
    code, facts = fields(data, 2)
    try:
        known = Code(integer(code))
    except ValueError as error:
        raise BadConfig(f"unknown result code {code!r:.32}") from error
    return Answer(known, tuple(integer(fact, _LOWEST) for fact in sequence(facts)))


class _Kind(IntEnum):
    """The kinds of commands and changes. The numbers are stored, so they never change."""

    REQUEST = 1
    OPEN_SESSION = 2
    CLOSE_SESSION = 3
    EXPIRE_SESSIONS = 4
    JOIN = 10
    LEAVE = 11
    MOVE = 12
    UPDATE_MEMBERS = 13
    REGISTER_NODE = 14
    RECOVER = 15
    ABANDON = 16
    FORGET_NODE = 17
    ADOPT = 18
    SET_ACCESS = 19


def encode_command(command: Command) -> bytes:
    match command:
        case Request(session, seq, floor, change, expect):
            body = [session, seq, floor, _change_fields(change), _expect_field(expect)]
            return _packed([_Kind.REQUEST, body])
        case OpenSession():
            return _packed([_Kind.OPEN_SESSION, []])
        case CloseSession(session):
            return _packed([_Kind.CLOSE_SESSION, [session]])
        case ExpireSessions(idle):
            return _packed([_Kind.EXPIRE_SESSIONS, [list(pair) for pair in idle]])


def decode_command(data: bytes) -> Command:
    """Read a command.

    Raises:
        StopReplica: it is of a newer format or kind; a replica that guessed, or passed it over,
            would differ from the others.
        BadConfig: it is not a command.
    """
    if len(data) > 1 and data[0] == 0x93 and FORMAT < data[1] < 0x80:
        raise StopReplica(f"command has format {data[1]}, but this version reads format {FORMAT}")
    kind, body = fields(data, 2)
    match kind:
        case _Kind.REQUEST:
            session, seq, floor, change, expect = sequence(body, 5)
            number = integer(expect, NO_NUMBER)
            return Request(
                integer(session),
                integer(seq),
                integer(floor),
                _change(sequence(change, 2)),
                None if number == NO_NUMBER else ConfigNumber(number),
            )
        case _Kind.OPEN_SESSION:
            return OpenSession()
        case _Kind.CLOSE_SESSION:
            return CloseSession(integer(sequence(body, 1)[0]))
        case _Kind.EXPIRE_SESSIONS:
            pairs = (sequence(pair, 2) for pair in sequence(body))
            return ExpireSessions(tuple((integer(session), integer(seq)) for session, seq in pairs))
        case _:
            _stop_if_newer(kind)
            raise BadConfig(f"unknown command kind {kind!r:.32}")


def _change_fields(change: Change) -> list[Any]:
    match change:
        case Join(groups):
            rows = [[g.gid, g.uuid, members_fields(g.members), g.version] for g in groups]
            return [_Kind.JOIN, rows]
        case Leave(gids):
            return [_Kind.LEAVE, list(gids)]
        case Move(shard, gid):
            return [_Kind.MOVE, [shard, gid]]
        case UpdateMembers(gid, version, them, of):
            more = [of] if of else []
            return [_Kind.UPDATE_MEMBERS, [gid, version, members_fields(them), *more]]
        case Recover(gid, expected, new, member):
            return [_Kind.RECOVER, [gid, expected, new, members_fields((member,))]]
        case Abandon(gid, expected, kept, lost):
            pairs = [list(pair) for pair in kept]
            return [_Kind.ABANDON, [gid, expected, pairs, list(lost)]]
        case Adopt(view):
            return [_Kind.ADOPT, [encode_view(view)]]
        case ForgetNode(node):
            return [_Kind.FORGET_NODE, [node]]
        case RegisterNode(node, addresses):
            return [_Kind.REGISTER_NODE, [node, *addresses]]
        case SetAccess(expected_version, table):
            return [_Kind.SET_ACCESS, [expected_version, table]]


def _change(kind_and_body: list[Any]) -> Change:
    kind, body = kind_and_body
    match kind:
        case _Kind.JOIN:
            return Join(tuple(_joining(sequence(row, 4)) for row in sequence(body)))
        case _Kind.LEAVE:
            return Leave(tuple(_gid(gid) for gid in sequence(body)))
        case _Kind.MOVE:
            shard, gid = sequence(body, 2)
            return Move(ShardId(integer(shard, _LOWEST)), _gid(gid))
        case _Kind.UPDATE_MEMBERS:
            gid, version, them, *of = sequence(body)
            if len(of) > 1:
                raise BadConfig("too many fields in a membership update")
            return UpdateMembers(
                _gid(gid), integer(version), members(them), uuid(of[0]) if of else NO_UUID
            )
        case _Kind.RECOVER:
            gid, expected, new, them = sequence(body, 4)
            (member,) = members(sequence(them, 1))
            return Recover(_gid(gid), uuid(expected), uuid(new), member)
        case _Kind.ABANDON:
            gid, expected, kept, lost = sequence(body, 4)
            pairs = (sequence(pair, 2) for pair in sequence(kept))
            return Abandon(
                _gid(gid),
                uuid(expected),
                tuple((ShardId(integer(shard)), _gid(holder)) for shard, holder in pairs),
                tuple(ShardId(integer(shard)) for shard in sequence(lost)),
            )
        case _Kind.REGISTER_NODE:
            node, client, peer, http = sequence(body, 4)
            return RegisterNode(node_id(node), NodeAddresses(text(client), text(peer), text(http)))
        case _Kind.ADOPT:
            (view,) = sequence(body, 1)
            if type(view) is not bytes:
                raise BadConfig("the view must be bytes")
            return Adopt(decode_view(view))
        case _Kind.FORGET_NODE:
            return ForgetNode(node_id(sequence(body, 1)[0]))
        case _Kind.SET_ACCESS:
            expected_version, table = sequence(body, 2)
            if type(table) is not bytes or not 0 < len(table) <= ACCESS_BYTES_MAX:
                raise BadConfig(f"the user table must be 1 to {ACCESS_BYTES_MAX} bytes long")
            return SetAccess(integer(expected_version), table)
        case _:
            _stop_if_newer(kind)
            raise BadConfig(f"unknown change kind {kind!r:.32}")


def _stop_if_newer(kind: object) -> None:
    """No leader lets a kind in that it does not know. So where one stands in a log, the leader was
    of a newer version, and others have carried the command out."""
    if type(kind) is int and kind > max(_Kind):
        raise StopReplica(
            f"command has kind {kind}, but this version supports only kinds up to {max(_Kind)}"
        )


def _joining(row: list[Any]) -> JoiningGroup:
    gid, group_uuid, them, version = row
    return JoiningGroup(_gid(gid), uuid(group_uuid), members(them), integer(version))


def _gid(value: object) -> GroupId:
    return GroupId(integer(value, _LOWEST))


def _expect_field(expect: ConfigNumber | None) -> int:
    return NO_NUMBER if expect is None else expect


def _packed(values: list[Any]) -> bytes:
    packed = msgpack.packb([FORMAT, *values])
    assert isinstance(packed, bytes)
    return packed
