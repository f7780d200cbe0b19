"""The object that the `shardkv_sim` fixture provides, and one run of a test with one seed."""

import asyncio
import datetime
import gc
import inspect
import logging
import random
import sys
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from contextvars import copy_context
from functools import cache, partial
from typing import Any, Final, NamedTuple

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import VirtualLoop
from shardkv import Store, aio
from shardkv.client import simulation_hooks
from shardkv.errors import Unavailable
from shardkv.store.async_store import TIMEOUT_SECONDS, TIMEOUT_SECONDS_MAX
from simulator.applications.clients import Guard, SimulatedStore, connected
from simulator.applications.faults import FAULTS_MAX, Faults, Plan
from simulator.applications.processes import (
    MainThread,
    Process,
    SimulatedThread,
    Task,
    World,
    current_process,
    on_thread,
)
from simulator.applications.threads import ThreadLoop, join_all
from simulator.applications.trace import Trace
from simulator.applications.watchdog import watchdog
from simulator.cluster import SimCluster

Function = Callable[[Any], Any]

SHARDS: Final = 16
ADVICE: Final = "use async def or functools.partial instead of a lambda, or return a list"
SQLITE_ADVICE: Final = {
    "can only be used in that same thread": "connect in the test, or pass check_same_thread=False",
    "database is locked": "do not call the store or sleep inside an SQLite transaction",
}
BACKGROUND_SECONDS: Final = 3.0
"""How long faults still start after the functions of `run` return, if other processes remain."""


class Outcome(NamedTuple):
    failure: BaseException | None
    trace: Trace
    faults: Plan


