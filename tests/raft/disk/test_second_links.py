"""Tests for the second hard links that keep LevelDB 1.22 from freeing files under its mutex."""

import asyncio
import errno
import logging
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

import pytest

import shardkv
from raft.disk import leveldb, second_links
from raft.disk.integrity.tables import Tables
from raft.disk.leveldb import DATA_OPTIONS, LOG_OPTIONS, LevelDB
from raft.disk.leveldb_binding import Binding, binding
from raft.disk.leveldb_options import MIB
from raft.disk.second_links import DIRECTORY, IDLE_SECONDS, SecondLinks
from raft.errors import DataUnusable
from shardkv.datadir.disk_space import directory_bytes
from tests.support.platforms import needs_linux
from tests.support.processes import wait_for
from tests.support.small_disk import small_disk
from tests.support.versions import RELEASE_0_8, version_of

pytestmark = pytest.mark.patches

TABLE: Final = "000005.ldb"
WAL: Final = "000006.log"
ROWS: Final = {b"row %d" % number: bytes([number]) * 200 for number in range(100)}


@pytest.fixture(autouse=True)
def _links_on_every_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use links with any binding and on a small disk, and poll only where a test asks for it."""
    monkeypatch.setattr(Binding, "deletes_under_mutex", True)
    monkeypatch.setattr(second_links, "FREE_BYTES_MIN", 0)
    monkeypatch.setattr(second_links, "FREE_INODES_MIN", 0)
    monkeypatch.setattr(second_links, "POLL_SECONDS", 3600.0)
    monkeypatch.setattr(second_links, "COMPACTION_POLL_SECONDS", 3600.0)


def linked(database: Path) -> set[str]:
    """Return the names that the linked files have or had in the database."""
    return {link.name.rsplit(".", 2)[0] for link in database.glob(f"{DIRECTORY}/*.link")}


def database_files(database: Path) -> set[str]:
    return {file.name for file in database.iterdir() if file.suffix in (".ldb", ".log")}


def is_polling() -> bool:
    return any(thread.name == "leveldb-db-links" for thread in threading.enumerate())


class Directory:
    """A directory with the kinds of files that a database has, and a manual clock."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.now = 0.0
        path.mkdir()
        for name in (TABLE, WAL, "CURRENT", "LOG", "notes.log"):
            (path / name).write_text(name)
        self.descriptor = os.open(path, os.O_RDONLY)
        self.opened: list[SecondLinks] = []

    def open(self, is_needed: bool = True) -> SecondLinks:
        self.opened.append(SecondLinks(self.path, self.descriptor, is_needed, lambda: self.now))
        return self.opened[-1]

    def link(self) -> SecondLinks:
        links = self.open()
        links.keep()
        links.update()
        return links


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Directory]:
    directory = Directory(tmp_path / "db")
    yield directory
    for links in directory.opened:
        links.close()
    os.close(directory.descriptor)


# The links alone


def test_only_tables_and_wal_files_are_linked_and_close_removes_the_links(directory) -> None:
    before = set(directory.path.iterdir())
    links = directory.link()
    assert {file.name for file in before if file.stat().st_nlink == 2} == {TABLE, WAL}

    links.close()

    assert set(directory.path.iterdir()) == before
    assert not is_polling()


def test_the_thread_follows_the_files_and_ends_when_the_database_is_idle(
    directory, monkeypatch
) -> None:
    monkeypatch.setattr(second_links, "POLL_SECONDS", 0.001)
    monkeypatch.setattr(second_links, "POLL_TIME_SHARE", 1.0)
    links = directory.open()
    assert not is_polling()

    def has_become_idle() -> bool:
        directory.now += IDLE_SECONDS
        return not is_polling()

    for old, new in ((TABLE, "000007.ldb"), ("000007.ldb", "000008.ldb")):
        links.keep()
        wait_for(lambda old=old: linked(directory.path) == {old, WAL}, "links", pause=0.001)
        (directory.path / new).touch()
        (directory.path / old).unlink()
        wait_for(lambda new=new: linked(directory.path) == {new, WAL}, "an update", pause=0.001)
        wait_for(has_become_idle, "the end of the thread", pause=0.001)
        assert not (directory.path / DIRECTORY).exists()


