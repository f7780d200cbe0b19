"""Persistence across restarts, and reporting of task failures, for students' servers."""

import asyncio
from typing import Any
from weakref import ref


class Persister:
    """A server's persistent state. A save is durable as soon as it returns."""

    def __init__(self, state: bytes = b"", snapshot: bytes = b"") -> None:
        self.state, self.snapshot = state, snapshot

    def save(self, state: bytes, snapshot: bytes | None = None) -> None:
        """Replace the Raft state, and atomically the snapshot if one is given.

        Raises:
            TypeError: An argument is not bytes. A mutable object such as a list would keep changing
                after it was saved.
        """
        for given in (state, b"" if snapshot is None else snapshot):
            if not isinstance(given, bytes):
                raise TypeError(f"persister.save() requires bytes, not {type(given).__name__}")
        self.state = state
        if snapshot is not None:
            self.snapshot = snapshot


class ServerLifecycle:
    """Manages the persisters and tasks of one run's servers.

    Each incarnation has its own persister, and the next one starts with its contents *at the time
    of the kill*. As in the labs, anything that a server saves during or after `kill` is lost.

    asyncio reports a task's unretrieved exception only when the task is garbage collected, and not
    at all once the task has been canceled. `kill` usually cancels a server's tasks, so their
    exceptions are reported before it is called.
    """

    def __init__(self) -> None:
        self._saved: dict[int, Persister] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._failed: list[ref[asyncio.Task[Any]]] = []

    def begin(self, me: int) -> Persister:
        """Return the persister for server `me`, which is starting."""
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._watch_tasks(self._loop)
        self._keep(me)
        return self._saved[me]

    def end(self, me: int) -> None:
        """Detach the persister of server `me`, which is about to be killed."""
        self._keep(me)
        self._report_failures()

    def _keep(self, me: int) -> None:
        last = self._saved.get(me, Persister())
        self._saved[me] = Persister(last.state, last.snapshot)

    def _watch_tasks(self, loop: asyncio.AbstractEventLoop) -> None:
        make: Any = loop.get_task_factory()

        def factory(loop: asyncio.AbstractEventLoop, work: Any, **named: Any) -> Any:
            task = (
                asyncio.Task(work, loop=loop, **named)
                if make is None
                else make(loop, work, **named)
            )
            task.add_done_callback(self._note)
            return task

        loop.set_task_factory(factory)

    def _note(self, task: "asyncio.Task[Any]") -> None:
        if _is_unasked(task):
            self._failed.append(ref(task))

    def _report_failures(self) -> None:
        failed, self._failed = self._failed, []
        for task in filter(None, (found() for found in failed)):
            if _is_unasked(task):
                task.get_loop().call_exception_handler(
                    {
                        "message": f"{task.get_name()} raised an exception that was never "
                        "retrieved",
                        "exception": task.exception(),
                        "task": task,
                    }
                )


def _is_unasked(task: "asyncio.Task[Any]") -> bool:
    """Return whether a finished task raised an exception that was never retrieved."""
    return not task.cancelled() and task._log_traceback  # asyncio's internal flag for this
