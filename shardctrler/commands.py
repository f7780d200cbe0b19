"""The commands in the controller's log, their results, and the encoding of both.

A command is a msgpack array `[format, kind, [field, ...]]`. The type and range of every field are
checked by the server that receives the command, and again by each replica that applies it. Only
out-of-range gids and shards pass the decoder, so that the state machine can reject them with a
specific error.
"""

from collections.abc import Sequence
from enum import IntEnum
from functools import partial
from typing import Any, Final, NamedTuple

from raft.errors import StopReplica
from raft.host.sessions import digest
from raft.types import GroupId, GroupUuid, NodeId
from shardctrler.codec import (
    ADDRESS_FIELDS,
    BadConfig,
    Parser,
    decode_settings,
    decode_view,
    encode_settings,
    encode_view,
    items,
    pack_fields,
    pair,
    parse_bytes,
    parse_int,
    parse_list,
    parse_member,
    parse_members,
    parse_str,
    parse_uuid,
    record,
    unpack_fields,
)
from shardctrler.setting_types import ClusterSettings
from shardctrler.types import ConfigNumber, GroupMember, NodeAddresses, ShardId, View

FORMAT: Final = 1
COMMAND_BYTES_MAX: Final = 256 * 1024
ACCESS_BYTES_MAX: Final = 192 * 1024
"""Maximum size of the user table."""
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
        return digest(pack_fields([_kind_and_fields(self.change), _expect_field(self.expect)]))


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
    return pack_fields(result)


def decode_result(data: bytes) -> CommandResult:
    """Decode a result, or raise `BadConfig`."""
    code, details = unpack_fields(data, 2)
    try:
        known = Code(parse_int(code))
    except ValueError as error:
        raise BadConfig(f"unknown result code {code!r:.32}") from error
    return CommandResult(known, items(_signed)(details))


def encode_command(command: Command) -> bytes:
    return pack_fields(_kind_and_fields(command))


def decode_command(data: bytes) -> Command:
    """Decode a command.

    Raises:
        StopReplica: The command has a newer format or kind. A replica that guessed or skipped it
            would diverge from the others.
        BadConfig: The data is not a valid command.
    """
    if len(data) > 1 and data[0] == 0x93 and FORMAT < data[1] < 0x80:
        raise StopReplica(f"command has format {data[1]}, but this version reads format {FORMAT}")
    command: Command = _parse_kind(_COMMANDS, unpack_fields(data))
    return command


def _kind_and_fields(message: Command | Change) -> list[Any]:
    """Return a command's kind and fields. Most are stored as their class declares them."""
    fields: Sequence[Any] = message
    if isinstance(message, Request):
        fields = [*message[:3], _kind_and_fields(message.change), _expect_field(message.expect)]
    elif isinstance(message, (Join, Leave, ExpireSessions)):
        fields = message[0]
    elif isinstance(message, UpdateMembers) and not message.uuid:
        fields = message[:3]
    elif isinstance(message, Recover):
        fields = [*message[:3], [message.member]]
    elif isinstance(message, RegisterNode):
        fields = [message.node, *message.addresses]
    elif isinstance(message, RestoreConfig):
        fields = [encode_view(message.view)]
    elif isinstance(message, UpdateSettings):
        fields = [message.directory_version, encode_settings(message.changes)]
    return [_KINDS[type(message)], fields]


def _expect_field(expect: ConfigNumber | None) -> int:
    return NO_NUMBER if expect is None else expect


def _parse_expect(value: object) -> int | None:
    return None if parse_int(value, NO_NUMBER) == NO_NUMBER else parse_int(value)


def _parse_kind(table: "_Table", value: object) -> Any:
    """Parse the result of `_kind_and_fields`.

    A leader never accepts a kind that it does not know. A newer kind in the log therefore came from
    a newer leader, and other replicas have applied it, so this one must stop.
    """
    kind, fields = parse_list(value, 2)
    for known, _, parse in table:
        if kind == known:
            return parse(fields)
    if type(kind) is int and kind > (newest := max(_KINDS.values())):
        raise StopReplica(
            f"command has kind {kind}, but this version supports only kinds up to {newest}"
        )
    raise BadConfig(f"unknown command kind {kind!r:.32}")


_Table = Sequence[tuple[int, type, Parser[Any]]]
"""The kind, class and parser of commands. The kinds are stored on disk and must not change."""


def _row(kind: int, make: type, *fields: Parser[Any]) -> tuple[int, type, Parser[Any]]:
    return kind, make, record(make, *fields)


def _list_row(kind: int, make: type, item: Parser[Any]) -> tuple[int, type, Parser[Any]]:
    """Return the row of a command whose fields are the items of one list."""
    return kind, make, lambda fields: make(items(item)(fields))


def _register_node(node: NodeId, *addresses: str) -> RegisterNode:
    return RegisterNode(node, NodeAddresses(*addresses))


_signed: Final = partial(parse_int, lo=-(2**63))
_update: Final = record(UpdateMembers, _signed, parse_int, parse_members, parse_uuid, optional=1)
_CHANGES: Final[_Table] = (
    _list_row(10, Join, record(JoiningGroup, _signed, parse_uuid, parse_members, parse_int)),
    _list_row(11, Leave, _signed),
    _row(12, Move, _signed, _signed),
    (13, UpdateMembers, _update),
    (14, RegisterNode, record(_register_node, parse_str, *ADDRESS_FIELDS)),
    _row(15, Recover, _signed, parse_uuid, parse_uuid, record(GroupMember._make, parse_member)),
    _row(16, Abandon, _signed, parse_uuid, items(pair(parse_int, _signed)), items(parse_int)),
    _row(17, ForgetNode, parse_str),
    _row(18, RestoreConfig, decode_view),
    _row(19, SetAccess, parse_int, partial(parse_bytes, lo=1, hi=ACCESS_BYTES_MAX)),
    _row(20, UpdateSettings, parse_int, decode_settings),
)
_parse_change: Final = partial(_parse_kind, _CHANGES)
_COMMANDS: Final[_Table] = (
    _row(1, Request, parse_int, parse_int, parse_int, _parse_change, _parse_expect),
    (2, OpenSession, lambda _: OpenSession()),
    _row(3, CloseSession, parse_int),
    _list_row(4, ExpireSessions, pair(parse_int, parse_int)),
)
_KINDS: Final = {make: kind for kind, make, _ in (*_COMMANDS, *_CHANGES)}
