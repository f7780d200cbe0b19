"""Acquire and release a free lock on the calling thread.

The thread sends the same requests as `locks.py`: it puts a claim, queries its position in parallel,
and later deletes it. Most locks are released long before their first renewal, and then need no task
and no hand-off. Waiting, renewing and queueing again exist only on the event loop, which *adopts* a
claim that needs them. Mutual exclusion and fencing do not depend on which thread sends a request.

**Invariant: each claim has exactly one owner, which renews or deletes it.**

1. The acquiring thread owns the claim from the moment that it chooses the key. Unless the leader
   promptly reports the claim as first, the thread passes it to the loop (`resume`).
2. Otherwise the thread leaves the claim in `FreeLocks.unadopted`. Removing it is a single
   dictionary operation, so only one party succeeds: a thread that then deletes it (`try_release`),
   or the loop, which then renews it (`adopt`). The loop never gives a claim back.
3. A sweep adopts the claim before its first renewal is due. A thread adds its claim *before* it
   checks whether a sweep is scheduled, and a sweep stops counting as scheduled *before* it reads
   the claims. No claim is therefore missed, although an idle client has no timer.
4. An interrupted thread cannot tell how far it got. It stops using the claim, and asks the loop,
   which signals never interrupt. If the loop has not adopted the claim, it deletes it (`withdraw`).

A forked child, or a finalizer on one of the store's threads, never becomes an owner
(`RunningStore.can_block`). As with any lock, the claim expires if the store is closed first.
"""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from labrpc.errors import RpcError
from raft.host.background import start_background_task
from shardkv.client.interrupts import is_interrupt
from shardkv.client.recipes import locks
from shardkv.client.recipes.leases import RELEASE_SECONDS
from shardkv.client.txn.ttl_client import RESPONSE_SECONDS
from shardkv.errors import LockLost, ShardKVError, VersionMismatch
from shardkv.protocol.kv import BadFrame
from shardkv.protocol.locks import (
    QUEUE,
    QueueRequest,
    QueueStatus,
    decode_queue_status,
    encode_queue,
)

if TYPE_CHECKING:
    from labrpc.grpc.client.blocking import BlockingConnection
    from shardkv.client.calling_thread import CallingThread
    from shardkv.client.clerk import Clerk
    from shardkv.client.loop_thread import RunningStore

SWEEP_SECONDS: Final = 0.25
"""Maximum time until the event loop adopts a held claim."""
CONTENDED_MAX: Final = 1_024
"""Maximum number of contended locks that a client remembers."""
CROWDED_LOCKS: Final = 256
"""Number of locks that are left to the event loop after too many threads were in a call.

Those locks do not count as such calls, so the threads would otherwise return at once.
"""
REDELETE_SECONDS: Final = (0.25, 1.0, 4.0, 16.0, 64.0)
"""Pauses between the deletes of a claim whose put was abandoned, and may still be in flight."""


class FreeLocks:
    """What the threads of one cluster client share to acquire locks.

    Attributes:
        unadopted: The claims that hold their locks and are not being renewed yet.
    """

    def __init__(self, calls: "CallingThread", running: "RunningStore[Clerk]") -> None:
        self.calls = calls
        self.running = running
        self.unadopted: dict[ThreadClaim, bool] = {}
        self._contended: set[bytes] = set()  # The prefixes of their claims.
        self._crowded_locks = 0  # A race between threads only makes this count inexact.
        self._engine = running.client._internals.engine
        self._sweeper: asyncio.Task[None] | None = None  # Only the event loop sets it.

    def new_claim(self, lock: locks.Lock) -> "ThreadClaim | None":
        """Return a claim that is not written yet, or None if the event loop must acquire `lock`."""
        if self.calls.is_crowded:
            self._crowded_locks = CROWDED_LOCKS
        if self._crowded_locks > 0:
            self._crowded_locks -= 1
            return None
        if lock._wait == 0 or lock._prefix in self._contended:
            return None
        return ThreadClaim(self, lock) if self.running.can_block() else None

    def record_contended(self, prefix: bytes) -> None:
        """Leave a lock to the event loop, which batches waiters' requests, until it is free."""
        if len(self._contended) >= CONTENDED_MAX:
            self._contended.clear()
        self._contended.add(prefix)

    def record_free(self, prefix: bytes) -> None:
        """Record that the event loop has acquired a lock without waiting."""
        self._contended.discard(prefix)

    def adopt_later(self, claim: "ThreadClaim") -> None:
        """Have the next sweep adopt a claim, unless it is released first."""
        self.unadopted[claim] = True
        if self._sweeper is None:
            self.running.schedule(self._schedule_sweep)

    def send_query(self, prefix: bytes, key: bytes) -> "BlockingConnection | None":
        """Ask for a claim's position, and return the borrowed connection if that was possible."""
        shared = self._engine.shared
        view, routing = shared.view.view, shared.view.routing
        if view is None or routing is None:
            return None
        (gid,) = self._engine.locate([routing(key)]).values()
        leader = shared.leaders.known.get(gid)
        if leader is None or (connection := self.calls.pool.borrow(leader)) is None:
            return None
        request = encode_queue(QueueRequest(gid, view.config.number, 0, prefix, key))
        try:
            # The reply is due together with that of the put. If it is late, the leader has
            # probably changed, so give up at the first opportunity.
            connection.send_request(QUEUE, request, RESPONSE_SECONDS, lambda: True)
            return connection
        except RpcError:
            self.calls.pool.release(connection)
            return None
        finally:
            del connection  # The caller may keep an exception, and with it this stack frame.

    # On the event loop

    async def _schedule_sweep(self) -> None:
        if self._sweeper is None:
            self._sweeper = start_background_task(
                self._sweep(), "failed to start renewing locks; they will be lost"
            )

    async def _sweep(self) -> None:
        await asyncio.sleep(SWEEP_SECONDS)
        self._sweeper = None
        self._adopt_all()

    def _adopt_all(self) -> None:
        for claim in self.unadopted.copy():
            claim.adopt()


