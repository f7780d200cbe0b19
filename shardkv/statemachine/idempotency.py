"""Exactly once by a name that the client gives its request, whoever carries it (pure).

The numbers that a clerk gives its writes make sure that a write *it* repeats is done once. But a
client behind HTTP that lost its answer may come again through another node, and so through another
clerk. Such a client names its request (`Idempotency-Key`), and the shard remembers for a day which
request had that name, and what it was answered. These rows lie under the shard's prefix, so they
move with the shard, like its sessions:

===============================  ===================================================
key below the copy's prefix      value
===============================  ===================================================
`i` token                        format, u64 when, digest of the request, its answer
`j` u64 when, token              format; these rows keep the names in order of age
`k`                              format, u64 the shard's age, u64 how many names there are
===============================  ===================================================

*When* is the *age* of the shard at that time, in milliseconds: for how long leaders have served the
shard, as they measured it and said it through the log (`PassTime`). So no node's wall clock has a
say. Every replica forgets the same names, a clock that is wrong makes none forget early, and a
shard does not age while its group is down or while it lies in a backup. The time between a leader's
last `PassTime` and the start of its successor is not counted: a minute or so. So a name may be
known for longer than a day, never for less.

Why a request is done once (C3): the look-up, the write and the record are one command in the log of
one shard, and a command whose shard is not served touches none of them. Two requests of one name
are applied one after the other, and the second finds what the first recorded, a final refusal too.
A shard that has as many names as it may have refuses a new one before anything is done, rather than
forget an old one too early.
"""

from collections.abc import Iterator
from itertools import islice
from struct import Struct
from typing import Final, NamedTuple

from raft.ports import Reader, Rows
from shardkv.protocol.commands import PASS_MS_MAX, TOKEN_BYTES, IdempotencyKey

PASS_SECONDS: Final = 50.0
"""A leader says how much time has passed once it is so much: about once a minute. What has passed
since then goes with the leader."""
KEEP_MS: Final = 24 * 3600 * 1000 + PASS_MS_MAX
"""How long a name is kept: a day, and one `PassTime` more, as a name may be
given just before one."""
NAMES_MAX: Final = 100_000
"""How many names one shard keeps: 12 MB where each is of a single write. With 64 shards that is
room for 74 named requests a second, all day."""

NAMES: Final = b"k"
"""The key, below a shard's prefix, of its age and its number of names."""
_TOKENS: Final = b"i"
_AGES: Final = b"j"
_FORMAT: Final = 1
_FORMAT_BYTE: Final = bytes([_FORMAT])
_HEAD: Final = Struct(">BQ8s")
_WHEN: Final = Struct(">Q")
_STATS: Final = Struct(">BQQ")
_FORGOTTEN_BY_A_NAME: Final = 2
"""How many old names a new one makes the shard forget: more than one, so that old names go faster
than new ones come."""
FORGOTTEN_BY_TIME: Final = 1024
"""How many old names go with one `PassTime`. While there are more, the leader proposes another."""


class OnceRowDamaged(Exception):
    """A row does not read as this version writes it: the replica must stop."""


class ReusedKey(NamedTuple):
    """The name belongs to another request of the last day."""


class ExpiryCursor:
    """How far the names of one copy are forgotten, in the order of their age.

    To look for the oldest name from the front would mean to walk over all that were ever forgotten.
    This only saves that walk: a replica that starts anew begins at the front, and forgets the same
    names.
    """

    __slots__ = ("up_to",)

    def __init__(self) -> None:
        self.up_to = b""  # the key behind the last one that is forgotten


