"""Makes time, randomness, waits and clients follow the simulation, and reports escapes from it.

Outside the test function and its processes, the replacements call the original functions.
"""

import _thread
import asyncio
import atexit
import ctypes
import gc
import inspect
import multiprocessing.connection
import multiprocessing.pool
import operator
import os
import queue
import random
import socket
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial, partialmethod
from multiprocessing.process import BaseProcess
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any, Final
from unittest.mock import patch

from labrpc.sim.loop import VirtualLoop
from shardkv import Lock, aio
from shardkv.client import simulation_hooks
from shardkv.client.simulation_hooks import CHILD_VARIABLE
from shardkv.embedded import single_node as embedded
from simulator.applications import (
    calls,
    clocks,
    exit_guard,
    pools,
    real_workers,
    signals,
    threads,
    waits,
)
from simulator.applications.clients import REAL_STORE_ADVICE, Guard, connected
from simulator.applications.clocks import Fake
from simulator.applications.processes import Process, find_process, on_thread
from simulator.applications.socket_guard import SocketGuard
from simulator.applications.threads import ThreadLoop

HASH: Final = "_shardkv_sim_hash"
"""The attribute that holds the hash of a thread or future, so that sets have a fixed order."""
ESCAPES: Final = {
    ("a real socket", "replace that service with a Python object"): (
        (socket.socket, "connect"), (socket.socket, "connect_ex"), (socket.socket, "accept"),
        (socket, "getaddrinfo"), (ThreadLoop, "create_connection"), (ThreadLoop, "create_server"),
        (ThreadLoop, "create_unix_connection"), (ThreadLoop, "add_reader"),
        (ThreadLoop, "add_writer"), (ThreadLoop, "sock_connect"), (ThreadLoop, "sock_accept"),
        (ThreadLoop, "sock_recv"), (ThreadLoop, "sock_sendall"), (ThreadLoop, "create_unix_server"),
        (ThreadLoop, "create_datagram_endpoint"),
    ),
    ("this kind of child process", "pass its function to shardkv_sim.run, or use subprocess.run"): (
        (ThreadLoop, "subprocess_exec"), (ThreadLoop, "subprocess_shell"), (os, "fork"),
        (BaseProcess, "start"),
    ),
    ("an event loop from outside the test", "enter TestClient, or call asyncio.run, inside it"): (
        (asyncio.SelectorEventLoop, "run_until_complete"),
        (asyncio.SelectorEventLoop, "run_forever"),
        (asyncio.SelectorEventLoop, "create_task"),
        (asyncio.SelectorEventLoop, "call_soon_threadsafe"),
    ),
}  # fmt: skip


@contextmanager
def patched() -> Iterator[None]:
    exit_guard.install()
    with ExitStack() as stack:
        stack.enter_context(patch.dict(os.environ, {CHILD_VARIABLE: "1"}))
        for owner, name, replacement in _replacements():
            stack.enter_context(patch.object(owner, name, replacement))
        acquire = waits.ConditionAcquire()
        stack.enter_context(patch.object(threading.Condition, "acquire", acquire, create=True))
        # Like a builtin function, a bound method does not bind again as a class attribute.
        pairs = [(real, MethodType(_dispatch, (real, fake))) for real, fake in _functions()]
        stack.callback(_replace_references, {id(fake): real for real, fake in pairs})
        _replace_references({id(real): fake for real, fake in pairs})
        for cls, name, method in _builtin_methods():
            stack.callback(_set_builtin_method, cls, name, vars(cls)[name])
            _set_builtin_method(cls, name, method)
        stack.callback(gc.collect, 1)  # An abandoned generator's `finally` may call a client.
        yield


def _replacements() -> Iterator[tuple[object, str, object]]:
    guard = Guard()
    yield simulation_hooks, "simulator", guard
    yield from SocketGuard(guard.refuse).replacements()
    yield aio, "connected", lambda _, timeout, *__, **___: connected(timeout)
    for name in ("__enter__", "__exit__"):
        yield Lock, name, _simulated(getattr(Lock, name), partial(_own_lock, getattr(Lock, name)))
    yield subprocess.Popen, "__init__", partialmethod(_start_child, subprocess.Popen.__init__)
    yield from calls.wrappers()
    for owner, name, fake in _methods():
        yield owner, name, _simulated(getattr(owner, name), fake)
    for cls in (threading.Thread, Future):
        yield cls, "__init__", _simulated(cls.__init__, partial(_number, cls.__init__))
        yield cls, "__hash__", lambda self: vars(self).get(HASH) or object.__hash__(self)
    for (what, advice), places in ESCAPES.items():
        for owner, name in places:
            yield owner, name, _simulated(getattr(owner, name), partial(_escape, what, advice))


def _methods() -> Iterator[tuple[object, str, Fake]]:
    yield threading.Condition, "wait", waits.wait
    yield threading.Thread, "start", threads.start
    yield threading.Thread, "join", threads.join
    yield queue.Queue, "put", real_workers.put
    yield ThreadPoolExecutor, "__init__", pools.create
    yield ThreadPoolExecutor, "submit", pools.submit
    yield ThreadPoolExecutor, "shutdown", pools.shutdown
    yield multiprocessing.pool, "wait", partial(waits.poll_pipes, multiprocessing.connection.wait)
    yield VirtualLoop, "run_in_executor", threads.run_inline
    yield asyncio, "as_completed", _as_completed
    # Each process and seed has its own loop, but they may share an `asyncio.Lock` or `Queue`.
    yield (
        vars(asyncio.mixins)["_LoopBoundMixin"],
        "_get_loop",
        lambda *_: asyncio.get_running_loop(),
    )
    yield random.Random, "seed", partial(_seed, random.Random.seed)
    yield embedded, "open_store", partial(_open_store, embedded.open_store)
    yield atexit, "register", partial(exit_guard.register, atexit.register)
    for name in ("wait", "communicate"):
        yield subprocess.Popen, name, partial(_in_real_time, getattr(subprocess.Popen, name))


