"""Self-deadlock detection for a thread or task that waits for a lock it already holds.

A lock is held in a `with` block. A caller that waits inside the block can never reach its end, and
nothing else will release the lock. If the call that entered the block is still on the stack, the
deadlock is certain and the attempt is rejected immediately.

In other cases, one thread enters a block and other threads work in it and leave it. For example, a
framework may run the two halves of a generator on any free thread. The entering thread then blocks
nothing and may wait like any other. If its earlier block is still open after `WARN_SECONDS`, a
warning is logged, and after `REFUSE_SECONDS` the attempt is rejected. Otherwise a program that
drives such a generator itself would wait forever.

A lock that was released early or may have been lost is ignored, because the wait will then end.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import FrameType
from typing import Final, Protocol
from weakref import WeakKeyDictionary

from raft.host.background import start_background_task
from shardkv.errors import LockTimeout

log = logging.getLogger("shardkv.locks")

WARN_SECONDS: Final = 1.0
REFUSE_SECONDS: Final = 10.0


class HeldLockLike(Protocol):
    """The part of a held lock that this module needs."""

    claim: bytes

    @property
    def sure(self) -> bool: ...


class LockBlock:
    """A `with` block that is about to acquire a lock.

    Args:
        owner: The task or thread that enters the block.
        frame: The stack frame that contains the `with` statement.
    """

    def __init__(self, owner: object, frame: FrameType | None) -> None:
        self._owner = owner
        self._frame = frame
        self._store: object = None
        self.held: HeldLockLike | None = None

    def record_held(self, store: object, held: HeldLockLike) -> None:
        """Record that the block now holds the lock."""
        self._store, self.held = store, held
        _blocks_by_owner.setdefault(self._owner, []).append(self)

    def leave(self) -> None:
        """Forget the block, whichever thread leaves it, so that its frames can be freed.

        This may be called after an interrupt at any point of `record_held` or of itself.
        """
        if self.held is not None and self in (blocks := _blocks_by_owner.get(self._owner, [])):
            blocks.remove(self)
        self.held = self._frame = None

    def find_holding_block(self, store: object, prefix: bytes) -> "LockBlock | None":
        """Return the block in which the same task or thread already holds this lock, if any.

        Args:
            prefix: The key prefix of the lock's claims.

        Raises:
            LockTimeout: The caller is still inside that block.
        """
        for block in tuple(_blocks_by_owner.get(self._owner, ())):
            if block._is_held and block._holds(store, prefix):
                if block._encloses(self._frame):
                    raise _deadlock_error(block, "would")
                return block
        return None

    def _holds(self, store: object, prefix: bytes) -> bool:
        held = self.held
        return self._store is store and held is not None and held.claim.startswith(prefix)

    def _encloses(self, frame: FrameType | None) -> bool:
        while frame is not None and frame is not self._frame:
            frame = frame.f_back
        return frame is not None

    @asynccontextmanager
    async def guard_wait(self) -> AsyncIterator[None]:
        """Guard a wait for the lock that this block holds.

        Raises:
            LockTimeout: This block was not left within `REFUSE_SECONDS`.
        """
        try:
            async with asyncio.timeout(None) as wait_timeout:
                watching = start_background_task(
                    self._watch(wait_timeout),
                    "deadlock detection failed; a holder that waits for its own lock will not "
                    "be reported",
                )
                try:
                    yield
                finally:
                    watching.cancel()
        except TimeoutError:
            if not wait_timeout.expired():
                raise
            raise _deadlock_error(self, "may") from None

    async def _watch(self, wait_timeout: asyncio.Timeout) -> None:
        await asyncio.sleep(WARN_SECONDS)
        if self._is_held:
            log.warning("%s", _deadlock_error(self, "may"))
        await asyncio.sleep(REFUSE_SECONDS - WARN_SECONDS)
        if self._is_held:
            wait_timeout.reschedule(asyncio.get_running_loop().time())

    @property
    def _is_held(self) -> bool:
        return self.held is not None and self.held.sure


def _deadlock_error(block: LockBlock, would: str) -> LockTimeout:
    held = block.held
    return LockTimeout(
        "this thread or task already holds the lock in a `with` block that it has not left, "
        f"and {would} wait forever",
        None if held is None else held.claim,
    )


_blocks_by_owner: Final[WeakKeyDictionary[object, list[LockBlock]]] = WeakKeyDictionary()
"""The blocks in which each task or thread holds locks."""
