"""Tests that logging never blocks on a full pipe or a hung file system."""

import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from shardkv.process.log_writer import DescriptorSink, FileSink, LogWriter

SOON = 20.0


def missing(lines: int) -> bytes:
    return b"%d missing\n" % lines


def opened(path: Path) -> FileSink:
    sink = FileSink(path, bytes_max=10_000, files=2)
    sink.open()
    return sink


class Hanging:
    """A file system that hangs until it is released."""

    def __init__(self) -> None:
        self.let_go = threading.Event()
        self.written: list[bytes] = []

    def write(self, line: bytes) -> None:
        assert self.let_go.wait(SOON)
        self.written.append(line)

    def close(self) -> None:
        pass


@pytest.fixture
def hanging() -> Iterator[Hanging]:
    sink = Hanging()
    yield sink
    sink.let_go.set()


def test_hung_sink_blocks_neither_put_nor_close(
    hanging: Hanging,
) -> None:
    writer = LogWriter(hanging, missing)
    begun = time.monotonic()

    for number in range(1000):
        writer.put(b"%d\n" % number)
    assert not writer.flush(0.05)
    writer.close(0.05)

    assert time.monotonic() - begun < SOON / 4
    assert hanging.written == []


def test_dropped_lines_are_counted_and_marked_in_the_log(hanging: Hanging) -> None:
    writer = LogWriter(hanging, missing, bytes_max=30)
    for number in range(8):
        writer.put(b"line %d...\n" % number)  # ten bytes each

    assert writer.lost == 5
    hanging.let_go.set()
    assert writer.flush(SOON)
    writer.put(b"later\n")
    writer.close(SOON)

    lines = [b"line 0...\n", b"line 1...\n", b"line 2...\n", b"5 missing\n", b"later\n"]
    assert hanging.written == lines


def test_full_pipe_is_written_once_reader_resumes() -> None:
    reads, writes = os.pipe()
    os.set_blocking(writes, False)
    writer = LogWriter(DescriptorSink(writes), missing)
    lines = [b"%06d%s\n" % (number, b"x" * 3000) for number in range(100)]

    for line in lines:
        writer.put(line)
    assert not writer.flush(0.05)  # a pipe holds 64 KiB

    got = b""
    while len(got) < sum(map(len, lines)):
        got += os.read(reads, 65536)
    assert got == b"".join(lines)
    assert writer.flush(SOON)
    writer.close(SOON)
    os.close(reads)
    os.close(writes)


def test_broken_pipe_only_drops_lines() -> None:
    reads, writes = os.pipe()
    os.close(reads)
    writer = LogWriter(DescriptorSink(writes), missing)

    writer.put(b"one\n")
    assert writer.flush(SOON)

    assert writer.lost == 1
    writer.close(SOON)
    os.close(writes)


@pytest.mark.parametrize("moved", [True, False], ids=["moved away", "deleted"])
def test_deleted_or_moved_log_file_is_recreated(tmp_path: Path, moved: bool) -> None:
    """After `logrotate` or an operator removes the file, the node must not keep writing to the old
    one."""
    path = tmp_path / "node.log"
    writer = LogWriter(FileSink(path, bytes_max=10_000, files=2), missing)
    writer.put(b"before\n")
    assert writer.flush(SOON)

    if moved:
        path.rename(tmp_path / "elsewhere")
    else:
        path.unlink()
    writer.put(b"after\n")
    writer.close(SOON)

    assert path.read_bytes() == b"after\n"
    if moved:
        assert (tmp_path / "elsewhere").read_bytes() == b"before\n"


def test_writer_switches_to_file_created_by_logrotate(tmp_path: Path) -> None:
    """With `create`, `logrotate` creates the new file itself, with the intended permissions."""
    path = tmp_path / "node.log"
    writer = LogWriter(opened(path), missing)
    path.rename(tmp_path / "node.log-20260131")
    path.write_bytes(b"")

    writer.put(b"after\n")
    writer.close(SOON)

    assert path.read_bytes() == b"after\n"


def test_lines_are_dropped_until_log_file_can_be_recreated(tmp_path: Path) -> None:
    place = tmp_path / "logs"
    place.mkdir()
    writer = LogWriter(opened(place / "node.log"), missing)
    (place / "node.log").unlink()
    place.rmdir()
    writer.put(b"one\n")
    writer.put(b"two\n")
    assert writer.flush(SOON)

    place.mkdir()
    writer.put(b"three\n")
    writer.close(SOON)

    assert (place / "node.log").read_bytes() == b"2 missing\nthree\n"
