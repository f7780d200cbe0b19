"""Range checks, which let a transaction depend on the absence of keys that it cannot name.

**Invariant: at its commit point, every range that a transaction read holds exactly the keys and
versions that it saw.** The client lists a range without locks. At the commit, it sends each group
the bounds, the number of keys that it saw there, and a digest of their names and versions. That is
a *wide* check (`wide_locks.py`). While shards move, each shard gets a check of its own instead. The
invariant rests on these rules:

- **R1.** The client's checks cover every shard, even those in which it saw no key. Only a prefix
  with a complete `{tag}` needs no more than one.
- **R2.** The digest covers keys and versions. The highest version alone would miss a delete.
- **R3.** A check conflicts with another transaction's prepared write in the range, even of a key
  that does not exist yet, because that transaction may already have committed.
- **R4.** A `Prepare` locks the range until its `Finish`. The lock blocks every write of a key in
  the range, including inserts. Range locks do not exclude each other, and the pieces of one
  transaction never conflict.
- **R5.** It also blocks expiry and range deletes.
- **R6.** The lock is part of the prepared row, so it survives a restart and moves with the shard.
- **R7.** If a listing reached its `limit`, the checked range ends at the last key that it returned.
  Otherwise, the whole range is checked.
- **R8.** A read-only transaction checks and locks too. Listing twice would miss a key that moves to
  another shard and back.

This module evaluates the checks. `transaction_table.py` has the locks, and
`shardkv/client/txn/ranges.py` the client's rules. `server/reservations.py` only adds fairness.
`protocol/range_checks.py` defines the digest, and `server/admission/weights.py` the cost.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from itertools import chain
from typing import Final

from raft.disk.range_heads import Range, heads
from raft.disk.stored_rows import resolved, stored_rows
from raft.ports import Reader, Rows
from shardkv.common.limits import MIB, RANGE_BYTES_MAX, RANGE_KEYS_MAX
from shardkv.common.types import Code
from shardkv.group.statemachine.key_directory import read_in_batch
from shardkv.group.statemachine.ownership import OwnedShards
from shardkv.group.statemachine.rows import DATA_KEY_BYTES, after_prefix, row_version
from shardkv.protocol.commands import Check, Participant, RangeState
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.indexes import ENTRY
from shardkv.protocol.range_checks import Span, checked_spans, digest_of, is_covered, span_of
from shardkv.protocol.wide_checks import shards_in, wide_shards

ROWS_MAX: Final = 2 * RANGE_KEYS_MAX
"""The rows that the checks of one command may read, including the internal ones that they skip."""
BYTES_MAX: Final = RANGE_BYTES_MAX + 2 * MIB
"""The same in bytes. It allows for the rows' headers, and for a value that has been added."""
HEAD_ROWS: Final = 16
HEAD_BYTES: Final = MIB
"""How much is read in advance, of each range and of all together."""
_OK: Final = Code.OK  # looking up an enum member takes 60 ns
_AFTER_HIDDEN: Final = after_prefix(HIDDEN)

Scan = Callable[[bytes, bytes], Iterator[tuple[bytes, bytes]]]
"""Returns the rows between two keys."""


type _Found = tuple[bytes, int, int]
"""A key in a range, its version if the check covers it or else 0, and the size of its row."""


