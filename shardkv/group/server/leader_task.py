"""Background tasks that run only on a group's leader."""

import asyncio
from collections.abc import Callable

from raft.host.background import Work, cancel_and_wait, start_supervised_task
from shardkv.group.server.group_machine import GroupStateMachine


class LeaderTask:
    """A task that runs while this replica leads its group, and is restarted if it fails.

    A deposed leader may not know about its successor yet. The task can therefore run on two
    replicas at once, and must be safe in that case.

    Args:
        run: Creates the coroutine. It is called again for each period of leadership, so the
            coroutine's local state does not carry over.
        failure_message: The message to log if the task fails.
        on_stop: Called after the task is canceled, to clear state that must not survive into the
            next period of leadership.
    """

    def __init__(
        self,
        rsm: GroupStateMachine,
        run: Callable[[], Work],
        failure_message: str,
        on_stop: Callable[[], None] = lambda: None,
    ) -> None:
        self._rsm = rsm
        self._run = run
        self._failure_message = failure_message
        self._on_stop = on_stop
        self._task: asyncio.Task[None] | None = None
        self._closed = False
        rsm.listen(self._start_or_stop)
        self._start_or_stop()

    def _start_or_stop(self) -> None:
        leads = self._rsm.is_leader and not self._closed
        if leads and self._task is None:
            self._task = start_supervised_task(self._run, self._failure_message)
        elif not leads and self._task is not None:
            self._task.cancel()
            self._task = None
            self._on_stop()

    async def close(self) -> None:
        """Stop the task permanently, even if the replica becomes the leader again."""
        self._closed = True
        task = self._task
        self._start_or_stop()
        await cancel_and_wait(task)
