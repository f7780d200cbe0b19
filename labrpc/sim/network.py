"""A network of named processes in virtual time, with every fault that a network has.

Each ordered pair of processes is a *link* with its own stream of chance and its own `Faults`.
A hop takes 0.5 to 1.5 ms, so the clock moves whatever the processes do. The links carry calls
(request there, answer back) and the frames of channels, which arrive in the order sent for as long
as no reordering was asked for.

A process is a `SimTransport`. When it crashes, what was on its way *to* it is lost and those who
call it learn that the connection broke; what it had already sent arrives all the same, as from a
real one: that is the harder case for the protocol. A process that is killed
or closed is also reported to its peers (`on_peer_down`); one that loses power is not.
"""

import asyncio
import logging
from collections import Counter, deque
from collections.abc import Callable, Iterable
from contextvars import copy_context
from dataclasses import dataclass, field, replace
from random import Random
from typing import Final

from labrpc.address_book import AddressBook
from labrpc.errors import AddressInUse, Refused, RpcError, Unknown, Unreachable
from labrpc.limits import BODY_BYTES_MAX, CHANNEL_QUEUED_BYTES_MAX, CLOSE_GRACE_SECONDS
from labrpc.sim.chance import Chance
from labrpc.sim.dns import Resolver
from labrpc.transport import Address, CallHandler, FrameHandler, PeerDownHandler

log = logging.getLogger(__name__)

BYTES_PER_SECOND: Final = 125_000_000
REDIAL_SECONDS: Final = 0.1
PROBE_SECONDS: Final = (0.005, 0.02)
"""The least and the most time that a process takes to confirm that a peer is down."""
RETRANSMIT_SECONDS_MAX: Final = 1.0
AT_ONCE_SECONDS_MAX: Final = 0.0005  # what takes less to put on the wire is on it at once
GARBAGE_BYTES_MAX: Final = 8
ENVELOPE_BYTES: Final = 32  # what a call or frame takes beside its body, about


@dataclass(frozen=True, slots=True, kw_only=True)
class Faults:
    """What a link does to what it carries. Probabilities are in [0, 1], times in seconds."""

    delay_seconds_min: float = 0.0005
    delay_seconds_max: float = 0.0015
    loss: float = 0.0
    """Of a frame, a request or an answer: it is lost, and nobody is told."""
    duplication: float = 0.0
    """Of a frame: it arrives twice. Calls are not duplicated: their callers repeat them."""
    reordering: float = 0.0
    """Of a frame: it is held up, by up to `reordering_seconds_max`, and later ones overtake it."""
    reordering_seconds_max: float = 0.05
    long_delay: float = 0.0
    """Of a message: it takes up to `long_delay_seconds_max` more, and frames behind it wait."""
    long_delay_seconds_max: float = 2.0
    bytes_per_second: int = BYTES_PER_SECOND
    queue_bytes_max: int = CHANNEL_QUEUED_BYTES_MAX
    """What a channel holds that the wire has not taken yet; more frames are dropped."""
    truncation: float = 0.0
    """Of a frame: it arrives without its end."""
    corruption: float = 0.0
    """Of a frame: it arrives with a flipped bit, or with a few bytes of garbage."""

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
        """These faults, but for some."""
        return replace(self, **changes)  # type: ignore[arg-type]


HEALTHY: Final = Faults()


@dataclass(slots=True)
class Counts:
    """What the network carried since it was made; bytes are of bodies and frames."""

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
        "_least", "_long", "_loss", "_random", "_span", "cut", "faults", "own_faults", "rng",
        "spoils", "stalled",
    )  # fmt: skip

    def __init__(self, rng: Random, faults: Faults) -> None:
        self.rng, self._random = rng, rng.random
        self.own_faults = False
        self.cut = False
        self.stalled: list[Callable[[], None]] = []  # requests to send when the cut ends
        self.behave(faults)

    def behave(self, faults: Faults) -> None:
        """Do this to what comes from now on."""
        self.faults = faults
        self._least = faults.delay_seconds_min
        self._span = faults.delay_seconds_max - faults.delay_seconds_min
        self._long, self._loss = faults.long_delay, faults.loss
        self.spoils = bool(
            faults.truncation or faults.corruption or faults.reordering or faults.duplication
        )
        """Whether frames may come in otherwise than they were sent."""

    def loses(self) -> bool:
        """Whether the next message is lost; drawn also on a cut link, so that a cut moves no
        later draw."""
        return (self._loss > 0 and self._random() < self._loss) or self.cut

    def delay(self) -> float:
        seconds = self._least + self._span * self._random()
        if self._long > 0 and self._random() < self._long:
            seconds += self.rng.uniform(0, self.faults.long_delay_seconds_max)
        return seconds


