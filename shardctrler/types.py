"""Configuration types: which group owns each shard, and where to find each group.

A `ShardConfig` is an immutable, numbered entry in the controller's history. The `Directory` holds
the *current* addresses of groups and nodes and the cluster's settings, and changes without a new
configuration.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Final, NamedTuple, NewType

from raft.types import GroupId, GroupUuid, NodeId
from shardctrler.setting_types import NO_SETTINGS, ClusterSettings

ShardId = NewType("ShardId", int)
"""A shard's number, in [0, nshards)."""
ConfigNumber = NewType("ConfigNumber", int)
"""A configuration's number. Configuration 0 has no groups."""

RETIRED: Final = GroupUuid(bytes(16))
"""The placeholder UUID of an abandoned group. No real group has it."""
NO_GROUP: Final = GroupId(0)
"""The owner of an unassigned (parked) shard."""
CONTROLLER: Final = GroupId(0)
"""The controller's own Raft group. It owns no shards, so it cannot be confused with `NO_GROUP`."""


class GroupMember(NamedTuple):
    """A node that hosts a replica of a group, and its client address."""

    node: NodeId
    address: str  # host:port, or a name in the simulator


class GroupInfo(NamedTuple):
    """A group's immutable UUID, and its members when the configuration was created."""

    uuid: GroupUuid
    members: tuple[GroupMember, ...]


@dataclass(frozen=True, slots=True)
class ShardConfig:
    """An assignment of shards to groups, with everything that a group needs to apply it.

    Configurations with the same content are equal and have the same encoding, regardless of the
    order in which their groups were given.
    """

    number: ConfigNumber
    shards: tuple[GroupId, ...]
    """The owner of each shard. A shard owned by `NO_GROUP` is parked: its data stays in place."""
    groups: Mapping[GroupId, GroupInfo] = field(default_factory=dict)
    """The groups in this configuration, sorted by gid, including those without shards."""
    previous: tuple[GroupId, ...] = ()
    """Each shard's last owner before this configuration, ignoring periods when it was parked. That
    group has the shard's data or is receiving it. `NO_GROUP` if the shard never had an owner.
    """
    departed: Mapping[GroupId, GroupInfo] = field(default_factory=dict)
    """The groups in `previous` that have left, sorted by gid. Their shards have yet to migrate."""
    abandoned: tuple[GroupId, ...] = ()
    """The groups that this configuration declares lost. No migration waits for them any longer."""
    lost: tuple[ShardId, ...] = ()
    """The shards whose data was lost with the abandoned groups, in ascending order. Their owners
    restart them empty.
    """

    def __post_init__(self) -> None:
        object.__setattr__(self, "groups", _frozen(self.groups))
        object.__setattr__(self, "departed", _frozen(self.departed))
        if not self.previous:
            object.__setattr__(self, "previous", (NO_GROUP,) * len(self.shards))
        assert len(self.previous) == len(self.shards), (self.shards, self.previous)
        assert all(gid in self.groups for gid in self.shards if gid != NO_GROUP), self
        assert not any(gid in self.groups for gid in self.departed), self

    def owner(self, shard: ShardId) -> GroupId:
        """Return the shard's owner in this configuration, or `NO_GROUP`."""
        return self.shards[shard]

    def holder(self, shard: ShardId) -> GroupId:
        """Return the shard's last owner other than `NO_GROUP`, including in this configuration.

        This becomes the shard's `previous` owner in the next configuration.
        """
        return self.shards[shard] or self.previous[shard]

    @property
    def holders(self) -> tuple[GroupId, ...]:
        """The `holder` of each shard."""
        return tuple(self.holder(ShardId(shard)) for shard in range(len(self.shards)))

    def group(self, gid: GroupId) -> GroupInfo | None:
        """Return a current or departed group, or None for any other gid."""
        return self.groups.get(gid) or self.departed.get(gid)

    def shards_of(self, gid: GroupId) -> tuple[ShardId, ...]:
        """Return the shards that a group owns, in ascending order."""
        return tuple(ShardId(at) for at, owner in enumerate(self.shards) if owner == gid)


