"""Simulated application processes, and the scheduler that makes their threads deterministic.

Invariant: at any moment, either the simulator's event loop runs or exactly one simulated thread
does. A thread gives up control only in `wait`, and gets it back from a loop callback. The order of
callbacks depends only on the seed, so the order of all application code does too.
"""

import asyncio
import ctypes
import threading
from _thread import LockType
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from itertools import count
from typing import Any, Final, NoReturn

from labrpc.sim.loop import VirtualLoop, process_context
from labrpc.transport import Address
from shardkv.errors import Closed
from simulator.applications.process_globals import ProcessGlobals
from simulator.applications.trace import Trace
from simulator.cluster import SimCluster

type Work[T] = Callable[[], Awaitable[T]]

STOPS_MAX: Final = 100
"""How often a thread may catch `Stopped` before it is abandoned."""
CURRENT: Final[ContextVar["Process | None"]] = ContextVar("application_process", default=None)
"""The process for which the simulator's loop runs a callback."""
_acquire: Final = LockType.acquire  # `waits.py` replaces it.


class NotSimulated(BaseException):
    """Code escaped the simulation. This is not an `Exception`, so retry loops do not catch it."""


class Stopped(BaseException):
    """Unwinds the test and its processes when the run has failed or ended."""


class Task[T](asyncio.Task[T]):
    """A task whose hash is its number, so that sets have a fixed order."""

    def __init__(self, work: Any, *, loop: Any, **options: Any) -> None:
        self._shardkv_sim_hash: int = loop._tasks_created
        super().__init__(work, loop=loop, **options)

    def __hash__(self) -> int:
        return self._shardkv_sim_hash


class World:
    """The state that the processes of one run share. It must be created on the run's loop."""

    def __init__(self, loop: VirtualLoop, cluster: SimCluster) -> None:
        self.loop, self.cluster, self.trace = loop, cluster, Trace(loop.time)
        self.context = copy_context()  # for work that belongs to no process
        self.urandom = cluster.chance.rng("urandom").randbytes
        self.processes: list[Process] = []
        self.threads: dict[int, SimulatedThread] = {}  # by the `id` of their `threading.Thread`
        self.running = 0  # the identifier of the thread that has control, or 0 for pytest's
        self.numbers = count(1)  # hashes for objects that would otherwise use their address
        self.readings = 0  # of the clocks; see `clocks.py`
        self.lock_holders: dict[object, Process] = {}
        self.queue_events: dict[object, asyncio.Event] = {}
        self.globals = ProcessGlobals()
        self.real_wait_seconds = 0.0  # see `real_workers.py`
        self.failure: BaseException | None = None
        self.is_over = False

    def fail(self, error: BaseException) -> None:
        """End the run. Later errors are only consequences of stopping it, and are not reported."""
        if not self.is_over:
            self.failure, self.is_over = error, True
            self.loop.stop()

    def report(self, message: str, error: BaseException | None) -> None:
        """Handle what an event loop would log as an error."""
        if not isinstance(error, asyncio.CancelledError):
            self.fail(error or RuntimeError(message))


