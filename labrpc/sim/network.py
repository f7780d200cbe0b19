"""A simulated network of named processes in virtual time, with fault injection.

Each ordered pair of processes has a *link* with its own RNG stream and its own `Faults`. A hop
takes 0.5 to 1.5 ms, so the clock advances regardless of what the processes do. Links carry calls (a
request and its response) and channel frames. Frames arrive in the order in which they were sent,
unless reordering is enabled.

Each process is a `SimTransport`. When it crashes, messages in flight *to* it are lost and its
callers see a broken connection. Messages that it has already sent still arrive, as on a real
network, which is the harder case for the protocol. A process that is killed or closed is also
reported to its peers (`on_peer_down`), but one that loses power must be probed (`is_unreachable`).
"""

import asyncio
import logging
from collections import Counter, deque
from collections.abc import Callable, Iterable
from contextvars import copy_context
from dataclasses import dataclass, field, replace
from itertools import permutations, product
from random import Random
from typing import Final

from labrpc.address_book import AddressBook
from labrpc.calls import CALLER, AnnotatedMethod, describe_caller
from labrpc.errors import AddressInUse, Refused, RpcError, Unknown, Unreachable
from labrpc.limits import BODY_BYTES_MAX, CHANNEL_QUEUED_BYTES_MAX, CLOSE_GRACE_SECONDS
from labrpc.sim.chance import RngStreams
from labrpc.sim.dns import Resolver
from labrpc.transport import Address, CallHandler, FrameHandler, PeerDownHandler

log = logging.getLogger(__name__)

BYTES_PER_SECOND: Final = 125_000_000
REDIAL_SECONDS: Final = 0.1
PROBE_SECONDS: Final = (0.005, 0.02)
"""The minimum and maximum time that a process takes to confirm that a peer is down."""
ACK_SECONDS: Final = 0.06  # as in `labrpc/grpc/client/liveness.py`
RETRANSMIT_SECONDS_MAX: Final = 1.0
UNQUEUED_SECONDS_MAX: Final = 0.0005  # shorter transmissions bypass the send queue
GARBAGE_BYTES_MAX: Final = 8
ENVELOPE_BYTES: Final = 32  # approximate overhead of a call or frame besides its body


@dataclass(frozen=True, slots=True, kw_only=True)
class Faults:
    """The faults that a link injects. Probabilities are in [0, 1], and times are in seconds."""

    delay_seconds_min: float = 0.0005
    delay_seconds_max: float = 0.0015
    loss: float = 0.0
    """The probability that a frame, request or response is silently lost."""
    duplication: float = 0.0
    """The probability that a frame arrives twice. Only retries duplicate calls."""
    reordering: float = 0.0
    """The probability that a frame is reordered, by up to `reordering_seconds_max`."""
    reordering_seconds_max: float = 0.05
    long_delay: float = 0.0
    """The probability that a message is delayed by up to `long_delay_seconds_max`.

    The frames behind it wait too.
    """
    long_delay_seconds_max: float = 2.0
    bytes_per_second: int = BYTES_PER_SECOND
    queue_bytes_max: int = CHANNEL_QUEUED_BYTES_MAX
    """The size limit of a channel's send queue. Further frames are dropped."""
    truncation: float = 0.0
    """The probability that a frame is truncated."""
    corruption: float = 0.0
    """The probability that a frame arrives with a flipped bit or a few bytes of garbage."""

    def __post_init__(self) -> None:
        if not 0 < self.delay_seconds_min <= self.delay_seconds_max:
            raise ValueError(
                f"invalid delay of {self.delay_seconds_min} to {self.delay_seconds_max} s: the "
                "minimum must be positive, so that the clock advances, and must not exceed "
                "the maximum"
            )
        if self.bytes_per_second <= 0:
            raise ValueError(f"bytes_per_second must be positive, got {self.bytes_per_second}")

    def with_(self, **changes: float) -> "Faults":
        """Return a copy with the given fields changed."""
        return replace(self, **changes)  # type: ignore[arg-type]