def _functions() -> Iterator[tuple[object, Fake]]:
    """Yield the functions that programs import by name, and their replacements."""
    yield from ((getattr(time, name), fake) for name, fake in clocks.FUNCTIONS.items())
    yield time.sleep, waits.sleep
    yield os.urandom, _urandom
    yield from signals.functions()
    yield threading.main_thread, partial(threads.main_thread, threading.main_thread)
    yield sqlite3.connect, partial(_connect_sqlite, sqlite3.connect)
    yield asyncio.new_event_loop, ThreadLoop
    if uvloop := sys.modules.get("uvloop"):
        yield uvloop.new_event_loop, ThreadLoop
        yield uvloop.run, lambda _, main, **__: asyncio.run(main)


def _builtin_methods() -> Iterator[tuple[type, str, object]]:
    for cls, name, fake in clocks.CLASS_METHODS:
        yield cls, name, classmethod(_simulated(vars(cls)[name], fake))
    for cls in (_thread.LockType, vars(_thread)["RLock"]):
        real = vars(cls)["acquire"]
        for name in ("acquire", "__enter__"):
            yield cls, name, _simulated(real, partial(waits.acquire, real))
    for name, fake in (("get", waits.get), ("put", waits.put), ("put_nowait", waits.put_nowait)):
        yield queue.SimpleQueue, name, _simulated(vars(queue.SimpleQueue)[name], fake)


def _dispatch(choices: tuple[Any, Any], /, *arguments: Any, **kwargs: Any) -> Any:
    process, (real, fake) = find_process(), choices
    return real(*arguments, **kwargs) if process is None else fake(process, *arguments, **kwargs)


def _simulated(real: object, fake: object) -> Callable[..., Any]:
    return lambda *arguments, **kwargs: _dispatch((real, fake), *arguments, **kwargs)


def _replace_references(new: dict[int, object]) -> None:
    """Replace objects, by ID, in modules (`from time import sleep`), defaults and closures."""

    def replace_values(names: dict[str, Any]) -> None:
        if not new.keys().isdisjoint(map(id, names.values())):
            names.update({key: new[id(old)] for key, old in names.items() if id(old) in new})

    for one in gc.get_objects():  # A large test suite has a million.
        kind = type(one)
        if kind is FunctionType:
            if one.__kwdefaults__:
                replace_values(one.__kwdefaults__)
            if one.__defaults__ and not new.keys().isdisjoint(map(id, one.__defaults__)):
                one.__defaults__ = tuple(new.get(id(old), old) for old in one.__defaults__)
        elif kind is ModuleType:
            replace_values(vars(one))
        elif kind is CellType and (held := gc.get_referents(one)) and id(held[0]) in new:
            one.cell_contents = new[id(held[0])]


def _set_builtin_method(cls: type, name: str, method: object) -> None:
    """Modify the builtin class itself. A subclass would miss existing objects, and break pickle."""
    gc.get_referents(vars(cls))[0][name] = method
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(cls))


def _own_lock(real: Fake, process: Process, lock: Lock, *arguments: object) -> object:
    own = process.own(lock, lambda: Lock(lock._new_lock, lock._get_caller, lazy=True))
    return real(own, *arguments)


def _number(real: Fake, process: Process, new: object, /, *arguments: Any, **kwargs: Any) -> None:
    vars(new).setdefault(HASH, next(process.world.numbers))
    real(new, *arguments, **kwargs)


def _in_real_time(real: Fake, process: Process, /, *arguments: Any, **kwargs: Any) -> object:
    with on_thread(None):
        return real(*arguments, **kwargs)


def _start_child(child: object, real: Fake, /, *arguments: Any, **kwargs: Any) -> None:
    env = os.environ if kwargs.get("env") is None else kwargs["env"]
    with on_thread(None):
        real(child, *arguments, **{**kwargs, "env": {**env, CHILD_VARIABLE: "1"}})


def _urandom(process: Process, size: int, /) -> bytes:
    return process.world.urandom(operator.index(size))


def _open_store(real: Fake, process: Process, path: object, **options: Any) -> object:
    if path is not None:
        process.escape("a real store", REAL_STORE_ADVICE)
    return real(path, **options)


def _connect_sqlite(real: Fake, process: Process, /, *arguments: Any, **kwargs: Any) -> object:
    if process is process.world.processes[0] and len(arguments) < 5:  # Processes may use it too.
        kwargs["check_same_thread"] = False
    return real(*arguments, **kwargs)


def _seed(real: Any, process: Process, rng: object, a: object = None, version: int = 2) -> None:
    real(rng, process.world.urandom(16) if a is None else a, version)


def _as_completed(process: Process, fs: Iterable[Any], **options: Any) -> object:
    """Start the coroutines in the given order. asyncio starts them in the order of a set."""
    if not asyncio.isfuture(fs) and not asyncio.iscoroutine(fs):  # asyncio rejects these.
        fs = [asyncio.ensure_future(work) for work in dict.fromkeys(fs)]
    return asyncio.tasks.as_completed(fs, **options)


def _escape(what: str, advice: str, process: Process, *arguments: object, **_: object) -> None:
    if arguments and isinstance(arguments[0], asyncio.BaseEventLoop) and arguments[0].is_closed():
        raise RuntimeError("Event loop is closed")  # asgiref tries the loop of an earlier test.
    for work in filter(inspect.iscoroutine, arguments):
        work.close()  # Python would warn that it was never awaited.
    process.escape(what, advice)
