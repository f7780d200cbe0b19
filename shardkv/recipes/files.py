"""Large files, stored as chunks under ordinary keys and published atomically by a small head key.

`file_writer.py` has the protocol and its invariants, and `file_reader.py` reads the chunks.
"""

import contextlib
from collections.abc import AsyncIterator, Callable, Generator
from random import Random
from types import TracebackType
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Literal,
    overload,
)

from shardkv.client.engine.arguments import check_version, encode_key
from shardkv.client.txn.joined import refuse_in_transaction
from shardkv.common.types import KeyVersion, Row
from shardkv.errors import (
    FileExists,
    InvalidArgument,
    NoSuchFile,
    NotAFile,
    Unavailable,
    VersionMismatch,
)
from shardkv.protocol.commands import IdempotencyKey
from shardkv.protocol.files import (
    Head,
    IdempotencyRecord,
    decode_head,
    decode_idempotency_record,
    is_head,
)
from shardkv.recipes.file_reader import FileInfo, FileReader
from shardkv.recipes.file_writer import WRITING, FileWriter, references_file, upload_record_key

if TYPE_CHECKING:
    from shardkv.client.stores import RecipeStore

__all__ = ["STEP_SECONDS", "FileInfo", "FileOpening", "FileReader", "FileWriter", "Files"]

STEP_SECONDS: Final = 60.0
"""The default timeout for one chunk, long enough for a group to elect a leader."""


