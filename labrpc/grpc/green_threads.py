"""gevent and eventlet: whether they are here, and the system's threads behind theirs.

`monkey.patch_all()` and its like put green threads, which take turns within one thread of the
system, in the place of `threading`'s. An event loop that runs in one of them stops all others. So
it gets a thread of the system, and the green ones wait for it by what lets the others run: a
socket.
"""

import asyncio
import select
import selectors
import socket
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from math import ceil
from typing import Any, Final

_EXCHANGED: Final = ("thread", "threading", "select", "socket")


def is_monkey_patched() -> bool:
    """Whether what we need of the standard library was exchanged."""
    if (gevent := sys.modules.get("gevent.monkey")) is not None:
        return any(map(gevent.is_module_patched, _EXCHANGED))
    if (eventlet := sys.modules.get("eventlet.patcher")) is not None:
        return any(map(eventlet.is_monkey_patched, _EXCHANGED))
    return False


def _original(module: str, name: str) -> Any:
    """What a module had under this name before."""
    if (gevent := sys.modules.get("gevent.monkey")) is not None:
        return gevent.get_original(module, name)
    return getattr(sys.modules["eventlet.patcher"].original(module), name)


def start_thread(run: Callable[[], object]) -> None:
    """Run a function in a thread of the system."""
    _original("_thread", "start_new_thread")(run, ())


class OneShotEvent:
    """A lock that is taken until another thread releases it, once. Green threads wait for it."""

    def __init__(self) -> None:
        self._ear, self._rope = socket.socketpair()

    def acquire(self, timeout: float = -1) -> bool:
        self._ear.settimeout(None if timeout < 0 else timeout)
        with suppress(TimeoutError):
            return bool(self._ear.recv(1))
        return False

    def release(self) -> None:
        self._rope.send(b"!")

    def __del__(self) -> None:
        self._ear.close()
        self._rope.close()


class SystemLoop(asyncio.SelectorEventLoop):
    """An event loop for a thread of the system."""

    def __init__(self) -> None:
        super().__init__(_Poll())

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
        """asyncio's own uses `threading`."""
        answer: asyncio.Future[list[Any]] = self.create_future()

        def tell(found: list[Any] | OSError) -> None:
            if answer.done():
                return  # its caller has given up
            if isinstance(found, OSError):
                answer.set_exception(found)
            else:
                answer.set_result(found)

        def look_up() -> None:
            try:
                ask = _original("socket", "getaddrinfo")
                found: list[Any] | OSError = ask(host, port, family, type, proto, flags)
            except OSError as error:
                found = error
            self.call_soon_threadsafe(tell, found)

        start_thread(look_up)
        return await answer


class _Poll(selectors.BaseSelector):
    """A selector on the unpatched `poll`; gevent and eventlet remove or patch the standard ones.

    A client has few connections, so `poll` is fast enough, and unlike `epoll` it is portable.
    """

    def __init__(self) -> None:
        self._poll = _original("select", "poll")()
        self._keys: dict[int, selectors.SelectorKey] = {}

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        number = fileobj if isinstance(fileobj, int) else fileobj.fileno()
        wanted = select.POLLIN if events & selectors.EVENT_READ else 0
        wanted |= select.POLLOUT if events & selectors.EVENT_WRITE else 0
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
                ready = selectors.EVENT_READ if event & ~select.POLLOUT else 0
                ready |= selectors.EVENT_WRITE if event & ~select.POLLIN else 0
                found.append((key, ready & key.events))
        return found

    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        return self._keys

    def close(self) -> None:
        self._keys.clear()
