"""LevelDB tuning options for a node's log and data databases."""

from dataclasses import dataclass, replace
from typing import Final

MIB: Final = 1024 * 1024
LARGE_BYTES: Final = 128 * 1024
"""Values of at least this size are stored in separate files. Log entries that batch many small
commands stay below it.
"""
COMPRESSED_CACHE_BYTES: Final = 64 * MIB
"""The size of the block cache with compression, where a hit saves decompressing a block."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LevelDBOptions:
    """The options of one LevelDB database.

    A larger `write_buffer_bytes` increases the amount of WAL that LevelDB may replay at startup.
    """

    write_buffer_bytes: int = 16 * MIB
    cache_bytes: int = 32 * MIB
    block_bytes: int = 16 * 1024
    file_bytes: int = 8 * MIB
    open_files_max: int = 256
    compression: str | None = None
    """Table compression. Large-value files are not compressed, so enabling this keeps new values in
    the tables; existing files remain.
    """
    bloom_filter_bits: int = 0
    """Bloom filter bits per key in newly written tables, or 0 for no filter."""
    large_bytes: int = LARGE_BYTES
    """The minimum size of a value that is stored in its own file. See `large_values/`."""
    batch_value_bytes: int = 1024
    """The minimum size of a value that is stored in a batch file."""
    bulk_value_bytes: int = 256
    """The same during a sustained load. See `bulk_loads.py`."""
    batch_file_bytes: int = LARGE_BYTES
    """A batch gets a file if such values add up to this size. A file costs two more fsyncs."""
    open_batch_files_max: int = 1000


LOG_OPTIONS: Final = LevelDBOptions(cache_bytes=8 * MIB, open_batch_files_max=8)
"""Options for the Raft log, which is written in key order, deleted soon, and read in ranges that
are rarely read twice.
"""
EMBEDDED_LOG_OPTIONS: Final = replace(LOG_OPTIONS, write_buffer_bytes=4 * MIB)
"""The same for an embedded store, whose program waits while LevelDB replays the WAL."""
DATA_OPTIONS: Final = LevelDBOptions(
    write_buffer_bytes=32 * MIB,
    cache_bytes=8 * MIB,
    block_bytes=2048,
    file_bytes=2 * MIB,
    open_files_max=1000,
)
"""Options for state machine data.

- The write buffer rarely fills between two flushes.
- The block cache is small. LevelDB maps the first 1,000 tables into memory and does not cache their
  uncompressed blocks. For further tables, the cache would mostly duplicate the page cache.
- Blocks are small because an uncached read checks a whole block on each level. With 2 million
  keys, a lookup takes a fifth less time than with 4 KiB blocks.
- Bloom filters are off by default, because the iterator used for point reads ignores them. If they
  are enabled, LevelDB's `get` is used instead, and finds a key missing in half the time.
- Files are small because a synced write to the log waits while a table is synced. During
  compaction, its 99th percentile latency is 70 ms instead of 115 ms.
- Compression is off by default. With 1 million keys, trying to compress incompressible values took
  30% of a node's time.
"""