def test_a_table_that_lives_only_during_a_compaction_is_freed_afterward(
    directory, monkeypatch
) -> None:
    monkeypatch.setattr(second_links, "COMPACTION_POLL_SECONDS", 0.001)
    outputs = {"000007.ldb", "000008.ldb"}

    with directory.link().compacting():
        for name in outputs:
            (directory.path / name).touch()
            wait_for(lambda name=name: name in linked(directory.path), "a link", pause=0.001)
            (directory.path / name).unlink()
        assert linked(directory.path) > outputs

    assert linked(directory.path) == {TABLE, WAL}


def test_a_replaced_file_gets_a_new_link(directory) -> None:
    links = directory.link()
    (directory.path / "new").write_text("restored")
    (directory.path / "new").rename(directory.path / TABLE)

    links.update()

    contents = [link.read_text() for link in directory.path.glob(f"{DIRECTORY}/*.ldb.*")]
    assert contents == ["restored"]


def test_other_files_among_the_links_are_kept(directory) -> None:
    links = directory.link()
    others = [directory.path / DIRECTORY / name for name in (TABLE, "notes.link", "1.ldb.1.link~")]
    for file in others:
        file.touch()

    links.update()
    links.close()

    assert set((directory.path / DIRECTORY).iterdir()) == set(others)


def test_an_unusable_directory_is_reported_once(directory, caplog) -> None:
    (directory.path / DIRECTORY).touch()

    directory.link().close()

    (record,) = caplog.records
    assert record.levelno == logging.WARNING and str(directory.path / DIRECTORY) in record.message


def test_a_symbolic_link_to_other_links_is_not_followed(directory, tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "000001.ldb.1.link").touch()
    (directory.path / DIRECTORY).symlink_to(tmp_path / "other")

    directory.link().close()

    assert [file.name for file in (tmp_path / "other").iterdir()] == ["000001.ldb.1.link"]


def test_a_directory_that_took_the_databases_place_is_not_touched(directory, tmp_path) -> None:
    links = directory.link()
    directory.path.rename(tmp_path / "moved")
    shutil.copytree(tmp_path / "moved", directory.path)
    before = set(directory.path.rglob("*"))

    links.update()
    links.close()

    assert set(directory.path.rglob("*")) == before
    assert not (tmp_path / "moved" / DIRECTORY).exists()


def test_deleted_links_are_created_again(directory) -> None:
    links = directory.link()
    shutil.rmtree(directory.path / DIRECTORY)

    links.update()

    assert linked(directory.path) == {TABLE, WAL}


@pytest.mark.parametrize("limit", ["FREE_BYTES_MIN", "FREE_INODES_MIN"])
def test_a_nearly_full_disk_gets_no_links(directory, monkeypatch, limit: str) -> None:
    volume = os.statvfs_result((4096, 4096, 1000, 100, 100, 1000, 100, 100, 0, 255))
    monkeypatch.setattr(os, "fstatvfs", lambda _: volume)
    links = directory.link()
    assert linked(directory.path)

    monkeypatch.setattr(second_links, limit, 1_000_000)
    links.update()
    assert not (directory.path / DIRECTORY).exists()

    monkeypatch.setattr(second_links, limit, 100)
    links.update()
    assert linked(directory.path) == {TABLE, WAL}


def test_a_file_system_without_hard_links_is_tried_once(directory, monkeypatch, caplog) -> None:
    attempts = count()

    def refuse(*_: object, **__: object) -> None:
        next(attempts)
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "link", refuse)
    with directory.link().compacting():
        assert not (directory.path / DIRECTORY).exists()

    assert next(attempts) == 1
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


def test_there_are_no_links_without_a_thread_to_remove_them(directory, monkeypatch) -> None:
    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    with directory.link().compacting():
        assert not (directory.path / DIRECTORY).exists()


def test_a_binding_that_needs_no_links_only_removes_old_ones(directory) -> None:
    (directory.path / DIRECTORY).mkdir()
    (directory.path / DIRECTORY / "000001.ldb.1.link").touch()
    links = directory.open(is_needed=False)
    wait_for(lambda: not is_polling(), "the end of the thread", pause=0.001)

    with links.compacting():
        assert not (directory.path / DIRECTORY).exists()
        assert not is_polling()


