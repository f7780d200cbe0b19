"""Idempotency keys: deduplication of writes that are retried through a different client.

Session sequence numbers deduplicate only the retries of a single client. An HTTP client that lost
a response may retry through another node, and therefore in another session. Such a client sends an
`Idempotency-Key`, and the shard records the request's digest and result under that key for 24
hours. The records are stored under the shard's prefix, so they migrate with the shard, as its
sessions do:

===============================  ===================================================
key below the copy's prefix      value
===============================  ===================================================
`i` token                        format, u64 created, request digest, result
`j` u64 created, token           format; an index of the records by age
`k`                              format, u64 shard age, u64 number of records
===============================  ===================================================

`created` is the shard's *age* when the record was written: the time in milliseconds for which
leaders have served the shard, as measured by those leaders and committed through the log
(`AdvanceShardAge`). No wall clock is involved. Every replica therefore expires the same records, a
wrong clock cannot expire one early, and a shard does not age while its group is down or while it is
in a backup. The time between a leader's last `AdvanceShardAge` and the start of its successor,
about a minute, is not counted. A record may thus be retained for more than 24 hours, but never for
less.

Invariant (C3): a request with an idempotency key is applied at most once. The lookup, the write and
the new record are one command in one log, and that command does none of them if the shard is not
served. Two requests with the same key are applied in log order, so the second finds the result of
the first, even if that result was a final rejection. A shard whose table is full rejects a new key
before doing anything, instead of evicting a record early. `two_phase_commit.py` extends this
argument to a request that is retried as a transaction with guards or checks.
"""

from collections.abc import Iterator
from itertools import islice
from struct import Struct
from typing import Final, NamedTuple

from raft.ports import Reader, Rows
from shardkv.group.statemachine.rows import RowDamaged
from shardkv.protocol.commands import AGE_STEP_MS_MAX, TOKEN_BYTES, IdempotencyKey

AGE_STEP_SECONDS: Final = 50.0
"""The leader proposes `AdvanceShardAge` after this many seconds, about once a minute.

Time that has accumulated since the last proposal is lost when the leader changes.
"""
RETENTION_MS: Final = 24 * 3600 * 1000 + AGE_STEP_MS_MAX
"""Retention: 24 hours plus one `AdvanceShardAge`, since a record may be written just before one."""
IDEMPOTENCY_KEYS_MAX: Final = 100_000
"""Maximum number of idempotency keys per shard, about 12 MB if each is for a single write.

With 64 shards, this sustains 74 requests with an idempotency key per second.
"""

STATS_KEY: Final = b"k"
"""The key, below a shard's prefix, of the row that holds the shard's age and record count."""
_RECORD_PREFIX: Final = b"i"
_AGE_INDEX_PREFIX: Final = b"j"
_FORMAT: Final = 1
_FORMAT_BYTE: Final = bytes([_FORMAT])
_HEAD: Final = Struct(">BQ8s")
_CREATED: Final = Struct(">Q")
_STATS: Final = Struct(">BQQ")
_EXPIRED_PER_INSERT: Final = 2
"""Expired records deleted per new record. More than one, so that cleanup outpaces insertion."""
EXPIRED_PER_AGE_STEP: Final = 1024
"""Expired records deleted per `AdvanceShardAge`. The leader proposes another while more remain."""


class ReusedKey(NamedTuple):
    """The idempotency key was used for a different request within the retention period."""


class ExpiryCursor:
    """The position in a shard copy's age index up to which expired records have been deleted.

    Without it, each search for the oldest record would step over the tombstones of all deleted
    records. It is only an optimization: a restarted replica searches from the beginning and deletes
    the same records.
    """

    __slots__ = ("up_to",)

    def __init__(self) -> None:
        self.up_to = b""  # the key just after the last deleted index row


