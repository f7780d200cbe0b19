"""Find out in the background which nodes are down while a client's operations are stalled.

An operation must fail promptly at its deadline, which is too late to start querying nodes. The
client therefore reports trouble early. If operations are still waiting after a grace period that is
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
BACKOFF_SECONDS: Final = 2.0
"""The initial pause between surveys.

It doubles up to `BACKOFF_SECONDS_MAX`, because thousands of clients may be surveying.
"""
BACKOFF_SECONDS_MAX: Final = 10.0


class Diagnosis:
    """A client's diagnosis of an outage.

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
        self._survey: Survey | None = None
        self._task: asyncio.Task[None] | None = None

    def suspect_outage(self) -> None:
        """Report trouble.

        The nodes are surveyed if trouble is reported again within the grace period, or if there is
        still no configuration after it.
        """
        self._suspected = True
        if self._task is None:
            self._task = self._loop.create_task(self._run())
            self._task.add_done_callback(self._on_task_done)

    def outage_reason(self, gid: int | None = None) -> str:
        """Return why a group (or any group) is unavailable, or "" if it is available or unknown."""
        return "" if self._survey is None else self._survey.outage_reason(gid)

    def close(self) -> "list[asyncio.Task[None]]":
        """Cancel the diagnosis and return the tasks to await."""
        if self._task is None:
            return []
        self._task.cancel()
        return [self._task]

    async def _run(self) -> None:
        pause = GRACE_SECONDS
        while True:
            self._suspected = False
            await asyncio.sleep(pause)
            if not (self._suspected or self._lost()):
                return
            with fork_safe():  # Every client starts this task, but few get this far.
                from shardkv.diagnosis.survey import survey

            self._survey = await survey(self._transport, self._nodes())
            pause = min(max(2 * pause, BACKOFF_SECONDS), BACKOFF_SECONDS_MAX)

    def _on_task_done(self, task: "asyncio.Task[None]") -> None:
        self._task = self._survey = None
        if not task.cancelled() and (error := task.exception()) is not None:
            raise error  # This is a bug. Let the event loop's exception handler report it.
