"""Lock queues: the leader notifies a waiting client when its key reaches the front.

A lock is a queue of keys ordered by version (`shardkv/recipes/lock_queue.py`). A client
could list the keys and watch its predecessor. This RPC replaces both steps. The client sends it
concurrently with the put of its own key, and the leader responds as soon as it applies the entry
that makes that key the first.

**Why FIRST is correct.** The result comes from the applied state without a read barrier, so that
state may be stale, but it is committed. In it, the key exists and no key in the queue has a lower
version. New keys get higher versions (`lock_queue.py`), so none can ever precede it. The owner
finds out whether its key still exists by renewing it.

If the key does not exist yet, the leader checks for it after each applied batch for a short time.
After that, it waits only for a change of the key's predecessor, so a release wakes one waiter
instead of all.

**Listing a group's locks** (`locks_held`) does not scan all keys. Claims have a TTL, and clients
renew them at least once a minute. Except during the first minute after it starts, each replica has
therefore seen every live claim (`TtlTable.claims`).
"""

import asyncio
from collections.abc import Awaitable, Iterator
from typing import Final

from labrpc.admission.time_slice import Shed
from labrpc.calls import CALLER
from labrpc.transport import Transport
from raft.disk.range_heads import heads
from raft.disk.worker import resolve_future
from raft.ports import Reader
from shardctrler.types import ShardId
from shardkv.common.limits import MIB
from shardkv.common.types import Answer, Row
from shardkv.group.server.change_feed import ChangeFeed, ChangeFeedService
from shardkv.group.server.group import GroupServer
from shardkv.group.server.service import decode_or_refuse
from shardkv.group.statemachine.rows import DATA_KEY_BYTES, row_version
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.internal_keys import LOCK_CLAIM, form_of
from shardkv.protocol.kv import Status
from shardkv.protocol.locks import (
    QUEUE,
    LockInfo,
    QueueRequest,
    QueueStatus,
    decode_queue,
    encode_queue_status,
    lock_name,
)

APPEAR_SECONDS: Final = 1.0
"""How long the leader waits for an absent key to be written."""
KEYS_MAX: Final = 1_000
BYTES_MAX: Final = 4 * MIB
"""With `KEYS_MAX`, the limit on the queue size. A client must list a longer queue itself."""


class QueueService:
    """Serves lock queue requests for all groups on a node.

    Args:
        change_feed: Provides change notifications. Queue requests count toward its limit on pending
            requests.
    """

    def __init__(self, transport: Transport, change_feed: ChangeFeedService) -> None:
        self._change_feed = change_feed
        self._loop = asyncio.get_running_loop()
        transport.serve(QUEUE, self.queue)

    async def queue(self, body: bytes) -> bytes:
        """Handle a request for a key's position in a lock queue."""
        request = decode_or_refuse(decode_queue, body)
        change_feed = self._change_feed.feed_for(request.gid)
        if change_feed is None:
            return encode_queue_status(Status.NO_SUCH_GROUP)
        if not self._change_feed.has_capacity:
            return encode_queue_status(Status.BUSY)
        self._change_feed.pending += 1
        try:
            queue_status = await self._queue_status(change_feed, request)
        except Shed:
            return encode_queue_status(Status.BUSY)
        finally:
            self._change_feed.pending -= 1
        return encode_queue_status(Status.ANSWERED, queue_status)

    async def _queue_status(self, change_feed: ChangeFeed, request: QueueRequest) -> QueueStatus:
        """Return the key's status as soon as it is first in the queue or the request times out."""
        server = change_feed.server
        server.refresh_config(request.config_number)
        shard = server.routing(request.key)
        now = self._loop.time()
        appear_by, until = now + APPEAR_SECONDS, now + request.wait_ms / 1000

        def respond_or_wait() -> QueueStatus | Awaitable[object]:
            if not server.rsm.is_leader:
                return QueueStatus.UNKNOWN
            found = _find_predecessor(server, shard, request)
            if found is QueueStatus.ABSENT and self._loop.time() < appear_by:
                return self._next_batch(server, appear_by)
            if isinstance(found, bytes) and self._loop.time() < until:
                return change_feed.wait_for_key(found, until)
            return found if isinstance(found, QueueStatus) else QueueStatus.BEHIND

        while True:
            outcome = await server.reading.run(respond_or_wait, CALLER.get())
            if isinstance(outcome, QueueStatus):
                return outcome
            await outcome

    def _next_batch(self, server: GroupServer, until: float) -> Awaitable[None]:
        """Wait until the next batch is applied, or until time `until`."""
        batch: asyncio.Future[None] = self._loop.create_future()
        server.rsm.batch_waiters.append(batch)
        # Every acquisition waits here, and a timer costs less than `asyncio.timeout_at`.
        timer = self._loop.call_at(until, resolve_future, batch, None)
        batch.add_done_callback(lambda _: timer.cancel())
        return batch


def _find_predecessor(
    server: GroupServer, shard: ShardId, request: QueueRequest
) -> QueueStatus | bytes:
    """Return the key's predecessor, or the key's status if it has none.

    The caller must act on the result within the same event loop iteration.
    """
    machine = server.machine
    (span,) = machine.spans([shard], [None], request.prefix)
    if isinstance(span, Answer) or machine.first_locked([shard], [span]) is not None:
        return QueueStatus.UNKNOWN
    reader = server.replica.store.reader
    row_key = machine.shards[shard].data_prefix + request.key
    row = reader.get(row_key)
    if row is None:
        return QueueStatus.ABSENT  # avoids scanning the queue and its tombstones
    (queue,) = heads(reader, [span], KEYS_MAX, BYTES_MAX, DATA_KEY_BYTES)
    if not queue.is_complete:
        return QueueStatus.UNKNOWN
    own_version = row_version(row_key, row)
    versions = [(row_version(key, each), key) for key, each in queue.rows]
    earlier = [each for each in versions if each[0] < own_version]
    if not earlier:
        return QueueStatus.FIRST
    _, predecessor = max(earlier)
    # Any other key may be an ordinary one, for which the client must not wait (`lock_queue.py`).
    is_claim = form_of(predecessor) is LOCK_CLAIM
    return predecessor if is_claim else QueueStatus.UNKNOWN


def locks_held(machine: StoreMachine, rows: Reader) -> Iterator[LockInfo]:
    """Yield the locks whose claims are in the shards served here."""
    for number in range(machine.nshards):
        shard = ShardId(number)
        ttls = machine.ttl_table(shard)
        if ttls is None or not ttls.claims:
            continue
        queues: dict[bytes, list[Row]] = {}
        for key in [*ttls.claims]:
            found = machine.row_with_ttl(rows, shard, key)
            if isinstance(found, Answer):
                continue
            row, entry = found
            name = lock_name(key)
            if entry is None or name is None:
                ttls.claims.pop(key, None)  # released, or no longer a claim
            else:
                queues.setdefault(name, []).append(row)
        for name, claims in queues.items():
            first = min(claims, key=lambda row: row.version)
            yield LockInfo(name, first.value or b"", first.version, len(claims) - 1)
