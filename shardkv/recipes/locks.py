"""Distributed locks and leader election, built on TTLs and watches (see `lock_queue.py`).

A client that wants a lock puts a claim in the lock's queue. In parallel, it sends a long poll that
the leader answers when the claim becomes first (`server/locks.py`). An uncontended lock therefore
costs only the put, and a waiter is notified by the same log entry that removes the preceding claim.

If the long poll fails (for example because of an election or a shard migration), the client
falls back to watching the claim just before its own, so a release wakes no other waiter. When that
claim is gone, the client lists the queue again, because its predecessor may have given up while
earlier claims remain.

The holder's writes are fenced (`shardkv/client/writer.py`). The lock's own requests run `outside`
all scopes, so that an inner lock is still released after an outer one was lost.
"""

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from math import inf
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final

from labrpc.backoff import Backoff
from labrpc.calls import CONTROL
from raft.host.background import Work, start_background_task, wait_shielded
from shardkv.client.engine.arguments import check_seconds, to_bytes
from shardkv.client.engine.priority import prioritized
from shardkv.client.scope import LockScope, Outside, leave_lock
from shardkv.client.scope_inheritance import pass_scopes_to_new_work
from shardkv.client.txn.joined import refuse_in_transaction
from shardkv.common.coordination import Holder
from shardkv.common.types import KeyVersion
from shardkv.errors import (
    Closed,
    IncompatibleCluster,
    InvalidArgument,
    LockLost,
    LockTimeout,
    OutcomeUnknown,
    SessionError,
    ShardKVError,
    Unavailable,
    VersionMismatch,
)
from shardkv.protocol.internal_keys import LOCK_CLAIM, form_of
from shardkv.protocol.lists import ListEntry
from shardkv.protocol.locks import QueueStatus
from shardkv.recipes.fenced import Fenced
from shardkv.recipes.leases import CLOCK_CHECK_SECONDS, RELEASE_SECONDS, RENEWALS, lease_seconds
from shardkv.recipes.lock_queue import (
    VALUE_BYTES_MAX,
    ClaimValidity,
    claim_prefix,
    sort_claims,
)
from shardkv.recipes.self_deadlock import LockBlock

if TYPE_CHECKING:
    from shardkv.client.stores import RecipeStore

log = logging.getLogger("shardkv.locks")

ATTEMPTS_PER_RENEWAL: Final = 3
"""Number of attempts per renewal period while renewals go unanswered.

Validity counts from when a renewal was sent, so a fresh one must follow soon after an outage.
"""
RENEW_SECONDS_MAX: Final = 60.0
"""Maximum interval between renewals.

A renewal tells the holder if its lock was taken away, and tells a restarted leader that the lock
exists (`server/locks.py`).
"""
QUERY_SECONDS: Final = 5.0
"""Timeout for one query of the queue, after which it is retried."""
RETRY_SECONDS: Final = 0.05
WITHDRAW_SECONDS: Final = 1.0
"""Maximum time that a client which gives up waits for its claim to be deleted."""
_UNKNOWN_OUTCOMES: Final = (OutcomeUnknown, SessionError)
"""Errors after which the claim may have been written."""
IN_USE_MESSAGE: Final = (
    "this lock object is already held or being acquired; create another with lock()"
)


async def list_claims(
    store: "RecipeStore", prefix: bytes, timeout: float | None, *, values: bool = True
) -> list[ListEntry]:
    """Return a lock's claims in queue order, without the ordinary keys under its prefix."""
    rows = [row async for row in store.list(prefix, values=values, timeout=timeout)]
    claims = []
    for row in rows:
        if form_of(row.key) is LOCK_CLAIM or await _has_ttl(store, row.key, timeout):
            claims.append(row)
    return sort_claims(claims)


async def _has_ttl(store: "RecipeStore", key: bytes, timeout: float | None) -> bool:
    return (await store._internals.get_ttl(key, timeout=timeout)).left_ms is not None