class SimNetwork:
    """The wires between the processes of one simulation.

    Args:
        chance: Each link draws from a stream of its own of it.
        faults: What every link does that was not given faults of its own.
    """

    def __init__(self, chance: Chance, faults: Faults = HEALTHY) -> None:
        self.counts = Counts()
        self.on_mistake: Callable[[Address, str, Exception], None] | None = None
        """Told of a handler's own mistake: by whom, of which method; None: it is only logged."""
        self.on_link: Callable[[Address, Address, bool], None] | None = None
        """Told of each link that is cut (False) or mended; None: nobody asks."""
        self.retransmits = False
        """Whether a request sent over a cut link arrives after the link is repaired.

        TCP does this: the bytes wait in the send queue, even after the caller has given up."""
        self.stale_names: dict[Address, Address] = {}
        """Names for which new connections lead to another process (`dns.py`)."""
        self._chance = chance
        self._faults = faults
        self.archive: deque[tuple[Address, bytes]] | None = None
        """Frames that were sent, lost ones too, for `replay`; None: none are kept."""
        self._links: dict[tuple[Address, Address], _Link] = {}
        self._processes: dict[Address, SimTransport] = {}

    # Processes

    def transport(self, address: Address) -> "SimTransport":
        """Start a process at `address`.

        Raises:
            AddressInUse: one lives there.
        """
        if address in self._processes:
            raise AddressInUse(address)
        process = self._processes[address] = SimTransport(self, address)
        return process

    def crash(self, address: Address) -> None:
        """End the process at `address` at once, as a power cut does."""
        self._processes[address].crash()

    def kill(self, address: Address) -> None:
        """End the process at `address` at once, as `kill -9` does."""
        self._processes[address].kill()

    # Faults

    def reset(self, one: Address, other: Address, *, rejects: bool = False) -> None:
        """Reset the connections between two processes, which reconnect after `REDIAL_SECONDS`.

        Args:
            rejects: Whether new connections are rejected meanwhile, as by a proxy that is down.
                Each process then gets a false report that the other one is down.
        """
        for here, there in ((one, other), (other, one)):
            if (process := self._processes.get(here)) is not None:
                process.reset(there)
                if rejects:
                    process.probe(there, after=0.0)

    def set_faults(
        self, faults: Faults, source: Address | None = None, target: Address | None = None
    ) -> None:
        """Change what the links do: one (both ends given), or all that have none of their own."""
        if source is not None and target is not None:
            link = self.link(source, target)
            link.behave(faults)
            link.own_faults = True
            return
        if source is not None or target is not None:
            raise ValueError("specify both ends of the link, or neither")
        self._faults = faults
        for link in self._links.values():
            if not link.own_faults:
                link.behave(faults)

    def cut(self, source: Address, target: Address) -> None:
        """Lose whatever is sent one way from now on; what is on its way arrives."""
        self._open(source, target, self.link(source, target), False)

    def mend(self, source: Address, target: Address) -> None:
        self._open(source, target, self.link(source, target), True)

    def _open(self, source: Address, target: Address, link: "_Link", open_: bool) -> None:
        link.cut = not open_
        if open_:
            stalled, link.stalled = link.stalled, []
            for send in stalled:
                send()
        if self.on_link is not None:
            self.on_link(source, target, open_)

    def partition(self, *sides: Iterable[Address]) -> None:
        """Cut both ways between every two sides; links within a side are left as they are."""
        groups = [list(side) for side in sides]
        for here, group in enumerate(groups):
            for there, other in enumerate(groups):
                if here != there:
                    for source in group:
                        for target in other:
                            self.cut(source, target)

    def isolate(self, address: Address, others: Iterable[Address]) -> None:
        """Cut one process off from `others`, both ways."""
        self.partition([address], [other for other in others if other != address])

    def heal(self) -> None:
        """Mend every cut and give every link the faults of the whole network."""
        for (source, target), link in self._links.items():
            if link.cut:
                self._open(source, target, link, True)
            link.own_faults = False
            link.behave(self._faults)

    def keep_frames(self, frames_max: int) -> None:
        """Keep the last frames from now on."""
        if self.archive is None:
            self.archive = deque(maxlen=frames_max)

    def replay(self, to: Address, frame: bytes) -> None:
        """Let a frame that was kept arrive again, at whatever process lives there now."""
        process = self._processes.get(to)
        if process is not None:
            loop = asyncio.get_running_loop()
            if process.frame_handler is not None:
                loop.call_soon(process.frame_handler, frame, context=process.context)

    # What the transports ask

    def link(self, source: Address, target: Address) -> _Link:
        link = self._links.get((source, target))
        if link is None:
            rng = self._chance.rng(f"network/{source}>{target}")
            link = self._links[source, target] = _Link(rng, self._faults)
        return link

    def process(self, address: Address) -> "SimTransport | None":
        return self._processes.get(address)

    def closed_by_kernel(self, process: "SimTransport") -> None:
        """Let the peers of a process that has ended notice its closed connections."""
        for peer in self._processes.values():
            peer.probe(process.address, after=process.last_arrival(peer.address))

    def gone(self, process: "SimTransport") -> None:
        del self._processes[process.address]


