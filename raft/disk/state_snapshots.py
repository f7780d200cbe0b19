"""State machine snapshots: reading them in chunks and staging received chunks."""

from collections.abc import Callable, Coroutine, Iterable, Iterator
from hashlib import blake2b
from itertools import chain, pairwise, starmap
from operator import lt
from struct import Struct
from typing import Final

import msgpack

from raft.checksum import crc32
from raft.disk.range_heads import Range
from raft.disk.records import group_key
from raft.disk.state_rows import (
    PROGRESS,
    ApplyProgress,
    decode_progress,
    rows_prefix,
    without_prefix,
)
from raft.errors import BadChunk
from raft.ports import Disk, DiskSnapshot, Reader
from raft.types import EntryId, GroupId, SnapshotMeta

CHUNK_FORMAT: Final = 1
# Chunk header: checksum of the rest, format, final flag, index, term, number of preceding rows.
_CHUNK: Final = Struct(">IBBQQQ")
_CHUNK_END: Final = Struct(">Q16s")  # final chunk only: count and digest of all rows
_DIGEST_BYTES: Final = 16
_NO_DIGEST: Final = bytes(_DIGEST_BYTES)


class Capture:
    """A consistent view of a replica's state, read from a disk snapshot in size-limited chunks.

    A chunk has a header (checksum, format, final flag, the snapshot's index and term, and the
    number of preceding rows) and a msgpack array of alternating keys and values in key order. The
    final chunk adds the count and a digest of all rows, so an incomplete stream is never accepted.

    Any read may raise `SnapshotRevoked`.
    """

    def __init__(self, gid: GroupId, rows: DiskSnapshot, current: ApplyProgress) -> None:
        self.gid = gid
        self._rows = rows
        key = group_key(PROGRESS, gid)
        raw = rows.get(key)
        # Read the progress from the disk snapshot, because it was written atomically with the rows.
        # A replica that has never written anything has no record and is in its initial state.
        progress = current if raw is None else decode_progress(gid, key, raw)
        self.meta = SnapshotMeta(progress.applied, progress.membership)
        self._lo = rows_prefix(gid, progress.install)
        self._hi = rows_prefix(gid, progress.install + 1)

    @property
    def reader(self) -> Reader:
        """The rows under the state machine's own keys, valid until `close`."""
        return _PrefixReader(self._rows, self._lo)

    def chunks(self, bytes_max: int, omitted: Range = (b"", b"")) -> Iterator[bytes]:
        """Yield the rows in chunks of about `bytes_max` bytes, never splitting a row.

        Args:
            omitted: A range of the state machine's keys to leave out.
        """
        ranges = (self._lo, self._lo + omitted[0]), (self._lo + omitted[1], self._hi)
        rows = chain.from_iterable(self._rows.range(lo, hi) for lo, hi in ranges if lo < hi)
        yield from encode_chunks(rows, self.meta.last, bytes_max, len(self._lo))

    def close(self) -> None:
        self._rows.close()


