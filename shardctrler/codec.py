"""Serialization of configurations, directories and views as versioned msgpack arrays.

The encoding is canonical: equal values produce equal bytes on every replica. Decoding checks the
type and range of every field.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar

import msgpack

from raft.types import GroupId, GroupUuid, NodeId
from shardctrler.setting_types import NO_SETTINGS, ClusterSettings, NodeRecord, NodeState
from shardctrler.types import (
    Access,
    ConfigNumber,
    Directory,
    GroupInfo,
    GroupMember,
    GroupRecord,
    NodeAddresses,
    ShardConfig,
    ShardId,
    View,
)

FORMAT: Final = 1
INTEGER_MAX: Final = 2**63 - 1
UUID_BYTES: Final = 16
TEXT_BYTES_MAX: Final = 256  # limit for a node name or an address
_GID_MAX: Final = 2**32 - 1
_REVISION_MAX: Final = 2**60 - 1
_Value = TypeVar("_Value")


class BadConfig(Exception):
    """The data is corrupt, invalid or in another format. The message gives the reason."""


def encode_config(config: ShardConfig) -> bytes:
    return pack_fields(_config_fields(config))


def decode_config(data: bytes) -> ShardConfig:
    """Decode a configuration, or raise `BadConfig`."""
    return _parse_config(unpack_fields(data))


def encode_group(record: GroupRecord) -> bytes:
    return pack_fields([record.uuid, record.version, members_fields(record.members)])


def decode_group(data: bytes) -> GroupRecord:
    """Decode a group record, or raise `BadConfig`."""
    return _parse_group(unpack_fields(data, 3))


def encode_addresses(addresses: NodeAddresses) -> bytes:
    return pack_fields(list(addresses))


def decode_addresses(data: bytes) -> NodeAddresses:
    """Decode a node's addresses, or raise `BadConfig`."""
    return _parse_addresses(unpack_fields(data, 3))


def encode_access(access: Access) -> bytes:
    return pack_fields([access.version, access.table])


def decode_access(data: bytes) -> Access:
    """Decode the user table and its version, or raise `BadConfig`."""
    version, table = unpack_fields(data, 2)
    if type(table) is not bytes:
        raise BadConfig("the user table must be bytes")
    return Access(parse_int(version), table)


def encode_settings(settings: ClusterSettings) -> bytes:
    """Encode settings as a map from the names of those that are set to their values."""
    states = {node: (one.state.value, one.revision) for node, one in settings.node_states.items()}
    fields: dict[str, Any] = {**settings._asdict(), "node_states": states}
    for name in ("group_factors", "filling", "node_states"):
        fields[name] = sorted(fields[name].items()) or None
    return pack_fields([{name: value for name, value in fields.items() if value is not None}])


def decode_settings(data: object) -> ClusterSettings:
    """Decode settings, or raise `BadConfig`."""
    fields = unpack_fields(data, 1)[0] if isinstance(data, bytes) else None
    if not isinstance(fields, dict):
        raise BadConfig("expected a map of settings")
    return ClusterSettings(**{name: _parse_setting(name, value) for name, value in fields.items()})


def encode_view(view: View) -> bytes:
    directory = view.directory
    groups = [
        [gid, record.uuid, record.version, members_fields(record.members)]
        for gid, record in directory.groups.items()
    ]
    nodes = [[node, *addresses] for node, addresses in directory.nodes.items()]
    settings = [] if directory.settings == NO_SETTINGS else [encode_settings(directory.settings)]
    return pack_fields([_config_fields(view.config), directory.version, groups, nodes, *settings])


def decode_view(data: bytes) -> View:
    """Decode a view, or raise `BadConfig`."""
    fields = unpack_fields(data)
    settings = decode_settings(fields.pop()) if len(fields) == 5 else NO_SETTINGS
    config, version, groups, nodes = parse_list(fields, 4)
    directory = Directory(
        parse_int(version),
        parse_mapping(groups, 4, lambda f: (parse_group_id(f[0]), _parse_group(f[1:]))),
        parse_mapping(nodes, 4, lambda f: (parse_node_id(f[0]), _parse_addresses(f[1:]))),
        settings,
    )
    return View(_parse_config(parse_list(config)), directory)


# Field decoders, also used by `commands.py`


def unpack_fields(data: bytes, count: int | None = None) -> list[Any]:
    """Return the fields after the format byte. If `count` is given, require exactly that many.

    Raises:
        BadConfig: The data is invalid or in another format.
    """
    try:
        unpacked = msgpack.unpackb(data, use_list=True, strict_map_key=True)
    except (ValueError, msgpack.UnpackException) as error:
        raise BadConfig(f"invalid msgpack: {error}") from error
    if not isinstance(unpacked, list) or not unpacked:
        raise BadConfig("expected a non-empty array")
    if unpacked[0] != FORMAT:
        raise BadConfig(
            f"unsupported format {unpacked[0]!r:.32}; this version reads format {FORMAT}"
        )
    return parse_list(unpacked[1:], count)


def parse_list(value: object, count: int | None = None) -> list[Any]:
    if not isinstance(value, list) or (count is not None and len(value) != count):
        raise BadConfig(
            f"expected an array of {count if count is not None else 'any number of'} fields"
        )
    return value


