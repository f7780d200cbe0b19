"""Core data types: versions, rows, write operations and response codes.

The configuration types (`ShardId`, `ConfigNumber`, `ShardConfig`) are defined by the controller.
"""

from datetime import timedelta
from enum import Enum, IntEnum
from typing import Final, NamedTuple, NewType

import msgpack

KeyVersion = NewType("KeyVersion", int)
"""The version of a key: 0 while the key does not exist, and higher after each write.

Versions may skip numbers. A key never has the same version for two different writes.
"""
SessionId = NewType("SessionId", int)
"""The ID of a deduplication session, which `OpenSession` takes from a counter in the shard.

IDs start at 1 and are never reused.
"""
Generation = NewType("Generation", int)
"""The log index at which a shard's transfer into this group started. Unique to that transfer."""
TransferId = NewType("TransferId", int)
"""The ID of an outgoing shard transfer.

It is the index of the source's log entry that started the transfer or, after a recovery, a number
above all indexes (`statemachine/epochs.py`). Every change to the shard since that entry has a
change log row. A restarted transfer gets a new ID.
"""

NO_GENERATION: Final = Generation(0)
NO_TRANSFER: Final = TransferId(0)


class Row(NamedTuple):
    """The value and version of a key.

    Attributes:
        value: The value, or None if the key does not exist.
        version: The version, or 0 if the key does not exist.
    """

    value: bytes | None
    version: KeyVersion


ABSENT: Final = Row(None, KeyVersion(0))


class Code(IntEnum):
    """A response code. Codes are stored in sessions and sent to clients, so they never change.

    The comment on each code lists the contents of `Answer.details`.
    """

    OK = 0  # (key's version) | (one version per batch operation; 0 for a delete)
    #         | (ID of the opened session) | (): applied, now or earlier
    #         | (0, horizon): a hinted write's delete, or any single delete of a tracked key
    #         An addition in a transaction has three: version, magnitude of the sum, 1 if negative.
    #
    # Final rejections, which are recorded in the session like any other response. For a batch or
    # transaction, the first two also include the zero-based index of the operation.
    VERSION_MISMATCH = 1  # (current version): it differs from `if_version`
    VALUE_TOO_LONG = 2  # (resulting size in bytes): the append was not applied
    IDEMPOTENCY_KEY_REUSED = 3  # (): the idempotency key belongs to a different request
    CHECK_FAILED = 4  # (zero-based index of the check, version of its key)
    NOT_A_NUMBER = 5  # (operation index): the value is not an integer, or the sum overflows
    # (): another transaction has locked a key, or the shard has too many in progress
    LOCK_CONFLICT = 6
    ABORTED = 7  # (): an outcome query arrived before the commit and aborted the transaction
    SUPERSEDED = 8  # (): the client of this hinted write has since written the key again
    RANGE_TOO_LARGE = 9  # (): the transaction's ranges hold more than one command may read
    TOO_MANY_INDEXES = 16  # (): the transaction would exceed the shard's limit
    # (): the shard does not have the index. As the response to a listing, this is not recorded.
    NO_INDEX = 17
    # (length of the indexed prefix[, operation index]): an index has rejected a record, for a new
    # unique value or as one that it cannot hold
    UNIQUE_CHECK_NEEDED = 18
    # Rejections by the session table, which are never recorded.
    SESSION_EXPIRED = 10  # (): the shard has permanently dropped the session
    SEQUENCE_STALE = 11  # (): the client already acknowledged it, so its result is gone
    SEQUENCE_OVER_WINDOW = 12  # (window): the session has too many requests in flight
    SEQUENCE_REUSED = 13  # (): the sequence number belongs to a different command
    SESSIONS_FULL = 14  # (limit): no session can be opened until some expire
    # (limit): the shard is at its limit of idempotency keys; not applied
    TOO_MANY_IDEMPOTENCY_KEYS = 15
    # Routing errors. Nothing changed, so the request may be retried here or at another group.
    WRONG_GROUP = 20  # (config number[, owner in that config]): the shard is not served here
    NOT_READY = 21  # (config number, source group): the shard is still migrating from the source
    SHARD_NOT_LOCAL = 23  # (shard): another shard of the transaction is not served here
    # (): the home shard has no record of the transaction and can never commit it
    TRANSACTION_NOT_FOUND = 24
    FEATURE_LEVEL_TOO_LOW = 25  # (group's feature level): some node may not support the command yet
    # Conflicts. Nothing changed, and they are never recorded.
    KEY_LOCKED = 26  # (): a transaction has briefly locked the key
    # (): the leader lets an older request go first (`group/server/reservations.py`). The client may
    # hold locks and must not wait, so it resolves its transaction, releases them and retries.
    DEFERRED = 27
    # Rejections of configuration and migration steps.
    STALE_CONFIG = 30  # (config number): a later configuration has already decided about the shard
    CONFIG_OUT_OF_ORDER = 31  # (config number): configurations must be applied in sequence
    # (config number): incoming or outgoing migrations are still in progress
    MIGRATION_IN_PROGRESS = 32
    TRANSFER_MISMATCH = 33  # (): the transfer, cursor or phase differs from the staged one
    BAD_COMMAND = 40  # (): the command is invalid, and the leader should have rejected it


