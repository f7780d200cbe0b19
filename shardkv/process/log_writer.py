"""Writes the lines of a log in a thread of its own, so that nobody waits for whoever reads them.

A pipe that nobody reads takes nothing more, and a file system may hang. A process that wrote its
log itself would stand still with it. So lines wait here, up to a bound. Those that find no room are
counted, and the next line that does find room comes after one that says how many are missing.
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
"""How much may wait to be written."""
FLUSH_SECONDS: Final = 1.0
"""How long the end of a process may be held up by lines that nobody takes."""
LOOK_SECONDS: Final = 0.2
"""How often the thread looks whether it shall end while nobody reads."""


class Sink(Protocol):
    """Where lines go. Only the writer's thread uses it."""

    def write(self, line: bytes) -> None:
        """Write a whole line, however long that takes. Raises OSError, ValueError."""

    def close(self) -> None: ...


class LogWriter:
    """The thread that writes lines to a sink, and what waits for it.

    Args:
        lost: Makes the line that says how many lines are missing.
    """

    def __init__(
        self, sink: Sink, lost: Callable[[int], bytes], *, bytes_max: int = WAITING_BYTES_MAX
    ) -> None:
        self._sink, self._lost_line, self._bytes_max = sink, lost, bytes_max
        self._queue: SimpleQueue[bytes | threading.Event | None] = SimpleQueue()
        # Reentrant: the garbage collector may run in between, and what it deletes may log.
        self._lock = threading.RLock()
        self._waiting_bytes = 0
        self._missing = 0  # lines lost since the last one that said so
        self.lost = 0
        """Lines that found no room or could not be written, since the start."""
        self._thread = threading.Thread(target=self._run, name="log", daemon=True)
        self._thread.start()

    def put(self, line: bytes) -> None:
        """Have a line written soon. Never waits for that."""
        with self._lock:
            if self._waiting_bytes + len(line) > self._bytes_max:
                self._lose()
                return
            self._report_dropped_lines()
            self._add(line)

    def flush(self, seconds: float = FLUSH_SECONDS) -> bool:
        """Return once all lines so far are written; False if that takes longer than `seconds`."""
        with self._lock:
            self._report_dropped_lines()
            written = threading.Event()
            self._queue.put(written)
        return written.wait(seconds)

    def close(self, seconds: float = FLUSH_SECONDS) -> None:
        """Write what waits, for `seconds` at most, and end the thread."""
        with self._lock:
            self._report_dropped_lines()
            self._queue.put(None)
        self._thread.join(seconds)

    def _add(self, line: bytes) -> None:
        self._waiting_bytes += len(line)
        self._queue.put(line)

    def _lose(self) -> None:
        self._missing += 1
        self.lost += 1

    def _report_dropped_lines(self) -> None:
        if self._missing:
            missing, self._missing = self._missing, 0
            self._add(self._lost_line(missing))

    def _run(self) -> None:
        while (item := self._queue.get()) is not None:
            if isinstance(item, threading.Event):
                item.set()
                continue
            try:
                self._sink.write(item)
                written = True
            except (OSError, ValueError):  # a full disk, a reader that has gone, a closed stream
                written = False
            with self._lock:
                self._waiting_bytes -= len(item)
                if not written:
                    self._lose()
                elif self._queue.empty():
                    self._report_dropped_lines()
        with contextlib.suppress(OSError):
            self._sink.close()


class DescriptorSink:
    """An open file, a pipe, a terminal: whatever a descriptor stands for. It stays open."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write(self, line: bytes) -> None:
        rest = memoryview(line)
        while rest:
            try:
                rest = rest[os.write(self._descriptor, rest) :]
            except BlockingIOError:
                _writable(self._descriptor, LOOK_SECONDS)

    def close(self) -> None:
        """Others write there, too."""


class StreamSink:
    """A text stream that may have no descriptor."""

    def __init__(self, stream: IO[str]) -> None:
        self._stream = stream

    def write(self, line: bytes) -> None:
        self._stream.write(line.decode())
        self._stream.flush()

    def close(self) -> None:
        """It is its owner's."""


class FileSink:
    """A file that is rotated as `path.1`, `path.2`, ..., and made anew if somebody has moved or
    deleted it.

    Args:
        bytes_max: It is set aside before it grows past this.
        files: How many older ones are kept.
        mode: Of a file that is made.

    Raises:
        OSError: it cannot be opened.
    """

    def __init__(self, path: Path, *, bytes_max: int, files: int, mode: int = 0o666) -> None:
        self._path, self._bytes_max, self._files, self._mode = path, bytes_max, files, mode
        self._file = self._open()

    def write(self, line: bytes) -> None:
        size = self._size_there()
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
        file = self._open()  # first: if that fails, the old one is better than none
        self._file.close()
        self._file = file

    def _size_there(self) -> int | None:
        """The size of our file; None if another one, or none, has its name now."""
        ours = os.fstat(self._file.fileno())
        try:
            there = self._path.stat()
        except FileNotFoundError:
            return None
        return ours.st_size if os.path.samestat(ours, there) else None

    def _rotate(self) -> None:
        for number in range(self._files, 0, -1):
            older = self._path.with_name(f"{self._path.name}.{number}")
            newer = older.with_name(f"{self._path.name}.{number - 1}") if number > 1 else self._path
            with contextlib.suppress(FileNotFoundError):
                newer.replace(older)
        self._reopen()


class LazySink:
    """A sink that is opened for its first line. While that fails lines are lost, and no more."""

    def __init__(self, opened: Callable[[], Sink]) -> None:
        self._opened = opened
        self._sink: Sink | None = None

    def write(self, line: bytes) -> None:
        if self._sink is None:
            self._sink = self._opened()
        self._sink.write(line)

    def close(self) -> None:
        if self._sink is not None:
            self._sink.close()


def _writable(descriptor: int, seconds: float) -> bool:
    """Wait until something can be written, for `seconds` at most."""
    poll = select.poll()
    poll.register(descriptor, select.POLLOUT)
    return bool(poll.poll(seconds * 1000))
