"""Allocates ports for the nodes that a test starts.

The ports are below the ephemeral range, so an outgoing connection cannot take one while its node is
down. A process reserves them in blocks of 100 by holding a lock on the block's file. Tests that run
concurrently, in different workers or checkouts, therefore never choose the same ports. A long run
releases its oldest unused blocks, or it would leave none for the others.
"""

import atexit
import fcntl
import os
import socket
import tempfile
from collections.abc import Collection, Iterator
from pathlib import Path
from random import SystemRandom
from typing import IO, Final

BLOCK: Final = 100
BLOCKS: Final = range(10_000, 32_000, BLOCK)
BLOCKS_PER_PROCESS: Final = 24
OUTGOING: Final = Path("/proc/sys/net/ipv4/ip_local_port_range")
IANA_OUTGOING: Final = 49152
"""The first ephemeral port on macOS."""

_ours: dict[int, IO[bytes]] = {}
"""This process's blocks, oldest first, each with the file whose lock reserves it."""
_single_blocks: list[IO[bytes]] = []
"""The files of the blocks that `free_port` hands out, which are never released."""


def free_base_port(nodes: int, step: int = 10) -> int:
    """Return the first port for `nodes` nodes, which are `step` ports apart and use three each."""
    assert nodes * step <= BLOCK, "a block is too small for this many nodes"
    first_outgoing = int(OUTGOING.read_text().split()[0]) if OUTGOING.exists() else IANA_OUTGOING
    blocks = [base for base in BLOCKS if base + BLOCK <= first_outgoing]
    SystemRandom().shuffle(blocks)
    for base in (base for base in blocks if base not in _ours and _take(base)):
        if all(_is_free(base + step * node + port) for node in range(nodes) for port in range(3)):
            return base
    raise AssertionError("no free ports")


def free_base_port_with(further: Collection[int]) -> int:
    """Return the first port of a block, and also reserve the blocks at these offsets above it."""
    for base in BLOCKS:
        blocks = [base, *(base + by for by in further)]
        if all(block in BLOCKS and block not in _ours and _take(block) for block in blocks):
            return base
    raise AssertionError("no free ports")


def free_port() -> int:
    """Return a free port, which differs for each call in this process."""
    return next(_single)


def _singles() -> Iterator[int]:
    while True:
        base = free_base_port(1)
        _single_blocks.append(_ours.pop(base))
        yield from filter(_is_free, range(base, base + BLOCK))


_single = _singles()


def _take(base: int) -> bool:
    """Reserve a block, unless another process has it."""
    for old in list(_ours)[:-BLOCKS_PER_PROCESS]:
        if all(map(_is_free, range(old, old + BLOCK))):
            _ours.pop(old).close()
    directory = Path(tempfile.gettempdir()) / f"shardkv-test-ports-{os.getuid()}"
    directory.mkdir(exist_ok=True)
    file = (directory / str(base)).open("wb")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        return False
    _ours[base] = file
    atexit.register(file.close)
    return True


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