async def holder(store: "RecipeStore", name: object, timeout: float | None) -> Holder | None:
    """Return the holder of a lock, or None if it is free."""
    claims = await list_claims(store, claim_prefix(to_bytes(name, "name")), timeout)
    return Holder(claims[0].value or b"", claims[0].version) if claims else None


class Lock:
    """A distributed lock, returned by `Store.lock`.

    Acquire it with `async with kv.lock("stock") as held:`, which provides a `HeldLock` and releases
    it at the end of the block. The store's writes in the block are fenced. If the lock is lost, the
    body of the block is cancelled and `LockLost` is raised.

    A lock may be created in any thread, but must be used on its store's event loop.
    """

    def __init__(
        self, store: "RecipeStore", name: object, wait: object, ttl: object, value: object
    ) -> None:
        self._store = store
        self._prefix = claim_prefix(to_bytes(name, "name"))
        self._wait = inf if wait is None else check_seconds(wait, "wait")
        if not self._wait >= 0:
            raise InvalidArgument(
                f"wait must be at least 0 seconds, not {self._wait:g}; use 0 to try once, or None "
                "to wait forever"
            )
        self._ttl = lease_seconds(ttl)
        self._value = to_bytes(value, "value")
        if len(self._value) > VALUE_BYTES_MAX:
            raise InvalidArgument(f"lock value must be at most {VALUE_BYTES_MAX} bytes")
        self._held: HeldLock | None = None
        self._busy = False
        self._block: LockBlock | None = None

    async def __aenter__(self) -> "HeldLock":
        block = LockBlock(asyncio.current_task(), sys._getframe(1))
        held = await self._hold(self.own(block))
        self._block = block
        block.record_held(self._store, held)
        held.interrupts(asyncio.current_task())
        return held

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        held = self._held
        assert held is not None, "the lock must have been entered"
        self._scope.end_block()
        was_interrupted = held.ends(kind)
        await self.end(is_failing=kind is not None and not was_interrupted)
        if was_interrupted:
            raise LockLost from error

    def own(self, block: LockBlock) -> LockBlock | None:
        """Return the block that already holds this lock. Must be called in the waiting thread."""
        would_wait = self._wait > 0 and not self._busy
        return block.find_holding_block(self._store, self._prefix) if would_wait else None

    async def acquire(self) -> "HeldLock":
        """Wait for the lock without an `async with` block. Call `release` on the result later.

        Until then, the writes of the calling task are fenced.

        Raises:
            LockTimeout: The lock could not be acquired within `wait` seconds.
            InvalidArgument: This `Lock` object is already held or being acquired.
        """
        return await self._hold(None)

    async def _hold(self, own: LockBlock | None) -> "HeldLock":
        if self._busy:
            raise InvalidArgument(IN_USE_MESSAGE)
        self._busy = True
        try:
            self._held = await self._acquire(own)
        finally:
            self._busy = self._held is not None
        pass_scopes_to_new_work()
        self._scope = LockScope(self._store._internals, self._held)
        self._scope.enter()
        return self._held

    async def end(self, *, is_failing: bool) -> None:
        """Release the lock at the end of a block.

        Raises:
            LockLost: The lock had been lost. Not raised if the block `is_failing` with another
                exception.
        """
        held = self._held
        self._held = None
        self._busy = False
        block, self._block = self._block, None
        if block is not None:
            block.leave()
        if held is not None:
            existed = await held.release()
            if not existed and not is_failing:
                raise LockLost

    async def _acquire(self, own: LockBlock | None) -> "HeldLock":
        """Wait for the lock, for either kind of client. `own` is the result of that method."""
        refuse_in_transaction(self._store._internals, "acquiring a lock")
        async with nullcontext() if own is None else own.guard_wait():
            with Outside():
                return await self._queue_until_held()

    async def _queue_until_held(self) -> "HeldLock":
        self._loop = asyncio.get_running_loop()
        until = self._loop.time() + self._wait
        if self._wait == 0:
            await self._check_free()
        backoff, has_warned = Backoff(self._store._internals.rng), False
        while True:
            failure = None
            try:
                claim, queue_status = await self._put_claim(until)
            except ShardKVError as error:
                if not error.retriable and not isinstance(error, _UNKNOWN_OUTCOMES):
                    raise
                failure = error
            # The caller asked for the lock, not for the outcome of one claim.
            if failure is not None:
                if self._loop.time() >= until:
                    why = failure if isinstance(failure, Unavailable) else "request timed out"
                    raise LockTimeout(f"could not determine the lock's holder: {why}")
                if not has_warned:
                    log.warning(
                        "waiting for a lock, but the cluster is not responding: %s", failure
                    )
                    has_warned = True
                await asyncio.sleep(backoff.next())
                continue
            found = await self._wait_in_queue(claim, queue_status, until)
            if found is True:
                return HeldLock(self._store, claim)
            await claim.give_up()
            if isinstance(found, BaseException):
                raise found
            # The claim expired because this process was suspended or the cluster was unavailable
            # for a whole TTL. Queue again.

    async def _wait_in_queue(
        self, claim: "Claim", queue_status: Awaitable[QueueStatus], until: float
    ) -> bool | BaseException:
        """Return True when the claim is first, False if it is gone, or the exception raised."""
        try:
            async with asyncio.timeout(None) as wait_timeout:
                claim.expire_on_loss(wait_timeout)
                if await self._poll_until_first(claim, queue_status, until):
                    return True
                return await self._watch_until_first(claim, until)
        except (Exception, asyncio.CancelledError) as error:
            return False if isinstance(error, TimeoutError) and wait_timeout.expired() else error
        finally:
            claim.expire_on_loss(None)

    async def _poll_until_first(
        self, claim: "Claim", queue_status: Awaitable[QueueStatus], until: float
    ) -> bool:
        """Long-poll the leader until the claim is first.

        Returns:
            False if the leader cannot confirm this, or if the time is up.
        """
        is_first_poll = True
        while True:
            found = await queue_status
            if found is QueueStatus.FIRST:
                return await claim.confirm()
            if found is QueueStatus.BEHIND:
                if claim.lost.is_set() or self._loop.time() >= until:
                    return False
            # The first poll may have been sent before the leader was known, or long before the put.
            elif not is_first_poll:
                return False
            is_first_poll = False
            queue_status = self._store._internals.queue_status(
                self._prefix, claim.key, until - self._loop.time()
            )

    async def _put_claim(self, until: float) -> tuple["Claim", Awaitable[QueueStatus]]:
        """Put a claim, and query its position in the queue in parallel."""
        key = self._prefix + self._store._internals.rng.randbytes(16).hex().encode()
        sent = self._store._internals.clock()
        seconds = min(self._ttl, max(until - self._loop.time(), QUERY_SECONDS))
        putting = asyncio.ensure_future(
            self._store.put(key, self._value, ttl=self._ttl, timeout=seconds)
        )
        # This query does not wait for other claims, because if the leader is unresponsive, the put
        # will soon find the next one.
        queue_status = asyncio.ensure_future(
            self._store._internals.queue_status(self._prefix, key, 0.0)
        )
        failure: ShardKVError | asyncio.CancelledError
        token: KeyVersion | None = None
        try:
            token = await wait_shielded(putting)
        except (*_UNKNOWN_OUTCOMES, asyncio.CancelledError) as error:
            failure = error
        else:
            return Claim(self._store, key, token, self._ttl, sent), queue_status
        finally:
            if token is None:
                queue_status.cancel()
        await _start_cleanup(self._withdraw(putting, key))
        raise failure

    async def _withdraw(self, putting: "asyncio.Future[KeyVersion]", key: bytes) -> None:
        """Delete an abandoned claim, but only after its put has finished."""
        (found,) = await asyncio.gather(putting, return_exceptions=True)
        if isinstance(found, Unavailable):
            return  # The put was definitely not applied.
        await _delete_claim(self._store, key, None, self._ttl)

    async def _watch_until_first(self, claim: "Claim", until: float) -> bool:
        """List and watch the queue until the claim is first. Return False if it is gone."""
        backoff = Backoff(self._store._internals.rng)
        while True:
            if claim.lost.is_set():
                return False
            try:
                claims = await list_claims(self._store, self._prefix, QUERY_SECONDS, values=False)
                at = next((at for at, row in enumerate(claims) if row.key == claim.key), None)
                if at is None or claims[at].version != claim.token:
                    return False
                if at == 0:
                    return await claim.confirm()
                if not await self._wait_until_gone(claims[at - 1], until):
                    raise await self._timeout_error(claims[0])
            except ShardKVError as error:  # The claim is still being renewed, or is marked as lost.
                if not error.retriable:
                    raise
                if self._loop.time() >= until:
                    raise LockTimeout(f"could not determine the lock's holder: {error}") from None
                await asyncio.sleep(backoff.next())

    async def _wait_until_gone(self, claim: ListEntry, until: float) -> bool:
        """Wait until the preceding claim is gone. Return False on timeout."""
        try:
            async with asyncio.timeout_at(None if until == inf else until):
                watching = self._store.watch(key=claim.key, existing=True, timeout=QUERY_SECONDS)
                async with watching as watch:
                    changes = await watch.initial_batch(1)
                    while changes and changes[0].version == claim.version:
                        changes = await watch.next_batch(1)
                return True
        except TimeoutError:
            return False

    async def _check_free(self) -> None:
        claims = await list_claims(self._store, self._prefix, QUERY_SECONDS)
        if claims:
            raise _held_error(claims[0].key, claims[0].value)

    async def _timeout_error(self, first: ListEntry) -> LockTimeout:
        row = await self._store._internals.read_row(first.key, QUERY_SECONDS)
        return _held_error(first.key, row.value)


