"""Tests for the search for dead space in the ranges of slow scans."""

import asyncio
from pathlib import Path

import pytest

from raft.disk.leveldb import LevelDB


def test_a_range_that_was_filled_again_is_not_loaded_into_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loaded = [0]

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "data")
        monkeypatch.setattr(disk.space, "_stored", lambda rows: loaded.append(len(rows)) or 0)
        try:
            disk.write([(b"a/%05d" % number, b"value") for number in range(30_000)])
            await disk.flush()

            assert disk.space._find_dead_pieces([(b"a/", b"a0")]) == []
        finally:
            await disk.close()

    asyncio.run(main())
    assert max(loaded) == 0
