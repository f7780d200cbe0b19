"""The commands in the controller's log, their results, and the encoding of both.

A command is a msgpack array `[format, kind, [field, ...]]`. The type and range of every field are
checked by the server that receives the command, and again by each replica that applies it. Only
out-of-range gids and shards pass the decoder, so that the state machine can reject them with a
specific error.
"""

from enum import IntEnum
from typing import Any, Final, NamedTuple

from raft.errors import StopReplica
from raft.host.sessions import digest
from raft.types import GroupId, GroupUuid, NodeId
from shardctrler.codec import (
    BadConfig,
    decode_settings,
    decode_view,
    encode_settings,
    encode_view,
    members_fields,
    pack_fields,
    parse_int,
    parse_list,
    parse_members,
    parse_node_id,
    parse_str,
    parse_uuid,
    unpack_fields,
)
from shardctrler.setting_types import ClusterSettings
from shardctrler.types import ConfigNumber, GroupMember, NodeAddresses, ShardId, View

FORMAT: Final = 1
COMMAND_BYTES_MAX: Final = 256 * 1024
ACCESS_BYTES_MAX: Final = 192 * 1024
"""Maximum size of the user table."""
_INTEGER_MIN: Final = -(2**63)
NO_UUID: Final = GroupUuid(b"")
NO_NUMBER: Final = -1  # encodes `expect=None`


class JoiningGroup(NamedTuple):
    """A group to add to the configuration.

    The caller must get `uuid` from the group itself, so that a gid never refers to two groups.
    """

    gid: GroupId
    uuid: GroupUuid
    members: tuple[GroupMember, ...]
    version: int = 0  # the version of the membership in `members`


class Join(NamedTuple):
    """Add groups and rebalance the shards evenly across all groups."""

    groups: tuple[JoiningGroup, ...]


class Leave(NamedTuple):
    """Remove groups and reassign their shards to the remaining ones."""

    gids: tuple[GroupId, ...]


class Move(NamedTuple):
    """Assign a shard to a group. This is a successful no-op if the group already owns it."""

    shard: ShardId
    gid: GroupId


class UpdateMembers(NamedTuple):
    """Record a group's current members.

    The highest version wins regardless of arrival order, and repeating an update succeeds.
    """

    gid: GroupId
    version: int
    members: tuple[GroupMember, ...]
    uuid: GroupUuid = NO_UUID
    """The reporting group's UUID. The update is rejected if the gid now refers to another group."""


class Recover(NamedTuple):
    """Rebind the gid of a group that lost its quorum to a new group created from one survivor.

    Only this command and `Abandon` change which group a gid refers to, and only an operator issues
    them.
    """

    gid: GroupId
    expected: GroupUuid  # the gid's current UUID; the command is rejected if it differs
    uuid: GroupUuid  # the new group's UUID, which must be unused
    member: GroupMember  # the new group's bootstrap node


class Abandon(NamedTuple):
    """Remove a group that has lost all of its replicas, and retire its gid permanently.

    Its shards restart empty, except those whose data another group still holds.
    """

    gid: GroupId
    expected: GroupUuid
    kept: tuple[tuple[ShardId, GroupId], ...]
    """Shards that had not yet migrated to the lost group, with the groups that still hold them."""
    lost: tuple[ShardId, ...]
    """Shards now owned by other groups that had not yet migrated from the lost group."""


class RestoreConfig(NamedTuple):
    """Restore a configuration that the controller lost but that nodes still know.

    `shardkv ctl recover` uses this after the controller's own group was recovered from a survivor
    that lacked some entries. The view's configuration must directly follow the survivor's newest
    one, or equal it if none is missing. `assignment.py` also publishes configurations with it.
    """

    view: View


class RegisterNode(NamedTuple):
    """Record a node's current addresses, replacing any earlier ones."""

    node: NodeId
    addresses: NodeAddresses


class ForgetNode(NamedTuple):
    """Forget a permanently lost node.

    This is rejected while any known group has a member on the node. If the node is in fact alive,
    it registers again.
    """

    node: NodeId


class SetAccess(NamedTuple):
    """Replace the user table, which the controller stores without interpreting it.

    The command is rejected unless `expected` is the current table's version, or 0 if there is none,
    so concurrent updates cannot overwrite each other. The new version is the directory version
    after the change, which never decreases, even after a recovery.
    """

    expected: int
    table: bytes


class UpdateSettings(NamedTuple):
    """Change some of the cluster's settings, unless the directory has changed since it was read."""

    directory_version: int
    changes: ClusterSettings


Change = (
    Join
    | Leave
    | Move
    | UpdateMembers
    | RegisterNode
    | ForgetNode
    | Recover
    | Abandon
    | RestoreConfig
    | SetAccess
    | UpdateSettings
)


class Request(NamedTuple):
    """A change to be applied exactly once.

    `seq` numbers the session's changes from 1. The client is no longer waiting for results below
    `floor`. If `expect` is given, the change is rejected unless it is the number of the newest
    configuration.
    """

    session: int
    seq: int
    floor: int
    change: Change
    expect: ConfigNumber | None = None

    @property
    def digest(self) -> bytes:
        """An 8-byte digest that detects a different change with the same session and `seq`."""
        return digest(pack_fields([_change_fields(self.change), _expect_field(self.expect)]))


