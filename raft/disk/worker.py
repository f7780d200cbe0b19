"""A worker thread for blocking disk operations."""

import asyncio
import contextlib
from collections.abc import Callable
from queue import SimpleQueue

from labrpc.system.threads import StorageThread
from raft.errors import StorageFailed

Job = Callable[[], None]
Done = Callable[[BaseException | None], None]


class Worker:
    """A thread that runs jobs in order and reports each completion to the event loop."""

    def __init__(self, name: str) -> None:
        self._jobs: SimpleQueue[tuple[asyncio.AbstractEventLoop, Job, Done] | None] = SimpleQueue()
        self._runner = StorageThread(target=self._run, name=name, daemon=True)
        self._runner.start()

    def submit(self, job: Job, done: Done) -> None:
        """Run `job` on the thread, then call `done` on the loop with its exception or None."""
        self._jobs.put((asyncio.get_running_loop(), job, done))

    def stop(self) -> None:
        """Wait for the submitted jobs to finish, and stop the thread."""
        self._jobs.put(None)
        self._runner.join()

    def _run(self) -> None:
        while (item := self._jobs.get()) is not None:
            loop, job, done = item
            error: BaseException | None = None
            try:
                job()
            except BaseException as raised:  # passed to `done`
                error = raised
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(done, error)


def resolve_future(future: "asyncio.Future[None]", error: BaseException | None) -> None:
    """Resolve `future` with a job's outcome. This is typically called from a `Done` callback."""
    if future.done():  # the waiter may have been canceled
        return
    if error is None:
        future.set_result(None)
    else:
        future.set_exception(error)
        if isinstance(error, StorageFailed):
            future.exception()  # `on_failure` has reported it, so suppress asyncio's warning
