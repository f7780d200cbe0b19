"""The format of a batch file.

    MAGIC | the values, sorted by key | the catalog

The *catalog* is a msgpack array of the fields of `Catalog`. The file's index row is a reference to
it, so its checksum is stored in LevelDB. Reading a value does not need the catalog.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping
from itertools import accumulate
from pathlib import Path
from typing import Final, NamedTuple

import msgpack

from raft.checksum import crc32
from raft.disk.large_values.references import Reference, read_content

MAGIC: Final = b"shardkv batch 1\n"


class Catalog(NamedTuple):
    """The contents of a batch file."""

    keys: list[bytes]
    """The key of each value, in ascending order."""
    offsets: list[int]
    """The start of each value in the file, followed by the end of the last one."""
    checksums: list[int]
    """The CRC-32 of each value."""

    def encode(self) -> bytes:
        encoded: bytes = msgpack.packb(self)
        return encoded

    def locations(self) -> Iterator[tuple[bytes, int, int, int]]:
        """Yield the key, start, end and checksum of each value."""
        return zip(self.keys, self.offsets[:-1], self.offsets[1:], self.checksums, strict=True)

    def key_at(self, offset: int) -> bytes:
        """Return the key of the value that contains the byte at `offset`."""
        return self.keys[bisect_right(self.offsets, offset) - 1]

    def sizes_by_prefix(self, length: int) -> Iterator[tuple[bytes, int]]:
        """Yield each key prefix of this length with the total size of its values."""
        first = 0
        while first < len(self.keys):
            prefix = self.keys[first][:length]
            end = bisect_right(self.keys, prefix, key=lambda key: key[:length])
            yield prefix, self.offsets[end] - self.offsets[first]
            first = end


def encode_file(number: int, rows: Mapping[bytes, bytes]) -> tuple[list[bytes], Catalog, Reference]:
    """Return the pieces of a new file in order, its catalog, and the reference to the catalog."""
    keys = sorted(rows)
    values = [rows[key] for key in keys]
    offsets = list(accumulate(map(len, values), initial=len(MAGIC)))
    catalog = Catalog(keys, offsets, list(map(crc32, values)))
    encoded = catalog.encode()
    location = Reference(number, offsets[-1], len(encoded), crc32(encoded))
    return [MAGIC, *values, encoded], catalog, location


def read_catalog(file: Path, location: Reference) -> Catalog:
    """Return a file's catalog, or raise `ValueDamaged`."""
    return Catalog(*msgpack.unpackb(read_content(file, location)))


def is_intact(content: bytes, location: Reference) -> bool:
    """Return whether a whole file has the expected catalog, and all the values that it lists."""
    encoded = content[location.begin : location.begin + location.length]
    if crc32(encoded) != location.checksum:
        return False
    return all(
        crc32(content[begin:end]) == checksum
        for _, begin, end, checksum in Catalog(*msgpack.unpackb(encoded)).locations()
    )
