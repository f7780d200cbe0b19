"""The MULTI and WATCH state of one Redis connection.

This module tracks the queued commands and the watched keys, and enforces their limits. It performs
no I/O: `Dispatcher` decides when each command runs and sends the replies.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from shardkv.common.limits import KIB, LARGE_TRANSACTION_OPERATIONS_MAX, MIB
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.redis.commands.table import Call
from shardkv.redis.data.replies import ErrorReply, Reply

QUEUED_MAX: Final = 65_536
"""Maximum number of commands in one transaction."""
QUEUED_BYTES_MAX: Final = 24 * MIB
"""Maximum size of the commands in one transaction."""
ALL_QUEUED_BYTES_MAX: Final = 64 * MIB
"""Maximum size of the queued commands of all connections together."""
SMALL_TRANSACTION_BYTES: Final = 16 * KIB
"""A transaction up to this size is accepted even if `ALL_QUEUED_BYTES_MAX` has been reached."""
WATCHED_MAX: Final = LARGE_TRANSACTION_OPERATIONS_MAX
"""Maximum number of keys that one connection can watch."""
KEYS_PER_EXTRA_SECOND: Final = 2000


def extra_seconds(keys: int) -> int:
    """Return how far beyond the timeout a transaction with this many keys may run."""
    return keys // KEYS_PER_EXTRA_SECOND


type QueuedCommand = Call | Callable[[], Reply]
"""A command that needs the store, or one that the gateway handles alone."""
type Positions = Mapping[bytes, ShardPosition | None]
"""For each key, the position in the change feed until which it is known to be unchanged, if any."""


class KeyState(NamedTuple):
    """A key's version, and the bounds of its expiry time on the event loop's clock, or infinity."""

    version: int
    earliest: float
    latest: float

    def expires_with(self, other: "KeyState") -> bool:
        """Return whether the TTL may be unchanged, which the version does not show."""
        return self.earliest <= other.latest and other.earliest <= self.latest


class QueueUsage(Protocol):
    """The total size of the queued commands, which all connections of a gateway update."""

    queued_bytes: int


class TransactionState:
    """The commands that a connection has queued since MULTI, and the keys that it watches.

    Attributes:
        queue: The queued commands, or None outside MULTI. Call `reserve` before appending.
        watched: The state that each watched key had when it was first watched.
        missing: The watched keys that did not exist. Their version would be the same again after
            they were created and deleted, so only the change feed can reveal that.
        is_aborted: Whether a command was rejected since the last MULTI, so that EXEC must fail.
        original_db: The database that was selected at the last MULTI. A queued SELECT applies to
            the commands after it immediately, and must be undone unless the transaction commits.
    """

    __slots__ = (
        "_queued_bytes",
        "_usage",
        "is_aborted",
        "missing",
        "original_db",
        "queue",
        "watched",
    )

    def __init__(self, usage: QueueUsage) -> None:
        self.queue: list[QueuedCommand] | None = None
        self.watched: dict[bytes, KeyState] = {}
        self.missing: dict[bytes, ShardPosition | None] = {}
        self.is_aborted = False
        self.original_db = 0
        self._usage = usage
        self._queued_bytes = 0

    def begin(self, db: int) -> None:
        """Start queueing commands."""
        self.queue = []
        self.is_aborted = False
        self.original_db = db

    def reserve(self, words: Sequence[bytes]) -> None:
        """Count one more command against the limits. Raise `ErrorReply` if it does not fit."""
        assert self.queue is not None
        size = sum(map(len, words)) + 8 * len(words)
        total = self._queued_bytes + size
        if total > QUEUED_BYTES_MAX or len(self.queue) >= QUEUED_MAX:
            raise ErrorReply(
                f"ERR transaction too large: the limit is {QUEUED_MAX} commands and "
                f"{QUEUED_BYTES_MAX} bytes"
            )
        usage = self._usage
        if total > SMALL_TRANSACTION_BYTES and usage.queued_bytes + size > ALL_QUEUED_BYTES_MAX:
            raise ErrorReply("TRYAGAIN too many large transactions are queued on the gateway")
        self._queued_bytes = total
        usage.queued_bytes += size

    def abort(self) -> None:
        """Make EXEC fail because a command was rejected. The next MULTI resets this."""
        self.is_aborted = True

    def clear(self) -> None:
        """Leave MULTI, unwatch all keys and release the reserved bytes.

        EXEC still needs `is_aborted` and `original_db` afterwards, so they keep their values.
        """
        self._usage.queued_bytes -= self._queued_bytes
        self.queue = None
        self._queued_bytes = 0
        self.unwatch()

    def check_watch_limit(self, keys: Sequence[bytes]) -> None:
        """Raise `ErrorReply` if watching these keys as well would exceed `WATCHED_MAX`."""
        if len(self.watched) + len({key for key in keys if key not in self.watched}) > WATCHED_MAX:
            raise ErrorReply(f"ERR transaction too large: the limit is {WATCHED_MAX} keys")

    def watch(self, states: Mapping[bytes, KeyState], missing: Positions) -> None:
        """Record the current states of newly watched keys."""
        self.watched.update(states)
        self.missing.update(missing)

    def fail_watch(self) -> None:
        """Make EXEC fail as if a watched key had changed, because a version could not be read."""
        self.missing[b""] = None  # No stored key has this name.

    def unwatch(self) -> None:
        """Forget all watched keys."""
        self.watched, self.missing = {}, {}
