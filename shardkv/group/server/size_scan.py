"""One bounded step of a size scan over a replica's rows.

Invariant: a step counts exactly the keys between each shard's cursor and the cursor that it
returns, and only in shards that the replica serves at that moment. It never yields to the event
loop. However a scan is divided among replicas and groups, it therefore counts a key that exists
throughout exactly once, and never counts the staged or leftover rows of a migration.

A value in a value file is not read, because its reference has its length. Only the head of a stored
file has to be decoded, and a few bytes tell it from other values.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from heapq import nsmallest
from typing import Final

from raft.disk.stored_rows import has_marker, referenced_length, resolved, stored_rows
from raft.ports import Reader
from shardctrler.types import ShardId
from shardkv.common.limits import KIB, MIB
from shardkv.common.types import Answer
from shardkv.errors import FileDamaged
from shardkv.group.server.group import GroupServer
from shardkv.group.statemachine.range_checks import visible_rows
from shardkv.group.statemachine.rows import DATA_KEY_BYTES, ROW_OVERHEAD_BYTES
from shardkv.protocol.files import HEAD, INLINE_BYTES_MAX, decode_head
from shardkv.protocol.indexes import INDEX_ROWS
from shardkv.protocol.usage import ScanOptions, ScanReply, ShardScanResult

STEP_ROWS_MAX: Final = 1000
STEP_BYTES_MAX: Final = 4 * MIB
"""A step ends once it has read this many bytes of values."""
STEP_KEY_BYTES_MAX: Final = 256 * KIB
"""A step ends once it has read this many bytes of keys, which limits the size of the reply."""
MARKER_COST_BYTES: Final = 4 * KIB
"""The cost of checking whether a value in a value file is a head. The disk reads a whole page."""
_HEAD_ROW_BYTES_MAX: Final = INLINE_BYTES_MAX + KIB
"""No client writes a longer head, so a longer row is a plain value."""
_FILE_BYTES_MAX: Final = 2**50
"""A larger size in a file's head is invalid. The sum over a step then always fits in 63 bits."""


def scan_step(
    server: GroupServer, options: ScanOptions, cursors: Sequence[tuple[int, bytes]]
) -> ScanReply:
    """Scan the shards in order, each after its cursor, until the step's budget is spent."""
    shards = [ShardId(shard) for shard, _ in cursors]
    spans = server.machine.spans(shards, [after or None for _, after in cursors], options.prefix)
    reader = server.replica.store.reader
    step = _ScanStep(reader, options)
    results: list[ShardScanResult] = []
    for shard, span in zip(shards, spans, strict=True):
        if isinstance(span, Answer):
            refusal = server.machine.with_owner_hint(span, shard)
            results.append(ShardScanResult(refusal=(refusal.code, *refusal.details)))
            continue
        lo, hi = span
        if options.prefix.startswith(INDEX_ROWS):  # `shardkv indexes` asks for them by name.
            rows = stored_rows(reader, lo, hi)
        else:
            rows = visible_rows(partial(stored_rows, reader), lo[:DATA_KEY_BYTES], lo, hi)
        results.append(step.read(rows))
        if results[-1].after:
            break
    return ScanReply(
        tuple(results),
        tuple([(prefix, keys, size) for prefix, (keys, size) in step.prefixes.items()]),
        tuple([(key, -size) for size, key in nsmallest(options.limit, step.sizes)]),
    )


class _ScanStep:
    """The totals and the remaining budget of one step."""

    def __init__(self, reader: Reader, options: ScanOptions) -> None:
        self.prefixes: dict[bytes, list[int]] = {}  # The number of keys, and their size.
        self.sizes: list[tuple[int, bytes]] = []  # Sizes are negated, so the largest sorts first.
        self._reader = reader
        self._options = options
        self._value_bytes = self._key_bytes = 0

    def read(self, rows: Iterator[tuple[bytes, bytes]]) -> ShardScanResult:
        """Count the rows of one shard until they end or the budget is spent."""
        keys = total = file_total = 0
        for row_key, row in rows:
            key = row_key[DATA_KEY_BYTES:]
            stored, chunked = self._measure(row_key, row)
            size = len(key) + stored + chunked
            keys = keys + 1
            total = total + size - chunked
            file_total = file_total + chunked
            totals = self.prefixes.setdefault(grouping_prefix(key, self._options), [0, 0])
            totals[0] += 1
            totals[1] += size
            self.sizes.append((-size, key))
            self._key_bytes += len(key)
            if (
                len(self.sizes) >= STEP_ROWS_MAX
                or self._value_bytes >= STEP_BYTES_MAX
                or self._key_bytes >= STEP_KEY_BYTES_MAX
            ):
                return ShardScanResult(keys, total, file_total, key)
        return ShardScanResult(keys, total, file_total)

    def _measure(self, row_key: bytes, row: bytes) -> tuple[int, int]:
        """Return the size of a key's content in its row and in chunks, and charge what was read."""
        length = referenced_length(row)
        if length is not None:
            if length > _HEAD_ROW_BYTES_MAX:
                return length - ROW_OVERHEAD_BYTES, 0
            self._value_bytes += MARKER_COST_BYTES
            if not has_marker(self._reader, row_key, row, HEAD, ROW_OVERHEAD_BYTES):
                return length - ROW_OVERHEAD_BYTES, 0
            row = resolved(self._reader, row_key, row)
        self._value_bytes += len(row)
        if row.startswith(HEAD, ROW_OVERHEAD_BYTES):
            return _file_sizes(row[ROW_OVERHEAD_BYTES:])
        return len(row) - ROW_OVERHEAD_BYTES, 0


def grouping_prefix(key: bytes, options: ScanOptions) -> bytes:
    """Return a key up to the last of its first `depth` delimiters after the scan's prefix."""
    prefix, delimiter, depth, _ = options
    rest = key[len(prefix) :].split(delimiter, depth)[-1]
    return key[: len(key) - len(rest)]


def _file_sizes(value: bytes) -> tuple[int, int]:
    """Return the size of a file's content in its head and in chunks.

    Any client can write a value that looks like a head, so an invalid one counts as a plain value.
    """
    try:
        head = decode_head(value)
    except FileDamaged:
        return len(value), 0
    if type(head.inline) is bytes:
        return len(head.inline), 0
    if type(head.size) is int and 0 <= head.size <= _FILE_BYTES_MAX:
        return 0, head.size
    return len(value), 0
