"""Faults of clocks: they jump by up to an hour, and processes stand still for up to a minute."""

import asyncio
from typing import Final

from simulator.faults.arena import FaultContext, Strike

JUMP_SECONDS: Final = 3600.0
STILL_SECONDS: Final = 60.0


class ClockFaults:
    """See `strikes`."""

    def __init__(self, arena: FaultContext) -> None:
        self._arena, self._rng = arena, arena.rng

    def strikes(self) -> dict[str, Strike]:
        """By kind."""
        return {"jump": self._jump}

    def heal(self) -> None:
        """A clock stays where it jumped to."""

    async def _jump(self) -> None:
        """The clock by which keys end. (Raft's own is that of the loop, which only drifts.)"""
        for node in self._arena.some():
            if self._rng.random() < 0.8:
                seconds = self._rng.uniform(-JUMP_SECONDS, JUMP_SECONDS)
                self._arena.cluster.observer.tell(f"{node.name}: clock jumps by {seconds:+.0f} s")
                node.jump(seconds)
                self._arena.probe("clock jumped")
            elif node.alive:
                node.pause()
                await asyncio.sleep(self._rng.uniform(0, STILL_SECONDS))
                node.resume()