class Simulation:
    """A simulated cluster and the application's processes. Every seed starts with an empty store.

    A process is a blocking or `async def` function that takes a client of the same kind.

    Args:
        cluster: Whether to simulate three nodes with faults of their own, instead of one.
        timeout: The limit for one seed in simulated seconds, in addition to the faults' duration.

    Attributes:
        kv: A blocking client for setup and assertions. No fault is aimed at it.
        seed: The current seed.
        has_injected_faults: Whether any seed so far had a fault while a process made requests.
    """

    def __init__(self, *, cluster: bool = False, timeout: float = 600.0) -> None:
        self._is_cluster, self._timeout, self.seed = cluster, timeout, 0
        self.has_injected_faults = False
        self.kv: Store = SimulatedStore(
            TIMEOUT_SECONDS_MAX, lambda: current_process().world.processes[0]
        )

    def __repr__(self) -> str:
        return f"<shardkv_sim, seed {self.seed}>"

    def run(self, *functions: Function, restart: bool = False) -> list[Any]:
        """Run functions as concurrent processes under faults, and return their results.

        All faults have ended when this returns. If a function raises an exception, so does `run`.

        Args:
            restart: Whether the processes may crash. The function is then called again.
        """
        process = current_process()
        results = [self._start(function, restart) for function in functions]

        async def finish() -> list[Any]:
            values = await asyncio.gather(*results)
            if any(not other.has_ended for other in process.world.processes[1:]):
                await asyncio.sleep(BACKGROUND_SECONDS)
            await self._faults.end()
            return values

        return process.wait(finish)

    def start(self, function: Function, *, restart: bool = False) -> None:
        """Start a process that runs under faults while the test waits, until the test ends.

        If the function raises an exception, the test fails. `restart` is as for `run`.
        """
        world = current_process().world

        def report(result: "asyncio.Future[Any]") -> None:
            if (error := result.exception()) is not None:
                world.fail(error)

        self._start(function, restart).add_done_callback(report, context=world.context.copy())

    def eventually[T](self, check: Callable[[], T], *, timeout: float = 60.0) -> T:
        """Call `check` until it passes, and return its result.

        It fails if it raises `AssertionError`, returns a false value, or finds the cluster
        `Unavailable`. A function that only asserts may return None, but a lambda may not.

        Args:
            timeout: The limit in simulated seconds, in addition to the faults' duration.
        """
        process = current_process()
        events, clock = process.world.trace.events, process.world.loop.time
        began, is_lambda = clock(), getattr(check, "__name__", "") == "<lambda>"
        while True:
            earlier = set(events)
            try:
                result = check()
                if (result is None and not is_lambda) or _is_true(result):
                    return result
                raise AssertionError(f"the check returned {result!r}")
            except (AssertionError, Unavailable) as error:
                waited = clock() - began
                if waited > timeout + self._faults.seconds:
                    error.add_note(f"eventually gave up after {waited:.0f} simulated seconds")
                    raise
            for event in events.keys() - earlier:  # The trace shows only the last attempt.
                if event.process == process.label:
                    del events[event]
            process.wait(partial(asyncio.sleep, min(0.05 + waited / 10, 2)))

    def _start(self, function: Function, restart: bool) -> "asyncio.Future[Any]":
        if not callable(function):
            raise TypeError(f"expected a function that takes a client, got {function!r}")
        world, context = current_process().world, copy_context()
        _check_clock(current_process())
        inner = function.func if isinstance(function, partial) else function
        name = getattr(inner, "__name__", type(inner).__name__).replace("<lambda>", "process")
        self._names[name] += 1
        label, result = f"{name}-{self._names[name]}", world.loop.create_future()
        is_async = any(map(inspect.iscoroutinefunction, (function, type(inner).__call__)))

        def spawn() -> None:
            process = self._new_process(world, label)
            process.restart = spawn if restart else None
            arguments = _main, process, function, is_async, result
            run = context.copy().run
            thread = threading.Thread(None, run, label, arguments, daemon=False)
            process.main = SimulatedThread(process, thread)

        self._faults.remaining = FAULTS_MAX
        spawn()
        return result

    def _new_process(self, world: World, label: str, leader: Process | None = None) -> Process:
        process = Process(world, label)
        process.leader = leader or process
        self._faults.aim_at(process)
        return process

    def play(self, test: Callable[[], object], seed: int, plan: Plan | None) -> Outcome:
        """Run a test once, with the faults of `plan` or else the seed's. The fixture calls this."""
        self.seed, self._names = seed, Counter[str]()
        with ExitStack() as stack:
            if gc.isenabled():  # A collection would close abandoned watches at arbitrary times.
                gc.disable()
                stack.callback(gc.enable)
            gc.collect(1)
            stack.callback(random.setstate, random.getstate())
            random.seed(seed)
            loop = VirtualLoop()
            loop.task_class = Task
            stack.callback(_shut_down, loop)
            world = loop.run_until_complete(self._bootstrap(loop, plan))
            main, guard = Process(world, "test"), simulation_hooks.simulator
            # The test's threads may be a server that its processes call, so they get faults too.
            main.owner_of_threads = cache(partial(self._new_process, world, "threads", main))
            main.main = thread = MainThread(main)
            assert isinstance(guard, Guard), "a simulation must run inside `patched`"
            guard.has_started = True
            stack.callback(setattr, guard, "has_started", False)
            stack.enter_context(watchdog(world))
            stack.callback(world.globals.switch_to, None)
            stack.callback(_stop_threads, world)
            try:
                with on_thread(thread):
                    world.globals.switch_to(main)
                    _check_clock(main)
                    copy_context().run(test)
            except BaseException as error:  # The caller reports it.
                world.fail(error)
                if world.failure and not world.failure.__traceback__:  # Show where the test waited.
                    world.failure.__traceback__ = error.__traceback__
            finally:
                world.is_over = True
                trace, world.trace = world.trace, Trace(loop.time)
        self.has_injected_faults |= bool(self._faults.injected and self._faults.requests)
        escape, guard.error = guard.error, None
        return Outcome(escape or world.failure, trace, self._faults.injected)

    async def _bootstrap(self, loop: VirtualLoop, plan: Plan | None) -> World:
        nodes, groups = (3, 2) if self._is_cluster else (1, 1)
        cluster = SimCluster(
            RngStreams(self.seed), nodes=nodes, replicas=nodes, groups=groups, nshards=SHARDS
        )
        clerk, admin = await cluster.bootstrap()
        await clerk.count()  # Wait until all shards are served.
        world = World(loop, cluster)
        self._faults = Faults(world, admin if self._is_cluster else None, plan)
        self._time_limit = loop.create_task(self._limit_time(world))
        return world

    async def _limit_time(self, world: World) -> None:
        waited = 0.0
        while (limit := self._timeout + self._faults.seconds) > waited:
            await asyncio.sleep(limit - waited)
            waited = limit
        waiting = [f"{one.label} after {one.where}" for one in world.processes if not one.has_ended]
        world.fail(
            TimeoutError(
                f"the test did not finish in {self._timeout:g} simulated seconds; still running: "
                f"{', '.join(waiting[1:] or waiting)}. Use start for a function that never "
                f"returns, or raise the timeout of the shardkv_sim marker{_lost_workers(world)}"
            )
        )


