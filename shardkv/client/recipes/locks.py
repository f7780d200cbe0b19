"""Locks and elections for asyncio, made of keys that end and of watches (`lock_queue.py`).

Who wants a lock has a claim in the queue. Beside the put that makes it a question goes to the
leader, which answers when the claim is the first (`server/queues.py`). So a lock that is free costs
what the put costs, and who waits hears of its turn from the very entry that ended the claim before.

Where that brings no answer (an election, a move, an older node) the client looks for itself. When
the claim just before its own is gone, it lists the queue again: that one may have given up, and
others may still be before it. Nobody else is woken.

**A former holder spoils nothing.** What is written through `Held` is a transaction that checks, in
the very entry that decides, that the claim is still there at its version. The next holder got the
lock after that claim was gone, so after all writes that were done under it. The claim's shard is
the home of such a transaction: so the claim is never locked for a group that may not answer.
"""

import asyncio
import contextlib
import logging
import sys
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar

from raft.host.background import Work, start_background_task
from shardkv.client.blocking import LoopCaller, Transaction, blocking, blocking_on_several, transact
from shardkv.client.engine.arguments import invalid_timeout_error, octets, seconds_of
from shardkv.client.recipes.fenced import Fenced
from shardkv.client.recipes.leases import LEAVE_SECONDS, lease_seconds
from shardkv.client.recipes.lock_queue import VALUE_BYTES_MAX, ClaimValidity, claim_prefix, queue
from shardkv.client.recipes.self_deadlock import Block
from shardkv.coordination import Holder
from shardkv.errors import (
    Closed,
    Forked,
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
from shardkv.protocol.lists import Listed
from shardkv.protocol.locks import QueueStatus
from shardkv.types import Version as Token
from shardkv.util.backoff import Backoff

if TYPE_CHECKING:
    from shardkv.client.clerk import Clerk
    from shardkv.client.recipes.blocking_files import Files

log = logging.getLogger("shardkv.locks")

RENEWALS: Final = 4
"""In one ttl, at least."""
TRIES: Final = 3
"""While a renewal is not answered others follow, so many in the time between two: the first one
that is sent after an outage counts."""
RENEW_SECONDS_MAX: Final = 60.0
"""By a renewal a holder hears that its lock was taken away, and a leader that was started anew
hears of the lock (`server/locks_held.py`)."""
LOOK_SECONDS: Final = 5.0
"""How long one question about the queue may take, before it is asked again."""

LOST_SECONDS: Final = 1.0
"""How often a holder looks at the clock."""
AGAIN_SECONDS: Final = 0.05
WITHDRAW_SECONDS: Final = 1.0
"""Who gives up waits so long at most until its claim is gone."""
_UNKNOWN: Final = (OutcomeUnknown, SessionError)
"""After these a claim may be there."""


async def holder(clerk: "Clerk", name: object, timeout: float | None) -> Holder | None:
    """Who holds a lock; None: nobody."""
    rows = clerk.list(claim_prefix(octets(name, "name")), values=True, timeout=timeout)
    claims = queue([row async for row in rows])
    return Holder(claims[0].value or b"", claims[0].version) if claims else None


class Lock:
    """A lock of this name. `async with kv.lock("stock") as held: ...`

    It may be made in any thread, and is used on the clerk's loop.

    Args:
        wait: Seconds to wait for it; 0: try once; None: for as long as it takes.
        ttl: How long it stays locked when this process dies.
        value: What `holder` tells others.
    """

    def __init__(
        self, clerk: "Clerk", name: object, wait: object, ttl: object, value: object
    ) -> None:
        self._clerk = clerk
        self._place = claim_prefix(octets(name, "name"))
        self._wait = inf if wait is None else seconds_of(wait, "wait")
        if not self._wait >= 0:
            raise invalid_timeout_error(self._wait, "wait")
        self._ttl = lease_seconds(ttl)
        self._value = octets(value, "value")
        if len(self._value) > VALUE_BYTES_MAX:
            raise InvalidArgument(f"lock value must be at most {VALUE_BYTES_MAX} bytes")
        self._held: Held | None = None
        self._busy = False
        self._block: Block | None = None

    async def __aenter__(self) -> "Held":
        block = Block(asyncio.current_task(), sys._getframe(1))
        held = await self.acquire_in(block, self.own(block))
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
        was_interrupted = held.ends(kind)
        await self.end(is_failing=kind is not None and not was_interrupted)
        if was_interrupted:
            raise LockLost from error

    def own(self, block: Block) -> Block | None:
        """See `Block.own`: in the thread that waits."""
        return block.own(self._clerk, self._place) if self._wait > 0 and not self._busy else None

    async def acquire_in(self, block: Block, own: Block | None) -> "Held":
        """As `acquire`, for a `with` block.

        Args:
            own: Another one, by which the same task or thread took this lock.

        Raises:
            LockTimeout: That one has not been left for some seconds, too.
        """
        if own is None:
            held = await self.acquire()
        else:
            async with own.is_waited_for():
                held = await self.acquire()
        self._block = block
        block.keep(self._clerk, held)
        return held

    async def acquire(self) -> "Held":
        """Wait for the lock.

        Raises:
            LockTimeout: Somebody else had it for all that time.
            InvalidArgument: This very object has the lock, or waits for it.
        """
        if self._busy:
            raise InvalidArgument(
                "this lock object is already held or being acquired; create another with lock()"
            )
        self._busy = True
        self._loop = asyncio.get_running_loop()
        try:
            self._held = await self._acquired()
        finally:
            self._busy = self._held is not None
        return self._held

    async def end(self, *, is_failing: bool) -> None:
        """Leave the lock to others.

        Raises:
            LockLost: It was lost before; not if something else `is_failing` already.
        """
        held, self._held, self._busy = self._held, None, False
        block, self._block = self._block, None
        if block is not None:
            block.leave()
        if held is not None:
            was_there = await held.release()
            if not was_there and not is_failing:
                raise LockLost

    async def _acquired(self) -> "Held":
        until = self._loop.time() + self._wait
        if self._wait == 0:
            await self._expect_nobody()
        backoff, has_warned = Backoff(self._clerk.rng), False
        while True:
            failure = None
            try:
                claim, standing = await self._claim(until)
            except ShardKVError as error:
                if not error.retriable and not isinstance(error, _UNKNOWN):
                    raise
                failure = error
            if failure is not None:  # what became of one claim is not what its caller asked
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
            found = await self._waited(claim, standing, until)
            if found is True:
                return Held(self._clerk, claim)
            await claim.give_up()
            if isinstance(found, BaseException):
                raise found
            # The claim ended: this process slept, or nobody answered for a whole ttl.

    async def _waited(
        self, claim: "Claim", standing: Awaitable[QueueStatus], until: float
    ) -> bool | BaseException:
        """Whether the claim was the first one at last, False if it is gone; or what came up."""
        try:
            async with asyncio.timeout(None) as patience:
                claim.ends_with(patience)
                if await self._wait_until_first(claim, standing, until):
                    return True
                return await self._comes_first(claim, until)
        except (Exception, asyncio.CancelledError) as error:
            return False if isinstance(error, TimeoutError) and patience.expired() else error
        finally:
            claim.ends_with(None)

    async def _wait_until_first(
        self, claim: "Claim", standing: Awaitable[QueueStatus], until: float
    ) -> bool:
        """Wait until the leader says that the claim is the first; False if it will not, or the time
        is over."""
        is_first_question = True
        while True:
            found = await standing
            if found is QueueStatus.FIRST:
                return await claim.is_surely_there()
            if found is not QueueStatus.BEHIND and is_first_question:
                pass  # it left before the leader was known, or long before the claim was there
            elif (
                found is not QueueStatus.BEHIND or claim.lost.is_set() or self._loop.time() >= until
            ):
                return False
            is_first_question = False
            standing = self._clerk.standing(self._place, claim.key, until - self._loop.time())

    async def _claim(self, until: float) -> tuple["Claim", Awaitable[QueueStatus]]:
        """A place in the queue, and what the leader says of it: both are asked for at once."""
        key = self._place + self._clerk.rng.randbytes(16).hex().encode()
        sent = self._clerk.clock()
        seconds = min(self._ttl, max(until - self._loop.time(), LOOK_SECONDS))
        putting = asyncio.ensure_future(
            self._clerk.put(key, self._value, ttl=self._ttl, timeout=seconds)
        )
        # It does not wait for others: if the leader is silent the put finds the next one soon.
        standing = asyncio.ensure_future(self._clerk.standing(self._place, key, 0.0))
        failure: ShardKVError | asyncio.CancelledError
        token: Token | None = None
        try:
            token = await asyncio.shield(putting)
        except (*_UNKNOWN, asyncio.CancelledError) as error:
            failure = error
        else:
            return Claim(self._clerk, key, token, self._ttl, sent), standing
        finally:
            if token is None:
                standing.cancel()
        await _begun(self._withdraw(putting, key))
        raise failure

    async def _withdraw(self, putting: "asyncio.Future[Token]", key: bytes) -> None:
        """Delete a claim that nobody waits for any more: behind its put, and not before it."""
        (found,) = await asyncio.gather(putting, return_exceptions=True)
        if isinstance(found, Unavailable):
            return  # it was certainly not put
        await _delete(self._clerk, key, None, self._ttl)

    async def _comes_first(self, claim: "Claim", until: float) -> bool:
        """Wait until the claim is the first; False if it is gone."""
        backoff = Backoff(self._clerk.rng)
        while True:
            if claim.lost.is_set():
                return False
            try:
                claims = await self._queue(values=False)
                at = next((at for at, row in enumerate(claims) if row.key == claim.key), None)
                if at is None or claims[at].version != claim.token:
                    return False
                if at == 0:
                    return await claim.is_surely_there()
                if not await self._has_gone(claims[at - 1], until):
                    raise await self._late(claims[0])
            except ShardKVError as error:  # the claim lives on, or is lost
                if not error.retriable:
                    raise
                if self._loop.time() >= until:
                    raise LockTimeout(f"could not determine the lock's holder: {error}") from None
                await asyncio.sleep(backoff.next())

    async def _has_gone(self, claim: Listed, until: float) -> bool:
        """Wait until the claim before ours is gone; False: the time is over."""
        try:
            async with asyncio.timeout_at(None if until == inf else until):
                watching = self._clerk.watch(key=claim.key, existing=True, timeout=LOOK_SECONDS)
                async with watching as watch:
                    changes = await watch.some(1, until_listed=True)
                    while changes and changes[0].version == claim.version:
                        changes = await watch.some(1)
                return True
        except TimeoutError:
            return False

    async def _queue(self, *, values: bool) -> list[Listed]:
        rows = self._clerk.list(self._place, values=values, timeout=LOOK_SECONDS)
        return queue([row async for row in rows])

    async def _expect_nobody(self) -> None:
        claims = await self._queue(values=True)
        if claims:
            raise _taken(claims[0].key, claims[0].value)

    async def _late(self, first: Listed) -> LockTimeout:
        row = await self._clerk.get_row(first.key, timeout=LOOK_SECONDS)
        return _taken(first.key, row.value)


def _taken(key: bytes, value: bytes | None) -> LockTimeout:
    about = f" with value {value!r:.200}" if value else ""
    name = key.decode(errors="backslashreplace")
    return LockTimeout(f"the lock is held by the key {name}{about}", key)


class Claim:
    """A client's place in the queue, which it renews.

    Attributes:
        lost: Set when the claim is gone, or counts as gone.
    """

    def __init__(self, clerk: "Clerk", key: bytes, token: Token, ttl: float, sent: float) -> None:
        self.key = key
        self.token = token
        self.lost = asyncio.Event()
        self._clerk = clerk
        self._ttl = ttl
        self._tenure = ClaimValidity(ttl, sent)
        self._patience: asyncio.Timeout | None = None
        self._renewing = start_background_task(
            self._renew(), "lock renewal failed; the lock will be lost"
        )
        self._asking: set[asyncio.Task[None]] = set()

    @property
    def is_sure(self) -> bool:
        return self._tenure.is_sure(self._clerk.clock())

    @property
    def sure_until(self) -> float:
        return self._tenure.sure_until

    def check(self) -> None:
        """Raises LockLost."""
        if self._tenure.is_lost(self._clerk.clock()):
            self.lose()
        if self.lost.is_set():
            raise LockLost

    def lose(self) -> None:
        """It is gone."""
        self._tenure.lose()
        self.lost.set()
        if self._patience is not None:
            self._patience.reschedule(asyncio.get_running_loop().time())
            self._patience = None

    def ends_with(self, patience: asyncio.Timeout | None) -> None:
        """Let this time be over when the claim is gone: nobody waits for a turn that never comes,
        while others take their places."""
        self._patience = patience

    async def is_surely_there(self) -> bool:
        """Renew it if that was long ago: a lock begins only when its holder is sure."""
        while not self.is_sure and not self.lost.is_set():
            await self._prolong(self._ttl / RENEWALS)
            if not self.is_sure:
                await asyncio.sleep(AGAIN_SECONDS)  # it may have been refused at once
        return not self.lost.is_set()

    async def _renew(self) -> None:
        """Begin each renewal on time, whatever has become of the ones before, and say that the
        claim is lost as soon as it counts so."""
        clock, period = self._clerk.clock, min(self._ttl / RENEWALS, RENEW_SECONDS_MAX)
        asked = self._tenure.sent
        while not self.lost.is_set():
            is_answered = self._tenure.sent >= asked
            due = asked + (period if is_answered else period / TRIES)
            # It looks once a second: timers stand still while the machine sleeps.
            pause = min(due - clock(), self._tenure.left(clock()), LOST_SECONDS)
            if pause > 0:
                await asyncio.sleep(pause)
            if self._tenure.is_lost(clock()):
                self.lose()
            elif clock() >= due:
                asked = clock()
                asking = start_background_task(self._prolong(2 * period), "failed to renew a lock")
                self._asking.add(asking)
                asking.add_done_callback(self._asking.discard)

    async def _prolong(self, seconds: float) -> None:
        """Renew it, and ask for so long until that is answered."""
        clock, sent = self._clerk.clock, self._clerk.clock()
        try:
            gone = await self._clerk.prolong({self.key: self.token}, seconds)
        except Closed:
            self.lose()
        except IncompatibleCluster as error:
            log.warning("lost a lock: %s", error)
            self.lose()
        except ShardKVError as error:
            log.debug("failed to renew a lock: %s", error)
        else:
            if gone:
                self.lose()
            self._tenure.renewed(sent, clock())

    async def give_up(self) -> None:
        """Leave the queue. If even that fails the claim ends by itself."""
        self._renew_no_more()
        await _begun(_delete(self._clerk, self.key, self.token, self._ttl))

    async def release(self) -> bool:
        """Leave the queue; returns whether the claim was still there."""
        self._renew_no_more()
        leaving = asyncio.ensure_future(_deleted(self._clerk, self.key, self.token, self._ttl))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_SECONDS):
                return await asyncio.shield(leaving)
        return True  # as far as is known; it goes on while the store is open

    def _renew_no_more(self) -> None:
        """One that is still asked would find the claim gone, and take it for lost."""
        for task in (self._renewing, *self._asking):
            task.cancel()


