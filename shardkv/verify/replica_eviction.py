"""Whether a group goes on without a replica that has stopped for good. Only then may its data go.

What is wrong about the replica is one shard, or a row of it. Its log may still be the only other
one that holds what its leader had acknowledged: the third replica may lag, or be down. If the data
went then, and the leader's disk with it, acknowledged writes would be lost for ever. So the data
stays until somebody else has all of it.

How that is known: since this replica stopped, it has acknowledged nothing. So an entry that was put
into the log after that, and is committed, was stored by a majority without it. Whoever stores an
entry has all those before it (log matching, Raft section 5.3).
"""

import asyncio
import logging
from collections.abc import Mapping
from typing import Final

from labrpc.errors import RpcError
from labrpc.transport import Address, Transport
from shardkv.admin.operator import Operator
from shardkv.protocol import admin
from shardkv.protocol.admin import BadAdmin, ReplicaStatus, leader_of
from shardkv.protocol.verify import MARK, Mark, Marked

log = logging.getLogger("shardkv.verify_service")

CALL_SECONDS: Final = 2.0
COMMIT_SECONDS: Final = 1.0
"""How long the others have to commit the entry. If that is too short, they are asked again."""


async def can_still_commit(
    transport: Transport, places: Mapping[str, str], gid: int, uuid: bytes
) -> bool:
    """Whether the others of a group commit what comes now.

    Args:
        places: Where the other voters take clients' calls, by node.
    """
    others = Operator(transport, places)
    leads = await _leader(others, gid, uuid)
    if leads is None:
        return False
    try:
        body = await transport.call(
            Address(places[leads[0]]), MARK, admin.encode(Mark(gid, uuid)), timeout=CALL_SECONDS
        )
        mark = admin.decode_reply(Marked, body)
    except (RpcError, BadAdmin) as error:
        log.debug("group %d: %s did not append the marker entry: %s", gid, leads[0], error)
        return False
    await asyncio.sleep(COMMIT_SECONDS)
    now = await _leader(others, gid, uuid)
    # Within one term an index names one entry.
    return now is not None and now[1].term == mark.term and now[1].commit >= mark.index


async def _leader(others: Operator, gid: int, uuid: bytes) -> tuple[str, ReplicaStatus] | None:
    found = leader_of(gid, await others.observe())
    return found if found is not None and found[1].uuid == uuid else None