class Files:
    """The interface for files of any size, available as `Store.files` and `HeldLock.files`.

    Files share the key space with plain values, and each file is written and replaced atomically.
    """

    def __init__(
        self,
        store: "RecipeStore",
        wall_ms: Callable[[], int],
        rng: Random,
        fenced: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext,
    ) -> None:
        """Create the interface.

        Args:
            store: The client that stores the files.
            wall_ms: The wall clock, for modification times.
            rng: The RNG for file IDs.
            fenced: Returns the scope of a lock that fences every change, for `HeldLock.files`.
        """
        self._fenced = fenced
        self._store = store
        self._wall_ms = wall_ms
        self._rng = rng

    @overload
    def open(
        self, key: bytes | str, mode: Literal["rb", "r"] = "rb", *, timeout: float | None = None
    ) -> "FileOpening[FileReader]": ...
    @overload
    def open(
        self,
        key: bytes | str,
        mode: Literal["wb", "w", "xb", "x"],
        *,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> "FileOpening[FileWriter]": ...
    def open(
        self,
        key: bytes | str,
        mode: str = "rb",
        *,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> "FileOpening[Any]":
        """Open a file for reading or writing.

        A written file becomes visible atomically when it is closed. If the `with` block raises an
        exception, the file is discarded. Opening can raise the same errors as `Store.get`. With the
        asyncio client, use the result in `async with`, or await it and close the file yourself.

        ```python
        with kv.files.open("video/a.mp4", "wb") as f:
            f.write(data)
        ```

        Args:
            key: The key of the file.
            mode: `"rb"` to read, `"wb"` to create or replace, or `"xb"` to create the file only if
                the key does not exist.
            if_version: Write the file only if the key has this version when the file is closed.
            timeout: The timeout in seconds for each step, such as one 512 KiB chunk. Defaults to
                60.

        Returns:
            A `FileReader` or a `FileWriter`, depending on `mode`.

        Raises:
            NoSuchFile: The file to read does not exist.
            NotAFile: The key to read holds a plain value.
            FileExists: The mode is `"xb"` and the key exists.
            InvalidArgument: The key or the mode is invalid.
        """
        name = encode_key(key)
        seconds = STEP_SECONDS if timeout is None else timeout
        match mode.replace("b", "", 1) if isinstance(mode, str) else mode:
            case "r" if if_version is None:
                return FileOpening(lambda: self._open_reader(name, seconds))
            case "w" | "x" as how:
                expected = KeyVersion(0) if how == "x" else check_version(if_version)
                return FileOpening(lambda: self._open_writer(name, expected, seconds))
        raise InvalidArgument(
            f"mode must be 'rb', 'wb' or 'xb', not {mode!r:.20}; files are binary and are "
            "written as a whole"
        )

    async def _open_reader(self, key: bytes, seconds: float) -> "FileReader":
        row = await self._store._internals.read_in_scope(key, seconds)
        return self._new_reader(key, row, seconds)

    def _new_reader(self, key: bytes, row: Row, seconds: float) -> "FileReader":
        return FileReader(self._store, *_parse_head(key, row), seconds)

    async def _open_writer(
        self, key: bytes, expected: KeyVersion | None, seconds: float
    ) -> "FileWriter":
        refuse_in_transaction(self._store._internals, WRITING)
        if expected == 0 and (await self._store._internals.read_row(key, seconds)).version:
            raise FileExists(key)  # Fail now rather than after the whole upload.
        return self._new_writer(key, expected, seconds)

    def _new_writer(self, key: bytes, expected: KeyVersion | None, seconds: float) -> "FileWriter":
        file = f"{self._rng.getrandbits(128):032x}"
        return FileWriter(self._store, key, file, expected, seconds, self._wall_ms, self._fenced)

    async def stat(self, key: bytes | str, *, timeout: float | None = None) -> FileInfo:
        """Return the size, modification time, ETag and version of a file.

        Raises:
            NoSuchFile: The key does not exist.
            NotAFile: The key holds a plain value.
        """
        name = encode_key(key)
        return _parse_head(name, await self._store._internals.read_in_scope(name, timeout))[0]

    async def list(
        self,
        prefix: bytes | str = b"",
        *,
        after: bytes | str | None = None,
        limit: int | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[FileInfo]:
        """Iterate over the files whose keys start with `prefix`, in byte order.

        Keys that hold plain values are skipped. The arguments, guarantees and errors are the same
        as for `Store.list`.
        """
        count = 0
        rows = self._store.list(prefix, after=after, values=True, timeout=timeout)
        async for row in rows:
            if row.value is not None and is_head(row.value):
                yield _file_info(row.key, decode_head(row.value), row.version)
                count += 1
                if count == limit:
                    return

    async def delete(self, key: bytes | str, *, timeout: float | None = None) -> None:
        """Delete a file. Readers that already have it open can continue to read it.

        Raises:
            NoSuchFile: The key does not exist.
            NotAFile: The key holds a plain value.
        """
        name = encode_key(key)
        for _ in self._store._internals.retry_policy(timeout).attempts():
            info = await self.stat(name, timeout=timeout)
            try:
                with self._fenced():
                    await self._store.delete(name, if_version=info.version, timeout=timeout)
            except VersionMismatch:
                continue  # The key was rewritten meanwhile, so check that it is still a file.
            return
        raise Unavailable("timed out deleting a file that kept being replaced: nothing was done")

    async def recorded_upload(
        self, key: bytes, idempotency_key: IdempotencyKey, timeout: float | None = None
    ) -> IdempotencyRecord | None:
        """Return what the request with this idempotency key wrote to `key`.

        Returns:
            The record that `FileWriter.set_idempotency_key` requested, or None if there was no such
            request in the last 24 hours.
        """
        row = await self._store._internals.read_row(
            upload_record_key(key, idempotency_key), timeout
        )
        return None if row.value is None else decode_idempotency_record(row.value)

    async def names(self, key: bytes, file: str, seconds: float | None) -> bool:
        """Return whether the head at `key` references this file ID, for the garbage collector."""
        return references_file(await self._store._internals.read_row(key, seconds), file)


def _parse_head(key: bytes, row: Row) -> tuple[FileInfo, Head]:
    if row.value is None:
        raise NoSuchFile(key)
    if not is_head(row.value):
        raise NotAFile(key)
    head = decode_head(row.value)
    return _file_info(key, head, row.version), head


def _file_info(key: bytes, head: Head, version: int) -> FileInfo:
    return FileInfo(key, head.size, head.modified_ms / 1000, head.digest.hex(), version)


class FileOpening[File: "FileReader | FileWriter"]:
    """The return value of `Files.open`: a file that is not open yet.

    Use it in `async with`, or await it and close the file yourself.
    """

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
