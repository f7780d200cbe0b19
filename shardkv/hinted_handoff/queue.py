"""A node's queue of hinted writes: the I/O around the rules in `writes.py`.

A write goes to its group as long as the group responds. The node stores it as a hint immediately if
the local replica has no leader or the group has left an earlier write unanswered, and otherwise
after `QUORUM_WAIT_SECONDS`.

Memory always holds the newest state of the queue, and the disk receives the same changes in the
same order. Nothing is acknowledged or resent before it has been fsynced. After a crash, the node
therefore resumes from a state that it was really in, and retries only requests that the group can
deduplicate.

Each shard with queued writes has one task. It retries a single write until the group responds,
which may take days, and then delivers the others, `AT_ONCE` at a time.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final

from raft.disk.records import APPLICATION
from raft.host.background import cancel_and_wait, start_background_task, start_supervised_task
from raft.ports import Disk, Write
from shardctrler.types import ShardId
from shardkv.client.clerk import Clerk
from shardkv.client.engine.deliveries import (
    Deliveries,
    Delivery,
    Forgotten,
    Superseded,
    Withdrawn,
)
from shardkv.errors import OutcomeUnknown, ShardKVError, Unavailable
from shardkv.hinted_handoff import writes
from shardkv.hinted_handoff.replicas import KeyState, Replicas
from shardkv.hinted_handoff.rows import encoded, load_hints
from shardkv.hinted_handoff.view import LOOK_SECONDS, NodeView, size_of
from shardkv.hinted_handoff.writes import DedupId, Hint, KeyHints
from shardkv.protocol.commands import NO_BASE, NO_STAMP, Base, Stamp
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
from shardkv.routing import Routing
from shardkv.types import SessionId
from shardkv.util.backoff import Backoff

log = logging.getLogger("shardkv.kept")

QUORUM_WAIT_SECONDS: Final = 2.0
"""How long a group may take to respond before a write is hinted; longer than an election."""
QUORUM_WAIT_SHARE: Final = 0.7
"""The largest share of the caller's timeout that is spent waiting for the group."""
CONDITIONAL_ATTEMPTS: Final = 3
"""After this many conflicts in a row, the write is sent as an ordinary one and is never hinted."""
AT_ONCE: Final = 32
"""How many writes of one shard are delivered concurrently."""
WAIT_SECONDS: Final = 1.0
"""The delay before retrying a write after a transient error, such as a full disk."""


class _KeyLock:
    """A lock that serializes the writes to one key."""

    __slots__ = ("handed_over", "lock", "waiting")

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.handed_over = asyncio.Event()
        self.waiting = 0


