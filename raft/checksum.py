"""The CRC-32 of log entries, frames, snapshots and value files.

A node checksums each byte of a bulk load four times. zlib-ng computes the same values as zlib about
six times as fast. It is installed only where it has wheels, so that no compiler is needed.
"""

from collections.abc import Callable

__all__ = ["crc32"]

crc32: Callable[..., int]
try:
    from zlib_ng.zlib_ng import crc32  # type: ignore[no-redef, unused-ignore]
except ImportError:
    from zlib import crc32
