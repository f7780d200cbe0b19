"""Decides whether a group may import shards into the space below the low disk watermark.

A group with a full member stops pulling (`GroupServer.should_pull_shards`). But it applies the next
configuration only after its migrations have finished, and that configuration may be the one that
moves shards away. The group then continues as long as every full member confirms that it is still
far from running out of space. On a large disk, the space below the watermark holds many shards.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from labrpc.transport import Transport
from shardkv.diagnosis.ask_nodes import try_call
from shardkv.limits import MIB
from shardkv.migration.peers import RPC_SECONDS
from shardkv.protocol.placement import BEAT_3, StorageHeartbeat

FREE_BYTES_MIN: Final = 1024 * MIB
"""The free space that a full member must confirm.

It covers what can arrive before the next check, in the log and in the tables, and the temporary
files of a compaction.
"""
PERMIT_SECONDS: Final = 2.0
"""How long the group may pull after it has asked for a confirmation."""


async def have_reserve(transport: Transport, addresses: Sequence[str]) -> bool:
    """Return whether all these nodes confirm `FREE_BYTES_MIN`. Versions up to 0.5.0 never do."""
    beats = await asyncio.gather(
        *[
            try_call(transport, to, BEAT_3, StorageHeartbeat, seconds=RPC_SECONDS)
            for to in addresses
        ]
    )
    return all(beat is not None and beat.volume.free_bytes >= FREE_BYTES_MIN for beat in beats)
