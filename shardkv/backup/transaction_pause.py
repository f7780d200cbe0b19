"""A group stands still for a backup: it begins no transaction over several groups.

`backup/create.py` says what that is for. One that was let in before may still come; then the leader
says something else when it is asked again, and the backup begins anew.
"""

import asyncio
from typing import Final

from shardkv.protocol.backup import LeaderState, PendingParticipant
from shardkv.server.group import GroupServer

PARTICIPANTS_SECONDS: Final = 1.0
"""So long a group waits for the parts that it has. They are finished in milliseconds, unless a
client died."""
LOOK_SECONDS: Final = 0.01


async def stand_still(server: GroupServer, seconds: float) -> LeaderState | None:
    """How a group's leader stands once it has no part of a transaction, or will not be rid of it
    soon; None: another one leads.

    Raises:
        RaftError: nobody confirmed that this one still leads.
    """
    loop = asyncio.get_running_loop()
    until = loop.time() + PARTICIPANTS_SECONDS
    server.door.stand_still(seconds)
    while True:
        await server.rsm.read()
        if not server.rsm.leads:
            return None
        machine = server.machine
        waiting = tuple([PendingParticipant(shard, id_.home) for shard, id_, _ in machine.parts()])
        if not waiting or loop.time() > until:
            return LeaderState(
                machine.level,
                server.replica.core.term,
                machine.number,
                machine.unsettled_count,
                machine.parts_made,
                waiting[:100],
            )
        await asyncio.sleep(LOOK_SECONDS)
