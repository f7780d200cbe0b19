"""Tests `fill_batch` and `LargeValues` without LevelDB and its threads."""

import asyncio
import errno
import os
import shutil
from dataclasses import replace
from itertools import permutations, product
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raft.disk import leveldb_batches
from raft.disk.large_values import store
from raft.disk.large_values.batch_format import read_catalog
from raft.disk.large_values.links import HEAD_BYTES
from raft.disk.large_values.references import (
    BATCH_FLAG,
    DIRECTORY,
    HEAD_AT,
    INDEX_PREFIX,
    REFERENCE_PREFIX,
    ValueDamaged,
    decode_reference,
)
from raft.disk.large_values.store import OPEN_MAX, SIZE_PREFIX_BYTES, RetiredFile
from raft.disk.leveldb_batches import YIELD_ROWS
from raft.disk.preallocation import RECORD_BYTES
from tests.support.batch_files import ALL, SMALL, DictDatabase, batch_files, deletes, rows


@pytest.fixture
def synced(monkeypatch):
    """Replace the syncs by a list of the sizes of the files and the paths of the directories."""
    calls = []
    monkeypatch.setattr(store, "sync_file", lambda handle: calls.append(os.fstat(handle).st_size))
    monkeypatch.setattr(store, "sync_directory", calls.append)
    return calls


@pytest.fixture
def db(tmp_path, synced):
    database = DictDatabase(tmp_path)
    yield database
    database.large.close()


def delete_batch_files(db) -> None:
    retired = [
        RetiredFile(file, read_catalog(db.large.file_path(file.number), file.catalog))
        for file in db.indexed_files()
    ]
    db.write([(key, None) for _, catalog in retired for key in catalog.keys], retired)


async def files_after_removal(large) -> set[int]:
    large.remove_obsolete()
    await asyncio.sleep(0)  # Closing a view notifies the event loop.
    while large.is_removing:  # noqa: ASYNC110 - the thread does not notify the loop
        await asyncio.sleep(0)
    return large.files_on_disk()


OWN_FILE_BYTES = HEAD_AT + len(INDEX_PREFIX) + 8 + len(b"key")


@pytest.mark.parametrize(
    ("value", "files", "wal_bytes"),
    [
        pytest.param(None, set(), 0, id="delete"),
        pytest.param(b"\xff" * 19, set(), 19, id="small"),
        pytest.param(bytes(199), set(), 199, id="small batch"),
        pytest.param(bytes(200), {BATCH_FLAG + 1}, HEAD_AT, id="large batch"),
        pytest.param(bytes(999), {BATCH_FLAG + 1}, HEAD_AT, id="medium"),
        pytest.param(bytes(1000), {1}, OWN_FILE_BYTES, id="large"),
        pytest.param(REFERENCE_PREFIX, {1}, OWN_FILE_BYTES, id="like a reference"),
    ],
)
def test_size_decides_where_a_value_is_stored(db, value, files, wal_bytes):
    size, deleted = db.write({b"key": value})

    assert size == 2 * RECORD_BYTES + len(b"key") + wal_bytes
    assert deleted == (RECORD_BYTES + len(b"key") if value is None else 0)
    assert db.large.files_on_disk() == db.large.needed.keys() == files
    assert db.large.used == bool(files)
    assert db.large.written_bytes == (len(value) if files else 0)
    assert db.contents().get(b"key") == value


def test_last_row_of_a_key_counts(db):
    pairs = list(product((None, b"small", bytes(200), bytes(1000)), repeat=2))
    expected = {b"%d" % key: last for key, (_, last) in enumerate(pairs) if last is not None}

    db.write([(b"%d" % key, value) for key, pair in enumerate(pairs) for value in pair])

    assert db.contents() == expected
    assert db.large.dead_bytes == 4000


@pytest.mark.parametrize("yields", [True, False])
def test_long_batch_yields_to_other_threads_on_request(db, monkeypatch, yields):
    pauses = []
    monkeypatch.setattr(
        leveldb_batches, "sleep", lambda seconds: pauses.append((len(db.stored), seconds))
    )

    db.write({b"%d" % key: b"" for key in range(2 * YIELD_ROWS)}, yields=yields)

    assert pauses == ([(YIELD_ROWS, 0), (2 * YIELD_ROWS, 0)] if yields else [])


