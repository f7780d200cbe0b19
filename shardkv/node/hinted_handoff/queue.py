"""A node's queue of hinted writes: the I/O around the rules in `writes.py`.

A write goes to its group as long as the group responds. The node stores it as a hint immediately if
the local replica has no leader or the group has left an earlier write unanswered, and otherwise
after `QUORUM_WAIT_SECONDS`.

Memory always holds the newest state of the queue, and the disk receives the same changes in the
same order. Nothing is acknowledged or resent before it has been fsynced. After a crash, the node
therefore resumes from a state that it was really in, and retries only requests that the group can
deduplicate.

Each shard with queued writes has one task. It retries a single write until the group responds,
which may take days, and then delivers the others, `CONCURRENT_DELIVERIES` at a time.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Final

from labrpc.backoff import Backoff
from raft.disk.records import APPLICATION
from raft.host.background import (
    cancel_and_wait,
    start_background_task,
    start_supervised_task,
    wait_for_event,
    wait_shielded,
)
from raft.ports import Disk, Write
from shardctrler.types import ShardId
from shardkv.client.engine.deliveries import (
    Deliveries,
    Delivery,
    DeliveryCanceled,
    OutcomeExpired,
    Superseded,
)
from shardkv.client.engine.operations import Operations
from shardkv.client.engine.row_reads import read_row
from shardkv.common.routing import Routing
from shardkv.common.types import SessionId
from shardkv.errors import OutcomeUnknown, ShardKVError, Unavailable
from shardkv.node.hinted_handoff import writes
from shardkv.node.hinted_handoff.replicas import KeyState, Replicas
from shardkv.node.hinted_handoff.rows import encode_hints, load_hints
from shardkv.node.hinted_handoff.view import REMOTE_READ_SECONDS, NodeView, size_of
from shardkv.node.hinted_handoff.writes import DedupId, Hint, KeyHints
from shardkv.protocol.commands import NO_BASE, NO_STAMP, BaseVersion, WriteStamp
from shardkv.protocol.hinted_handoff import (
    HINTED_BYTES_MAX,
    HINTED_KEYS_MAX,
    ID_BYTES,
    Conflict,
    HintedReply,
    HintedStatus,
    HintQueueStatus,
    is_covered,
)

log = logging.getLogger("shardkv.hinted_handoff")

QUORUM_WAIT_SECONDS: Final = 2.0
"""How long a group may take to respond before a write is hinted; longer than an election."""
QUORUM_WAIT_SHARE: Final = 0.7
"""The largest share of the caller's timeout that is spent waiting for the group."""
CONDITIONAL_ATTEMPTS: Final = 3
"""After this many conflicts in a row, the write is sent as an ordinary one and is never hinted."""
CONCURRENT_DELIVERIES: Final = 32
"""How many writes of one shard are delivered concurrently."""
RETRY_SECONDS: Final = 1.0
"""The delay before retrying a write after a transient error, such as a full disk."""


