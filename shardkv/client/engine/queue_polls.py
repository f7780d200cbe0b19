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


class QueuePolls:
    """The long polls of one client."""

    def __init__(self, engine: Operations) -> None:
        self.engine = engine
        self._loop = asyncio.get_running_loop()
        self._lock_polls = 0  # Number of long polls in flight.

    async def queue_status(self, prefix: bytes, key: bytes, seconds: float) -> QueueStatus:
        """Wait up to `seconds` for a key to be first in the single-shard queue under `prefix`.

        Returns:
            The key's status. `UNKNOWN` means that the leader did not report it, so the caller must
            list the queue.
        """
        cluster, network = self.engine.shared.view, self.engine.network
        view, routing = cluster.view, cluster.routing
        if view is None or routing is None or self._lock_polls >= LOCK_POLLS_MAX:
            return QueueStatus.UNKNOWN
        shard = routing(key)
        gid = self.engine.locate([shard])[shard]
        leader = network.leaders.known.get(gid)
        until = self._loop.time() + seconds
        self._lock_polls += 1
        try:
            while leader is not None:
                wait_ms = int(min(max(until - self._loop.time(), 0.0), QUEUE_SECONDS) * 1000)
                body = encode_message(QueueRequest(gid, view.config.number, wait_ms, prefix, key))
                timeout = wait_ms / 1000 + RESPONSE_SECONDS
                try:
                    reply = await network.leaders.call(
                        network.transport, gid, leader, QUEUE, body, timeout, is_poll=True
                    )
                    return decode_queue_status(reply)
                except LeaderMoved as moved:
                    leader = moved.leader if self._loop.time() < until else None
                except (RpcError, BadFrame):
                    break
            return QueueStatus.UNKNOWN
        finally:
            self._lock_polls -= 1
