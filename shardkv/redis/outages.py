"""What a Redis client sees while the store is unavailable.

Queue workers treat an error reply as a bug: Celery and RQ exit, and BullMQ abandons the job. They
do expect what a failing Redis does, which is to stop replying and eventually to drop the
connection. So a command waits for the store, and its commit stays in flight, where the store
deduplicates it. If the outage ends in time, the client gets the true reply. Otherwise the gateway
closes the connection, which makes no claim about the outcome.

The exception is an increment or append outside of a transaction or script. Many clients resend a
command after a timeout or a lost connection, which would apply such a write twice. It therefore
gets an error reply (`errors.py`) before the client's own timeout expires.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeVar

from shardkv.errors import OutcomeUnknown, Overloaded, ShardKVError, Unavailable
from shardkv.redis.commands.table import Call
from shardkv.redis.scripts import SCRIPTS
from shardkv.redis.store_client import RetryPolicy

T = TypeVar("T")

OUTAGE_SECONDS: Final = 60.0
"""How long a command waits for the store beyond the gateway's timeout."""
RETRY_SECONDS: Final = 0.25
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


class Contended(Unavailable):
    """A run lost every conflict until its deadline. The store itself is available."""


class RunDeadline(RetryPolicy):
    """The deadline of a run, which limits only conflicts if the run waits out outages.

    Args:
        policy: A new policy with the gateway's timeout.

    Attributes:
        waits: Whether the run has a command that waits out outages.
    """

    def __init__(self, policy: RetryPolicy, *, waits: bool) -> None:
        super().__init__(policy._clock, policy._deadline, policy._rng)
        self.waits = waits
        self._attempt_began = self._clock()
        self._attempt_seconds_max = policy.left / ATTEMPTS_MIN

    @property
    def left(self) -> float:
        return STORE_CALL_SECONDS if self.waits else super().left

    def pause(self) -> float:
        """Return the backoff after a conflict, or raise `Contended` at the deadline."""
        now = self._clock()
        if self.waits:  # A slow attempt was waiting for the store.
            self._deadline += max(0.0, now - self._attempt_began - self._attempt_seconds_max)
        self._attempt_began = now
        try:
            return super().pause()
        except Unavailable as error:
            raise Contended(str(error)) from None


def waits_for_store(calls: Sequence[Call]) -> bool:
    """Return whether these commands, sent outside of `MULTI`, wait out an outage."""
    names = {call.name for call in calls}
    return names.isdisjoint(ACCUMULATING) or not names.isdisjoint(SCRIPTS)


def is_outage(error: Exception) -> bool:
    """Return whether a store call had no effect and may succeed when the store has recovered."""
    is_temporary = isinstance(error, Unavailable | Overloaded) and error.retriable
    return is_temporary and not isinstance(error, Contended)


async def wait_out_outage(work: Callable[[], Awaitable[T]], timeout: float | None) -> T:
    """Return the result of `work`, retrying it while it fails because of an outage.

    Invariant: `work` runs again only after an error which proves that it had no effect.

    Args:
        timeout: The gateway's timeout, to which `OUTAGE_SECONDS` is added. None waits indefinitely.

    Raises:
        Disconnect: The time is up, or the outcome can no longer be determined.
    """
    why = "the store did not respond in time"
    try:
        async with asyncio.timeout(None if timeout is None else timeout + OUTAGE_SECONDS):
            while True:
                try:
                    return await work()
                except OutcomeUnknown as error:
                    raise Disconnect(str(error)) from error
                except ShardKVError as error:
                    if not is_outage(error):
                        raise
                    why = str(error)
                await asyncio.sleep(RETRY_SECONDS)
    except TimeoutError:
        raise Disconnect(why) from None
