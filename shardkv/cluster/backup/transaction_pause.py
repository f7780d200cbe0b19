"""Pause new cross-group transactions in a group while a backup takes its cut.

`backup/staggered.py` explains why. A transaction admitted before the pause may still be applied.
The leader then reports a different state at the second query, and the backup retries.
"""

import asyncio
from typing import Final

from shardkv.group.server.group import GroupServer
from shardkv.protocol.backup import LeaderState, PendingParticipant

PARTICIPANTS_SECONDS: Final = 1.0
"""How long a group waits for its prepared participants to be resolved.

Resolution takes milliseconds unless a client has died.
"""
POLL_SECONDS: Final = 0.01


async def pause_transactions(server: GroupServer, seconds: float) -> LeaderState | None:
    """Pause transactions and return the leader's state once it has no prepared participant.

    After `PARTICIPANTS_SECONDS`, the state is returned with the remaining participants. The result
    is None if this replica is not the leader.

    Raises:
        RaftError: A quorum did not confirm this replica's leadership.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + PARTICIPANTS_SECONDS
    server.proposal_filter.pause_transactions(seconds)
    while True:
        await server.rsm.read()
        if not server.rsm.is_leader:
            return None
        machine = server.machine
        prepared = machine.prepared_parts()
        waiting = tuple([PendingParticipant(shard, id_.home) for shard, id_, _ in prepared])
        if not waiting or loop.time() > deadline:
            return LeaderState(
                machine.level,
                server.replica.core.term,
                machine.config_number,
                machine.migrating_count,
                machine.parts_prepared,
                waiting[:100],
            )
        await asyncio.sleep(POLL_SECONDS)