async def _begun(work: Work) -> None:
    """Do it, beside what follows if it takes long. Not at once: who gives up often closes the store
    next, and nothing more would be sent."""
    task = start_background_task(work, "failed to delete a lock claim, leaving it to expire")
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(WITHDRAW_SECONDS):
            await asyncio.shield(task)


async def _delete(clerk: "Clerk", key: bytes, token: Token | None, seconds: float) -> None:
    await _deleted(clerk, key, token, seconds)


async def _deleted(clerk: "Clerk", key: bytes, token: Token | None, seconds: float) -> bool:
    """Delete a claim; returns whether it was there, as far as is known."""
    try:
        await clerk.delete(key, if_version=token, timeout=seconds)
    except VersionMismatch:
        return False
    except ShardKVError as error:
        log.debug("failed to delete a lock claim, leaving it to expire: %s", error)
    return True


class Held(Fenced):
    """A lock that this process holds. What is written through it is done only if it still does.

    Attributes:
        token: Higher than that of everybody who held the lock before.
        lost: Set when the lock is lost. The body of `async with` is then cancelled.
    """

    _inside: "_GuardedTask | None" = None

    def __init__(self, clerk: "Clerk", claim: Claim) -> None:
        super().__init__(clerk, claim.key, claim.token)
        self.lost = claim.lost
        self._claim = claim
        self._released = False

    @property
    def sure(self) -> bool:
        """Whether nobody else can hold the lock yet, by this process's clock."""
        return not self._released and not self.lost.is_set() and self._claim.is_sure

    @property
    def sure_until(self) -> float:
        """Until when it is, by the clerk's clock, if nobody answers any more; -inf: it is lost."""
        return self._claim.sure_until

    def lose(self) -> None:
        """It is known to be gone."""
        self._claim.lose()

    def interrupts(self, task: "asyncio.Task[Any] | None") -> None:
        """Cancel this task when the lock is lost, instead of the one that entered the block: for
        blocks that one task enters and others work in. None: nobody is cancelled."""
        if self._inside is not None:
            self._inside.leave()
        self._inside = None if task is None else _GuardedTask(self, task)

    def ends(self, kind: type[BaseException] | None) -> bool:
        """The block is over; returns whether it ended since the lock is lost."""
        inside, self._inside = self._inside, None
        return inside is not None and inside.end(kind)

    def check(self) -> None:
        """Raises LockLost if the lock is known to be lost. It asks nobody."""
        if self._released:
            raise LockLost
        self._claim.check()
        if self._inside is not None and self._inside.is_over:  # as that of a fixture's first half
            self.interrupts(asyncio.current_task())

    async def release(self) -> bool:
        """Leave the lock to others now; returns False if it was lost before."""
        if self._released:
            return True
        self._released = True
        return await self._claim.release() and not self.lost.is_set()


