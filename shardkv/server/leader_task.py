"""What the leader of a group does beside its log, and nobody else in the group."""

import asyncio
from collections.abc import Callable

from raft.host.background import Work, cancel_and_wait, start_supervised_task
from shardkv.server.group_machine import GroupStateMachine


def _nothing() -> None:
    pass


class LeaderTask:
    """A task that runs while this replica leads its group, and is begun anew after a failure.

    An old leader may not know yet that there is another one. So two replicas may be at it at a
    time, and what they do must be right all the same.

    Args:
        begin: Makes the work. It is called once a leadership, so what the work keeps in variables
            of its own begins with that.
        without_it: What does not happen any more if it fails, for people.
        ended: Called when the task has been cancelled: another leadership shall find nothing of
            this one.
    """

    def __init__(
        self,
        rsm: GroupStateMachine,
        begin: Callable[[], Work],
        without_it: str,
        ended: Callable[[], None] = _nothing,
    ) -> None:
        self._rsm = rsm
        self._begin = begin
        self._without_it = without_it
        self._ended = ended
        self._task: asyncio.Task[None] | None = None
        self._closed = False
        rsm.listen(self._look)
        self._look()

    def _look(self) -> None:
        leads = self._rsm.leads and not self._closed
        if leads and self._task is None:
            self._task = start_supervised_task(self._begin, self._without_it)
        elif not leads and self._task is not None:
            self._task.cancel()
            self._task = None
            self._ended()

    async def close(self) -> None:
        """End it for good. The replica may go on, and lead again."""
        self._closed = True
        task = self._task
        self._look()
        await cancel_and_wait(task)
