"""Keeps the excess of a spike of typed calls from costing more than it must.

A call that waits in an admission queue has been read and has a task, which together cost half as
much as executing it. While a queue's limit applies, the screen therefore passes on only as many
calls as may run, and holds the rest unread. It starts held calls in *waves*, which share their Raft
rounds; starting one whenever another ends would halve the throughput. Connections get equal shares
of a wave, and a light one does not wait for it.

Invariant: each held call is either started or rejected, once. It is rejected only at its deadline,
or when the port closes.
"""

import asyncio
from collections import OrderedDict
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from labrpc.admission.light_sources import LightSources
from labrpc.admission.queue import LATENCY_MARGIN, PRESSURE_SECONDS, AdmissionQueue
from labrpc.errors import Unreachable
from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.server.in_flight import PortClosing
from labrpc.grpc.server.kv import DEADLINE_MARGIN_SECONDS, KV_METHODS, KV_SERVICE, failure_of
from labrpc.grpc.server.kv_admission import KvAdmission, overloaded_error
from labrpc.limits import UNARY_SECONDS_MAX

if TYPE_CHECKING:
    from labrpc.grpc.server.server_call import ServerCall

STRAGGLER_SHARE: Final = 0.25
"""The next wave starts when only this share of a wave is still running."""
WAVE_SECONDS_MAX: Final = 0.3
"""It also starts after this long if the queue is empty, because calls may be stuck."""
NEEDED_SHARE_MAX: Final = 0.75
"""A call with this share of its time left may start, however high the latency is."""
PATIENT_SECONDS: Final = 5.0
"""Calls with this much time left are not a reason to suspend their connection."""


class _Held(NamedTuple):
    handler: Any
    arrived_at: float
    deadline: float
    timer: asyncio.TimerHandle


class _Lane:
    """The calls for one admission queue."""

    def __init__(self, queue: AdmissionQueue) -> None:
        self.queue = queue
        self.wave: set[ServerCall] = set()
        self.light_sources = LightSources()  # The queue itself sees only the calls that pass.
        # The held calls that may still start, by peer. The first peer is served next.
        self.candidates: OrderedDict[str, OrderedDict[ServerCall, None]] = OrderedDict()
        self.timer: asyncio.TimerHandle | None = None

    def remove_candidate(self, call: "ServerCall") -> None:
        calls = self.candidates.get(call.peer())
        if calls is not None:
            calls.pop(call, None)
            if not calls:
                del self.candidates[call.peer()]


class KvScreen:
    """Sees the calls of a `BatchingServer` before their handlers do."""

    def __init__(self, admission: KvAdmission) -> None:
        self._admission = admission
        self._guard = admission.guard
        self._loop = asyncio.get_running_loop()
        lanes = {workload: _Lane(queue) for workload, queue in admission.queues.items()}
        self._lanes = {
            f"/{KV_SERVICE}/{each.name}".encode(): lanes[KV_METHODS[each.name].queue]
            for each in kv.DESCRIPTOR.services_by_name["Kv"].methods
            if not (each.client_streaming or each.server_streaming)
            and not KV_METHODS[each.name].is_control
        }
        self._held: dict[ServerCall, _Held] = {}
        self._passed: dict[ServerCall, _Lane] = {}

    def start(self, method: bytes, call: "ServerCall", handler: Any) -> None:
        """Start or reject a call, now or later."""
        lane = self._lanes.get(method)
        if lane is None or not (lane.queue.limit.is_engaged or self._guard.is_flooded):
            call.start(handler)
            return
        peer, left = call.peer(), call.time_remaining()
        left = UNARY_SECONDS_MAX if left is None else min(left, UNARY_SECONDS_MAX)
        if left < PATIENT_SECONDS:
            self._guard.record_arrival(peer)
        now, limit = self._loop.time(), lane.queue.limit
        is_light = lane.light_sources.record(peer, 1, limit.usual_throughput, now)
        if is_light or (not lane.candidates and len(lane.wave) < limit.cost):
            self._pass(lane, call, handler)
            return
        lane.queue.record_wait()
        deadline = now + max(left - DEADLINE_MARGIN_SECONDS, left / 2)
        timer = self._loop.call_at(deadline, self._reject, lane, call)
        self._held[call] = _Held(handler, now, deadline, timer)
        lane.candidates.setdefault(peer, OrderedDict())[call] = None
        self._guard.begin_wait(peer)
        if lane.timer is None:
            self._restart_timer(lane)

    def on_expired(self) -> None:
        """Record a call whose deadline passed before the event loop saw it."""
        self._admission.record_expired(None)
        self._guard.check_starvation()

    def on_release(self, call: "ServerCall") -> None:
        if call.was_abandoned:
            self.on_expired()
        lane = self._passed.pop(call, None)
        if lane is None:
            return
        lane.wave.discard(call)
        if lane.candidates and len(lane.wave) <= STRAGGLER_SHARE * lane.queue.limit.cost:
            self._start_wave(lane)

    def close(self) -> None:
        """Reject the calls that have not been started."""
        for lane in self._lanes.values():
            lane.candidates.clear()
            self._restart_timer(lane)
        failure = failure_of(Unreachable(str(PortClosing())))
        for call in list(self._held):
            self._take(call)
            call.reject(*failure)

    def _start_wave(self, lane: _Lane) -> None:
        now, limit = self._loop.time(), lane.queue.limit
        lane.queue.record_wait()
        # If not all calls can be served, choose those that can be expected to finish in time.
        is_shedding = lane.queue.has_shed_within(PRESSURE_SECONDS)
        needed = LATENCY_MARGIN * limit.latency if is_shedding else 0.0
        lane.wave.clear()
        while lane.candidates and len(lane.wave) < limit.cost:
            peer, calls = next(iter(lane.candidates.items()))
            lane.candidates.move_to_end(peer)
            call = next(reversed(calls) if is_shedding else iter(calls))
            lane.remove_candidate(call)
            held = self._held[call]
            if held.deadline - now >= min(
                needed, NEEDED_SHARE_MAX * (held.deadline - held.arrived_at)
            ):
                self._pass(lane, call, self._take(call))
        self._restart_timer(lane)

    def _restart_timer(self, lane: _Lane) -> None:
        if lane.timer is not None:
            lane.timer.cancel()
        lane.timer = None
        if lane.candidates:
            lane.timer = self._loop.call_later(WAVE_SECONDS_MAX, self._on_slow_wave, lane)

    def _on_slow_wave(self, lane: _Lane) -> None:
        if lane.queue.queued:
            self._restart_timer(lane)
        else:
            self._start_wave(lane)

    def _pass(self, lane: _Lane, call: "ServerCall", handler: Any) -> None:
        lane.wave.add(call)
        self._passed[call] = lane
        call.start(handler)

    def _take(self, call: "ServerCall") -> Any:
        """Stop holding a call, and return its handler."""
        held = self._held.pop(call)
        held.timer.cancel()
        self._guard.end_wait(call.peer())
        return held.handler

    def _reject(self, lane: _Lane, call: "ServerCall") -> None:
        self._take(call)
        lane.remove_candidate(call)
        lane.queue.record_backpressure()
        self._admission.record_overloaded(call.peer())
        call.reject(*failure_of(overloaded_error(lane.queue.retry_seconds)))