class _GuardedTask:
    """The task that works under a lock: cancelled when that is lost, as by `asyncio.timeout`."""

    def __init__(self, held: Held, task: "asyncio.Task[Any]") -> None:
        self._task = task
        self._cancelling = task.cancelling()
        self._struck = False
        self._waiting = start_background_task(
            self._wait(held), "lock monitoring failed; a lost lock will not be reported"
        )

    async def _wait(self, held: Held) -> None:
        await held.lost.wait()
        self._struck = self._task.cancel()

    @property
    def is_over(self) -> bool:
        return self._task.done()

    def leave(self) -> None:
        """The task has gone on to other things."""
        self._waiting.cancel()

    def end(self, kind: type[BaseException] | None) -> bool:
        """The running task ends the block; returns whether it was this that made it."""
        self._waiting.cancel()
        if not self._struck or self._task is not asyncio.current_task():
            return False
        return self._task.uncancel() <= self._cancelling and kind is asyncio.CancelledError


T = TypeVar("T")


class BlockingHeld:
    """A lock that this process holds. What is written through it is done only if it still does.

    Attributes:
        token: Higher than that of everybody who held the lock before.
        lost: Set when the lock is lost. A thread hears of that at its next call here, too, and at
            the end of its `with` block.
    """

    def __init__(self, held: Held, ask: LoopCaller) -> None:
        self.token = held.token
        self.lost = threading.Event()
        self._own = held
        self._ask = ask

    @property
    def sure(self) -> bool:
        """Whether nobody else can hold the lock yet, by this process's clock."""
        return self._own.sure

    def check(self) -> None:
        """Raises LockLost if the lock is known to be lost. It asks nobody."""
        self._ask(self._check)

    async def _check(self) -> None:
        self._own.check()

    release = blocking(Held.release)
    txn = blocking_on_several(Held.txn)
    put = blocking(Held.put)
    append = blocking(Held.append)
    delete = blocking(Held.delete)
    add = blocking(Held.add)
    batch = blocking_on_several(Held.batch)

    def transact(self, function: Callable[[Transaction], T], *, timeout: float | None = None) -> T:
        """As `transact` of the store; what it writes is done only if the lock is still held."""
        return transact(self._ask, self._own.fenced, function, timeout)

    @property
    def files(self) -> "Files":
        """As `files` of the store. A file is written, and seen, only if the lock is still held when
        it is closed. Else that raises LockLost."""
        from shardkv.client.recipes.blocking_files import Files  # few need it

        return Files(self)