class SimTransport:
    """One process's end of the network; satisfies `labrpc.transport.Transport`."""

    def __init__(self, network: SimNetwork, address: Address) -> None:
        self.network, self.address = network, address
        self.context = copy_context()
        """In which handlers run: what comes in belongs to this process, not to its sender's."""
        self.alive = True
        self.book = AddressBook()
        self.resolver = Resolver(network.stale_names, network.process, self.book, self._hung_up)
        self._handlers: dict[str, CallHandler] = {}
        self.frame_handler: FrameHandler | None = None
        """Takes what peers' channels bring; None: nobody listens."""
        self._peer_down: PeerDownHandler | None = None
        self._channels: dict[tuple[Address, bool], SimChannel] = {}
        self._answering: dict[asyncio.Task[None], None] = {}
        self._asked: dict[_Call, None] = {}  # calls on their way to this process, or in it
        self._asking: dict[_Call, None] = {}  # calls of this process

    # The port

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        """Ask the process at `to`; see `Transport.call`."""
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
        counts.calls_by_method[method] += 1
        counts.call_bytes += len(body)
        call = _Call(self, to, method, body)
        self._asking[call] = None
        call.send()
        expiry = call.loop.call_later(timeout, call.expire, timeout)
        try:
            return await call.answer
        finally:
            expiry.cancel()
            self._asking.pop(call, None)

    def channel(self, to: Address, *, bulk: bool = False) -> "SimChannel":
        """The channel to `to`; the same object for the same arguments."""
        channel = self._channels.get((to, bulk))
        if channel is None:
            channel = self._channels[to, bulk] = SimChannel(self, to)
        return channel

    def serve(self, method: str, handler: CallHandler) -> None:
        """Answer calls of `method` with `handler`."""
        self._handlers[method] = handler

    def listen(self, handler: FrameHandler) -> None:
        """Hand every frame that a peer's channel brings to `handler`."""
        self.frame_handler = handler

    def on_peer_down(self, handler: PeerDownHandler) -> None:
        """See `Transport.on_peer_down`."""
        self._peer_down = handler

    async def close(self) -> None:
        """Stop serving, let running handlers end within the grace, drop the rest."""
        if not self.alive:
            return
        self._leave()
        if self._answering:
            try:
                async with asyncio.timeout(CLOSE_GRACE_SECONDS):
                    await asyncio.gather(*self._answering, return_exceptions=True)
            except TimeoutError:
                log.warning(
                    "%s: handlers were still running when the transport closed", self.address
                )
        self._break_connections()
        self.network.closed_by_kernel(self)

    @property
    def channels(self) -> "list[SimChannel]":
        """Every channel of this process, in the order in which it asked for them."""
        return list(self._channels.values())

    # What the network does with its processes

    def crash(self) -> None:
        """End at once: running handlers are cancelled, queues and connections are gone."""
        if not self.alive:
            return
        self._leave()
        for task in self._answering:
            task.cancel()
        self._break_connections()

    def kill(self) -> None:
        """Crash, but on a machine that stays up and closes the process's connections."""
        if self.alive:
            self.crash()
            self.network.closed_by_kernel(self)

    def reset(self, peer: Address) -> None:
        """Break the connections that this process has dialled to `peer`."""
        for (to, _), channel in self._channels.items():
            if to == peer:
                channel.reset()
        for call in list(self._asking):
            if call.to == peer:
                call.fail(Unknown(f"the connection to {peer} was reset"))

    def last_arrival(self, peer: Address) -> float:
        """Return when the last frame sent to `peer` arrives, in loop seconds."""
        channel = self._channels.get((peer, False))
        return 0.0 if channel is None else channel.last_arrival

    def probe(self, peer: Address, *, after: float) -> None:
        """Report `peer` as down, if there is a channel to it and the probe gets through.

        Args:
            after: When the peer's own connection closes, which is after its last frame.
        """
        if self._peer_down is None or (peer, False) not in self._channels:
            return
        out, back = self.network.link(self.address, peer), self.network.link(peer, self.address)
        if out.loses() or back.loses():
            return
        loop = asyncio.get_running_loop()
        seconds = back.delay() + out.delay() + back.delay() + out.rng.uniform(*PROBE_SECONDS)
        at = max(loop.time(), after) + seconds
        loop.call_at(at, self._report_down, peer, context=self.context)

    def _report_down(self, peer: Address) -> None:
        if self.alive and self._peer_down is not None:
            self._peer_down(peer)

    def _hung_up(self) -> None:
        self.network.counts.wrong_peers += 1

    def _leave(self) -> None:
        self.alive = False
        self.network.gone(self)

    def _break_connections(self) -> None:
        for channel in self._channels.values():
            channel.disconnected()
        for call in list(self._asked):
            call.broken()
        for call in list(self._asking):
            call.fail(Unknown(f"{self.address} has stopped"))

    def asked(self, call: "_Call") -> None:
        """A request came in."""
        handler = self._handlers.get(call.method)
        if handler is None:
            call.respond(Refused("UNIMPLEMENTED", f"unknown method {call.method}"))
            return
        task = asyncio.get_running_loop().create_task(self._answer(call, handler))
        self._answering[task] = None
        task.add_done_callback(self._answered)

    def _answered(self, task: "asyncio.Task[None]") -> None:
        self._answering.pop(task, None)

    async def _answer(self, call: "_Call", handler: CallHandler) -> None:
        outcome: bytes | RpcError
        try:
            outcome = await handler(call.body)
            if len(outcome) > BODY_BYTES_MAX:
                raise ValueError(f"response too large: {len(outcome)} bytes")
        except Refused as error:
            outcome = error
        except Exception as error:  # the server's own mistake: logged there, told in a fixed text
            log.exception("%s: the handler of %s failed", self.address, call.method)
            if self.alive and self.network.on_mistake is not None:
                self.network.on_mistake(self.address, call.method, error)
            outcome = Refused("INTERNAL", "internal error; see the server's log for details")
        call.respond(outcome)

    def expect(self, call: "_Call") -> None:
        self._asked[call] = None

    def settle(self, call: "_Call") -> None:
        self._asked.pop(call, None)


