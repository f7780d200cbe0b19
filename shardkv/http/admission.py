"""Applies the node's admission policy (`labrpc/admission/`) to HTTP requests.

Invariant: **a request is rejected only before its handler has called the store.** The rejection
speaks only for this attempt, because the request may be a retry of a write that was applied.

The policy learns from the latency of requests, which must therefore depend on the load alone. A
request is admitted after its password has been checked and its body has arrived. It holds its place
until its handler returns. Long polls, watches and files are the exception, because their duration
depends on the client. They only wait for their turn, and their handlers limit their number.
"""

import asyncio
from math import inf
from zlib import crc32

from labrpc.admission.control import Workload, estimated_keys
from labrpc.admission.pending_connections import CLASSES
from labrpc.admission.queue import Ticket
from labrpc.calls import BULK, NORMAL, Caller
from shardkv.common.limits import BYTES_PER_COST
from shardkv.frontend.principal import Principal
from shardkv.group.server.request_metrics import RequestMetrics
from shardkv.http.disconnects import DOUBTFUL_SECONDS, CancelOnDisconnect
from shardkv.http.limits import TIMEOUT_SECONDS_DEFAULT, TIMEOUT_SECONDS_MIN
from shardkv.http.message import ClientGone, Request
from shardkv.http.problems import shed
from shardkv.http.requests import stated_timeout
from shardkv.http.route import Route


class HttpAdmission:
    """The admission queues of a node's HTTP port."""

    def __init__(self, metrics: RequestMetrics) -> None:
        self.loop = asyncio.get_running_loop()
        self.queues = metrics.admission.new_interface()
        self.reads = self.queues[Workload.READS]
        self.writes = self.queues[Workload.WRITES]
        self._metrics = metrics

    def turn_for(self, request: Request, principal: Principal, route: Route) -> "Turn | None":
        """Return the admission of a request, or None if it may simply run."""
        queue = self.queues[route.workload]
        if (
            (queue is not self.reads and queue is not self.writes)
            or route.has_many_keys
            or request.is_closed
            or request.waited
            or not request.is_complete
            or request.body_bytes >= BYTES_PER_COST
        ):
            return Turn(self, route, request, principal, 1)
        weight = queue.sample(1)
        return Turn(self, route, request, principal, weight) if weight else None

    def count_shed(self, is_expired: bool) -> None:
        """Count a request whose client gave up or whose timeout passed, or else a rejected one."""
        self._metrics.count_rejected("expired" if is_expired else "overloaded")


def source_of(request: Request, user: str) -> object:
    """Return the source whose share a request uses.

    Connections do not identify clients, because a client opens one per concurrent request. Small
    requests have their own share, so that they do not queue behind uploads.
    """
    is_small = request.body_bytes < BYTES_PER_COST
    return request.connection.peer.address, user, class_of_path(request.path), is_small


def class_of_path(path: bytes) -> int:
    """Hash a path up to its last slash. Programs that share an address rarely share a prefix."""
    return crc32(path.rpartition(b"/")[0] or path) % CLASSES


class Turn:
    """The admission of one request. Call `end` when its handler has returned."""

    __slots__ = (
        "_admission",
        "_principal",
        "_queue",
        "_request",
        "_route",
        "_ticket",
        "_weight",
    )

    def __init__(
        self,
        admission: HttpAdmission,
        route: Route,
        request: Request,
        principal: Principal,
        weight: int,
    ) -> None:
        self._admission = admission
        self._request = request
        self._principal = principal
        self._queue = admission.queues[route.workload]
        self._route = route
        self._weight = weight  # The number of requests that this one stands for.
        self._ticket: Ticket | None = None

    async def start(self, priority: int = NORMAL) -> None:
        """Return when the request may run, and add the delay to `Request.waited`.

        Raises:
            Problem: The request is rejected.
            ClientGone: The client disconnected.
        """
        request = self._request
        if request.is_closed:
            self._admission.count_shed(True)
            raise ClientGone
        deadline = inf
        # The timeout of bulk work applies to each of its steps.
        if request.query and priority != BULK and (timeout := stated_timeout(request.query)):
            deadline = self._admission.loop.time() + timeout - request.waited
        else:
            request.waited = 0.0  # Only a client's own timeout includes the wait to be accepted.
        cost = self._weight + request.body_bytes // BYTES_PER_COST
        if self._route.has_many_keys and self._queue is self._admission.writes:
            cost += estimated_keys(request.body_bytes)
        is_limited = self._queue.limit.is_engaged
        source = source_of(request, self._principal.user.name) if is_limited else None
        self._ticket = self._queue.try_admit(cost, Caller(source, deadline, priority))
        if self._ticket is None:
            await self._wait(cost, deadline, priority)
            await self._principal.ensure_authorized()

    async def restart_as_scan(self) -> None:
        """Give up this place, and `start` again in the queue for scans."""
        self.end(is_measured=False)
        self._queue = self._admission.queues[Workload.SCANS]
        await self.start()

    def end(self, is_measured: bool) -> None:
        """Let the next request start. Further calls do nothing."""
        ticket, self._ticket = self._ticket, None
        if ticket is None:
            return
        if is_measured:
            self._queue.release(ticket)
        else:
            self._queue.discard(ticket)

    def abandon(self) -> None:
        """Like `end`, for a request whose client has left."""
        ticket, self._ticket = self._ticket, None
        if ticket is not None:
            self._queue.abandon(ticket)

    async def _wait(self, cost: int, deadline: float, priority: int) -> None:
        admission, request = self._admission, self._request
        started = admission.loop.time()
        if deadline == inf and priority != BULK:
            deadline = started + TIMEOUT_SECONDS_DEFAULT
        source = source_of(request, self._principal.user.name)
        try:
            with CancelOnDisconnect(request, DOUBTFUL_SECONDS if self._route.is_read else None):
                self._ticket = await self._queue.wait(cost, Caller(source, deadline, priority))
        except ClientGone:
            deadline = started
        now = admission.loop.time()
        is_expired = deadline - now < TIMEOUT_SECONDS_MIN
        if self._ticket is None or is_expired:
            self.end(False)
            admission.count_shed(is_expired)
            raise ClientGone if request.is_closed else shed(self._queue.retry_seconds)
        request.waited += now - started
