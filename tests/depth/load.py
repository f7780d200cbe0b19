"""A mixed load from one client, with a model of every key that the cluster must contain.

A key is never reused after it was deleted, so a later write cannot hide that it has returned.
"""

import hashlib
import time
from collections import Counter
from dataclasses import dataclass, field
from random import Random
from threading import Event
from typing import Final, NamedTuple

import shardkv

BUCKETS: Final = 60
BUCKET_KEYS: Final = 2500
"""The load keeps the buckets at about this size, which takes about 200 MB of tables on each node.
LevelDB uses level 3 once levels 1 and 2 hold 110 MiB."""
KEY_PADDING_BYTES: Final = 600
"""Long keys make it likely that a table ends right after a tombstone."""
VALUE_SIZES: Final = {(0, 100): 600, (100, 1000): 1100, (1024, 4000): 300, (130_000, 200_000): 1}
"""The weight of each range of sizes. The last two go to batch files and to files of their own."""
CALL_KEYS: Final = 400
BYTES_PER_SECOND: Final = 1_500_000
"""The limit on writes after the first fill. It lets snapshot transfers catch up on two cores."""
LONG_TTL: Final = 86_400
CONSTANT: Final = "constant/"
"""The prefix of keys that never change, so that every export and backup must have them all."""
POOL: Final = Random(0).randbytes(1_000_000)


class Stored(NamedTuple):
    """A key's version, and where its value is in `POOL`."""

    version: int
    start: int
    size: int

    @property
    def value(self) -> bytes:
        return POOL[self.start : self.start + self.size]


@dataclass
class Bucket:
    """The keys under one prefix."""

    prefix: str
    keys: dict[str, Stored] = field(default_factory=dict)
    """The keys that must exist."""
    expiring: dict[str, float] = field(default_factory=dict)
    """The earliest expiry time of each key with a short TTL that has not yet been seen absent."""


