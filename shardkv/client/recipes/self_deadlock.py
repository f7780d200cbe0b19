"""Who waits for a lock that it holds itself: that may be for ever.

A lock is held in a `with` block. While whoever stands in the block waits it cannot come to the
block's end, and nobody else ends the block for it. So it is refused at once, where that is certain:
the very call that entered the block is still under way here.

Elsewhere one thread enters a block and others work in it and leave it: a framework calls the halves
of a generator from whatever thread is free. Such a thread holds nothing up, and waits like any
other. Only if the lock that it took has not been left after some seconds it is told so, and after
some more it is refused: else a generator that a program calls itself would wait for ever.

A lock that was released early, or may be lost, counts no more: then waiting does end.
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
    """A lock that is held."""

    claim: bytes

    @property
    def sure(self) -> bool: ...


class Block:
    """A `with` block that is about to take a lock.

    Args:
        who: The task or the thread that enters it.
        frame: The call that has the `with` statement.
    """

    def __init__(self, who: object, frame: FrameType | None) -> None:
        self._who = who
        self._frame = frame
        self._clerk: object = None
        self.held: HeldLockLike | None = None

    def keep(self, clerk: object, held: HeldLockLike) -> None:
        """The lock is held from now on."""
        self._clerk, self.held = clerk, held
        _kept.setdefault(self._who, []).append(self)

    def leave(self) -> None:
        """Whoever left it: its calls are kept alive no longer."""
        if self.held is not None:
            self.held = self._frame = None
            _kept[self._who].remove(self)

    def own(self, clerk: object, place: bytes) -> "Block | None":
        """The block by which `who` took the same lock before.

        Args:
            place: What the keys of the lock's claims begin with.

        Raises:
            LockTimeout: It still stands in there.
        """
        for block in tuple(_kept.get(self._who, ())):
            if block._is_held and block._holds(clerk, place):
                if block._is_around(self._frame):
                    raise _refusal(block, "would")
                return block
        return None

    def _holds(self, clerk: object, place: bytes) -> bool:
        held = self.held
        return self._clerk is clerk and held is not None and held.claim.startswith(place)

    def _is_around(self, frame: FrameType | None) -> bool:
        while frame is not None and frame is not self._frame:
            frame = frame.f_back
        return frame is not None

    @asynccontextmanager
    async def is_waited_for(self) -> AsyncIterator[None]:
        """Wait for the lock within this.

        Raises:
            LockTimeout: This block was not left for some seconds.
        """
        try:
            async with asyncio.timeout(None) as patience:
                watching = start_background_task(
                    self._watch(patience),
                    "deadlock detection failed; a holder that waits for its own lock will not "
                    "be reported",
                )
                try:
                    yield
                finally:
                    watching.cancel()
        except TimeoutError:
            if not patience.expired():
                raise
            raise _refusal(self, "may") from None

    async def _watch(self, patience: asyncio.Timeout) -> None:
        await asyncio.sleep(WARN_SECONDS)
        if self._is_held:
            log.warning("%s", _refusal(self, "may"))
        await asyncio.sleep(REFUSE_SECONDS - WARN_SECONDS)
        if self._is_held:
            patience.reschedule(asyncio.get_running_loop().time())

    @property
    def _is_held(self) -> bool:
        return self.held is not None and self.held.sure


def _refusal(block: Block, would: str) -> LockTimeout:
    held = block.held
    return LockTimeout(
        "this thread or task already holds the lock in a `with` block that it has not left, "
        f"and {would} wait forever",
        None if held is None else held.claim,
    )


_kept: Final[WeakKeyDictionary[object, list[Block]]] = WeakKeyDictionary()
"""By which blocks each task or thread has taken locks."""
