"""The simulated network of the MIT 6.5840 labs, operating on bytes in virtual time.

A client endpoint (an *end*) is bound to a server *name*. A call returns either the response or
None, with no further information. As in the labs' own network, a call goes through these stages:

1. The call and its bytes are counted, even if the server is dead. After `cleanup`, the call returns
   None immediately.
2. The endpoint, its server and the network's flags are read once. Later changes to the flags do not
   affect the call.
3. If the server is unreachable (the endpoint is disabled or unconnected, or the server is deleted),
   the call returns None after 0 to 99 ms, or after 0 to 6,999 ms with long delays.
4. If the network is unreliable, the request is delayed by 0 to 26 ms. Then one request in ten is
   lost, and the call returns None immediately.
5. The handler runs. If the endpoint is disabled or the server is deleted or replaced while the
   handler runs or when it finishes, the call is *dead* and returns None within 100 ms. The handler
   still runs to completion.
6. If the network is unreliable, one response in ten is lost, and the call returns None immediately.
   Otherwise, with long reordering, two responses in three are delayed by 200 to 2,199 ms, and then
   arrive regardless of what happened in the meantime.

In addition, each hop takes 0.5 to 1.5 ms, so that the virtual clock advances.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from inspect import isawaitable
from random import Random
from typing import Final, NamedTuple

Handler = Callable[[bytes], "bytes | Awaitable[bytes]"]
CallWatch = Callable[[Hashable, Hashable, str, "asyncio.Future[bytes | None]"], None]
"""A read-only observer that is notified when a call is made.

It receives the endpoint, the server's name (None if the endpoint is not connected), the method and
the future of the response.
"""

HOP_SECONDS_MIN: Final = 0.0005
HOP_SECONDS_MAX: Final = 0.0015
UNRELIABLE_DELAYS_MS: Final = 27
LOST_IN_1000: Final = 100
UNREACHABLE_DELAYS_MS: Final = 100
UNREACHABLE_LONG_DELAYS_MS: Final = 7000
REORDERED_IN_900: Final = 600
REORDERED_MS_MIN: Final = 200
REORDERED_DELAYS_MS: Final = 2000
DEAD_POLL_SECONDS: Final = 0.1


class CallFaults(NamedTuple):
    """Extra delays and duplicates for a call, beyond the faults of the labs' network."""

    arrivals: tuple[float, ...] = (0.0,)
    """The delay in seconds of each copy of the request. Only the first gets a response."""
    response_delay: float = 0.0
    """The delay of the response in seconds. Later faults do not prevent its arrival."""


class LabServer:
    """The handlers that are registered under one server name.

    Args:
        handlers: The handler for each method, keyed by `Service.Method`.
    """

    def __init__(self, handlers: Mapping[str, Handler]) -> None:
        self.count = 0  # requests dispatched to this server
        self._handlers = dict(handlers)

    def dispatch(self, method: str, body: bytes) -> "bytes | Awaitable[bytes]":
        """Run a handler.

        Raises:
            LookupError: The method does not exist.
        """
        self.count += 1
        handler = self._handlers.get(method)
        if handler is None:
            raise LookupError(f"unknown method {method!r}; the server has {sorted(self._handlers)}")
        return handler(body)


class LabEnd:
    """A client's endpoint for calls to one server."""

    def __init__(self, network: "LabNetwork", name: Hashable) -> None:
        self._network = network
        self.name = name

    def call(self, method: str, body: bytes) -> "asyncio.Future[bytes | None]":
        """Make a call. The future yields the response, or None for an unknown outcome."""
        return self._network.call(self, method, body)


NETWORKS: ContextVar["list[LabNetwork] | None"] = ContextVar("networks", default=None)
"""A list in which a test runner collects new networks to read their counters, or None."""


