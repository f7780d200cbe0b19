"""A flush during a manual compaction must not leave overlapping tables in one level."""

import asyncio
from itertools import pairwise
from pathlib import Path

import pytest

from raft.disk.file_formats.manifest import read_version
from raft.disk.leveldb import LevelDB
from raft.disk.state_rows import rows_prefix
from raft.types import GroupId

pytestmark = pytest.mark.long

FIRST, MIDDLE, LAST = (rows_prefix(GroupId(gid), 0) for gid in (1, 2, 3))
LONG_COMPACTION_ROWS = 200_000


async def add_table(disk: LevelDB, prefix: bytes, numbers: range) -> None:
    disk.write([(b"%s%07d" % (prefix, number), b"value") for number in numbers])
    await disk.flush()


def test_no_row_is_lost_if_a_flush_falls_between_the_tables_of_a_compaction(tmp_path: Path) -> None:
    async def main() -> None:
        disk = LevelDB.create(tmp_path)
        try:
            # The first two tables go to level 2, and the two that overlap them to level 1.
            await add_table(disk, FIRST, range(LONG_COMPACTION_ROWS))
            await add_table(disk, LAST, range(10))
            await add_table(disk, FIRST, range(10))
            await add_table(disk, LAST, range(10))
            disk._reclaimer.start_compaction(FIRST, LAST + b"\xff")
            while b"Manual compaction at level-1" not in (tmp_path / "LOG").read_bytes():  # noqa: ASYNC110
                await asyncio.sleep(0)
            await add_table(disk, MIDDLE, range(10))
            await disk._reclaimer.close()  # waits for the compaction

            assert disk.get(MIDDLE + b"0000001") == b"value"
            assert disk.get(LAST + b"0000001") == b"value"
        finally:
            await disk.close()

    asyncio.run(main())

    tables = read_version(tmp_path).tables.values()
    ranges = sorted((table.level, table.first.key, table.last.key) for table in tables)
    for (level, _, last), (next_level, first, _) in pairwise(ranges):
        assert level == 0 or level != next_level or last < first