class RangeChecker:
    """Evaluates the range checks of one command in their order, and bounds their cost."""

    __slots__ = ("_bytes_left", "_machine", "_narrow", "_rows", "_rows_left")

    def __init__(self, machine: OwnedShards, rows: Rows, parts: Sequence[Participant]) -> None:
        self._machine = machine
        self._rows = rows
        self._narrow = _scan_each(rows, _narrow_ranges(machine, parts))
        self._rows_left = ROWS_MAX
        self._bytes_left = BYTES_MAX

    def check(self, prefix: bytes, expected: RangeState) -> Code:
        """Return OK, CHECK_FAILED or RANGE_TOO_LARGE. It stops at the first key too many."""
        found: list[tuple[bytes, int]] = []
        for key, version, size in self._contents(prefix, expected):
            if version:
                if len(found) == expected.keys:
                    return Code.CHECK_FAILED
                found.append((key, version))
            self._rows_left -= 1
            self._bytes_left -= size
            if self._rows_left < 0 or self._bytes_left < 0:
                return Code.RANGE_TOO_LARGE
        digest = digest_of(found) if found else b""
        return (
            _OK if len(found) == expected.keys and digest == expected.digest else Code.CHECK_FAILED
        )

    def _contents(self, prefix: bytes, state: RangeState) -> Iterator[_Found]:
        """Return a check's keys in order. The directory and the shards give the same (S13)."""
        machine, rows, shards = self._machine, self._rows, shards_in(state.shards)
        if not shards:
            return _summarize(rows, next(self._narrow))
        lo, hi = span_of(prefix, state.start, state.end)
        if machine.is_directory_exact and len(shards) == len(machine.stored):
            return (
                (key, version if is_covered(key) else 0, size)
                for begin, end in _visible_spans(lo, hi)
                for key, version, size in read_in_batch(rows, begin, end, state.keys + 1)
            )
        scans = [
            stored_rows(rows, base + begin, base + end)
            for base in [machine.shards[shard].data_prefix for shard in shards]
            for begin, end in _visible_spans(lo, hi)
        ]
        return _summarize(rows, merge(*scans, key=lambda row: row[0][DATA_KEY_BYTES:]))


def _summarize(reader: Reader, rows: Iterable[tuple[bytes, bytes]]) -> Iterator[_Found]:
    for row_key, stored in rows:
        key, row = row_key[DATA_KEY_BYTES:], resolved(reader, row_key, stored)
        yield key, row_version(row_key, row) if is_covered(key) else 0, len(row)


def _visible_spans(lo: bytes, hi: bytes) -> list[Span]:
    """Return the parts of a range that its check reads. Only a query's has hidden keys."""
    if lo.startswith(ENTRY) and hi.startswith(ENTRY):
        spans = [(lo, hi)]
    else:
        spans = [(lo, min(hi, HIDDEN)), (max(lo, _AFTER_HIDDEN), hi)]
    return [(begin, end) for begin, end in spans if begin < end]


def _narrow_ranges(machine: OwnedShards, parts: Sequence[Participant]) -> list[Range]:
    """Return the row keys that bound each check of a single shard."""
    found: list[Range] = []
    last: Sequence[Check] = ()
    spans: Sequence[Span] = ()
    for shard, checks, _ in parts:
        if checks is not last:  # The shards without keys share their checks (`write_codec.py`).
            last, spans = (
                checks,
                checked_spans([each for each in checks if not wide_shards([each])]),
            )
        base = machine.shards[shard].data_prefix
        found += [(base + lo, base + hi) for lo, hi in spans]
    return found


def _scan_each(reader: Reader, ranges: Sequence[Range]) -> Iterator[Iterable[tuple[bytes, bytes]]]:
    """Yield the rows that the check of each of these ranges reads."""
    # One call for all shards costs a third of separate scans. It never affects a result.
    firsts = [(lo, max(lo, min(hi, lo[:DATA_KEY_BYTES] + HIDDEN))) for lo, hi in ranges]
    read = heads(reader, firsts, HEAD_ROWS, HEAD_BYTES)
    for at, (lo, hi) in enumerate(ranges):
        base = lo[:DATA_KEY_BYTES]
        if lo.startswith(ENTRY, DATA_KEY_BYTES) and hi.startswith(ENTRY, DATA_KEY_BYTES):
            yield reader.range(lo, hi) if lo < hi else ()
        elif at >= len(read):
            yield visible_rows(reader.range, base, lo, hi)
        elif read[at].is_complete and hi <= base + HIDDEN:
            yield read[at].rows
        else:
            rows, is_complete, _ = read[at]
            rest = max(lo, base + HIDDEN) if is_complete else rows[-1][0] + b"\0"
            yield chain(rows, visible_rows(reader.range, base, rest, hi))


def visible_rows(scan: Scan, base: bytes, lo: bytes, hi: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Scan `[lo, hi)` without reading the hidden keys, which may be gigabytes."""
    for begin, end in ((lo, min(hi, base + HIDDEN)), (max(lo, base + _AFTER_HIDDEN), hi)):
        if begin < end:
            yield from scan(begin, end)
