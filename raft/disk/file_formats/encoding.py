"""The integers, strings, keys and checksums that all of LevelDB's files use."""

from functools import cache
from typing import Final, NamedTuple

TRAILER_BYTES: Final = 8
DELETE, PUT = 0, 1


class BadFormat(Exception):
    """A file does not have the format that LevelDB writes."""


class InternalKey(NamedTuple):
    """One version of a key. Of two versions, the one with the higher sequence number is newer."""

    key: bytes
    sequence: int
    kind: int
    """`DELETE` or `PUT`."""


def decode_internal_key(raw: bytes) -> InternalKey:
    if len(raw) < TRAILER_BYTES:
        raise BadFormat("a key has no sequence number")
    sequence, kind = divmod(int.from_bytes(raw[-TRAILER_BYTES:], "little"), 256)
    return InternalKey(raw[:-TRAILER_BYTES], sequence, kind)


def encode_internal_key(version: InternalKey) -> bytes:
    return version.key + (version.sequence * 256 + version.kind).to_bytes(TRAILER_BYTES, "little")


def encode_varint(number: int) -> bytes:
    if number < 0x80:
        return bytes([number])
    return bytes([number & 0x7F | 0x80]) + encode_varint(number >> 7)


def encode_string(data: bytes) -> bytes:
    return encode_varint(len(data)) + data


class Decoder:
    """Reads consecutive fields from a buffer. Reading beyond its end raises `BadFormat`."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    @property
    def has_more(self) -> bool:
        return self._at < len(self._data)

    def take(self, length: int) -> bytes:
        start = self._at
        self._at += length
        if self._at > len(self._data):
            raise BadFormat("a field is truncated")
        return self._data[start : self._at]

    def fixed(self, length: int) -> int:
        return int.from_bytes(self.take(length), "little")

    def varint(self) -> int:
        number = 0
        for shift in range(0, 64, 7):
            (byte,) = self.take(1)
            number |= (byte & 0x7F) << shift
            if byte < 0x80:
                return number
        raise BadFormat("a number is too long")

    def string(self) -> bytes:
        return self.take(self.varint())


@cache
def _crc_table() -> list[int]:
    table = list(range(256))
    for _ in range(8):
        table = [crc >> 1 ^ (0x82F63B78 if crc & 1 else 0) for crc in table]
    return table


def masked_crc32c(data: bytes) -> int:
    """Return the checksum that LevelDB stores for `data`. This takes 0.1 s per MB."""
    table, crc = _crc_table(), 0xFFFFFFFF
    for byte in data:
        crc = table[crc & 0xFF ^ byte] ^ crc >> 8
    crc ^= 0xFFFFFFFF
    return ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF
