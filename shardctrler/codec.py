"""Serialization of configurations, directories and views as versioned msgpack arrays.

The encoding is canonical: equal values produce equal bytes on every replica. Decoding checks the
type and range of every field.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import msgpack

from raft.types import GroupId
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
type Parser[T] = Callable[[Any], T]
"""Converts an unpacked msgpack value, or raises `BadConfig`."""


class BadConfig(Exception):
    """The data is corrupt, invalid or in another format. The message gives the reason."""


def pack_fields(values: Sequence[Any]) -> bytes:
    """Encode the format byte and these fields. Named tuples become arrays."""
    packed: bytes = msgpack.packb([FORMAT, *values])
    return packed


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


# Parsers, also used by `commands.py`


def parse_list(value: object, count: int | None = None) -> list[Any]:
    if not isinstance(value, list) or (count is not None and len(value) != count):
        raise BadConfig(
            f"expected an array of {count if count is not None else 'any number of'} fields"
        )
    return value


def parse_int(value: object, lo: int = 0, hi: int = INTEGER_MAX) -> int:
    if type(value) is not int or not lo <= value <= hi:
        raise BadConfig(f"expected an integer in [{lo}, {hi}], got {value!r:.32}")
    return value


def parse_bytes(value: object, lo: int = 0, hi: int = INTEGER_MAX) -> bytes:
    if not isinstance(value, bytes) or not lo <= len(value) <= hi:
        raise BadConfig(f"expected {lo} to {hi} bytes")
    return value


def parse_str(value: object) -> str:
    if not isinstance(value, str) or len(value.encode()) > TEXT_BYTES_MAX:
        raise BadConfig(f"expected a string of at most {TEXT_BYTES_MAX} bytes")
    return value


def _parse_bool(value: object) -> bool:
    if not isinstance(value, bool):
        raise BadConfig(f"expected true or false, got {value!r:.32}")
    return value


def items[T](parse: Parser[T]) -> Parser[tuple[T, ...]]:
    """Return the parser of an array of any length."""
    return lambda value: tuple([parse(item) for item in parse_list(value)])


def record[T](make: Callable[..., T], *fields: Parser[Any], optional: int = 0) -> Parser[T]:
    """Return the parser of an array of `make`'s arguments.

    Args:
        optional: The number of last fields that may be omitted together.
    """

    def parse(value: object) -> T:
        if len(parse_list(value)) != len(fields) - optional:
            parse_list(value, len(fields))
        return make(*[field(one) for field, one in zip(fields, parse_list(value), strict=False)])

    return parse


def pair(first: Parser[Any], second: Parser[Any]) -> Parser[tuple[Any, ...]]:
    return record(lambda *both: both, first, second)


def _mapping[T](
    key: Parser[Any], make: Callable[..., T], *fields: Parser[Any]
) -> Parser[dict[Any, T]]:
    """Return the parser of the result of `_rows`. It rejects duplicate keys."""
    parse_rows = items(record(lambda name, *values: (name, make(*values)), key, *fields))

    def parse(value: object) -> dict[Any, T]:
        rows = parse_rows(value)
        if len(result := dict(rows)) != len(rows):
            raise BadConfig("duplicate key")
        return result

    return parse


def _rows(mapping: Mapping[Any, tuple[Any, ...]]) -> list[tuple[Any, ...]]:
    return [(key, *fields) for key, fields in mapping.items()]


parse_uuid: Final = partial(parse_bytes, lo=UUID_BYTES, hi=UUID_BYTES)
parse_member: Final = record(GroupMember, parse_str, parse_str)
parse_members: Final = items(parse_member)
_parse_ints: Final = items(parse_int)
_parse_infos: Final = _mapping(parse_int, GroupInfo, parse_uuid, parse_members)
_GROUP_FIELDS: Final = (parse_uuid, parse_int, parse_members)
ADDRESS_FIELDS: Final = (parse_str, parse_str, parse_str)


# Configurations


def encode_config(config: ShardConfig) -> bytes:
    return pack_fields(_config_fields(config))


def decode_config(data: bytes) -> ShardConfig:
    """Decode a configuration, or raise `BadConfig`."""
    return _parse_config(unpack_fields(data))


def _config_fields(config: ShardConfig) -> list[Any]:
    groups, departed = _rows(config.groups), _rows(config.departed)
    common = [config.number, config.shards, groups, config.previous, departed]
    return [*common, config.abandoned, config.lost] if config.abandoned or config.lost else common


def _checked_config(
    number: ConfigNumber,
    shards: tuple[GroupId, ...],
    groups: Mapping[GroupId, GroupInfo],
    previous: tuple[GroupId, ...],
    departed: Mapping[GroupId, GroupInfo],
    abandoned: tuple[GroupId, ...] = (),
    lost: tuple[ShardId, ...] = (),
) -> ShardConfig:
    if len(previous) != len(shards) or any(shard >= len(shards) for shard in lost):
        raise BadConfig("the previous owners or the lost shards do not match the shards")
    if not shards or any(gid and gid not in groups for gid in shards):
        raise BadConfig("a shard's owner is not among the groups")
    if any(gid in groups for gid in departed):
        raise BadConfig("a group is listed as both departed and active")
    return ShardConfig(number, shards, groups, previous, departed, abandoned, lost)


_parse_config: Final = record(
    _checked_config,
    parse_int,
    _parse_ints,
    _parse_infos,
    _parse_ints,
    _parse_infos,
    _parse_ints,
    _parse_ints,
    optional=2,
)


# The other rows of the state


def decode_group(data: bytes) -> GroupRecord:
    """Decode a group record, or raise `BadConfig`."""
    return record(GroupRecord, *_GROUP_FIELDS)(unpack_fields(data))


def decode_addresses(data: bytes) -> NodeAddresses:
    """Decode a node's addresses, or raise `BadConfig`."""
    return record(NodeAddresses, *ADDRESS_FIELDS)(unpack_fields(data))


