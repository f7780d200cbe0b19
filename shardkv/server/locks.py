"""The leader of a group tells whoever waits in a queue of keys when its turn comes.

A lock is such a queue (`shardkv/client/recipes/lock_queue.py`). Its clients could list the keys and
watch the one before theirs. Here one message does for both: it is sent beside the put of the
client's own key, and is answered by the very entry that made this key the first.

**Why FIRST is true.** It is read from what is applied here, without a read barrier, so the state
may be an old one; but it is one that the group was in. In that state the key is there, and none
with a lower version. New keys get higher versions (`lock_queue.py`), so none ever comes before it.
Whether the key is still there is for its owner to know, who renews it.

A key that is not there yet is looked for after each batch, for a moment. Then only a change of the
key just before it is waited for: who leaves the queue wakes one, and not all.

**The locks of a group** are found without a list of all keys (`locks_held`). Claims have a ttl, and
their clients renew them at least once a minute. So each replica has seen all that are alive
(`Lifetimes.claims`), but for the first minute after it was started.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from labrpc.errors import Refused
from labrpc.transport import Transport
from raft.disk.range_heads import heads
from raft.ports import Reader
from shardctrler.types import ShardId
from shardkv.limits import MIB
from shardkv.protocol.kv import BadFrame, Status
from shardkv.protocol.locks import (
    QUEUE,
    LockInfo,
    QueueQuestion,
    QueueStatus,
    decode_queue,
    encode_standing,
    lock_of,
)
from shardkv.server.change_feed import ChangeFeed, ChangeFeedService
from shardkv.server.group import GroupServer
from shardkv.server.service import INVALID
from shardkv.statemachine.rows import DATA, DATA_KEY_BYTES, row_version
from shardkv.statemachine.store_machine import StoreMachine
from shardkv.types import Answer, Row

APPEAR_SECONDS: Final = 1.0
"""How long a key is looked for that is not there."""
KEYS_MAX: Final = 1_000
BYTES_MAX: Final = 4 * MIB
"""A longer queue is to be listed."""


class QueueService:
    """Answers for all groups of a node.

    Args:
        news: Knows who waits for changes of the groups' keys. Questions count among its own.
    """

    def __init__(self, transport: Transport, news: ChangeFeedService) -> None:
        self._news = news
        self._loop = asyncio.get_running_loop()
        transport.serve(QUEUE, self.queue)

    async def queue(self, body: bytes) -> bytes:
        """Answer who waits in a queue."""
        try:
            question = decode_queue(body)
        except BadFrame as error:
            raise Refused(INVALID, str(error)) from None
        news = self._news.of(question.gid)
        if news is None:
            return encode_standing(Status.NO_SUCH_GROUP)
        if not self._news.has_room:
            return encode_standing(Status.BUSY)
        self._news.questions += 1
        try:
            standing = await self._standing(news, question)
        finally:
            self._news.questions -= 1
        return encode_standing(Status.ANSWERED, standing)

    async def _standing(self, news: ChangeFeed, question: QueueQuestion) -> QueueStatus:
        """Where the key stands, as soon as it is the first or the time is over."""
        server = news.server
        server.look_for(question.config_number)
        shard = server.routing(question.key)
        now = self._loop.time()
        appears, until = now + APPEAR_SECONDS, now + question.wait_ms / 1000
        while server.rsm.leads:
            found = _before(server, shard, question)
            if found is QueueStatus.ABSENT and self._loop.time() < appears:
                await self._next_batch(server, appears)
            elif isinstance(found, bytes) and self._loop.time() < until:
                await news.change_of(found, until)
            else:
                return found if isinstance(found, QueueStatus) else QueueStatus.BEHIND
        return QueueStatus.UNKNOWN

    async def _next_batch(self, server: GroupServer, until: float) -> None:
        """Return when more has been applied, and at `until` at the latest."""
        batch = self._loop.create_future()
        server.rsm.next_batch.append(batch)
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until):
                await batch


def _before(server: GroupServer, shard: ShardId, question: QueueQuestion) -> QueueStatus | bytes:
    """The key just before this one, by what is applied here; or where it stands, if there is none.
    To be called in one step of the loop with what follows from it."""
    machine = server.machine
    (span,) = machine.spans([shard], [None], question.prefix)
    if isinstance(span, Answer) or machine.first_locked([shard], [span]) is not None:
        return QueueStatus.UNKNOWN
    reader = server.replica.store.reader
    row_key = machine.extent(shard)[0] + DATA + question.key
    row = reader.get(row_key)
    if row is None:
        return QueueStatus.ABSENT  # known without a walk over the queue, and over all that left it
    (queue,) = heads(reader, [span], KEYS_MAX, BYTES_MAX, DATA_KEY_BYTES)
    if not queue.ended:
        return QueueStatus.UNKNOWN
    mine = row_version(row_key, row)
    versions = [(row_version(key, each), key) for key, each in queue.rows]
    return max([each for each in versions if each[0] < mine], default=(0, QueueStatus.FIRST))[1]


def locks_held(machine: StoreMachine, rows: Reader) -> Iterator[LockInfo]:
    """The locks whose claims lie in shards that are served here."""
    for number in range(machine.nshards):
        shard = ShardId(number)
        lives = machine.lifetimes(shard)
        if lives is None or not lives.claims:
            continue
        queues: dict[bytes, list[Row]] = {}
        for key in [*lives.claims]:
            found = machine.row_with_ttl(rows, shard, key)
            if isinstance(found, Answer):
                continue
            row, life = found
            name = lock_of(key)
            if life is None or name is None:
                lives.claims.pop(key, None)  # it was released, or is no claim any more
            else:
                queues.setdefault(name, []).append(row)
        for name, claims in queues.items():
            first = min(claims, key=lambda row: row.version)
            yield LockInfo(name, first.value or b"", first.version, len(claims) - 1)
