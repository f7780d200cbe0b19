"""Range checks, which let a transaction depend on the absence of keys that it cannot name.

**Invariant: at its commit point, every range that a transaction read holds exactly the keys and
versions that it saw.** The client lists a range without locks. At the commit, it sends each shard
the bounds, the number of keys that it saw there, and a digest of their names and versions. The
invariant rests on these rules:

- **R1.** The client checks every shard, even those in which it saw no key. Only a prefix with a
  complete `{tag}` needs no more than one.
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
from itertools import chain
from typing import Final

from raft.disk.range_heads import Range, heads
from raft.ports import Reader
from shardkv.common.limits import MIB, RANGE_BYTES_MAX, RANGE_KEYS_MAX
from shardkv.common.types import Code
from shardkv.group.statemachine.rows import DATA_KEY_BYTES, after_prefix, row_version
from shardkv.protocol.commands import RangeState
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.indexes import ENTRY
from shardkv.protocol.range_checks import digest_of, is_covered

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


class RangeChecker:
    """Evaluates the range checks of one command, whose cost it bounds.

    Args:
        ranges: The row keys that bound each check, in the order of the calls to `check`.
    """

    __slots__ = ("_bytes_left", "_heads", "_ranges", "_rows", "_rows_left")

    def __init__(self, rows: Reader, ranges: Sequence[Range]) -> None:
        self._rows = rows
        self._ranges = ranges
        # One call for all shards costs a third of separate scans. It never affects a result.
        firsts = [(lo, max(lo, min(hi, lo[:DATA_KEY_BYTES] + HIDDEN))) for lo, hi in ranges]
        self._heads = heads(rows, firsts, HEAD_ROWS, HEAD_BYTES)
        self._rows_left = ROWS_MAX
        self._bytes_left = BYTES_MAX

    def check(self, at: int, expected: RangeState) -> Code:
        """Return OK, CHECK_FAILED or RANGE_TOO_LARGE. It stops at the first key too many."""
        found: list[tuple[bytes, int]] = []
        for row_key, row in self._rows_in(at):
            key = row_key[DATA_KEY_BYTES:]
            if is_covered(key):
                if len(found) == expected.keys:
                    return Code.CHECK_FAILED
                found.append((key, row_version(row_key, row)))
            self._rows_left -= 1
            self._bytes_left -= len(row)
            if self._rows_left < 0 or self._bytes_left < 0:
                return Code.RANGE_TOO_LARGE
        digest = digest_of(found) if found else b""
        return (
            _OK if len(found) == expected.keys and digest == expected.digest else Code.CHECK_FAILED
        )

    def _rows_in(self, at: int) -> Iterable[tuple[bytes, bytes]]:
        lo, hi = self._ranges[at]
        base = lo[:DATA_KEY_BYTES]
        if lo.startswith(ENTRY, DATA_KEY_BYTES) and hi.startswith(ENTRY, DATA_KEY_BYTES):
            return self._rows.range(lo, hi) if lo < hi else ()
        if at >= len(self._heads):
            return visible_rows(self._rows.range, base, lo, hi)
        rows, is_complete, _ = self._heads[at]
        if is_complete and hi <= base + HIDDEN:
            return rows
        rest = max(lo, base + HIDDEN) if is_complete else rows[-1][0] + b"\0"
        return chain(rows, visible_rows(self._rows.range, base, rest, hi))


def visible_rows(scan: Scan, base: bytes, lo: bytes, hi: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Scan `[lo, hi)` without reading the hidden keys, which may be gigabytes."""
    for begin, end in ((lo, min(hi, base + HIDDEN)), (max(lo, base + _AFTER_HIDDEN), hi)):
        if begin < end:
            yield from scan(begin, end)
