"""Per-key queues that serialize one client's contending transactions.

A transaction restarts if it meets another's locks or loses a race. If a hundred callers contend for
ten keys, most attempts would fail and some callers would starve. A transaction that has failed once
therefore waits for its *turn*, until no other local transaction holds any of its keys. New
transactions on such keys wait too. A transaction that has its turn conflicts only with other
clients. An uncontended key costs one lookup.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

OVERTAKEN_MAX: Final = 16
"""Number of times that a waiter may be overtaken before its keys are reserved for it."""


class _Waiter:
    __slots__ = ("keys", "overtaken", "turn")

    def __init__(self, keys: Sequence[bytes], turn: "asyncio.Future[None]") -> None:
        self.keys = keys
        self.turn = turn
        self.overtaken = 0


class KeyQueues:
    """Grants turns on sets of keys, to the longest waiter first."""

    def __init__(self) -> None:
        self._held: dict[bytes, Sequence[bytes]] = {}  # Maps each key to the turn that holds it.
        self._waiting: list[_Waiter] = []

    @property
    def has_holders(self) -> bool:
        """Whether any turn is currently held."""
        return bool(self._held)

    def is_contended(self, keys: Sequence[bytes]) -> bool:
        """Return whether a turn is held on any of these keys."""
        return any(key in self._held for key in keys)

    async def acquire(self, keys: Sequence[bytes]) -> Sequence[bytes]:
        """Wait for a turn on all keys, and return the handle to pass to `release`.

        If the caller is cancelled, the turn is released, even if it was granted at that moment.
        """
        waiter = _Waiter(tuple(dict.fromkeys(keys)), asyncio.get_running_loop().create_future())
        self._waiting.append(waiter)
        self._grant_turns()
        try:
            await waiter.turn
        except asyncio.CancelledError:
            self.release(waiter.keys)  # Even without a turn, it may have reserved the keys.
            raise
        return waiter.keys

    def release(self, keys: Sequence[bytes]) -> None:
        """Release a turn.

        `keys` must be the object that `acquire` returned. It is compared by identity, so releasing
        twice after a failure cannot release another caller's turn.
        """
        for key in keys:
            if self._held.get(key) is keys:
                del self._held[key]
        if keys:
            self._grant_turns()

    def _grant_turns(self) -> None:
        """Grant a turn to each waiter whose keys are free, and reserve keys for starved waiters.

        A cancelled waiter stays in the list until its task wakes up. It must not be granted a turn,
        because that turn would never be released.
        """
        reserved: dict[bytes, None] = {}
        blocked: list[_Waiter] = []
        for waiter in self._waiting:
            if waiter.turn.done():
                continue
            if not any(key in self._held or key in reserved for key in waiter.keys):
                self._held.update(dict.fromkeys(waiter.keys, waiter.keys))
                waiter.turn.set_result(None)
                for earlier in blocked:
                    earlier.overtaken += 1
                continue
            if waiter.overtaken >= OVERTAKEN_MAX:
                reserved.update(dict.fromkeys(waiter.keys))
            blocked.append(waiter)
        self._waiting = blocked
