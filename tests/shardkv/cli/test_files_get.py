"""Tests for `shardkv files get` when the destination disk fills up."""

import asyncio
import resource
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from shardkv.cli.files import Job, _get_one

FREE_BYTES = 300_000


class Source:
    """An open stored file that consists of one piece."""

    size = 2 * FREE_BYTES

    def __init__(self) -> None:
        self.pieces = [b"x" * self.size]

    async def read(self, _: int) -> bytes:
        return self.pieces.pop() if self.pieces else b""


def test_full_destination_disk_leaves_no_partial_file(tmp_path: Path) -> None:
    """The OS accepts only part of the last piece, and signals that only by a short write."""

    @asynccontextmanager
    async def opened(*_: object, **__: object) -> AsyncIterator[Source]:
        yield Source()

    kv: Any = SimpleNamespace(files=SimpleNamespace(open=opened))
    path = tmp_path / "f"
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (FREE_BYTES, limits[1]))
    try:
        with pytest.raises(OSError):
            asyncio.run(_get_one(kv, Job(b"f", path, 0), 5.0, lambda _: None))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert list(tmp_path.iterdir()) == []
