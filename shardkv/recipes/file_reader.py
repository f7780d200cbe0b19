"""Reads the chunks of a file, with read-ahead. `file_writer.py` describes the protocol."""

import asyncio
import contextlib
import logging
import weakref
from typing import (
    TYPE_CHECKING,
    Final,
    NamedTuple,
)

from raft.host.background import (
    cancel_and_wait,
    consume_exception,
    start_background_task,
    wait_shielded,
)
from shardkv.common.types import KeyVersion
from shardkv.errors import (
    FileDamaged,
    FileReplaced,
    InvalidArgument,
    ShardKVError,
    TooStale,
)
from shardkv.protocol.files import (
    Head,
    chunk_key,
    decode_chunk,
    decode_record,
    record_key,
)
from shardkv.recipes.file_writer import IN_FLIGHT_MAX, TTL_BATCH_KEYS, references_file

if TYPE_CHECKING:
    from shardkv.client.stores import RecipeStore

log = logging.getLogger("shardkv.files")

REPLACED_CHECK_SECONDS: Final = 240.0
"""Interval at which a reader checks whether its file was replaced."""


class FileInfo(NamedTuple):
    """The metadata of a file, returned by `Files.stat` and `Files.list`."""

    key: bytes
    """The key of the file."""
    size: int
    """The size in bytes."""
    modified: float
    """The time of the write as a Unix timestamp, according to the writer's clock."""
    etag: str
    """A hash of the content. Files with the same content have the same ETag."""
    version: int
    """The version of the file's key, for use as `if_version`."""