HEALTHY: Final = Faults()


@dataclass(slots=True)
class TrafficCounts:
    """Cumulative traffic counters. Byte counts cover only bodies and frames."""

    calls: int = 0
    call_bytes: int = 0
    frames: int = 0
    frame_bytes: int = 0
    lost: int = 0
    wrong_peers: int = 0
    """Connections that were closed because the wrong process answered."""
    calls_by_method: Counter[str] = field(default_factory=Counter)


class _Link:
    """One direction between two processes."""

    __slots__ = (
        "_long",
        "_loss",
        "_min_delay",
        "_random",
        "_span",
        "cut",
        "faults",
        "has_faults",
        "own_faults",
        "retransmits",
        "rng",
        "stalled",
    )

    def __init__(self, rng: Random, faults: Faults) -> None:
        self.rng = rng
        self._random = rng.random
        self.own_faults = False
        self.cut = self.retransmits = False
        self.stalled: list[Callable[[], None]] = []  # requests to send when the link is repaired
        self.set_faults(faults)

    def set_faults(self, faults: Faults) -> None:
        """Apply these faults to all later messages."""
        self.faults = faults
        self._min_delay = faults.delay_seconds_min
        self._span = faults.delay_seconds_max - faults.delay_seconds_min
        self._long, self._loss = faults.long_delay, faults.loss
        self.has_faults = bool(
            faults.truncation or faults.corruption or faults.reordering or faults.duplication
        )
        """Whether frames may be truncated, corrupted, reordered or duplicated."""

    def should_drop(self) -> bool:
        """Return whether the next message is lost.

        The RNG is drawn even on a cut link, so that a cut does not shift later draws.
        """
        return (self._loss > 0 and self._random() < self._loss) or self.cut

    def delay(self) -> float:
        seconds = self._min_delay + self._span * self._random()
        if self._long > 0 and self._random() < self._long:
            seconds += self.rng.uniform(0, self.faults.long_delay_seconds_max)
        return seconds


