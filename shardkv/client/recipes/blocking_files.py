"""Files of any size for programs without asyncio: they are file objects as any other.

What they promise, and how, is in `files.py`. Here reads and writes are gathered, so that few of
them ask the loop's thread.
"""

import dis
import io
import sys
import warnings
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, overload

from shardkv.client.blocking import BlockingWrapper, LoopCaller, blocking, iterating
from shardkv.client.recipes import files
from shardkv.client.recipes.files import FileReader, FileWriter
from shardkv.protocol.files import CHUNK_BYTES

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

GATHERED_BYTES: Final = CHUNK_BYTES
LEAVING: Final = dis.opmap["WITH_EXCEPT_START"]
"""The instruction that calls `__exit__` where an error leaves a `with` block."""


class HasFiles(Protocol):
    @property
    def files(self) -> files.Files: ...


class Files:
    """The files of a store, or those that are written through a lock."""

    def __init__(self, whose: BlockingWrapper[HasFiles]) -> None:
        self._whose = whose

    @property
    def _own(self) -> files.Files:
        return self._whose._own.files

    @property
    def _ask(self) -> LoopCaller:
        return self._whose._ask

    @overload
    def open(
        self, key: bytes | str, mode: Literal["rb", "r"] = "rb", *, timeout: float | None = None
    ) -> "Reader": ...
    @overload
    def open(
        self,
        key: bytes | str,
        mode: Literal["wb", "w", "xb", "x"],
        *,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> "Writer": ...
    def open(
        self,
        key: bytes | str,
        mode: Any = "rb",
        *,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> Any:
        """Open a file: `with kv.files.open("video/a.mp4", "wb") as f: f.write(data)`.

        Args:
            mode: "rb" reads, "wb" writes, "xb" writes only if nothing is there. What is written is
                seen when the file is closed, whole; or not at all, if the `with` block raises.
            if_version: Write only if this is the key's version when the file is closed.
            timeout: Seconds that each step may take, such as half a MiB; 60 where not given.

        Raises:
            NoSuchFile, NotAFile, InvalidArgument, and what `get` raises.
        """
        if if_version is None:
            opening: Any = self._own.open(key, mode, timeout=timeout)
        else:
            opening = self._own.open(key, mode, if_version=if_version, timeout=timeout)

        async def begin() -> FileReader | FileWriter:
            file: FileReader | FileWriter = await opening
            return file

        file = self._ask(begin)
        if isinstance(file, FileWriter):
            return Writer(file, self._ask)
        return Reader(file, self._ask)

    stat = blocking(files.Files.stat)
    delete = blocking(files.Files.delete)
    list = iterating(files.Files.list)


class Reader(io.BufferedReader):
    """An open file: what was there when it was opened, whoever writes it meanwhile."""

    def __init__(self, file: FileReader, ask: LoopCaller) -> None:
        super().__init__(_Source(file, ask), GATHERED_BYTES)
        self.info = file.info
        self.size = file.size


class _Source(io.RawIOBase):
    """What the buffer of an open file is filled from."""

    def __init__(self, file: FileReader, ask: LoopCaller) -> None:
        super().__init__()
        self._file = file
        self._ask = ask

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def readinto(self, buffer: "WriteableBuffer") -> int:
        room = memoryview(buffer).cast("B")
        data = self._ask(self._file.read_some, len(room))
        room[: len(data)] = data
        return len(data)

    def readall(self) -> bytes:
        data: bytes = self._ask(self._file.read)
        return data

    def seek(self, offset: int, whence: int = 0) -> int:
        return self._file.seek(offset, whence)

    def tell(self) -> int:
        return self._file.tell()

    def close(self) -> None:
        if not self.closed:
            super().close()
            self._file.drop()


class Writer(io.BufferedIOBase):
    """A file that is being written. It is seen when it is closed, whole; or not at all."""

    def __init__(self, file: FileWriter, ask: LoopCaller) -> None:
        super().__init__()
        self._file = file
        self._ask = ask
        self._gathered = bytearray()
        self._size = 0
        self._known = sys.exception()
        self.version = 0
        """Of the key, once the file is closed."""

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._size

    def write(self, data: "ReadableBuffer") -> int:
        """Add to the end; returns how many bytes. Raises what `put` raises."""
        if self.closed:
            raise ValueError("write to a closed file")
        part = memoryview(data).cast("B")
        self._gathered += part
        self._size += len(part)
        if len(self._gathered) >= GATHERED_BYTES:
            self._hand_on()
        return len(part)

    def _hand_on(self) -> None:
        try:
            gathered, self._gathered = self._gathered, bytearray()
            self._ask(self._file.write, gathered)
        except BaseException:  # Ctrl-C, perhaps before the loop had begun: some may be missing
            self._file.cut_off()
            raise

    def flush(self) -> None:
        """Nothing: what is written is seen when the file is closed."""

    def is_left_by_error(self) -> bool:
        """Whether an error is leaving a `with` block just now, and came after the file was opened.

        Others' wrappers, such as `io.TextIOWrapper`, then close what they write to as if it was
        whole. They say nothing, but Python knows what it is doing.
        """
        error = sys.exception()
        if error is None or error is self._known:
            return False
        frame: FrameType | None = sys._getframe()
        while frame is not None:
            if frame.f_code.co_code[frame.f_lasti] == LEAVING:
                return True
            frame = frame.f_back
        return False

    def close(self) -> None:
        """Let the file be seen. Raises what `FileWriter.close` raises.

        If a wrapper closes it since an error leaves its `with` block, it is discarded.
        """
        if self.closed:
            return
        if self.is_left_by_error():
            self.discard()
            return
        try:
            if self._gathered:
                self._hand_on()
            self.version = self._ask(self._file.close)
        except BaseException:
            self._file.drop()
            raise
        finally:
            super().close()

    def discard(self) -> None:
        """Give it up: nothing of it is ever seen."""
        if not self.closed:
            self._gathered.clear()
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

    def __del__(self) -> None:
        """One that nobody closed is not whole."""
        if not self.closed:
            warnings.warn(
                "a file opened for writing was never closed, so its content was discarded; "
                "use a `with` block",
                RuntimeWarning,
                stacklevel=2,
                source=self,
            )
            self.discard()
