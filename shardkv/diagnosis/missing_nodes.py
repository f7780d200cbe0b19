"""Find out in the background which nodes are down while a client's operations are stalled.

An operation must fail promptly at its deadline, which is too late to start querying nodes. The
clerk therefore reports trouble early. If operations are still waiting after a grace period that is
longer than an election, the nodes are surveyed, and the result is included in the errors of the
operations that time out. All operations share one survey, and none runs while operations succeed.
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
"""The initial pause between surveys.

It doubles up to `AGAIN_SECONDS_MAX`, because thousands of clients may be surveying.
"""
AGAIN_SECONDS_MAX: Final = 10.0


class Diagnosis:
    """A clerk's diagnosis of an outage.

    Args:
        nodes: Returns the addresses to query.
        lost: Returns whether operations are waiting because there is no configuration at all.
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
        """Report trouble.

        The nodes are surveyed if trouble is reported again within the grace period, or if there is
        still no configuration after it.
        """
        self._suspected = True
        if self._looking is None:
            self._looking = self._loop.create_task(self._look())
            self._looking.add_done_callback(self._ended)

    def why(self, gid: int | None = None) -> str:
        """Return why a group (or any group) is unavailable, or "" if it is available or unknown."""
        return "" if self._found is None else self._found.why(gid)

    def close(self) -> "list[asyncio.Task[None]]":
        """Cancel the diagnosis and return the tasks to await."""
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
            raise error  # This is a bug. Let the event loop's exception handler report it.