class SimNetwork:
    """The network that connects the processes of one simulation.

    Args:
        rngs: The source of each link's RNG stream.
        faults: The default for links that have no faults of their own.
    """

    def __init__(self, rngs: RngStreams, faults: Faults = HEALTHY) -> None:
        self.counts = TrafficCounts()
        self.on_handler_error: Callable[[Address, str, Exception], None] | None = None
        """An optional callback for handler exceptions, which are logged in any case."""
        self.on_link: Callable[[Address, Address, bool], None] | None = None
        """An optional callback for each link that is cut (False) or repaired (True)."""
        self.retransmits = False
        """Whether a request sent over a cut link arrives after the link is repaired.

        TCP behaves this way: the bytes wait in the send queue, even after the caller has timed out.
        """
        self.stale_names: dict[Address, Address] = {}
        """Names for which new connections lead to another process (`dns.py`)."""
        self._rngs = rngs
        self._faults = faults
        self.archive: deque[tuple[Address, bytes]] | None = None
        """Recently sent frames, including lost ones, for `replay`. None if recording is off."""
        self._links: dict[tuple[Address, Address], _Link] = {}
        self._processes: dict[Address, SimTransport] = {}

    # Processes

    def transport(self, address: Address) -> "SimTransport":
        """Start a process at `address`.

        Raises:
            AddressInUse: A process is already running there.
        """
        if address in self._processes:
            raise AddressInUse(address)
        process = self._processes[address] = SimTransport(self, address)
        return process

    def crash(self, address: Address) -> None:
        """Stop the process at `address` immediately, as a power failure does."""
        self._processes[address].crash()

    def kill(self, address: Address) -> None:
        """Stop the process at `address` immediately, as `kill -9` does."""
        self._processes[address].kill()

    # Faults

    def reset(self, one: Address, other: Address, *, rejects: bool = False) -> None:
        """Reset the connections between two processes, which reconnect after `REDIAL_SECONDS`.

        Args:
            rejects: Whether new connections are rejected in the meantime, as by a proxy that is
                down. Each process then gets a false report that the other one is down.
        """
        for address, peer in ((one, other), (other, one)):
            if (process := self._processes.get(address)) is not None:
                process.reset(peer)
                if rejects:
                    process.probe(peer, after=0.0)

    def set_faults(
        self, faults: Faults, source: Address | None = None, target: Address | None = None
    ) -> None:
        """Set the faults of the link from `source` to `target`, or without them, the default."""
        if source is not None and target is not None:
            link = self.link(source, target)
            link.set_faults(faults)
            link.own_faults = True
            return
        if source is not None or target is not None:
            raise ValueError("specify both ends of the link, or neither")
        self._faults = faults
        for link in self._links.values():
            if not link.own_faults:
                link.set_faults(faults)

    def cut(self, source: Address, target: Address, *, retransmits: bool = False) -> None:
        """Drop all later messages in one direction. Messages already in flight still arrive.

        Args:
            retransmits: Like the network's attribute, but only for this cut.
        """
        self.link(source, target).retransmits = retransmits
        self._set_link_state(source, target, is_up=False)

    def reconnect(self, source: Address, target: Address) -> None:
        self._set_link_state(source, target, is_up=True)

    def _set_link_state(self, source: Address, target: Address, *, is_up: bool) -> None:
        link = self.link(source, target)
        link.cut = not is_up
        if is_up:
            stalled, link.stalled = link.stalled, []
            for send in stalled:
                send()
        if self.on_link is not None:
            self.on_link(source, target, is_up)

    def partition(self, *sides: Iterable[Address]) -> None:
        """Cut both directions between every pair of sides. Links within a side are unchanged."""
        for sources, targets in permutations([list(side) for side in sides], 2):
            for source, target in product(sources, targets):
                self.cut(source, target)

    def isolate(self, address: Address, others: Iterable[Address]) -> None:
        """Cut the links between one process and `others` in both directions."""
        self.partition([address], [other for other in others if other != address])

    def heal(self) -> None:
        """Repair every cut link, and reset every link to the default faults."""
        for (source, target), link in self._links.items():
            if link.cut:
                self.reconnect(source, target)
            link.own_faults = False
            link.set_faults(self._faults)

    def record_frames(self, frames_max: int) -> None:
        """Start recording the most recent `frames_max` frames."""
        if self.archive is None:
            self.archive = deque(maxlen=frames_max)

    def replay(self, to: Address, frame: bytes) -> None:
        """Deliver a recorded frame again, to the process that now runs at `to`."""
        process = self._processes.get(to)
        if process is not None and process.frame_handler is not None:
            loop = asyncio.get_running_loop()
            loop.call_soon(process.frame_handler, frame, context=process.context)

    # Methods for the transports

    def link(self, source: Address, target: Address) -> _Link:
        link = self._links.get((source, target))
        if link is None:
            rng = self._rngs.rng(f"network/{source}>{target}")
            link = self._links[source, target] = _Link(rng, self._faults)
        return link

    def process(self, address: Address) -> "SimTransport | None":
        return self._processes.get(address)

    def notify_peers_of_exit(self, process: "SimTransport") -> None:
        """Let the peers of a process that has exited notice its closed connections."""
        for peer in self._processes.values():
            peer.probe(process.address, after=process.last_arrival(peer.address))

    def remove_process(self, process: "SimTransport") -> None:
        del self._processes[process.address]