class ThreadClaim:
    """A claim that a calling thread writes."""

    _claim: locks.Claim | None = None  # Set when the put has succeeded.
    _failure: ShardKVError | None = None  # Set when the put has failed.
    _status = QueueStatus.UNKNOWN
    _is_adopted = False  # Only the event loop uses it.

    def __init__(self, free_locks: FreeLocks, lock: locks.Lock) -> None:
        self._free_locks = free_locks
        self._lock = lock
        self._clerk = lock._clerk
        self._key = lock._new_key()
        self._sent = self._clerk._internals.clock()

    @property
    def age(self) -> float:
        """The seconds since the put was sent."""
        return self._clerk._internals.clock() - self._sent

    def try_acquire(self) -> locks.HeldLock | None:
        """Write the claim. Return the held lock, or None if the event loop must `resume`."""
        lock, calls = self._lock, self._free_locks.calls
        query = self._free_locks.send_query(lock._prefix, self._key)
        try:
            seconds = lock._put_timeout(lock._wait)
            token = calls.put(self._key, lock._value, ttl=lock._ttl, timeout=seconds)
            self._claim = locks.Claim(self._clerk, self._key, token, lock._ttl, self._sent)
            if query is not None:
                with suppress(RpcError, BadFrame):  # The event loop asks again.
                    self._status = decode_queue_status(query.receive_reply())
        except ShardKVError as error:
            if is_interrupt(error):
                raise
            self._failure = error
            return None
        finally:
            if query is not None:
                calls.pool.release(query)
            del query  # The caller may keep an exception, and with it this stack frame.
        if self._status is QueueStatus.BEHIND:
            self._free_locks.record_contended(lock._prefix)
        if self._status is not QueueStatus.FIRST or self.age + SWEEP_SECONDS > self._claim.period:
            return None
        return locks.HeldLock(self._clerk, self._claim)

    def try_release(self, held: locks.HeldLock) -> bool | None:
        """Do `held.release` on this thread, or return None if the event loop must do it."""
        free_locks, claim = self._free_locks, held._claim
        if not (held.sure and free_locks.running.can_block()):
            return None
        if not free_locks.unadopted.pop(self, False):
            return None
        held._mark_released()
        try:
            seconds = min(self._lock._ttl, RELEASE_SECONDS)
            free_locks.calls.delete_as_control(claim.key, claim.token, seconds)
        except VersionMismatch:
            return False
        except ShardKVError as error:
            if is_interrupt(error):
                raise
            free_locks.running.schedule(self.withdraw)
        return True

    # On the event loop

    async def resume(self) -> tuple[locks.Claim, Awaitable[QueueStatus]]:
        """Take over after `try_acquire`, and return or raise as `Lock._put_claim` does."""
        self._is_adopted = True
        if self._failure is not None:
            try:
                if isinstance(self._failure, locks.UNKNOWN_OUTCOMES):
                    await self.withdraw()
                raise self._failure
            finally:
                self._failure = None  # Its traceback refers to this object.
        assert self._claim is not None, "the put has either succeeded or failed"
        self._claim.start_renewing()
        status = asyncio.get_running_loop().create_future()
        status.set_result(self._status)
        return self._claim, status

    def adopt(self) -> bool:
        """Start renewing the claim unless a thread owns it. Return whether the loop owns it."""
        if self._free_locks.unadopted.pop(self, False):
            assert self._claim is not None, "only a written claim can hold its lock"
            self._is_adopted = True
            self._claim.start_renewing()
            with suppress(LockLost):  # This sets `lost` if the process was suspended for too long.
                self._claim.check()
        return self._is_adopted

    async def withdraw(self) -> None:
        """Delete a claim that its thread has abandoned."""
        if self._claim is not None:
            await self._claim.give_up()
            return
        self._deleting = start_background_task(
            self._delete_again(), "failed to delete a lock claim, leaving it to expire"
        )
        await locks.start_cleanup(self._delete())

    async def _delete_again(self) -> None:
        """A delete can overtake the put, whose claim would then block the lock until it expires."""
        for seconds in REDELETE_SECONDS:
            if seconds < self._lock._ttl:
                await asyncio.sleep(seconds)
                await self._delete()

    async def _delete(self) -> None:
        await locks.discard_claim(self._clerk, self._key, None, self._lock._ttl)
