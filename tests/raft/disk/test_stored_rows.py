"""Tests for reading keys, lengths and markers without reading whole values."""

import asyncio
import os

import pytest

from raft.disk.stored_rows import has_marker, referenced_length, resolved
from raft.errors import UnreadableValue
from tests.support.batch_files import ALL, batch_files, database, rows

VALUES = rows(range(8)) | {b"inline": b"short", b"own": bytes(range(250)) * 8}


def test_a_reference_gives_the_length_and_the_markers_of_its_value(tmp_path):
    async def main():
        async with database(tmp_path, VALUES) as disk:
            stored = dict(disk.stored_rows(*ALL))
            assert {key: resolved(disk, key, row) for key, row in stored.items()} == VALUES
            assert referenced_length(stored.pop(b"inline")) is None
            for key, reference in stored.items():
                value = VALUES[key]
                assert referenced_length(reference) == len(value)
                assert has_marker(disk, key, reference, value[9:20], 9)
                assert not has_marker(disk, key, reference, value[9:20], 10)
            following = VALUES[b"0001"][:5]
            assert not has_marker(disk, b"0000", stored[b"0000"], following, len(VALUES[b"0000"]))

    asyncio.run(main())


@pytest.mark.parametrize("buffered", [{}, {b"0001": None, b"0002": b"new", b"0002a": b"more"}])
def test_unresolved_heads_need_no_value_file(tmp_path, buffered):
    async def main():
        async with database(tmp_path, VALUES) as disk:
            os.truncate(batch_files(disk.path)[0], 0)
            disk.write(list(buffered.items()))
            (head,) = disk.heads([ALL], 99, 9999, resolve=False)
            assert head.rows == list(disk.stored_rows(*ALL))
            expected = sorted(key for key, value in (VALUES | buffered).items() if value)
            assert [key for key, _ in head.rows] == expected

    asyncio.run(main())


@pytest.mark.parametrize("damage", [os.unlink, lambda file: os.truncate(file, 20)])
def test_a_marker_in_a_lost_file_is_unreadable(tmp_path, damage):
    async def main():
        async with database(tmp_path, VALUES) as disk:
            (file,) = batch_files(disk.path)
        damage(file)
        async with database(tmp_path) as disk:
            reported = []
            disk.on_unreadable = reported.append
            with pytest.raises(UnreadableValue):
                has_marker(disk, *next(disk.stored_rows(*ALL)), b"marker", 9)
            assert [error.key for error in reported] == [b"0000"]

    asyncio.run(main())