class BlockingLock:
    """A lock for a `with` statement; see `Store.lock`."""

    def __init__(self, make: Callable[[], Lock], asking: Callable[[], LoopCaller]) -> None:
        """
        Args:
            asking: Gives the store's `LoopCaller`: another one in a forked process.
        """
        self._make, self._asking = make, asking
        self._ask = self._asked = asking()
        self._lock = make()
        self._telling: asyncio.Task[None] | None = None

    def __enter__(self) -> BlockingHeld:
        found: list[BlockingHeld] = []
        if (ask := self._asking()) != self._asked:  # this process was forked since
            self._ask = self._asked = ask
            self._lock = self._make()
        block = Block(threading.current_thread(), sys._getframe(1))
        own = self._lock.own(block)

        async def acquire() -> None:
            found.append(await self._acquire(block, own))

        async def leave() -> None:
            if found:
                await self._end(True)

        try:
            self._ask(acquire)
        except BaseException:  # Ctrl-C, or what a signal's handler raises, such as a timeout
            with suppress(Closed):
                self._ask(leave)  # it may have come at that very moment, and be renewed for ever
            raise
        return found[0]

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            self._ask(self._end, kind is not None)
        except Forked:
            return  # its parent goes on holding it
        except BaseException:
            with suppress(Closed):
                self._ask(self._end, True)  # a signal may have struck before the loop had begun
            raise

    if not TYPE_CHECKING:  # type checkers know what is missing

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(
                f"cannot use {name!r} before the lock is held; use `with kv.lock(...) as "
                "held:` and then `held.put(...)`",
                name=name,
                obj=self,
            )

    async def _acquire(self, block: Block, own: Block | None) -> BlockingHeld:
        held = await self._lock.acquire_in(block, own)
        found = BlockingHeld(held, self._ask)

        async def tell() -> None:
            await held.lost.wait()
            found.lost.set()

        self._telling = start_background_task(
            tell(), "lock monitoring failed; a lost lock will not be reported"
        )
        return found

    async def _end(self, is_failing: bool) -> None:
        if self._telling is not None:
            self._telling.cancel()
        await self._lock.end(is_failing=is_failing)