class Answer(NamedTuple):
    """A group's response to one command: a code and a few integers, small enough to record."""

    code: Code
    details: tuple[int, ...] = ()

    @property
    def session(self) -> SessionId:
        """The session that `OpenSession` opened."""
        return SessionId(self.details[0])

    @property
    def config_number(self) -> int:
        """The group's configuration, in a routing error or a rejected migration step."""
        return self.details[0]

    @property
    def limit(self) -> int:
        """The limit on sessions, requests in flight or idempotency keys that was reached."""
        return self.details[0]

    @property
    def shard(self) -> int:
        """The shard that `SHARD_NOT_LOCAL` names."""
        return self.details[0]

    @property
    def needs_unique_check(self) -> bool:
        return self.code is Code.UNIQUE_CHECK_NEEDED

    @property
    def stored_fields(self) -> tuple[int, ...]:
        """The code and the details as sessions and idempotency records store them.

        Replicas of different releases must write identical rows, so `UNIQUE_CHECK_NEEDED` keeps its
        number of format 8. That is the number of `BAD_COMMAND`, which has no details.
        """
        return (Code.BAD_COMMAND if self.needs_unique_check else self.code, *self.details)

    def encode(self) -> bytes:
        """Encode `stored_fields` as a msgpack array. See `command_codec.decode_answer`."""
        # Every replica encodes every answer, so the common case avoids two calls.
        is_plain = self.code is not Code.UNIQUE_CHECK_NEEDED
        data: bytes = msgpack.packb((self.code, *self.details) if is_plain else self.stored_fields)
        return data


def stored_answer(code: Code, details: tuple[int, ...]) -> Answer:
    """Return the answer that has these `stored_fields`."""
    is_unique_check = code is Code.BAD_COMMAND and details
    return Answer(Code.UNIQUE_CHECK_NEEDED if is_unique_check else code, details)


DONE: Final = Answer(Code.OK)
LOCKED: Final = Answer(Code.KEY_LOCKED)
DEFERRED: Final = Answer(Code.DEFERRED)


class RowWithTtl(NamedTuple):
    """The value, version and remaining TTL of a key.

    Attributes:
        value: The value, or None if the key does not exist.
        version: The version, or 0 if the key does not exist.
        remaining: The remaining TTL in seconds, or None if the key has no TTL or does not exist.
    """

    value: bytes | None
    version: KeyVersion
    remaining: float | None


class Keep(Enum):
    """The type of `KEEP`, which can be passed as `ttl` instead of a number of seconds."""

    KEEP = "keep"


KEEP: Final = Keep.KEEP
"""Pass as the `ttl` of a write to leave the key's expiration time, if any, unchanged."""


class Put(NamedTuple):
    """A batch or transaction operation that sets the value of a key.

    Attributes:
        key: The key to write.
        value: The new value.
        if_version: Fail unless the key has this version. 0 means that it must not exist.
        ttl: The key's new TTL, in seconds or as a `timedelta`. None removes the TTL, and `KEEP`
            leaves it unchanged.
    """

    key: bytes | str
    value: bytes | str
    if_version: int | None = None
    ttl: float | timedelta | Keep | None = None


class Append(NamedTuple):
    """A batch or transaction operation that appends to the value of a key.

    Attributes:
        key: The key to write. A missing key counts as empty.
        value: The data to append.
        if_version: Fail unless the key has this version. 0 means that it must not exist.
        ttl: The key's new TTL, in seconds or as a `timedelta`. By default the key keeps its TTL.
            None removes it.
    """

    key: bytes | str
    value: bytes | str
    if_version: int | None = None
    ttl: float | timedelta | Keep | None = KEEP


class Delete(NamedTuple):
    """A batch or transaction operation that deletes a key.

    Attributes:
        key: The key to delete. It is not an error if the key does not exist.
        if_version: Fail unless the key has this version.
    """

    key: bytes | str
    if_version: int | None = None


BatchOperation = Put | Append | Delete