class IdempotencyTable:
    """The names that one shard knows, for the length of one command.

    Args:
        prefix: Of the shard's copy.
        names_max: A shard with so many names refuses a new one.
        forgotten: Kept by the caller for as long as the copy is here.
    """

    def __init__(
        self,
        rows: Rows,
        prefix: bytes,
        names_max: int = NAMES_MAX,
        forgotten: ExpiryCursor | None = None,
    ) -> None:
        self._rows = rows
        self._prefix = prefix
        self._forgotten = ExpiryCursor() if forgotten is None else forgotten
        self._age, self._count = idempotency_stats(rows, prefix)
        self._names_max = names_max

    def recall(self, once: IdempotencyKey, digest: bytes) -> bytes | ReusedKey | None:
        """What the request of this name was answered; None if the name is new, or older than a day.

        Args:
            digest: Of the request, 8 bytes.
        """
        row = self._rows.get(self._prefix + _TOKENS + once.token)
        if row is None:
            return None
        when, known, answer = _decoded(row)
        if when + KEEP_MS <= self._age:
            return None
        return answer if known == digest else ReusedKey()

    def make_room(self) -> bool:
        """Forget a few old names; returns whether there is room for one more."""
        self._forget(_FORGOTTEN_BY_A_NAME)
        self._save()
        return self._count < self._names_max

    def remember(self, once: IdempotencyKey, digest: bytes, answer: bytes) -> None:
        """Remember what the request of this name was answered."""
        key = self._prefix + _TOKENS + once.token
        before = self._rows.get(key)
        if before is not None:  # too old to count, and not forgotten yet
            self._rows.delete(self._age_key(_decoded(before)[0], once.token))
            self._count -= 1
        self._rows.put(key, _HEAD.pack(_FORMAT, self._age, digest) + answer)
        self._rows.put(self._age_key(self._age, once.token), _FORMAT_BYTE)
        self._count += 1
        self._save()

    def pass_time(self, ms: int) -> None:
        """Let the shard be so much older, and forget some of the names that are old now."""
        self._age += ms
        self._forget(FORGOTTEN_BY_TIME)
        self._save()

    def _forget(self, most: int) -> None:
        forgotten = self._forgotten
        old = list(
            islice(expired_idempotency_keys(self._rows, self._prefix, self._age, forgotten), most)
        )
        if len(old) == most:
            forgotten.up_to = old[-1] + b"\0"
        elif self._age >= KEEP_MS:
            forgotten.up_to = _old_end(self._prefix, self._age)
        for key in old:
            self._rows.delete(key)
            self._rows.delete(self._prefix + _TOKENS + key[-TOKEN_BYTES:])
        self._count -= len(old)

    def _save(self) -> None:
        self._rows.put(self._prefix + NAMES, _STATS.pack(_FORMAT, self._age, self._count))

    def _age_key(self, when: int, token: bytes) -> bytes:
        return self._prefix + _AGES + _WHEN.pack(when) + token


class IdempotencyStats(NamedTuple):
    """A shard's age in milliseconds, and how many names it knows."""

    age: int
    names: int


def idempotency_stats(rows: Reader, prefix: bytes) -> IdempotencyStats:
    """The age and the number of names of the shard whose copy has this prefix."""
    row = rows.get(prefix + NAMES)
    if row is None:
        return IdempotencyStats(0, 0)
    if len(row) != _STATS.size or row[0] != _FORMAT:
        raise OnceRowDamaged(
            f"damaged idempotency row: {len(row)} bytes, starting with {row[:16].hex()}"
        )
    _, age, names = _STATS.unpack(row)
    return IdempotencyStats(age, names)


def expired_idempotency_keys(
    rows: Reader, prefix: bytes, age: int, forgotten: ExpiryCursor
) -> Iterator[bytes]:
    """The keys of the names that a shard of this age may forget, the oldest first."""
    if age >= KEEP_MS:
        lo, hi = max(prefix + _AGES, forgotten.up_to), _old_end(prefix, age)
        if lo < hi:
            for key, _ in rows.range(lo, hi):
                yield key


def _old_end(prefix: bytes, age: int) -> bytes:
    """The key behind the last name that a shard of this age may forget."""
    return prefix + _AGES + _WHEN.pack(age - KEEP_MS + 1)


def _decoded(row: bytes) -> tuple[int, bytes, bytes]:
    if len(row) < _HEAD.size or row[0] != _FORMAT:
        raise OnceRowDamaged(
            f"damaged idempotency row: {len(row)} bytes, starting with {row[:16].hex()}"
        )
    _, when, digest = _HEAD.unpack_from(row)
    return when, digest, row[_HEAD.size :]
