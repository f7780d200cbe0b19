"""The last resort against clients whose calls are too many even to reject.

gRPC's C core spends a tenth to a fifth of a put's CPU time on a call before Python can reject it.
Clients that retry at once can therefore occupy a node with rejections alone, until it loses its
leadership and its clients lose their locks. HTTP/2's stream limit bounds the calls of one
connection, but not the number of connections. The only cheaper place for a call is the kernel's
socket buffer, so the guard *suspends* such connections: gRPC stops reading them, but still sends
the responses to the calls that it has read. One is *spared*, to keep the node busy.

gRPC's threads can also *starve* the event loop, so that calls expire before it has seen them and no
call succeeds. The guard then suspends all connections, because it cannot tell them apart.

A client pool answers a spike with new connections, whose first calls alone can starve the loop. So
when calls begin to pile up, the guard briefly closes a *gate*: new connections start suspended.

A connection is released when its client has become quiet, when the node has capacity again, or
in turn after `ROTATION_SECONDS`. During a flood, it is reset if it has a backlog of unread calls.

Invariants:

- *A flood begins only if calls are failing while the event loop lags.* Neither a burst that
  finishes in time nor an outage on an idle node resets a connection.
- *A connection with a stream or a recent renewal is not suspended.*
- *A connection is not reset while one of its calls is running.*
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Final

from labrpc.grpc.server.connections import REPORT_SECONDS, PortConnections
from labrpc.grpc.server.suspended_sockets import SuspendedSockets
from labrpc.system.tcp import SUSPENDED_BYTES

CHECK_SECONDS: Final = 0.1
WINDOW_SECONDS: Final = 1.0
"""The period over which each connection's calls are counted."""
TOKENS_MAX: Final = 32.0
TOKENS_PER_SUCCESS: Final = 0.25
"""Each wasted call spends a token. A flood begins when there are none."""
CONNECTION_WASTE_MIN: Final = 32
"""A connection with fewer wasted calls in a window is not part of a flood."""
CONNECTION_CALLS_MAX: Final = 32
"""During a flood, a connection with more unserved calls is not given the time to waste them."""
SPARED_WASTE_MAX: Final = 96
"""Beyond this, the last of several flooding connections is suspended too, to clear the backlog."""
STARVED_SECONDS: Final = 0.5
"""The event loop is starved if calls expire unseen, and none has succeeded for this long."""
SWEEP_SECONDS: Final = 0.25
SWEEP_CONNECTIONS_MAX: Final = 256
"""The most connections that are suspended in one iteration of the event loop."""
QUIET_SECONDS: Final = 0.6
BACKLOG_BYTES: Final = 6 * 1024
"""A client that sends less in `QUIET_SECONDS` is quiet. So little is also cheap to read."""
ROTATION_SECONDS: Final = 10.0
RELEASE_SECONDS: Final = 0.2
"""Each time that the node has had little to do for this long, one connection is released."""
GATE_CALLS: Final = 128
"""The gate closes when so many more calls have arrived than succeeded in one window."""
GATE_SECONDS: Final = 2.0
GATE_INTERVAL_SECONDS: Final = 30.0
"""The gate closes at most once in this time, because it also delays health checks."""
PROTECTED_SECONDS: Final = 60.0
"""For how long a control call protects its connection."""

log = logging.getLogger("labrpc.grpc.connections")


@dataclass(slots=True)
class _Suspension:
    started_at: float
    measured_at: float
    unread_bytes: int = 0

    def is_quiet(self, unread_bytes: int, now: float) -> bool:
        """Return whether a period has just ended in which the client sent little."""
        periods = (now - self.measured_at) / QUIET_SECONDS
        if periods < 1:
            return False
        received = abs(unread_bytes - self.unread_bytes)
        self.measured_at, self.unread_bytes = now, unread_bytes
        return received < periods * BACKLOG_BYTES


