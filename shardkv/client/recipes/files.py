"""Files of any size: chunks under ordinary keys, and one small key that makes them appear at once.

`protocol/files.py` says which keys a file is made of. A file up to 16 KiB lies in its head, and one
write does all. For any other this is the order, and whoever dies in it may do so between any two
steps:

=====  =============================================================================================
w1     The writer puts the chunks, each with a ttl, which it renews for as long as it writes.
w2     It puts the file's *record*, which stays.
w3     It lets the chunks stay. Their bytes are not written again.
w4     One transaction: if the record has not been touched since w2, put the head. The file is seen.
c1     A cleaner (`file_gc.py`) comes by a record, and its file's head does not name it, nor
       does it a minute later, and nobody has touched the record.
c2     It touches the record: from here on w4 fails.
c3     It looks at the head again. If that still does not name the record it never will: no head
       comes back, since each write of a file has an id of its own.
c4     It gives the chunks a ttl of a quarter of an hour.
c5     When all are gone it deletes the record.
=====  =============================================================================================

What must hold: *a chunk that stays has a record* (R), and *what a head names stays* (H).

=============================================  =====================================================
what happens                                   what follows
=============================================  =====================================================
the writer dies before w2                      nobody sees anything; the chunks end by themselves
... between w2 and w4                          nobody sees anything; some chunks stay, and the
                                               record leads a cleaner to them
... after w4                                   the file is there, whole
w4's answer is lost                            the writer touches the record itself, so that w4 is
                                               done by now or never, and then looks at the head
the writer stands still for minutes, goes on   its chunks may be gone: w3 says so. Its record may
                                               be touched: w4 fails. What w3 still made stay is
                                               found at c5, and c4 comes again: (R)
two writers of one name                        each has an id of its own. Whoever does w4 last has
                                               written the file; the other's record is a cleaner's
a file is replaced, or deleted                 its key changes in one step. Its record is no longer
                                               named: c1
the deleter dies                               there is only one step
a plain put, delete or a ttl over its name     the same: the record is no longer named
an old reader                                  has the old head. The old chunks are there for at
                                               least a quarter of an hour; it looks now and then
                                               whether its file was replaced, and renews them
a cleaner dies, or there are two               each step may be done again
a backup is taken in the middle                w4 goes over every group that has chunks, and no such
                                               transaction runs while the states of a backup are
                                               held. So a backup that has the head has all chunks as
                                               they were after w3. c4 comes a minute after the head
                                               has gone: long after those states
=============================================  =====================================================
"""

import asyncio
import contextlib
import logging
from array import array
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Generator,
    Sequence,
)
from random import Random
from statistics import median
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, NamedTuple, TypeVar, overload

from raft.host.background import start_background_task
from shardkv.client.engine.arguments import key_of, octets
from shardkv.client.engine.arguments import version as version_of
from shardkv.errors import (
    CheckFailed,
    InvalidArgument,
    NotAllowed,
    OutcomeUnknown,
    RequestNameReused,
    ShardKVError,
    TooStale,
    VersionMismatch,
)
from shardkv.file_errors import (
    FileDamaged,
    FileIsThere,
    FileNotWritten,
    FileReplaced,
    NoSuchFile,
    NotAFile,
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
    decode_note,
    decode_record,
    digest_of,
    is_head,
    note_key,
    record_key,
    seal,
    unseal,
)
from shardkv.transactions import Version
from shardkv.types import Put, Row
from shardkv.types import Version as RowVersion

if TYPE_CHECKING:
    from shardkv.client.clerk import Clerk

log = logging.getLogger("shardkv.files")

STEP_SECONDS: Final = 60.0
"""How long one chunk may take, where the caller names no timeout: a group may elect a leader."""
WRITING_SECONDS: Final = 600.0
"""The first ttl of chunks. It doubles as the writing goes on: so each is renewed a few times only,
and those of a dead writer are there for about as long again as it wrote."""
TOUCH_SECONDS: Final = 15.0
"""A writer touches its record so often while it lets chunks stay; a cleaner waits for a minute."""
LOOK_SECONDS: Final = 240.0
"""A reader looks so often whether its file was replaced."""
IN_FLIGHT_MIN: Final = 2
IN_FLIGHT_MAX: Final = 12
"""Chunks of one writer, or read ahead by one reader."""
ROUND: Final = 8
"""Chunks by which a writer judges how fast it is."""
WORTH: Final = 0.5
"""The part of what one chunk more on its way could add to the rate that it must add."""
STAY: Final = 8
"""Rounds until a writer tries one more again, after it was not worth it."""
STAY_AT_ONCE: Final = 2_048
NOTE_SECONDS: Final = 24 * 3600.0