class HintedWriteQueue:
    """The queue that accepts writes with `consistency="one"`, and hints and delivers them.

    Args:
        node: This node's name.
        prefixes: The prefixes of the keys that accept hinted writes.
        disk: A disk that fsyncs every write. The queue owns the rows that start with `APPLICATION`.
        deliveries: Sends writes to their groups. The queue closes it.
        clerk: Reads keys of which this node has no replica. The queue closes it.
        routing: Maps a key to its shard.
        wall_ms: The wall clock, used only to report the age of the queue.
        has_disk_space: Returns whether the disk has free space for client writes.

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
        clerk: Clerk,
        replicas: Replicas,
        routing: Routing,
        rng: Random,
        wall_ms: Callable[[], int],
        has_disk_space: Callable[[], bool] = lambda: True,
    ) -> None:
        self.node, self.prefixes = node, tuple(prefixes)
        self.is_stopping = False
        self.counts = dict.fromkeys(("kept", "delivered", "copied", "dropped"), 0)
        self._covered = tuple(prefix.encode() for prefix in prefixes)
        self._disk, self._deliveries, self._clerk = disk, deliveries, clerk
        self._replicas, self._routing, self._rng = replicas, routing, rng
        self._view = NodeView(replicas, clerk, deliveries.network, routing)
        self._wall_ms, self._has_disk_space = wall_ms, has_disk_space
        self._loop = asyncio.get_running_loop()
        self._kept: dict[bytes, KeyHints] = {}
        self._shards: dict[ShardId, dict[bytes, None]] = {}  # the queued keys of each shard
        self._size = 0
        self._damaged = 0
        self._turns: dict[bytes, _KeyLock] = {}
        self._no_turns = asyncio.Event()
        self._in_flight: dict[bytes, Delivery] = {}
        self._handing: dict[ShardId, asyncio.Task[None]] = {}
        self._silent: dict[ShardId, None] = {}  # shards whose groups are unresponsive
        self._background_tasks: list[asyncio.Task[None]] = []
        self._closed = False

    def open(self) -> None:
        """Load the writes that an earlier process queued, and start delivering them."""
        for key, held in load_hints(self._disk):
            if held is None:
                self._damaged += 1
                log.error("the hinted write of %r is damaged and cannot be delivered", key)
            else:
                self._hold(key, held)
        self._warn()
        if self.prefixes:
            self._background_tasks = [
                start_supervised_task(
                    self._replicas.stay_durable, "replicas are flushed less often"
                ),
                start_supervised_task(
                    self._track, "shards do not track the hinted handoff prefixes"
                ),
            ]

    async def _track(self) -> None:
        await self._replicas.stay_tracked(self._covered)

    def _warn(self) -> None:
        for sentence in self.about().sentences:
            log.warning("%s", sentence)

    async def close(self) -> None:
        """Let the writes in progress finish or be hinted, then stop. The queue stays on disk."""
        self.is_stopping = True
        if self._turns:
            self._no_turns.clear()
            with suppress(TimeoutError):  # the remaining callers get an error below
                await asyncio.wait_for(self._no_turns.wait(), QUORUM_WAIT_SECONDS + LOOK_SECONDS)
        self._closed = True
        self._warn()
        await cancel_and_wait(*self._background_tasks, *self._handing.values())
        await self._deliveries.close()
        await self._clerk.close()

    def covers(self, key: bytes) -> bool:
        """Return whether this node accepts hinted writes to the key."""
        return is_covered(key, self._covered)

    def about(self) -> HintQueueStatus:
        now = self._wall_ms()
        age = max(0, now - min((held.since_ms for held in self._kept.values()), default=now))
        return HintQueueStatus(
            self.node, self.prefixes, len(self._kept), self._size, age, self._damaged
        )

    # Reads

    async def read(self, key: bytes, seconds: float, stamp: Stamp = NO_STAMP) -> HintedReply:
        """Return the key's state as this node knows it, however stale.

        Args:
            stamp: The stamp of the reader's last acknowledged write to the key.

        Raises:
            Unavailable: The node has no replica of the key, and no other replica responds.
        """
        held = self._kept.get(key)
        if held is not None:
            end = HintedStatus.SUPERSEDED if stamp.follows(held.newest.stamp) else HintedStatus.DONE
            return HintedReply(end, value=held.newest.value, node=self.node)
        seconds = min(seconds / 2, LOOK_SECONDS)
        seen = await self._view.read(key, seconds, stamp, has_quorum=self._may_answer(key))
        return self._shown(seen, stamp)

    def peek(self, key: bytes, stamp: Stamp = NO_STAMP) -> HintedReply:
        """Return the key's state in a local replica, on behalf of a node that has no replica."""
        seen = self._replicas.seen(key)
        return HintedReply(HintedStatus.NOT_HERE) if seen is None else self._shown(seen, stamp)

    def _shown(self, seen: KeyState, reader: Stamp) -> HintedReply:
        end = HintedStatus.SUPERSEDED if reader.follows(seen.stamp) else HintedStatus.DONE
        return HintedReply(
            end, seen.base.version, seen.value, self.node, "", seen.base, seen.changed_at
        )

    def _may_answer(self, key: bytes) -> bool:
        """Return whether the key's group is likely to respond."""
        return self._replicas.hears_leader(key) and self._routing(key) not in self._silent

    # Writes

    async def write(
        self,
        key: bytes,
        value: bytes | None,
        seconds: float,
        own: Base = NO_BASE,
        stamp: Stamp = NO_STAMP,
    ) -> HintedReply:
        """Write a key through its group, or hint the write. A value of None deletes the key.

        Args:
            own: The state in which the client's own last write left the key.

        Raises:
            Unavailable: The write was neither applied nor hinted.
            OutcomeUnknown: The write may have been applied, and is not hinted.
            ShardKVError: Any other error of `Clerk.put`.
        """
        deadline = self._loop.time() + seconds
        turn = self._turns.get(key)
        if turn is None:
            turn = self._turns[key] = _KeyLock()
        turn.waiting += 1
        try:
            async with asyncio.timeout_at(deadline):
                await turn.lock.acquire()
            try:
                return await self._write(key, Hint(value, own, stamp), deadline)
            finally:
                turn.lock.release()
        except Superseded:
            return HintedReply(HintedStatus.SUPERSEDED, node=self.node)
        except TimeoutError:
            raise Unavailable(
                "timed out waiting for other writes to the same key; the write was not applied"
            ) from None
        finally:
            turn.waiting -= 1
            if not turn.waiting:
                del self._turns[key]
                if not self._turns:
                    self._no_turns.set()

    async def _write(self, key: bytes, hint: Hint, deadline: float) -> HintedReply:
        now = self._loop.time()
        until = now + min(QUORUM_WAIT_SECONDS, QUORUM_WAIT_SHARE * (deadline - now))
        if key in self._kept:
            return await self._write_behind(key, hint, until)
        with suppress(ShardKVError):  # the base stays unknown, so a conflict is more likely
            seen = await self._view.seen(key, min(LOOK_SECONDS, (until - now) / 2))
            hint = hint._replace(base=seen.base.or_newer(hint.base))
        base = hint.base
        for _ in range(CONDITIONAL_ATTEMPTS):
            if not self._may_answer(key) or self._loop.time() >= until:
                return await self._keep(key, KeyHints(head=hint, since_ms=self._wall_ms()))
            attempt = await self._attempt(key, hint, base, until)
            if not attempt.future.done():
                return await self._keep_attempt(key, hint, attempt)
            try:
                return self._done(key, hint, attempt)
            except Conflict as conflict:
                base = conflict.current
        return await self._overwrite(key, hint, deadline)

    async def _write_behind(self, key: bytes, hint: Hint, until: float) -> HintedReply:
        """Queue a write behind the key's hinted writes, whose base it inherits.

        If the group responds, wait until the queue is empty. Without this backpressure a key that
        is written continuously would stay queued, and hold up the other keys of its shard.
        """
        held, handed_over = self._kept[key], self._turns[key].handed_over
        if hint.stamp.is_covered_by(held.newest.stamp):
            raise Superseded
        handed_over.clear()
        held = writes.queued(held, hint)
        reply = await self._keep(key, held)
        if held.newest.stamp != hint.stamp:
            reply = reply._replace(end=HintedStatus.FORKED)
        if key in self._in_flight and self._may_answer(key):
            try:
                async with asyncio.timeout_at(until):
                    await handed_over.wait()
            except TimeoutError:
                if key in self._kept:
                    self._silent[self._routing(key)] = None
        return reply

    async def _attempt(self, key: bytes, hint: Hint, base: Base | None, until: float) -> Delivery:
        """Send a write, and return when its group has responded or the deadline has passed."""
        attempt = Delivery(self._loop.create_future(), key, hint.value, base, hint.stamp)
        self._deliveries.begin(attempt)
        try:
            with suppress(TimeoutError, ShardKVError):  # the caller examines the future
                await asyncio.wait_for(asyncio.shield(attempt.future), until - self._loop.time())
        except asyncio.CancelledError:
            self._deliveries.withdraw(attempt)  # it has no deadline of its own
            raise
        return attempt

    async def _overwrite(self, key: bytes, hint: Hint, deadline: float) -> HintedReply:
        """Write a contended key unconditionally, after its group has reported several conflicts.

        This request can overwrite any value whenever it arrives, so it is never reported as hinted.
        """
        attempt = await self._attempt(key, hint, None, deadline)
        if attempt.future.done():
            return self._done(key, hint, attempt)
        self._deliveries.withdraw(attempt)
        if attempt.unknown:
            raise OutcomeUnknown(
                "the key's group stopped responding; the write may have been applied"
            )
        raise Unavailable("the key's group stopped responding; the write was not applied")

    def _done(self, key: bytes, hint: Hint, attempt: Delivery) -> HintedReply:
        """Return or raise the group's response to an attempt."""
        self._silent.pop(self._routing(key), None)
        try:
            result: Base = attempt.future.result()
        except Forgotten:
            raise OutcomeUnknown("the session expired before the group responded") from None
        self._view.wrote(key, hint, result)
        return HintedReply(HintedStatus.DONE, result.version, node=self.node, base=result)

    async def _keep_attempt(self, key: bytes, hint: Hint, attempt: Delivery) -> HintedReply:
        """Hint a write to which the group has not responded in time."""
        if not attempt.unknown:
            self._deliveries.withdraw(attempt)
            return await self._keep_unanswered(key, KeyHints(head=hint, since_ms=self._wall_ms()))
        # The attempt may still be applied, so it becomes the delivery, with its ID and its base.
        assert attempt.base is not None, "an unconditional attempt is never hinted"
        head, number = hint._replace(base=attempt.base), DedupId(*attempt.number)
        held = KeyHints(head=head, number=number, since_ms=self._wall_ms())
        try:
            self._expect_room(key, held)
        except Unavailable as error:
            self._deliveries.withdraw(attempt)
            raise OutcomeUnknown(
                f"the key's group may have applied the write, but {error}"
            ) from None
        attempt.note = partial(self._note, key)
        attempt.noted()
        self._in_flight[key] = attempt
        return await self._keep_unanswered(key, held)

    async def _keep_unanswered(self, key: bytes, held: KeyHints) -> HintedReply:
        """Like `_keep`, but also mark the group as unresponsive until it responds again."""
        self._expect_room(key, held)  # only the delivery of a queued write clears the mark
        self._silent[self._routing(key)] = None
        return await self._keep(key, held)

    async def _keep(self, key: bytes, held: KeyHints) -> HintedReply:
        """Make `held` the key's queue, and return once it is durable.

        Raises:
            Unavailable: The queue or the disk is full.
        """
        before = self._kept.get(key)
        self._expect_room(key, held)
        if before is not None and before.number is None and key in self._in_flight:
            self._deliveries.withdraw(self._in_flight[key])  # it was not sent, and is replaced
        await self._become(key, held)
        self.counts["kept"] += 1
        return HintedReply(HintedStatus.KEPT, node=self.node, base=held.newest.base)

    def _expect_room(self, key: bytes, held: KeyHints) -> None:
        before = self._kept.get(key)
        grown = size_of(key, held.size) - (0 if before is None else size_of(key, before.size))
        keys = len(self._kept) + (before is None)
        if grown <= 0:
            return
        if self._size + grown > HINTED_BYTES_MAX or keys > HINTED_KEYS_MAX:
            raise Unavailable(
                "this node cannot store the write: the key's group has no quorum, and the hinted "
                f"writes on {self.node} are at their limit "
                f"({len(self._kept)} keys, {self._size} bytes)"
            )
        if not self._has_disk_space():
            raise Unavailable(
                "this node cannot store the write: the key's group has no quorum, and the disk of "
                f"{self.node} is full"
            )

    def _become(self, key: bytes, held: KeyHints | None) -> "asyncio.Future[None]":
        """Replace the key's queue. The future resolves when the change is durable."""
        shard = self._routing(key)
        before = self._kept.pop(key, None)
        if before is not None:
            self._size -= size_of(key, before.size)
            del self._shards[shard][key]
        if held is not None:
            self._hold(key, held)
        elif key in self._turns:
            self._turns[key].handed_over.set()
        row: Write = (APPLICATION + key, None if held is None else encoded(held))
        return self._disk.sync([row])

    def _hold(self, key: bytes, held: KeyHints) -> None:
        shard = self._routing(key)
        self._kept[key] = held
        self._size += size_of(key, held.size)
        self._shards.setdefault(shard, {})[key] = None
        if shard not in self._handing and not self._closed:
            problem = f"the hinted writes of shard {shard} are not delivered"
            self._handing[shard] = start_background_task(self._empty(shard), problem)

    # Delivery

    async def _empty(self, shard: ShardId) -> None:
        """Deliver all queued writes of a shard."""
        while keys := [*self._shards[shard]]:
            await self._deliver(keys[0])  # this one waits for the quorum to return
            for at in range(1, len(keys), AT_ONCE):
                await asyncio.gather(*[self._deliver(key) for key in keys[at : at + AT_ONCE]])
        del self._handing[shard]

    async def _deliver(self, key: bytes) -> None:
        """Deliver the key's queue until it is empty."""
        backoff = Backoff(self._rng)
        delivery: Delivery | None = None
        while key in self._kept:
            delivery = self._in_flight.get(key) or self._begin(key, self._kept[key], delivery)
            try:
                after = await self._outcome(key, delivery)
            except Withdrawn:
                continue
            except ShardKVError as error:
                log.warning("the hinted write of %r will be retried: %s", key, error)
                await asyncio.sleep(WAIT_SECONDS + backoff.next())
                continue
            finally:
                self._in_flight.pop(key, None)
            self._silent.pop(self._routing(key), None)
            await self._become(key, after)
            self._deliveries.settle(delivery)

    def _begin(self, key: bytes, held: KeyHints, before: Delivery | None) -> Delivery:
        future, head = self._loop.create_future(), held.head
        if held.sibling:
            target = writes.sibling_key(key, held.sibling)
            delivery = Delivery(future, target, head.value or b"", NO_BASE, is_plain=True)
        else:
            delivery = Delivery(future, key, head.value, head.base, head.stamp, head.is_plain)
        delivery.note = partial(self._note, key)
        if before is not None and before.session is not None and held.number == before.number:
            delivery.follow(before)
        elif held.number is not None:
            delivery.resume(*held.number, self._loop.time())
        self._in_flight[key] = delivery
        self._deliveries.begin(delivery)
        return delivery

    def _note(self, key: bytes, session: SessionId, seq: int) -> "asyncio.Future[None]":
        return self._become(key, writes.numbered(self._kept[key], DedupId(session, seq)))

    async def _outcome(self, key: bytes, delivery: Delivery) -> KeyHints | None:
        """Wait for a delivery to finish, and return the key's resulting queue."""
        try:
            result: Base = await asyncio.shield(delivery.future)
        except Superseded:
            return writes.passed(self._kept[key])
        except Forgotten:
            held = self._kept[key]
            if held.sibling or held.head.base.version or not delivery.is_plain:
                return writes.forgotten(held)
            # A version alone cannot tell a key that was never written from one deleted since.
            return await self._resolve_conflict(key)
        except Conflict:
            if not self._kept[key].sibling:
                return await self._resolve_conflict(key)
            result = NO_BASE  # the ID is random, so an earlier attempt created this sibling
        if not self._kept[key].sibling:
            return self._delivered(key, result)
        log.info(
            "the hinted write of %r conflicted with another write and was stored as a sibling", key
        )
        self.counts["copied"] += 1
        self.counts["dropped"] += self._kept[key].head.value is None
        return writes.passed(self._kept[key])

    async def _resolve_conflict(self, key: bytes) -> KeyHints | None:
        """Make the head a sibling, unless the key already has the value that it would write."""
        row = await self._clerk.row_of(key)
        held = self._kept[key]
        if row.value != held.head.value:
            return writes.conflicted(held, self._rng.randbytes(ID_BYTES))
        if row.version:
            return self._delivered(key, Base(row.version))
        self.counts["delivered"] += 1
        return writes.passed(held)

    def _delivered(self, key: bytes, result: Base) -> KeyHints | None:
        self.counts["delivered"] += 1
        self._view.wrote(key, self._kept[key].head, result)
        return writes.applied(self._kept[key], result)
