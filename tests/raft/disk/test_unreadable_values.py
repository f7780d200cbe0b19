"""Tests that a damaged value file of the data database affects only the reads of its values."""

import asyncio
import errno
import os

import pytest

from raft.disk.large_values import references
from raft.disk.large_values import store as large_store
from raft.errors import DataUnusable, SnapshotDamaged, StorageFailed, UnreadableValue
from tests.support.batch_files import ALL, batch_files, database, deletes, flip_bit, rows, store

OWN_FILE = {b"own": os.urandom(2000)}
INTACT = {b"inline": b"short"} | rows(range(8), prefix=b"other")


def own_file(path):
    (file,) = (file for file in (path / "large").iterdir() if not file.suffix)
    return file


DAMAGE = {
    "batch file deleted": (b"0000", lambda path: batch_files(path)[0].unlink()),
    "batch file truncated": (b"0000", lambda path: os.truncate(batch_files(path)[0], 20)),
    "batch file flipped": (b"0000", lambda path: flip_bit(batch_files(path)[0], 20)),
    "own file deleted": (b"own", lambda path: own_file(path).unlink()),
    "own file flipped": (b"own", lambda path: flip_bit(own_file(path), 20)),
}


async def create(tmp_path):
    async with database(tmp_path, rows(range(8)), INTACT, OWN_FILE) as disk:
        return disk.path


@pytest.mark.parametrize(("key", "damage"), DAMAGE.values(), ids=DAMAGE)
def test_every_read_of_a_damaged_value_fails_and_nothing_else_does(tmp_path, key, damage):
    async def main():
        damage(await create(tmp_path))
        async with database(tmp_path) as disk:
            reported, end = [], key + b"\0"
            disk.on_unreadable = reported.append

            def heads_with_buffered_rows():
                disk.write([(key + b"!", b"buffered")])
                disk.heads([(key, key + b"~")], 9, 9999)

            reads = [
                lambda: disk.get(key),
                lambda: list(disk.range(key, end)),
                lambda: list(disk.range(key, end, reverse=True)),
                lambda: disk.heads([(key, end)], 9, 9999),
                lambda: disk.verify_value(*next(disk.stored_rows(key, end))),
                heads_with_buffered_rows,
            ]
            for read in reads:
                with pytest.raises(UnreadableValue, match="/large/"):
                    read()
            with pytest.raises(SnapshotDamaged, match="unreadable"):
                list(disk.snapshot().range(*ALL))

            assert [error.key for error in reported] == [key] * (len(reads) + 1)
            assert {name: disk.get(name) for name in INTACT} == INTACT
            await store(disk, {key: b"new", b"more": os.urandom(2000)})
            await disk.flush()
            assert disk.get(key) == b"new" and not disk.has_failed

    asyncio.run(main())


def test_damage_that_only_a_view_can_see_is_not_reported(tmp_path):
    async def main():
        path = await create(tmp_path)
        async with database(tmp_path) as disk:
            disk.on_unreadable = pytest.fail
            view = disk.snapshot()
            await store(disk, deletes(range(8)))
            flip_bit(batch_files(path)[0], 20)

            with pytest.raises(SnapshotDamaged, match="wrong length or checksum"):
                view.get(b"0000")

    asyncio.run(main())


def test_file_with_a_damaged_catalog_keeps_serving_its_values(tmp_path):
    async def main():
        flip_bit(batch_files(await create(tmp_path))[0], -1)
        for _ in range(2):
            async with database(tmp_path) as disk:
                for row in disk.stored_rows(*ALL):
                    disk.verify_value(*row)
                assert dict(disk.range(*ALL)) == rows(range(8)) | INTACT | OWN_FILE

    asyncio.run(main())


def test_values_of_a_forgotten_file_no_longer_pass_verification(tmp_path):
    async def main():
        flip_bit(batch_files(await create(tmp_path))[0], -1)
        async with database(tmp_path) as disk:
            large = disk.large_values
            (number,) = large.unlisted_files
            row = next(row for row in disk.stored_rows(*ALL) if large.file_of(row[1]) == number)

            large.forget_unlisted({number})

            with pytest.raises(UnreadableValue, match="already freed"):
                disk.verify_value(*row)

    asyncio.run(main())


def test_marker_in_a_file_of_its_own_is_read_with_the_checksum(tmp_path):
    async def main():
        flip_bit(own_file(await create(tmp_path)), 20)
        async with database(tmp_path) as disk:
            with pytest.raises(UnreadableValue):
                disk.has_marker(*next(disk.stored_rows(b"own", b"own!")), b"marker", 0)

    asyncio.run(main())


def test_failure_to_open_an_intact_catalog_prevents_the_start(tmp_path, monkeypatch):
    def read_range(*_):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    async def main():
        await create(tmp_path)
        monkeypatch.setattr(references, "read_range", read_range)
        with pytest.raises(DataUnusable, match=os.strerror(errno.EMFILE)):
            async with database(tmp_path):
                pass

    asyncio.run(main())


def test_number_of_a_lost_file_is_not_used_again(tmp_path):
    async def main():
        path = await create(tmp_path)
        (lost := own_file(path)).unlink()
        async with database(tmp_path, {b"new": os.urandom(2000)}):
            assert own_file(path) != lost

    asyncio.run(main())


@pytest.mark.parametrize("number", [errno.EMFILE, errno.EACCES, errno.ENOMEM])
def test_failure_to_open_an_intact_file_is_not_mistaken_for_damage(tmp_path, monkeypatch, number):
    def read_range(*_):
        raise OSError(number, os.strerror(number))

    async def main():
        await create(tmp_path)
        async with database(tmp_path) as disk:
            disk.on_unreadable = pytest.fail
            monkeypatch.setattr(large_store, "read_range", read_range)
            with pytest.raises(StorageFailed, match=os.strerror(number)):
                disk.get(b"own")

    asyncio.run(main())


def test_moved_directory_is_not_mistaken_for_damage(tmp_path):
    async def main():
        path = await create(tmp_path)
        async with database(tmp_path) as disk:
            disk.on_unreadable = pytest.fail
            path.rename(tmp_path / "moved")
            with pytest.raises(StorageFailed):
                disk.get(b"own")

    asyncio.run(main())
