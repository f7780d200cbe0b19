"""One bounded step of a size scan over a replica's rows.

Invariant: a step counts exactly the keys between each shard's cursor and the cursor that it
returns, and only in shards that the replica serves at that moment. It never yields to the event
loop. However a scan is divided among replicas and groups, it therefore counts a key that exists
throughout exactly once, and never counts the staged or leftover rows of a migration.
"""

from collections.abc import Iterator, Sequence
from heapq import nsmallest
from typing import Final

from shardctrler.types import ShardId
from shardkv.file_errors import FileDamaged
from shardkv.group.server.group import GroupServer
from shardkv.group.statemachine.range_delete import visible_rows
from shardkv.group.statemachine.rows import DATA_KEY_BYTES, ROW_OVERHEAD_BYTES
from shardkv.limits import KIB, MIB
from shardkv.protocol.files import HEAD, decode_head
from shardkv.protocol.usage import ScanOptions, ScanReply, ShardScanResult
from shardkv.types import Answer

STEP_ROWS_MAX: Final = 1000
STEP_BYTES_MAX: Final = 2 * MIB
"""A step ends once it has read this many bytes of values."""
STEP_KEY_BYTES_MAX: Final = 256 * KIB
"""A step ends once it has read this many bytes of keys, which limits the size of the reply."""
_FILE_BYTES_MAX: Final = 2**50
"""A larger size in a file's head is invalid. The sum over a step then always fits in 63 bits."""


def scan_step(
    server: GroupServer, options: ScanOptions, cursors: Sequence[tuple[int, bytes]]
) -> ScanReply:
    """Scan the shards in order, each after its cursor, until the step's budget is spent."""
    shards = [ShardId(shard) for shard, _ in cursors]
    spans = server.machine.spans(shards, [after or None for _, after in cursors], options.prefix)
    step = _ScanStep(options)
    results: list[ShardScanResult] = []
    for shard, span in zip(shards, spans, strict=True):
        if isinstance(span, Answer):
            refusal = server.machine.with_owner_hint(span, shard)
            results.append(ShardScanResult(refusal=(refusal.code, *refusal.details)))
            continue
        lo, hi = span
        rows = visible_rows(server.replica.store.reader, lo[:DATA_KEY_BYTES], lo, hi)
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

    def __init__(self, options: ScanOptions) -> None:
        self.prefixes: dict[bytes, list[int]] = {}  # The number of keys, and their size.
        self.sizes: list[tuple[int, bytes]] = []  # Sizes are negated, so the largest sorts first.
        self._options = options
        self._value_bytes = self._key_bytes = 0

    def read(self, rows: Iterator[tuple[bytes, bytes]]) -> ShardScanResult:
        """Count the rows of one shard until they end or the budget is spent."""
        keys = total = file_total = 0
        for row_key, row in rows:
            key = row_key[DATA_KEY_BYTES:]
            stored, chunked = len(row) - ROW_OVERHEAD_BYTES, 0
            if row.startswith(HEAD, ROW_OVERHEAD_BYTES):
                stored, chunked = _file_sizes(row[ROW_OVERHEAD_BYTES:])
            size = len(key) + stored + chunked
            keys = keys + 1
            total = total + size - chunked
            file_total = file_total + chunked
            totals = self.prefixes.setdefault(grouping_prefix(key, self._options), [0, 0])
            totals[0] += 1
            totals[1] += size
            self.sizes.append((-size, key))
            self._key_bytes += len(key)
            self._value_bytes += len(row)
            if (
                len(self.sizes) >= STEP_ROWS_MAX
                or self._value_bytes >= STEP_BYTES_MAX
                or self._key_bytes >= STEP_KEY_BYTES_MAX
            ):
                return ShardScanResult(keys, total, file_total, key)
        return ShardScanResult(keys, total, file_total)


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
