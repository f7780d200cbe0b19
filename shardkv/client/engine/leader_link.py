"""The client's link to a group's leader: batching, leader discovery and retries.

The link sends to the leader that the client last heard of (`leaders.py`). It follows the leader
hint in a rejection, and tries the next member after a timeout. A failure triggers a backoff with
full jitter, unless another leader is known. A frame that times out is resent, but its reply is
still accepted, so a group that is slower than the timeout makes progress.

Under overload, `throttle.py` limits what is in flight, and `backlog.py` chooses among the rest.
Control operations then get frames of their own, which neither of them delays. So do a few small
operations among large writes, because the callers of a node or gateway share its links.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Mapping, Sequence
from functools import partial
from math import inf
from random import Random
from typing import Final, NamedTuple

from labrpc.calls import CONTROL
from labrpc.errors import Refused, RpcError, Unknown, Unreachable, with_address
from labrpc.transport import Address, Transport
from raft.host.tracing import TRACES_MAX
from raft.types import GroupId
from shardkv.access.rules import from_rpc_refusal
from shardkv.client.engine.attempt_timeout import (
    SLOW_LINK_BYTES,
    TRANSFER_SECONDS_MAX,
)
from shardkv.client.engine.link import EAGER_OPERATIONS, FRAME_HEAD_BYTES, Link, LinkCallbacks
from shardkv.client.engine.operation import Pending
from shardkv.client.engine.shared_state import SharedState
from shardkv.client.engine.throttle import Throttle
from shardkv.common.limits import BYTES_PER_COST, FRAME_BYTES_MAX, KIB, RETRY_SECONDS
from shardkv.common.types import Answer, Code, Row
from shardkv.errors import InvalidArgument
from shardkv.protocol.answer_errors import OF_A_TRANSACTION, OF_AN_OPERATION
from shardkv.protocol.kv import (
    KV,
    BadFrame,
    FailureReason,
    Get,
    Leader,
    Reply,
    Result,
    Status,
    TtlResult,
    TtlRow,
    decode_reply,
    encode_frame,
)

CALL_SECONDS: Final = 1.0
"""The initial timeout of a frame. Its operations are then resent with the same sequence numbers."""
CALL_SECONDS_MAX: Final = 2.0
"""Each consecutive timeout doubles the timeout up to this limit.

This avoids sending a group that is merely slow the same work repeatedly.
"""
READ_SECONDS_MAX: Final = 4.0
"""The timeout limit for a frame with reads, whose response may contain large values.

It applies while the whole group is silent, because a client that waits for a lost response does not
notice that the group has recovered. If other members respond, the link may just be slow, and the
timeout keeps growing.
"""
LARGE_FRAME_BYTES: Final = 64 * KIB
"""The size from which a frame's latency may be due to the link's throughput."""
TRACE_BYTES: Final = 64
"""Size of a traceparent and its index in a frame, rounded up."""
PAYLOAD_BYTES_MAX: Final = FRAME_BYTES_MAX - FRAME_HEAD_BYTES - TRACES_MAX * TRACE_BYTES
PAYLOAD_BYTES_MIN: Final = 16 * KIB
"""Bounds on the size of the operations in a frame.

A frame that timed out may have been too large for the link, so it is resent in frames of half the
size.
"""
DISK_FULL_WAIT_SECONDS: Final = 3.0
"""How long a write waits for leadership to move off a full disk before it fails."""
FRAMES_MAX: Final = 8
"""Maximum number of frames that one link has in flight."""
PARTIAL_FRAMES_MAX: Final = 2
"""Beyond this many, only full frames go to an overloaded leader, because each costs it a round."""
URGENT_FRAMES_MAX: Final = 2
"""Maximum number of additional frames for control operations that overtake a backlog."""
SMALL_OPERATION_BYTES: Final = KIB
SMALL_OPERATIONS_MAX: Final = 8
"""Limits on the one additional frame in which small operations overtake large writes."""
SMALL_SEARCH_DEPTH: Final = 64
"""The number of most recently queued operations among which they are looked for."""
LARGE_REPLY_FRAMES_MAX: Final = 2
"""The limit on frames in flight when values are so large that a reply holds only a few.

This keeps both ends busy while staying far below a connection's byte limit.
"""
FRAME_OPERATIONS: Final = 256
"""Maximum number of operations that this client puts in a frame.

