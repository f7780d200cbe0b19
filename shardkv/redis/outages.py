"""Request deadlines, and what a Redis client sees while the store is unavailable.

Queue workers treat an error reply as a bug: Celery and RQ exit, and BullMQ abandons the job. They
do expect what a failing Redis does, which is to stop replying and eventually to drop the
connection. So a command waits for the store, and its commit stays in flight, where the store
deduplicates it. If the outage ends in time, the client gets the true reply. Otherwise the gateway
closes the connection, which makes no claim about the outcome.

The exception is an increment or append outside of a transaction or script. Many clients resend a
command after a timeout or a lost connection, which would apply such a write twice. It therefore
gets an error reply (`errors.py`) before the client's own timeout expires.

A request has one `Deadline`, from the moment at which it enters the slow path. A fast-path command
needs none: once admitted, it never queues, so the timeout of its store calls bounds it, and the
store client reports whether it may have been applied. If it fails without effect and may wait, it
moves to the slow path, where its `Deadline` starts. The commit of a fast-path `DEL` or `EXPIRE`
does have one, because an RQ worker exits if it is disconnected during its heartbeat's `EXPIRE`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from shardkv.errors import OutcomeUnknown, Overloaded, ShardKVError, Unavailable
from shardkv.redis.commands.table import SCRIPTS, Call
from shardkv.redis.store_client import RetryPolicy

OUTAGE_SECONDS: Final = 60.0
"""How long a command waits for the store beyond the gateway's timeout."""
GRACE_SECONDS: Final = 0.25
"""How long any other command waits beyond the timeout, so that its run can report the cause."""
RETRY_SECONDS: Final = 0.25
OVERLOAD_RETRY_SECONDS_MAX: Final = 4.0
STORE_CALL_SECONDS: Final = 3600.0
"""The timeout of a waiting command's store calls. The caller cancels them when it gives up."""
ATTEMPTS_MIN: Final = 4
"""A waiting command gets at least this many attempts before it fails because of conflicts."""
ACCUMULATING: Final = frozenset(
    {"append", "bitfield", "decr", "decrby", "hincrby", "hincrbyfloat", "incr", "incrby"}
    | {"incrbyfloat", "linsert", "lpush", "lpushx", "rpush", "rpushx", "xadd", "zincrby"}
)
"""The increments and appends: commands that add their argument again if they are resent."""


class Disconnect(Exception):
    """The command's connection must be closed without a reply. It may have been applied."""


class ContentionTimeout(Unavailable):
    """A run lost every conflict until its time limit. The store itself is available."""


class RunRetryPolicy(RetryPolicy):
    """Decides how long a run retries after conflicts, and the timeout of its store calls.

    A run is one transaction on behalf of several requests, which join and leave it between
    attempts, so no single request's `Deadline` can govern it. While one of them waits out outages,
    the time limit applies only to conflicts, and store calls continue until the run is canceled.

    Args:
        policy: A new policy with the gateway's timeout.
        on_request_end: Called whenever one of the requests ends, to cancel a run with none left.
    """

    def __init__(
        self, policy: RetryPolicy, on_request_end: Callable[[], None] = lambda: None
    ) -> None:
        super().__init__(policy._clock, policy._deadline, policy._rng)
        self.on_request_end = on_request_end
        self.waits = False
        self._attempt_started = self._clock()
        self._attempt_seconds_max = policy.remaining / ATTEMPTS_MIN

    def serve(self, requests: Sequence["Deadline"]) -> None:
        """Record the requests of the next attempt, before it sends anything to the store."""
        self.waits = any(each.waits for each in requests)
        for each in requests:
            each.served_by = self

    @property
    def remaining(self) -> float:
        return STORE_CALL_SECONDS if self.waits else super().remaining

    def next_backoff(self) -> float:
        """Return the backoff after a conflict, or raise `ContentionTimeout` at the time limit."""
        now = self._clock()
        if self.waits:  # A slow attempt was waiting for the store.
            self._deadline += max(0.0, now - self._attempt_started - self._attempt_seconds_max)
        self._attempt_started = now
        try:
            return super().next_backoff()
        except Unavailable as error:
            raise ContentionTimeout(str(error)) from None


def waits_for_store(calls: Sequence[Call]) -> bool:
    """Return whether these commands, sent outside of `MULTI`, wait out an outage."""
    names = {call.name for call in calls}
    return names.isdisjoint(ACCUMULATING) or not names.isdisjoint(SCRIPTS)


def is_outage(error: Exception) -> bool:
    """Return whether a store call had no effect and may succeed when the store has recovered."""
    is_temporary = isinstance(error, Unavailable | Overloaded) and error.retriable
    return is_temporary and not isinstance(error, ContentionTimeout)


def retry_pause(error: Exception, previous: float = 0.0) -> float:
    """Return the pause before a retry. It grows during overload, which retries would prolong."""
    if not isinstance(error, Overloaded):
        return RETRY_SECONDS
    return max(RETRY_SECONDS, error.retry_seconds, min(2 * previous, OVERLOAD_RETRY_SECONDS_MAX))


class Deadline:
    """Decides when one request gives up, and what its client is told.

    **Invariant.** A request is retried, here or by a client that gets `TRYAGAIN`, only if it has
    certainly had no effect. Either the store has said so, or the request expired before a run
    served it. Expiry cancels the request, so no run serves it afterward.

    The time includes the wait for earlier rounds. Otherwise, the client could time out first and
    retry a command that is still going to run.

    Args:
        timeout: The gateway's timeout. None waits indefinitely.
        waits: Whether the request waits out an outage.
    """

    def __init__(self, timeout: float | None, *, waits: bool = True) -> None:
        self._timeout = timeout
        self.waits = waits
        self.served_by: RunRetryPolicy | None = None
        self._timer: asyncio.TimerHandle | None = None

    async def run[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Return the result of `work`. If the request waits, retry it during an outage.

        Raises:
            Disconnect: A waiting request has expired, or its outcome is unknown.
            Unavailable, OutcomeUnknown: Another request expired before, or after, a run served it.
        """
        why = "the store did not respond in time"
        pause = 0.0
        try:
            async with asyncio.timeout(None) as scope:
                if self._timeout is not None:
                    extra = OUTAGE_SECONDS if self.waits else GRACE_SECONDS
                    self._expire_in(self._timeout + extra, scope, 0.0)
                while True:
                    try:
                        return await work()
                    except ShardKVError as error:
                        if self.waits and isinstance(error, OutcomeUnknown):
                            raise Disconnect(str(error)) from error
                        if not (self.waits and is_outage(error)):
                            raise
                        why = str(error)
                        pause = retry_pause(error, pause)
                    await asyncio.sleep(pause)
        except TimeoutError:
            raise self._expiry_error(why) from None
        finally:
            if self._timer is not None:
                self._timer.cancel()
            if self.served_by is not None:
                self.served_by.on_request_end()

    def _expire_in(self, seconds: float, scope: asyncio.Timeout, granted: float) -> None:
        def on_timer() -> None:
            extension = 0.0 if self.waits or not self.served_by else self.served_by.extension
            if extension - granted > GRACE_SECONDS:  # The run is large and making progress.
                self._expire_in(extension - granted, scope, extension)
            else:
                scope.reschedule(0)

        self._timer = asyncio.get_running_loop().call_later(seconds, on_timer)

    def _expiry_error(self, why: str) -> Exception:
        if self.waits:
            return Disconnect(why)
        if self.served_by is not None:
            return OutcomeUnknown("request timed out: the write may have been applied")
        return Unavailable("timed out behind other commands on this key: nothing was done")
