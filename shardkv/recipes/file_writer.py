"""Uploads a file, and publishes it atomically.

`protocol/files.py` describes the key layout. A file of up to 16 KiB is stored inline in its head
with a single write. Larger files use the steps below. The writer (w) or the garbage collector (c,
in `node/file_gc.py`) may crash between any two steps.

- w1: The writer puts the chunks with a TTL, which it renews for as long as it writes.
- w2: It puts the file's *record*, which has no TTL.
- w3: It removes the TTL of the chunks, without rewriting their data.
- w4: In one transaction, it checks that no one else has touched the record since w2 and puts the
  head. The file is now visible.
- c1: The collector finds a record that its file's head does not reference. A minute later the
  record is still unreferenced and has not been touched.
- c2: It touches the record, which makes any later w4 fail.
- c3: It reads the head again. If the head still does not reference the record, it never will,
  because every write of a file has its own ID.
- c4: It gives the chunks a TTL of 15 minutes.
- c5: When all chunks have expired, it deletes the record.

Invariants: *every permanent chunk has a record* (R), and *every chunk that a head references is
permanent* (H). They hold in each of these cases:

- The writer crashes before w2. Nothing is visible, and the chunks expire.
- The writer crashes between w2 and w4. Nothing is visible. Some chunks are permanent, and the
  collector finds them through the record.
- The writer crashes after w4. The file is complete.
- The response to w4 is lost. The writer touches the record itself, so that w4 has either committed
  or never will, and then reads the head.
- The writer stalls for minutes and then continues. If its chunks have expired, w3 reports that. If
  its record was touched, w4 fails. Any chunk that w3 still made permanent is found at c5, and c4 is
  repeated, which preserves (R).
- Two clients write the same key. Each has its own ID. The last w4 wins, and the other record is
  collected.
- A file is replaced or deleted. Its key changes in a single step, so a crash cannot interrupt this.
  Its record is no longer referenced, which leads to c1.
- A plain put, a delete or a TTL removes the head. Again, the record is no longer referenced.
- A reader still has the old head. The old chunks remain for at least 15 minutes. The reader
  periodically checks whether its file was replaced, and renews them if so.
- A collector crashes, or two run at once. Every step is idempotent.
- A backup runs concurrently. It is normally one instant, at which (H) holds. Otherwise no
  cross-group transaction runs while it pins its snapshots, and w4 involves every group that has
  chunks. A backup that contains the head therefore contains all chunks as they were after w3. c4
  runs a minute after the head is gone, long after those snapshots were taken.
- The writer loses its lock. Chunks and records are invisible, so they are written without a fence.
  w4 is fenced, and the collector removes the rest.
"""

import asyncio
import contextlib
import sys
from array import array
from collections.abc import Awaitable, Callable, Sequence
from statistics import median
from typing import (
    TYPE_CHECKING,
    Final,
    NoReturn,
)

from raft.host.background import cancel_and_wait, start_background_task, wait_shielded
from shardkv.client.engine.arguments import to_bytes
from shardkv.client.engine.inner_forms import InnerForm
from shardkv.client.scope import LockScope, Outside, fences_of
from shardkv.client.txn.joined import refuse_in_transaction
from shardkv.common.transactions import Version
from shardkv.common.types import KeyVersion, Put, Row
from shardkv.errors import (
    CheckFailed,
    FileExists,
    FileNotWritten,
    IdempotencyKeyReused,
    OutcomeUnknown,
    PermissionDenied,
    ShardKVError,
    VersionMismatch,
)
from shardkv.protocol.commands import IdempotencyKey
from shardkv.protocol.files import (
    CHUNK_BYTES,
    INLINE_BYTES_MAX,
    Digest,
    Head,
    IdempotencyRecord,
    Record,
    chunk_key,
    decode_head,
    digest_of,
    encode_chunk,
    idempotency_record_key,
    is_head,
    record_key,
)

if TYPE_CHECKING:
    from shardkv.client.stores import RecipeStore

CHUNK_TTL_SECONDS: Final = 600.0
"""The initial TTL of chunks.

It doubles as the upload continues. Each chunk is therefore renewed only a few times, and the chunks
of a crashed writer remain for about as long as it had been writing.
"""
TOUCH_SECONDS: Final = 15.0
"""Interval at which a writer touches its record during w3. The collector waits for a minute."""
IN_FLIGHT_MIN: Final = 2
IN_FLIGHT_MAX: Final = 12
"""Bounds on the number of chunks that a writer has in flight or a reader reads ahead."""
ROUND_CHUNKS: Final = 8
"""Number of chunks over which a writer measures its throughput."""
GAIN_MIN: Final = 0.5
"""Fraction of the ideal throughput gain that one more chunk in flight must achieve."""
COOLDOWN_ROUNDS: Final = 8
"""Number of rounds before a writer tries a larger window again after an unsuccessful increase."""
TTL_BATCH_KEYS: Final = 2_048
IDEMPOTENCY_SECONDS: Final = 24 * 3600.0
WRITING: Final = "writing a file"