class OpenSession(NamedTuple):
    """Open a session. The result contains its number."""


class CloseSession(NamedTuple):
    """Close a session that the client will not use again."""

    session: int


class ExpireSessions(NamedTuple):
    """Expire idle sessions.

    Each session is listed with its highest `seq` at the time it was found idle, and is kept if it
    has used a higher one since.
    """

    idle: tuple[tuple[int, int], ...]


Command = Request | OpenSession | CloseSession | ExpireSessions


class Code(IntEnum):
    """Result codes. They are stored in sessions and sent to clients, so values must not change.

    The comments describe the contents of `CommandResult.details`.
    """

    # Success, now or on an earlier attempt: (newest configuration number), (new session number) or
    # (user table version).
    OK = 0
    # Rejections. They are final, and are recorded in the session like any other result.
    CONFIG_CHANGED = 1  # (newest configuration number): `expect` did not match
    GROUP_ID_OUT_OF_RANGE = 2  # (gid)
    ALREADY_JOINED = 3  # (gid)
    UUID_DIFFERS = 4  # (gid): the gid or the UUID belongs to another group
    TOO_MANY_GROUPS = 5  # (limit)
    NO_MEMBERS = 6  # (gid)
    UNKNOWN_GROUP = 7  # (gid)
    LAST_GROUP = 8  # (gid)
    SHARD_OUT_OF_RANGE = 9  # (shard, highest shard)
    INVALID_GROUP_LIST = 10  # (): an empty list or a duplicate gid
    OLD_MEMBERSHIP = 11  # (gid, current version)
    BAD_COMMAND = 12  # (): the server should not have accepted this command
    UUID_CHANGED = 13  # (gid): the gid now refers to another group
    NODE_IS_MEMBER = 14  # (gid): the directory lists a member of this group on the node
    HISTORY_DIFFERS = 15  # (configuration number): it conflicts with the history
    ACCESS_CHANGED = 16  # (user table version): `expected` did not match
    DIRECTORY_CHANGED = 17  # (directory version): `directory_version` did not match
    # Session errors. They are never recorded.
    SESSION_EXPIRED = 20  # ()
    SEQUENCE_STALE = 21  # ()
    SEQUENCE_OVER_WINDOW = 22  # (window)
    SEQUENCE_REUSED = 23  # ()
    SESSIONS_FULL = 24  # (limit)


class CommandResult(NamedTuple):
    """The result of one command: a code and a few integers."""

    code: Code
    details: tuple[int, ...] = ()


def encode_result(result: CommandResult) -> bytes:
    """Encode a result. It must fit in 64 bytes, because sessions store it."""
    return pack_fields([int(result.code), list(result.details)])


def decode_result(data: bytes) -> CommandResult:
    """Decode a result, or raise `BadConfig`."""
    code, details = unpack_fields(data, 2)
    try:
        known = Code(parse_int(code))
    except ValueError as error:
        raise BadConfig(f"unknown result code {code!r:.32}") from error
    return CommandResult(known, tuple(parse_int(n, _INTEGER_MIN) for n in parse_list(details)))


class _Kind(IntEnum):
    """The kinds of commands and changes. The values are stored on disk and must not change."""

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
    UPDATE_SETTINGS = 20


def encode_command(command: Command) -> bytes:
    match command:
        case Request(session, seq, floor, change, expect):
            body = [session, seq, floor, _change_fields(change), _expect_field(expect)]
            return pack_fields([_Kind.REQUEST, body])
        case OpenSession():
            return pack_fields([_Kind.OPEN_SESSION, []])
        case CloseSession(session):
            return pack_fields([_Kind.CLOSE_SESSION, [session]])
        case ExpireSessions(idle):
            return pack_fields([_Kind.EXPIRE_SESSIONS, [list(pair) for pair in idle]])