def parse_mapping(
    value: object, count: int, entry: Callable[[list[Any]], tuple[Any, _Value]]
) -> dict[Any, _Value]:
    """Decode rows of `count` fields each into a dict, rejecting duplicate keys."""
    rows = [entry(parse_list(row, count)) for row in parse_list(value)]
    result = dict(rows)
    if len(result) != len(rows):
        raise BadConfig("duplicate key")
    return result


def parse_int(value: object, lo: int = 0, hi: int = INTEGER_MAX) -> int:
    if type(value) is not int or not lo <= value <= hi:
        raise BadConfig(f"expected an integer in [{lo}, {hi}], got {value!r:.32}")
    return value


def parse_str(value: object) -> str:
    if not isinstance(value, str) or len(value.encode()) > TEXT_BYTES_MAX:
        raise BadConfig(f"expected a string of at most {TEXT_BYTES_MAX} bytes")
    return value


def parse_uuid(value: object) -> GroupUuid:
    if not isinstance(value, bytes) or len(value) != UUID_BYTES:
        raise BadConfig(f"expected a UUID of {UUID_BYTES} bytes")
    return GroupUuid(value)


def parse_node_id(value: object) -> NodeId:
    return NodeId(parse_str(value))


def parse_group_id(value: object) -> GroupId:
    return GroupId(parse_int(value))


def members_fields(members: tuple[GroupMember, ...]) -> list[list[str]]:
    return [[member.node, member.address] for member in members]


def parse_members(value: object) -> tuple[GroupMember, ...]:
    pairs = (parse_list(pair, 2) for pair in parse_list(value))
    return tuple(GroupMember(parse_node_id(node), parse_str(address)) for node, address in pairs)


def pack_fields(values: list[Any]) -> bytes:
    """Encode the format byte and these fields; the inverse of `unpack_fields`."""
    packed = msgpack.packb([FORMAT, *values])
    assert isinstance(packed, bytes)
    return packed


def _config_fields(config: ShardConfig) -> list[Any]:
    common = [
        config.number,
        list(config.shards),
        _infos_fields(config.groups),
        list(config.previous),
        _infos_fields(config.departed),
    ]
    if not config.abandoned and not config.lost:  # the common case
        return common
    return [*common, list(config.abandoned), list(config.lost)]


def _infos_fields(infos: Mapping[GroupId, GroupInfo]) -> list[list[Any]]:
    return [[gid, info.uuid, members_fields(info.members)] for gid, info in infos.items()]


def _parse_config(values: list[Any]) -> ShardConfig:
    if len(values) not in (5, 7):
        raise BadConfig("wrong number of fields in a configuration")
    fields: list[Any] = [*values, [], []]
    number, shards, groups, previous, departed, abandoned, lost = fields[:7]
    owners = tuple(parse_group_id(gid) for gid in parse_list(shards))
    holders = tuple(parse_group_id(gid) for gid in parse_list(previous, len(owners)))
    active = _parse_group_infos(groups)
    departed_groups = _parse_group_infos(departed)
    if not owners or any(gid and gid not in active for gid in owners):
        raise BadConfig("a shard's owner is not among the groups")
    if any(gid in active for gid in departed_groups):
        raise BadConfig("a group is listed as both departed and active")
    return ShardConfig(
        ConfigNumber(parse_int(number)),
        owners,
        active,
        holders,
        departed_groups,
        tuple(parse_group_id(gid) for gid in parse_list(abandoned)),
        tuple(ShardId(parse_int(shard, 0, len(owners) - 1)) for shard in parse_list(lost)),
    )


def _parse_setting(name: object, value: object) -> Any:
    if name == "group_factors":
        return parse_mapping(value, 2, lambda f: (parse_int(f[0], 0, _GID_MAX), parse_int(f[1])))
    if name == "filling":
        return parse_mapping(value, 2, lambda f: (parse_int(f[0], 0, _GID_MAX), _parse_bool(f[1])))
    if name == "node_states":
        return parse_mapping(value, 2, lambda f: (parse_str(f[0]), _parse_node_record(f[1])))
    if name not in ClusterSettings._fields:
        raise BadConfig(f"unknown setting {name!r:.32}")
    return _parse_bool(value) if name in ("auto_grow", "states_migrated") else parse_int(value)


def _parse_bool(value: object) -> bool:
    if not isinstance(value, bool):
        raise BadConfig(f"expected true or false, got {value!r:.32}")
    return value


def _parse_node_record(value: object) -> NodeRecord:
    state, revision = parse_list(value, 2)
    return NodeRecord(
        NodeState(parse_int(state, 0, len(NodeState) - 1)), parse_int(revision, 0, _REVISION_MAX)
    )


def _parse_group_infos(value: object) -> dict[GroupId, GroupInfo]:
    return parse_mapping(
        value, 3, lambda f: (parse_group_id(f[0]), GroupInfo(parse_uuid(f[1]), parse_members(f[2])))
    )


def _parse_group(values: list[Any]) -> GroupRecord:
    return GroupRecord(parse_uuid(values[0]), parse_int(values[1]), parse_members(values[2]))


def _parse_addresses(values: list[Any]) -> NodeAddresses:
    client, peer, http = (parse_str(value) for value in values)
    return NodeAddresses(client, peer, http)
