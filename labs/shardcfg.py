"""Configurations for the 2025 lab: the assignment of 12 shards to groups, and rebalancing.

Rebalancing uses the production controller's code (`shardctrler.rebalance`), which follows the same
rules. A configuration here is the lab's mutable type, with a JSON text form. `labs.shardkv1`
converts it to the production type that groups apply.
"""

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from raft.types import GroupId
from shardctrler.rebalance import balance
from shardctrler.types import NO_GROUP, ShardId

NSHARDS: Final = 12
FIRST_NUMBER: Final = 1
GID1: Final = GroupId(1)
"""The group that initially owns every shard."""

_FNV_START, _FNV_PRIME = 0x811C9DC5, 0x01000193


def key2shard(key: bytes) -> ShardId:
    """Return the key's 32-bit FNV-1a hash modulo the number of shards."""
    value = _FNV_START
    for byte in key:
        value = ((value ^ byte) * _FNV_PRIME) & 0xFFFFFFFF
    return ShardId(value % NSHARDS)


class BadGroups(ValueError):
    """An invalid change of groups. The official lab exits the process in this case."""


class ShardConfig:
    """One configuration. `num` is 0 until the first group joins.

    Args:
        shards: The gid of each shard's group, or 0 if it is unassigned.
        groups: The server names of each group.
    """

    def __init__(
        self,
        num: int = 0,
        shards: Sequence[GroupId] = (NO_GROUP,) * NSHARDS,
        groups: Mapping[GroupId, Sequence[str]] | None = None,
    ) -> None:
        self.num = num
        self.shards = list(shards)
        self.groups = {gid: list(names) for gid, names in (groups or {}).items()}

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ShardConfig) and str(self) == str(other)

    __hash__ = None  # type: ignore[assignment]

    def __str__(self) -> str:
        """Return the text form, which is identical for equal configurations."""
        groups = {str(gid): self.groups[gid] for gid in sorted(self.groups)}
        return json.dumps({"Num": self.num, "Shards": self.shards, "Groups": groups})

    @classmethod
    def from_string(cls, text: str) -> "ShardConfig":
        fields = json.loads(text)
        groups = {GroupId(int(gid)): names for gid, names in fields["Groups"].items()}
        return cls(fields["Num"], fields["Shards"], groups)

    def copy(self) -> "ShardConfig":
        """Return a deep copy."""
        return ShardConfig(self.num, self.shards, self.groups)

    def join(self, groups: Mapping[GroupId, Sequence[str]]) -> bool:
        """Add groups and increment `num`. Return False, changing nothing, if one already exists.

        Raises:
            BadGroups: `groups` is empty, or a server is already in another group.
        """
        if not groups:
            raise BadGroups("join requires at least one group")
        if any(gid in self.groups for gid in groups):
            return False
        names = [
            name for taken in (self.groups, groups) for group in taken.values() for name in group
        ]
        if len(set(names)) != len(names):
            raise BadGroups(f"a server is in two groups: {sorted(names)}")
        self.groups.update({gid: list(group) for gid, group in groups.items()})
        self.num += 1
        return True

    def leave(self, gids: Collection[GroupId]) -> bool:
        """Remove groups and increment `num`. Return False, changing nothing, if one does not exist.

        Raises:
            BadGroups: `gids` is empty.
        """
        if not gids:
            raise BadGroups("leave requires at least one group")
        if any(gid not in self.groups for gid in gids):
            return False
        for gid in gids:
            del self.groups[gid]
        self.num += 1
        return True

    def rebalance(self) -> None:
        """Distribute the shards evenly over the groups, with the fewest moves."""
        self.shards = list(balance(self.shards, self.groups))

    def join_balance(self, groups: Mapping[GroupId, Sequence[str]]) -> bool:
        joined = self.join(groups)
        if joined:
            self.rebalance()
        return joined

    def leave_balance(self, gids: Collection[GroupId]) -> bool:
        left = self.leave(gids)
        if left:
            self.rebalance()
        return left

    def gid_servers(self, shard: ShardId) -> tuple[GroupId, list[str], bool]:
        """Return the shard's gid, that group's servers, and whether the group exists."""
        gid = self.shards[shard]
        return gid, self.groups.get(gid, []), gid in self.groups

    def is_member(self, gid: GroupId) -> bool:
        """Return whether any shard is assigned to the group."""
        return gid in self.shards

    def check(self, gids: Iterable[GroupId]) -> None:
        """Check that the configuration balances all shards over exactly these groups.

        Raises:
            AssertionError: The check failed.
        """
        expected = sorted(gids)
        assert sorted(self.groups) == expected, (
            f"got groups {sorted(self.groups)}, wanted {expected}"
        )
        if expected:
            assert set(self.shards) <= set(expected), (
                f"a shard is not assigned to a valid group: {self.shards}"
            )
            loads = [self.shards.count(gid) for gid in expected]
            assert max(loads) - min(loads) <= 1, f"not balanced: {self.shards}"
