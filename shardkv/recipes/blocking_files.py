"""Blocking access to files of any size, through standard Python file objects.

`file_writer.py` describes the guarantees and the protocol. This module buffers reads and writes to
reduce round trips to the loop's thread. Outside locks and transactions, a small file needs none.
"""

import io
import sys
import warnings
from collections.abc import Callable, Iterator
from threading import get_ident
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, overload

from shardkv.client.blocking import BlockingWrapper, LoopCaller, blocking, blocking_iterator
from shardkv.client.engine.arguments import encode_key
from shardkv.client.scope_inheritance import caller_scopes
from shardkv.client.txn.joined import refuse_in_transaction
from shardkv.common.transactions import TxnResult
from shardkv.common.types import Put, Row
from shardkv.errors import ShardKVError
from shardkv.protocol.files import CHUNK_BYTES
from shardkv.recipes import files
from shardkv.recipes.file_writer import WRITING, is_handling_new_error, reraise_unwritten

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

BUFFER_BYTES: Final = CHUNK_BYTES
NEVER_CLOSED: Final = (
    "a file opened for writing was never closed, so its content was discarded; use a `with` block"
)


class HasFiles(Protocol):
    @property
    def files(self) -> files.Files: ...


class DirectCalls(Protocol):
    """The calls that a client can make on the calling thread."""

    def read_row(self, key: bytes, timeout: float | None, /) -> Row: ...
    def txn(self, checks: tuple[()], writes: list[Put], /, *, timeout: float) -> TxnResult: ...