def _lost_workers(world: World) -> str:
    """Return a hint if a process may be waiting for a thread that ended with another process."""
    for one in world.threads.values():
        if one.process.has_ended and one.thread.daemon and one.thread.is_alive():
            return (
                f". The thread {one.thread.name!r} ended with {one.process.label}; if other "
                "processes need it, start it in the test function"
            )
    return ""


def _main(process: Process, function: Function, is_async: bool, result: Any) -> None:
    """Run a process's function on the process's main thread."""

    async def call() -> object:
        return await function(await aio.Opening(connected()))

    if (flask := sys.modules.get("flask")) and flask.has_app_context():
        own = flask.current_app.app_context()  # Requests would share the test's `g` otherwise.
        vars(own.g).update(vars(flask.g._get_current_object()))
        own.push()
    with closing(asyncio.Runner(loop_factory=partial(ThreadLoop, process))) as runner:
        try:
            value = runner.run(call()) if is_async else function(SimulatedStore(TIMEOUT_SECONDS))
            if inspect.iscoroutine(value) or inspect.isgenerator(value):
                value.close()
                process.escape("a returned coroutine or generator", ADVICE)
            join_all(process)
            result.set_result(value)
        except SystemExit as error:
            if error.code:
                process.world.fail(error)
            else:
                join_all(process)
                result.set_result(None)
        except Exception as error:  # `run` or `start` reports it.
            is_database = type(error).__name__ in ("ProgrammingError", "OperationalError")
            for symptom, advice in SQLITE_ADVICE.items():
                if is_database and symptom in str(error):
                    process.escape(f"this use of SQLite ({error})", advice)
            result.set_exception(error)
        except BaseException as error:  # Closing the runner would continue its tasks.
            process.world.fail(error)
        process.end()
        if is_async:  # As after a crash, its remaining tasks are unwound when the run is over.
            process.wait(asyncio.Event().wait)


def _check_clock(process: Process) -> None:
    machine = sys.modules.get("time_machine")
    if type(datetime.datetime) is not type or (machine and machine.escape_hatch.is_travelling()):
        advice = "shardkv_sim has its own clock, which time.sleep advances at once"
        process.escape("freezegun or time-machine", advice)


def _is_true(result: object) -> bool:
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("the check of eventually must not be an async function")
    return bool(result)


def _stop_threads(world: World) -> None:
    """Unwind all threads. What they log meanwhile is only a consequence of that."""
    level = logging.root.manager.disable
    logging.disable()
    try:
        for thread in world.threads.values():
            thread.resume()
    finally:
        logging.disable(level)


def _shut_down(loop: VirtualLoop) -> None:
    """Cancel all tasks. A task may need several attempts."""
    for _ in range(100):
        tasks = loop.tasks()
        for task in tasks:
            task.cancel()
        loop.resume_all()
        loop.call_later(0.001, loop.stop)
        loop.run_forever()
        if not tasks:
            break
    loop.close()
