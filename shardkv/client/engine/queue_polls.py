"""Long polls for a key's position in a lock's queue (`protocol/locks.py`)."""

import asyncio
from typing import Final

from labrpc.errors import RpcError
from shardkv.client.engine.leaders import LeaderMoved
from shardkv.client.engine.operations import Operations
from shardkv.protocol.kv import BadFrame, encode_message
from shardkv.protocol.locks import QUEUE, QueueRequest, QueueStatus, decode_queue_status

QUEUE_SECONDS: Final = 5.0
"""How long a leader holds a long poll for a position in a lock queue."""
RESPONSE_SECONDS: Final = 2.0
"""Time allowed for the response in addition to that wait."""
LOCK_POLLS_MAX: Final = 256
"""Maximum number of concurrent long polls for locks.

They share a connection with all other requests, and it allows only a limited number of concurrent
calls.
"""


async def queue_status(
    engine: Operations, prefix: bytes, key: bytes, seconds: float
) -> QueueStatus:
    """Wait up to `seconds` for a key to be first in the single-shard queue under `prefix`.

    Returns:
        The key's status. `UNKNOWN` means that the leader did not report it, so the caller must
        list the queue.
    """
    shared, network, loop = engine.shared, engine.network, asyncio.get_running_loop()
    view, routing = shared.view.view, shared.view.routing
    if view is None or routing is None or shared.lock_polls >= LOCK_POLLS_MAX:
        return QueueStatus.UNKNOWN
    shard = routing(key)
    gid = engine.locate([shard])[shard]
    leader = network.leaders.known.get(gid)
    until = loop.time() + seconds
    shared.lock_polls += 1
    try:
        while leader is not None:
            wait_ms = int(min(max(until - loop.time(), 0.0), QUEUE_SECONDS) * 1000)
            body = encode_message(QueueRequest(gid, view.config.number, wait_ms, prefix, key))
            timeout = wait_ms / 1000 + RESPONSE_SECONDS
            try:
                reply = await network.leaders.call(
                    network.transport, gid, leader, QUEUE, body, timeout, is_poll=True
                )
                return decode_queue_status(reply)
            except LeaderMoved as moved:
                leader = moved.leader if loop.time() < until else None
            except RpcError, BadFrame:
                break
        return QueueStatus.UNKNOWN
    finally:
        shared.lock_polls -= 1
