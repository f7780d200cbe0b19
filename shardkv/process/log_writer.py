"""Asynchronous log output: a dedicated thread writes the lines, so callers never block.

An unread pipe fills up, and a file system can hang. Either would stall a process that wrote its log
directly, so lines go through a bounded queue. Lines that do not fit are dropped and counted, and
the next accepted line is preceded by one that reports the count. `logging.handlers` cannot do
this job: at exit, Python waits without limit for a handler whose destination is blocked.
"""

import contextlib
import os
import threading
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue
from typing import Final, Protocol

from labrpc.system.descriptors import wait_writable

WAITING_BYTES_MAX: Final = 4 * 1024 * 1024
"""The capacity of the queue."""
FLUSH_SECONDS: Final = 1.0
"""How long unwritten lines may delay process exit."""
POLL_SECONDS: Final = 0.2
"""The polling interval while the destination is not writable."""


class Sink(Protocol):
    """A destination for log lines. Only the writer thread uses it."""

    def write(self, line: bytes) -> None:
        """Write a whole line, blocking if necessary. May raise `OSError`."""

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
            except OSError:  # a full disk or a broken pipe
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
                wait_writable(self._descriptor, POLL_SECONDS)

    def close(self) -> None:
        """Leave the descriptor open, because it is shared."""


class FileSink:
    """A log file that rotates to `path.1`, `path.2`, ... and is re-created if moved or deleted.

    Unless `open` is called, the first line opens the file.

    Args:
        bytes_max: The file is rotated before it would exceed this size.
        files: The number of rotated files to keep.
        mode: The permissions of a newly created file.
    """

    def __init__(self, path: Path, *, bytes_max: int, files: int, mode: int = 0o666) -> None:
        self._path = path
        self._bytes_max = bytes_max
        self._files = files
        self._mode = mode
        self._descriptor: int | None = None

    def open(self) -> int:
        """Return a descriptor of the file that has the path now, or raise `OSError`."""
        if self._descriptor is not None:
            with contextlib.suppress(FileNotFoundError):
                if os.path.samestat(os.fstat(self._descriptor), self._path.stat()):
                    return self._descriptor
            self.close()
        self._descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, self._mode)
        return self._descriptor

    def write(self, line: bytes) -> None:
        descriptor = self.open()
        size = os.fstat(descriptor).st_size
        if size and size + len(line) > self._bytes_max:
            self._rotate()
            descriptor = self.open()
        DescriptorSink(descriptor).write(line)

    def close(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)

    def _rotate(self) -> None:
        for number in range(self._files, 0, -1):
            older = self._path.with_name(f"{self._path.name}.{number}")
            newer = older.with_name(f"{self._path.name}.{number - 1}") if number > 1 else self._path
            with contextlib.suppress(FileNotFoundError):
                newer.replace(older)
