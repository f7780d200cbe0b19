"""Finds out which nodes are missing, while a clerk's operations wait in vain.

An operation must end when its time is over, so that is too late to begin asking. So the clerk says
when something is wrong, and if operations still wait a moment later (no election takes that long),
the nodes are asked how they are. What they said stands in the errors of the operations that end.
One look serves them all, and there is none while operations are answered.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from labrpc.transport import Address, Transport
from shardkv.util.lazy_import import fork_safe

if TYPE_CHECKING:
    from shardkv.diagnosis.survey import Survey

GRACE_SECONDS: Final = 0.5
AGAIN_SECONDS: Final = 2.0
"""The pause between two looks; after each it is twice as long, up to `AGAIN_SECONDS_MAX`: thousands
of clients may be looking."""
AGAIN_SECONDS_MAX: Final = 10.0


class Diagnosis:
    """What a clerk knows of the cluster's trouble.

    Args:
        nodes: Whom to ask.
        lost: Whether anything waits for any configuration at all.
    """

    def __init__(
        self,
        transport: Transport,
        nodes: Callable[[], Sequence[Address]],
        lost: Callable[[], bool],
    ) -> None:
        self._transport = transport
        self._nodes = nodes
        self._lost = lost
        self._loop = asyncio.get_running_loop()
        self._suspected = False
        self._found: Survey | None = None
        self._looking: asyncio.Task[None] | None = None

    def suspect(self) -> None:
        """Something is wrong. If it is said again within the grace, or there is no configuration by
        then, the nodes are asked."""
        self._suspected = True
        if self._looking is None:
            self._looking = self._loop.create_task(self._look())
            self._looking.add_done_callback(self._ended)

    def why(self, gid: int | None = None) -> str:
        """What keeps a group, or any, from serving; "" if nothing does, or it is not known."""
        return "" if self._found is None else self._found.why(gid)

    def close(self) -> "list[asyncio.Task[None]]":
        """Stop; returns what has yet to end."""
        if self._looking is None:
            return []
        self._looking.cancel()
        return [self._looking]

    async def _look(self) -> None:
        pause = GRACE_SECONDS
        while True:
            self._suspected = False
            await asyncio.sleep(pause)
            if not (self._suspected or self._lost()):
                return
            with fork_safe():  # Every client starts this task, but few get this far.
                from shardkv.diagnosis.survey import survey

            self._found = await survey(self._transport, self._nodes())
            pause = min(max(2 * pause, AGAIN_SECONDS), AGAIN_SECONDS_MAX)

    def _ended(self, task: "asyncio.Task[None]") -> None:
        self._looking = self._found = None
        if not task.cancelled() and (error := task.exception()) is not None:
            raise error  # a mistake of ours: let the loop's handler report it
