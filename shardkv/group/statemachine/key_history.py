"""Tombstones and last writers of the keys that accept hinted writes.

A hinted write can use a key's version to detect that an existing key has changed. The version does
not reveal whether an absent key was created and deleted in the meantime, or whether the same client
made the last change. A shard records both for the prefixes that it *tracks*, which are those of the
`hinted_handoff_prefixes` setting. Other keys have no overhead.

=========================  ======================================================================
key below the shard        value, after a format byte
=========================  ======================================================================
`g`                        for each tracked prefix: u64 horizon when tracking began, u16 length,
                           the prefix
`w` key                    u64 version, writer and counter of the key's last stamped put
`h` u16 bucket             u64 highest evicted version, then the tombstones, oldest first: 8-byte
                           hash of the key, u64 version, writer and counter
=========================  ======================================================================

The tombstone table has a fixed size, so it needs no clock and no garbage collection. A full bucket
evicts its oldest tombstone and keeps only the highest version that it has evicted.

Invariant: `last_delete(key)` is never below the version of the key's last delete. An eviction, or a
delete from before tracking began, can only cause an overestimate. That may turn a hinted write into
a sibling unnecessarily, but never lets one resurrect a deleted key.
"""

from collections.abc import Sequence
from hashlib import blake2b
from struct import Struct
from typing import Final

from raft.ports import Reader, Rows
from shardkv.group.statemachine.rows import RowDamaged
from shardkv.protocol.commands import NO_STAMP, WriteStamp

BUCKETS: Final = 1024
BUCKET_TOMBSTONES: Final = 8
"""With `BUCKETS`, limits the table to about 270 KiB per shard. Both are part of the format."""

_FORMAT: Final = 1
_HASH_BYTES: Final = 8
_PREFIX: Final = Struct(">QH")
_WRITER: Final = Struct(">BQQQ")
_BUCKET: Final = Struct(">BQ")
_TOMBSTONE: Final = Struct(">8sQQQ")


class KeyHistory:
    """The history of the tracked keys of one shard copy.

    Args:
        prefix: The row prefix of the shard copy.
    """

    __slots__ = ("_horizons", "_prefix", "_tracked")

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._horizons: dict[bytes, int] = {}  # for each prefix, the horizon when tracking began
        self._tracked: tuple[bytes, ...] = ()

    def load(self, rows: Reader) -> None:
        """Read the tracked prefixes when the group begins to serve the shard."""
        key = self._prefix + b"g"
        row = rows.get(key) or bytes([_FORMAT])
        self._horizons, at = {}, 1
        while at + _PREFIX.size <= len(row):
            since, length = _PREFIX.unpack_from(row, at)
            at += _PREFIX.size + length
            self._horizons[row[at - length : at]] = since
        if row[0] != _FORMAT or at != len(row):
            raise RowDamaged(key, row)
        self._tracked = tuple(self._horizons)

    @property
    def tracks_any(self) -> bool:
        return bool(self._tracked)

    def is_tracked(self, key: bytes) -> bool:
        return key.startswith(self._tracked)

    def track(self, rows: Rows, prefixes: Sequence[bytes], horizon: int) -> None:
        """Track these prefixes too. `horizon` is the shard's highest deleted version."""
        for prefix in prefixes:
            self._horizons.setdefault(prefix, horizon)
        self._tracked = tuple(self._horizons)
        fields = [_PREFIX.pack(since, len(each)) + each for each, since in self._horizons.items()]
        rows.put(self._prefix + b"g", bytes([_FORMAT]) + b"".join(fields))

    def record_writer(self, rows: Rows, key: bytes, version: int, stamp: WriteStamp) -> None:
        """Record the writer of this version, if the key is tracked and the writer is known."""
        if stamp.writer and self.is_tracked(key):
            row = _WRITER.pack(_FORMAT, version, stamp.writer, stamp.counter)
            rows.put(self._prefix + b"w" + key, row)

    def record_delete(self, rows: Rows, key: bytes, version: int, stamp: WriteStamp) -> None:
        """Record the delete of a tracked key."""
        writer_key = self._prefix + b"w" + key
        if rows.get(writer_key) is not None:
            rows.delete(writer_key)
        bucket_key, key_hash = self._locate(key)
        evicted, tombstones = _read_bucket(rows, bucket_key)
        tombstones.pop(key_hash, None)
        if len(tombstones) == BUCKET_TOMBSTONES:
            evicted = max(evicted, tombstones.pop(next(iter(tombstones)))[0])
        tombstones[key_hash] = (version, stamp)
        packed = [
            _TOMBSTONE.pack(each, at, by.writer, by.counter)
            for each, (at, by) in tombstones.items()
        ]
        rows.put(bucket_key, _BUCKET.pack(_FORMAT, evicted) + b"".join(packed))

    def last_delete(self, rows: Reader, key: bytes) -> int:
        """Return an upper bound on the version of a tracked key's last delete."""
        bucket_key, key_hash = self._locate(key)
        evicted, tombstones = _read_bucket(rows, bucket_key)
        if key_hash in tombstones:
            return tombstones[key_hash][0]
        horizons = [since for prefix, since in self._horizons.items() if key.startswith(prefix)]
        return max(evicted, min(horizons))

    def last_writer(self, rows: Reader, key: bytes, version: int) -> tuple[WriteStamp, bool]:
        """Return the key's last known stamp, and whether that write produced its current state.

        Args:
            version: The key's current version, or 0 if it is absent.
        """
        if not self.is_tracked(key):
            return NO_STAMP, False
        writer_key = self._prefix + b"w" + key
        row = rows.get(writer_key)
        if row is not None:
            if len(row) != _WRITER.size or row[0] != _FORMAT:
                raise RowDamaged(writer_key, row)
            _, put_version, writer, counter = _WRITER.unpack(row)
            return WriteStamp(writer, counter), put_version == version
        bucket_key, key_hash = self._locate(key)
        tombstone = _read_bucket(rows, bucket_key)[1].get(key_hash)
        return (NO_STAMP, False) if tombstone is None else (tombstone[1], version == 0)

    def _locate(self, key: bytes) -> tuple[bytes, bytes]:
        """Return the row key of a key's bucket, and the hash that identifies the key within it."""
        digest = blake2b(key, digest_size=_HASH_BYTES + 2).digest()
        bucket = int.from_bytes(digest[_HASH_BYTES:], "big") % BUCKETS
        return self._prefix + b"h" + bucket.to_bytes(2, "big"), digest[:_HASH_BYTES]


def _read_bucket(rows: Reader, key: bytes) -> tuple[int, dict[bytes, tuple[int, WriteStamp]]]:
    """Return a bucket's highest evicted version and its tombstones, oldest first."""
    row = rows.get(key)
    if row is None:
        return 0, {}
    if len(row) % _TOMBSTONE.size != _BUCKET.size or row[0] != _FORMAT:
        raise RowDamaged(key, row)
    evicted: int = _BUCKET.unpack_from(row)[1]
    return evicted, {
        key_hash: (version, WriteStamp(writer, counter))
        for key_hash, version, writer, counter in _TOMBSTONE.iter_unpack(row[_BUCKET.size :])
    }