def upload_record_key(key: bytes, idempotency_key: IdempotencyKey) -> bytes:
    return idempotency_record_key(idempotency_key.for_key(key).token)


def references_file(row: Row, file: str) -> bool:
    """Return whether a row is a head that references this file ID."""
    return row.value is not None and is_head(row.value) and decode_head(row.value).id == file


class UploadWindow:
    """Adaptive limit on the number of chunks that a writer has in flight.

    Each chunk occupies 512 KiB of a Raft log that other clients share, and their writes queue
    behind it. The window therefore grows only if that makes the upload clearly faster. Ideally, the
    n-th chunk in flight raises the throughput by 1/(n - 1). If it adds less than half of that, it
    mostly waits in a queue and delays other clients.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._size = IN_FLIGHT_MIN
        self._times: list[float] = []  # Chunk latencies in the current round.
        self._rates: dict[int, float] = {}  # Chunks per second for each window size.
        self._rounds = 0  # Rounds left until a larger window is tried again.

    @property
    def size(self) -> int:
        return min(self._size, self.limit)

    def record_latency(self, seconds: float) -> None:
        """Record the latency of an acknowledged chunk, and adjust the window after each round."""
        self._times.append(seconds)
        size = self.size
        if len(self._times) < ROUND_CHUNKS + size:
            return
        latency = median(self._times[size:])  # The first ones were sent before this round.
        self._times.clear()
        rate = self._rates[size] = size / max(latency, 1e-6)
        fewer = self._rates.get(size - 1)
        if fewer is not None and rate < fewer * (1 + GAIN_MIN / (size - 1)):
            self._size, self._rounds = size - 1, COOLDOWN_ROUNDS
        elif self._rounds:
            self._rounds -= 1
        else:
            self._size = min(size + 1, self.limit)


def is_handling_new_error(prior: BaseException | None) -> bool:
    """Return whether the caller is handling an exception other than an earlier one, `prior`."""
    error = sys.exception()
    return error is not None and error is not prior


def reraise_unwritten() -> NoReturn:
    """Report that a file was discarded because of the exception that the caller is handling.

    A `close` cannot tell cleanup from a deliberate call in an `except` block. Raising the same
    exception again leaves it unchanged in the first case, and prevents a silent loss in the second.
    """
    error = sys.exception()
    assert error is not None, "the caller has checked `is_handling_new_error`"
    if isinstance(error, GeneratorExit) or (isinstance(error, SystemExit) and not error.code):
        raise FileNotWritten(  # Python would show neither these nor their notes.
            f"the file was not written, because it was closed during {type(error).__name__}, which "
            "may have cut its content short; close it before the exit"
        )
    error.add_note(
        "The file was not written, because it was closed while this exception was being handled. "
        "To keep the file, close it after the `except` block."
    )
    raise error


class FileWriter:
    """A file opened for writing, returned by `Files.open`.

    The content becomes visible atomically when the file is closed. Until then, readers see the
    previous content of the key.

    Attributes:
        key: The key of the file.
    """

    def __init__(
        self,
        store: "RecipeStore",
        key: bytes,
        file: str,
        wanted: KeyVersion | None,
        seconds: float,
        wall_ms: Callable[[], int],
        fenced: Callable[[], contextlib.AbstractContextManager[object]],
    ) -> None:
        self.key = key
        self.size = 0
        """The number of bytes written so far."""
        self.pace = UploadWindow(IN_FLIGHT_MAX)
        self.otherwise: Callable[[], Awaitable[KeyVersion]] | None = None
        """Called if the key does not have the expected version when the file is closed.

        It returns the version to expect instead, or raises. If None, the file is not written.
        """
        self.expect: Callable[[], Awaitable[None]] | None = None
        """Called just before the file is published. It raises to prevent publication."""
        self._idempotency_key: bytes | None = None
        self._store = store
        self._wall_ms = wall_ms
        self._fenced = fenced
        self._loop = store._internals.loop
        self._fences = fences_of(self._store._internals)  # The file may be closed after the block.
        self._if_version = wanted
        self._seconds = seconds
        self._id = file
        self._buffer = bytearray()
        self._digest = Digest()
        self._versions = array("Q")  # Version of each chunk, or 0 if it is not written yet.
        self._in_flight: dict[int, asyncio.Task[None]] = {}
        self._failure: BaseException | None = None
        self._prior_error = sys.exception()
        self._ttl = CHUNK_TTL_SECONDS
        self._renewing: asyncio.Task[None] | None = None
        self._ttl_lock = asyncio.Lock()  # Held while the TTLs of the chunks are being changed.
        self._closed = False

    def set_idempotency_key(self, idempotency_key: IdempotencyKey) -> None:
        """Set an idempotency key for the upload.

        The file is not written if a request with that idempotency key has written the same key in
        the last 24 hours.
        """
        self._idempotency_key = upload_record_key(self.key, idempotency_key)

    async def write(self, data: bytes | bytearray | memoryview | str) -> int:
        """Append data to the file, and return the number of bytes written.

        This waits while too many chunks are in flight. The errors are the same as for `Store.put`;
        after an error, the file will not be published.
        """
        self._check_open()
        refuse_in_transaction(self._store._internals, WRITING)
        part = memoryview(to_bytes(data, "data"))
        length = len(part)
        while part:
            free = CHUNK_BYTES - len(self._buffer)
            piece, part = part[:free], part[free:]
            self.size += len(piece)
            whole = len(piece) == CHUNK_BYTES  # A whole chunk is sent without copying.
            if not whole:
                self._buffer += piece
            if whole or len(self._buffer) == CHUNK_BYTES:
                try:
                    await self._send_chunk(piece if whole else None)
                except asyncio.CancelledError:
                    self.cut_off()
                    raise
        return length

    def cut_off(self) -> None:
        """Mark the file as failed, because an interrupted write may have been partly accepted."""
        if self._failure is None:
            self._failure = FileNotWritten(
                "the file was not written: a write was cancelled after part of its data had "
                "been accepted"
            )

    async def close(self) -> int:
        """Publish the file atomically. Further calls have no effect and return 0.

        If an exception that was raised since the file was opened is being handled, as in a
        `finally` or `except` block, the content may be incomplete. The file is then discarded, and
        that exception is raised again with a note.

        This can also raise the errors of `Store.put`, in which case the file was not published.

        Returns:
            The new version of the file's key.

        Raises:
            FileExists: The mode is `"xb"` and the key exists.
            VersionMismatch: The key's version differs from `if_version`.
            FileNotWritten: The upload stalled for so long that it was abandoned, or a write was
                cancelled.
            OutcomeUnknown: The file may or may not have been published.
        """
        if self._closed:
            return 0
        refuse_in_transaction(self._store._internals, WRITING)
        try:
            if is_handling_new_error(self._prior_error):
                reraise_unwritten()
            self._check_open()
            if not self._versions and len(self._buffer) <= INLINE_BYTES_MAX:
                return await self._put_inline(self._inline_head(bytes(self._buffer)))
            if self._buffer:
                await self._send_chunk()
            while self._in_flight:
                await self._await_oldest_chunk()
            return await self._publish()
        finally:
            await self.discard()

    def _close_unsent(self, content: bytes | bytearray) -> Put | None:
        """Close the file and return the put that publishes `content`, if that is all it takes.

        Otherwise return None and change nothing. Any thread may call this.
        """
        is_conditional = self._if_version is not None or self._fences
        if self.size or len(content) > INLINE_BYTES_MAX or is_conditional:
            return None
        self._check_open()
        self._closed, self.size = True, len(content)
        return Put(self.key, InnerForm(self._inline_head(bytes(content)).encode()))

    async def discard(self) -> None:
        """Abandon the file unless it is already closed. Chunks that were uploaded expire."""
        self._closed = True
        self._buffer.clear()
        await cancel_and_wait(*self._in_flight.values(), self._renewing)

    def drop(self) -> None:
        """Discard the file from any thread, without waiting."""
        with contextlib.suppress(RuntimeError):  # The loop is closed, so nothing is running.
            self._loop.call_soon_threadsafe(self._drop)

    def _drop(self) -> None:
        self._closed = True
        for task in (*self._in_flight.values(), self._renewing):
            if task is not None:
                task.cancel()

    @property
    def etag(self) -> str:
        """A hash of the content, which is valid after the file is closed."""
        return self._digest.value.hex()

    def _check_open(self) -> None:
        if self._closed:
            raise FileNotWritten("the file is closed")
        if self._failure is not None:
            raise self._failure

    def _head(self, inline: bytes | None = None) -> Head:
        wall = self._wall_ms()
        return Head(self._id, self.size, CHUNK_BYTES, self._digest.value, wall, inline)

    def _inline_head(self, content: bytes) -> Head:
        self._digest.add(digest_of(content))
        return self._head(content)

    # Step w1

    async def _send_chunk(self, data: memoryview | None = None) -> None:
        """Upload `data`, or the buffer if it is None, as the next chunk."""
        while len(self._in_flight) >= self.pace.size:
            await self._await_oldest_chunk()
        self._check_open()
        number = len(self._versions)
        self._versions.append(0)
        digest = digest_of(self._buffer if data is None else data)
        self._digest.add(digest)
        key = chunk_key(self._id, number)
        value = encode_chunk(key, self._buffer if data is None else data, digest)
        if data is None:
            self._buffer.clear()
        work = self._put_chunk(number, key, value)
        self._in_flight[number] = self._loop.create_task(work)
        if self._renewing is None:
            self._renewing = start_background_task(
                self._renew(), "chunk renewal failed; the chunks of a slow upload may expire"
            )

    async def _await_oldest_chunk(self) -> None:
        """Wait for the oldest chunk in flight, and raise its error if it failed."""
        number = next(iter(self._in_flight))
        task = self._in_flight[number]
        try:
            await wait_shielded(task)
        except ShardKVError as error:
            self._failure = error
            raise
        finally:
            if task.done():
                self._in_flight.pop(number, None)

    async def _put_chunk(self, number: int, key: bytes, value: bytes) -> None:
        started = self._loop.time()
        try:
            version = await self._put_if_absent(key, value)
            self.pace.record_latency(self._loop.time() - started)
        except OutcomeUnknown:
            version = await self._retry_put(key, value)
        self._versions[number] = version

    async def _retry_put(self, key: bytes, value: bytes) -> int:
        try:
            return await self._put_if_absent(key, value)
        # The first put succeeded, because no other client knows the ID.
        except VersionMismatch as error:
            return error.version

    async def _put_if_absent(self, key: bytes, value: bytes) -> int:
        """Create a chunk only if it is absent, so that a restricted user cannot overwrite one."""
        with Outside():
            return await self._store.put(
                key, value, if_version=0, ttl=self._ttl, timeout=self._seconds
            )

    async def _renew(self) -> None:
        doubles = True  # A restricted user cannot change a chunk's TTL, and can only renew it.
        while True:
            await asyncio.sleep(self._ttl / 4)
            async with self._ttl_lock:
                with contextlib.suppress(ShardKVError):  # Step w3 detects expired chunks.
                    doubles = doubles and await self._double_ttl()
                    if not doubles:
                        await self._set_chunk_ttls(None)

    async def _double_ttl(self) -> bool:
        """Double the TTL of all chunks, and return whether the user was permitted to."""
        self._ttl *= 2
        try:
            await self._set_chunk_ttls(int(self._ttl * 1000))
        except PermissionDenied:
            self._ttl /= 2
            return False
        return True

    async def _set_chunk_ttls(self, ms: int | None) -> int:
        """Set the TTL of all uploaded chunks (see `set_ttls`), and return how many are gone."""
        gone = 0
        for begin in range(0, len(self._versions), TTL_BATCH_KEYS):
            some = self._versions[begin : begin + TTL_BATCH_KEYS]
            keys = {
                chunk_key(self._id, begin + at): KeyVersion(version)
                for at, version in enumerate(some)
                if version
            }
            if keys:
                gone += len(await self._store._internals.set_ttls(keys, ms, timeout=self._seconds))
            if ms == 0:
                await self._touch_record()
        return gone

    # Steps w2 to w4

    # The record's version, and when it was last touched.
    _record: "tuple[KeyVersion, float] | None" = None

    async def _touch_record(self, now: bool = False) -> None:
        """Rewrite the record to show the garbage collector that this writer is alive."""
        loop, before = self._loop, self._record
        if before is not None and not now and loop.time() - before[1] < TOUCH_SECONDS:
            return
        value = Record(self.key, len(self._versions)).encode()
        expected = KeyVersion(0) if before is None else before[0]
        started = loop.time()
        try:
            with Outside():
                version = await self._store.put(
                    record_key(self._id), value, if_version=expected, timeout=self._seconds
                )
        except VersionMismatch:
            raise FileNotWritten(
                "the file was not written: the writer stalled for so long that the upload was "
                "abandoned"
            ) from None
        self._record = (version, started)

    async def _publish(self) -> int:
        if self._renewing is not None:
            # From here on, chunks must only become permanent. Wait for any renewal in flight,
            # because one that is applied after w3 would give them a TTL again.
            async with self._ttl_lock:
                self._renewing.cancel()
            await asyncio.gather(self._renewing, return_exceptions=True)
        await self._touch_record()
        if gone := await self._set_chunk_ttls(0):
            raise FileNotWritten(
                f"the file was not written: {gone} of its {len(self._versions)} chunks expired "
                "because the writer could not renew them"
            )
        assert self._record is not None, "the record must have been written"
        while True:
            checks = [Version(record_key(self._id), self._record[0])]
            checks += [Version(key) for key in await self._one_chunk_per_group()]
            try:
                return await self._put_head(self._head(), checks)
            except VersionMismatch as error:
                self._if_version = await self._on_version_conflict(error.version)
                await self._touch_record()
            except CheckFailed:
                raise FileNotWritten(
                    "the file was not written: the upload was abandoned before it could commit"
                ) from None
            except OutcomeUnknown:
                return await self._resolve_outcome()

    async def _put_head(self, head: Head, checks: Sequence[Version]) -> int:
        """Publish the file by writing its head, if all conditions hold.

        Raises:
            IdempotencyKeyReused: The idempotency record already exists.
            VersionMismatch: The key does not have the expected version.
            CheckFailed: One of `checks` failed.
        """
        if self.expect is not None:
            await self.expect()
        all_checks: list[Version] = [*checks]
        writes: list[Put] = [Put(self.key, InnerForm(head.encode()))]
        if self._idempotency_key is not None:
            all_checks.append(Version(self._idempotency_key, 0))
            record = IdempotencyRecord(head.digest, head.size).encode()
            writes.append(Put(self._idempotency_key, record, ttl=IDEMPOTENCY_SECONDS))
        if self._if_version is not None:
            all_checks.append(Version(self.key, self._if_version))
        try:
            return await self._commit(all_checks, writes)
        except CheckFailed as error:
            failed = all_checks[error.check].key
            if failed == self._idempotency_key:
                raise IdempotencyKeyReused from None
            if failed == self.key:
                raise VersionMismatch(KeyVersion(error.version or 0)) from None
            raise

    async def _commit(self, checks: Sequence[Version], writes: Sequence[Put]) -> int:
        with self._fenced(), contextlib.ExitStack() as scopes:
            for fence in self._fences:
                scopes.enter_context(LockScope(self._store._internals, fence))
            return (await self._store.txn(checks, writes, timeout=self._seconds)).versions[0]

    async def _one_chunk_per_group(self) -> list[bytes]:
        """Return one chunk key per group that has chunks. See backups in the module docstring."""
        keys = [chunk_key(self._id, number) for number in range(min(len(self._versions), 1_024))]
        config = self._store._internals.config
        assert config is not None, "writing chunks requires a configuration"
        shards = await self._store.shards_of(keys, timeout=self._seconds)
        return [
            *{config.owner(shard): key for shard, key in zip(shards, keys, strict=True)}.values()
        ]

    async def _resolve_outcome(self) -> int:
        """Resolve an unknown outcome of w4. Once the record is touched, w4 cannot commit."""
        try:
            # The collector touched it, which has the same effect.
            with contextlib.suppress(FileNotWritten):
                await self._touch_record(now=True)
            row = await self._store._internals.read_row(self.key, self._seconds)
        # This error describes the lookup, not the outcome of the upload.
        except ShardKVError as error:
            raise OutcomeUnknown(
                f"could not determine whether the file was written: {error}"
            ) from None
        if references_file(row, self._id):
            return row.version
        raise OutcomeUnknown("the file was either not written, or written and immediately replaced")

    async def _on_version_conflict(self, version: KeyVersion) -> KeyVersion:
        """Handle a version conflict: return the version to expect instead, or raise."""
        if self.otherwise is not None:
            return await self.otherwise()
        if self._if_version == 0:
            raise FileExists(self.key) from None
        raise VersionMismatch(version) from None

    async def _put_inline(self, head: Head) -> int:
        value = head.encode()
        while True:
            try:
                if self._idempotency_key is not None:
                    return await self._put_head(head, ())
                if self.expect is not None:
                    await self.expect()
                return await self._commit((), [Put(self.key, InnerForm(value), self._if_version)])
            except VersionMismatch as error:
                self._if_version = await self._on_version_conflict(error.version)