class SimTransport:
    """One process's endpoint in the network. It implements `labrpc.transport.PeerTransport`."""

    def __init__(self, network: SimNetwork, address: Address) -> None:
        self.network = network
        self.address = address
        self.context = copy_context()
        """The context for handlers, so that they belong to this process instead of the sender."""
        self.alive = True
        self.before_call: Callable[[str], None] | None = None
        """An optional callback that gets the method of each request, just before it is sent."""
        self.book = AddressBook()
        self.resolver = Resolver(
            network.stale_names, network.process, self.book, self._on_wrong_peer
        )
        self._handlers: dict[str, CallHandler] = {}
        self.frame_handler: FrameHandler | None = None
        """The handler for incoming frames, or None if there is no listener."""
        self._peer_down: PeerDownHandler | None = None
        self._channels: dict[tuple[Address, bool], SimChannel] = {}
        self._handler_tasks: dict[asyncio.Task[None], None] = {}
        self._incoming: dict[_Call, None] = {}  # incoming calls, in flight or being handled
        self._outgoing: dict[_Call, None] = {}  # outgoing calls

    # The Transport interface

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        """See `Transport.call`."""
        if not self.alive:
            raise Unreachable(f"{self.address} is closed")
        if len(body) > BODY_BYTES_MAX:
            raise Refused(
                "INVALID_ARGUMENT",
                f"request too large: {len(body)} bytes; the limit is {BODY_BYTES_MAX}",
            )
        if timeout <= 0:
            raise Unreachable(f"deadline exceeded before calling {to}")
        counts = self.network.counts
        counts.calls += 1
        counts.calls_by_method[str(method)] += 1
        counts.call_bytes += len(body)
        if self.before_call is not None:
            self.before_call(method)
        call = _Call(self, to, method, body, timeout)
        self._outgoing[call] = None
        call.send()
        expiry = call.loop.call_later(timeout, call.expire, timeout)
        try:
            return await call.response
        finally:
            expiry.cancel()
            self._outgoing.pop(call, None)

    def channel(self, to: Address, *, bulk: bool = False) -> "SimChannel":
        """See `PeerTransport.channel`."""
        channel = self._channels.get((to, bulk))
        if channel is None:
            channel = self._channels[to, bulk] = SimChannel(self, to)
        return channel

    def serve(self, method: str, handler: CallHandler) -> None:
        """Register the handler for calls of `method`."""
        self._handlers[method] = handler

    def listen(self, handler: FrameHandler) -> None:
        """Register the handler for incoming frames."""
        self.frame_handler = handler

    def on_peer_down(self, handler: PeerDownHandler) -> None:
        """See `PeerTransport.on_peer_down`."""
        self._peer_down = handler

    async def is_unreachable(self, to: str, ping: bytes) -> bool:
        """See `GrpcTransport.is_unreachable`. Lost packets cause false reports; pauses do not."""
        peer, network = Address(to), self.network
        out = network.link(self.address, peer)
        back = network.link(peer, self.address)
        round_trip = out.faults.delay_seconds_max + back.faults.delay_seconds_max
        for _ in range(2):
            self.channel(peer).send(ping)
            is_lost = network.process(peer) is None or out.should_drop() or back.should_drop()
            await asyncio.sleep(ACK_SECONDS + 2 * round_trip)
            if not is_lost:
                return False
        return True

    async def close(self) -> None:
        """Stop serving, give running handlers the grace period, and close all connections."""
        if not self.alive:
            return
        self._leave_network()
        if self._handler_tasks:
            try:
                async with asyncio.timeout(CLOSE_GRACE_SECONDS):
                    await asyncio.gather(*self._handler_tasks, return_exceptions=True)
            except TimeoutError:
                log.warning(
                    "%s: handlers were still running when the transport closed", self.address
                )
        self._break_connections()
        self.network.notify_peers_of_exit(self)

    @property
    def channels(self) -> "list[SimChannel]":
        """All channels of this process, in creation order."""
        return list(self._channels.values())

    # Methods for the network

    def crash(self) -> None:
        """Stop immediately, canceling running handlers and discarding queues and connections."""
        if not self.alive:
            return
        self._leave_network()
        for task in self._handler_tasks:
            task.cancel()
        self._break_connections()

    def kill(self) -> None:
        """Crash, but on a machine that stays up and closes the process's connections."""
        if self.alive:
            self.crash()
            self.network.notify_peers_of_exit(self)

    def reset(self, peer: Address) -> None:
        """Break the connections that this process has opened to `peer`."""
        for (to, _), channel in self._channels.items():
            if to == peer:
                channel.reset()
        for call in list(self._outgoing):
            if call.to == peer:
                call.fail(Unknown(f"the connection to {peer} was reset"))

    def last_arrival(self, peer: Address) -> float:
        """Return the event loop time at which the last frame sent to `peer` arrives."""
        channel = self._channels.get((peer, False))
        return 0.0 if channel is None else channel.last_arrival

    def probe(self, peer: Address, *, after: float) -> None:
        """Report `peer` as down, if there is a channel to it and the probe gets through.

        Args:
            after: When the peer's own connection closes, which is after its last frame.
        """
        if self._peer_down is None or (peer, False) not in self._channels:
            return
        out = self.network.link(self.address, peer)
        back = self.network.link(peer, self.address)
        if out.should_drop() or back.should_drop():
            return
        loop = asyncio.get_running_loop()
        seconds = back.delay() + out.delay() + back.delay() + out.rng.uniform(*PROBE_SECONDS)
        at = max(loop.time(), after) + seconds
        loop.call_at(at, self._report_down, peer, context=self.context)

    def _report_down(self, peer: Address) -> None:
        if self.alive and self._peer_down is not None:
            self._peer_down(peer)

    def _on_wrong_peer(self) -> None:
        self.network.counts.wrong_peers += 1

    def _leave_network(self) -> None:
        self.alive = False
        self.network.remove_process(self)

    def _break_connections(self) -> None:
        for channel in self._channels.values():
            channel.on_disconnected()
        for call in list(self._incoming):
            call.send_reset()
        for call in list(self._outgoing):
            call.fail(Unknown(f"{self.address} has stopped"))

    def handle_request(self, call: "_Call") -> None:
        """Handle an incoming request."""
        handler = self._handlers.get(call.method)
        if handler is None:
            call.respond(Refused("UNIMPLEMENTED", f"unknown method {call.method}"))
            return
        task = asyncio.get_running_loop().create_task(self._run_handler(call, handler))
        self._handler_tasks[task] = None
        task.add_done_callback(self._handler_tasks.pop)

    async def _run_handler(self, call: "_Call", handler: CallHandler) -> None:
        outcome: bytes | RpcError
        CALLER.set(call.described._replace(deadline=call.loop.time() + call.remaining))
        try:
            outcome = await handler(call.body)
            if len(outcome) > BODY_BYTES_MAX:
                raise ValueError(f"response too large: {len(outcome)} bytes")
        except Refused as error:
            outcome = error
        except Exception as error:  # a server bug: log it, and return a generic error
            log.exception("%s: the handler of %s failed", self.address, call.method)
            if self.alive and self.network.on_handler_error is not None:
                self.network.on_handler_error(self.address, call.method, error)
            outcome = Refused("INTERNAL", "internal error; see the server's log for details")
        call.respond(outcome)

    def add_incoming(self, call: "_Call") -> None:
        self._incoming[call] = None

    def remove_incoming(self, call: "_Call") -> None:
        self._incoming.pop(call, None)


