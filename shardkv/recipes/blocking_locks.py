"""The blocking client's locks, which wrap those of `locks.py`."""

import asyncio
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, NoReturn

from shardkv.client.blocking import (
    Cleanup,
    LoopCaller,
    Transaction,
    blocking,
    blocking_with_iterables,
    transact,
)
from shardkv.client.loop_thread import process_init_lock
from shardkv.client.scope import LockScope, leave_lock
from shardkv.client.scope_inheritance import attach_lock
from shardkv.errors import Closed, Forked, InvalidArgument, LockLost
from shardkv.recipes import locks
from shardkv.recipes.self_deadlock import LockBlock

if TYPE_CHECKING:
    from shardkv.recipes.blocking_files import Files


_USER: Final = "user"


class HeldLock:
    """A lock that this process holds.

    Its write methods are fenced even outside the block: the store applies them only if the lock is
    still held, and they raise `LockLost` otherwise.

    Attributes:
        token: The fencing token, which is higher than that of every previous holder. Pass it to
            external systems so that they can reject a former holder.
        lost: A `threading.Event` that is set when the lock is lost. The next write or `check`, and
            the end of the `with` block, then raise `LockLost`.
    """

    def __init__(self, held: locks.HeldLock, on_loop: LoopCaller) -> None:
        self.token = held.token
        self.lost = threading.Event()
        self._wrapped = held
        self._on_loop = on_loop

    def _on_lost(self) -> None:
        self.lost.set()

    @property
    def sure(self) -> bool:
        """Whether, by this process's clock, it is certain that no other client holds the lock."""
        return self._wrapped.sure

    def check(self) -> None:
        """Raise `LockLost` if the lock is known to be lost, without contacting the cluster."""
        self._on_loop(self._check)

    async def _check(self) -> None:
        self._wrapped.check()

    def release(self) -> bool:
        leave_lock(self._wrapped)
        try:
            return self._release(self._on_loop)
        except BaseException:
            with suppress(Closed, Forked):
                self._on_loop(Cleanup(self._wrapped.release))
            raise

    def _release(self, on_loop: LoopCaller) -> bool:
        """Release the lock. After an exception, the caller must have the loop release it again."""
        was_held = on_loop(Cleanup(self._wrapped.release))
        # The store's own threads get None, because they cannot wait for the event loop.
        return not self.lost.is_set() if was_held is None else was_held

    release.__doc__ = locks.HeldLock.release.__doc__
    txn = blocking_with_iterables(locks.HeldLock.txn)
    put = blocking(locks.HeldLock.put)
    append = blocking(locks.HeldLock.append)
    delete = blocking(locks.HeldLock.delete)
    add = blocking(locks.HeldLock.add)
    batch = blocking_with_iterables(locks.HeldLock.batch)

    def transact[T](
        self, function: Callable[[Transaction], T], *, timeout: float | None = None
    ) -> T:
        """Run a function as `Store.transact` does, committing only if the lock is still held.

        Raises:
            LockLost: The lock is no longer held. Nothing was written.
        """
        scope = self._wrapped._scope()
        try:
            with scope:
                return transact(self._on_loop, self._wrapped._store, function, timeout)
        finally:
            scope.leave()  # Ctrl-C may have interrupted the `with` statement itself.

    @property
    def files(self) -> "Files":
        """A fenced version of `Store.files`.

        A file is published only if the lock is still held when it is closed. Otherwise closing it
        raises `LockLost`.
        """
        from shardkv.recipes.blocking_files import Files  # Imported on first use.

        return Files(self)