class LabNetwork:
    """A network of endpoints and servers, with fault injection.

    Args:
        rng: Decides delays and losses.
    """

    def __init__(self, rng: Random) -> None:
        self.total_count = 0
        self.total_bytes = 0
        self.reliable = True
        self.long_delays = False
        """Whether calls to an unreachable server take up to 7 s to fail."""
        self.long_reordering = False
        self.watches: list[CallWatch] = []
        self.call_faults: Callable[[Hashable, str], CallFaults] | None = None
        """An optional function that chooses a call's `CallFaults` from its endpoint and method."""
        self._rng = rng
        self._loop = asyncio.get_running_loop()
        self._cleaned_up = False
        self._ends: dict[Hashable, LabEnd] = {}
        self._enabled: dict[Hashable, bool] = {}
        self._connected: dict[Hashable, Hashable] = {}  # end name to server name
        self._servers: dict[Hashable, LabServer | None] = {}
        self._running: dict[_RunningCall, None] = {}  # calls whose handlers are running
        networks = NETWORKS.get()
        if networks is not None:
            networks.append(self)

    def make_end(self, name: Hashable) -> LabEnd:
        """Create an endpoint, which starts out disabled and unconnected."""
        if name in self._ends:
            raise ValueError(f"the endpoint {name!r} already exists")
        end = self._ends[name] = LabEnd(self, name)
        self._enabled[name] = False
        return end

    def delete_end(self, name: Hashable) -> None:
        del self._ends[name]
        del self._enabled[name]
        self._connected.pop(name, None)
        self._schedule_dead_calls()

    def connect(self, end: Hashable, server: Hashable) -> None:
        """Bind an endpoint to a server name, regardless of which server has that name now."""
        self._connected[end] = server

    def enable(self, end: Hashable, enabled: bool) -> None:
        self._enabled[end] = enabled
        if not enabled:
            self._schedule_dead_calls()

    def add_server(self, name: Hashable, server: LabServer) -> None:
        """Install a server, replacing any server of that name."""
        self._servers[name] = server
        self._schedule_dead_calls()

    def delete_server(self, name: Hashable) -> None:
        self._servers[name] = None
        self._schedule_dead_calls()

    @property
    def servers(self) -> int:
        """The number of server names, including those of deleted servers."""
        return len(self._servers)

    def count(self, server: Hashable) -> int:
        """Return the number of requests dispatched to the current server of that name."""
        installed = self._servers[server]
        if installed is None:
            raise LookupError(f"the server {server!r} was deleted")
        return installed.count

    def cleanup(self) -> None:
        """Make all later calls fail immediately. Calls in flight continue."""
        self._cleaned_up = True

    # The stages of a call

    def call(self, end: LabEnd, method: str, body: bytes) -> "asyncio.Future[bytes | None]":
        future = self._call(end, method, body)
        for watch in self.watches:
            watch(end.name, self._connected.get(end.name), method, future)
        return future

    def _call(self, end: LabEnd, method: str, body: bytes) -> "asyncio.Future[bytes | None]":
        future: asyncio.Future[bytes | None] = self._loop.create_future()
        if self._cleaned_up:
            future.set_result(None)
            return future
        self.total_count += 1
        self.total_bytes += len(body)
        server_name = self._connected.get(end.name)
        server = self._servers.get(server_name) if server_name is not None else None
        if server is None or not self._enabled.get(end.name, False):
            longest = UNREACHABLE_LONG_DELAYS_MS if self.long_delays else UNREACHABLE_DELAYS_MS
            self._loop.call_later(self._rng.randrange(longest) / 1000, _resolve, future, None)
            return future
        running = _RunningCall(
            self, end.name, server_name, server, self.reliable, self.long_reordering, future
        )
        delay = self._hop_delay()
        if not running.reliable:
            delay += self._rng.randrange(UNRELIABLE_DELAYS_MS) / 1000
            if self._rng.randrange(1000) < LOST_IN_1000:
                self._loop.call_later(delay, _resolve, future, None)
                return future
        if self.call_faults is None:
            self._loop.call_later(delay, running.dispatch, method, body)
            return future
        (first, *duplicates), running.response_delay = self.call_faults(end.name, method)
        self._loop.call_later(delay + first, self._arrive, running, method, body)
        for extra in duplicates:
            self._loop.call_later(delay + extra, self._arrive_duplicate, server_name, method, body)
        return future

    def _arrive(self, call: "_RunningCall", method: str, body: bytes) -> None:
        """Deliver a request to the server that has the name at the time of arrival."""
        server = self._servers.get(call.server_name)
        if server is None:
            _resolve(call.future, None)
        else:
            call.server = server
            call.dispatch(method, body)

    def _arrive_duplicate(self, server_name: Hashable, method: str, body: bytes) -> None:
        """Deliver a duplicate request, and discard its response."""
        server = self._servers.get(server_name)
        if server is not None:
            response = server.dispatch(method, body)
            if isawaitable(response):
                asyncio.ensure_future(response).add_done_callback(_raise_if_failed)

    def is_dead(self, call: "_RunningCall") -> bool:
        return (
            not self._enabled.get(call.end, False)
            or self._servers.get(call.server_name) is not call.server
        )

    def on_handler_start(self, call: "_RunningCall") -> None:
        self._running[call] = None

    def on_handler_end(self, call: "_RunningCall") -> None:
        self._running.pop(call, None)

    def send_response(self, call: "_RunningCall", response: bytes) -> None:
        """Deliver, delay or drop the response of a handler that has finished."""
        if self.is_dead(call) or (not call.reliable and self._rng.randrange(1000) < LOST_IN_1000):
            _resolve(call.future, None)
        elif call.response_delay > 0:
            self._loop.call_later(call.response_delay, self._deliver, call.future, response)
        elif call.long_reordering and self._rng.randrange(900) < REORDERED_IN_900:
            spread_ms = self._rng.randrange(REORDERED_DELAYS_MS)
            delay = (REORDERED_MS_MIN + self._rng.randrange(1 + spread_ms)) / 1000
            self._loop.call_later(delay, self._deliver, call.future, response)
        else:
            self._loop.call_later(self._hop_delay(), self._deliver_unless_dead, call, response)

    def _deliver_unless_dead(self, call: "_RunningCall", response: bytes) -> None:
        if self.is_dead(call):
            _resolve(call.future, None)
        else:
            self._deliver(call.future, response)

    def _deliver(self, future: "asyncio.Future[bytes | None]", response: bytes) -> None:
        self.total_bytes += len(response)
        _resolve(future, response)

    def _hop_delay(self) -> float:
        return self._rng.uniform(HOP_SECONDS_MIN, HOP_SECONDS_MAX)

    def _schedule_dead_calls(self) -> None:
        """Schedule each call that has just died to fail at its next poll.

        The labs' network polls each waiting call every 100 ms. Only a change to the network can
        kill a call, so the polls in between can be skipped.
        """
        now = self._loop.time()
        for call in self._running:
            if self.is_dead(call):
                polls = int((now - call.started_at) / DEAD_POLL_SECONDS) + 1
                next_poll = call.started_at + polls * DEAD_POLL_SECONDS
                self._loop.call_at(next_poll, self._fail_if_dead, call)

    def _fail_if_dead(self, call: "_RunningCall") -> None:
        if call in self._running and self.is_dead(call):
            self.on_handler_end(call)
            _resolve(call.future, None)