class FileReader:
    """A seekable file opened for reading, returned by `Files.open`.

    It returns the content that the file had when it was opened, even if the file is replaced or
    deleted later.

    Attributes:
        info: The file's metadata when it was opened.
        size: The file's size in bytes.
    """

    def __init__(self, store: "RecipeStore", info: FileInfo, head: Head, seconds: float) -> None:
        self.info = info
        self.size = info.size
        self.ahead_max = IN_FLIGHT_MAX
        self._store = store
        self._loop = store._internals.loop
        self._head = head
        self._seconds = seconds
        self._position = 0
        self._verified = (0, head.inline or b"")  # The offset and data of the latest chunk.
        self._chunks: dict[int, asyncio.Task[bytes]] = {}  # Fetched or in flight, and unverified.
        self._next = 0  # The chunk after the one requested last.
        self._ahead = 0  # Read-ahead window, which grows while reads are sequential.
        self._timer: asyncio.TimerHandle | None = None
        self._renewing: asyncio.Task[None] | None = None
        self._closed = False
        if head.inline is None:
            self._loop.call_soon_threadsafe(self._schedule_renewal)

    async def written_as(self) -> bytes | None:
        """Return the key for which this content was written, or None if it has no record.

        This is the file's own key unless the head was forged.
        """
        if self._head.inline is not None:
            return self.info.key
        row = await self._store._internals.read_row(record_key(self._head.id), self._seconds)
        return None if row.value is None else decode_record(row.value).key

    def tell(self) -> int:
        """Return the current read position in bytes."""
        return self._position

    def seek(self, offset: int, whence: int = 0) -> int:
        """Change the read position, and return the new absolute position.

        Args:
            offset: The offset in bytes.
            whence: 0 to count from the start, 1 from the current position, or 2 from the end.
        """
        base = {0: 0, 1: self._position, 2: self.size}.get(whence)
        if base is None:
            raise InvalidArgument(f"whence must be 0, 1 or 2, not {whence!r:.20}")
        if base + offset < 0:
            raise InvalidArgument("cannot seek to a negative position")
        self._position = base + offset
        return self._position

    async def read(self, size: int = -1) -> bytes:
        """Read up to `size` bytes, or the rest of the file if `size` is negative.

        Fewer bytes are returned only at the end of the file. This can raise the same errors as
        `Store.get`. A failed or canceled read does not move the position, so it can be retried.

        Raises:
            FileDamaged: A chunk is missing or corrupt.
            FileReplaced: The file was replaced or deleted, and its old content has expired. This
                happens only if the client could not reach the cluster for several minutes.
        """
        end = self.size if size < 0 else min(self.size, self._position + size)
        parts: list[bytes | memoryview] = []
        begin = self._position
        try:
            while self._position < end:
                left = end - self._position
                while (data := self._read_verified(left)) is None:
                    self._verify(*await self._fetch_current(left))
                parts.append(data)
        except BaseException:
            self._position = begin  # Otherwise a retry would skip the parts that are dropped here.
            raise
        if len(parts) == 1 and isinstance(parts[0], bytes):
            return parts[0]
        return b"".join(parts)

    # The steps of `read`. A blocking reader only fetches on the event loop, so that it
    # computes one chunk's checksum while the loop receives the next ones.

    def _read_verified(self, size: int) -> bytes | memoryview | None:
        """Read up to `size` bytes, or return None if their chunk has to be fetched first."""
        if self._closed:
            raise InvalidArgument("the file is closed")
        if size <= 0 or self._position >= self.size:
            return b""
        begin, data = self._verified
        if not 0 <= (offset := self._position - begin) < len(data):
            return None
        part = memoryview(data)[offset : offset + size]
        self._position += len(part)
        return data if len(part) == len(data) else part

    async def _fetch_current(self, needed: int) -> tuple[int, bytes]:
        """Return the current chunk's number and stored value, and prefetch `needed` bytes."""
        number, chunk_bytes = self._position // self._head.chunk_bytes, self._head.chunk_bytes
        return number, await self._chunk(number, -(-(self._position + needed) // chunk_bytes))

    def _verify(self, number: int, value: bytes) -> None:
        """Make a fetched chunk readable. Raise `FileDamaged` if it is corrupt."""
        data = decode_chunk(chunk_key(self._head.id, number), value, self._head.length(number))
        self._verified = number * self._head.chunk_bytes, data

    async def close(self) -> None:
        """Close the file and cancel any read-ahead."""
        tasks = *self._chunks.values(), self._renewing
        self._drop()
        await cancel_and_wait(*tasks)

    discard = close

    def drop(self) -> None:
        """Close the file from any thread, without waiting."""
        if self._head.inline is not None:  # It has no tasks, so the loop need not wake up.
            self._closed = True
            return
        with contextlib.suppress(RuntimeError):  # The loop is closed, so nothing is running.
            self._loop.call_soon_threadsafe(self._drop)

    def _drop(self) -> None:
        self._closed = True
        for work in (*self._chunks.values(), self._timer, self._renewing):
            if work is not None:
                work.cancel()
        self._chunks.clear()

    async def _chunk(self, number: int, needed: int) -> bytes:
        """Return chunk `number` and prefetch later ones. The caller needs those below `needed`."""
        if number == self._next:
            self._ahead = min(2 * self._ahead + 1, self.ahead_max)
        elif number != self._next - 1:
            self._ahead = 0
        self._next = number + 1
        last = min(
            max(number + 1 + self._ahead, min(needed, number + self.ahead_max)), self._head.chunks
        )
        for old in [each for each in self._chunks if not number <= each < last]:
            self._chunks.pop(old).cancel()
        for each in range(number, last):
            if each not in self._chunks:
                task = self._chunks[each] = self._loop.create_task(self._fetch(each))
                task.add_done_callback(consume_exception)
        task = self._chunks[number]
        try:
            return await wait_shielded(task)
        finally:
            if task.done():  # A retry after a failure or a wrong checksum must fetch it again.
                self._chunks.pop(number, None)

    async def _fetch(self, number: int) -> bytes:
        key, store = chunk_key(self._head.id, number), self._store
        # Chunks are immutable, so any replica may serve them, which offloads the leader. Fall back
        # to the leader if the replica does not have the chunk yet or does not know its own age.
        value = None
        with contextlib.suppress(TooStale):
            value = (await store._internals.read_stale_row(key, self._seconds)).value
        if value is None:
            value = (await store._internals.read_row(key, self._seconds)).value
        if value is not None:
            return value
        if await self._is_current():
            raise FileDamaged(f"chunk {number} of {self._head.chunks} is missing")
        raise FileReplaced(self.info.key)

    async def _is_current(self) -> bool:
        row = await self._store._internals.read_row(self.info.key, self._seconds)
        return references_file(row, self._head.id)

    def _schedule_renewal(self) -> None:
        """Renew on a timer, because a caller may read from its own buffer for hours.

        The timer's reference is weak, so that a forgotten reader does not keep old content forever.
        """
        if not self._closed:
            reference = weakref.ref(self)
            self._timer = self._loop.call_later(REPLACED_CHECK_SECONDS, _start_renewal, reference)

    async def _renew(self) -> None:
        """Renew the old chunks if the open file was replaced. Permanent chunks are not affected."""
        store = self._store
        try:
            if await self._is_current():
                return
            for begin in range(0, self._head.chunks, TTL_BATCH_KEYS):
                numbers = range(begin, min(begin + TTL_BATCH_KEYS, self._head.chunks))
                keys = {chunk_key(self._head.id, number): KeyVersion(0) for number in numbers}
                await store._internals.set_ttls(keys, None, timeout=self._seconds)
        except ShardKVError as error:
            log.debug("failed to renew the old content of an open file, will retry: %s", error)


def _start_renewal(reference: weakref.ref[FileReader]) -> None:
    if (reader := reference()) is not None:
        reader._renewing = start_background_task(
            reader._renew(), "chunk renewal failed; the old content of an open file may expire"
        )
        reader._schedule_renewal()
