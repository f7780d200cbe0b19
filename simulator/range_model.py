"""The reference model of range checks: which keys of the map a checked range holds.

- X9: When a transaction commits, every range that it checked holds, in all shards of the map,
  exactly the keys and versions that its client saw.

The model shares no code with the range checks of the client or the state machine. It implements
the wire format of the digest again, and it decides whether a key is in a range by comparing the key
with the check's fields instead of computing bounds. A query checks a range of entries, which the
model computes from the records (`index_model.py`).
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Collection, Iterable, Iterator
from hashlib import blake2b
from itertools import islice
from typing import NamedTuple

from shardkv.common.limits import RANGE_BYTES_MAX, RANGE_KEYS_MAX
from shardkv.protocol.commands import Check, RangeState
from shardkv.protocol.indexes import ENTRY
from shardkv.protocol.internal_keys import SIBLING_ROW, form_of
from simulator.commit_checker import State
from simulator.index_model import IndexModel, find_complete

Contents = list[tuple[bytes, int]]
"""Keys in order, each with its version."""


class KeyRange(NamedTuple):
    """The keys that start with `prefix` and satisfy `start <= key < end`."""

    prefix: bytes
    start: bytes
    end: bytes | None

    def spans(self, key: bytes) -> bool:
        is_before_end = self.end is None or key < self.end
        return key.startswith(self.prefix) and key >= self.start and is_before_end

    def covers(self, key: bytes) -> bool:
        """Return whether a check or a lock of this range applies to a key."""
        return self.spans(key) and (form_of(key) in (None, SIBLING_ROW) or key.startswith(ENTRY))


class RangeClaim(NamedTuple):
    """What a client says that some shards hold in a range. Only a wide check has several."""

    shards: tuple[int, ...]
    range: KeyRange
    keys: int
    digest: bytes


def split_checks(shard: int, checks: Iterable[Check]) -> tuple[list[Check], list[RangeClaim]]:
    """Separate a shard's checks of single keys from its checks of ranges."""
    of_keys, of_ranges = [], []
    for check in checks:
        if isinstance(state := check.operand, RangeState):
            where = KeyRange(check.key, state.start, state.end)
            bits = int.from_bytes(state.shards, "little") or 1 << shard
            shards = tuple(at for at in range(bits.bit_length()) if bits >> at & 1)
            of_ranges.append(RangeClaim(shards, where, state.keys, state.digest))
        else:
            of_keys.append(check)
    return of_keys, of_ranges


class RangeModel:
    """Evaluates range checks in the map.

    Args:
        keys: Every key that the map knows, in the order in which it learned them. It only grows.
        state_of: Returns the state of a key in the map.
        shard_of: Returns the shard of a key.
    """

    def __init__(
        self,
        keys: Collection[bytes],
        state_of: Callable[[bytes], State],
        shard_of: Callable[[bytes], int],
    ) -> None:
        self._keys, self._state_of, self.shard_of = keys, state_of, shard_of
        self._sorted: dict[int, list[bytes]] = {}  # Built on demand: most runs check no range.
        self._indexed = 0
        self.indexes = IndexModel(state_of, shard_of)

    def _index_new_keys(self) -> None:
        if self._indexed < len(self._keys):
            for key in islice(self._keys, self._indexed, None):
                insort(self._sorted.setdefault(self.shard_of(key), []), key)
            self._indexed = len(self._keys)

    def rows(self, shard: int, where: KeyRange) -> Iterator[tuple[bytes, bytes, int]]:
        """Yield the keys that exist in a shard's range, including internal ones."""
        if where.prefix.startswith(ENTRY):
            yield from sorted(self._entries(shard, where))
            return
        self._index_new_keys()
        keys = self._sorted.get(shard, [])
        for at in range(bisect_left(keys, max(where.prefix, where.start)), len(keys)):
            if not where.spans(keys[at]):
                return
            value, version = self._state_of(keys[at])
            if value is not None:
                yield keys[at], value, version

    def _entries(self, shard: int, where: KeyRange) -> Iterator[tuple[bytes, bytes, int]]:
        if (index := self.indexes.named_by(shard, where.prefix)) is not None:
            for key, value, version in self.rows(shard, KeyRange(index.prefix, b"", None)):
                for entry in filter(where.spans, index.entries(key, value)):
                    yield entry, key, version

    def is_predictable(self, claim: RangeClaim) -> bool:
        """Return False for entries that the shard may have deleted in part, after a drop."""
        prefix, stored = claim.range.prefix, self.indexes.stored
        return not prefix.startswith(ENTRY) or all(
            find_complete(stored.get(shard, ()), prefix) is not None for shard in claim.shards
        )

    def find_dropped_index(self, claims: Iterable[RangeClaim]) -> str:
        """Describe a claim about an index that the map does not have, or return ""."""
        for claim in claims:
            prefix = claim.range.prefix
            for shard in claim.shards if prefix.startswith(ENTRY) else ():
                if find_complete(self.indexes.committed(shard), prefix) is None:
                    return f"the index of {claim} has been dropped"
        return ""

    def contents(self, shard: int, where: KeyRange) -> Contents:
        return [(key, version) for key, _, version in self.rows(shard, where) if where.covers(key)]

    def find_false_claim(self, claims: Iterable[RangeClaim]) -> str:
        """Describe a claim that does not hold in the map, or return "" if all do."""
        for claim in claims:
            found = sorted(row for at in claim.shards for row in self.contents(at, claim.range))
            if (len(found), _digest(found)) != (claim.keys, claim.digest):
                return f"{claim} does not match the map, which has {found!r:.400}"
        return ""

    def find_unchecked_key(self, claims: Iterable[RangeClaim]) -> str:
        """Describe a key in a range whose shard a whole transaction did not check, or return ""."""
        checked: dict[KeyRange, set[int]] = {}
        for claim in claims:
            checked.setdefault(claim.range, set()).update(claim.shards)
        for where, shards in checked.items():
            self._index_new_keys()
            for shard in sorted(self._sorted.keys() - shards):
                if found := self.contents(shard, where):
                    return f"it did not check {where} in shard {shard}, which has {found!r:.400}"
        return ""

    def exceed_limits(self, claims: Iterable[RangeClaim]) -> bool:
        """Return whether ranges hold more than a transaction may list, counting internal rows."""
        sizes = [
            len(value)
            for each in claims
            for shard in each.shards
            for _, value, _ in self.rows(shard, each.range)
        ]
        return len(sizes) > RANGE_KEYS_MAX or sum(sizes) > RANGE_BYTES_MAX


def _digest(contents: Contents) -> bytes:
    if not contents:
        return b""
    hashed = blake2b(digest_size=16)
    for key, version in contents:
        hashed.update(f"{version} {len(key)} ".encode() + key)
    return hashed.digest()