class PutHead(Put):
    """Lets a file be seen. Callers' own `Put` of such a value is refused
    (`arguments.file_head_error`)."""


class FileInfo(NamedTuple):
    """What is known of a file without reading it."""

    key: bytes
    size: int
    modified: float
    """When it was written, in seconds since 1970, by the clock of whoever wrote it."""
    etag: str
    """The same for the same content."""
    version: int
    """Of the key, as of any key."""


class Files:
    """The files of a store.

    Args:
        wall_ms: The wall clock, for `modified`.
        rng: Chance for the ids of what is written.
    """

    def __init__(self, store: "Clerk", wall_ms: Callable[[], int], rng: Random) -> None:
        self._store = store
        self._wall_ms = wall_ms
        self._rng = rng

    @overload
    def open(
        self, key: bytes | str, mode: Literal["rb", "r"] = "rb", *, timeout: float | None = None
    ) -> "Opening[FileReader]": ...
    @overload
    def open(
        self,
        key: bytes | str,
        mode: Literal["wb", "w", "xb", "x"],
        *,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> "Opening[FileWriter]": ...
    def open(
        self,
        key: bytes | str,
        mode: str = "rb",
        *,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> "Opening[Any]":
        """Open a file: `async with kv.files.open("video/a.mp4", "wb") as f: await f.write(data)`.

        Args:
            mode: "rb" reads, "wb" writes, "xb" writes only if nothing is there.
            if_version: Write only if this is the key's version when the file is closed.
            timeout: Seconds that each step may take, such as one chunk; 60 where not given.
        """
        name, seconds = key_of(key), STEP_SECONDS if timeout is None else timeout
        match mode.replace("b", "", 1) if isinstance(mode, str) else mode:
            case "r" if if_version is None:
                return Opening(lambda: self._reader(name, seconds))
            case "w" | "x" as how:
                wanted = RowVersion(0) if how == "x" else version_of(if_version)
                return Opening(lambda: self._writer(name, wanted, seconds))
        raise InvalidArgument(
            f"mode must be 'rb', 'wb' or 'xb', not {mode!r:.20}; files are binary and are "
            "written as a whole"
        )

    async def _reader(self, key: bytes, seconds: float) -> "FileReader":
        info, head = await self._look(key, seconds)
        return FileReader(self, info, head, seconds)

    async def _writer(self, key: bytes, wanted: RowVersion | None, seconds: float) -> "FileWriter":
        if wanted == 0 and (await self._store.row_of(key, seconds)).version:
            raise FileIsThere(key)  # now rather than when all is written
        return FileWriter(self, key, wanted, seconds)

    async def stat(self, key: bytes | str, *, timeout: float | None = None) -> FileInfo:
        """How long a file is, and when it was written. Raises NoSuchFile, NotAFile."""
        return (await self._look(key_of(key), timeout))[0]

    async def list(
        self,
        prefix: bytes | str = b"",
        *,
        after: bytes | str | None = None,
        limit: int | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[FileInfo]:
        """The files whose keys begin with `prefix`, in the order of their bytes; as `kv.list`, and
        without the keys that hold values."""
        count = 0
        rows = self._store.list(prefix, after=after, values=True, timeout=timeout)
        async for row in rows:
            if row.value is not None and is_head(row.value):
                yield _info(row.key, decode_head(row.value), row.version)
                count += 1
                if count == limit:
                    return

    async def delete(self, key: bytes | str, *, timeout: float | None = None) -> None:
        """Delete a file. Who reads it may go on. Raises NoSuchFile, NotAFile."""
        name = key_of(key)
        while True:
            info, _ = await self._look(name, timeout)
            try:
                await self._store.delete(name, if_version=RowVersion(info.version), timeout=timeout)
            except VersionMismatch:
                continue  # it was written meanwhile: look again what it is
            return

    async def noted(
        self, key: bytes, once: IdempotencyKey, timeout: float | None = None
    ) -> IdempotencyRecord | None:
        """What a request of this name has written to `key`; None: there was none, or it was more
        than a day ago. (`FileWriter.named` leaves the note.)"""
        row = await self._store.row_of(_note_key(key, once), timeout)
        return None if row.value is None else decode_note(row.value)

    # For readers, writers and cleaners

    async def _look(self, key: bytes, seconds: float | None) -> tuple[FileInfo, Head]:
        row = await self._store.row_of(key, seconds)
        if row.value is None:
            raise NoSuchFile(key)
        if not is_head(row.value):
            raise NotAFile(key)
        head = decode_head(row.value)
        return _info(key, head, row.version), head

    async def names(self, key: bytes, file: str, seconds: float | None) -> bool:
        """Whether the head at `key` names this id."""
        return names(await self._store.row_of(key, seconds), file)


def _note_key(key: bytes, once: IdempotencyKey) -> bytes:
    return note_key(once.for_key(key).token)


def names(row: Row, file: str) -> bool:
    """Whether a row is the head that names this id."""
    return row.value is not None and is_head(row.value) and decode_head(row.value).id == file


def _info(key: bytes, head: Head, version: int) -> FileInfo:
    return FileInfo(key, head.size, head.modified_ms / 1000, head.digest.hex(), version)


File = TypeVar("File", bound="FileReader | FileWriter")


class Opening(Generic[File]):
    """A file that is about to be opened: `async with` it, or await it and close it yourself."""

    def __init__(self, begin: Callable[[], Any]) -> None:
        self._begin = begin
        self._file: Any = None

    def __await__(self) -> Generator[Any, Any, File]:
        file: Generator[Any, Any, File] = self._begin().__await__()
        return file

    async def __aenter__(self) -> File:
        self._file = await self
        file: File = self._file
        return file

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if error is None:
            await self._file.close()
        else:
            await self._file.discard()


class UploadWindow:
    """How many chunks a writer has on their way (pure).

    A chunk is half a MiB in a log that others write to as well, and they wait behind it. So one
    more is on its way only where the file is written clearly faster by it: if n are, each bringing
    its share, the n-th adds 1/(n - 1) to the rate. If it adds less than half of that, most of it
    waits, and so do others.
    """

    def __init__(self, most: int) -> None:
        self.most = most
        self._room = IN_FLIGHT_MIN
        self._times: list[float] = []  # of this round
        self._rates: dict[int, float] = {}  # chunks a second with so many on their way
        self._rounds = 0  # until one more is tried again

    @property
    def room(self) -> int:
        return min(self._room, self.most)

    def took(self, seconds: float) -> None:
        """A chunk was acknowledged after so long."""
        self._times.append(seconds)
        room = self.room
        if len(self._times) < ROUND + room:
            return
        took = median(self._times[room:])  # the first ones were sent before this round
        self._times.clear()
        rate = self._rates[room] = room / max(took, 1e-6)
        fewer = self._rates.get(room - 1)
        if fewer is not None and rate < fewer * (1 + WORTH / (room - 1)):
            self._room, self._rounds = room - 1, STAY
        elif self._rounds:
            self._rounds -= 1
        else:
            self._room = min(room + 1, self.most)


class FileWriter:
    """A file that is being written. It is seen when it is closed, whole; or not at all."""

    def __init__(self, files: Files, key: bytes, wanted: RowVersion | None, seconds: float) -> None:
        self.key = key
        self.size = 0
        """Bytes written so far."""
        self.pace = UploadWindow(IN_FLIGHT_MAX)
        self.otherwise: Callable[[], Awaitable[RowVersion]] | None = None
        """Asked if the key has another version at the end than was wanted: says at which to write
        after all, or raises. None: the file is not written."""
        self.expect: Callable[[], Awaitable[None]] | None = None
        """Asked right before the file is seen. It raises if that must not be."""
        self._note: bytes | None = None
        self._files = files
        self._store = files._store
        self._loop = asyncio.get_running_loop()
        self._wanted = wanted
        self._seconds = seconds
        self._id = f"{files._rng.getrandbits(128):032x}"
        self._buffer = bytearray()
        self._digest = Digest()
        self._versions = array("Q")  # of the chunks, 0: not there yet
        self._under_way: dict[int, asyncio.Task[None]] = {}
        self._failure: BaseException | None = None
        self._ttl = WRITING_SECONDS
        self._renewing: asyncio.Task[None] | None = None
        self._living = asyncio.Lock()  # while chunks are given another life
        self._closed = False

    def named(self, once: IdempotencyKey) -> None:
        """Give the request a name: if one of this name has written the key within a day, the file
        is not written."""
        self._note = _note_key(self.key, once)

    async def write(self, data: bytes | bytearray | memoryview | str) -> int:
        """Add to the end; returns how many bytes. It waits while much is on its way.

        Raises:
            What `put` raises; then nothing of the file will be seen.
        """
        self._expect_open()
        part = memoryview(octets(data, "data"))
        length = len(part)
        while part:
            room = CHUNK_BYTES - len(self._buffer)
            piece, part = part[:room], part[room:]
            self.size += len(piece)
            whole = len(piece) == CHUNK_BYTES  # then it need not be copied
            if not whole:
                self._buffer += piece
            if whole or len(self._buffer) == CHUNK_BYTES:
                try:
                    await self._send(piece if whole else None)
                except asyncio.CancelledError:
                    self.cut_off()
                    raise
        return length

    def cut_off(self) -> None:
        """A write was given up, and some of its bytes may be taken: the file can never be whole."""
        if self._failure is None:
            self._failure = FileNotWritten(
                "the file was not written: a write was cancelled after part of its data had "
                "been accepted"
            )

    async def close(self) -> int:
        """Let the file be seen; returns its key's version. To call it again does nothing.

        Raises:
            FileIsThere, VersionMismatch: The key is not as it was to be.
            FileNotWritten: It took so long that its chunks are gone, or it was discarded.
            OutcomeUnknown: Whether it is seen could not be heard in time.
            And what `put` raises; then nothing is seen of it.
        """
        if self._closed:
            return 0
        try:
            self._expect_open()
            if not self._versions and len(self._buffer) <= INLINE_BYTES_MAX:
                data = bytes(self._buffer)
                self._digest.add(digest_of(data))
                return await self._put_inline(self._head(data))
            if self._buffer:
                await self._send()
            while self._under_way:
                await self._one_done()
            return await self._appear()
        finally:
            await self.discard()

    async def discard(self) -> None:
        """Give it up, if it is not closed. What was sent ends by itself."""
        self._closed = True
        self._buffer.clear()
        tasks = [*self._under_way.values()]
        if self._renewing is not None:
            tasks.append(self._renewing)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def drop(self) -> None:
        """As `discard`, from any thread, and without waiting."""
        with contextlib.suppress(RuntimeError):  # the loop is closed, and nothing goes on there
            self._loop.call_soon_threadsafe(self._drop)

    def _drop(self) -> None:
        self._closed = True
        for task in (*self._under_way.values(), self._renewing):
            if task is not None:
                task.cancel()

    @property
    def etag(self) -> str:
        """Of what was written, once it is closed."""
        return self._digest.value.hex()

    def _expect_open(self) -> None:
        if self._closed:
            raise FileNotWritten("the file is closed")
        if self._failure is not None:
            raise self._failure

    def _head(self, inline: bytes | None = None) -> Head:
        wall = self._files._wall_ms()
        return Head(self._id, self.size, CHUNK_BYTES, self._digest.value, wall, inline)

    # w1

    async def _send(self, data: memoryview | None = None) -> None:
        """Put the next chunk: this, or what is gathered."""
        while len(self._under_way) >= self.pace.room:
            await self._one_done()
        self._expect_open()
        number = len(self._versions)
        self._versions.append(0)
        digest = digest_of(self._buffer if data is None else data)
        self._digest.add(digest)
        key = chunk_key(self._id, number)
        value = seal(key, self._buffer if data is None else data, digest)
        if data is None:
            self._buffer.clear()
        work = self._put_chunk(number, key, value)
        self._under_way[number] = self._loop.create_task(work)
        if self._renewing is None:
            self._renewing = start_background_task(
                self._renew(), "chunk renewal failed; the chunks of a slow upload may expire"
            )

    async def _one_done(self) -> None:
        """Wait for the oldest chunk. Raises why it was not written."""
        number = next(iter(self._under_way))
        task = self._under_way[number]
        try:
            await asyncio.shield(task)
        except ShardKVError as error:
            self._failure = error
            raise
        finally:
            if task.done():
                self._under_way.pop(number, None)

    async def _put_chunk(self, number: int, key: bytes, value: bytes) -> None:
        begun = self._loop.time()
        try:
            version = await self._put_once(key, value)
            self.pace.took(self._loop.time() - begun)
        except OutcomeUnknown:
            version = await self._put_again(key, value)
        self._versions[number] = version

    async def _put_again(self, key: bytes, value: bytes) -> int:
        try:
            return await self._put_once(key, value)
        except VersionMismatch as error:  # the first put was done: nobody else knows the id
            return error.version

    async def _put_once(self, key: bytes, value: bytes) -> int:
        """A chunk is put only where none is: so a limited user changes no other's."""
        return await self._store.put(
            key, value, if_version=RowVersion(0), ttl=self._ttl, timeout=self._seconds
        )

    async def _renew(self) -> None:
        doubles = True  # a limited user gives no chunk another end, and renews them as they are
        while True:
            await asyncio.sleep(self._ttl / 4)
            async with self._living:
                with contextlib.suppress(ShardKVError):  # w3 finds out what is gone
                    doubles = doubles and await self._live_longer()
                    if not doubles:
                        await self._live(None)

    async def _live_longer(self) -> bool:
        """Double the ttl of all chunks; returns whether this user may."""
        self._ttl *= 2
        try:
            await self._live(int(self._ttl * 1000))
        except NotAllowed:
            self._ttl /= 2
            return False
        return True

    async def _live(self, ms: int | None) -> int:
        """Give all chunks that are there another life, as `give_life`; returns how many are
        gone."""
        gone = 0
        for begin in range(0, len(self._versions), STAY_AT_ONCE):
            some = self._versions[begin : begin + STAY_AT_ONCE]
            keys = {
                chunk_key(self._id, begin + at): RowVersion(version)
                for at, version in enumerate(some)
                if version
            }
            if keys:
                gone += len(await self._store.give_life(keys, ms, timeout=self._seconds))
            if ms == 0:
                await self._touch()
        return gone

    # w2 to w4

    _record: "tuple[RowVersion, float] | None" = None  # its version, and when it was touched

    async def _touch(self, now: bool = False) -> None:
        """Show cleaners that this writer lives."""
        loop, before = self._loop, self._record
        if before is not None and not now and loop.time() - before[1] < TOUCH_SECONDS:
            return
        value = Record(self.key, len(self._versions)).encode()
        expected = RowVersion(0) if before is None else before[0]
        begun = loop.time()
        try:
            version = await self._store.put(
                record_key(self._id), value, if_version=expected, timeout=self._seconds
            )
        except VersionMismatch:
            raise FileNotWritten(
                "the file was not written: the writer stalled for so long that the upload was "
                "abandoned"
            ) from None
        self._record = (version, begun)

    async def _appear(self) -> int:
        if self._renewing is not None:
            # From here on chunks only become such as stay. A renewal that is on its way is waited
            # for: if it came behind w3 they would end after all.
            async with self._living:
                self._renewing.cancel()
            await asyncio.gather(self._renewing, return_exceptions=True)
        await self._touch()
        if gone := await self._live(0):
            raise FileNotWritten(
                f"the file was not written: {gone} of its {len(self._versions)} chunks expired "
                "because the writer could not renew them"
            )
        assert self._record is not None, "the record must have been written"
        while True:
            checks = [Version(record_key(self._id), self._record[0])]
            checks += [Version(key) for key in await self._one_a_group()]
            try:
                return await self._put_head(self._head(), checks)
            except VersionMismatch as error:
                self._wanted = await self._want_instead(error.version)
                await self._touch()
            except CheckFailed:
                raise FileNotWritten(
                    "the file was not written: the upload was abandoned before it could commit"
                ) from None
            except OutcomeUnknown:
                return await self._settle()

    async def _put_head(self, head: Head, checks: Sequence[Version]) -> int:
        """Let the file be seen, if all is as it should be.

        Raises:
            RequestNameReused: The note is there.
            VersionMismatch: The key has another version than is wanted.
            CheckFailed: One of `checks` is not true.
        """
        if self.expect is not None:
            await self.expect()
        asked: list[Version] = [*checks]
        writes: list[Put] = [PutHead(self.key, head.encode())]
        if self._note is not None:
            asked.append(Version(self._note, 0))
            said = IdempotencyRecord(head.digest, head.size).encode()
            writes.append(Put(self._note, said, ttl=NOTE_SECONDS))
        if self._wanted is not None:
            asked.append(Version(self.key, self._wanted))
        try:
            done = await self._store.txn(asked, writes, timeout=self._seconds)
        except CheckFailed as error:
            failed = asked[error.check].key
            if failed == self._note:
                raise RequestNameReused from None
            if failed == self.key:
                raise VersionMismatch(RowVersion(error.version or 0)) from None
            raise
        return done.versions[0]

    async def _one_a_group(self) -> list[bytes]:
        """A chunk in each group that has some: the docstring says why, under backups."""
        keys = [chunk_key(self._id, number) for number in range(min(len(self._versions), 1_024))]
        config = self._store.config
        assert config is not None, "writing chunks requires a configuration"
        shards = await self._store.shards_of(keys, timeout=self._seconds)
        return [
            *{config.owner(shard): key for shard, key in zip(shards, keys, strict=True)}.values()
        ]

    async def _settle(self) -> int:
        """Whether the transaction was done: after the record is touched it never will be."""
        try:
            with contextlib.suppress(FileNotWritten):  # a cleaner has touched it: as good
                await self._touch(now=True)
            row = await self._store.row_of(self.key, self._seconds)
        except ShardKVError as error:  # it speaks of this question, and not of the file
            raise OutcomeUnknown(
                f"could not determine whether the file was written: {error}"
            ) from None
        if names(row, self._id):
            return row.version
        raise OutcomeUnknown("the file was either not written, or written and immediately replaced")

    async def _want_instead(self, version: RowVersion) -> RowVersion:
        """The key has this version, and not the one that was wanted."""
        if self.otherwise is not None:
            return await self.otherwise()
        raise (FileIsThere(self.key) if self._wanted == 0 else VersionMismatch(version)) from None

    async def _put_inline(self, head: Head) -> int:
        value = head.encode()
        while True:
            try:
                if self._note is not None:
                    return await self._put_head(head, ())
                if self.expect is not None:
                    await self.expect()
                return await self._store.put_newly(self.key, value, self._wanted, self._seconds)
            except VersionMismatch as error:
                self._wanted = await self._want_instead(error.version)


class FileReader:
    """An open file: what was there when it was opened, whoever writes it meanwhile."""

    def __init__(self, files: Files, info: FileInfo, head: Head, seconds: float) -> None:
        self.info = info
        self.size = info.size
        self.ahead_max = IN_FLIGHT_MAX
        self._files = files
        self._loop = asyncio.get_running_loop()
        self._head = head
        self._seconds = seconds
        self._place = 0
        self._chunks: dict[int, asyncio.Task[bytes]] = {}  # read, or being read
        self._next = 0  # the chunk that follows the one that was asked for last
        self._ahead = 0  # how many are read ahead: more while they are wanted in their order
        self._looked = self._loop.time()
        self._renewing: asyncio.Task[None] | None = None
        self._closed = False

    async def written_as(self) -> bytes | None:
        """The key for which these bytes were written; None: no record says it. It is the file's
        own, unless somebody has made up a head."""
        if self._head.inline is not None:
            return self.info.key
        row = await self._files._store.row_of(record_key(self._head.id), self._seconds)
        return None if row.value is None else decode_record(row.value).key

    def tell(self) -> int:
        return self._place

    def seek(self, offset: int, whence: int = 0) -> int:
        """Go to a place, as in any file; returns it."""
        base = {0: 0, 1: self._place, 2: self.size}.get(whence)
        if base is None:
            raise InvalidArgument(f"whence must be 0, 1 or 2, not {whence!r:.20}")
        if base + offset < 0:
            raise InvalidArgument("cannot seek to a negative position")
        self._place = base + offset
        return self._place

    async def read(self, size: int = -1) -> bytes:
        """The next `size` bytes, fewer only at the end; all that are left where it is negative.

        Raises:
            FileDamaged: What is there is not what was written.
            FileReplaced: The old content is gone; only if nothing was read for many minutes.
            And what `get` raises.
        """
        end = self.size if size < 0 else min(self.size, self._place + size)
        parts: list[bytes | memoryview] = []
        while self._place < end:
            part = await self.read_some(end - self._place, whole=True)
            parts.append(part)
        if len(parts) == 1 and isinstance(parts[0], bytes):
            return parts[0]
        return b"".join(parts)

    async def read_some(self, size: int, whole: bool = False) -> bytes | memoryview:
        """From 1 to `size` bytes, as many as one chunk has; none at the end.

        Args:
            whole: The rest will be asked for, too.
        """
        if self._closed:
            raise InvalidArgument("the file is closed")
        begin, end = self._place, min(self.size, self._place + size)
        if begin >= end:
            return b""
        if self._head.inline is not None:
            self._place = end
            return self._head.inline[begin:end]
        number, offset = divmod(begin, self._head.chunk_bytes)
        data = await self._chunk(number, -(-end // self._head.chunk_bytes) if whole else 0)
        part = memoryview(data)[offset : offset + end - begin]
        self._place = begin + len(part)
        return data if len(part) == len(data) else part

    async def close(self) -> None:
        self._closed = True
        tasks: list[asyncio.Task[Any]] = [*self._chunks.values()]
        if self._renewing is not None:
            tasks.append(self._renewing)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._chunks.clear()

    discard = close

    def drop(self) -> None:
        """As `close`, from any thread, and without waiting."""
        with contextlib.suppress(RuntimeError):  # the loop is closed, and nothing goes on there
            self._loop.call_soon_threadsafe(self._drop)

    def _drop(self) -> None:
        self._closed = True
        for task in (*self._chunks.values(), self._renewing):
            if task is not None:
                task.cancel()
        self._chunks.clear()

    async def _chunk(self, number: int, wanted: int) -> bytes:
        """Chunk `number`; those up to `wanted` are sure to be asked for, too."""
        if number == self._next:
            self._ahead = min(2 * self._ahead + 1, self.ahead_max)
        elif number != self._next - 1:
            self._ahead = 0
        self._next = number + 1
        last = min(
            max(number + 1 + self._ahead, min(wanted, number + self.ahead_max)), self._head.chunks
        )
        for old in [each for each in self._chunks if not number <= each < last]:
            task = self._chunks.pop(old)
            task.cancel()
        loop = self._loop
        for each in range(number, last):
            if each not in self._chunks:
                task = self._chunks[each] = loop.create_task(self._fetch(each))
                task.add_done_callback(_look_at)
        if loop.time() - self._looked > LOOK_SECONDS:
            self._looked = loop.time()
            self._renewing = start_background_task(
                self._renew(), "chunk renewal failed; the old content of an open file may expire"
            )
        try:
            return await asyncio.shield(self._chunks[number])
        except ShardKVError:
            self._chunks.pop(number, None)  # it may go better next time
            raise

    async def _fetch(self, number: int) -> bytes:
        key, store = chunk_key(self._head.id, number), self._files._store
        # A chunk never changes, so any replica may give it: leaders have others to answer. One that
        # has not heard of it yet is no reason to miss it, nor is one that cannot say how old it is.
        value = None
        with contextlib.suppress(TooStale):
            value = (await store.near_row_of(key, self._seconds)).value
        if value is None:
            value = (await store.row_of(key, self._seconds)).value
        if value is not None:
            return unseal(key, value, self._head.length(number))
        if await self._files.names(self.info.key, self._head.id, self._seconds):
            raise FileDamaged(f"chunk {number} of {self._head.chunks} is missing")
        raise FileReplaced(self.info.key)

    async def _renew(self) -> None:
        """Keep the old content while it is read, if the file was replaced. A chunk that stays is
        left as it is."""
        store = self._files._store
        try:
            if await self._files.names(self.info.key, self._head.id, self._seconds):
                return
            for begin in range(0, self._head.chunks, STAY_AT_ONCE):
                numbers = range(begin, min(begin + STAY_AT_ONCE, self._head.chunks))
                keys = {chunk_key(self._head.id, number): RowVersion(0) for number in numbers}
                await store.give_life(keys, None, timeout=self._seconds)
        except ShardKVError as error:
            log.debug("failed to renew the old content of an open file, will retry: %s", error)


def _look_at(task: "asyncio.Task[bytes]") -> None:
    """Nobody may come for what was read ahead."""
    if not task.cancelled():
        task.exception()