def test_compression_keeps_all_values_in_the_tables(tmp_path):
    db, batch = DictDatabase(tmp_path, replace(SMALL, compression="snappy")), rows(range(2), 1000)
    db.write(batch)

    assert db.stored == batch


@pytest.mark.parametrize("size", [200, 1000], ids=["batch file", "own file"])
def test_file_and_its_directories_are_synced_before_the_batch_is_written(db, synced, size):
    directory = db.path / DIRECTORY

    def check_write(*directories):
        synced.clear()
        db.write({b"small": b""})
        db.write(rows([0], size))
        assert synced == [max(directory.iterdir()).stat().st_size, *directories]

    check_write(directory, db.path)
    check_write(directory)
    db.restart()
    check_write(directory, db.path)
    shutil.rmtree(directory)
    check_write(directory, db.path)


def test_retired_files_stay_until_that_is_durable(db):
    async def main():
        large, files = db.large, {BATCH_FLAG + 1, BATCH_FLAG + 2}
        db.write(rows([0, 1]))
        db.write(rows([2, 3]))
        delete_batch_files(db)
        assert (db.stored, db.indexed_files(), large.size(*ALL)) == ({}, [], 0)
        assert (large.dead_bytes, large.unflushed_bytes) == (400, 400)
        assert await files_after_removal(large) == large.needed.keys() == files

        large.mark_durable()
        assert (large.dead_bytes, large.unflushed_bytes) == (0, 0)
        assert await files_after_removal(large) == large.needed.keys() == set()
        assert not any(map(large.open_files.get, files))
        assert not large._sizes
        assert not large._dead

    asyncio.run(main())


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_retired_file_stays_exactly_while_a_view_can_read_it(db, order):
    async def main():
        large, readable = db.large, {}
        for first in (0, 2, 4):
            db.write(rows([first, first + 1]))
            readable[large.open_view()] = large.files_on_disk()
        db.write(rows([6, 7]))
        delete_batch_files(db)
        large.mark_durable()
        views = list(readable)
        assert await files_after_removal(large) == readable[views[-1]]

        large.open_view()
        for position in order:
            large.close_view(views[position])
            del readable[views[position]]
            assert await files_after_removal(large) == set().union(*readable.values())
        assert not large._waiting

    asyncio.run(main())


def test_one_pass_deletes_the_files_of_all_closed_views(db):
    async def main():
        for _ in range(2):
            db.write(rows([0, 1]))
            db.large.open_view()
            delete_batch_files(db)
            db.large.mark_durable()
            db.large.remove_obsolete()
        assert db.large._remover is None

        db.large._views.clear()  # as if another thread were in the middle of `close_view`
        db.large._remove_unneeded()
        assert not await files_after_removal(db.large)

    asyncio.run(main())


def test_batch_fails_if_the_entry_of_a_values_own_file_cannot_be_synced(db, monkeypatch):
    def fail(directory):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE), directory)

    monkeypatch.setattr(store, "sync_directory", fail)
    db.write(rows([0, 1]))
    assert db.stored == rows([0, 1])
    with pytest.raises(OSError, match="open files"):
        db.write(rows([0, 1]) | rows([2], 1000))


def test_restart_deletes_only_orphans_and_continues_after_the_highest_number(db):
    db.write(rows([0, 1]) | rows([2], 1000))
    db.write(rows([3, 4]))
    db.write(deletes([0, 3]))
    durable, needed, expected = db.stored.copy(), db.large.needed.copy(), db.contents()
    db.write(rows([5, 6]) | rows([7], 1000))
    foreign = db.path / DIRECTORY / "notes.batch"
    foreign.touch()

    db.stored = durable
    db.restart()
    assert (db.large.needed, db.large.size(*ALL)) == (needed, 1400)
    assert db.large.batch_files.dead_bytes == 200
    assert db.large.dead_bytes > 0
    db.large.remove_orphans()
    assert db.large.dead_bytes == 0
    db.write(rows([8, 9]))
    db.large.close()

    assert db.large.files_on_disk() == {*needed, BATCH_FLAG + 6}
    assert db.contents() == expected | rows([8, 9])
    assert foreign.exists()


