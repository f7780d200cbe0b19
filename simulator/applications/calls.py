"""Wrappers for the clients' public methods, which record the application's calls in the trace."""

import inspect
import re
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import closing, contextmanager
from functools import wraps
from pathlib import PurePath
from types import FrameType
from typing import Any, Final

import shardkv
from shardkv import aio
from simulator.applications.processes import Process, find_process
from simulator.applications.trace import Event

_NAMES: Final = {
    "Store": "kv", "HeldLock": "held", "Transaction": "t", "Files": "files", "Lock": "",
    "Lease": "", "Watch": "", "Cache": "", "View": "", "ViewWatch": "", "TransactionView": "",
    "FileReader": "", "FileWriter": "", "FileOpening": "", "Query": "",
}  # fmt: skip
CLASSES: Final = {
    getattr(module, name): label
    for module in (shardkv, aio)
    for name, label in _NAMES.items()
    if hasattr(module, name)
}
"""The public classes, with the name of an instance, or "" to show the call that created it."""
FORMS: Final = {
    "__enter__": "enter {0}", "__aenter__": "enter {0}", "__exit__": "exit {0}",
    "__aexit__": "exit {0}", "__next__": "next({0})", "__anext__": "next({0})",
    "__getitem__": "{0}[{1}]", "__setitem__": "{0}[{1}] = {2}", "__delitem__": "del {0}[{1}]",
    "__contains__": "{1} in {0}", "__len__": "len({0})", "__iter__": "iter({0})",
    "__aiter__": "aiter({0})", "__bool__": "bool({0})",
}  # fmt: skip
CLEANUP: Final = ("__aexit__", "aclose", "close", "release")
"""Methods that must start without a delay, because a cancellation would skip them."""
LIBRARY: Final = ("labrpc", "raft", "shardctrler", "shardkv", "simulator")
VALUE_CHARACTERS_MAX: Final = 100


def wrappers() -> Iterator[tuple[type, str, object]]:
    """Yield each class, the name of one of its methods, and the replacement for that method."""
    for cls in CLASSES:
        for name, method in inspect.getmembers_static(cls, inspect.isfunction):
            is_public = name in FORMS or not name.startswith("_")
            if is_public and method.__module__.startswith(("shardkv", "simulator")):
                yield cls, name, _recorded(method, name, CLASSES[cls])


def caller(frame: FrameType | None) -> str:
    """Return the file and line that made a call, or "" if shardkv itself made it."""
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package in LIBRARY:  # A thread's function may be a client's method, as in `to_thread`.
            return "a thread" if frame.f_code.co_qualname == "SimulatedThread._main" else ""
        if package not in sys.stdlib_module_names:
            return f"{PurePath(frame.f_code.co_filename).name}:{frame.f_lineno}"
        frame = frame.f_back
    return ""


def show(value: object) -> str:
    if name := CLASSES.get(type(value)):
        return name
    # A `partial` counts as a routine, but has no name.
    text = getattr(value, "__name__", repr(value)) if inspect.isroutine(value) else repr(value)
    text = re.sub(r"( object)? at 0x[0-9a-f]+|\n", "", text)
    return text if len(text) <= VALUE_CHARACTERS_MAX else text[:VALUE_CHARACTERS_MAX] + "..."


def _recorded(method: Callable[..., Any], name: str, fixed_label: str) -> Callable[..., Any]:
    @wraps(method)
    def call(target: object, /, *arguments: Any, **kwargs: Any) -> Any:
        process = find_process()
        if process is None or not (where := caller(sys._getframe(1))):
            return method(target, *arguments, **kwargs)
        trace, process.where = process.world.trace, where
        label = fixed_label or trace.labels.get(id(target), type(target).__name__)
        values = [*map(show, arguments), *(f"{key}={show(one)}" for key, one in kwargs.items())]
        form = FORMS.get(name)
        text = form.format(label, *values) if form else f"{label}.{name}({', '.join(values)})"
        event = trace.add(process.label, where, text, " did not return")
        created = label if form else f"{label}.{name}({''.join(values[:1])})"
        record = _Record(process, event, created, name)
        with record.errors():
            result = method(target, *arguments, **kwargs)
        if inspect.iscoroutine(result):
            return record.awaited(result, is_step=name not in CLEANUP)
        if type(result) in CLASSES or not isinstance(result, Iterator | AsyncIterator):
            return record.returned(result)
        return record.rows(result) if isinstance(result, Iterator) else record.async_rows(result)

    return call


class _Record:
    """Completes the event of one call."""

    def __init__(self, process: Process, event: Event, label: str, name: str) -> None:
        self._process, self._trace = process, process.world.trace
        self._event, self._label = event, label
        self._is_query = name.startswith(("get", "__get", "next", "holder", "remaining", "stat"))
        self._rows: list[object] = []

    @contextmanager
    def errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self._trace.finish(self._event, f" raised {type(error).__name__}")
            raise

    def returned(self, result: Any) -> Any:
        began, is_handle = self._event.time, type(result) in CLASSES
        is_shown = not is_handle and (result is not None or self._is_query)
        self._trace.finish(self._event, f" -> {show(result)}" if is_shown else "")
        if is_handle:
            self._trace.labels[id(result)] = self._label
            if self._event.time == began:  # It did not contact the store.
                del self._trace.events[self._event]
        return result

    async def awaited(self, work: Coroutine[Any, Any, Any], *, is_step: bool) -> Any:
        with self.errors(), closing(work):
            if is_step:
                await self._process.before_step()
            return self.returned(await work)

    def rows(self, rows: Iterator[Any]) -> Iterator[Any]:
        with self.errors():
            yield from map(self._add_row, rows)
        self._finish_empty()

    async def async_rows(self, rows: AsyncIterator[Any]) -> AsyncIterator[Any]:
        with self.errors():
            await self._process.before_step()
            async for row in rows:
                yield self._add_row(row)
        self._finish_empty()

    def _add_row(self, row: Any) -> Any:
        if not self._rows:
            self._trace.finish(self._event, "")
        self._rows.append(getattr(row, "key", row))
        self._event.outcome = f" -> {show(self._rows[:VALUE_CHARACTERS_MAX])}"
        return row

    def _finish_empty(self) -> None:
        if not self._rows:
            self._trace.finish(self._event, " -> []")
