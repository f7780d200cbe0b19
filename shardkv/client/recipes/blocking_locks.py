"""The blocking client's locks, which wrap those of `locks.py`."""

import asyncio
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import TYPE_CHECKING, NoReturn, TypeVar

from raft.host.background import start_background_task
from shardkv.client.blocking import (
    Cleanup,
    LoopCaller,
    Transaction,
    blocking,
    blocking_with_iterables,
    transact,
)
from shardkv.client.loop_thread import process_init_lock
from shardkv.client.recipes import locks
from shardkv.client.recipes.self_deadlock import LockBlock
from shardkv.errors import Closed, Forked

if TYPE_CHECKING:
    from shardkv.client.recipes.blocking_files import Files


T = TypeVar("T")


class HeldLock:
    """A lock that this process holds.

    Its write methods are fenced: the store applies them only if the lock is still held, and they
    raise `LockLost` otherwise.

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
        was_held = self._on_loop(Cleanup(self._wrapped.release))
        return not self.lost.is_set() if was_held is None else was_held

    release.__doc__ = locks.HeldLock.release.__doc__
    txn = blocking_with_iterables(locks.HeldLock.txn)
    put = blocking(locks.HeldLock.put)
    append = blocking(locks.HeldLock.append)
    delete = blocking(locks.HeldLock.delete)
    add = blocking(locks.HeldLock.add)
    batch = blocking_with_iterables(locks.HeldLock.batch)

    def transact(self, function: Callable[[Transaction], T], *, timeout: float | None = None) -> T:
        """Run a function as `Store.transact` does, committing only if the lock is still held.

        Raises:
            LockLost: The lock is no longer held. Nothing was written.
        """
        return transact(self._on_loop, self._wrapped.fenced, function, timeout)

    @property
    def files(self) -> "Files":
        """A fenced version of `Store.files`.

        A file is published only if the lock is still held when it is closed. Otherwise closing it
        raises `LockLost`.
        """
        from shardkv.client.recipes.blocking_files import Files  # Imported on first use.

        return Files(self)


class Lock:
    """A distributed lock, returned by `Store.lock`.

    Acquire it with `with kv.lock("stock") as held:`, which provides a `HeldLock` and releases it at
    the end of the block. Entering the block raises `LockTimeout` if the wait times out, and leaving
    it raises `LockLost` if the lock was lost.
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
        self._new_lock, self._get_caller = make, get_caller
        self._bound_caller: LoopCaller | None = None
        self._monitor: asyncio.Task[None] | None = None
        if not lazy:
            self._bind()

    def _bind(self) -> None:
        """Create the asyncio lock, unless this process has one."""
        if (on_loop := self._get_caller()) != self._bound_caller:
            lock = self._new_lock()
            with process_init_lock():  # All threads must get the same one.
                if on_loop != self._bound_caller:
                    self._on_loop, self._lock, self._bound_caller = on_loop, lock, on_loop

    def __enter__(self) -> HeldLock:
        found: list[HeldLock] = []
        self._bind()
        block = LockBlock(threading.current_thread(), sys._getframe(1))
        own = self._lock.own(block)

        async def acquire() -> None:
            found.append(await self._acquire(block, own))

        async def leave() -> None:
            if found:
                await self._release(True)

        try:
            self._on_loop(acquire)
        except BaseException:  # Ctrl-C, or an exception from a signal handler, such as a timeout.
            with suppress(Closed):
                # The lock may just have been acquired, and would be renewed forever.
                self._on_loop(leave)
            raise
        return found[0]

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            self._on_loop(Cleanup(self._release, kind is not None))
        except Forked:
            return  # The parent process still holds the lock.
        except BaseException:
            with suppress(Closed):
                # A signal may have arrived before the loop started the call.
                self._on_loop(Cleanup(self._release, True))
            raise

    if not TYPE_CHECKING:  # Type checkers would otherwise accept any attribute.

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(
                f"cannot use {name!r} before the lock is held; use `with kv.lock(...) as "
                "held:` and then `held.put(...)`",
                name=name,
                obj=self,
            )

    async def _acquire(self, block: LockBlock, own: LockBlock | None) -> HeldLock:
        held = await self._lock.acquire_in(block, own)
        found = HeldLock(held, self._on_loop)

        async def forward_lost() -> None:
            await held.lost.wait()
            found.lost.set()

        self._monitor = start_background_task(
            forward_lost(), "lock monitoring failed; a lost lock will not be reported"
        )
        return found

    async def _release(self, is_failing: bool) -> None:
        if self._monitor is not None:
            self._monitor.cancel()
        await self._lock.end(is_failing=is_failing)