class Process:
    """An application process: some threads, their connections, and an address on the network."""

    main: "MainThread | SimulatedThread"
    """The thread that runs the process's function. Only a `leader` has one."""

    def __init__(self, world: World, label: str) -> None:
        self.world, self.label = world, label
        restarts = sum(other.label == label for other in world.processes)
        self.name = f"{label}/{restarts}"
        self.context = world.context.copy().run(process_context, self.name)
        self.context.run(CURRENT.set, self)
        self.transport = self.context.run(world.cluster.network.transport, Address(self.name))
        self._own: dict[object, Any] = {}
        self.where = "its start"  # the file and line of its last call or sleep
        self.has_ended = self.has_crashed = False
        self.restart: Callable[[], object] | None = None  # set if the process may crash
        self.before_step: Work[None] = _nothing  # awaited before each call or sleep
        self.owner_of_threads: Callable[[], Process] = lambda: self
        self.leader = self  # The test's threads share the signals and pools of the test's process.
        world.processes.append(self)

    def own[T](self, shared: object, make: Callable[[], T]) -> T:
        """Return this process's version of an object, such as a client in a global variable."""
        if shared not in self._own:
            self._own[shared] = make()
        found: T = self._own[shared]
        return found

    def owned[T](self, kind: type[T]) -> list[T]:
        return [one for one in self._own.values() if isinstance(one, kind)]

    def wait[T](self, work: Work[T]) -> T:
        """Block the calling thread until `work` has finished on the simulator's loop."""
        if _local.thread is None or self.is_on_loop:
            self.escape("a blocking call in a client's callback", "make it after the call returns")
        return _local.thread.block(work)

    def wait_for(self, event: asyncio.Event, seconds: float | None) -> bool:
        """Block the calling thread until `event` is set or time is up, and return if it is set."""

        async def wait() -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await event.wait()

        self.wait(wait)
        return event.is_set()

    @property
    def is_on_loop(self) -> bool:
        """Whether the caller is a callback of the simulator's loop, and not application code."""
        return asyncio._get_running_loop() is self.world.loop

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> "asyncio.Task[T]":
        return self.world.loop.create_task(work, context=self.context.copy())

    def end(self, *, is_crash: bool = False) -> None:
        """Stop all of the process's work, as an exit or `kill -9` does. No cleanup code runs."""
        self.has_ended, self.has_crashed = True, is_crash
        self.world.loop.pause(self.name)

    def escape(self, what: str, advice: str) -> NoReturn:
        error = NotSimulated(f"{self.label}: {what} cannot be simulated; {advice}")
        self.world.fail(error)
        raise error


class MainThread:
    """pytest's thread. It runs the test function, and the simulator's loop while the test waits."""

    def __init__(self, process: Process) -> None:
        self.process, self.thread = process, threading.current_thread()
        self._handlers: list[Callable[[], None]] = []

    def block[T](self, work: Work[T]) -> T:
        world = self.process.world
        if world.is_over:
            raise Stopped
        task = self.process.spawn(_awaited(work))
        task.add_done_callback(lambda _: world.loop.stop())
        while not task.done():
            self._run_loop()
            world.globals.switch_to(self.process)
            if world.is_over:
                raise Stopped
            try:
                while self._handlers:
                    self._handlers.pop(0)()
            except BaseException:
                task.cancel()
                raise
        return task.result()

    def interrupt(self, handler: Callable[[], None]) -> None:
        """Have the thread call a signal handler. Its wait continues unless the handler raises."""
        self._handlers.append(handler)
        self.process.world.loop.stop()

    def _run_loop(self) -> None:
        world = self.process.world
        own_loop = asyncio._get_running_loop()  # The test may have called `asyncio.run`.
        own_task = asyncio.current_task(own_loop) if own_loop else None
        if own_task is not None:  # From Python 3.14, a thread's loops share one current task.
            asyncio._leave_task(own_task.get_loop(), own_task)
        asyncio._set_running_loop(None)
        try:
            world.loop.run_forever()
            for message, error in world.loop.failures:
                world.report(message, error)
        finally:
            asyncio._set_running_loop(own_loop)
            if own_task is not None:
                asyncio._enter_task(own_task.get_loop(), own_task)


class _Wait:
    """The work that a simulated thread waits for, and its outcome."""

    task: "asyncio.Task[None]"  # It awaits the work.

    def __init__(self, work: Work[Any]) -> None:
        self.work, self.finished = work, asyncio.Event()
        self.result: Any = None
        self.error: Exception | None = None
        self.handler: Callable[[], None] | None = None  # set if a signal has interrupted the wait