def decode_access(data: bytes) -> Access:
    """Decode the user table and its version, or raise `BadConfig`."""
    return record(Access, parse_int, parse_bytes)(unpack_fields(data))


encode_group: Final[Callable[[GroupRecord], bytes]] = pack_fields
encode_addresses: Final[Callable[[NodeAddresses], bytes]] = pack_fields
encode_access: Final[Callable[[Access], bytes]] = pack_fields

_parse_gid: Final = partial(parse_int, hi=_GID_MAX)
_SETTINGS: Final[Mapping[str, Parser[Any]]] = {
    **dict.fromkeys(ClusterSettings._fields, parse_int),
    **dict.fromkeys(("auto_grow", "states_migrated"), _parse_bool),
    "group_factors": _mapping(_parse_gid, int, parse_int),
    "filling": _mapping(_parse_gid, bool, _parse_bool),
    "node_states": _mapping(
        parse_str,
        lambda fields: NodeRecord(NodeState(fields[0]), fields[1]),
        pair(partial(parse_int, hi=len(NodeState) - 1), partial(parse_int, hi=_REVISION_MAX)),
    ),
}


def encode_settings(settings: ClusterSettings) -> bytes:
    """Encode settings as a map from the names of those that are set to their values."""
    states = {node: (one.state.value, one.revision) for node, one in settings.node_states.items()}
    fields: dict[str, Any] = {**settings._asdict(), "node_states": states}
    for name in ("group_factors", "filling", "node_states"):
        fields[name] = sorted(fields[name].items()) or None
    return pack_fields([{name: value for name, value in fields.items() if value is not None}])


def decode_settings(data: object) -> ClusterSettings:
    """Decode settings, or raise `BadConfig`."""
    (fields,) = unpack_fields(parse_bytes(data), 1)
    if not isinstance(fields, dict) or not fields.keys() <= _SETTINGS.keys():
        raise BadConfig("expected a map of known settings")
    return ClusterSettings(**{name: _SETTINGS[name](value) for name, value in fields.items()})


# Views


def encode_view(view: View) -> bytes:
    config, directory = view
    fields = [directory.version, _rows(directory.groups), _rows(directory.nodes)]
    settings = [] if directory.settings == NO_SETTINGS else [encode_settings(directory.settings)]
    return pack_fields([_config_fields(config), *fields, *settings])


def decode_view(data: object) -> View:
    """Decode a view, or raise `BadConfig`."""
    return _parse_view(unpack_fields(parse_bytes(data)))


_parse_view: Final = record(
    lambda config, *directory: View(config, Directory(*directory)),
    _parse_config,
    parse_int,
    _mapping(parse_int, GroupRecord, *_GROUP_FIELDS),
    _mapping(parse_str, NodeAddresses, *ADDRESS_FIELDS),
    decode_settings,
    optional=1,
)
