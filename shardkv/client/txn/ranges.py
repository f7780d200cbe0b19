"""Range reads in transactions: what a listing returns, and the checks that cover it.

`statemachine/range_checks.py` states the invariant and the rules that the labels refer to. This
module performs no I/O.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.client.engine.arguments import check_version, encode_key
from shardkv.client.selection import select
from shardkv.common.limits import LARGE_TRANSACTION_OPERATIONS_MAX, RANGE_BYTES_MAX, RANGE_KEYS_MAX
from shardkv.common.routing import Routing, pinned_shard
from shardkv.common.types import KeyVersion
from shardkv.errors import InvalidArgument, TransactionCount
from shardkv.protocol.commands import Check, CheckKind, RangeState, ReservedRange
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.internal_keys import RowKind, verdict_on
from shardkv.protocol.lists import ListEntry
from shardkv.protocol.range_checks import digest_of, is_covered, span_of
from shardkv.protocol.wide_checks import bitmap_of, shards_in
from shardkv.util.text import quoted

ADVICE = "narrow the range, or work through it in several transactions with `limit`"


class RangeRead(NamedTuple):
    """A validated range check, before it is divided among the shards.

    Attributes:
        key: The longest prefix of all keys in the range, which decides the permission.
        versions: The keys that the range must hold, in order, each with its version.
        ticket: The ticket of the transaction function that read it, or 0 if there is none.
    """

    key: bytes
    start: bytes
    end: bytes | None
    versions: Sequence[tuple[bytes, int]] = ()
    ticket: int = 0

    @property
    def bounds(self) -> ReservedRange:
        return ReservedRange(self.key, self.start, self.end)

    def merged_with(self, other: "RangeRead") -> "RangeRead | None":
        """Return one check that passes exactly if two checks with the same prefix both do.

        Return None if there is a gap between the ranges, or if they disagree about a key.
        """
        (lo, hi), (other_lo, other_hi) = span_of(*self.bounds), span_of(*other.bounds)
        overlap = max(lo, other_lo), min(hi, other_hi)
        if overlap[0] > overlap[1] or self._between(*overlap) != other._between(*overlap):
            return None
        return self._replace(
            start=min(self.start, other.start),
            end=None if self.end is None or other.end is None else max(self.end, other.end),
            versions=[*other._between(other_lo, lo), *self.versions, *other._between(hi, other_hi)],
        )

    def _between(self, lo: bytes, hi: bytes) -> Sequence[tuple[bytes, int]]:
        versions = self.versions
        return versions[bisect_left(versions, (lo, 0)) : bisect_left(versions, (hi, 0))]

    def checks_by_shard(
        self, routing: Routing, nshards: int, carriers: "Carriers | None" = None
    ) -> list[tuple[ShardId, Check]]:
        """Return checks that cover every shard that can have a key in the range (R1).

        A key that such a check ignores gets one of its own.

        Args:
            carriers: If given, each group gets one wide check instead of one for each shard.
        """
        if carriers is None or pinned_shard(routing, self.key) is not None:
            place, bitmaps = routing, dict.fromkeys(shards_of(self.key, routing, nshards), b"")
        else:
            place, bitmaps = carriers.carrier_of, carriers.bitmaps
        seen: dict[ShardId, list[tuple[bytes, int]]] = {}
        single: list[tuple[ShardId, Check]] = []
        for key, version in self.versions:
            if is_covered(key):
                seen.setdefault(place(key), []).append((key, version))
            else:
                single.append((routing(key), Check(CheckKind.VERSION, key, version)))
        checks = [(at, self._check(seen.get(at, ()), bitmap)) for at, bitmap in bitmaps.items()]
        return checks + single

    def _check(self, versions: Sequence[tuple[bytes, int]], shards: bytes) -> Check:
        state = RangeState(self.start, self.end, len(versions), digest_of(versions), shards)
        return Check(CheckKind.RANGE, self.key, state)


class Carriers:
    """The shard that takes each group's wide checks (`statemachine/wide_locks.py`).

    Args:
        owners: The group of each shard.
        keys: The transaction's other keys. Their shards have parts anyway, so they are preferred.

    Attributes:
        bitmaps: The shards that each carrier covers.
    """

    def __init__(
        self, routing: Routing, owners: tuple[GroupId, ...], keys: Sequence[bytes]
    ) -> None:
        groups = _bitmaps_by_group(owners)
        by_group = {gid: shards_in(bitmap)[-1] for gid, bitmap in groups.items()}
        by_group.update({owners[shard]: shard for shard in map(routing, keys)})
        self._routing, self._owners, self._by_group = routing, owners, by_group
        self.bitmaps = {shard: groups[gid] for gid, shard in by_group.items()}

    def carrier_of(self, key: bytes) -> ShardId:
        return self._by_group[self._owners[self._routing(key)]]


@lru_cache(maxsize=4)
def _bitmaps_by_group(owners: tuple[GroupId, ...]) -> Mapping[GroupId, bytes]:
    groups: dict[GroupId, list[ShardId]] = {}
    for shard, gid in enumerate(owners):
        groups.setdefault(gid, []).append(ShardId(shard))
    return {gid: bitmap_of(shards) for gid, shards in groups.items()}


def shards_of(prefix: bytes, routing: Routing, nshards: int) -> Sequence[ShardId]:
    """Return the shards that can have a key with this prefix."""
    pinned = pinned_shard(routing, prefix)
    return [*map(ShardId, range(nshards))] if pinned is None else [pinned]


def to_range(prefix: Any, start: Any, end: Any, reverse: Any = False) -> RangeRead:
    """Validate the arguments that select a range, and return it without keys."""
    selection = select(prefix, start, end, reverse)
    if selection.scope.startswith(HIDDEN):
        raise InvalidArgument("a transaction cannot read a range of the store's reserved keys")
    return RangeRead(selection.scope, selection.bounds.start, selection.bounds.end)


def to_range_read(at: int, check: Any) -> RangeRead:
    """Validate the `Range` at index `at` of a transaction's checks."""
    read = to_range(check.prefix, check.start, check.end)
    given = {} if check.versions is None else check.versions
    if not isinstance(given, Mapping):
        raise InvalidArgument(
            f"check {at}: versions must map keys to their versions, not be {type(given).__name__}"
        )
    check_key_count(len(given))
    lo, hi = span_of(*read.bounds)
    versions: dict[bytes, int] = {}
    for name, number in given.items():
        key, version = encode_key(name), check_version(number)
        if not lo <= key < hi:
            raise InvalidArgument(f"check {at}: the key {quoted(key)} is outside the range")
        if not version or versions.setdefault(key, version) != version:
            raise InvalidArgument(
                f"check {at}: the key {quoted(key)} needs exactly one version above 0; leave out "
                "a key that must not exist"
            )
    return read._replace(versions=sorted(versions.items()))


