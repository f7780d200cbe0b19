"""Somebody else's servers: what is kept from one life to the next, and what went wrong in them."""

import asyncio
from typing import Any
from weakref import ref


class Persister:
    """What a server finds when it starts again. A save is durable when it returns."""

    def __init__(self, state: bytes = b"", snapshot: bytes = b"") -> None:
        self.state, self.snapshot = state, snapshot

    def save(self, state: bytes, snapshot: bytes | None = None) -> None:
        """Replace the state, and the snapshot with it if one is given.

        Raises:
            TypeError: for what is not bytes, such as a list, which would go on to change here.
        """
        for given in (state, b"" if snapshot is None else snapshot):
            if not isinstance(given, bytes):
                raise TypeError(f"persister.save() requires bytes, not {type(given).__name__}")
        self.state = state
        if snapshot is not None:
            self.snapshot = snapshot


class ServerLifecycle:
    """Of the servers of one run.

    Each life has a persister of its own, and the next one begins with what it held *when this one
    was killed*: what a server still saves in `kill`, or later, is lost, as in the labs.

    A task that fails makes asyncio speak up only when it is dropped, and never once it was
    cancelled: `kill` does just that to the tasks that a server keeps. So failures that nobody asked
    about are told before it is called.
    """

    def __init__(self) -> None:
        self._saved: dict[int, Persister] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._failed: list[ref[asyncio.Task[Any]]] = []

    def begin(self, me: int) -> Persister:
        """Server `me` starts: its persister."""
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._watch_tasks(self._loop)
        self._keep(me)
        return self._saved[me]

    def end(self, me: int) -> None:
        """Server `me` is about to be killed."""
        self._keep(me)
        self._tell_failures()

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

    def _tell_failures(self) -> None:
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
    """Whether a task that is done has failed, and nobody has asked for its exception."""
    return not task.cancelled() and task._log_traceback  # asyncio's own word for it