class Files:
    """The interface for files of any size, available as `Store.files` and `HeldLock.files`.

    Files share the key space with plain values, and each file is written and replaced atomically.
    """

    def __init__(
        self,
        owner: BlockingWrapper[HasFiles],
        calling_thread: Callable[[], DirectCalls | None] = lambda: None,
    ) -> None:
        self._owner = owner
        self._calling_thread = calling_thread

    @property
    def _wrapped(self) -> files.Files:
        return self._owner._wrapped.files

    @property
    def _on_loop(self) -> LoopCaller:
        return self._owner._on_loop

    @overload
    def open(
        self, key: bytes | str, mode: Literal["rb", "r"] = "rb", *, timeout: float | None = None
    ) -> "FileReader": ...
    @overload
    def open(
        self,
        key: bytes | str,
        mode: Literal["wb", "w", "xb", "x"],
        *,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> "FileWriter": ...
    def open(
        self,
        key: bytes | str,
        mode: Any = "rb",
        *,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> Any:
        if if_version is None and (calls := self._unscoped_calls()) is not None:
            name, seconds = encode_key(key), files.STEP_SECONDS if timeout is None else timeout
            if mode in ("rb", "r"):
                reader = self._wrapped._new_reader(name, calls.read_row(name, seconds), seconds)
                return FileReader(reader, self._on_loop)
            if mode in ("wb", "w"):
                writer = self._wrapped._new_writer(name, None, seconds)
                return FileWriter(
                    writer,
                    self._on_loop,
                    lambda: calls if self._unscoped_calls() is calls else None,
                )
        opening: Any = self._wrapped.open(key, mode, if_version=if_version, timeout=timeout)
        file = self._on_loop(lambda: opening)
        if isinstance(file, files.FileWriter):
            return FileWriter(file, self._on_loop)
        return FileReader(file, self._on_loop)

    def _unscoped_calls(self) -> DirectCalls | None:
        return None if caller_scopes() else self._calling_thread()

    open.__doc__ = files.Files.open.__doc__
    stat = blocking(files.Files.stat)
    delete = blocking(files.Files.delete)
    list = blocking_iterator(files.Files.list)


class FileReader(io.BufferedReader):
    """A seekable binary file opened for reading, returned by `Files.open`.

    It is an `io.BufferedReader`, with the usual `read`, `seek`, `tell` and `close` methods. It
    returns the content that the file had when it was opened, even if the file is replaced or
    deleted later. Reading raises `FileDamaged` if a chunk is missing or corrupt, and `FileReplaced`
    if the old content expired because the client could not reach the cluster for several minutes.

    Attributes:
        info: The file's metadata when it was opened.
        size: The file's size in bytes.
    """

    def __init__(self, file: files.FileReader, on_loop: LoopCaller) -> None:
        super().__init__(_Source(file, on_loop), BUFFER_BYTES)
        self.info = file.info
        self.size = file.size

    def read(self, size: int | None = -1, /) -> bytes:
        """Read up to `size` bytes, or the rest. A failed read does not move the position."""
        begin = self.tell()
        try:
            return super().read(size)
        except ShardKVError:
            self.seek(begin)  # The base class drops the bytes that it had already collected.
            raise


class _Source(io.RawIOBase):
    """The raw stream that fills a `FileReader`'s buffer."""

    def __init__(self, file: files.FileReader, on_loop: LoopCaller) -> None:
        super().__init__()
        self._file = file
        self._on_loop = on_loop

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def readinto(self, buffer: "WriteableBuffer") -> int:
        target = memoryview(buffer).cast("B")
        data = self._read_some(len(target), prefetch=0)
        target[: len(data)] = data
        return len(data)

    def readall(self) -> bytes:
        size = self._file.size
        return b"".join(iter(lambda: self._read_some(size, prefetch=size), b""))

    def _read_some(self, size: int, prefetch: int) -> bytes | memoryview:
        while (data := self._file._read_verified(size)) is None:
            self._file._verify(*self._on_loop(self._file._fetch_current, prefetch))
        return data

    def seek(self, offset: int, whence: int = 0) -> int:
        return self._file.seek(offset, whence)

    def tell(self) -> int:
        return self._file.tell()

    def close(self) -> None:
        if not self.closed:
            super().close()
            self._file.drop()


class FileWriter(io.BufferedIOBase):
    """A binary file opened for writing, returned by `Files.open`.

    The content becomes visible atomically when the file is closed. Until then, readers see the
    previous content of the key.
    """

    def __init__(
        self,
        file: files.FileWriter,
        on_loop: LoopCaller,
        calling_thread: Callable[[], DirectCalls | None] = lambda: None,
    ) -> None:
        super().__init__()
        self._calling_thread = calling_thread  # It returns None after a fork, and in a scope.
        self._file = file
        self._on_loop = on_loop
        self._buffer = bytearray()
        self._size = 0
        self._is_wrapper_finalizing = False
        self._prior_error = sys.exception()
        self._prior_finalizers = _running_finalizers()  # A finalizer may write a file of its own.
        self.version = 0
        """The new version of the key after the file is closed, and 0 before that."""

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        """Return the number of bytes written so far."""
        return self._size

    def write(self, data: "ReadableBuffer") -> int:
        """Append data to the file, and return the number of bytes written.

        The errors are the same as for `Store.put`.
        """
        if self.closed:
            raise ValueError("write to a closed file")
        self._refuse_in_transaction()
        part = memoryview(data).cast("B")
        self._buffer += part
        self._size += len(part)
        if len(self._buffer) >= BUFFER_BYTES:
            self._send_buffer()
        return len(part)

    def _refuse_in_transaction(self) -> None:
        """Raise before anything is buffered or dropped, so that the file stays usable."""
        refuse_in_transaction(self._file._store._internals, WRITING, thread=get_ident())

    def _send_buffer(self) -> None:
        try:
            data, self._buffer = self._buffer, bytearray()
            self._on_loop(self._file.write, data)
        # For example Ctrl-C before the loop got the data, so bytes may be missing.
        except BaseException:
            self._file.cut_off()
            raise

    def flush(self) -> None:
        """Do nothing. The content becomes visible only when the file is closed."""

    def is_left_by_error(self) -> bool:
        """Return whether an exception raised since the file was opened is being handled."""
        return is_handling_new_error(self._prior_error)

    def _is_closed_by_finalizer(self) -> bool:
        """Return whether this call of `close` comes from a wrapper that is garbage collected.

        Such a call does not show that the content is complete, so it must leave the file open. The
        file's owner may still close it, and otherwise `__del__` discards it.
        """
        is_finalizing, self._is_wrapper_finalizing = self._is_wrapper_finalizing, False
        return is_finalizing or _running_finalizers() > self._prior_finalizers

    def close(self) -> None:
        """Publish the file atomically, and set `version`.

        If an exception that was raised since the file was opened is being handled, as in a
        `finally` or `except` block, the content may be incomplete. The file is then discarded, and
        that exception is raised again with a note.

        Closing can also raise the same errors as `Store.put`.

        Raises:
            FileExists: The mode is `"xb"` and the key exists.
            VersionMismatch: The key's version differs from `if_version`.
            FileNotWritten: The upload stalled for so long that it was abandoned, or a write was
                interrupted.
            OutcomeUnknown: The file may or may not have been published.
        """
        if self.closed or self._is_closed_by_finalizer():
            return
        if self.is_left_by_error():
            self.discard()
            reraise_unwritten()
        self._refuse_in_transaction()
        try:
            calls = self._calling_thread()
            if calls is not None and (put := self._file._close_unsent(self._buffer)) is not None:
                self.version = calls.txn((), [put], timeout=self._file._seconds).versions[0]
            else:
                self.version = self._on_loop(self._write_rest_and_close)
        except BaseException:
            self._file.drop()
            raise
        finally:
            super().close()

    async def _write_rest_and_close(self) -> int:
        data, self._buffer = self._buffer, bytearray()
        if data:
            await self._file.write(data)
        return await self._file.close()

    def discard(self) -> None:
        """Close the file without publishing any of its content."""
        if not self.closed:
            self._buffer.clear()
            super().close()
            self._file.drop()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if error is None:
            self.close()
        else:
            self.discard()

    def _dealloc_warn(self, wrapper: object) -> None:
        """Note that the finalizer of one of `io`'s wrappers is about to close the file."""
        self._is_wrapper_finalizing = True

    def __del__(self) -> None:
        """Discard a file that was never closed, because it may be incomplete."""
        if not self.closed:
            warnings.warn(NEVER_CLOSED, RuntimeWarning, stacklevel=2, source=self)
            self.discard()


def _running_finalizers() -> int:
    return sum([frame.f_code.co_name == "__del__" for frame in _stack()])


def _stack() -> Iterator[FrameType]:
    """Yield the frames of the calling thread, from the innermost."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back