class MixedLoad:
    """The only writer of a cluster. No call may fail, so its client needs a long timeout."""

    def __init__(self, kv: shardkv.Store, seed: int) -> None:
        self._kv = kv
        self._rng = Random(seed)
        self._buckets = [Bucket(f"data/{number:02}/") for number in range(BUCKETS)]
        self._keys_created = 0
        self.constant = Bucket(CONSTANT)
        self.written_bytes = 0
        self.counts = Counter[str]()
        """The number of keys that each kind of operation has affected."""

    def fill(self) -> None:
        self._put(self.constant, self._new_keys(self.constant))
        while self.live_keys < BUCKETS * BUCKET_KEYS:
            self._put_new_keys()

    def run(self, stop: Event) -> None:
        """Run random operations until `stop` is set."""
        weights = {
            self._overwrite_keys: 8,
            self._delete_keys: 8,
            self._give_short_ttls: 4,
            self._give_long_ttls: 1,
            self._delete_prefix: 1,
            self._check_random_bucket: 1,
        }
        while not stop.is_set():
            began, written = time.monotonic(), self.written_bytes
            if self.live_keys < BUCKETS * BUCKET_KEYS:
                self._put_new_keys()
            else:
                (operation,) = self._rng.choices(list(weights), list(weights.values()))
                operation()
            stop.wait(began + (self.written_bytes - written) / BYTES_PER_SECOND - time.monotonic())

    @property
    def live_keys(self) -> int:
        return sum(len(bucket.keys) for bucket in self._buckets)

    # Writes

    def _new_keys(self, bucket: Bucket) -> list[str]:
        first = self._keys_created
        self._keys_created += CALL_KEYS
        hashes = (hashlib.shake_128(b"%d" % number) for number in range(first, first + CALL_KEYS))
        return [bucket.prefix + each.hexdigest(KEY_PADDING_BYTES // 2) for each in hashes]

    def _choose_keys(self) -> tuple[Bucket, list[str]]:
        bucket = self._rng.choice(self._buckets)
        return bucket, self._rng.sample(list(bucket.keys), min(CALL_KEYS, len(bucket.keys)))

    def _put(self, bucket: Bucket, keys: list[str], ttl: float | None = None) -> None:
        ranges = self._rng.choices(list(VALUE_SIZES), list(VALUE_SIZES.values()), k=len(keys))
        sizes = [self._rng.randrange(*size_range) for size_range in ranges]
        writes = {
            key: Stored(0, self._rng.randrange(len(POOL) - size), size)
            for key, size in zip(keys, sizes, strict=True)
        }
        versions = self._kv.put_many({key: write.value for key, write in writes.items()}, ttl=ttl)
        for key, write in writes.items():
            bucket.keys[key] = write._replace(version=versions[key])
        self.written_bytes += sum(map(len, keys)) + sum(sizes)

    def _put_new_keys(self) -> None:
        bucket = min(self._rng.sample(self._buckets, 3), key=lambda each: len(each.keys))
        self._put(bucket, self._new_keys(bucket))
        self.counts["created"] += CALL_KEYS

    def _overwrite_keys(self) -> None:
        bucket, keys = self._choose_keys()
        self._put(bucket, keys)
        self.counts["overwritten"] += len(keys)

    def _give_long_ttls(self) -> None:
        self._put(*self._choose_keys(), ttl=LONG_TTL)

    def _give_short_ttls(self) -> None:
        bucket, keys = self._choose_keys()
        ttl = self._rng.uniform(1, 20)
        bucket.expiring |= dict.fromkeys(keys, time.monotonic() + ttl)
        self._put(bucket, keys, ttl)
        for key in keys:
            del bucket.keys[key]

    def _delete_keys(self) -> None:
        bucket, keys = self._choose_keys()
        existed = self._kv.delete_many(keys)
        assert all(existed.values()), f"some keys under {bucket.prefix} were already absent"
        for key in keys:
            del bucket.keys[key]
        self.written_bytes += sum(map(len, keys))
        self.counts["deleted"] += len(keys)

    def _delete_prefix(self) -> None:
        bucket = self._rng.choice(self._buckets)
        self._check(bucket)  # The delete would remove the evidence.
        deleted = self._kv.delete_prefix(bucket.prefix)
        assert len(bucket.keys) <= deleted <= len(bucket.keys) + len(bucket.expiring)
        bucket.keys.clear()
        bucket.expiring.clear()
        self.counts["deleted by prefix"] += deleted

    # Checks

    def _check_random_bucket(self) -> None:
        self._check(self._rng.choice(self._buckets))

    def _check(self, bucket: Bucket) -> None:
        """Compare the keys, values and versions under a prefix with the model."""
        rows = {row.key.decode(): row for row in self._kv.list(bucket.prefix, values=True)}
        now = time.monotonic()
        for key in bucket.expiring.keys() - rows.keys():
            assert bucket.expiring.pop(key) <= now, f"{key[:24]} has expired early"
            self.counts["expired"] += 1
        revived = [key[:24] for key in rows.keys() - bucket.keys.keys() - bucket.expiring.keys()]
        assert not revived, f"deleted or expired keys have returned: {revived}"
        for key, stored in bucket.keys.items():
            assert key in rows, f"{key[:24]} is lost"
            is_same = (rows[key].version, rows[key].value) == (stored.version, stored.value)
            assert is_same, f"{key[:24]} has the wrong value or version"

    def have_all_ttls_expired(self) -> bool:
        for bucket in self._buckets:
            if bucket.expiring:
                self._check(bucket)
        return not any(bucket.expiring for bucket in self._buckets)

    def check_every_key(self) -> None:
        """Compare the whole cluster with the model. All short TTLs must have expired."""
        for bucket in (self.constant, *self._buckets):
            self._check(bucket)
        assert self._kv.count() == self.live_keys + len(self.constant.keys)
