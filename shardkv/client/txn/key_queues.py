"""Callers of one client who want the same keys take turns.

Transactions that meet each other's locks, or find that another was faster, begin again. Where a
hundred callers want ten keys most of them would lose most of the time, and some for ever. So who
has lost once waits until all of its keys are free of others, and so does whoever comes to keys for
which others wait. Who has its turn meets only other clients' transactions. Keys that nobody waits
for cost a look-up each.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

PASSED_MAX: Final = 16
"""So often others may go first because their keys happen to be free. Then nobody takes these."""


class _Waiting:
    __slots__ = ("keys", "passed", "turn")

    def __init__(self, keys: Sequence[bytes], turn: "asyncio.Future[None]") -> None:
        self.keys, self.turn = keys, turn
        self.passed = 0


class KeyQueues:
    """Who may go on, and who waits, the longest first."""

    def __init__(self) -> None:
        self._taken: dict[bytes, Sequence[bytes]] = {}  # each with the turn that has it
        self._waiting: list[_Waiting] = []

    @property
    def are_taken(self) -> bool:
        """Whether anybody has its turn at all."""
        return bool(self._taken)

    def is_wanted(self, keys: Sequence[bytes]) -> bool:
        """Whether anybody has its turn at one of these keys."""
        return any(key in self._taken for key in keys)

    async def enter(self, keys: Sequence[bytes]) -> Sequence[bytes]:
        """Wait for the turn at all of them; returns what to `leave`. Whoever is cancelled meanwhile
        has left, also if its turn came at that very moment."""
        one = _Waiting(tuple(dict.fromkeys(keys)), asyncio.get_running_loop().create_future())
        self._waiting.append(one)
        self._go_on()
        try:
            await one.turn
        except asyncio.CancelledError:
            self.leave(one.keys)  # also if it has none: it may have kept them from others
            raise
        return one.keys

    def leave(self, keys: Sequence[bytes]) -> None:
        """Let others have their turn. `keys` is what `enter` returned, that very object: who leaves
        twice, since something failed in between, takes nobody else's turn away."""
        for key in keys:
            if self._taken.get(key) is keys:
                del self._taken[key]
        if keys:
            self._go_on()

    def _go_on(self) -> None:
        """Each whose keys are free has its turn now. Whoever was passed over too often keeps its
        keys from others.

        A caller that gives up is over before its task has woken to say so. Until then it is still
        among those that wait: it must be given no turn, or nobody would ever leave that."""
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
