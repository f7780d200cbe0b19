"""Tests that a server does not block when its stdout or stderr is not being read."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.platforms import needs_linux

pytestmark = [pytest.mark.long, pytest.mark.retryable]

ROOT = Path(__file__).parents[3]
SOON = 20.0

PROGRAM = """
import os, sys
from shardkv.process.standard_streams import make_streams_nonblocking

make_streams_nonblocking()
for number in range(300):
    print("x" * 1000, file=sys.stderr)  # as Python does, and `shardkv up`
    try:
        os.write(2, b"y" * 1000)  # as gRPC does
    except BlockingIOError:
        pass
print("went on")
"""


@pytest.mark.parametrize("kind", ["pipe", "socket"])
def test_full_stderr_does_not_block_the_server(kind: str) -> None:
    """The stream buffers about 64 KiB, and nobody reads it."""
    if kind == "pipe":
        reads, writes = os.pipe()
    else:  # as under systemd
        reads, writes = (end.detach() for end in socket.socketpair())
    try:
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM],
            stdout=subprocess.PIPE, stderr=writes, timeout=2 * SOON, check=False, cwd=ROOT,
        )  # fmt: skip
    finally:
        os.close(reads)
        os.close(writes)

    assert done.stdout == b"went on\n"


@needs_linux("/proc/self/fd, to reopen a pipe")
def test_shared_pipe_stays_blocking_for_other_writers() -> None:
    """The parent process writes to the same pipe, and would lose lines if it were nonblocking."""
    reads, writes = os.pipe()
    program = (
        "from shardkv.process.standard_streams import make_streams_nonblocking\n"
        "make_streams_nonblocking()"
    )
    subprocess.run([sys.executable, "-c", program], stderr=writes, check=True, cwd=ROOT)

    assert os.get_blocking(writes)
    os.close(reads)
    os.close(writes)


def test_output_is_complete_when_streams_are_read() -> None:
    program = (
        "import sys; from shardkv.process.standard_streams import make_streams_nonblocking\n"
        "make_streams_nonblocking()\n"
        "print('é' * 100_000); print('ü' * 100_000, file=sys.stderr)"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, check=True, cwd=ROOT, timeout=SOON
    )

    assert done.stdout.decode() == "é" * 100_000 + "\n"
    assert done.stderr.decode() == "ü" * 100_000 + "\n"