def _held_error(key: bytes, value: bytes | None) -> LockTimeout:
    about = f" with value {value!r:.200}" if value else ""
    name = key.decode(errors="backslashreplace")
    return LockTimeout(f"the lock is held by the key {name}{about}", key)


class Claim:
    """A client's entry in a lock's queue, which is renewed in the background.

    Attributes:
        lost: Set when the claim is gone or must be assumed to be gone.
        on_lost: Called once, on the event loop, when `lost` is set.
    """

    def __init__(
        self, store: "RecipeStore", key: bytes, token: KeyVersion, ttl: float, sent: float
    ) -> None:
        self.key = key
        self.token = token
        self.lost = asyncio.Event()
        self.on_lost: Callable[[], None] | None = None
        self._store = store
        self._ttl = ttl
        self._validity = ClaimValidity(ttl, sent)
        self._wait_timeout: asyncio.Timeout | None = None
        self._renewals: set[asyncio.Task[None]] = set()
        self._renewing = start_background_task(
            self._renew(), "lock renewal failed; the lock will be lost"
        )

    @property
    def is_sure(self) -> bool:
        return self._validity.is_sure(self._store._internals.clock())

    @property
    def sure_until(self) -> float:
        return self._validity.sure_until

    def check(self) -> None:
        """Raise `LockLost` if the claim is lost."""
        if self._validity.is_lost(self._store._internals.clock()):
            self.mark_lost()
        if self.lost.is_set():
            raise LockLost

    def mark_lost(self) -> None:
        """Mark the claim as lost, and interrupt the wait for the lock."""
        self._validity.mark_lost()
        self.lost.set()
        on_lost, self.on_lost = self.on_lost, None
        if on_lost is not None:
            on_lost()
        if self._wait_timeout is not None:
            self._wait_timeout.reschedule(asyncio.get_running_loop().time())
            self._wait_timeout = None

    def expire_on_loss(self, wait_timeout: asyncio.Timeout | None) -> None:
        """Expire this timeout when the claim is lost.

        Otherwise the client would keep waiting for a turn that never comes, while other clients
        queue ahead of it.
        """
        self._wait_timeout = wait_timeout

    async def confirm(self) -> bool:
        """Renew the claim until it is certainly valid, and return False if it is lost.

        A lock is handed to the caller only when its holder is sure of it.
        """
        while not self.is_sure and not self.lost.is_set():
            await self._renew_claim(self._ttl / RENEWALS)
            if not self.is_sure:
                # The renewal may have been rejected immediately.
                await asyncio.sleep(RETRY_SECONDS)
        return not self.lost.is_set()

    async def _renew(self) -> None:
        """Start each renewal on schedule, even if earlier ones are pending, and detect loss."""
        clock, period = self._store._internals.clock, min(self._ttl / RENEWALS, RENEW_SECONDS_MAX)
        sent_at = self._validity.sent
        while not self.lost.is_set():
            is_answered = self._validity.sent >= sent_at
            due = sent_at + (period if is_answered else period / ATTEMPTS_PER_RENEWAL)
            # Wake up every second, because timers stop while the machine is suspended.
            pause = min(due - clock(), self._validity.remaining(clock()), CLOCK_CHECK_SECONDS)
            if pause > 0:
                await asyncio.sleep(pause)
            if self._validity.is_lost(clock()):
                self.mark_lost()
            elif clock() >= due:
                sent_at = clock()
                renewal = start_background_task(
                    self._renew_claim(2 * period), "failed to renew a lock"
                )
                self._renewals.add(renewal)
                renewal.add_done_callback(self._renewals.discard)

    async def _renew_claim(self, seconds: float) -> None:
        """Renew the claim, retrying for up to `seconds`."""
        clock = self._store._internals.clock
        sent = self._store._internals.clock()
        try:
            gone = await self._store._internals.renew_ttls({self.key: self.token}, seconds)
        except Closed:
            self.mark_lost()
        except IncompatibleCluster as error:
            log.warning("lost a lock: %s", error)
            self.mark_lost()
        except ShardKVError as error:
            log.debug("failed to renew a lock: %s", error)
        else:
            if gone:
                self.mark_lost()
            self._validity.record_renewal(sent, clock())

    async def give_up(self) -> None:
        """Leave the queue. If the delete fails, the claim expires."""
        self._stop_renewing()
        await _start_cleanup(self._delete())

    async def _delete(self) -> None:
        await _delete_claim(self._store, self.key, self.token, self._ttl)

    async def release(self) -> bool:
        """Leave the queue, and return whether the claim still existed."""
        self._stop_renewing()
        leaving = asyncio.ensure_future(_delete_claim(self._store, self.key, self.token, self._ttl))
        with suppress(TimeoutError):
            async with asyncio.timeout(RELEASE_SECONDS):
                return await wait_shielded(leaving)
        return True  # As far as is known. The delete continues while the store is open.

    def _stop_renewing(self) -> None:
        """Cancel renewals, which would otherwise find the claim deleted and report it as lost."""
        for task in (self._renewing, *self._renewals):
            task.cancel()


