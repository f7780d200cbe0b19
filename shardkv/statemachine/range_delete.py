"""One step of a range delete: a `DeleteRange` command removes the first keys of a shard's range.

A step has the following properties:

1. *It is bounded.* It examines at most `keys_max` keys, and stops early if their values are large.
2. *It is applied at most once* (C3, C5). The session records the count and the next start key like
   the versions of a batch (`batches.py`), so a retry gets the same result from any leader and from
   the shard's next owner. The sum over all steps is therefore exact.
3. *It leaves the same rows as single deletes would*, including tombstones for hinted writes. TTL
   records and file chunks are collected in the same way afterward.
4. *It never passes a key that a transaction has locked*, even one that does not exist yet: its
   client may already have been told that the transaction committed. The step ends before that key.
   If it could make no progress, it is rejected like a single delete, and the client retries.
5. *It touches only keys that start with `prefix`*, whatever `start` and `end` are, so authorizing
   the prefix is sufficient. It skips the internal keys of files and the claims of locks.

Every replica must select the same keys, so the rules in this module are part of command format 6.
"""

from collections.abc import Iterator
from typing import Final

from raft.ports import Reader, Rows
from shardkv.limits import KIB
from shardkv.protocol.commands import DeleteRange
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.locks import is_claim
from shardkv.protocol.range_delete_codec import StepResult
from shardkv.statemachine.rows import DATA, DATA_KEY_BYTES, after_prefix, row_version
from shardkv.statemachine.shard import HeldShard

BYTES_PER_KEY: Final = 4 * KIB
"""A step ends once it has read this many bytes for each key that it may examine."""
_OPEN_BRACE: Final = ord("{")
_AFTER_HIDDEN: Final = after_prefix(HIDDEN)


def delete_step(held: HeldShard, command: DeleteRange, rows: Rows) -> StepResult | None:
    """Delete the first keys of the range. Return None if a lock prevents any progress."""
    base = held.data_prefix
    lo = base + max(command.prefix, command.start)
    hi = held.prefix + after_prefix(DATA + command.prefix)
    if command.end is not None:
        hi = min(hi, base + command.end)
    txns = held.txns
    locked = [key for key in txns.write_locks if lo <= base + key < hi and not _is_protected(key)]
    resume = min(locked) if locked else None
    if resume is not None:
        hi = base + resume

    to_delete: list[bytes] = []
    examined = highest = 0
    bytes_left = command.keys_max * BYTES_PER_KEY
    is_blocked = resume is not None
    has_locks = bool(txns.parts)
    for row_key, row in visible_rows(rows, base, lo, hi):
        key = row_key[DATA_KEY_BYTES:]
        if examined == command.keys_max or bytes_left <= 0:
            resume = key
            break
        if not (_OPEN_BRACE in key and _is_protected(key)):
            if has_locks and txns.is_locked(key):
                resume, is_blocked = key, True
                break
            to_delete.append(key)
            version = row_version(row_key, row)
            if version > highest:
                highest = version
        examined += 1
        bytes_left -= len(row)
    if is_blocked and not examined:
        return None

    held.record_deleted_version(highest, rows)
    is_tracking = held.history.tracks_any
    for key in to_delete:
        rows.delete(base + key)
        if is_tracking:
            held.add_tombstone(key, rows)
    return StepResult(len(to_delete), resume)


def _is_protected(key: bytes) -> bool:
    return key.startswith(HIDDEN) or is_claim(key)


def visible_rows(rows: Reader, base: bytes, lo: bytes, hi: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows in `[lo, hi)` without reading the hidden keys, which may be gigabytes."""
    for begin, end in ((lo, min(hi, base + HIDDEN)), (max(lo, base + _AFTER_HIDDEN), hi)):
        if begin < end:
            yield from rows.range(begin, end)
