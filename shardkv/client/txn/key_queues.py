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

PASSED_MAX: Final = 16
"""Number of times that a waiter may be overtaken before its keys are reserved for it."""


class _Waiting:
    __slots__ = ("keys", "passed", "turn")

    def __init__(self, keys: Sequence[bytes], turn: "asyncio.Future[None]") -> None:
        self.keys, self.turn = keys, turn
        self.passed = 0


class KeyQueues:
    """Grants turns on sets of keys, to the longest waiter first."""

    def __init__(self) -> None:
        self._taken: dict[bytes, Sequence[bytes]] = {}  # Maps each key to the turn that holds it.
        self._waiting: list[_Waiting] = []

    @property
    def are_taken(self) -> bool:
        """Whether any turn is currently held."""
        return bool(self._taken)

    def is_wanted(self, keys: Sequence[bytes]) -> bool:
        """Return whether a turn is held on any of these keys."""
        return any(key in self._taken for key in keys)

    async def enter(self, keys: Sequence[bytes]) -> Sequence[bytes]:
        """Wait for a turn on all keys, and return the handle to pass to `leave`.

        If the caller is cancelled, the turn is released, even if it was granted at that moment.
        """
        one = _Waiting(tuple(dict.fromkeys(keys)), asyncio.get_running_loop().create_future())
        self._waiting.append(one)
        self._go_on()
        try:
            await one.turn
        except asyncio.CancelledError:
            self.leave(one.keys)  # Even without a turn, it may have reserved the keys.
            raise
        return one.keys

    def leave(self, keys: Sequence[bytes]) -> None:
        """Release a turn.

        `keys` must be the object that `enter` returned. It is compared by identity, so releasing
        twice after a failure cannot release another caller's turn.
        """
        for key in keys:
            if self._taken.get(key) is keys:
                del self._taken[key]
        if keys:
            self._go_on()

    def _go_on(self) -> None:
        """Grant a turn to each waiter whose keys are free, and reserve keys for starved waiters.

        A cancelled waiter stays in the list until its task wakes up. It must not be granted a turn,
        because that turn would never be released.
        """
        kept: dict[bytes, None] = {}
        still: list[_Waiting] = []
        for one in self._waiting:
            if one.turn.done():
                continue
            if not any(key in self._taken or key in kept for key in one.keys):
                self._taken.update(dict.fromkeys(one.keys, one.keys))
                one.turn.set_result(None)
                for earlier in still:
                    earlier.passed += 1
                continue
            if one.passed >= PASSED_MAX:
                kept.update(dict.fromkeys(one.keys))
            still.append(one)
        self._waiting = still