class FloodGuard:
    """Decides which connections of one port are suspended. It does nothing outside of `run`.

    Args:
        is_lagging: Returns whether callbacks are queueing up in the event loop.

    Attributes:
        is_flooded: Whether connections may be suspended.
    """

    def __init__(self, connections: PortConnections, is_lagging: Callable[[], bool]) -> None:
        self.is_flooded = False
        self._connections = connections
        self._is_lagging = is_lagging
        self._loop = asyncio.get_running_loop()
        self._suspender: SuspendedSockets | None = None  # Set during `run`.
        self._is_needed = asyncio.Event()  # Wakes `run`.
        self._logged_at = -inf

        # The evidence. The counters are by peer, and the last two cover the current window.
        self._tokens = TOKENS_MAX
        self._waiting: Counter[str] = Counter()  # Calls that wait for admission.
        self._wasted: Counter[str] = Counter()
        self._unserved: Counter[str] = Counter()  # Arrivals minus successes.
        self._excess = 0  # The sum of `_unserved`.
        self._succeeded_at = -inf  # When a call last succeeded.
        self._control_call_at: dict[str, float] = {}  # Oldest first.

        # The gate. Connections that started suspended are adopted into `_suspended`.
        self._is_gate_closed = False
        self._gate_closed_at = -inf
        self._adopt_until = -inf  # Until when more of them may appear.
        self._adopted_at = -inf  # When they were last looked for.

        # Suspending.
        self._suspended: dict[str, _Suspension] = {}  # Oldest first.
        self._spared = ""  # The flooding connection that keeps the node busy.
        self._spared_at = -inf  # When it was chosen.
        self._swept_at = -inf  # When starvation last suspended all connections.

        # Releasing.
        self._checked_at = 0.0  # A late check shows that the node has no capacity.
        self._next_release_at = 0.0  # When it counts as having capacity, unless work postpones it.
        self._next_rotation_at = 0.0  # When the next overdue connection may be released.

    def record_arrival(self, peer: str) -> None:
        """Record a call that arrives while the node is at its limit."""
        if self._suspender is None:
            return
        self._is_needed.set()
        self._unserved[peer] += 1
        self._excess += 1
        if self._excess >= GATE_CALLS and not self.is_flooded:
            self._close_gate(self._suspender)
        if self.is_flooded and self._unserved[peer] > CONNECTION_CALLS_MAX:
            self._suspend_flooder(peer)

    def begin_wait(self, peer: str) -> None:
        """Record a call that waits for admission until `end_wait`."""
        self._is_lagging()  # Start measuring, so that the result is ready by the first rejection.
        self._waiting[peer] += 1

    def end_wait(self, peer: str) -> None:
        self._waiting[peer] -= 1
        if not self._waiting[peer]:
            del self._waiting[peer]

    def record_success(self, peer: str) -> None:
        if self._tokens < TOKENS_MAX:
            self._tokens += TOKENS_PER_SUCCESS
        if peer in self._unserved:
            self._unserved[peer] -= 1
            self._excess -= 1
        if self._unserved or self.is_flooded:
            self._succeeded_at = self._loop.time()
            if self._connections.calls_of(peer) > CONNECTION_CALLS_MAX:
                self._postpone_release()

    def record_waste(self, peer: str | None) -> None:
        """Record a call that was rejected, was abandoned or timed out."""
        if self._suspender is None:
            return
        self._postpone_release()
        self._tokens = max(self._tokens - 1, 0)
        self._is_needed.set()
        if not self.is_flooded and self._is_lagging() and not self._tokens:
            self.is_flooded = True
            self._close_gate(self._suspender)
            for each, calls in self._unserved.items():
                if calls > CONNECTION_CALLS_MAX:
                    self._suspend_flooder(each)
        if peer is not None:
            self._wasted[peer] += 1
            if self.is_flooded and self._wasted[peer] >= CONNECTION_WASTE_MIN:
                self._suspend_flooder(peer)

    def record_control_call(self, peer: str) -> None:
        now, calls = self._loop.time(), self._control_call_at
        calls.pop(peer, None)
        calls[peer] = now
        while now - calls[oldest := next(iter(calls))] > PROTECTED_SECONDS:
            del calls[oldest]

    def check_starvation(self) -> None:
        """Suspend all connections if the loop is starved. Call this when a call expires unseen."""
        now = self._loop.time()
        if not self.is_flooded or self._suspender is None:
            return
        if now - self._succeeded_at < STARVED_SECONDS or now - self._swept_at < SWEEP_SECONDS:
            return
        self._swept_at = now
        peers = self._suspender.peers()
        for peer in list(filter(self._may_suspend, peers))[-SWEEP_CONNECTIONS_MAX:]:
            self._suspend(peer)

    async def run(self, suspender: SuspendedSockets) -> None:
        """Guard the port until canceled. Below the limits, this only waits."""
        self._suspender = suspender
        try:
            while True:
                if not (self.is_flooded or self._suspended or self._adopted_at < self._adopt_until):
                    await self._is_needed.wait()
                self._is_needed.clear()
                window_end = self._loop.time() + WINDOW_SECONDS
                while self._loop.time() < window_end:
                    await asyncio.sleep(CHECK_SECONDS)
                    self._update_gate(suspender)
                    self._release_due(suspender)
                self._end_window()
        finally:
            self._suspender = None
            if self._is_gate_closed:
                suspender.set_gate(is_closed=False)
            for peer in list(self._suspended):
                self._release(suspender, peer)

    def _end_window(self) -> None:
        if not self._suspended and self._wasted.total() < CONNECTION_WASTE_MIN:
            self.is_flooded = False
            self._tokens = TOKENS_MAX
        self._wasted.clear()
        self._unserved.clear()
        self._excess = 0

    # The gate

    def _close_gate(self, suspender: SuspendedSockets) -> None:
        now = self._loop.time()
        if now - self._gate_closed_at >= GATE_INTERVAL_SECONDS and self._is_lagging():
            self._is_gate_closed = True
            self._gate_closed_at = now
            self._adopt_until = inf
            suspender.set_gate(is_closed=True)

    def _update_gate(self, suspender: SuspendedSockets) -> None:
        """Open the gate in time, and take charge of the connections that started suspended."""
        now = self._loop.time()
        if self._is_gate_closed and now - self._gate_closed_at >= GATE_SECONDS:
            # Some of those connections may still be in the listen queue.
            self._is_gate_closed, self._adopt_until = False, now + GATE_SECONDS
            suspender.set_gate(is_closed=False)
        if self._adopted_at < self._adopt_until and now - self._adopted_at >= SWEEP_SECONDS:
            self._adopted_at = now
            for peer in suspender.peers():
                if peer not in self._suspended and suspender.is_suspended(peer):
                    self._suspended[peer] = _Suspension(now, now - QUIET_SECONDS / 2)

    # Suspending

    def _is_protected(self, peer: str) -> bool:
        age = self._loop.time() - self._control_call_at.get(peer, -inf)
        return age <= PROTECTED_SECONDS or peer in self._connections.with_streams

    def _calls_of(self, peer: str) -> int:
        """Return a measure of a connection's unanswered calls, which is 0 only if it has none."""
        return self._connections.calls_of(peer) + self._waiting[peer]

    def _may_suspend(self, peer: str) -> bool:
        return peer not in self._suspended and not self._is_protected(peer)

    def _suspend_flooder(self, peer: str) -> None:
        """Suspend a connection, unless it is needed to keep the node busy."""
        if not self._may_suspend(peer):
            return
        if peer == self._spared:
            if self._suspended and self._wasted[peer] > SPARED_WASTE_MAX:
                self._suspend(peer)
            return
        now = self._loop.time()
        # A connection's newest calls may not have reached their handlers yet.
        is_settled = now - self._spared_at >= RELEASE_SECONDS
        if is_settled and self._calls_of(self._spared) < CONNECTION_CALLS_MAX / 2:
            self._spared, self._spared_at = peer, now
        else:
            self._suspend(peer)

    def _suspend(self, peer: str) -> None:
        if self._suspender is None:
            return
        now = self._loop.time()
        self._suspended[peer] = _Suspension(now, now)
        self._postpone_release()
        self._suspender.suspend(peer)
        if now - self._logged_at >= REPORT_SECONDS:
            self._logged_at = now
            log.warning(
                "suspending gRPC connections because clients send more calls than this node can "
                "reject; they should back off before they retry"
            )

    # Releasing

    def _postpone_release(self) -> None:
        self._next_release_at = self._loop.time() + RELEASE_SECONDS

    def _release_due(self, suspender: SuspendedSockets) -> None:
        now = self._loop.time()
        is_late = now - self._checked_at > 2 * CHECK_SECONDS
        self._checked_at = now
        has_capacity = False
        if self._waiting or is_late or not self._suspended:
            self._postpone_release()
        elif now >= self._next_release_at or not self.is_flooded:
            has_capacity = True
            self._next_release_at = now + RELEASE_SECONDS
        for peer, suspension in list(self._suspended.items()):
            unread = suspender.unread_bytes(peer)
            is_quiet = suspension.is_quiet(unread, now)
            is_overdue = now - suspension.started_at >= ROTATION_SECONDS
            if is_quiet or self._is_protected(peer) or unread > 0.9 * SUSPENDED_BYTES:
                self._release(suspender, peer)
            elif has_capacity and not self._calls_of(peer):
                has_capacity = False
                self._next_rotation_at = now + WINDOW_SECONDS
                self._release(suspender, peer)
            elif is_overdue and not is_late and now >= self._next_rotation_at:
                # One at a time, or their clients would flood the node again all at once.
                self._next_rotation_at = now + WINDOW_SECONDS
                self._postpone_release()
                self._release(suspender, peer)

    def _release(self, suspender: SuspendedSockets, peer: str) -> None:
        del self._suspended[peer], self._wasted[peer], self._unserved[peer]
        has_backlog = suspender.unread_bytes(peer) >= BACKLOG_BYTES
        is_in_use = self._calls_of(peer) or self._is_protected(peer)
        suspender.release(peer, reset=self.is_flooded and has_backlog and not is_in_use)
