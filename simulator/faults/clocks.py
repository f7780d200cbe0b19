"""Clock faults: jumps of up to an hour, and process pauses of up to a minute."""

import asyncio
from typing import Final

from simulator.faults.arena import FaultContext, Injector

JUMP_SECONDS: Final = 3600.0
PAUSE_SECONDS_MAX: Final = 60.0


class ClockFaults:
    """The clock jump fault."""

    def __init__(self, ctx: FaultContext) -> None:
        self._ctx, self._rng = ctx, ctx.rng

    def injectors(self) -> dict[str, Injector]:
        """Return the fault injectors by fault type."""
        return {"jump": self._jump}

    def heal(self) -> None:
        """Do nothing, because a clock jump is not reverted."""

    async def _jump(self) -> None:
        """Move the clock used for TTLs. Raft uses the loop's clock, which only drifts."""
        for node in self._ctx.pick_victims():
            if self._rng.random() < 0.8:
                seconds = self._rng.uniform(-JUMP_SECONDS, JUMP_SECONDS)
                self._ctx.cluster.observer.trace(f"{node.name}: clock jumps by {seconds:+.0f} s")
                node.jump_clock(seconds)
                self._ctx.probe("clock jumped")
            elif node.alive:
                node.pause()
                await asyncio.sleep(self._rng.uniform(0, PAUSE_SECONDS_MAX))
                node.resume()
