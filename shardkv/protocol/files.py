"""The storage format of large files, which consist of ordinary keys.

    the file's own key     its *head*: the file's size and the location of its data
    HIDDEN c/ID/NUMBER     a *chunk*: up to 512 KiB of data and a checksum
    HIDDEN f/ID            its *record*: the file's key and the number of chunks
    HIDDEN n/NAME          an *idempotency record*: identifies the content written under that key

`ID` is 128 random bits in hexadecimal, generated each time a file is written. Chunks are therefore
immutable, and their keys spread them over all shards. `shardkv/recipes/files.py` describes
the order in which these keys are created and deleted.
"""

import re
from hashlib import blake2b
from typing import Any, Final, NamedTuple

import msgpack

from shardkv.common.limits import KIB
from shardkv.errors import FileDamaged

HIDDEN: Final = b"\xff\xffshardkv\xff"
"""The prefix of internal keys, which are excluded from lists and watches."""
HIDDEN_END: Final = HIDDEN[:-1] + b"\xff" * 64
"""A key that sorts after all hidden keys."""
INDEX_ROWS: Final = HIDDEN + b"x"
GUARD: Final = INDEX_ROWS + b"g"
"""The prefixes of all rows of indexes and of guards. The codecs cannot import `indexes.py`."""
HEAD: Final = b"\xffshardkv file\xff\x01"
"""The prefix that marks a value as the head of a file. No UTF-8 text starts with it."""
CHUNK_BYTES: Final = 512 * KIB
INLINE_BYTES_MAX: Final = 16 * KIB
"""Maximum size of a file that is stored inline in its head, without chunks or a record."""
CHECKSUM_BYTES: Final = 16
_CHUNKS: Final = HIDDEN + b"c/"
RECORDS: Final = HIDDEN + b"f/"
_FORMAT: Final = 1
_CHUNK_KEY: Final = re.compile(_CHUNKS + rb"[0-9a-f]{32}/[0-9a-f]{8}")
_RECORD_KEY: Final = re.compile(RECORDS + rb"[0-9a-f]{32}")


class Head(NamedTuple):
    """A file's metadata, stored as the value of the file's key."""

    id: str
    size: int
    chunk_bytes: int
    """The size of every chunk except the last."""
    digest: bytes
    """The digest of the content. Identical content has the same digest."""
    modified_ms: int
    """The time of the write in milliseconds since the Unix epoch, by the writer's clock."""
    inline: bytes | None = None
    """The content itself, if the file is stored inline."""

    @property
    def chunks(self) -> int:
        return 0 if self.inline is not None else -(-self.size // self.chunk_bytes)

    def length(self, number: int) -> int:
        """Return the size of chunk `number` in bytes."""
        return min(self.chunk_bytes, self.size - number * self.chunk_bytes)

    def encode(self) -> bytes:
        body: bytes = msgpack.packb(tuple(self))
        return HEAD + digest_of(body) + body


class Record(NamedTuple):
    """The record of a file whose chunks may have no TTL.

    It is written before the first chunk loses its TTL, and exists until the last chunk has a TTL
    again.
    """

    key: bytes
    """The key of the file."""
    chunks: int

    def encode(self) -> bytes:
        packed: bytes = msgpack.packb((_FORMAT, *self))
        return packed


class IdempotencyRecord(NamedTuple):
    """The digest and size of the content that a request with an idempotency key wrote."""

    digest: bytes
    size: int

    def encode(self) -> bytes:
        packed: bytes = msgpack.packb((_FORMAT, *self))
        return packed


def decode_idempotency_record(value: bytes) -> IdempotencyRecord:
    """Decode an idempotency record. Raise `FileDamaged` if it is invalid."""
    _, digest, size = _unpack_fields(value, 3)
    return IdempotencyRecord(digest, size)


def is_head(value: bytes | None) -> bool:
    return value is not None and value.startswith(HEAD)


def decode_head(value: bytes) -> Head:
    """Decode a head. Raise `FileDamaged` if it is invalid."""
    at = len(HEAD) + CHECKSUM_BYTES
    body = value[at:]
    if value[len(HEAD) : at] != digest_of(body):
        raise FileDamaged("the file's metadata is corrupt: its checksum does not match")
    return Head(*_unpack_fields(body, len(Head._fields)))


def decode_record(value: bytes) -> Record:
    """Decode a record. Raise `FileDamaged` if it is invalid or has an unknown format."""
    form, key, chunks = _unpack_fields(value, 3)
    if form != _FORMAT or type(key) is not bytes or type(chunks) is not int:
        raise FileDamaged("the value is not a valid file record")
    return Record(key, chunks)


def _unpack_fields(body: bytes, count: int) -> list[Any]:
    try:
        fields = msgpack.unpackb(body)
    except ValueError, msgpack.UnpackException:
        fields = None
    if type(fields) is not list or len(fields) != count:
        raise FileDamaged("the file's metadata is corrupt or was written by a newer version")
    return fields


# Chunks


def chunk_key(file: str, number: int) -> bytes:
    return _CHUNKS + b"%s/%08x" % (file.encode(), number)


def record_key(file: str) -> bytes:
    return RECORDS + file.encode()


def record_key_of(chunk: bytes) -> bytes:
    """Return the record key of the file that the chunk key belongs to."""
    return RECORDS + chunk[len(_CHUNKS) :].partition(b"/")[0]


def is_chunk_key(key: bytes) -> bool:
    return _CHUNK_KEY.fullmatch(key) is not None


def is_record_key(key: bytes) -> bool:
    return _RECORD_KEY.fullmatch(key) is not None


def idempotency_record_key(name: bytes) -> bytes:
    return HIDDEN + b"n/" + name.hex().encode()


def digest_of(data: bytes | bytearray | memoryview) -> bytes:
    return blake2b(data, digest_size=CHECKSUM_BYTES).digest()


def _chunk_checksum(key: bytes, digest: bytes) -> bytes:
    return blake2b(key + digest, digest_size=CHECKSUM_BYTES).digest()


def encode_chunk(key: bytes, data: bytes | bytearray | memoryview, digest: bytes) -> bytes:
    """Return a chunk's stored value: the data, followed by a checksum of the key and the data.

    Args:
        digest: `digest_of(data)`.
    """
    return b"".join((data, _chunk_checksum(key, digest)))


def decode_chunk(key: bytes, value: bytes, length: int) -> bytes:
    """Return a chunk's data. Raise `FileDamaged` if its length or checksum is wrong."""
    data = value[:-CHECKSUM_BYTES]
    if len(data) != length or value[-CHECKSUM_BYTES:] != _chunk_checksum(key, digest_of(data)):
        raise FileDamaged(
            f"chunk {key[len(_CHUNKS) :].decode()} is corrupt: wrong length or checksum"
        )
    return data


class Digest:
    """The digest of a whole file, computed from the digests of its chunks in order."""

    def __init__(self) -> None:
        self._hasher = blake2b(digest_size=CHECKSUM_BYTES)

    def add(self, digest: bytes) -> None:
        self._hasher.update(digest)

    @property
    def value(self) -> bytes:
        return self._hasher.digest()
