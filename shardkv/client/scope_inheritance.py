"""Carries scopes (`scope.py`) to the code that a context variable does not reach by itself.

**Work that a block starts belongs to it.** Python copies the context for a task, but not for a
thread, a pool's job, its callback or a greenlet, and offers a hook only for the last. The first
transaction or lock therefore wraps the methods that start them, as tracing libraries do. Outside a
scope, the wrappers only forward the call.

**A lock belongs to the code for which it was entered.** A framework may enter a `with` block in a
copy of its caller's context, and discard the copy while the lock is held. `attach_lock` finds that
caller if it is an asyncio task that waits for a worker thread, or runs on the same thread.
"""

import asyncio
import inspect
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from functools import partial, wraps
from importlib import import_module
from types import FrameType
from typing import Any, Final

from shardkv.client.scope import (
    LockScope,
    Outside,
    ProcessOnly,
    Scope,
    blocked_thread,
    current_scopes,
    fences_of,
    set_scopes,
)
from shardkv.util.lazy_import import fork_safe

CHAIN_SECONDS: Final = 1.0
"""How long a job of asyncio's pool waits for the loop to attach its future to the job's."""
_POLL_SECONDS: Final = 0.001
_POOLS: Final = "concurrent.futures.thread"


class _EnteredLocks(threading.local):
    """The locks that this thread has entered, each with the task or greenlet that did so."""

    def __init__(self) -> None:
        self.runners: dict[LockScope, object] = {}


_entered: Final = _EnteredLocks()


def caller_scopes() -> tuple[Scope, ...]:
    """Return the scopes of a blocking caller, and complete its context for the event loop."""
    if _entered.runners:
        _adopt_own_locks()
    if scopes := current_scopes():
        blocked_thread.set(threading.get_ident())
    return scopes


# Work that a block starts


def pass_scopes_to_new_work() -> None:
    """Install the hooks, unless they are in place. Another library may have replaced them."""
    _wrap(threading.Thread, "start", _start_thread)
    if _POOLS not in sys.modules:
        # The import fails once the main thread has ended, but no pool can be created then either.
        with fork_safe(), suppress(RuntimeError):
            import_module(_POOLS)
    if (pool := getattr(sys.modules.get(_POOLS), "ThreadPoolExecutor", None)) is not None:
        _wrap(pool, "submit", _submit_job)
    _wrap(Future, "add_done_callback", _add_callback)
    if (gevent := sys.modules.get("gevent")) is not None:
        gevent.Greenlet.add_spawn_callback(_start_greenlet)  # It keeps each callback once.
    if (pool := getattr(sys.modules.get("gevent.threadpool"), "ThreadPool", None)) is not None:
        _wrap(pool, "spawn", _submit_func)
    if (pool := getattr(sys.modules.get("multiprocessing.pool"), "ThreadPool", None)) is not None:
        for name in ("apply_async", "_map_async", "imap", "imap_unordered"):
            _wrap(pool, name, _submit_func)
    if (eventlet := sys.modules.get("eventlet.greenthread")) and hasattr(eventlet, "_spawn_n"):
        _wrap(eventlet.GreenThread, "__init__", _create_green_thread)
        _wrap(eventlet, "_spawn_n", _submit_job)  # It takes a delay in place of the pool.


def _wrap(owner: object, name: str, hook: Callable[..., Any]) -> None:
    method = getattr(owner, name)
    if getattr(method, "_shardkv_hook", None) is method:  # `wraps` copies the attribute.
        return

    @wraps(method)
    def wrapper(*arguments: Any, **options: Any) -> Any:
        if _entered.runners:  # Not `caller_scopes`: a client's event loop may be the caller.
            _adopt_own_locks()
        if scopes := current_scopes():
            return hook(scopes, method, *arguments, **options)
        return method(*arguments, **options)

    vars(wrapper)["_shardkv_hook"] = wrapper
    setattr(owner, name, wrapper)


def _start_thread(
    scopes: tuple[Scope, ...], start: Callable[..., None], thread: threading.Thread
) -> None:
    def run_once(run: Callable[[], None] = thread.run) -> None:
        vars(thread).pop("run", None)  # The reference cycle would keep the thread's arguments.
        _run_in(scopes, run)

    vars(thread)["run"] = run_once
    start(thread)


def _submit_job(
    scopes: tuple[Scope, ...],
    submit: Callable[..., Any],
    pool: object,
    job: Callable[..., Any],
    /,
    *arguments: Any,
    **options: Any,
) -> Any:
    with ProcessOnly():  # A worker that starts for this job will also run unrelated ones.
        return submit(pool, partial(_run_in, scopes, job), *arguments, **options)


