"""Looks up keys in a table file, without opening its database.

A table is a sequence of blocks of sorted rows, followed by an index block and a footer that locates
it. Each row of the index locates one block, under a key that is at least the block's last one.
"""

import os
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import BinaryIO, Final

from raft.disk.file_formats.encoding import (
    BadFormat,
    Decoder,
    InternalKey,
    decode_internal_key,
    encode_internal_key,
    encode_varint,
    masked_crc32c,
)

MAGIC: Final = (0xDB4775248B80FB57).to_bytes(8, "little")
"""The last bytes of every table."""
FOOTER_BYTES: Final = 48
BLOCK_TRAILER_BYTES: Final = 5
"""A block is followed by a byte for its compression and by a checksum."""
_UNCOMPRESSED, _SNAPPY = 0, 1
_LITERAL, _SHORT_COPY, _COPY = 0, 1, 2  # Snappy's element types; the fourth is a long copy

TableRow = tuple[InternalKey, bytes]


class TableReader:
    """An open table. The constructor and the methods raise `BadFormat` if it is damaged."""

    def __init__(self, file: BinaryIO, size: int) -> None:
        self._file = file
        self._size = size
        footer = self._read(size - FOOTER_BYTES, FOOTER_BYTES)
        if not footer.endswith(MAGIC):
            raise BadFormat("it has no footer")
        fields = Decoder(footer)
        fields.varint()  # the offset and size of the filters' index
        fields.varint()
        self.index: Final = list(self._rows(fields))
        """The upper bound and the location of each block."""

    def block(self, number: int) -> list[TableRow]:
        """Return the rows of the block at this position of `index`."""
        return list(self._rows(Decoder(self.index[number][1])))

    def newest(self, key: bytes) -> TableRow | None:
        """Return the table's newest version of a key, which may be a tombstone."""
        first = bisect_left(self.index, key, key=lambda row: row[0].key)
        for _, location in self.index[first:]:
            for version, value in self._rows(Decoder(location)):
                if version.key >= key:
                    return (version, value) if version.key == key else None
        return None

    def _read(self, offset: int, length: int) -> bytes:
        if not 0 <= offset <= self._size - length:
            raise BadFormat("a block is outside the file")
        data = os.pread(self._file.fileno(), length, offset)
        if len(data) < length:
            raise BadFormat("it is truncated")
        return data

    def _rows(self, location: Decoder) -> Iterator[TableRow]:
        """Yield the rows of the block whose offset and size come next in `location`."""
        offset, size = location.varint(), location.varint()
        stored = self._read(offset, size + BLOCK_TRAILER_BYTES)
        if masked_crc32c(stored[: size + 1]) != int.from_bytes(stored[size + 1 :], "little"):
            raise BadFormat("a block has the wrong checksum")
        if stored[size] not in (_UNCOMPRESSED, _SNAPPY):
            raise BadFormat(f"a block has the unknown compression {stored[size]}")
        block = decompress(stored[:size]) if stored[size] == _SNAPPY else stored[:size]
        restarts = int.from_bytes(block[-4:], "little")  # Their offsets precede this count.
        fields = Decoder(block[: -4 * (restarts + 1)])
        key = b""
        while fields.has_more:
            shared, unshared, value_bytes = fields.varint(), fields.varint(), fields.varint()
            key = key[:shared] + fields.take(unshared)
            yield decode_internal_key(key), fields.take(value_bytes)


def encode_ending(index: Sequence[TableRow], offset: int) -> bytes:
    """Return the index and the footer of a table without filters, to be stored at `offset`."""
    filters, blocks = _encode_block(()), _encode_block(index)
    locations = (
        *(offset, len(filters) - BLOCK_TRAILER_BYTES),
        *(offset + len(filters), len(blocks) - BLOCK_TRAILER_BYTES),
    )
    footer = b"".join(map(encode_varint, locations)).ljust(FOOTER_BYTES - len(MAGIC), b"\0")
    return filters + blocks + footer + MAGIC


def _encode_block(rows: Sequence[TableRow]) -> bytes:
    """Return an uncompressed block and its trailer. No key shares a prefix with the one before."""
    body, restarts = bytearray(), []
    for version, value in rows:
        key = encode_internal_key(version)
        restarts.append(len(body))
        body += b"".join(map(encode_varint, (0, len(key), len(value)))) + key + value
    restarts = restarts or [0]
    body += b"".join(number.to_bytes(4, "little") for number in (*restarts, len(restarts)))
    block = bytes(body) + bytes([_UNCOMPRESSED])
    return block + masked_crc32c(block).to_bytes(4, "little")


def decompress(data: bytes) -> bytes:
    """Decode Snappy's block format, a sequence of literals and of copies from earlier output."""
    fields = Decoder(data)
    expected = fields.varint()
    output = bytearray()
    while fields.has_more:
        upper, kind = divmod(fields.fixed(1), 4)
        if kind == _LITERAL:
            output += fields.take(1 + (upper if upper < 60 else fields.fixed(upper - 59)))
            continue
        if kind == _SHORT_COPY:
            length, distance = 4 + upper % 8, upper // 8 * 256 + fields.fixed(1)
        else:
            length, distance = 1 + upper, fields.fixed(2 if kind == _COPY else 4)
        if not 0 < distance <= len(output):
            raise BadFormat("a compressed block copies from before its start")
        for _ in range(length):  # A copy may overlap its own output.
            output.append(output[-distance])
    if len(output) != expected:
        raise BadFormat("a compressed block has the wrong length")
    return bytes(output)