def check_key_count(keys: int) -> None:
    if keys > RANGE_KEYS_MAX:
        raise InvalidArgument(
            f"the ranges of a transaction are limited to {RANGE_KEYS_MAX} keys; {ADVICE}"
        )


def check_shard_count(ranges: Sequence[RangeRead], routing: Routing, nshards: int) -> None:
    """Reject ranges that need too many checks, before the work of building those."""
    count = sum([nshards if pinned_shard(routing, each.key) is None else 1 for each in ranges])
    if count > LARGE_TRANSACTION_OPERATIONS_MAX:
        error = TransactionCount(count)
        error.args = (
            f"a transaction is limited to {LARGE_TRANSACTION_OPERATIONS_MAX} checks and writes, "
            f"but its ranges need {count}: each takes one check in each of the {nshards} shards, "
            "unless its prefix has a complete {tag}",
        )
        raise error


def check_totals(keys: int, size: int) -> None:
    check_key_count(keys)
    if size > RANGE_BYTES_MAX:
        raise InvalidArgument(
            f"the ranges of a transaction are limited to {RANGE_BYTES_MAX} bytes of values; "
            f"{ADVICE}"
        )


class ListedRanges:
    """The ranges that one attempt of a transaction function has listed.

    A function may list a range page by page, or repeatedly to take one key after another from it.
    Each key then counts once toward the limits, and the listings share one check.

    Attributes:
        reads: The checks, each with the keys and versions that its range held.
        keys: Every key that was fetched.
        size: The total size of their values, in bytes.
    """

    def __init__(self) -> None:
        self.reads: list[RangeRead] = []
        self.keys: set[bytes] = set()
        self.size = 0
        self._latest: dict[bytes, int] = {}  # The index of the last read of each prefix.

    def add(self, read: RangeRead, rows: Sequence[ListEntry]) -> None:
        """Record a listing, or raise `InvalidArgument` and record nothing."""
        sizes = {row.key: len(row.value or b"") for row in rows if row.key not in self.keys}
        size = self.size + sum(sizes.values())
        check_totals(len(self.keys) + len(sizes), size)
        self.keys.update(sizes)
        self.size = size
        at = self._latest.get(read.key)
        if at is not None and (merged := self.reads[at].merged_with(read)) is not None:
            self.reads[at] = merged
        else:
            self._latest[read.key] = len(self.reads)
            self.reads.append(read)


