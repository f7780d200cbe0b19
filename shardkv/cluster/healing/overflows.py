"""Remembers where a replica did not fit, so that a wrong estimate is not tried forever."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from shardctrler.types import CONTROLLER
from shardkv.cluster.healing.cluster_view import GroupView, NodeView
from shardkv.group.migration.reserve import spare_bytes

STALLED_SECONDS: Final = 20.0
"""How long a migration may wait for its log to be trimmed before the disks count as too small."""
FIRST_RETRY_SECONDS: Final = 60.0
"""The first retry comes soon, because another program may have filled the disk for a moment."""
RETRY_SECONDS: Final = 6 * 3600.0
MORE_SPACE_FACTOR: Final = 1.25
"""A node with this much more free space than before the failed attempt is tried again at once."""


def blocks_migration(group: GroupView, node: NodeView | None) -> bool:
    """Return whether a group's incoming shards are stalled, and a node lacks the space for them."""
    if node is None or not node.running or group.stalled_seconds < STALLED_SECONDS:
        return False
    return spare_bytes(node.volume) <= 0


class _Overflow(NamedTuple):
    replica: int
    free_bytes: int
    retry_at: float


class Overflows:
    """The failed attempts that one healer has seen, including those of operators."""

    def __init__(self) -> None:
        self._free_before: dict[tuple[int, str], int] = {}
        self._failed: dict[tuple[int, str], _Overflow] = {}

    def observe(
        self, group: GroupView, nodes: Mapping[str, NodeView], now: float
    ) -> tuple[str, ...]:
        """Return the nodes that must not get a replica of the group now."""
        held = {m.node: m.replica for m in group.members if m.replica not in group.wiped}
        found = []
        for name, node in nodes.items() if group.leader and group.gid != CONTROLLER else ():
            if not node.running:
                continue
            key, free = (group.gid, name), node.volume.free_bytes
            last = self._failed.get(key)
            is_full = not node.has_disk_space or blocks_migration(group, node)
            if name not in held:
                self._free_before[key] = free
            elif is_full and (last is None or last.replica != held[name]):
                at = now + (RETRY_SECONDS if last else FIRST_RETRY_SECONDS)
                tried = max(self._free_before.get(key, free), last.free_bytes if last else 0)
                self._failed[key] = _Overflow(held[name], tried, at)
            fits = not (is_full or group.is_migrating or group.changing) and name in held
            if last and (fits or last.replica in group.wiped):  # A wiped node has a new disk.
                del self._failed[key]
            elif last and now < last.retry_at and free < last.free_bytes * MORE_SPACE_FACTOR:
                found.append(name)
        return tuple(found)