def test_sizes_are_tracked_by_shard(db):
    first, second, third = (letter * SIZE_PREFIX_BYTES for letter in (b"a", b"b", b"c"))
    db.write(rows([0], 100, first) | rows([0], 200, second) | rows([0, 1], 1000, third))
    db.write({third + b"0000": None})

    assert db.large.size(first + b"0", first + b"1") == 100
    assert db.large.size(first, first) == 0
    assert db.large.size(first, third) == 300
    assert db.large.size(b"c", b"cd") == 1000
    assert db.large.size(b"d" * 40, b"d" * 41) == 0


def test_only_a_protected_read_keeps_a_batch_file_open(db):
    batch = rows([0], 200) | rows([1], 1000)
    db.write(batch)
    db.restart()

    for is_protected, kept in ((False, []), (True, [BATCH_FLAG + 2])):
        assert {key: db.large.read(db.stored[key], is_protected) for key in batch} == batch
        assert list(filter(db.large.open_files.get, db.large.needed)) == kept
    batch_files(db.path)[0].unlink()
    assert db.contents() == batch

    db.large.close()
    with pytest.raises(ValueDamaged, match="No such file"):
        db.contents()


def test_short_read_is_damage_even_if_the_checksum_matches(db):
    db.write({b"key": bytes(1000)})
    reference = decode_reference(db.stored[b"key"])._replace(length=1001)

    with pytest.raises(ValueDamaged, match="wrong length"):
        db.large.read(reference.encode())


def test_only_a_values_own_file_is_offered_for_linking(db):
    offered = []
    db.large._sink = SimpleNamespace(add=lambda file: offered.append(file.size))

    db.write(rows([0], 200) | rows([1], 1000))
    assert offered == [1000]
    db.contents()
    assert offered == [1000, 1000]


def test_large_value_stays_in_leveldb_if_the_database_directory_is_gone(db):
    db.path.rmdir()

    db.write(rows([0], 1000))
    assert db.stored == rows([0], 1000)
    with pytest.raises(FileNotFoundError):
        db.write({b"key": REFERENCE_PREFIX})


def test_value_that_fits_in_its_reference_is_not_linked(db):
    searched = []
    db.large._source = SimpleNamespace(link=lambda value, _: searched.append(len(value)))

    for size in (HEAD_BYTES, HEAD_BYTES + 1):
        db.write({b"key": REFERENCE_PREFIX.ljust(size)})

    assert searched == [HEAD_BYTES + 1]


def test_short_writes_are_continued(db, monkeypatch):
    def write_part(handle, data):
        return os.write(handle, data[:300])

    monkeypatch.setattr(store, "os", SimpleNamespace(**vars(os) | {"write": write_part}))
    db.write(rows([0], 1000))

    assert db.contents() == rows([0], 1000)


def test_files_are_synced_early_only_to_limit_the_open_ones(db, synced):
    for count, (key, value) in enumerate(rows(range(OPEN_MAX + 1), 1000).items(), 1):
        db.large.put(key, value, db.stored.__setitem__)
        assert len(synced) == (OPEN_MAX if count > OPEN_MAX else 0)


def test_one_daemon_thread_deletes_files_and_starts_only_for_the_first(db):
    async def main():
        large, threads = db.large, set()
        large.remove_orphans()
        large.remove_obsolete()
        assert large._remover is None

        for _ in range(2):
            db.write(rows([0, 1]))
            delete_batch_files(db)
            large.mark_durable()
            assert not await files_after_removal(large)
            threads.add(large._remover)
        assert [thread.daemon for thread in threads] == [True]

    asyncio.run(main())


def test_view_that_outlives_its_database_deletes_nothing(db):
    async def main():
        db.write(rows([0, 1]))
        view = db.large.open_view()
        delete_batch_files(db)
        db.large.mark_durable()
        db.large.remove_obsolete()

        db.large.close()
        db.large.close_view(view)

        assert await files_after_removal(db.large) == {BATCH_FLAG + 1}

    asyncio.run(main())


def test_closing_waits_for_a_running_deletion(db, monkeypatch):
    db.write(rows([0, 1]))
    db.stored.clear()
    db.restart()
    monkeypatch.setattr(store, "StorageThread", lambda target, **_: Mock(join=target))

    db.large.remove_orphans()
    assert db.large.is_removing
    db.large.close()

    assert not db.large.is_removing
    assert not db.large.files_on_disk()