class RangeListing:
    """One call of `Transaction.list`.

    The caller lists the store with each of `requests`, passes the rows to `add`, and then calls
    `finish`.

    Args:
        written: The transaction's own writes, with None for a delete.

    Attributes:
        stored: The store's rows that the result depends on.
    """

    def __init__(
        self,
        read: RangeRead,
        reverse: bool,
        limit: int | None,
        written: Mapping[bytes, bytes | None],
    ) -> None:
        if limit is not None and (type(limit) is not int or limit < 1):
            raise InvalidArgument(f"limit must be a positive integer or None, not {limit!r:.40}")
        self.range = read
        self._reverse = reverse
        self._limit = limit
        lo, hi = span_of(*read.bounds)
        self._written = {
            key: None if verdict_on(key, value, prefix=read.key) is RowKind.INTERNAL else value
            for key, value in written.items()
            if lo <= key < hi
        }
        self.stored: list[ListEntry] = []
        self._size = 0
        self._received = 0
        self._last: bytes | None = None
        self._kept = 0  # The stored rows that the transaction has not deleted.

    def requests(self) -> Iterator[dict[str, Any]]:
        """Yield the arguments for `Store.list`, until the rows that were added are enough."""
        prefix, start, end = self.range.bounds
        options = {"prefix": prefix, "start": start or None, "end": end, "reverse": self._reverse}
        deletes = [*self._written.values()].count(None)
        while self._limit is None or self._kept < self._limit:
            # Without a limit, the store fetches whole pages. `add` ends a listing that is too long.
            wanted = None if self._limit is None else self._limit - self._kept + deletes
            before = self._received
            yield {**options, "after": self._last, "limit": wanted, "values": True}
            if self._received - before != wanted:
                return

    def add(self, row: ListEntry) -> None:
        self._received += 1
        self._last = row.key
        if self._limit is None or self._kept < self._limit:
            self.stored.append(row)
            self._size += len(row.value or b"")
            check_totals(len(self.stored), self._size)
            if self._written.get(row.key, b"") is not None:
                self._kept += 1

    def finish(self) -> tuple[list[ListEntry], RangeRead]:
        """Return the result, including the transaction's writes, and the check that covers it."""
        rows, read = self.stored, self.range
        if self._written:
            rows = [row for row in rows if row.key not in self._written]
            rows += [
                ListEntry(key, KeyVersion(0), value)
                for key, value in self._written.items()
                if value is not None
            ]
            rows.sort(key=lambda row: row.key, reverse=self._reverse)
        if self._limit is not None and len(rows) >= self._limit:  # R7
            rows = rows[: self._limit]
            last = rows[-1].key
            read = read._replace(start=last) if self._reverse else read._replace(end=last + b"\0")
        lo, hi = span_of(*read.bounds)
        versions = sorted([(row.key, row.version) for row in self.stored if lo <= row.key < hi])
        return rows, read._replace(versions=versions)
