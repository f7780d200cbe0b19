"""What a file is made of: values of ordinary keys (pure).

    the file's own key     its *head*: how long the file is, and where its bytes are
    HIDDEN c/ID/NUMBER     a *chunk*: up to 512 KiB of it, and a seal
    HIDDEN f/ID            its *record*: the file's key, and how many chunks there are
    HIDDEN n/NAME          a *note*: which content a request with an idempotency key has written

`ID` are 128 random bits, new for each time that a file is written, in hexadecimal digits. So chunks
are written once, spread over all shards by their keys, and never changed.
`shardkv/client/recipes/files.py` has the order in which these keys come and go.
"""

import re
from hashlib import blake2b
from typing import Any, Final, NamedTuple

import msgpack

from shardkv.file_errors import FileDamaged
from shardkv.limits import KIB

HIDDEN: Final = b"\xff\xffshardkv\xff"
"""Keys that begin with this are in no list, and no watch tells of them."""
HIDDEN_END: Final = HIDDEN[:-1] + b"\xff" * 64
"""Above all of them."""
HEAD: Final = b"\xffshardkv file\xff\x01"
"""A value that begins with this is the head of a file. (No text does.)"""
CHUNK_BYTES: Final = 512 * KIB
INLINE_BYTES_MAX: Final = 16 * KIB
"""A file up to this long lies in its head, and has neither chunks nor a record."""
SEAL_BYTES: Final = 16
_CHUNKS: Final = HIDDEN + b"c/"
RECORDS: Final = HIDDEN + b"f/"
_FORMAT: Final = 1
_CHUNK_KEY: Final = re.compile(_CHUNKS + rb"[0-9a-f]{32}/[0-9a-f]{8}")
_RECORD_KEY: Final = re.compile(RECORDS + rb"[0-9a-f]{32}")


class Head(NamedTuple):
    """What the value of a file's key says."""

    id: str
    size: int
    chunk_bytes: int
    """Of each chunk but the last one."""
    digest: bytes
    """Of the content: the same bytes have the same digest."""
    modified_ms: int
    """When it was written, by the clock of whoever wrote it; since 1970."""
    inline: bytes | None = None
    """The content itself, where it is short."""

    @property
    def chunks(self) -> int:
        return 0 if self.inline is not None else -(-self.size // self.chunk_bytes)

    def length(self, number: int) -> int:
        """How many bytes chunk `number` has."""
        return min(self.chunk_bytes, self.size - number * self.chunk_bytes)

    def encode(self) -> bytes:
        body: bytes = msgpack.packb(tuple(self))
        return HEAD + digest_of(body) + body


class Record(NamedTuple):
    """That chunks of a file may stay for good. It is there before the first of them does, until the
    last one has a ttl again."""

    key: bytes
    """The file's."""
    chunks: int

    def encode(self) -> bytes:
        packed: bytes = msgpack.packb((_FORMAT, *self))
        return packed


class IdempotencyRecord(NamedTuple):
    """What a request with an idempotency key has written."""

    digest: bytes
    size: int

    def encode(self) -> bytes:
        packed: bytes = msgpack.packb((_FORMAT, *self))
        return packed


def decode_note(value: bytes) -> IdempotencyRecord:
    """Raises FileDamaged."""
    _, digest, size = _fields(value, 3)
    return IdempotencyRecord(digest, size)


def is_head(value: bytes | None) -> bool:
    return value is not None and value.startswith(HEAD)


def decode_head(value: bytes) -> Head:
    """Raises FileDamaged."""
    at = len(HEAD) + SEAL_BYTES
    body = value[at:]
    if value[len(HEAD) : at] != digest_of(body):
        raise FileDamaged("the file's metadata is corrupt: its checksum does not match")
    return Head(*_fields(body, len(Head._fields)))


def decode_record(value: bytes) -> Record:
    """Raises FileDamaged."""
    _, key, chunks = _fields(value, 3)
    if type(key) is not bytes or type(chunks) is not int:
        raise FileDamaged("the value is not a valid file record")
    return Record(key, chunks)


def _fields(body: bytes, count: int) -> list[Any]:
    try:
        fields = msgpack.unpackb(body)
    except (ValueError, msgpack.UnpackException):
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
    """Of the file that the chunk with this key is of."""
    return RECORDS + chunk[len(_CHUNKS) :].partition(b"/")[0]


def is_chunk_key(key: bytes) -> bool:
    return _CHUNK_KEY.fullmatch(key) is not None


def is_record_key(key: bytes) -> bool:
    return _RECORD_KEY.fullmatch(key) is not None


def note_key(name: bytes) -> bytes:
    return HIDDEN + b"n/" + name.hex().encode()


def digest_of(data: bytes | bytearray | memoryview) -> bytes:
    return blake2b(data, digest_size=SEAL_BYTES).digest()


def _seal(key: bytes, digest: bytes) -> bytes:
    return blake2b(key + digest, digest_size=SEAL_BYTES).digest()


def seal(key: bytes, data: bytes | bytearray | memoryview, digest: bytes) -> bytes:
    """The value of a chunk: its data, and what shows that these are its own, whole.

    Args:
        digest: `digest_of(data)`.
    """
    return b"".join((data, _seal(key, digest)))


def unseal(key: bytes, value: bytes, length: int) -> bytes:
    """The data of a chunk that should be `length` bytes long. Raises FileDamaged."""
    data = value[:-SEAL_BYTES]
    if len(data) != length or value[-SEAL_BYTES:] != _seal(key, digest_of(data)):
        raise FileDamaged(
            f"chunk {key[len(_CHUNKS) :].decode()} is corrupt: wrong length or checksum"
        )
    return data


class Digest:
    """Of a whole content, from the digests of its chunks in their order."""

    def __init__(self) -> None:
        self._whole = blake2b(digest_size=SEAL_BYTES)

    def add(self, digest: bytes) -> None:
        self._whole.update(digest)

    @property
    def value(self) -> bytes:
        return self._whole.digest()