Nodes accept more, but pipelined smaller frames keep the client, leader and followers busy at the
same time, whereas one large frame would occupy them in turn.
"""
GATHER_ITERATIONS_MAX: Final = 8
"""Maximum number of event loop iterations for which a frame waits while its queue keeps growing."""
QUICK_RETRIES: Final = 16
QUICK_RETRY_SECONDS: Final = 0.025
"""The first retries after the leader is lost wait at most this long each, about 0.2 s in total.

A group replaces a dead leader process within that time (`raft/core/failover.py`), so exponential
backoff from the start would cause most of the outage.
"""
_ANSWERED: Final = Status.ANSWERED  # Enum lookups are slow.
_BUSY: Final = FailureReason.BUSY
_REDIRECTS_MAX: Final = 3
_NOT_APPLIED: Final = frozenset({"RESOURCE_EXHAUSTED", "UNAVAILABLE", "FAILED_PRECONDITION"})
"""Status codes that guarantee that the request had no effect. INTERNAL does not."""
_STATE_REVEALING: Final = frozenset({Code.OK, *OF_AN_OPERATION, *OF_A_TRANSACTION})
"""Response codes that reveal a key's state, even if only through the reason for a rejection."""


class Attempt(NamedTuple):
    """One frame that was sent to a node, and its outcome."""

    to: Address
    frame_bytes: int
    outcome: Reply | RpcError | BadFrame
    seconds: float
    load: int = 1
    """The cost in flight when the frame was sent, including its own."""


