"""References to values in files, and the names of those files and of their index rows."""

import os
import re
from io import FileIO
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

from raft.checksum import crc32

DIRECTORY: Final = "large"
REFERENCE_PREFIX: Final = b"\xf1shardkv large\xff\x01"
"""The prefix of a reference. A value with this prefix is stored in a file even if it is short."""
INDEX_PREFIX: Final = b"\xff" * 33
"""The key prefix of index rows. It sorts after every key that callers use."""
BATCH_INDEX_PREFIX: Final = b"\xff" * 32 + b"b"
"""The same for batch files."""
BATCH_FLAG: Final = 1 << 63
"""Added to the number of a batch file."""
BATCH_SUFFIX: Final = ".batch"

LOCATION: Final = Struct(">QQQI")
"""The file number, offset, length and CRC-32, which follow the prefix of a reference."""
LOCATION_AT: Final = len(REFERENCE_PREFIX)
HEAD_AT: Final = LOCATION_AT + LOCATION.size
_NAME: Final = re.compile(r"([0-7][0-9a-f]{15})(\.batch)?")


def name_of(number: int) -> str:
    """Return the name of a file within `DIRECTORY`."""
    if number >= BATCH_FLAG:
        return f"{number - BATCH_FLAG:016x}{BATCH_SUFFIX}"
    return f"{number:016x}"


def number_of(name: str) -> int | None:
    """Return the number of a file, or None if the database does not create such names."""
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    return int(match[1], 16) + (BATCH_FLAG if match[2] else 0)


def references_prefix(number: int) -> bytes:
    """Return the bytes with which exactly the references to one file start."""
    return REFERENCE_PREFIX + number.to_bytes(8)


class Reference(NamedTuple):
    """What LevelDB stores instead of a large value. The value is `head` plus the file's content."""

    file: int
    """The file number."""
    begin: int
    """The offset of the content in the file."""
    length: int
    """The length of the content."""
    checksum: int
    """The CRC-32 of the content."""
    head: bytes = b""

    def encode(self) -> bytes:
        return REFERENCE_PREFIX + LOCATION.pack(*self[:4]) + self.head


def decode_reference(raw: bytes) -> Reference:
    number, begin, length, checksum = LOCATION.unpack_from(raw, LOCATION_AT)
    return Reference(number, begin, length, checksum, raw[HEAD_AT:])


class ValueDamaged(Exception):
    """A value's file is missing or corrupt."""

    key = b""
    """The key of the row that was being read, if any."""


def read_content(file: Path, reference: Reference) -> bytes:
    """Return the part of a file that a reference points to, or raise `ValueDamaged`."""
    _, begin, length, checksum, _ = reference
    try:
        content = read_range(file, begin, length)
    except OSError as error:
        raise ValueDamaged(f"{file}: {error.strerror}") from error
    if len(content) != length or crc32(content) != checksum:
        raise ValueDamaged(f"{file}: wrong length or checksum")
    return content


def read_range(file: Path | str, begin: int, length: int) -> bytes:
    """Read part of a file. An interrupt cannot leak the descriptor."""
    with FileIO(file) as opened:
        return os.pread(opened.fileno(), length, begin)