class _Call:
    """One request and its answer on their way."""

    def __init__(self, caller: SimTransport, to: Address, method: str, body: bytes) -> None:
        self.caller, self.to, self.method, self.body = caller, to, method, body
        self.loop = asyncio.get_running_loop()
        self.answer: asyncio.Future[bytes] = self.loop.create_future()
        self.certainly_unsent = False
        """The request was lost, and its caller could tell: there was no connection for it."""
        self._server: SimTransport | None = None

    def send(self) -> None:
        network = self.caller.network
        link = network.link(self.caller.address, self.to)
        if link.cut and network.retransmits:
            link.stalled.append(self._retransmit)
            return
        delay = _carry(link, len(self.body))
        if link.loses():
            network.counts.lost += 1
            self.certainly_unsent = link.rng.random() < 0.5
            return
        server = self.caller.resolver.reach(self.to)
        if server is None:
            # The peer's machine says that nobody listens; that news may be lost as well.
            back = network.link(self.to, self.caller.address)
            delay += back.delay()
            if not back.loses():
                reason = f"nothing is listening at {self.to}"
                error = Unreachable(reason)
                self.loop.call_later(delay, self.fail, error, context=self.caller.context)
            return
        self._server = server
        server.expect(self)
        self.loop.call_later(delay, self._arrive, context=server.context)

    def _retransmit(self) -> None:
        """Send a stalled request after TCP's backoff, unless the sender has died meanwhile."""
        if self.caller.alive:
            link = self.caller.network.link(self.caller.address, self.to)
            self.loop.call_later(link.rng.uniform(0, RETRANSMIT_SECONDS_MAX), self.send)

    def _arrive(self) -> None:
        assert self._server is not None
        if self._server.alive:
            self._server.asked(self)

    def respond(self, outcome: bytes | RpcError) -> None:
        """Carry the answer back."""
        assert self._server is not None
        self._server.settle(self)
        link = self.caller.network.link(self.to, self.caller.address)
        size = len(outcome) if isinstance(outcome, bytes) else 0
        delay = _carry(link, size)
        if link.loses():
            self.caller.network.counts.lost += 1
        else:
            self.caller.network.counts.call_bytes += size
            self.loop.call_later(delay, self._deliver, outcome, context=self.caller.context)

    def broken(self) -> None:
        """The server is gone: its machine resets the connection, if that can still be heard."""
        assert self._server is not None
        self._server.settle(self)
        back = self.caller.network.link(self.to, self.caller.address)
        delay = back.delay()
        if not back.loses():
            error = Unknown(f"the connection to {self.to} was lost")
            self.loop.call_later(delay, self.fail, error, context=self.caller.context)

    def fail(self, error: RpcError) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)

    def expire(self, timeout: float) -> None:
        """The caller waits no longer."""
        if self.certainly_unsent:
            self.fail(Unreachable(f"could not connect to {self.to} within {timeout} s"))
        else:
            self.fail(Unknown(f"no response from {self.to} to {self.method} within {timeout} s"))

    def _deliver(self, outcome: bytes | RpcError) -> None:
        if isinstance(outcome, RpcError):
            self.fail(outcome)
        elif not self.answer.done() and self.caller.alive:
            self.answer.set_result(outcome)