def test_only_leveldb_before_1_23_needs_links(monkeypatch) -> None:
    monkeypatch.undo()
    needs = {
        version: binding()._replace(leveldb_version=version).deletes_under_mutex
        for version in ("1.21", "1.22", "1.23", "2.0")
    }
    assert needs == {"1.21": True, "1.22": True, "1.23": False, "2.0": False}


# With LevelDB


async def fill(path: Path) -> LevelDB:
    """Return a database with synced rows, a table and a WAL file, all of them linked."""
    disk = LevelDB.create(path, LOG_OPTIONS, on_failure=lambda _: None)
    await disk.sync([(key, b"old") for key in ROWS])
    await disk.space.flush()
    await disk.sync(list(ROWS.items()))
    assert linked(path) == database_files(path) != set()
    return disk


async def compact(disk: LevelDB) -> None:
    for piece in (await disk.space.estimate()).pieces:
        await disk.space.compact(piece)
    await disk.space.flush()


async def check_reopens(path: Path) -> None:
    """Check that a database has all rows, and that opening it removes the links."""
    disk = LevelDB.open(path, LOG_OPTIONS, trust_log=True)
    assert dict(disk.range(b"row", b"rox")) == ROWS
    await disk.close()
    assert not (path / DIRECTORY).exists()