class _Acquisition:
    """One use of a `Lock`, from entering its `with` block to leaving it."""

    held: HeldLock | None = None
    scope: LockScope | None = None
    _waiting: "asyncio.Task[Any] | None" = None

    def __init__(self, lock: locks.Lock, on_loop: LoopCaller, block: LockBlock) -> None:
        self._lock = lock
        self._on_loop = on_loop
        self.block = block

    def acquire(self) -> HeldLock:
        """Wait for the lock. After an exception, the caller must have the loop run `abandon`."""
        self._on_loop(self._acquire_on_loop, self._lock.own(self.block))
        assert self.held is not None
        self.block.record_held(self._lock._store, self.held._wrapped)
        self.scope = LockScope(self._lock._store._internals, self.held._wrapped)
        attach_lock(self.scope)
        return self.held

    def _hold(self, held: locks.HeldLock) -> None:
        wrapper = HeldLock(held, self._on_loop)
        self.held = wrapper
        # Through the wrapper, the claim also keeps its store open while the lock is held.
        held._claim.on_lost = wrapper._on_lost

    async def _acquire_on_loop(self, own: LockBlock | None) -> None:
        self._waiting = asyncio.current_task()
        try:
            self._hold(await self._lock._acquire(own))
        finally:
            self._waiting = None

    async def abandon(self) -> None:
        """Leave the lock's queue, however far the thread got."""
        if self.held is not None:
            await self.held._wrapped.release()
        elif self._waiting is not None:
            self._waiting.cancel()  # The task then deletes its claim.


class Lock:
    """A distributed lock, returned by `Store.lock`.

    Acquire it with `with kv.lock("stock") as held:`, which provides a `HeldLock` and releases it at
    the end of the block. The store's writes in the block are fenced. Entering the block raises
    `LockTimeout` if the wait times out, and leaving it raises `LockLost` if the lock was lost.
    """

    def __init__(
        self,
        make: Callable[[], locks.Lock],
        get_caller: Callable[[], LoopCaller],
        *,
        lazy: bool = False,
    ) -> None:
        """Create the lock without acquiring it.

        Args:
            make: Creates the asyncio lock.
            get_caller: Returns the store's `LoopCaller`, which changes after a fork.
            lazy: Whether to call neither of them before the lock is first acquired.
        """
        self._new_lock = make
        self._get_caller = get_caller
        self._bound_caller: LoopCaller | None = None
        self._entered: _Acquisition | None = None
        if not lazy:
            self._bind()

    def _bind(self) -> None:
        """Create the asyncio lock, unless this process has one."""
        if (on_loop := self._get_caller()) != self._bound_caller:
            lock = self._new_lock()
            with process_init_lock():  # All threads must get the same one.
                if on_loop != self._bound_caller:
                    self._in_use: dict[str, _Acquisition] = {}
                    self._entered = None
                    self._on_loop = on_loop
                    self._lock = lock
                    self._bound_caller = on_loop

    def __enter__(self) -> HeldLock:
        self._bind()
        block = LockBlock(threading.current_thread(), sys._getframe(1))
        acquisition = _Acquisition(self._lock, self._on_loop, block)
        try:
            # Unlike a mutex, this tells an interrupted thread whether it was the one to succeed.
            if self._in_use.setdefault(_USER, acquisition) is not acquisition:
                raise InvalidArgument(locks.IN_USE_MESSAGE)
            self._entered = acquisition
            return acquisition.acquire()
        except BaseException:  # Including Ctrl-C, or an exception from a signal handler.
            self._abandon(acquisition)
            raise

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        acquisition = self._entered
        try:
            if acquisition is None or acquisition.held is None:
                return
            self._leave(acquisition)
            was_held = acquisition.held._release(self._on_loop)
        except Forked:
            return  # The parent process still holds the lock.
        except BaseException:
            if acquisition is not None:
                self._abandon(acquisition)
            raise
        if not was_held and kind is None:
            raise LockLost

    if not TYPE_CHECKING:  # Type checkers would otherwise accept any attribute.

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(
                f"cannot use {name!r} before the lock is held; use `with kv.lock(...) as "
                "held:` and then `held.put(...)`",
                name=name,
                obj=self,
            )

    def _leave(self, acquisition: _Acquisition) -> None:
        """Let the next `with` block use this object."""
        acquisition.block.leave()
        if acquisition.scope is not None:
            acquisition.scope.end_block()
            acquisition.scope = None
        if self._in_use.get(_USER) is acquisition:
            self._entered = None
            del self._in_use[_USER]

    def _abandon(self, acquisition: _Acquisition) -> None:
        """Clean up after an exception, so that the claim is not renewed forever."""
        try:
            with suppress(Closed, Forked):
                self._on_loop(Cleanup(acquisition.abandon))
        finally:
            self._leave(acquisition)
