"""Warnings about reads that a transaction function makes through the store instead of `t`.

The commit does not validate such a read, so the transaction may act on data that has changed.

The warning is logged, once for each line of the program. It does not use the `warnings` module,
because `-W error` and pytest's `filterwarnings = error` would turn it into an exception, and so
break programs that work with earlier releases. Without a logging configuration, Python prints it
to standard error.

Every read method of the two `Store` classes starts with `if current_watch() is not None`, which is
all that a read outside a transaction pays. The views read through those methods, and any code in
`shardkv/client/views/` is attributed to its caller, so a new kind of query inherits the warning.
"""

import asyncio
import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from threading import get_ident
from types import FrameType
from typing import Any, Final, Self, TypeAlias

from shardkv.client import simulation_hooks

log = logging.getLogger("shardkv.transactions")

CallSite: TypeAlias = tuple[str, int]
"""A file name and a line number."""

ADVICE: Final = (
    "Read with `t[key]`, `t.list(...)` or `view.within(t)` instead. If the read needs no check, "
    "put it in a `with shardkv.unchecked_reads():` block."
)
_FORWARDING_MODULES: Final = (
    *(__name__, "shardkv.sync", "shardkv.client.clerk", "shardkv.node.embedded_client"),
    *("shardkv.client.views.", "simulator.applications.calls"),
)
"""Modules that read on behalf of their caller. Reads by the rest of shardkv are its own."""

_current: "ContextVar[ReadWatch | None]" = ContextVar("shardkv_read_watch", default=None)
current_watch: Final = _current.get
_reported: Final[set[CallSite]] = set()


@contextmanager
def unchecked_reads() -> Iterator[None]:
    """Declare that the reads in a `with` block are meant to bypass the enclosing transaction.

    A transaction validates only what its function reads through `t`, and logs a warning about any
    other read of the store. This block suppresses the warning. It works with both kinds of client,
    and has no effect outside a transaction.

    ```python
    def order(t):
        with shardkv.unchecked_reads():
            price = kv.get("price/tea")  # an outdated price is acceptable
        t["order/7"] = price
    ```
    """
    outer = _current.get()
    _current.set(None)
    try:
        yield
    finally:
        _current.set(outer)


def record_read(client: Any) -> None:
    """Record a read through an asyncio client, if one of its transaction functions is running."""
    watch, identity = _current.get(), _identity(client)
    while watch is not None and not watch.covers(identity):
        watch = watch.outer
    if watch is not None:
        watch.record(sys._getframe(1))


class ReadWatch:
    """A context manager around one run of a transaction function, which reports its reads.

    Tasks inherit the watch. Their reads count only if they end before the function does, as those
    of `asyncio.gather` do, so the report has to wait until then.

    Attributes:
        coroutine: The running function, if it is asynchronous.
    """

    def __init__(self, client: Any) -> None:
        self.outer = _current.get()
        self.coroutine: object = None
        self._identity: object = _identity(client)
        self._thread = get_ident()
        self._task = _current_task()
        self._reads: dict[tuple[CallSite, asyncio.Task[Any] | None], None] = {}

    def __enter__(self) -> Self:
        _current.set(self)
        return self

    def __exit__(self, *exception: object) -> None:
        if _current.get() is self:  # The garbage collector closes coroutines in any context.
            _current.set(self.outer)
        reads, own_task = self._reads, self._task
        self._reads = {}
        self._identity = self._task = self.coroutine = None  # Other tasks may keep this object.
        for site, task in reads:
            if task is None or task is own_task or task.done():
                _report(site)

    def covers(self, identity: object) -> bool:
        """Return whether the function is still running, in this thread and on this client."""
        return identity is self._identity and get_ident() == self._thread

    def record(self, frame: FrameType | None) -> None:
        """Record the read that `frame` is making, unless it is one of shardkv's own."""
        task = _current_task()
        while frame is not None and _forwards(frame):
            if task is not None and frame is getattr(task.get_coro(), "cr_frame", None):
                frame = self._waiting_frame()  # The read is a task, as in `gather(kv.get(key))`.
                break
            frame = frame.f_back
        if frame is not None and not _is_library(frame):
            self._reads[(frame.f_code.co_filename, frame.f_lineno), task] = None

    def _waiting_frame(self) -> FrameType | None:
        """Return the function's innermost suspended frame outside the standard library."""
        found, awaited = None, self.coroutine
        while (frame := getattr(awaited, "cr_frame", None)) is not None:
            if not _is_standard(frame):
                found = frame
            awaited = getattr(awaited, "cr_await", None)
        return found


def _identity(client: Any) -> object:
    """Return an object that a client shares with its fenced proxies, but with no other client."""
    return client._internals.key_queues


def _current_task() -> "asyncio.Task[Any] | None":
    loop = asyncio._get_running_loop()
    return None if loop is None else asyncio.current_task(loop)


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _is_standard(frame: FrameType) -> bool:
    return _module(frame).partition(".")[0] in sys.stdlib_module_names


def _is_library(frame: FrameType) -> bool:
    return _module(frame).startswith(("shardkv.", "simulator.applications."))


def _forwards(frame: FrameType) -> bool:
    return _is_standard(frame) or _module(frame).startswith(_FORWARDING_MODULES)


def _report(site: CallSite) -> None:
    if simulation_hooks.simulator is not None:  # Every seed needs it, in its own report.
        simulation_hooks.simulator.record_unchecked_read(*site)
    elif site not in _reported:
        _reported.add(site)
        log.warning(
            "%s:%d: unchecked read in a transaction function. The transaction commits even if "
            "the data has changed since this read. %s",
            *site,
            ADVICE,
        )