@dataclass(slots=True)
class _KeyLock:
    """A lock that serializes the writes to one key."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    drained: asyncio.Event = field(default_factory=asyncio.Event)
    waiting: int = 0


class HintedWriteQueue:
    """The queue that accepts writes with `consistency="one"`, and hints and delivers them.

    Args:
        node: This node's name.
        prefixes: The prefixes of the keys that accept hinted writes.
        disk: A disk that fsyncs every write. The queue owns the rows that start with `APPLICATION`.
        deliveries: Sends writes to their groups. The queue closes it.
        reads: Reads keys of which this node has no replica. The queue closes it.
        routing: Maps a key to its shard.
        wall_ms: The wall clock, used only to report the age of the queue.
        has_disk_space: Returns whether the disk has free space for client writes.
        is_durable: Returns whether a restart would find the writes that have been synced.

    Attributes:
        is_stopping: Whether the node is shutting down, so that remote clients should use another
            node.
        counts: The number of writes that were hinted ("kept"), were applied to their key
            ("delivered") or became siblings ("copied"), and of deletes among the siblings
            ("dropped").
    """

    def __init__(
        self,
        node: str,
        prefixes: Sequence[str],
        *,
        disk: Disk,
        deliveries: Deliveries,
        reads: Operations,
        replicas: Replicas,
        routing: Routing,
        rng: Random,
        wall_ms: Callable[[], int],
        has_disk_space: Callable[[], bool] = lambda: True,
        is_durable: Callable[[], bool] = lambda: True,
    ) -> None:
        self.node = node
        self.prefixes = tuple(prefixes)
        self.is_stopping = False
        self.counts = dict.fromkeys(("kept", "delivered", "copied", "dropped"), 0)
        self._covered = tuple(prefix.encode() for prefix in prefixes)
        self._disk = disk
        self._deliveries = deliveries
        self._reads = reads
        self._replicas = replicas
        self._routing = routing
        self._rng = rng
        self._view = NodeView(replicas, reads, routing)
        self._wall_ms = wall_ms
        self._has_disk_space = has_disk_space
        self._is_durable = is_durable
        self._loop = asyncio.get_running_loop()
        self._hints: dict[bytes, KeyHints] = {}
        self._shards: dict[ShardId, dict[bytes, None]] = {}  # the queued keys of each shard
        self._size = 0
        self._damaged = 0
        self._key_locks: dict[bytes, _KeyLock] = {}
        self._no_writers = asyncio.Event()
        self._in_flight: dict[bytes, Delivery] = {}
        self._delivery_tasks: dict[ShardId, asyncio.Task[None]] = {}
        self._unresponsive: dict[ShardId, None] = {}  # shards whose groups are unresponsive
        self._background_tasks: list[asyncio.Task[None]] = []
        self._closed = False

    def open(self) -> None:
        """Load the writes that an earlier process queued, and start delivering them."""
        for key, hints in load_hints(self._disk):
            if hints is None:
                self._damaged += 1
                log.error("the hinted write of %r is damaged and cannot be delivered", key)
            else:
                self._enqueue(key, hints)
        self._warn()
        if self.prefixes:
            self._background_tasks = [
                start_supervised_task(
                    self._replicas.flush_periodically, "replicas are flushed less often"
                ),
                start_supervised_task(
                    self._track, "shards do not track the hinted handoff prefixes"
                ),
            ]

    async def _track(self) -> None:
        await self._replicas.track_prefixes(self._covered)

    def _warn(self) -> None:
        for warning in self.status().warnings:
            log.warning("%s", warning)

    async def close(self) -> None:
        """Let the writes in progress finish or be hinted, then stop. The queue stays on disk."""
        self.is_stopping = True
        if self._key_locks:
            self._no_writers.clear()
            # The callers that remain after this get an error.
            await wait_for_event(self._no_writers, QUORUM_WAIT_SECONDS + REMOTE_READ_SECONDS)
        self._closed = True
        self._warn()
        await cancel_and_wait(*self._background_tasks, *self._delivery_tasks.values())
        await self._deliveries.close()
        await self._reads.close()

    def covers(self, key: bytes) -> bool:
        """Return whether this node accepts hinted writes to the key."""
        return is_covered(key, self._covered)

    def status(self) -> HintQueueStatus:
        now = self._wall_ms()
        age = max(0, now - min((hints.since_ms for hints in self._hints.values()), default=now))
        return HintQueueStatus(
            self.node, self.prefixes, len(self._hints), self._size, age, self._damaged
        )

    # Reads

    async def read(self, key: bytes, seconds: float, stamp: WriteStamp = NO_STAMP) -> HintedReply:
        """Return the key's state as this node knows it, however stale.

        Args:
            stamp: The stamp of the reader's last acknowledged write to the key.

        Raises:
            Unavailable: The node has no replica of the key, and no other replica responds.
        """
        if (reply := self.read_locally(key, stamp)) is not None:
            return reply
        seconds = min(seconds / 2, REMOTE_READ_SECONDS)
        state = await self._view.read(key, seconds, stamp, has_quorum=self._is_responsive(key))
        return self._read_reply(state, stamp)

    def read_locally(self, key: bytes, stamp: WriteStamp) -> HintedReply | None:
        """Like `read`, but return None if another node must be asked."""
        hints = self._hints.get(key)
        if hints is not None:
            is_superseded = stamp.follows(hints.newest.stamp)
            status = HintedStatus.SUPERSEDED if is_superseded else HintedStatus.DONE
            return HintedReply(status, value=hints.newest.value, node=self.node)
        state = self._view.local_state(key)
        return None if state is None else self._read_reply(state, stamp)

    def peek(self, key: bytes, stamp: WriteStamp = NO_STAMP) -> HintedReply:
        """Return the key's state in a local replica, on behalf of a node that has no replica."""
        state = self._replicas.key_state(key)
        if state is None:
            return HintedReply(HintedStatus.NOT_HERE)
        return self._read_reply(state, stamp)

    def _read_reply(self, state: KeyState, reader: WriteStamp) -> HintedReply:
        status = HintedStatus.SUPERSEDED if reader.follows(state.stamp) else HintedStatus.DONE
        return HintedReply(
            status, state.base.version, state.value, self.node, "", state.base, state.changed_at
        )

    def _is_responsive(self, key: bytes) -> bool:
        """Return whether the key's group is likely to respond."""
        return self._replicas.may_have_leader(key) and self._routing(key) not in self._unresponsive

    # Writes

    async def write(
        self,
        key: bytes,
        value: bytes | None,
        seconds: float,
        own_base: BaseVersion = NO_BASE,
        stamp: WriteStamp = NO_STAMP,
    ) -> HintedReply:
        """Write a key through its group, or hint the write. A value of None deletes the key.

        Args:
            own_base: The state in which the client's own last write left the key.

        Raises:
            Unavailable: The write was neither applied nor hinted.
            OutcomeUnknown: The write may have been applied, and is not hinted.
            ShardKVError: Any other error of `AsyncStore.put`.
        """
        deadline = self._loop.time() + seconds
        key_lock = self._key_locks.get(key)
        if key_lock is None:
            key_lock = self._key_locks[key] = _KeyLock()
        key_lock.waiting += 1
        try:
            async with asyncio.timeout_at(deadline):
                await key_lock.lock.acquire()
            try:
                return await self._write(key, Hint(value, own_base, stamp), deadline)
            finally:
                key_lock.lock.release()
        except Superseded:
            return HintedReply(HintedStatus.SUPERSEDED, node=self.node)
        except TimeoutError:
            raise Unavailable(
                "timed out waiting for other writes to the same key; the write was not applied"
            ) from None
        finally:
            key_lock.waiting -= 1
            if not key_lock.waiting:
                del self._key_locks[key]
                if not self._key_locks:
                    self._no_writers.set()

    async def _write(self, key: bytes, hint: Hint, deadline: float) -> HintedReply:
        now = self._loop.time()
        until = now + min(QUORUM_WAIT_SECONDS, QUORUM_WAIT_SHARE * (deadline - now))
        if key in self._hints:
            return await self._write_behind(key, hint, until)
        with suppress(ShardKVError):  # the base stays unknown, so a conflict is more likely
            state = await self._view.key_state(key, min(REMOTE_READ_SECONDS, (until - now) / 2))
            hint = hint._replace(base=state.base.or_newer(hint.base))
        base = hint.base
        for _ in range(CONDITIONAL_ATTEMPTS):
            if not self._is_responsive(key) or self._loop.time() >= until:
                return await self._store_hints(key, KeyHints(head=hint, since_ms=self._wall_ms()))
            attempt = await self._attempt(key, hint, base, until)
            if not attempt.future.done():
                return await self._hint_attempt(key, hint, attempt)
            try:
                return self._finish_attempt(key, hint, attempt)
            except Conflict as conflict:
                base = conflict.current
        return await self._overwrite(key, hint, deadline)

    async def _write_behind(self, key: bytes, hint: Hint, until: float) -> HintedReply:
        """Queue a write behind the key's hinted writes, whose base it inherits.

        If the group responds, wait until the queue is empty. Without this backpressure a key that
        is written continuously would stay queued, and hold up the other keys of its shard.
        """
        hints, drained = self._hints[key], self._key_locks[key].drained
        if hint.stamp.is_covered_by(hints.newest.stamp):
            raise Superseded
        drained.clear()
        hints = writes.with_hint(hints, hint)
        reply = await self._store_hints(key, hints)
        if hints.newest.stamp != hint.stamp:
            reply = reply._replace(status=HintedStatus.FORKED)
        if key in self._in_flight and self._is_responsive(key):
            is_drained = await wait_for_event(drained, until - self._loop.time())
            if not is_drained and key in self._hints:
                self._unresponsive[self._routing(key)] = None
        return reply

    async def _attempt(
        self, key: bytes, hint: Hint, base: BaseVersion | None, until: float
    ) -> Delivery:
        """Send a write, and return when its group has responded or the deadline has passed."""
        attempt = Delivery(self._loop.create_future(), key, hint.value, base, hint.stamp)
        self._deliveries.deliver(attempt)
        try:
            await asyncio.wait([attempt.future], timeout=until - self._loop.time())
        except asyncio.CancelledError:
            self._deliveries.withdraw(attempt)  # it has no deadline of its own
            raise
        return attempt

    async def _overwrite(self, key: bytes, hint: Hint, deadline: float) -> HintedReply:
        """Write a contended key unconditionally, after its group has reported several conflicts.

        This request can overwrite any value whenever it arrives, so it is never reported as hinted.
        Only a new unique value still conflicts. Its client must verify it and write to the group.
        """
        attempt = await self._attempt(key, hint, None, deadline)
        if attempt.future.done():
            with suppress(Conflict):
                return self._finish_attempt(key, hint, attempt)
            return HintedReply(HintedStatus.NOT_HERE)
        self._deliveries.withdraw(attempt)
        if attempt.maybe_applied:
            raise OutcomeUnknown(
                "the key's group stopped responding; the write may have been applied"
            )
        raise Unavailable("the key's group stopped responding; the write was not applied")

    def _finish_attempt(self, key: bytes, hint: Hint, attempt: Delivery) -> HintedReply:
        """Return or raise the group's response to an attempt."""
        self._unresponsive.pop(self._routing(key), None)
        try:
            result: BaseVersion = attempt.future.result()
        except OutcomeExpired:
            raise OutcomeUnknown("the session expired before the group responded") from None
        self._view.record_write(key, hint, result)
        return HintedReply(HintedStatus.DONE, result.version, node=self.node, base=result)

    async def _hint_attempt(self, key: bytes, hint: Hint, attempt: Delivery) -> HintedReply:
        """Hint a write to which the group has not responded in time."""
        if not attempt.maybe_applied:
            self._deliveries.withdraw(attempt)
            return await self._hint_unanswered(key, KeyHints(head=hint, since_ms=self._wall_ms()))
        # The attempt may still be applied, so it becomes the delivery, with its ID and its base.
        assert attempt.base is not None, "an unconditional attempt is never hinted"
        head = hint._replace(base=attempt.base)
        number = DedupId(*attempt.dedup_id)
        hints = KeyHints(head=head, dedup_id=number, since_ms=self._wall_ms())
        try:
            self._check_capacity(key, hints)
        except Unavailable as error:
            self._deliveries.withdraw(attempt)
            raise OutcomeUnknown(
                f"the key's group may have applied the write, but {error}"
            ) from None
        attempt.persist_id = partial(self._persist_dedup_id, key)
        attempt.mark_id_saved()
        self._in_flight[key] = attempt
        return await self._hint_unanswered(key, hints)

    async def _hint_unanswered(self, key: bytes, hints: KeyHints) -> HintedReply:
        """Like `_store_hints`, but also mark the group as unresponsive until it responds again."""
        self._check_capacity(key, hints)  # only the delivery of a queued write clears the mark
        self._unresponsive[self._routing(key)] = None
        return await self._store_hints(key, hints)

    async def _store_hints(self, key: bytes, hints: KeyHints) -> HintedReply:
        """Make `hints` the key's queue, and return once it is durable.

        Raises:
            Unavailable: The queue or the disk is full.
        """
        before = self._hints.get(key)
        self._check_capacity(key, hints)
        if before is not None and before.dedup_id is None and key in self._in_flight:
            self._deliveries.withdraw(self._in_flight[key])  # it was not sent, and is replaced
        await self._persist(key, hints)
        self.counts["kept"] += 1
        if not self._is_durable():
            raise OutcomeUnknown(f"the data files of {self.node} are damaged")
        return HintedReply(HintedStatus.HINTED, node=self.node, base=hints.newest.base)

    def _check_capacity(self, key: bytes, hints: KeyHints) -> None:
        before = self._hints.get(key)
        grown = size_of(key, hints.size) - (0 if before is None else size_of(key, before.size))
        keys = len(self._hints)
        if before is None:
            keys += 1
        if grown <= 0:
            return
        if self._size + grown > HINTED_BYTES_MAX or keys > HINTED_KEYS_MAX:
            raise Unavailable(
                "this node cannot store the write: the key's group has no quorum, and the hinted "
                f"writes on {self.node} are at their limit "
                f"({len(self._hints)} keys, {self._size} bytes)"
            )
        if not self._has_disk_space():
            raise Unavailable(
                "this node cannot store the write: the key's group has no quorum, and the disk of "
                f"{self.node} is full"
            )

    def _persist(self, key: bytes, hints: KeyHints | None) -> "asyncio.Future[None]":
        """Replace the key's queue. The future resolves when the change is durable."""
        shard = self._routing(key)
        before = self._hints.pop(key, None)
        if before is not None:
            self._size -= size_of(key, before.size)
            del self._shards[shard][key]
        if hints is not None:
            self._enqueue(key, hints)
        elif key in self._key_locks:
            self._key_locks[key].drained.set()
        row: Write = (APPLICATION + key, None if hints is None else encode_hints(hints))
        return self._disk.sync([row])

    def _enqueue(self, key: bytes, hints: KeyHints) -> None:
        shard = self._routing(key)
        self._hints[key] = hints
        self._size += size_of(key, hints.size)
        self._shards.setdefault(shard, {})[key] = None
        if shard not in self._delivery_tasks and not self._closed:
            problem = f"the hinted writes of shard {shard} are not delivered"
            self._delivery_tasks[shard] = start_background_task(self._drain_shard(shard), problem)

    # Delivery

    async def _drain_shard(self, shard: ShardId) -> None:
        """Deliver all queued writes of a shard."""
        while keys := [*self._shards[shard]]:
            await self._deliver(keys[0])  # this one waits for the quorum to return
            for at in range(1, len(keys), CONCURRENT_DELIVERIES):
                batch = keys[at : at + CONCURRENT_DELIVERIES]
                await asyncio.gather(*[self._deliver(key) for key in batch])
        del self._delivery_tasks[shard]

    async def _deliver(self, key: bytes) -> None:
        """Deliver the key's queue until it is empty."""
        backoff = Backoff(self._rng)
        delivery: Delivery | None = None
        while key in self._hints:
            in_flight = self._in_flight.get(key)
            delivery = in_flight or self._start_delivery(key, self._hints[key], delivery)
            try:
                after = await self._await_delivery(key, delivery)
            except DeliveryCanceled:
                continue
            except ShardKVError as error:
                log.warning("the hinted write of %r will be retried: %s", key, error)
                await asyncio.sleep(RETRY_SECONDS + backoff.next())
                continue
            finally:
                self._in_flight.pop(key, None)
            self._unresponsive.pop(self._routing(key), None)
            await self._persist(key, after)
            self._deliveries.acknowledge(delivery)

    def _start_delivery(self, key: bytes, hints: KeyHints, before: Delivery | None) -> Delivery:
        future, head = self._loop.create_future(), hints.head
        if hints.sibling:
            target = writes.sibling_key(key, hints.sibling)
            delivery = Delivery(future, target, head.value or b"", NO_BASE, is_plain=True)
        else:
            delivery = Delivery(future, key, head.value, head.base, head.stamp, head.is_plain)
        delivery.persist_id = partial(self._persist_dedup_id, key)
        if before is not None and before.session is not None and hints.dedup_id == before.dedup_id:
            delivery.reuse_id_of(before)
        elif hints.dedup_id is not None:
            delivery.resume(*hints.dedup_id, self._loop.time())
        self._in_flight[key] = delivery
        self._deliveries.deliver(delivery)
        return delivery

    def _persist_dedup_id(self, key: bytes, session: SessionId, seq: int) -> "asyncio.Future[None]":
        return self._persist(key, writes.with_dedup_id(self._hints[key], DedupId(session, seq)))

    async def _await_delivery(self, key: bytes, delivery: Delivery) -> KeyHints | None:
        """Wait for a delivery to finish, and return the key's resulting queue."""
        try:
            result: BaseVersion = await wait_shielded(delivery.future)
        except Superseded:
            return writes.without_head(self._hints[key])
        except OutcomeExpired:
            hints = self._hints[key]
            if hints.sibling or hints.head.base.version or not delivery.is_plain:
                return writes.after_session_expired(hints)
            # A version alone cannot tell a key that was never written from one deleted since.
            return await self._resolve_conflict(key)
        except Conflict:
            if not self._hints[key].sibling:
                return await self._resolve_conflict(key)
            result = NO_BASE  # the ID is random, so an earlier attempt created this sibling
        if not self._hints[key].sibling:
            return self._on_delivered(key, result)
        log.info(
            "the hinted write of %r conflicted with another write and was stored as a sibling", key
        )
        self.counts["copied"] += 1
        if self._hints[key].head.value is None:
            self.counts["dropped"] += 1
        return writes.without_head(self._hints[key])

    async def _resolve_conflict(self, key: bytes) -> KeyHints | None:
        """Make the head a sibling, unless the key already has the value that it would write."""
        row = await read_row(self._reads, key)
        hints = self._hints[key]
        if row.value != hints.head.value:
            return writes.after_conflict(hints, self._rng.randbytes(ID_BYTES))
        if row.version:
            return self._on_delivered(key, BaseVersion(row.version))
        self.counts["delivered"] += 1
        return writes.without_head(hints)

    def _on_delivered(self, key: bytes, result: BaseVersion) -> KeyHints | None:
        self.counts["delivered"] += 1
        self._view.record_write(key, self._hints[key].head, result)
        return writes.after_applied(self._hints[key], result)