@dataclass(eq=False, repr=False)
class _RunningCall:
    """A call that has passed the initial reachability check."""

    network: LabNetwork
    end: Hashable
    server_name: Hashable
    server: LabServer
    reliable: bool
    long_reordering: bool
    future: "asyncio.Future[bytes | None]"
    started_at: float = 0.0
    response_delay: float = 0.0
    method: str = ""

    def dispatch(self, method: str, body: bytes) -> None:
        self.method = method
        response = self.server.dispatch(method, body)
        if isinstance(response, bytes) or not isawaitable(response):
            self._respond(response)
            return
        self.started_at = asyncio.get_running_loop().time()
        self.network.on_handler_start(self)
        asyncio.ensure_future(response).add_done_callback(self._on_handler_done)

    def _on_handler_done(self, handled: "asyncio.Future[bytes]") -> None:
        self.network.on_handler_end(self)
        if handled.cancelled():  # the server has stopped, along with its handlers
            _resolve(self.future, None)
        elif not self.future.done():
            self._respond(handled.result())

    def _respond(self, response: bytes) -> None:
        if not isinstance(response, bytes):  # handlers may be student code
            raise TypeError(
                f"the handler of {self.method!r} must return bytes, got {response!r:.40}"
            )
        self.network.send_response(self, response)


def _raise_if_failed(handled: "asyncio.Future[bytes]") -> None:
    """Surface a handler's exception even if nothing awaits its response."""
    if not handled.cancelled():
        handled.result()


def _resolve(future: "asyncio.Future[bytes | None]", response: bytes | None) -> None:
    if not future.done():  # the caller may have canceled it
        future.set_result(response)