class IdempotencyTable:
    """A shard's idempotency records, as seen by a single command.

    Args:
        prefix: The row prefix of the shard copy.
        records_max: The number of records at which the shard rejects new keys.
        cursor: The expiry cursor, which the caller keeps for the lifetime of the shard copy.
    """

    def __init__(
        self,
        rows: Rows,
        prefix: bytes,
        records_max: int = IDEMPOTENCY_KEYS_MAX,
        cursor: ExpiryCursor | None = None,
    ) -> None:
        self._rows = rows
        self._prefix = prefix
        self._cursor = ExpiryCursor() if cursor is None else cursor
        self._age, self._count = idempotency_stats(rows, prefix)
        self._records_max = records_max

    def lookup(self, idempotency_key: IdempotencyKey, digest: bytes) -> bytes | ReusedKey | None:
        """Look up the result recorded under an idempotency key.

        Args:
            digest: The 8-byte digest of the request.

        Returns:
            The encoded result, `ReusedKey` if it belongs to a different request, or None if the key
            is unknown or has expired.
        """
        key = self._prefix + _RECORD_PREFIX + idempotency_key.token
        row = self._rows.get(key)
        if row is None:
            return None
        created, stored_digest, answer = _decode_record(key, row)
        if created + RETENTION_MS <= self._age:
            return None
        return answer if stored_digest == digest else ReusedKey()

    def ensure_capacity(self) -> bool:
        """Delete a few expired records, and return whether another record fits."""
        self._delete_expired(_EXPIRED_PER_INSERT)
        self._save_stats()
        return self._count < self._records_max

    def record(self, idempotency_key: IdempotencyKey, digest: bytes, answer: bytes) -> None:
        """Record the result of the request with this idempotency key."""
        key = self._prefix + _RECORD_PREFIX + idempotency_key.token
        before = self._rows.get(key)
        if before is not None:  # expired, but not deleted yet
            self._rows.delete(self._age_key(_decode_record(key, before)[0], idempotency_key.token))
            self._count -= 1
        self._rows.put(key, _HEAD.pack(_FORMAT, self._age, digest) + answer)
        self._rows.put(self._age_key(self._age, idempotency_key.token), _FORMAT_BYTE)
        self._count += 1
        self._save_stats()

    def advance_age(self, ms: int) -> None:
        """Advance the shard's age by `ms`, and delete some of the records that have expired."""
        self._age += ms
        self._delete_expired(EXPIRED_PER_AGE_STEP)
        self._save_stats()

    def _delete_expired(self, limit: int) -> None:
        cursor = self._cursor
        expired = list(
            islice(expired_idempotency_keys(self._rows, self._prefix, self._age, cursor), limit)
        )
        if len(expired) == limit:
            cursor.up_to = expired[-1] + b"\0"
        elif self._age >= RETENTION_MS:
            cursor.up_to = _expired_end(self._prefix, self._age)
        for key in expired:
            self._rows.delete(key)
            self._rows.delete(self._prefix + _RECORD_PREFIX + key[-TOKEN_BYTES:])
        self._count -= len(expired)

    def _save_stats(self) -> None:
        self._rows.put(self._prefix + STATS_KEY, _STATS.pack(_FORMAT, self._age, self._count))

    def _age_key(self, created: int, token: bytes) -> bytes:
        return self._prefix + _AGE_INDEX_PREFIX + _CREATED.pack(created) + token


class IdempotencyStats(NamedTuple):
    """A shard's age in milliseconds and its number of idempotency records."""

    age: int
    records: int


def idempotency_stats(rows: Reader, prefix: bytes) -> IdempotencyStats:
    """Read the age and record count of the shard copy with this prefix."""
    row = rows.get(prefix + STATS_KEY)
    if row is None:
        return IdempotencyStats(0, 0)
    if len(row) != _STATS.size or row[0] != _FORMAT:
        raise RowDamaged(prefix + STATS_KEY, row)
    _, age, records = _STATS.unpack(row)
    return IdempotencyStats(age, records)


def expired_idempotency_keys(
    rows: Reader, prefix: bytes, age: int, cursor: ExpiryCursor
) -> Iterator[bytes]:
    """Yield the age index keys of the records that have expired at this shard age, oldest first."""
    if age >= RETENTION_MS:
        lo = max(prefix + _AGE_INDEX_PREFIX, cursor.up_to)
        hi = _expired_end(prefix, age)
        if lo < hi:
            for key, _ in rows.range(lo, hi):
                yield key


def _expired_end(prefix: bytes, age: int) -> bytes:
    """Return the exclusive upper bound of the index keys that have expired at this shard age."""
    return prefix + _AGE_INDEX_PREFIX + _CREATED.pack(age - RETENTION_MS + 1)


def _decode_record(key: bytes, row: bytes) -> tuple[int, bytes, bytes]:
    if len(row) < _HEAD.size or row[0] != _FORMAT:
        raise RowDamaged(key, row)
    _, created, digest = _HEAD.unpack_from(row)
    return created, digest, row[_HEAD.size :]
