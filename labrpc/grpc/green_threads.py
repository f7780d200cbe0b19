"""Support for gevent and eventlet: detect monkey patching and reach the native threads.

`monkey.patch_all()` and similar functions replace `threading`'s threads with green threads, which
share one OS thread. An event loop running in a green thread would block all the others. The loop
therefore runs in a native thread, and green threads wait for it on a socket, which lets other green
threads run.
"""

import asyncio
import selectors
import socket
import sys
from collections.abc import Callable, Mapping
from functools import partial
from math import ceil
from typing import Any, Final

from labrpc.clock import monotonic
from labrpc.system.sockets import READABLE, WRITABLE, new_poll

_PATCHED_MODULES: Final = ("thread", "threading", "select", "socket")
_TIMER_SLACK_SECONDS: Final = 0.01


def is_monkey_patched() -> bool:
    """Return whether gevent or eventlet has patched a standard module that this package needs."""
    return _patched_by_gevent() or _patched_by_eventlet()


def is_in_gevent_hub() -> bool:
    """Return whether the caller runs in gevent's scheduler, which cannot wait on a socket."""
    hub = getattr(sys.modules.get("gevent.hub"), "Hub", None)
    if hub is None:
        return False
    return isinstance(sys.modules["greenlet"].getcurrent(), hub) and _patched_by_gevent()


def _patched_by_gevent() -> bool:
    gevent = sys.modules.get("gevent.monkey")
    return gevent is not None and any(map(gevent.is_module_patched, _PATCHED_MODULES))


def _patched_by_eventlet() -> bool:
    eventlet = sys.modules.get("eventlet.patcher")
    return eventlet is not None and any(map(eventlet.is_monkey_patched, _PATCHED_MODULES))


def _original(module: str, name: str) -> Any:
    """Return a module's attribute as it was before monkey patching."""
    if _patched_by_gevent():
        return sys.modules["gevent.monkey"].get_original(module, name)
    return getattr(sys.modules["eventlet.patcher"].original(module), name)


def start_thread(run: Callable[[], object]) -> None:
    """Run a function in a native thread."""
    _original("_thread", "start_new_thread")(run, ())


class OneShotEvent:
    """A lock that starts out held and is released once by another thread.

    Green threads can wait for it without blocking each other.
    """

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()

    def acquire(self, timeout: float = -1) -> bool:
        self._reader.settimeout(None if timeout < 0 else timeout)
        started = monotonic()
        try:
            return bool(self._reader.recv(1))
        except TimeoutError:
            if timeout < 0 or monotonic() - started < timeout - _TIMER_SLACK_SECONDS:
                raise  # This is the caller's own deadline, not that of the socket.
        return False

    def release(self) -> None:
        self._writer.send(b"!")

    def __del__(self) -> None:
        self._reader.close()
        self._writer.close()


class NativeThreadLoop(asyncio.SelectorEventLoop):
    """An event loop that runs in a native thread of a monkey-patched process."""

    def __init__(self) -> None:
        super().__init__(_Poll())

    def time(self) -> float:
        return monotonic()

    async def getaddrinfo(
        self,
        host: bytes | str | None,
        port: bytes | str | int | None,
        *,
        family: int = 0,
        type: int = 0,
        proto: int = 0,
        flags: int = 0,
    ) -> list[Any]:
        """Resolve a name in a native thread. asyncio's implementation uses `threading`."""
        future: asyncio.Future[list[Any]] = self.create_future()

        def deliver(found: list[Any] | OSError) -> None:
            if future.done():
                return  # the caller was canceled
            if isinstance(found, OSError):
                future.set_exception(found)
            else:
                future.set_result(found)

        def look_up() -> None:
            try:
                resolve = _original("socket", "getaddrinfo")
                found: list[Any] | OSError = resolve(host, port, family, type, proto, flags)
            except OSError as error:
                found = error
            self.call_soon_threadsafe(deliver, found)

        start_thread(look_up)
        return await future


class _Poll(selectors.BaseSelector):
    """A selector on the unpatched `poll`; gevent and eventlet remove or patch the standard ones.

    A client has few connections, so `poll` is fast enough, and unlike `epoll` it is portable.
    """

    def __init__(self) -> None:
        self._poll = new_poll(partial(_original, "select"))
        self._keys: dict[int, selectors.SelectorKey] = {}

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        number = fileobj if isinstance(fileobj, int) else fileobj.fileno()
        wanted = READABLE if events & selectors.EVENT_READ else 0
        wanted |= WRITABLE if events & selectors.EVENT_WRITE else 0
        self._poll.register(number, wanted)
        key = self._keys[number] = selectors.SelectorKey(fileobj, number, events, data)
        return key

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        key = self._keys.pop(fileobj if isinstance(fileobj, int) else fileobj.fileno())
        self._poll.unregister(key.fd)
        return key

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        milliseconds = None if timeout is None else max(0, ceil(timeout * 1000))
        found = []
        for number, event in self._poll.poll(milliseconds):
            if (key := self._keys.get(number)) is not None:
                ready = selectors.EVENT_READ if event & ~WRITABLE else 0
                ready |= selectors.EVENT_WRITE if event & ~READABLE else 0
                found.append((key, ready & key.events))
        return found

    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        return self._keys

    def close(self) -> None:
        self._keys.clear()