def test_links_start_only_after_many_writes(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(leveldb, "LINKS_FROM_BYTES", 10_000)

    async def main() -> None:
        disk = LevelDB.create(tmp_path / "db", DATA_OPTIONS)
        disk.write([(b"key", b"value")])
        await disk.flush()
        assert not is_polling()
        disk.write(list(ROWS.items()))
        await disk.flush()
        assert is_polling()
        await disk.close()
        assert not is_polling()

    asyncio.run(main())


def test_reads_and_writes_continue_while_a_compaction_frees_its_files(
    tmp_path: Path, monkeypatch
) -> None:
    path, unlink = tmp_path / "db", os.unlink
    is_freeing, may_free = threading.Event(), threading.Event()
    freed: set[str] = set()

    def unlink_slowly(name: str, *, dir_fd: int) -> None:
        assert os.stat(name, dir_fd=dir_fd).st_nlink == 1
        is_freeing.set()
        may_free.wait()
        freed.add(name.rsplit(".", 2)[0])
        unlink(name, dir_fd=dir_fd)

    async def main() -> None:
        disk = await fill(path)
        inputs = database_files(path)
        with monkeypatch.context() as patch:
            patch.setattr(os, "unlink", unlink_slowly)
            compacting = asyncio.create_task(compact(disk))
            try:
                assert await asyncio.to_thread(is_freeing.wait, 30)
                await disk.sync([(b"key", b"value")])
                assert disk.get(b"row 1") == ROWS[b"row 1"]
                assert not compacting.done()
            finally:
                may_free.set()
            await compacting
        assert freed >= inputs
        assert linked(path) == database_files(path), "the space is free when `compact` returns"
        await disk.close()

    asyncio.run(main())


@pytest.mark.slow
def test_deletes_free_space_on_a_disk_that_fills_up_while_there_are_links(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr(second_links, "FREE_BYTES_MIN", 64 * MIB)
    rows = {f"row {number}": os.urandom(900) for number in range(5000)}
    with small_disk(tmp_path, 128 * MIB) as disk, shardkv.open(disk.path / "store") as kv:
        kv.put_many(rows)
        kv.compact()
        assert linked(disk.path / "store" / "data")
        disk.fill(percent_left=50)
        free = disk.free

        kv.delete_prefix("row")
        kv.compact()

        assert not list(disk.path.glob(f"store/*/{DIRECTORY}"))
        assert disk.free > free + 4_000_000


def test_linked_files_count_once(directory) -> None:
    before = directory_bytes(directory.path)
    directory.link()
    assert directory_bytes(directory.path) == before


@needs_linux("/proc, through which tables are restored")
@pytest.mark.parametrize("was_inspected", [False, True])
def test_a_deleted_table_is_restored_although_it_has_a_link(
    tmp_path: Path, was_inspected: bool
) -> None:
    path = tmp_path / "db"

    async def main() -> None:
        disk = await fill(path)
        tables = Tables(disk)
        if was_inspected:
            assert not list(tables.inspect(thorough=True))
        (table,) = path.glob("*.ldb")
        table.unlink()
        (damage,) = tables.inspect(thorough=True)
        assert damage.repair is not None
        damage.repair()
        await disk.space.flush()
        assert not list(tables.inspect(thorough=True))
        assert all(link.stat().st_nlink == 2 for link in (path / DIRECTORY).iterdir())
        await disk.close()
        await check_reopens(path)

    asyncio.run(main())


def test_a_database_that_does_not_open_keeps_the_last_link_to_its_table(tmp_path: Path) -> None:
    path, crashed = tmp_path / "db", tmp_path / "crashed"

    async def main() -> None:
        disk = await fill(path)
        shutil.copytree(path, crashed)
        await disk.close()
        (table,) = crashed.glob("*.ldb")
        table.unlink()
        with pytest.raises(DataUnusable):
            LevelDB.open(crashed, LOG_OPTIONS, trust_log=True)
        (link,) = crashed.glob(f"{DIRECTORY}/{table.name}.*")
        link.rename(table)
        await check_reopens(crashed)

    asyncio.run(main())


def _run(*words: str) -> Callable[[Path, Path], object]:
    return lambda source, copy: subprocess.run([*words, f"{source}/", copy], check=True)


@pytest.mark.parametrize(
    "copy",
    [shutil.copytree, _run("cp", "-R"), _run("cp", "-a")],
    ids=["copytree", "cp -R", "cp -a"],
)
def test_a_copy_opens_and_drops_its_links(tmp_path: Path, copy) -> None:
    path = tmp_path / "db"

    async def main() -> None:
        disk = await fill(path)
        copy(path, tmp_path / "copy")
        assert linked(tmp_path / "copy") == linked(path)
        await check_reopens(tmp_path / "copy")
        assert linked(path) == database_files(path)
        await disk.close()

    asyncio.run(main())


@pytest.mark.slow
def test_a_crash_before_any_change_to_the_links_loses_nothing(tmp_path: Path, monkeypatch) -> None:
    path = tmp_path / "db"
    crashes: dict[Path, str] = {}

    def crash_before(call: Callable[..., None], *arguments: object, **options: object) -> None:
        if any(name.endswith("dir_fd") for name in options):
            image = tmp_path / f"crash-{len(crashes)}"
            crashes[image] = call.__name__
            _run("cp", "-a")(path, image)
        call(*arguments, **options)

    async def main() -> None:
        disk = await fill(path)
        with monkeypatch.context() as patch:
            for call in (os.mkdir, os.link, os.unlink, os.rmdir):
                patch.setattr(os, call.__name__, partial(crash_before, call))
            await compact(disk)
            await disk.close()
        assert set(crashes.values()) == {"mkdir", "link", "unlink", "rmdir"}
        for image in crashes:
            await check_reopens(image)

    asyncio.run(main())


KILLED_STORE: Final = """
import os, sys, shardkv
from raft.disk import leveldb_binding, second_links
from shardkv.protocol import command_codec
command_codec.NEWEST_FORMAT = 7  # As on a node whose cluster is only partly upgraded.
leveldb_binding.Binding.deletes_under_mutex = True
second_links.FREE_BYTES_MIN = second_links.FREE_INODES_MIN = 0
kv = shardkv.open(sys.argv[1], shards=1)
kv.put("table", "1"), kv.compact(), kv.put("wal", "2")
os._exit(0)
"""
OLD_PROGRAM: Final = """
import sys
sys.path.insert(0, sys.argv[2])
import shardkv
assert shardkv.__file__.startswith(sys.argv[2])
with shardkv.open(sys.argv[1]) as kv:
    assert (kv.get("table"), kv.get("wal")) == (b"1", b"2")
    kv.put("old", "3"), kv.compact()
"""


@pytest.mark.slow
@pytest.mark.patches
def test_0_8_0_ignores_the_links_of_a_killed_store_at_level_7(tmp_path: Path) -> None:
    store, source = tmp_path / "store", tmp_path / "0.8.0"
    version_of(RELEASE_0_8, source)
    subprocess.run([sys.executable, "-c", KILLED_STORE, store], check=True)
    assert linked(store / "data") and linked(store / "log")

    subprocess.run([sys.executable, "-c", OLD_PROGRAM, store, source], check=True)

    with shardkv.open(store) as kv:
        assert [kv.get(key) for key in ("table", "wal", "old")] == [b"1", b"2", b"3"]
    assert not list(store.glob(f"*/{DIRECTORY}"))
