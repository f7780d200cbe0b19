"""Check that a group can commit without a stopped replica before that replica's data is deleted.

A divergent replica may be wrong in just one row. Its log may still be the only one besides the
leader's that holds an acknowledged write, because the third replica may be lagging or down. If its
data were deleted and the leader's disk then failed, that write would be lost permanently. The data
is therefore kept until other replicas have all of it.

The check relies on the replica having acknowledged nothing since it stopped. An entry that is
appended after that and then committed was stored by a quorum without it. Any replica that stores an
entry also has all earlier ones (the Log Matching property, Raft section 5.3).
"""

import asyncio
import logging
from collections.abc import Mapping
from typing import Final

from labrpc.errors import RpcError
from labrpc.transport import Transport
from shardkv.cluster.admin.operator import Operator
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.protocol.admin import BadAdmin, ReplicaStatus, leader_of
from shardkv.protocol.verify import MARK, AppendMarker, MarkerPosition

log = logging.getLogger("shardkv.verify_service")

CALL_SECONDS: Final = 2.0
COMMIT_SECONDS: Final = 1.0
"""How long the other voters get to commit the entry. If they do not, the caller retries."""


async def can_still_commit(
    transport: Transport, addresses: Mapping[str, str], gid: int, uuid: bytes
) -> bool:
    """Return whether the other voters of a group commit a newly appended entry.

    Args:
        addresses: The client address of each other voter, by node name.
    """
    others = Operator(transport, addresses)
    leader = await _find_leader(others, gid, uuid)
    if leader is None:
        return False
    to = addresses[leader[0]]
    try:
        mark = await call_node(
            transport, to, MARK, MarkerPosition, AppendMarker(gid, uuid), seconds=CALL_SECONDS
        )
    except (RpcError, BadAdmin) as error:
        log.debug("group %d: %s did not append the marker entry: %s", gid, leader[0], error)
        return False
    await asyncio.sleep(COMMIT_SECONDS)
    now = await _find_leader(others, gid, uuid)
    # Within one term, an index identifies a unique entry.
    return now is not None and now[1].term == mark.term and now[1].commit >= mark.index


async def _find_leader(others: Operator, gid: int, uuid: bytes) -> tuple[str, ReplicaStatus] | None:
    found = leader_of(gid, await others.observe())
    return found if found is not None and found[1].uuid == uuid else None