def _submit_func(
    scopes: tuple[Scope, ...], submit: Any, pool: object, /, func: Any, *rest: Any, **options: Any
) -> Any:
    """Like `_submit_job`, for the pools that also accept their job as `func=`."""
    return _submit_job(scopes, submit, pool, func, *rest, **options)


def _create_green_thread(_: object, init: Callable[..., None], thread: Any, parent: Any) -> None:
    init(thread, parent)
    _start_greenlet(thread)


def _add_callback(
    scopes: tuple[Scope, ...], add: Callable[..., None], job: "Future[Any]", fn: Callable[..., Any]
) -> None:
    # `_chained_future` must be able to recognize asyncio's own callbacks, so those stay unwrapped.
    add(job, fn if _futures_in(fn) else partial(_run_in, scopes, fn))


def _start_greenlet(greenlet: Any) -> None:
    if scopes := caller_scopes():
        greenlet.gr_context = (greenlet.gr_context or Context()).copy()
        greenlet.gr_context.run(set_scopes, scopes)


def _run_in(
    scopes: tuple[Scope, ...], work: Callable[..., Any], /, *arguments: Any, **options: Any
) -> Any:
    before = current_scopes()
    try:
        set_scopes(scopes)
        return work(*arguments, **options)
    finally:
        set_scopes(before)


# A lock that is entered in a copied context


def attach_lock(scope: LockScope) -> None:
    """Enter a lock's scope, also for the caller of a copied context."""
    pass_scopes_to_new_work()
    scope.enter()
    if (awaited := _awaited_future()) is None:
        scope.runners = _entered.runners
        scope.runners[scope] = _runner()
    else:  # This callback precedes the one that resumes the task.
        awaited.get_loop().call_soon_threadsafe(_enter_for_waiters, awaited, scope)


def _adopt_own_locks() -> None:
    scopes, runner = current_scopes(), _runner()
    if scopes and isinstance(scopes[0], Outside):
        return
    for scope, entered_by in _entered.runners.copy().items():
        is_held = not scope.fence._released
        if entered_by is runner and is_held and scope.fence not in fences_of(scope.client):
            _adopt(scope)


def _adopt(scope: LockScope) -> None:
    LockScope(scope.client, scope.fence, ends_with_release=True).enter()


def _runner() -> object:
    """Return the task or greenlet that runs on this thread, or None for the thread itself."""
    if (loop := asyncio._get_running_loop()) is not None:
        return asyncio.current_task(loop) or object()  # Each callback stands alone.
    greenlets = sys.modules.get("greenlet")
    current = None if greenlets is None else greenlets.getcurrent()
    return None if current is None or current.parent is None else current


def _awaited_future() -> "asyncio.Future[Any] | None":
    """Return the future on which a task waits for this thread's job, if there is one.

    Neither AnyIO nor asyncio has an interface for this, so it is taken from the worker's frame.
    """
    is_async = asyncio._get_running_loop() is not None  # The caller is then a task itself.
    frame: FrameType | None = None if is_async else sys._getframe()
    while frame is not None:
        found, module = None, frame.f_globals.get("__name__")
        if module == "anyio._backends._asyncio":
            found = frame.f_locals.get("future")
        elif module == _POOLS and frame.f_code.co_qualname == "_WorkItem.run":
            found = _chained_future(frame.f_locals["self"].future)
        if isinstance(found, asyncio.Future) and not found.get_loop().is_closed():
            return found
        frame = frame.f_back
    return None


def _chained_future(job: "Future[Any]") -> object:
    """Return the asyncio future that `run_in_executor` made for a job, if it did."""
    callbacks = vars(job)["_done_callbacks"]
    if threading.current_thread().name.startswith("asyncio_"):
        deadline = time.monotonic() + CHAIN_SECONDS
        while not callbacks and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
    return next((future for each in callbacks for future in _futures_in(each)), None)


def _enter_for_waiters(awaited: "asyncio.Future[Any]", scope: LockScope) -> None:
    """Enter a lock in the context of each task that a future will resume."""
    for callback, context in awaited._callbacks or ():
        if isinstance(getattr(callback, "__self__", None), asyncio.Task):
            context.run(_adopt, scope)
        for future in _futures_in(callback):  # For example, that of `asyncio.wait`.
            if future is not awaited:
                _enter_for_waiters(future, scope)


def _futures_in(callback: object) -> "list[asyncio.Future[Any]]":
    """Return the futures to which one of asyncio's own callbacks passes a result."""
    if not inspect.isfunction(callback) or not callback.__module__.startswith("asyncio."):
        return []
    variables = inspect.getclosurevars(callback).nonlocals.values()
    return [each for each in variables if isinstance(each, asyncio.Future)]
