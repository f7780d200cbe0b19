"""Reads, writes and verifies files in LevelDB's log format, which the WAL and the MANIFEST share.

`leveldb_files.py` describes the format. Its checksum, CRC-32C, takes 0.1 s per MB in Python. Each
record is therefore verified only once, and zlib's CRC-32 detects later changes.
"""

import os
from collections.abc import Iterator
from struct import Struct
from typing import Final
from zlib import crc32

from raft.disk.file_formats.encoding import BadFormat, masked_crc32c
from raft.disk.leveldb_files import BLOCK_BYTES, FIRST, FULL, LAST, MIDDLE

_HEADER: Final = Struct("<IH")  # the checksum and the length; a byte for the type follows
_PAYLOAD_BYTES_MAX: Final = BLOCK_BYTES - _HEADER.size - 1
_CHUNK_BYTES: Final = 1024 * 1024


def encode_record(payload: bytes) -> bytes:
    """Return a file that consists of one record."""
    starts = range(0, len(payload), _PAYLOAD_BYTES_MAX)
    kinds = [FULL] if len(starts) == 1 else [FIRST, *[MIDDLE] * (len(starts) - 2), LAST]
    fragments = []
    for start, kind in zip(starts, kinds, strict=True):
        body = bytes([kind]) + payload[start : start + _PAYLOAD_BYTES_MAX]
        fragments.append(_HEADER.pack(masked_crc32c(body), len(body) - 1) + body)
    return b"".join(fragments)


def decode_records(content: bytes) -> Iterator[bytes]:
    """Yield a file's records without verifying their checksums, or raise `BadFormat`.

    Like LevelDB, this skips unwritten space, and ignores a last record that a crash has cut short.
    """
    fragments: list[bytes] = []
    for start in range(0, len(content), BLOCK_BYTES):
        block, at = content[start : start + BLOCK_BYTES], 0
        while len(block) - at > _HEADER.size:
            _, length = _HEADER.unpack_from(block, at)
            kind = block[at + _HEADER.size]
            at += _HEADER.size + 1 + length
            if kind == length == 0 or (at > len(block) and len(block) < BLOCK_BYTES):
                break
            if at > len(block) or kind not in (FULL, FIRST, MIDDLE, LAST):
                raise BadFormat("a record has an invalid header")
            if kind in (FULL, FIRST):
                fragments.clear()
            fragments.append(block[at - length : at])
            if kind in (FULL, LAST):
                yield b"".join(fragments)


def are_valid_fragments(data: bytes, offset: int) -> bool:
    """Return whether the bytes from this offset of a file are complete, intact fragments."""
    at = 0
    while at < len(data):
        left_in_block = BLOCK_BYTES - (offset + at) % BLOCK_BYTES
        if left_in_block <= _HEADER.size:
            at += left_in_block
            continue
        if len(data) - at <= _HEADER.size:
            return False
        checksum, length = _HEADER.unpack_from(data, at)
        start = at + _HEADER.size
        at = start + 1 + length
        if masked_crc32c(data[start:at]) != checksum:
            return False
    return True


def write_offset(descriptor: int) -> int:
    """Return the offset of LevelDB's next write, which is always between two fragments."""
    return os.lseek(descriptor, 0, os.SEEK_CUR)


def has_trailing_garbage(reader: int, writer: int) -> bool:
    """Return whether anything but zeros follows the last record, unless a write interferes."""
    end = write_offset(writer)
    rest = os.pread(reader, max(0, os.fstat(reader).st_size - end), end)
    return rest != bytes(len(rest)) and write_offset(writer) == end


class VerifiedPrefix:
    """The length and checksum of the part of a growing file that is known to have been intact."""

    def __init__(self, trusted: bytes = b"") -> None:
        self.length = len(trusted)
        self.checksum = crc32(trusted)

    def extend(self, reader: int, end: int) -> bytes | None:
        """Verify and return the file's new bytes up to `end`. Return None if they are damaged."""
        new = os.pread(reader, end - self.length, self.length)
        if self.length + len(new) != end or not are_valid_fragments(new, self.length):
            return None
        self.length, self.checksum = end, crc32(new, self.checksum)
        return new

    def is_unchanged(self, reader: int) -> bool:
        """Return whether the file still starts with the verified bytes."""
        checksum = 0
        for at in range(0, self.length, _CHUNK_BYTES):
            checksum = crc32(os.pread(reader, min(_CHUNK_BYTES, self.length - at), at), checksum)
        return checksum == self.checksum
