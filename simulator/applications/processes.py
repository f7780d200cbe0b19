"""Simulated application processes, and the scheduler that makes blocking code deterministic.

Invariant: at any moment, either the event loop runs or exactly one blocking process does. A process
gives up control only in `wait`, and gets it back from a loop callback. The order of callbacks
depends only on the seed, so the order of all application code does too.
"""

import asyncio
import ctypes
import threading
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final, NoReturn, TypeVar

from labrpc.sim.loop import VirtualLoop, process_context
from labrpc.transport import Address
from shardkv.errors import Closed
from simulator.applications.trace import Trace
from simulator.cluster import SimCluster

T = TypeVar("T")
Work = Callable[[], Awaitable[T]]

STOPS_MAX: Final = 100
"""How often a process may catch `Stopped` before its thread is abandoned."""
CURRENT: Final[ContextVar["Process | None"]] = ContextVar("application_process", default=None)


class NotSimulated(BaseException):
    """Code escaped the simulation. This is not an `Exception`, so retry loops do not catch it."""


class Stopped(BaseException):
    """Unwinds the test and its processes when the run has failed or ended."""


class Task(asyncio.Task[T]):
    """A task that knows its process. Its hash is its number, so that sets have a fixed order."""

    def __init__(self, work: Any, *, loop: Any, name: str, context: Context | None) -> None:
        self._number = int(name.partition(":")[0])
        self.process = CURRENT.get() if context is None else context.get(CURRENT)
        super().__init__(work, loop=loop, name=name, context=context)

    def __hash__(self) -> int:
        return self._number


class World:
    """The state that the processes of one run share. It must be created on the run's loop."""

    def __init__(self, loop: VirtualLoop, cluster: SimCluster) -> None:
        self.loop, self.cluster, self.trace = loop, cluster, Trace(loop.time)
        self.context = copy_context()  # for work that belongs to no process
        self.urandom = cluster.chance.rng("urandom").randbytes
        self.processes: list[Process] = []
        self.failure: BaseException | None = None
        self.is_over = False

    def fail(self, error: BaseException) -> None:
        """End the run. Later errors are only consequences of stopping it, and are not reported."""
        if not self.is_over:
            self.failure, self.is_over = error, True
            self.loop.stop()


class Process:
    """A process that runs an `async def` function, and the base class of the blocking ones."""

    def __init__(self, world: World, label: str) -> None:
        self.world, self.label = world, label
        restarts = sum(other.label == label for other in world.processes)
        self.name = f"{label}/{restarts}"
        self.context = world.context.copy().run(process_context, self.name)
        self.context.run(CURRENT.set, self)
        self.transport = self.context.run(world.cluster.network.transport, Address(self.name))
        self.clients: dict[object, Any] = {}
        self.where = "its start"  # the file and line of its last call or sleep
        self.has_ended = False
        self.thread = 0  # its ID, if the process has its own
        self.restart: Callable[[], object] | None = None  # set if the process may crash
        self.before_step: Work[None] = _nothing  # awaited before each call or sleep
        world.processes.append(self)

    async def call(self, function: Callable[[Any], Any], kv: object) -> object:
        return await function(kv)

    def wait(self, work: Work[T]) -> T:
        """Block this process until `work` has finished on the loop."""
        if asyncio._get_running_loop() is not None:
            self.escape("a blocking call in async code", "use shardkv.aio and asyncio.sleep")
        return self._block(work)

    def _block(self, work: Work[T]) -> T:
        raise Stopped  # An async process runs outside the loop only when it is garbage-collected.

    def spawn(self, work: Coroutine[Any, Any, T]) -> "asyncio.Task[T]":
        return self.world.loop.create_task(work, context=self.context.copy())

    def end(self) -> None:
        """Stop all of the process's work, as an exit or `kill -9` does. No cleanup code runs."""
        self.has_ended = True
        self.world.loop.pause(self.name)

    def escape(self, what: str, advice: str) -> NoReturn:
        error = NotSimulated(f"{self.label}: {what} cannot be simulated; {advice}")
        self.world.fail(error)
        raise error


class MainProcess(Process):
    """The test function. It stays on pytest's thread, which runs the loop while the test waits."""

    def _block(self, work: Work[T]) -> T:
        world, loop = self.world, self.world.loop
        if not world.is_over:
            task = self.spawn(_awaited(work))
            task.add_done_callback(lambda _: loop.stop())
            while not task.done() and not world.is_over:
                loop.run_forever()
                for message, error in loop.failures:
                    world.fail(error or RuntimeError(message))
        if world.is_over:
            raise Stopped
        return task.result()


class ThreadProcess(Process):
    """A process that runs a blocking function on its own thread."""

    async def call(self, function: Callable[[Any], Any], kv: object) -> object:
        self._resumed, self._suspended = threading.Lock(), threading.Lock()
        self._resumed.acquire()
        self._suspended.acquire()
        self._work: Work[Any] | None = None  # None once the function has ended
        self._outcome: tuple[Any, BaseException | None] = None, None  # of the work or the function
        self._stops = 0
        arguments = self._main, function, kv
        thread = threading.Thread(
            target=self.context.copy().run, args=arguments, name=self.label, daemon=True
        )
        Context().run(thread.start)  # outside the simulation, which forbids threads
        self.thread = thread.ident or 0
        while (work := self._switch()) is not None:
            try:
                self._outcome = await work(), None
            except Exception as error:
                self._outcome = None, error
            except asyncio.CancelledError:  # The run is over, so `wait` raises `Stopped`.
                self._switch()
                raise
        return self._result()

    def _block(self, work: Work[T]) -> T:
        self._stops += self.world.is_over
        if not self.world.is_over or self._stops > STOPS_MAX:
            self._work = None if self.world.is_over else work
            self._suspended.release()
            self._resumed.acquire()
        if self.world.is_over:
            raise Stopped
        result: T = self._result()
        return result

    def _result(self) -> Any:
        result, error = self._outcome
        if error is not None:
            raise error
        return result

    def _main(self, function: Callable[[Any], Any], kv: object) -> None:
        self._resumed.acquire()
        try:
            self._outcome = function(kv), None
        except BaseException as error:  # `call` raises it on the loop.
            self._outcome = None, error
        self._work = None
        self._suspended.release()

    def _switch(self) -> Work[Any] | None:
        """Run the thread until it waits or ends, and return what it waits for."""
        self._resumed.release()
        try:
            self._suspended.acquire()
        except BaseException:  # Ctrl-C, a timeout or the watchdog. A busy loop must not continue.
            stop = ctypes.pythonapi.PyThreadState_SetAsyncExc
            stop(ctypes.c_ulong(self.thread), ctypes.py_object(Stopped))
            raise
        return self._work


def current_process() -> Process:
    process = CURRENT.get()
    if process is None:
        raise Closed(
            "a simulated client works only in the test function and its processes, not in "
            "fixtures or other threads, because every seed starts with an empty store"
        )
    return process


async def _nothing() -> None:
    return None


async def _awaited(work: Work[T]) -> T:
    return await work()
