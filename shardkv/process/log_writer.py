"""Asynchronous log output: a dedicated thread writes the lines, so callers never block.

An unread pipe fills up, and a file system can hang. Either would stall a process that wrote its log
directly, so lines go through a bounded queue. Lines that do not fit are dropped and counted, and
the next accepted line is preceded by one that reports the count.
"""

import contextlib
import os
import select
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import IO, Final, Protocol

WAITING_BYTES_MAX: Final = 4 * 1024 * 1024
"""The capacity of the queue."""
FLUSH_SECONDS: Final = 1.0
"""How long unwritten lines may delay process exit."""
POLL_SECONDS: Final = 0.2
"""The polling interval while the destination is not writable."""


class Sink(Protocol):
    """A destination for log lines. Only the writer thread uses it."""

    def write(self, line: bytes) -> None:
        """Write a whole line, blocking if necessary. May raise `OSError` or `ValueError`."""

    def close(self) -> None: ...


class LogWriter:
    """A bounded queue of lines and the thread that writes them to a sink.

    Args:
        lost: Returns the line that reports a number of dropped lines.
    """

    def __init__(
        self, sink: Sink, lost: Callable[[int], bytes], *, bytes_max: int = WAITING_BYTES_MAX
    ) -> None:
        self._sink = sink
        self._lost_line = lost
        self._bytes_max = bytes_max
        self._queue: SimpleQueue[bytes | threading.Event | None] = SimpleQueue()
        # Reentrant, because the garbage collector may run finalizers that log while the lock is
        # held.
        self._lock = threading.RLock()
        self._waiting_bytes = 0
        self._unreported_drops = 0  # lines dropped since the last report
        self.lost = 0
        """The total number of lines dropped because the queue was full or a write failed."""
        self._thread = threading.Thread(target=self._run, name="log", daemon=True)
        self._thread.start()

    def put(self, line: bytes) -> None:
        """Queue a line without blocking."""
        with self._lock:
            if self._waiting_bytes + len(line) > self._bytes_max:
                self._count_drop()
                return
            self._report_dropped_lines()
            self._enqueue(line)

    def flush(self, seconds: float = FLUSH_SECONDS) -> bool:
        """Wait until all queued lines are written, or return False after `seconds`."""
        with self._lock:
            self._report_dropped_lines()
            written = threading.Event()
            self._queue.put(written)
        return written.wait(seconds)

    def close(self, seconds: float = FLUSH_SECONDS) -> None:
        """Write the queued lines and stop the thread, waiting at most `seconds`."""
        with self._lock:
            self._report_dropped_lines()
            self._queue.put(None)
        self._thread.join(seconds)

    def _enqueue(self, line: bytes) -> None:
        self._waiting_bytes += len(line)
        self._queue.put(line)

    def _count_drop(self) -> None:
        self._unreported_drops += 1
        self.lost += 1

    def _report_dropped_lines(self) -> None:
        if self._unreported_drops:
            missing, self._unreported_drops = self._unreported_drops, 0
            self._enqueue(self._lost_line(missing))

    def _run(self) -> None:
        while (item := self._queue.get()) is not None:
            if isinstance(item, threading.Event):
                item.set()
                continue
            try:
                self._sink.write(item)
                written = True
            except (OSError, ValueError):  # a full disk, a broken pipe or a closed stream
                written = False
            with self._lock:
                self._waiting_bytes -= len(item)
                if not written:
                    self._count_drop()
                elif self._queue.empty():
                    self._report_dropped_lines()
        with contextlib.suppress(OSError):
            self._sink.close()


class DescriptorSink:
    """A sink that writes to a file descriptor, such as a file, pipe or terminal."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write(self, line: bytes) -> None:
        rest = memoryview(line)
        while rest:
            try:
                rest = rest[os.write(self._descriptor, rest) :]
            except BlockingIOError:
                poll = select.poll()
                poll.register(self._descriptor, select.POLLOUT)
                poll.poll(POLL_SECONDS * 1000)

    def close(self) -> None:
        """Leave the descriptor open, because it is shared."""


class StreamSink:
    """A sink that writes to a text stream, which may have no file descriptor."""

    def __init__(self, stream: IO[str]) -> None:
        self._stream = stream

    def write(self, line: bytes) -> None:
        self._stream.write(line.decode())
        self._stream.flush()

    def close(self) -> None:
        """Leave the stream open for its owner to close."""


class FileSink:
    """A log file that rotates to `path.1`, `path.2`, ... and is re-created if moved or deleted.

    Args:
        bytes_max: The file is rotated before it would exceed this size.
        files: The number of rotated files to keep.
        mode: The permissions of a newly created file.

    Raises:
        OSError: The file cannot be opened.
    """

    def __init__(self, path: Path, *, bytes_max: int, files: int, mode: int = 0o666) -> None:
        self._path = path
        self._bytes_max = bytes_max
        self._files = files
        self._mode = mode
        self._file = self._open()

    def write(self, line: bytes) -> None:
        size = self._current_size()
        if size is None:
            self._reopen()
        elif size and size + len(line) > self._bytes_max:
            self._rotate()
        rest = memoryview(line)
        while rest:
            rest = rest[os.write(self._file.fileno(), rest) :]

    def close(self) -> None:
        self._file.close()

    def _open(self) -> IO[bytes]:
        return open(self._path, "ab", buffering=0, opener=partial(os.open, mode=self._mode))

    def _reopen(self) -> None:
        file = self._open()  # Open first, so that the old file stays usable on failure.
        self._file.close()
        self._file = file

    def _current_size(self) -> int | None:
        """Return the open file's size, or None if the path no longer refers to it."""
        opened = os.fstat(self._file.fileno())
        try:
            on_disk = self._path.stat()
        except FileNotFoundError:
            return None
        return opened.st_size if os.path.samestat(opened, on_disk) else None

    def _rotate(self) -> None:
        for number in range(self._files, 0, -1):
            older = self._path.with_name(f"{self._path.name}.{number}")
            newer = older.with_name(f"{self._path.name}.{number - 1}") if number > 1 else self._path
            with contextlib.suppress(FileNotFoundError):
                newer.replace(older)
        self._reopen()


class LazySink:
    """A sink that opens on its first line. If opening fails, only that line is lost."""

    def __init__(self, open_sink: Callable[[], Sink]) -> None:
        self._open_sink = open_sink
        self._sink: Sink | None = None

    def write(self, line: bytes) -> None:
        if self._sink is None:
            self._sink = self._open_sink()
        self._sink.write(line)

    def close(self) -> None:
        if self._sink is not None:
            self._sink.close()