class _Call:
    """One request and its response in flight."""

    def __init__(
        self, caller: SimTransport, to: Address, method: str, body: bytes, timeout: float
    ) -> None:
        self.caller = caller
        self.to = to
        self.method = method
        self.body = body
        self.loop = asyncio.get_running_loop()
        self.response: asyncio.Future[bytes] = self.loop.create_future()
        self.described = describe_caller(caller.address, method, self.loop.time() + timeout)
        self.remaining = self.described.deadline - self.loop.time()  # the server's clock differs
        self._has_timed_out = False
        self.certainly_unsent = False
        """Whether the request was lost in a way that the caller sees as a failure to connect."""
        self._server: SimTransport | None = None

    def send(self) -> None:
        network = self.caller.network
        link = network.link(self.caller.address, self.to)
        if link.cut and (link.retransmits or network.retransmits):
            link.stalled.append(self._retransmit)
            return
        delay = _transit_time(link, len(self.body))
        if link.should_drop():
            network.counts.lost += 1
            self.certainly_unsent = link.rng.random() < 0.5
            return
        server = self.caller.resolver.resolve(self.to)
        if server is None:
            # The peer's machine refuses the connection, and that packet can be lost too.
            back = network.link(self.to, self.caller.address)
            delay += back.delay()
            if not back.should_drop():
                error = Unreachable(f"nothing is listening at {self.to}")
                self.loop.call_later(delay, self.fail, error, context=self.caller.context)
            return
        self._server = server
        server.add_incoming(self)
        self.loop.call_later(delay, self._arrive, context=server.context)

    def _retransmit(self) -> None:
        """Send a stalled request after TCP's backoff, unless the sender has died."""
        if self.caller.alive:
            link = self.caller.network.link(self.caller.address, self.to)
            self.loop.call_later(link.rng.uniform(0, RETRANSMIT_SECONDS_MAX), self.send)

    def _arrive(self) -> None:
        assert self._server is not None
        if self._server.alive:
            self._server.handle_request(self)

    def respond(self, outcome: bytes | RpcError) -> None:
        """Send the response back to the caller."""
        assert self._server is not None
        self._server.remove_incoming(self)
        link = self.caller.network.link(self.to, self.caller.address)
        size = len(outcome) if isinstance(outcome, bytes) else 0
        delay = _transit_time(link, size)
        if link.should_drop():
            self.caller.network.counts.lost += 1
        else:
            self.caller.network.counts.call_bytes += size
            self.loop.call_later(delay, self._deliver, outcome, context=self.caller.context)

    def send_reset(self) -> None:
        """Send a connection reset from the machine of a server that has died. It may be lost."""
        assert self._server is not None
        self._server.remove_incoming(self)
        back = self.caller.network.link(self.to, self.caller.address)
        delay = back.delay()
        if not back.should_drop():
            error = Unknown(f"the connection to {self.to} was lost")
            self.loop.call_later(delay, self.fail, error, context=self.caller.context)

    def fail(self, error: RpcError) -> None:
        if not self.response.done():
            self.response.set_exception(error)

    def expire(self, timeout: float) -> None:
        """Fail the call because it has timed out."""
        self._has_timed_out = True
        timeout = round(timeout, 3)
        if self.certainly_unsent:
            self.fail(Unreachable(f"could not connect to {self.to} within {timeout} s"))
        else:
            self.fail(Unknown(f"no response from {self.to} to {self.method} within {timeout} s"))

    def _deliver(self, outcome: bytes | RpcError) -> None:
        if isinstance(outcome, RpcError):
            self.fail(outcome)
        elif not self.response.done() and self.caller.alive:
            self.response.set_result(outcome)
        elif self._has_timed_out and self.caller.alive and isinstance(self.method, AnnotatedMethod):
            on_late_response = self.method.on_late_response
            if on_late_response is not None and self.loop.time() < self.method.late_until:
                on_late_response(outcome)


