"""Decides whether a group has the disk space to import shards.

The size of a shard is only an estimate, so the leader asks the voters for their free space as it
pulls (`ImportBudget`). It stops above their watermarks, so that the group still accepts writes.

A group with a full member stops pulling (`GroupServer.should_pull_shards`). But it applies the next
configuration only after its migrations have finished, and that configuration may be the one that
moves shards away. The group then continues as long as every full member confirms that it is still
far from running out of space. On a large disk, the space below the watermark holds many shards.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from labrpc.transport import Transport
from shardkv.common.limits import MIB
from shardkv.diagnosis.ask_nodes import try_call
from shardkv.group.migration.peers import RPC_SECONDS
from shardkv.protocol.heartbeats import HEARTBEAT, PackedHeartbeat
from shardkv.protocol.placement import Volume

FREE_BYTES_MIN: Final = 1024 * MIB
"""The free space that a full member must confirm.

It covers what can arrive before the next check, in the log and in the tables, and the temporary
files of a compaction.
"""
PERMIT_SECONDS: Final = 2.0
"""How long the group may pull after it has asked for a confirmation."""
HEADROOM_BYTES_MIN: Final = 16 * MIB
HEADROOM_BYTES_MAX: Final = 160 * MIB
UNFLUSHED_BYTES: Final = 36 * MIB
"""The most data that awaits a flush, which stores it in the log, LevelDB's WAL and a table."""
SILENT_SECONDS: Final = 30.0
"""How long a silent voter's last report counts. If it returns later, `CatchUpGuard` protects it."""
STEP_BYTES_MIN: Final = 2 * MIB
STEP_BYTES_MAX: Final = 32 * MIB
"""The bounds on how much a group pulls between two measurements."""
STEP_DIVISOR: Final = 16
"""A step takes a small part of the spare space: rows are stored twice, and groups share disks."""


def spare_bytes(volume: Volume, consumed: int = HEADROOM_BYTES_MAX) -> int:
    """Return the space that is left for an import that has taken `consumed` bytes of a volume.

    Flushing and compacting the new rows can briefly take as much space again.
    """
    headroom = min(HEADROOM_BYTES_MAX, HEADROOM_BYTES_MIN + consumed)
    return volume.free_bytes - max(headroom, volume.reserved_bytes)


class ImportBudget:
    """How much a group may pull for configuration `number` before it must measure again."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.bytes_left = STEP_BYTES_MIN
        self._pulled = 0
        self._free_max: dict[str, int] = {}
        self._reports: dict[str, tuple[Volume, float]] = {}

    def charge(self, size: int) -> None:
        self.bytes_left -= size
        self._pulled += size

    def renew(self, volumes: Mapping[str, Volume], now: float, *, may_use_reserve: bool) -> None:
        """Grant the next step, unless a volume has no space to spare."""
        spare = STEP_BYTES_MAX * STEP_DIVISOR
        self._reports |= {node: (volume, now + SILENT_SECONDS) for node, volume in volumes.items()}
        for node, (volume, expires_at) in self._reports.items():
            most = self._free_max[node] = max(self._free_max.get(node, 0), volume.free_bytes)
            consumed = most - volume.free_bytes  # includes unflushed rows: the log is uncompressed
            peak = HEADROOM_BYTES_MIN + 3 * min(self._pulled, consumed, UNFLUSHED_BYTES)
            if now < expires_at and not (may_use_reserve and volume.free_bytes >= FREE_BYTES_MIN):
                spare = min(spare, most - peak, spare_bytes(volume, consumed))
        self.bytes_left = max(STEP_BYTES_MIN, spare // STEP_DIVISOR) if spare > 0 else 0


async def have_reserve(transport: Transport, addresses: Sequence[str]) -> bool:
    """Return whether all these nodes confirm `FREE_BYTES_MIN`."""
    volumes = await fetch_volumes(transport, addresses)
    return all(to in volumes and volumes[to].free_bytes >= FREE_BYTES_MIN for to in addresses)


async def fetch_volumes(transport: Transport, addresses: Sequence[str]) -> dict[str, Volume]:
    """Return the volume of each node that responds."""
    beats = await asyncio.gather(
        *[
            try_call(transport, to, HEARTBEAT, PackedHeartbeat, seconds=RPC_SECONDS)
            for to in addresses
        ]
    )
    return {to: beat.volume for to, beat in zip(addresses, beats, strict=True) if beat is not None}