class LeaderLink(Link[Pending]):
    """Sends one client's operations to one group's leader.

    Operations that fail in transit are retried. A write must already have its sequence number when
    it is passed to `enqueue`. `TransactionLink` extends this class for transactions.

    Args:
        method: The RPC method of the frames.
    """

    def __init__(
        self,
        gid: GroupId,
        transport: Transport,
        rng: Random,
        callbacks: LinkCallbacks,
        shared: SharedState,
        method: str = KV,
    ) -> None:
        super().__init__(gid, transport, rng, callbacks)
        self.method = method
        self._contexts = shared.contexts
        self._leaders = shared.leaders
        self._round_robin = 0  # Round-robin position while the leader is unknown.
        self._redirects = 0
        self._rng = rng
        self._quick_retries = 0  # Counted since the leader last responded.
        self._attempt_timeout = CALL_SECONDS
        self._seconds_per_byte = 0.0  # Measured with the last large frame.
        self._upload_bytes = 0  # The size of the large frames in flight.
        self._batch_limit = FRAME_OPERATIONS  # Operations per frame whose values fit in one reply.
        self._frames = 0
        self._gathered = 0  # The queue's length when `_is_gathering` last saw it grow.
        self._gather_iterations = 0
        self._payload_limit = PAYLOAD_BYTES_MAX
        self._disk_full_batches = 0  # The number of batches that wait for free disk space.
        self.backlog.may_shed = shared.may_shed
        self._throttle = Throttle()
        self._is_calm = True  # Whether the throttle and the backlog have nothing to do.
        self._urgent_frames = 0
        self._small_batch: list[Pending] = []  # In flight, and not limited by the throttle.
        self._spare_frames = FRAMES_MAX  # How many the throttle allows now, but at least one.
        self._frame_operations = FRAME_OPERATIONS  # The limit on the latest frame.
        self._shed: list[Pending] = []  # Operations that are about to fail.
        self._replied_at = -inf
        self.throttled_at = -inf
        """When the leader last responded while the link was throttled."""
        self._last_latency = 0.0
        self._steady_latency = 0.0  # The lower latency of the last two replies.

    @property
    def members(self) -> Sequence[Address]:
        """The client addresses of the group's members."""
        return self._members

    def ready_leader(self) -> Address | None:
        """Return the leader, or None if it is unknown or the link is backing off or throttled."""
        if self._backoff_timer is not None or self._throttle.is_active:
            return None
        return self._leaders.known.get(self.gid)

    @property
    def is_overloaded(self) -> bool:
        """Whether the leader is responding, but cannot keep up."""
        now = self._loop.time()
        is_responding = now < max(self._replied_at, self._throttle.paused_until) + CALL_SECONDS
        return is_responding and (self._throttle.is_active or now < self.backlog.sheds_until)

    def _try_overtake(self, pending: Pending) -> bool:
        if not self._has_backlog():
            return False
        if pending.priority == CONTROL:
            self._urgent.append(pending)
        else:  # It opens a session, for which many writes are waiting.
            self._queue.appendleft(pending)
        self._schedule_flush()
        return True

    def try_shed(self, pending: Pending, now: float) -> bool:
        """Fail a new operation if the backlog is too long for it, and return whether so.

        It then needs no sequence number, and therefore no further session. The failure is delayed,
        so that a caller that retries at once does not use up its tries on a short backlog.
        """
        # Every frame that may be sent can be filled. Otherwise, a low rate would keep itself low.
        ahead = len(self._queue) - self._frame_operations * self._spare_frames
        if ahead <= 0 or not self.backlog.should_shed(pending, now, ahead):
            return False
        if not self._shed:
            self._loop.call_later(min(RETRY_SECONDS, pending.deadline - now), self._fail_shed)
        self._shed.append(pending)
        return True

    def _fail_shed(self) -> None:
        shed, self._shed = self._shed, []
        error = self.shed_error()
        for pending in shed:
            if not pending.future.done():
                pending.future.set_exception(error)

    def close(self) -> list["asyncio.Task[None]"]:
        self._fail_shed()
        return super().close()

    def _has_backlog(self) -> bool:
        return self._throttle.is_active or len(self._queue) >= FRAME_OPERATIONS

    def may_be_slow(self, size: int) -> bool:
        """Return whether an operation of this size may not arrive within an ordinary timeout."""
        return not 0 < 2 * size * self._seconds_per_byte < CALL_SECONDS

    def _on_members_changed(self) -> None:
        self._round_robin = 0
        if self._leaders.known.get(self.gid) not in self._members:
            self._leaders.known.pop(self.gid, None)

    # Batching

    def _flush(self) -> None:
        self._flushing = False
        if self._urgent:
            self._flush_urgent()
        if self._throttle.is_active and self._queue and not self._small_batch:
            self._flush_small()
        if self._queue and self._queue[-1].expects_more and self._is_gathering():
            self._schedule_flush()
            return
        self._gathered = self._gather_iterations = 0
        self._spare_frames = FRAMES_MAX - self._frames
        if not self._is_calm:
            self._spare_frames = self._throttle.spare_frames(self._spare_frames)
        while self._queue and self._can_send():
            if batch := self._next_batch():
                self._frames += 1
                to = self._leaders.known.get(self.gid) or self._member_in_turn()
                self._send(to, self._exchange(to, batch))
                if self._spare_frames == 1:
                    self._schedule_flush()  # The frames' cost is known once their tasks start.
                    return
                self._spare_frames -= 1

    def _flush_urgent(self) -> None:
        """Send the control operations that overtake the backlog."""
        if self._backoff_timer is not None or not self._members:
            return
        while self._urgent and self._urgent_frames < URGENT_FRAMES_MAX:
            if batch := self._dequeue(self._urgent, self._batch_limit):
                self._frames += 1
                self._urgent_frames += 1
                to = self._leaders.known.get(self.gid) or self._member_in_turn()
                self._send(to, self._exchange_urgent(to, batch))

    async def _exchange_urgent(self, to: Address, batch: list[Pending]) -> None:
        try:
            await LeaderLink._exchange(self, to, batch)
        finally:
            self._urgent_frames -= 1

    def _flush_small(self) -> None:
        """Send the first attempts of a few small operations if large writes fill the window."""
        queue = self._queue
        has_large_writes = (
            queue[0].size >= BYTES_PER_COST or self._throttle.in_flight > 2 * self._in_flight
        )
        to = self._leaders.known.get(self.gid)
        if (
            not has_large_writes
            or to is None
            or self._backoff_timer is not None
            or not self._members
        ):
            return
        newest = [queue.pop() for _ in range(min(len(queue), SMALL_SEARCH_DEPTH))]
        for pending in reversed(newest):
            is_eligible = pending.size <= SMALL_OPERATION_BYTES and not pending.send_count
            if is_eligible and len(self._small_batch) < SMALL_OPERATIONS_MAX:
                self._small_batch.append(pending)
            else:
                queue.append(pending)
        if self._small_batch:
            self._frames += 1
            self._send(to, self._exchange_small(to))

    async def _exchange_small(self, to: Address) -> None:
        try:
            await LeaderLink._exchange(self, to, self._small_batch)
        finally:
            self._small_batch = []

    def _is_gathering(self) -> bool:
        """Return whether an idle link should let the event loop poll its sockets once more.

        A gateway's clients send their next requests one by one as they get their replies. If the
        first of them started a frame, the others would need a second one. The link therefore sends
        after the first iteration that adds no operation. It never waits for a timer.
        """
        queued = len(self._queue)
        if self._frames or not self._gathered < queued < EAGER_OPERATIONS:
            return False
        self._gathered = queued
        self._gather_iterations += 1
        return self._gather_iterations <= GATHER_ITERATIONS_MAX

    def _can_send(self) -> bool:
        large_replies = self._batch_limit < FRAME_OPERATIONS
        frames_max = LARGE_REPLY_FRAMES_MAX if large_replies else FRAMES_MAX
        if self._backoff_timer is not None or not self._members or self._frames >= frames_max:
            return False
        throttle = self._throttle
        if not self._is_calm and not throttle.has_capacity:
            return False
        if throttle.is_active:
            if not self._is_due(throttle.paused_until - self._last_sent):
                return False
            if len(self._queue) >= self._frame_operations:
                return True
            if self._frames - self._urgent_frames >= PARTIAL_FRAMES_MAX:
                return False
        return self._frames == 0 or large_replies or self._can_pipeline()

    def _next_batch(self) -> list[Pending]:
        count = self._batch_limit
        if self._throttle.is_active:
            cost_each = 1 + self._queue[0].size / BYTES_PER_COST
            count = max(1, min(count, round(self._throttle.frame_cost_max / cost_each)))
        self._frame_operations = count
        if not self._is_calm or self._queue[0].future.done():
            self._is_calm = False
            self._prepare_backlog(count)
        return self._dequeue(self._queue, count)

    def _dequeue(self, queue: deque[Pending], count: int) -> list[Pending]:
        """Remove up to `count` operations that fit in one frame."""
        batch: list[Pending] = []
        bytes_left = self._payload_limit
        while queue and len(batch) < count:
            pending = queue[0]
            if not pending.future.done():  # Skip operations that were abandoned while queued.
                if batch and pending.size > bytes_left:
                    break
                bytes_left -= pending.size
                batch.append(pending)
            queue.popleft()
        return batch

    def _requeue(self, batch: Sequence[Pending]) -> None:
        super()._requeue(batch)
        if self._has_backlog():
            self._promote_control_operations(len(batch))

    def _promote_control_operations(self, count: int) -> None:
        """Let the control operations among the first `count` queued ones overtake the others."""
        head = [self._queue.popleft() for _ in range(min(count, len(self._queue)))]
        self._urgent.extend([pending for pending in head if pending.priority == CONTROL])
        self._queue.extendleft([pending for pending in head[::-1] if pending.priority != CONTROL])

    def _on_frame_done(self, to: Address) -> None:
        self._frames -= 1

    def _send_batch(self, to: Address, batch: list[Pending]) -> None:
        self._frames += 1
        # Subclasses extend `_exchange` only to account for batches that came from `_next_batch`.
        self._send(to, LeaderLink._exchange(self, to, batch))

    # Sending a frame

    async def _exchange(self, to: Address, batch: list[Pending]) -> None:
        # Drop operations that finished after the batch was formed. The caller may have been told
        # that they were not sent. Their sequence numbers also count as acknowledged, so a node
        # would reject a frame that contains one.
        batch = [pending for pending in batch if not pending.future.done()]
        if not batch:
            return
        try:
            operations = [pending.to_wire() for pending in batch]
        except (InvalidArgument, OverflowError, TypeError, ValueError) as unencodable:
            self._bisect_invalid(to, batch, f"the request cannot be encoded: {unencodable}")
            return
        frame = self.encode(batch, operations)
        self._in_flight += len(batch)
        for pending in batch:
            pending.send_count += 1
            pending.in_flight = True
        started = self._loop.time()
        cost = len(batch) + len(frame) // BYTES_PER_COST
        load = self._throttle.in_flight = self._throttle.in_flight + cost
        on_late_reply = partial(self.handle_late_reply, to, batch, started)
        method = self._annotate(self.method, batch, started, on_late_reply)
        outcome: Reply | RpcError | BadFrame
        try:
            body = await self._call(to, method, frame, batch, self.reply_timeout(batch, len(frame)))
            outcome = self.decode(batch, body)
        except (RpcError, BadFrame) as error:
            # A reference cycle would keep the stack frame alive.
            outcome = error.with_traceback(None)
        finally:
            self._in_flight -= len(batch)
            self._throttle.in_flight -= cost
            for pending in batch:
                pending.in_flight = False
        attempt = to, len(frame), outcome, self._loop.time() - started, load
        self.handle_attempt(batch, tuple.__new__(Attempt, attempt))

    def handle_late_reply(
        self, to: Address, batch: list[Pending], started: float, body: bytes
    ) -> None:
        """Deliver the final results of a frame that has timed out, unless a retry was faster.

        A write's attempts share its sequence number, so all get the same result. A read was served
        after its call began, and the call has not returned yet. Other results are ignored, because
        they would only cause a retry, and the timeout has already done that.
        """
        try:
            reply = self.decode(batch, body)
        except BadFrame:
            return  # The operations have already been retried.
        final = [at for at, result in enumerate(reply.results) if _is_final(result)]
        if not final:
            return
        self._record_reply_time(self._loop.time() - started)
        self._leaders.known.setdefault(self.gid, to)
        self.update_read_sessions(batch, reply)
        for at in final:
            if not batch[at].future.done():
                self._on_result(self.gid, batch[at], reply.results[at])

    def _record_reply_time(self, latency: float) -> None:
        """Let the next frames wait long enough, so that a slow group gets no duplicates."""
        self._attempt_timeout = max(CALL_SECONDS, 2 * latency)
        self._steady_latency = min(latency, self._last_latency)
        self._last_latency = latency

    # Any thread may call the next four methods, which change nothing in the link.

    def encode(self, batch: Sequence[Pending], operations: Sequence[Get | bytes]) -> bytes:
        """Return the frame for a batch, given the `Pending.to_wire` of each operation."""
        traces = trace_parents(batch, self._contexts) if self._contexts else ()
        wants_epochs = _has_read_session(batch)
        return encode_frame(
            self.gid, self.config_number, operations, wants_epochs=wants_epochs, traces=traces
        )

    def reply_timeout(self, batch: Sequence[Pending], frame_bytes: int) -> float:
        """Return how many seconds to wait for the reply to a frame."""
        seconds = max(self._attempt_timeout, 2 * frame_bytes * self._seconds_per_byte)
        for pending in batch:
            if pending.attempt_timeout > seconds:
                seconds = pending.attempt_timeout
        if seconds <= CALL_SECONDS:
            return seconds
        limit = max(self._slow_link_timeout(batch, frame_bytes), 2 * self._steady_latency)
        return min(seconds, limit)

    def decode(self, batch: Sequence[Pending], body: bytes) -> Reply:
        """Decode the reply to a batch, or raise `BadFrame`."""
        reply = decode_reply(body, _epoch_count(batch) if _has_read_session(batch) else None)
        expected = len(batch) if reply.status is _ANSWERED else 0
        if len(reply.results) != expected:
            raise BadFrame(f"{len(reply.results)} results for {expected} operations")
        return reply

    def update_read_sessions(self, batch: Sequence[Pending], reply: Reply) -> None:
        """Update the read sessions with the states that their operations read or wrote."""
        if not reply.epochs:
            return
        at = 0
        for pending, result in zip(batch, reply.results, strict=True):
            for shard in pending.epoch_shards():
                if pending.read_session is not None and _reveals_state(result):
                    pending.read_session.note(shard, reply.epochs[at], reply.applied)
                at += 1

    def handle_attempt(self, batch: list[Pending], attempt: Attempt) -> None:
        """Act on the outcome of a frame, whether this link or a calling thread sent it."""
        to, outcome = attempt.to, attempt.outcome
        if isinstance(outcome, Reply):
            self._any_responded = True
            if attempt.frame_bytes >= LARGE_FRAME_BYTES:
                self._seconds_per_byte = attempt.seconds / attempt.frame_bytes
            is_admitted = outcome.status is _ANSWERED and _BUSY not in outcome.results
            if not (self._is_calm and is_admitted) or outcome.delay_ms or batch[0].future.done():
                self._update_throttle(batch, outcome, attempt)
            self._on_reply(to, batch, outcome, attempt.seconds)
        elif isinstance(outcome, Refused):
            self._any_responded = True
            self._on_refused(to, batch, outcome)
        elif self._leaders.known.get(self.gid, to) != to:  # The group has another leader by now.
            self.failure = with_address(to, outcome)
            for pending in batch:
                pending.maybe_sent |= not isinstance(outcome, Unreachable)
            self._requeue(batch)
        else:
            self.failure = with_address(to, outcome)
            if not isinstance(outcome, Unreachable):
                self._on_no_reply(batch, attempt.frame_bytes, attempt.seconds)
                if attempt.seconds > CALL_SECONDS / 2:  # A slow node, not a dead process.
                    self._quick_retries = QUICK_RETRIES
                    self._throttle.spend_retry_token()
                    self._is_calm = False
            self._requeue(batch)
            self._rotate_member(to)

    def _update_throttle(self, batch: list[Pending], reply: Reply, attempt: Attempt) -> None:
        """Record what a reply says about the leader's load."""
        if batch[0] in self._small_batch:  # A quick reply says nothing about large writes.
            return
        throttle, now = self._throttle, self._loop.time()
        was_active = throttle.is_active
        delay = reply.delay_ms / 1000
        if reply.status is _ANSWERED and _BUSY not in reply.results:
            steps = self._steps if self.backlog.is_shedding else 1
            throttle.on_success(attempt.load, attempt.seconds, delay, steps)
        elif reply.status is Status.BUSY and 0 < delay < RETRY_SECONDS:
            throttle.spend_retry_token()  # The node has no queue, but a deadline had passed.
        elif reply.status in (_ANSWERED, Status.BUSY):
            pause = (delay or RETRY_SECONDS) * self._rng.uniform(1, 2)
            throttle.on_rejection(attempt.load, now + pause)
        else:
            return
        self._replied_at = now
        if throttle.is_active:
            self.throttled_at = now
        self.backlog.on_reply(batch, attempt.seconds, now, is_throttled=throttle.is_active)
        has_evidence = self.backlog.is_shedding or now < self.backlog.newest_first_until
        self._is_calm = throttle.is_at_rest and not has_evidence
        if throttle.is_active and not was_active:
            self._promote_control_operations(len(self._queue))

    def resume(self, pending: Pending, attempt: Attempt) -> None:
        """Continue with an operation after a calling thread's attempt."""
        self.handle_attempt([pending], attempt)
        if attempt.frame_bytes >= LARGE_FRAME_BYTES and isinstance(attempt.outcome, Unknown):
            self._leaders.known.setdefault(self.gid, attempt.to)  # The link may just be slow.
        self._schedule_flush()

    def _on_no_reply(self, batch: Sequence[Pending], frame_bytes: int, elapsed: float) -> None:
        """Handle a frame that may have been delivered and got no usable reply."""
        # Operations remember their own timeout, because any quick reply resets that of the link.
        # A timeout clears the known leader, so if there is one, a member has responded since.
        if self.gid in self._leaders.known or len(self._members) == 1:
            limit = self._slow_link_timeout(batch, frame_bytes)
        else:
            limit = self._attempt_timeout_max(batch, frame_bytes)
        for pending in batch:
            pending.maybe_sent = True
            if elapsed > CALL_SECONDS / 2:
                pending.attempt_timeout = max(pending.attempt_timeout, min(2 * elapsed, limit))
        # Not the first consecutive timeout.
        if self._has_reads(batch) and self._attempt_timeout > CALL_SECONDS:
            self._batch_limit = max(1, len(batch) // 2)
        self._attempt_timeout = min(
            self._attempt_timeout * 2, self._attempt_timeout_max(batch, frame_bytes)
        )
        self._payload_limit = max(PAYLOAD_BYTES_MIN, min(self._payload_limit, frame_bytes) // 2)

    def _attempt_timeout_max(self, batch: Sequence[Pending], frame_bytes: int) -> float:
        seconds = READ_SECONDS_MAX if self._has_reads(batch) else CALL_SECONDS_MAX
        return seconds + frame_bytes / SLOW_LINK_BYTES

    def _slow_link_timeout(self, batch: Sequence[Pending], frame_bytes: int) -> float:
        """Return the time that a frame and its reply may take on the slowest supported link."""
        seconds = self._attempt_timeout_max(batch, frame_bytes)
        return seconds + TRANSFER_SECONDS_MAX if self._has_reads(batch) else seconds

    def _has_reads(self, batch: Sequence[Pending]) -> bool:
        """Return whether the batch contains reads, whose response may be large."""
        return any(pending.op is None and pending.priority != CONTROL for pending in batch)

    def _call(
        self, to: Address, method: str, frame: bytes, batch: Sequence[Pending], timeout: float
    ) -> Awaitable[bytes]:
        if len(frame) >= LARGE_FRAME_BYTES:
            return self._upload(to, method, frame, batch, timeout)
        if len(self._members) == 1:
            return self._transport.call(to, method, frame, timeout=timeout)
        return self._leaders.call(self._transport, self.gid, to, method, frame, timeout)

    async def _upload(
        self, to: Address, method: str, frame: bytes, batch: Sequence[Pending], timeout: float
    ) -> bytes:
        """Send a large frame, and allow for a slow link, where a retry would queue behind it."""
        self._upload_bytes += len(frame)
        overdue_at = self._loop.time() + timeout

        def is_abandoned() -> bool:
            is_overdue = self._loop.time() > overdue_at
            return is_overdue and all(pending.future.done() for pending in batch)

        timeout += 2 * self._upload_bytes / SLOW_LINK_BYTES
        try:
            return await self._leaders.call(
                self._transport,
                self.gid,
                to,
                method,
                frame,
                timeout,
                is_abandoned=is_abandoned,
            )
        finally:
            self._upload_bytes -= len(frame)

    def _on_reply(self, to: Address, batch: list[Pending], reply: Reply, latency: float) -> None:
        match reply.status:
            case Status.ANSWERED:
                if max(latency, self._last_latency) > CALL_SECONDS / 2:
                    self._record_reply_time(latency)
                else:
                    self._attempt_timeout = CALL_SECONDS
                self._record_latency(latency)
                self._payload_limit = min(2 * self._payload_limit, PAYLOAD_BYTES_MAX)
                self._on_results(to, batch, reply)
            case Status.NOT_LEADER:
                self.failure = f"{to}: not the leader of group {self.gid}"
                self._requeue(batch)
                self._follow_leader_hint(to, reply.leader)
            case Status.NO_SUCH_GROUP:
                self.failure = f"{to}: hosts no replica of group {self.gid}"
                self._requeue(batch)
                self._rotate_member(to)
            case Status.BUSY:
                self.failure = f"{to}: the node is overloaded"
                self._requeue(batch)

    def _on_results(self, to: Address, batch: list[Pending], reply: Reply) -> None:
        retry: list[Pending] = []
        # Retried separately, so that full disks do not delay other operations.
        disk_full: list[Pending] = []
        lost = busy = False
        overflow = 0
        self.update_read_sessions(batch, reply)
        for pending, result in zip(batch, reply.results, strict=True):
            if not isinstance(result, FailureReason):
                self._on_result(self.gid, pending, result)
                continue
            if result is FailureReason.DISK_FULL:
                pending.disk_full_since = pending.disk_full_since or self._loop.time()
                if self._loop.time() - pending.disk_full_since > DISK_FULL_WAIT_SECONDS:
                    self._on_result(self.gid, pending, result)
                else:
                    disk_full.append(pending)
                continue
            retry.append(pending)
            if result is FailureReason.UNKNOWN:
                pending.maybe_sent = True
            if result is FailureReason.REPLY_FULL:
                overflow += 1
            lost = lost or result in (FailureReason.NOT_LEADER, FailureReason.UNKNOWN)
            busy = busy or result is FailureReason.BUSY
        if disk_full:
            self.failure = f"{to}: the disks of group {self.gid} are full"
            self._disk_full_batches += 1
            self._loop.call_later(RETRY_SECONDS, self._retry_disk_full, disk_full)
        if retry:
            self._requeue(retry)
        self._adapt_batch_limit(len(batch), overflow)
        if lost:
            self.failure = f"{to}: lost leadership of group {self.gid}"
            self._follow_leader_hint(to, reply.leader)
            return
        self._leaders.known[self.gid] = to
        self._redirects = self._quick_retries = 0
        if busy:
            self.failure = f"{to}: group {self.gid} is overloaded"
        else:
            self._backoff.reset()
            if not self._disk_full_batches:
                self._failure = ""

    def _retry_disk_full(self, batch: list[Pending]) -> None:
        self._disk_full_batches -= 1
        self._requeue(batch)
        self._schedule_flush()

    def _adapt_batch_limit(self, operations: int, overflow: int) -> None:
        """Adapt the batch size after `overflow` of a frame's operations did not fit in its reply.

        The link then requests only as many operations per frame as did fit, in a few concurrent
        frames, and grows the size again as replies fit.
        """
        if overflow:
            self._batch_limit = max(1, operations - overflow)
        elif operations >= self._batch_limit:
            grown = self._batch_limit + self._batch_limit // 4 + 1
            self._batch_limit = min(grown, FRAME_OPERATIONS)

    def _on_refused(self, to: Address, batch: list[Pending], refusal: Refused) -> None:
        if refusal.code == "INVALID_ARGUMENT":
            self._bisect_invalid(to, batch, refusal.message)
            return
        if refusal.code == "UNIMPLEMENTED":
            for pending in batch:
                self._callbacks.on_invalid(pending, f"{to} needs an upgrade: {refusal.message}")
            return
        if error := from_rpc_refusal(refusal):
            for pending in batch:
                self._callbacks.on_denied(pending, error)
            return
        self.failure = f"{to}: {refusal}"
        if refusal.code not in _NOT_APPLIED:
            for pending in batch:  # The handler failed, possibly after proposing the writes.
                pending.maybe_sent = True
        self._requeue(batch)
        if refusal.code == "RESOURCE_EXHAUSTED":
            self._back_off(RETRY_SECONDS)
        else:
            self._rotate_member(to)

    # Leader discovery and backoff

    def _follow_leader_hint(self, to: Address, leader: Leader | None) -> None:
        hint = Address(leader.address) if leader is not None and leader.address else None
        if hint is None or hint == to:
            self._rotate_member(to)
            return
        if self._leaders.known.get(self.gid, to) == to:
            self._leaders.known[self.gid] = hint
        self._redirects += 1
        if self._redirects > _REDIRECTS_MAX:  # Two members may each name the other as leader.
            self._redirects = 0
            self._back_off()

    def _member_in_turn(self) -> Address:
        return self._members[self._round_robin % len(self._members)]

    def _rotate_member(self, failed: Address) -> None:
        members = self._members
        if members and self._leaders.known.get(self.gid, self._member_in_turn()) == failed:
            self._leaders.forget(self.gid, failed)
            # Advance even if the leader failed: the member that named it may be stale.
            for _ in members:
                self._round_robin += 1
                if self._round_robin % len(members) == 0:
                    self._report_failed_round()
                if self._member_in_turn() != failed:  # A hung node would cost another timeout.
                    break
        if self._quick_retries == QUICK_RETRIES:
            self._back_off()
        elif self._backoff_timer is None:
            self._quick_retries += 1
            self._start_backoff(self._rng.uniform(0, QUICK_RETRY_SECONDS))


def _has_read_session(batch: Sequence[Pending]) -> bool:
    for pending in batch:  # noqa: SIM110 - `any` would cost a generator step for each operation
        if pending.read_session is not None:
            return True
    return False


def _epoch_count(batch: Sequence[Pending]) -> int:
    return sum([len(pending.epoch_shards()) for pending in batch])


def trace_parents(
    batch: Sequence[Pending], contexts: Mapping[Pending, str]
) -> Sequence[tuple[int, str]]:
    """Return the index and traceparent of each traced operation in a batch."""
    found = [(at, parent) for at, each in enumerate(batch) if (parent := contexts.get(each))]
    return found[:TRACES_MAX]


def _is_final(result: Result) -> bool:
    return isinstance(result, TtlResult | TtlRow) or _reveals_state(result)


def _reveals_state(result: Result) -> bool:
    """Return whether a result reveals anything about the state that produced it."""
    return isinstance(result, Row) or (
        isinstance(result, Answer) and result.code in _STATE_REVEALING
    )