class SimChannel:
    """A one-way channel to one peer. It implements `labrpc.transport.Channel`."""

    def __init__(self, source: SimTransport, to: Address) -> None:
        self._source = source
        self._to = to
        self._loop = asyncio.get_running_loop()
        self._link = source.network.link(source.address, to)
        self.queued_bytes = 0  # accepted but not yet transmitted
        self._free_at = 0.0  # when the queued frames will have been transmitted
        self.last_arrival = 0.0  # the event loop time at which the last frame in flight arrives
        self._refuses_until = 0.0  # the time of the next connection attempt
        self._epoch = 0  # connection counter, which identifies frames of a broken connection

    def send(self, frame: bytes) -> bool:
        """Queue a frame. Return False if it was dropped."""
        now = self._loop.time()
        source, faults = self._source, self._link.faults
        size, queued = len(frame), self.queued_bytes
        if (
            not source.alive
            or now < self._refuses_until
            or size > BODY_BYTES_MAX
            or (queued and queued + size > faults.queue_bytes_max)
        ):
            return False
        network = source.network
        counts = network.counts
        counts.frames += 1
        counts.frame_bytes += size
        seconds = (size + ENVELOPE_BYTES) / faults.bytes_per_second
        free_at = self._free_at
        self._free_at = (free_at if free_at > now else now) + seconds
        target = source.resolver.resolve(self._to)
        if not queued and seconds < UNQUEUED_SECONDS_MAX:
            # In the common case the queue is empty, so no timer is needed.
            self._depart(frame, target, self._free_at)
        else:
            self.queued_bytes += size
            departs = self._free_at
            self._loop.call_at(departs, self._on_transmitted, frame, target, departs, self._epoch)
        return True

    def reset(self) -> None:
        """Break the connection, and drop frames until it has been reestablished."""
        self._refuses_until = self._loop.time() + REDIAL_SECONDS
        self.on_disconnected()

    def on_disconnected(self) -> None:
        """Discard the queue, because the connection broke."""
        self._epoch += 1
        self.queued_bytes = 0
        self._free_at = 0.0

    def _on_transmitted(
        self, frame: bytes, target: SimTransport | None, departs: float, epoch: int
    ) -> None:
        if epoch == self._epoch:
            self.queued_bytes -= len(frame)
            self._depart(frame, target, departs)

    def _depart(self, frame: bytes, target: SimTransport | None, departs: float) -> None:
        """Transmit a frame to the process that was running at its address when it was sent."""
        link = self._link
        arrives = departs + link.delay()
        network = self._source.network
        if network.archive is not None:
            network.archive.append((self._to, frame))
        if link.should_drop():
            network.counts.lost += 1
            return
        if link.has_faults:
            self._inject_faults(frame, target, arrives)
            return
        if arrives < self.last_arrival:
            arrives = self.last_arrival
        else:
            self.last_arrival = arrives
        context = None if target is None else target.context
        self._loop.call_at(arrives, self._arrive, frame, target, context=context)

    def _inject_faults(self, frame: bytes, target: SimTransport | None, arrives: float) -> None:
        """Truncate, corrupt, delay or duplicate a frame according to the link's faults."""
        link = self._link
        faults, rng = link.faults, link.rng
        if faults.truncation > 0 and rng.random() < faults.truncation:
            frame = frame[: rng.randrange(len(frame))]
        if faults.corruption > 0 and rng.random() < faults.corruption:
            frame = _corrupt(frame, rng)
        context = None if target is None else target.context
        if faults.reordering > 0 and rng.random() < faults.reordering:
            # Delay this frame without delaying those behind it.
            delayed = arrives + rng.uniform(0, faults.reordering_seconds_max)
            self._loop.call_at(delayed, self._arrive, frame, target, context=context)
        else:
            arrives = self.last_arrival = max(arrives, self.last_arrival)
            self._loop.call_at(arrives, self._arrive, frame, target, context=context)
        if faults.duplication > 0 and rng.random() < faults.duplication:
            duplicate_at = arrives + rng.uniform(0, faults.reordering_seconds_max)
            self._loop.call_at(duplicate_at, self._arrive, frame, target, context=context)

    def _arrive(self, frame: bytes, target: SimTransport | None) -> None:
        if target is not None and target.alive:
            if (handler := target.frame_handler) is not None:
                handler(frame)
            return
        # The process that the frame was sent to is gone, so the connection is reset.
        self._source.network.counts.lost += 1
        if self._source.network.process(self._to) is None:
            self._loop.call_soon(self.reset, context=self._source.context)


def _corrupt(frame: bytes, rng: Random) -> bytes:
    """Return the frame with one bit flipped or a few bytes replaced."""
    damaged = bytearray(frame)
    if not damaged:
        return frame
    at = rng.randrange(len(damaged))
    if rng.random() < 0.5:
        damaged[at] ^= 1 << rng.randrange(8)
    else:
        for offset in range(at, min(at + rng.randint(1, GARBAGE_BYTES_MAX), len(damaged))):
            damaged[offset] ^= rng.randrange(1, 256)
    return bytes(damaged)


def _transit_time(link: _Link, size: int) -> float:
    return link.delay() + (size + ENVELOPE_BYTES) / link.faults.bytes_per_second