async def _start_cleanup(work: Work) -> None:
    """Run `work` in the background, but wait up to `WITHDRAW_SECONDS` for it first.

    A caller that gives up often closes the store next, after which nothing could be sent.
    """
    task = start_background_task(work, "failed to delete a lock claim, leaving it to expire")
    with suppress(TimeoutError):
        async with asyncio.timeout(WITHDRAW_SECONDS):
            await wait_shielded(task)


async def _delete_claim(
    store: "RecipeStore", key: bytes, token: KeyVersion | None, seconds: float
) -> bool:
    """Delete a claim. Return False only if it is known to have been gone already."""
    try:
        with Outside(), prioritized(CONTROL):
            await store.delete(key, if_version=token, timeout=seconds)
    except VersionMismatch:
        return False
    except ShardKVError as error:
        log.debug("failed to delete a lock claim, leaving it to expire: %s", error)
    return True


class HeldLock(Fenced):
    """A lock that this process holds.

    Its write methods are fenced even outside the block: the store applies them only if the lock is
    still held, and they raise `LockLost` otherwise.

    Attributes:
        token: The fencing token, which is higher than that of every previous holder. Pass it to
            external systems so that they can reject a former holder.
        lost: An `asyncio.Event` that is set when the lock is lost. The body of the `async with`
            block is then cancelled.
    """

    _guard: "_GuardedTask | None" = None

    def __init__(self, store: "RecipeStore", claim: Claim) -> None:
        super().__init__(store, claim.key, claim.token)
        self.lost = claim.lost
        self._claim = claim

    @property
    def sure(self) -> bool:
        """Whether, by this process's clock, it is certain that no other client holds the lock."""
        return not self._released and not self.lost.is_set() and self._claim.is_sure

    @property
    def sure_until(self) -> float:
        """The client clock time at which `sure` ends without further renewals, or -inf if lost."""
        return self._claim.sure_until

    def lose(self) -> None:
        """Mark the lock as lost."""
        self._claim.mark_lost()

    def interrupts(self, task: "asyncio.Task[Any] | None") -> None:
        """Choose the task to cancel when the lock is lost.

        By default this is the task that entered the `async with` block. Use this method if one task
        enters the block and another does the work.

        Args:
            task: The task to cancel, or None to cancel no task.
        """
        if self._guard is not None:
            self._guard.detach()
        self._guard = None if task is None else _GuardedTask(self, task)

    def ends(self, kind: type[BaseException] | None) -> bool:
        """End the block, and return whether it was cancelled because the lock was lost."""
        guard, self._guard = self._guard, None
        return guard is not None and guard.finish(kind)

    def check(self) -> None:
        """Raise `LockLost` if the lock is known to be lost, without contacting the cluster."""
        if self._released:
            raise LockLost
        self._claim.check()
        # For example, the task that ran the setup half of a fixture.
        if self._guard is not None and self._guard.is_done:
            self.interrupts(asyncio.current_task())

    async def release(self) -> bool:
        """Release the lock now. Return False if it had already been lost, and True otherwise.

        The caller's later writes are plain. Those of other tasks and threads that the lock has
        fenced raise `LockLost`.
        """
        leave_lock(self)
        if self._released:
            return True
        self._released = True  # This must precede the delete of the claim.
        self._claim.on_lost = None
        return await self._claim.release() and not self.lost.is_set()


class _GuardedTask:
    """The task that runs under a lock. Losing the lock cancels it, as `asyncio.timeout` would."""

    def __init__(self, held: HeldLock, task: "asyncio.Task[Any]") -> None:
        self._task = task
        self._cancelling = task.cancelling()
        self._did_cancel = False
        self._waiting = start_background_task(
            self._cancel_on_loss(held), "lock monitoring failed; a lost lock will not be reported"
        )

    async def _cancel_on_loss(self, held: HeldLock) -> None:
        await held.lost.wait()
        self._did_cancel = self._task.cancel()

    @property
    def is_done(self) -> bool:
        return self._task.done()

    def detach(self) -> None:
        """Stop guarding the task."""
        self._waiting.cancel()

    def finish(self, kind: type[BaseException] | None) -> bool:
        """End the block in the current task, and return whether this guard cancelled it."""
        self._waiting.cancel()
        if not self._did_cancel or self._task is not asyncio.current_task():
            return False
        return self._task.uncancel() <= self._cancelling and kind is asyncio.CancelledError