def decode_command(data: bytes) -> Command:
    """Decode a command.

    Raises:
        StopReplica: The command has a newer format or kind. A replica that guessed or skipped it
            would diverge from the others.
        BadConfig: The data is not a valid command.
    """
    if len(data) > 1 and data[0] == 0x93 and FORMAT < data[1] < 0x80:
        raise StopReplica(f"command has format {data[1]}, but this version reads format {FORMAT}")
    kind, body = unpack_fields(data, 2)
    match kind:
        case _Kind.REQUEST:
            session, seq, floor, change, expect = parse_list(body, 5)
            number = parse_int(expect, NO_NUMBER)
            return Request(
                parse_int(session),
                parse_int(seq),
                parse_int(floor),
                _parse_change(parse_list(change, 2)),
                None if number == NO_NUMBER else ConfigNumber(number),
            )
        case _Kind.OPEN_SESSION:
            return OpenSession()
        case _Kind.CLOSE_SESSION:
            return CloseSession(parse_int(parse_list(body, 1)[0]))
        case _Kind.EXPIRE_SESSIONS:
            pairs = (parse_list(pair, 2) for pair in parse_list(body))
            sessions = tuple((parse_int(session), parse_int(seq)) for session, seq in pairs)
            return ExpireSessions(sessions)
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
        case UpdateMembers(gid, version, member_list, sender_uuid):
            more = [sender_uuid] if sender_uuid else []
            return [_Kind.UPDATE_MEMBERS, [gid, version, members_fields(member_list), *more]]
        case Recover(gid, expected, new, member):
            return [_Kind.RECOVER, [gid, expected, new, members_fields((member,))]]
        case Abandon(gid, expected, kept, lost):
            pairs = [list(pair) for pair in kept]
            return [_Kind.ABANDON, [gid, expected, pairs, list(lost)]]
        case RestoreConfig(view):
            return [_Kind.ADOPT, [encode_view(view)]]
        case ForgetNode(node):
            return [_Kind.FORGET_NODE, [node]]
        case RegisterNode(node, addresses):
            return [_Kind.REGISTER_NODE, [node, *addresses]]
        case SetAccess(expected_version, table):
            return [_Kind.SET_ACCESS, [expected_version, table]]
        case UpdateSettings(version, changes):
            return [_Kind.UPDATE_SETTINGS, [version, encode_settings(changes)]]


def _parse_change(kind_and_body: list[Any]) -> Change:
    kind, body = kind_and_body
    match kind:
        case _Kind.JOIN:
            return Join(tuple(_parse_joining_group(parse_list(row, 4)) for row in parse_list(body)))
        case _Kind.LEAVE:
            return Leave(tuple(_parse_gid(gid) for gid in parse_list(body)))
        case _Kind.MOVE:
            shard, gid = parse_list(body, 2)
            return Move(ShardId(parse_int(shard, _INTEGER_MIN)), _parse_gid(gid))
        case _Kind.UPDATE_MEMBERS:
            if len(parse_list(body)) not in (3, 4):
                raise BadConfig("a membership update must have 3 or 4 fields")
            gid, version, member_list, *sender_uuid = parse_list(body)
            return UpdateMembers(
                _parse_gid(gid),
                parse_int(version),
                parse_members(member_list),
                parse_uuid(sender_uuid[0]) if sender_uuid else NO_UUID,
            )
        case _Kind.RECOVER:
            gid, expected, new, member_list = parse_list(body, 4)
            (member,) = parse_members(parse_list(member_list, 1))
            return Recover(_parse_gid(gid), parse_uuid(expected), parse_uuid(new), member)
        case _Kind.ABANDON:
            gid, expected, kept, lost = parse_list(body, 4)
            pairs = (parse_list(pair, 2) for pair in parse_list(kept))
            return Abandon(
                _parse_gid(gid),
                parse_uuid(expected),
                tuple((ShardId(parse_int(shard)), _parse_gid(holder)) for shard, holder in pairs),
                tuple(ShardId(parse_int(shard)) for shard in parse_list(lost)),
            )
        case _Kind.REGISTER_NODE:
            node, client, peer, http = parse_list(body, 4)
            return RegisterNode(
                parse_node_id(node),
                NodeAddresses(parse_str(client), parse_str(peer), parse_str(http)),
            )
        case _Kind.ADOPT:
            (view,) = parse_list(body, 1)
            if type(view) is not bytes:
                raise BadConfig("the view must be bytes")
            return RestoreConfig(decode_view(view))
        case _Kind.FORGET_NODE:
            return ForgetNode(parse_node_id(parse_list(body, 1)[0]))
        case _Kind.SET_ACCESS:
            expected_version, table = parse_list(body, 2)
            if type(table) is not bytes or not 0 < len(table) <= ACCESS_BYTES_MAX:
                raise BadConfig(f"the user table must be 1 to {ACCESS_BYTES_MAX} bytes long")
            return SetAccess(parse_int(expected_version), table)
        case _Kind.UPDATE_SETTINGS:
            version, changes = parse_list(body, 2)
            return UpdateSettings(parse_int(version), decode_settings(changes))
        case _:
            _stop_if_newer(kind)
            raise BadConfig(f"unknown change kind {kind!r:.32}")


def _stop_if_newer(kind: object) -> None:
    """Raise `StopReplica` if `kind` is newer than this version.

    A leader never accepts a kind that it does not know. Such a command in the log therefore came
    from a newer leader, and other replicas have applied it.
    """
    if type(kind) is int and kind > max(_Kind):
        raise StopReplica(
            f"command has kind {kind}, but this version supports only kinds up to {max(_Kind)}"
        )


def _parse_joining_group(row: list[Any]) -> JoiningGroup:
    gid, uuid, nodes, version = row
    return JoiningGroup(_parse_gid(gid), parse_uuid(uuid), parse_members(nodes), parse_int(version))


def _parse_gid(value: object) -> GroupId:
    return GroupId(parse_int(value, _INTEGER_MIN))


def _expect_field(expect: ConfigNumber | None) -> int:
    return NO_NUMBER if expect is None else expect