class SimulatedThread:
    """Starts a real thread, which then runs only when a task on the simulator's loop lets it."""

    def __init__(self, process: Process, thread: threading.Thread) -> None:
        self.process, self.thread, self._world = process, thread, process.world
        if self._world.is_over:
            raise Stopped
        self.ended = asyncio.Event()
        self._resumed, self._suspended = threading.Lock(), threading.Lock()
        _acquire(self._resumed)
        _acquire(self._suspended)
        self._wait: _Wait | None = _Wait(_nothing)  # None once the thread has ended
        self._stops, is_daemon = 0, thread.daemon
        vars(thread).update(run=partial(self._main, thread.run))
        thread.daemon = True  # If it is abandoned, it must not keep pytest from exiting.
        with on_thread(None):
            threading.Thread.start(thread)
        vars(thread).update(_daemonic=is_daemon)  # The threads that it creates inherit this.
        self._world.threads[id(thread)] = self
        process.spawn(self._drive())

    async def _drive(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        while (wait := self.resume()) is not None:
            wait.task = task
            try:
                wait.result = await wait.work()
            except Exception as error:
                wait.error = error
            except asyncio.CancelledError:
                if self._world.is_over:
                    raise
                wait.error = Closed()  # Another thread has closed the client.
            wait.finished.set()
            if wait.handler is not None:  # The task of `interrupt` drives the thread now.
                return
        self.ended.set()

    def interrupt(self, handler: Callable[[], None]) -> None:
        """Have the thread call a signal handler. Its wait continues unless the handler raises."""

        async def take_over() -> None:
            if self._wait is not None:
                self._wait.handler = handler
                await self._drive()

        self.process.spawn(take_over())

    def block[T](self, work: Work[T]) -> T:
        wait = latest = self._suspend(work)
        while latest.handler is not None:
            try:
                latest.handler()
            except BaseException:
                wait.task.cancel()
                raise
            latest = self._suspend(wait.finished.wait)
        if wait.error is not None:
            raise wait.error
        result: T = wait.result
        return result

    def _suspend(self, work: Work[Any]) -> _Wait:
        """Give up control until the work has finished or a signal arrives."""
        wait = _Wait(work)
        self._stops += self._world.is_over
        if not self._world.is_over or self._stops > STOPS_MAX:
            self._wait = None if self._world.is_over else wait
            self._suspended.release()
            _acquire(self._resumed)
            self._world.globals.switch_to(self.process.leader)
        if self._world.is_over:
            raise Stopped
        return wait

    def _main(self, run: Callable[[], object]) -> None:
        _acquire(self._resumed)
        _local.thread = self
        try:
            if not self._world.is_over:
                self._world.globals.switch_to(self.process.leader)
                run()
        except SystemExit:
            pass  # It ends only the thread.
        except BaseException as error:
            self._world.fail(error)
        finally:
            self._wait = _local.thread = None
            self._suspended.release()

    def resume(self) -> _Wait | None:
        """Run the thread until it waits or ends, and return what it waits for."""
        if self._wait is None:
            return None
        self._world.running = ident = self.thread.ident or 0
        self._resumed.release()
        try:
            while not _acquire(self._suspended, True, 0.1):
                pass  # A signal that arrives just before the wait does not interrupt it.
        except BaseException as error:  # Ctrl-C, a timeout or the watchdog. Stop a busy loop too.
            self._world.fail(error)
            stop = ctypes.pythonapi.PyThreadState_SetAsyncExc
            stop(ctypes.c_ulong(ident), ctypes.py_object(Stopped))
            self._wait = None
            return None
        finally:
            self._world.running = 0
        wait: _Wait | None = self._wait
        if wait is None and self._stops <= STOPS_MAX:
            with on_thread(None):
                threading.Thread.join(self.thread)  # `is_alive` must not depend on real time.
        return wait


class _Local(threading.local):
    thread: MainThread | SimulatedThread | None = None


_local: Final = _Local()


@contextmanager
def on_thread(thread: MainThread | None) -> Iterator[None]:
    """Run a block as the test function, or with None outside the simulation."""
    previous, _local.thread = _local.thread, thread
    try:
        yield
    finally:
        _local.thread = previous


def find_process() -> Process | None:
    """Return the process that the caller belongs to. Fixtures and the servers belong to none."""
    if (thread := _local.thread) is None:
        return None
    return CURRENT.get() if thread.process.is_on_loop else thread.process


def current_process() -> Process:
    process = find_process()
    if process is None:
        raise Closed(
            "a simulated client works only in the test function and its processes, not in "
            "fixtures, because every seed starts with an empty store; move the call into the test"
        )
    return process


async def _nothing() -> None:
    return None


async def _awaited[T](work: Work[T]) -> T:
    return await work()