class SimChannel:
    """One way to one peer; satisfies `labrpc.transport.Channel`."""

    def __init__(self, source: SimTransport, to: Address) -> None:
        self._source, self._to = source, to
        self._loop = asyncio.get_running_loop()
        self._link = source.network.link(source.address, to)
        self._queued_bytes = 0
        self._free_at = 0.0  # when the wire has taken what is queued
        self._last_arrival = 0.0
        self._refuses_until = 0.0  # nobody listened there: the next attempt to dial
        self._life = 0  # counts the connections, so that frames of a broken one are known
        self._waiting: list[asyncio.Future[None]] = []

    @property
    def queued_bytes(self) -> int:
        """Bytes accepted and not yet on the wire."""
        return self._queued_bytes

    def send(self, frame: bytes) -> bool:
        """Queue a frame; False if it was dropped."""
        now = self._loop.time()
        source, faults = self._source, self._link.faults
        size, queued = len(frame), self._queued_bytes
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
        target = source.resolver.reach(self._to)
        if not queued and seconds < AT_ONCE_SECONDS_MAX:
            # Nothing is before it: no timer for the common case. (Nobody waits for room, either.)
            self._depart(frame, target, self._free_at)
        else:
            self._queued_bytes += size
            self._loop.call_at(self._free_at, self._left, frame, target, self._free_at, self._life)
        return True

    async def drained(self) -> None:
        """Return once `queued_bytes` is below half of its bound, or the connection is lost."""
        while self._source.alive and self._queued_bytes * 2 >= CHANNEL_QUEUED_BYTES_MAX:
            future: asyncio.Future[None] = self._loop.create_future()
            self._waiting.append(future)
            await future

    @property
    def last_arrival(self) -> float:
        """When the last frame that is on the wire arrives, in loop seconds."""
        return self._last_arrival

    def reset(self) -> None:
        """Lose the connection, and drop frames until it has been dialled again."""
        self._refuses_until = self._loop.time() + REDIAL_SECONDS
        self.disconnected()

    def disconnected(self) -> None:
        """The connection broke: what was queued is lost, and who waits is woken."""
        self._life += 1
        self._queued_bytes = 0
        self._free_at = 0.0
        self._wake()

    def _left(self, frame: bytes, target: SimTransport | None, departs: float, life: int) -> None:
        if life == self._life:
            self._leave(len(frame))
            self._depart(frame, target, departs)

    def _leave(self, size: int) -> None:
        self._queued_bytes -= size
        if self._waiting and self._queued_bytes * 2 < CHANNEL_QUEUED_BYTES_MAX:
            self._wake()

    def _wake(self) -> None:
        waiting, self._waiting = self._waiting, []
        for future in waiting:
            if not future.done():
                future.set_result(None)

    def _depart(self, frame: bytes, target: SimTransport | None, departs: float) -> None:
        """Put a frame on the wire to the process that lived at its target when it was sent."""
        link = self._link
        arrives = departs + link.delay()
        network = self._source.network
        if network.archive is not None:
            network.archive.append((self._to, frame))
        if link.loses():
            network.counts.lost += 1
            return
        if link.spoils:
            self._spoil(frame, target, arrives)
            return
        if arrives < self._last_arrival:
            arrives = self._last_arrival
        else:
            self._last_arrival = arrives
        context = None if target is None else target.context
        self._loop.call_at(arrives, self._arrive, frame, target, context=context)

    def _spoil(self, frame: bytes, target: SimTransport | None, arrives: float) -> None:
        """Truncate, damage, hold up or duplicate a frame, as the link's faults have it."""
        link = self._link
        faults, rng = link.faults, link.rng
        if faults.truncation > 0 and rng.random() < faults.truncation:
            frame = frame[: rng.randrange(len(frame))]
        if faults.corruption > 0 and rng.random() < faults.corruption:
            frame = _corrupted(frame, rng)
        context = None if target is None else target.context
        if faults.reordering > 0 and rng.random() < faults.reordering:
            # This one is held up, and those behind it do not wait.
            held_up = arrives + rng.uniform(0, faults.reordering_seconds_max)
            self._loop.call_at(held_up, self._arrive, frame, target, context=context)
        else:
            arrives = self._last_arrival = max(arrives, self._last_arrival)
            self._loop.call_at(arrives, self._arrive, frame, target, context=context)
        if faults.duplication > 0 and rng.random() < faults.duplication:
            again = arrives + rng.uniform(0, faults.reordering_seconds_max)
            self._loop.call_at(again, self._arrive, frame, target, context=context)

    def _arrive(self, frame: bytes, target: SimTransport | None) -> None:
        if target is not None and target.alive:
            if (handler := target.frame_handler) is not None:
                handler(frame)
            return
        # Nobody, or another than the frame was sent to: the connection is reset.
        self._source.network.counts.lost += 1
        if self._source.network.process(self._to) is None:
            self._loop.call_soon(self.reset, context=self._source.context)


def _corrupted(frame: bytes, rng: Random) -> bytes:
    """The frame with one bit flipped, or with a few bytes of it replaced by others."""
    damaged = bytearray(frame)
    if not damaged:
        return frame
    at = rng.randrange(len(damaged))
    if rng.random() < 0.5:
        damaged[at] ^= 1 << rng.randrange(8)
    else:
        for place in range(at, min(at + rng.randint(1, GARBAGE_BYTES_MAX), len(damaged))):
            damaged[place] ^= rng.randrange(1, 256)
    return bytes(damaged)


def _carry(link: _Link, size: int) -> float:
    return link.delay() + (size + ENVELOPE_BYTES) / link.faults.bytes_per_second