class NodeAddresses(NamedTuple):
    """A node's client, peer and HTTP addresses. An address is empty if the node has none."""

    client: str
    peer: str
    http: str = ""


class GroupRecord(NamedTuple):
    """The controller's current information about a group, which may have left."""

    uuid: GroupUuid
    version: int  # the membership version; a lower one never replaces a higher one
    members: tuple[GroupMember, ...]


DISCARDED: Final = GroupRecord(RETIRED, 2**62, ())
"""The record of a group that never joined. An abandoned group's version is a lower log index."""


@dataclass(frozen=True, slots=True)
class Directory:
    """The current groups, nodes and settings. Every change raises `version`."""

    version: int = 0
    groups: Mapping[GroupId, GroupRecord] = field(default_factory=dict)
    nodes: Mapping[NodeId, NodeAddresses] = field(default_factory=dict)
    settings: ClusterSettings = NO_SETTINGS

    def __post_init__(self) -> None:
        object.__setattr__(self, "groups", _frozen(self.groups))
        object.__setattr__(self, "nodes", _frozen(self.nodes))

    def client_addresses(self) -> dict[str, str]:
        """Return the client address of each registered node, by name."""
        return {node: addresses.client for node, addresses in self.nodes.items()}

    def members(self, gid: GroupId) -> tuple[GroupMember, ...]:
        """Return a group's members with their latest registered addresses, or () if unknown."""
        record = self.groups.get(gid)
        if record is None:
            return ()
        return tuple(self._resolve_address(member) for member in record.members)

    def is_discarded(self, gid: int) -> bool:
        """Return whether a group was discarded, which proves that it has never owned a shard."""
        return self.groups.get(GroupId(gid)) == DISCARDED

    def _resolve_address(self, member: GroupMember) -> GroupMember:
        registered = self.nodes.get(member.node)
        if registered is None or registered.client in ("", member.address):
            return member
        return GroupMember(member.node, registered.client)


class View(NamedTuple):
    """A configuration together with the current directory, as returned by the controller."""

    config: ShardConfig
    directory: Directory

    def members(self, gid: GroupId) -> tuple[GroupMember, ...]:
        """Return a group's members from the directory, else from the configuration, else ()."""
        found = self.directory.members(gid)
        group = None if found else self.config.group(gid)
        return found if group is None else group.members


class Access(NamedTuple):
    """The table of users and permissions, which the controller stores without interpreting it."""

    version: int
    """The table's version, or 0 if there is no table."""
    table: bytes


NO_ACCESS: Final = Access(0, b"")


def first_config(nshards: int) -> ShardConfig:
    """Return configuration 0, in which there are no groups and no shard has had an owner."""
    return ShardConfig(ConfigNumber(0), (NO_GROUP,) * nshards)


def next_config(
    config: ShardConfig,
    shards: Iterable[GroupId],
    groups: Mapping[GroupId, GroupInfo],
    known: Mapping[GroupId, GroupInfo],
) -> ShardConfig:
    """Return the configuration after `config`, carrying forward each shard's last owner.

    Args:
        shards: The new owner of each shard.
        groups: The groups in the new configuration.
        known: Every group that has ever joined. Those that have left but still hold shards become
            `departed`.
    """
    holders = config.holders
    departed = sorted({gid for gid in holders if gid != NO_GROUP and gid not in groups})
    return ShardConfig(
        ConfigNumber(config.number + 1),
        tuple(shards),
        groups,
        holders,
        {gid: known[gid] for gid in departed},
    )


def _frozen[K: Any, V](mapping: Mapping[K, V]) -> Mapping[K, V]:
    """Return a read-only copy, sorted by key."""
    return MappingProxyType(dict(sorted(mapping.items(), key=lambda item: item[0])))