def encode_chunks(
    rows: Iterable[tuple[bytes, bytes]], last: EntryId, bytes_max: int, skip: int = 0
) -> Iterator[bytes]:
    """Yield the chunks of a snapshot that ends at entry `last` and has these sorted rows.

    Args:
        skip: The length of a prefix to remove from every key.
    """
    pack: list[bytes] = []
    size = before = 0
    digest = _NO_DIGEST
    for key, value in rows:
        row_bytes = len(key) - skip + len(value)
        size += row_bytes
        if size > bytes_max and pack:
            body = msgpack.packb(pack)
            yield _encode_chunk(last, before, body)
            before, digest = before + len(pack) // 2, _digest(digest, body)
            pack, size = [], row_bytes
        pack += (key[skip:], value)
    body = msgpack.packb(pack)
    end = _CHUNK_END.pack(before + len(pack) // 2, _digest(digest, body))
    yield _encode_chunk(last, before, body, end)


def _encode_chunk(last: EntryId, before: int, body: bytes, end: bytes = b"") -> bytes:
    rest = _CHUNK.pack(0, CHUNK_FORMAT, bool(end), *last, before)[4:] + end + body
    return crc32(rest).to_bytes(4, "big") + rest


def chunk_fields(chunk: bytes) -> list[bytes]:
    """Return a single chunk's alternating keys and values. Raise `BadChunk` if it is corrupt."""
    return _unpack_body(_split_chunk(chunk)[3])


class _PrefixReader:
    """A view of the rows under a key prefix, with the prefix removed."""

    def __init__(self, rows: Reader, prefix: bytes) -> None:
        self._rows = rows
        self._prefix = prefix

    def get(self, key: bytes) -> bytes | None:
        return self._rows.get(self._prefix + key)

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        prefix = self._prefix
        return without_prefix(
            self._rows.range(prefix + lo, prefix + hi, reverse=reverse), len(prefix)
        )


class StagedSnapshot:
    """An incoming snapshot, stored next to the live rows. Created by `ReplicaData.stage`."""

    def __init__(
        self,
        meta: SnapshotMeta,
        number: int,
        prefix: bytes,
        disk: Disk,
        switch_to: "Callable[[StagedSnapshot], Coroutine[object, object, None]]",
        abort: "Callable[[StagedSnapshot], None]",
    ) -> None:
        self.meta = meta
        self.number = number
        self.complete = False
        """Whether the final chunk has arrived and the whole stream is verified."""
        self._prefix = prefix
        self._disk = disk
        self._switch_to = switch_to
        self._abort = abort
        self._rows = 0
        self._last_key: bytes | None = None
        self._digest = _NO_DIGEST
        self._is_finished = False

    def add(self, chunk: bytes) -> None:
        """Verify and store the next chunk.

        Raises:
            BadChunk: The chunk is corrupt, out of order or from another snapshot. Nothing was
                changed.
        """
        if self._is_finished or self.complete:
            raise BadChunk("the snapshot is already complete or was aborted")
        last, before, end, body = _split_chunk(chunk)
        if last != self.meta.last:
            raise BadChunk(
                f"chunk belongs to snapshot {last.index}/{last.term}, not to {self.meta.last}"
            )
        final = bool(end)
        if before != self._rows:
            raise BadChunk(
                f"chunk is out of order: it starts after {before} rows, but {self._rows} were "
                "received"
            )
        fields = _unpack_body(body)
        keys = fields[::2]
        ordered = keys if self._last_key is None else [self._last_key, *keys]
        if not all(starmap(lt, pairwise(ordered))):
            raise BadChunk("chunk keys are not in ascending order")
        count, digest = self._rows + len(keys), _digest(self._digest, body)
        if final and end != _CHUNK_END.pack(count, digest):
            raise BadChunk(
                f"received {count} rows, but the final chunk has a different count or digest"
            )
        if keys:
            prefix = self._prefix
            self._disk.write(list(zip([prefix + key for key in keys], fields[1::2], strict=True)))
            self._last_key = keys[-1]
        self._rows = count
        self._digest = digest
        self.complete = final

    async def install(self) -> None:
        """Make the staged rows the replica's state. The change is durable on return."""
        assert self.complete and not self._is_finished, (
            "the snapshot is incomplete or no longer staged"
        )
        self._is_finished = True
        await self._switch_to(self)

    def abort(self) -> None:
        """Abandon the snapshot. Its staged rows become garbage."""
        if not self._is_finished:
            self._is_finished = True
            self._abort(self)


def _split_chunk(chunk: bytes) -> tuple[EntryId, int, bytes, bytes]:
    """Return a chunk's last entry, number of preceding rows, trailer (if it is final) and body."""
    if len(chunk) < _CHUNK.size:
        raise BadChunk("chunk is shorter than its header")
    checksum, version, final, index, term, before = _CHUNK.unpack_from(chunk)
    if crc32(memoryview(chunk)[4:]) != checksum:
        raise BadChunk("chunk checksum does not match")
    if version != CHUNK_FORMAT:
        raise BadChunk(f"chunk has format {version}, but this version reads format {CHUNK_FORMAT}")
    if final > 1:
        raise BadChunk(f"chunk has the unknown flags {final}")
    split = _CHUNK.size + (_CHUNK_END.size if final else 0)
    return EntryId(index, term), before, chunk[_CHUNK.size : split], chunk[split:]


def _unpack_body(body: bytes) -> list[bytes]:
    try:
        fields = msgpack.unpackb(body, use_list=True)
    except (ValueError, msgpack.UnpackException) as error:
        raise BadChunk(f"chunk is not valid msgpack: {type(error).__name__}") from error
    if not isinstance(fields, list) or len(fields) % 2 or set(map(type, fields)) - {bytes}:
        raise BadChunk("chunk is not a list of alternating keys and values")
    return fields


def _digest(before: bytes, body: bytes) -> bytes:
    digest = blake2b(before, digest_size=_DIGEST_BYTES)
    digest.update(body)
    return digest.digest()
