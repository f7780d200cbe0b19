"""The client's link to all replicas of a group, for follower reads and stale reads.

Members are used in round-robin order. The reads that queue up while a frame is in flight go to the
next member, which spreads the load over all replicas. A member that is unresponsive or cannot serve
the read is skipped for a while.

A read is retried on member after member until one serves it or it times out. A stale read also
fails once every member has failed it twice, if at least one of them was too stale.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from random import Random
from typing import Any, Final

from labrpc.errors import Refused, Unknown, Unreachable, with_address
from labrpc.transport import Address, Transport
from raft.types import GroupId
from shardkv.access.rules import from_rpc_refusal
from shardkv.client.engine.attempt_timeout import AttemptTimeout, next_timeout
from shardkv.client.engine.link import EAGER_OPERATIONS, FRAME_HEAD_BYTES, Link, LinkCallbacks
from shardkv.client.engine.operation import Pending
from shardkv.client.engine.read_session import ReadSession
from shardkv.common.limits import FRAME_BYTES_MAX, FRAME_OPERATIONS_MAX, RETRY_SECONDS
from shardkv.common.types import Answer, Code
from shardkv.errors import TooStale
from shardkv.protocol.causal_tokens import NO_POSITION
from shardkv.protocol.consistency import ReadConsistency
from shardkv.protocol.kv import BadFrame, Denied, Status
from shardkv.protocol.reads import (
    READ,
    UNKNOWN_AGE_MS,
    KeyRead,
    ReadFailureReason,
    ReadFrame,
    ReadRejection,
    ReadReply,
    ServedRow,
    decode_read_reply,
    encode_read,
)

CALL_SECONDS: Final = 2.0
"""The initial timeout of a frame, which is longer than a replica waits for its leader."""
SKIP_SECONDS: Final = 2.0
"""How long a failed member is used only as a last resort."""
_ROUNDS_MAX: Final = 2
"""Number of times that every member is tried before a stale read fails with `TooStale`."""


class ReadPending(Pending):
    """A read that any replica may serve."""

    __slots__ = (
        "age_ms",
        "attempts",
        "attempts_before_stale",
        "reading",
        "target_gid",
        "too_stale",
    )

    def __init__(
        self,
        future: "asyncio.Future[Any]",
        key: bytes,
        reading: ReadConsistency,
        session: ReadSession | None,
    ) -> None:
        super().__init__(future, key)
        self.reading = reading
        self.read_session = session
        self.attempts = 0  # Number of failed attempts.
        self.target_gid: GroupId | None = None  # The group to which the next three fields refer.
        self.too_stale = False  # Whether any member was too stale.
        self.attempts_before_stale = 0  # Attempts before that, in which no member reported an age.
        self.age_ms = UNKNOWN_AGE_MS  # The lowest age that a member reported.

    @property
    def stale_error(self) -> TooStale | None:
        """The `TooStale` error if a member was too stale for this read, and None otherwise."""
        if not self.too_stale:
            return None
        known = self.age_ms < UNKNOWN_AGE_MS
        return TooStale(self.reading.age_ms_max / 1000, self.age_ms / 1000 if known else None)


class ReplicaLink(Link[ReadPending]):
    """Sends one client's reads to any replica of one group."""

    def __init__(
        self,
        gid: GroupId,
        transport: Transport,
        rng: Random,
        callbacks: LinkCallbacks,
    ) -> None:
        super().__init__(gid, transport, rng, callbacks)
        self._round_robin = rng.randrange(1 << 16)  # Spread clients over the members.
        self._frames: dict[Address, int] = {}
        self._timeout = AttemptTimeout(CALL_SECONDS)
        self._skipped_until: dict[Address, float] = {}  # Until when each member is skipped.

    def enqueue(self, pending: ReadPending) -> None:
        if pending.target_gid != self.gid:  # The ages of another group's members are irrelevant.
            pending.target_gid = self.gid
            pending.too_stale = False
            pending.age_ms = UNKNOWN_AGE_MS
        super().enqueue(pending)

    def _on_members_changed(self) -> None:
        self._skipped_until.clear()

    # Batching and member selection

    def _flush(self) -> None:
        self._flushing = False
        while self._queue and self._can_send():
            to = self._pick_member()
            if to is None:
                return
            if batch := self._next_batch():
                self._send_batch(to, batch)

    def _send_batch(self, to: Address, batch: list[ReadPending]) -> None:
        self._frames[to] = self._frames.get(to, 0) + 1
        self._send(to, self._exchange(to, batch))

    def _can_send(self) -> bool:
        """Return whether to send a frame now. It is pipelined only under load or high latency.

        A frame has a fixed cost regardless of its size, and each one makes a follower query its
        leader.
        """
        return self._backoff_timer is None and (not self._frames or self._can_pipeline())

    def _pick_member(self) -> Address | None:
        """Return the next member with capacity for a frame, using failed members last."""
        count, now = len(self._members), self._loop.time()
        frames_max = 2 if len(self._queue) >= EAGER_OPERATIONS else 1
        second_choice: tuple[int, Address] | None = None
        for step in range(count):
            member = self._members[(self._round_robin + step) % count]
            if self._frames.get(member, 0) >= frames_max:
                continue
            if self._skipped_until.get(member, 0.0) > now:
                second_choice = second_choice or (step, member)
                continue
            self._round_robin += step + 1
            return member
        if second_choice is None or self._frames:
            return None
        self._round_robin += second_choice[0] + 1
        return second_choice[1]

    def _next_batch(self) -> list[ReadPending]:
        """Dequeue only reads that have the same consistency and staleness bound."""
        self._prepare_backlog(FRAME_OPERATIONS_MAX)
        batch: list[ReadPending] = []
        others: list[ReadPending] = []
        bytes_left = FRAME_BYTES_MAX - FRAME_HEAD_BYTES
        while self._queue and len(batch) < FRAME_OPERATIONS_MAX:
            pending = self._queue[0]
            if not pending.future.done():  # Skip operations that were abandoned while queued.
                if batch and pending.reading != batch[0].reading:
                    others.append(pending)
                elif batch and pending.size > bytes_left:
                    break
                else:
                    bytes_left -= pending.size
                    batch.append(pending)
            self._queue.popleft()
        self._queue.extendleft(reversed(others))
        return batch

    def _on_frame_done(self, to: Address) -> None:
        self._frames[to] -= 1
        if not self._frames[to]:
            del self._frames[to]

    # Sending a frame

    async def _exchange(self, to: Address, batch: list[ReadPending]) -> None:
        reading = batch[0].reading
        reads = [
            KeyRead(
                p.key or b"",
                NO_POSITION if p.read_session is None else p.read_session.position(p.shard),
            )
            for p in batch
        ]
        frame = ReadFrame(
            self.gid, self.config_number, reading.is_stale, reading.age_ms_max, tuple(reads)
        )
        # Reads remember their own timeout, because any quick reply resets that of the link.
        timeout = max(self._timeout.seconds, *[pending.attempt_timeout for pending in batch])
        started = self._loop.time()
        method = self._annotate(READ, batch, started, partial(self._on_late_reply, batch))
        try:
            body = await self._transport.call(to, method, encode_read(frame), timeout=timeout)
            reply = decode_read_reply(body)
            if reply.status is Status.ANSWERED and len(reply.results) != len(batch):
                raise BadFrame(f"{len(reply.results)} results for {len(batch)} operations")
        except Refused as refusal:
            self._any_responded = True
            if refusal.code == "INVALID_ARGUMENT":
                self._bisect_invalid(to, batch, refusal.message)
                return
            if error := from_rpc_refusal(refusal):
                for pending in batch:
                    self._callbacks.on_denied(pending, error)
                return
            self._retry_elsewhere(to, batch, str(refusal))
        except (Unreachable, Unknown, BadFrame) as error:
            timeout = next_timeout(timeout, self._loop.time() - started, CALL_SECONDS)
            for pending in batch:
                pending.attempt_timeout = timeout
            self._retry_elsewhere(to, batch, str(error) or "request timed out")
        else:
            now = self._loop.time()
            self._timeout.record_response(now - started)
            self.backlog.on_reply(batch, now - started, now)
            self._on_reply(to, batch, reply)

    def _on_late_reply(self, batch: list[ReadPending], body: bytes) -> None:
        """Deliver the rows of a frame that has timed out, unless a retry was faster."""
        try:
            reply = decode_read_reply(body)
        except BadFrame:
            return  # The reads have already been retried.
        if len(reply.results) == len(batch):
            for pending, result in zip(batch, reply.results, strict=True):
                if isinstance(result, ServedRow) and not pending.future.done():
                    self._on_row(pending, result, reply)

    def _on_row(self, pending: ReadPending, served: ServedRow, reply: ReadReply) -> None:
        if pending.read_session is not None:
            pending.read_session.note(pending.shard, served.epoch, reply.applied)
        self._on_result(self.gid, pending, served.row)

    def _on_reply(self, to: Address, batch: list[ReadPending], reply: ReadReply) -> None:
        self._any_responded = True
        if reply.status is Status.BUSY:
            self.failure = f"{to}: the node is overloaded"
            self._requeue(batch)
            self._back_off(RETRY_SECONDS)
            return
        if reply.status is not Status.ANSWERED:
            self._retry_elsewhere(to, batch, f"hosts no replica of group {self.gid}")
            return
        retry: list[ReadPending] = []
        member_failed: list[ReadPending] = []
        for pending, result in zip(batch, reply.results, strict=True):
            if isinstance(result, ServedRow):
                self._on_row(pending, result, reply)
            elif isinstance(result, ReadRejection):
                if result.failure is ReadFailureReason.REPLY_FULL:
                    retry.append(pending)
                    continue
                pending.age_ms = min(pending.age_ms, result.age_ms)
                if result.failure is ReadFailureReason.TOO_OLD and not pending.too_stale:
                    pending.too_stale, pending.attempts_before_stale = True, pending.attempts
                member_failed.append(pending)
            elif not isinstance(result, Denied) and self._is_lagging(pending, result):
                member_failed.append(pending)
            else:
                self._on_result(self.gid, pending, result)
        self._requeue(retry)
        if member_failed:
            self._retry_elsewhere(
                to, member_failed, f"this replica of group {self.gid} is behind its leader"
            )
        else:
            self._skipped_until.pop(to, None)
            self._backoff.reset()
            self._failure = ""

    def _is_lagging(self, pending: ReadPending, answer: Answer) -> bool:
        """Return whether WRONG_GROUP may only mean that this replica is lagging.

        A replica does not query its leader for a stale read, so it may not know yet that its group
        owns the shard. Once every member has given the same response, it is accepted as the
        group's.
        """
        return (
            answer.code is Code.WRONG_GROUP
            and answer.config_number < self.config_number
            and pending.reading.is_stale
            and pending.attempts < len(self._members)
        )

    def _retry_elsewhere(self, to: Address, batch: Sequence[ReadPending], failure: str) -> None:
        """Retry reads on the other members after this member has failed them."""
        self.failure = with_address(to, failure)
        self._skipped_until[to] = self._loop.time() + SKIP_SECONDS
        member_count = max(len(self._members), 1)
        tried_all = False
        retry: list[ReadPending] = []
        for pending in batch:
            pending.attempts += 1
            tried_all = tried_all or pending.attempts % member_count == 0
            error = pending.stale_error
            stale_attempts = pending.attempts - pending.attempts_before_stale
            if error is not None and stale_attempts >= _ROUNDS_MAX * member_count:
                self._callbacks.on_error(pending, error)
            else:
                retry.append(pending)
        self._requeue(retry)
        if tried_all:
            self._report_failed_round()
            self._back_off()
