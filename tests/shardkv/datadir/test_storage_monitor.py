"""Damages each kind of file of open databases in each way.

Either the node repairs the damage and a restart finds all data, or it names the file, and undoing
the damage makes it healthy again. A crash is simulated by opening a copy of the directory.
"""

import asyncio
import errno
import os
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from labrpc.system.files import inode_usage
from raft.disk.integrity import damage as file_damage
from raft.disk.integrity import manifest, tables
from raft.disk.leveldb_options import LARGE_BYTES
from raft.disk.records import APPLICATION
from raft.errors import DataInUse
from shardkv.datadir import node_directory, storage_monitor
from shardkv.datadir.node_directory import NodeDatabases, NodeLock
from tests.support.platforms import needs_linux

pytestmark = [pytest.mark.long, needs_linux("/proc, through which tables are restored")]


def file_versions(directory: Path) -> dict[Path, tuple[int, int] | None]:
    """Return the inode and size of everything in a directory, or None if it has just vanished."""
    found = {path: file_damage.stat_or_none(path) for path in directory.rglob("*")}
    return {path: status and (status.st_ino, status.st_size) for path, status in found.items()}


def copy_at_one_instant(directory: Path, copy: Path) -> Path:
    """Copy what a crash would leave, although LevelDB may be compacting in the background.

    This blocks the event loop, so the monitor cannot start a repair in the meantime.
    """
    while True:
        before = file_versions(directory)
        try:
            shutil.copytree(directory, copy)
        except shutil.Error:
            if file_versions(directory) == before:
                raise
        else:
            if file_versions(directory) == before:
                return copy
        shutil.rmtree(copy)


def wait_for_new_timestamp(scratch: Path) -> None:
    """Wait for a tick of the file system's clock, so that the next change gets a new timestamp."""
    scratch.touch()
    before = scratch.stat().st_ctime_ns
    while scratch.stat().st_ctime_ns == before:
        scratch.touch()


class Node:
    """Open databases, and the rows that must survive a restart."""

    def __init__(self, directory: Path, databases: NodeDatabases) -> None:
        self.directory, self.databases = directory, databases
        self.old_copy = directory.with_name("old")
        self.logged: dict[bytes, bytes] = {}
        self.stored: dict[bytes, bytes] = {}
        self._rng = Random(1)

    async def log(self, size: int = 1000) -> bytes:
        key, value = APPLICATION + self._rng.randbytes(8), self._rng.randbytes(size)
        await self.databases.log_disk.sync([(key, value)])
        self.logged[key] = value
        return value

    async def store(self, size: int = 1000) -> None:
        key, value = b"z" + self._rng.randbytes(8), self._rng.randbytes(size)
        self.databases.data_disk.write([(key, value)])
        await self.databases.data_disk.flush()
        self.stored[key] = value

    async def check_restart(self) -> None:
        copy = copy_at_one_instant(self.directory, self.directory.with_name("restarted"))
        databases = await open_databases(copy, [])
        try:
            assert {key: databases.log_disk.get(key) for key in self.logged} == self.logged
            assert {key: databases.data_disk.get(key) for key in self.stored} == self.stored
        finally:
            await databases.close()
        shutil.rmtree(copy)

    def find(self, pattern: str) -> Path:
        return min(self.directory.glob(pattern))


async def open_databases(directory: Path, failures: list[BaseException]) -> NodeDatabases:
    identity = node_directory.identity(directory)
    return await node_directory.open_databases(directory, identity, on_failure=failures.append)


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(storage_monitor, "SETTLE_SECONDS", 0)
    monkeypatch.setattr(storage_monitor, "QUICK_CHECK_SECONDS", 0)
    monkeypatch.setattr(storage_monitor, "POLL_SECONDS", 3600)
    node_directory.create(tmp_path / "n1", cluster=bytes(16), settings={"node": "n1"})
    return tmp_path / "n1"


@asynccontextmanager
async def running(directory: Path, *, large: bool = False) -> AsyncIterator[Node]:
    lock = NodeLock(directory)
    node = Node(directory, await open_databases(directory, []))
    try:
        await node.log(LARGE_BYTES if large else 1000)
        await node.store(LARGE_BYTES if large else 1000)
        await node.databases.log_disk.flush()
        copy_at_one_instant(directory, node.old_copy)
        await node.store()
        assert await node.databases.monitor.restart_problems() == []
        await node.log()
        yield node
    finally:
        await node.databases.close()
        lock.release()


def delete(path: Path, _: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()


def rename(path: Path, _: Path) -> None:
    path.rename(f"{path}.moved")


def replace_with_old_copy(path: Path, old: Path) -> None:
    new = Path(f"{path}.new")
    if old.is_dir():
        shutil.copytree(old, new)
    else:
        new.write_bytes(old.read_bytes() if old.exists() else b"")
    delete(path, old)
    new.rename(path)


def replace_with_copy(path: Path, _: Path) -> None:
    replace_with_old_copy(path, path)


def empty(path: Path, _: Path) -> None:
    os.truncate(path, 0)


def truncate(path: Path, _: Path) -> None:
    os.truncate(path, len(path.read_bytes().rstrip(b"\0")) // 2)


def overwrite(path: Path, _: Path) -> None:
    path.write_bytes(Random(2).randbytes(path.stat().st_size + 100))


def flip_bit(path: Path, _: Path) -> None:
    content = bytearray(path.read_bytes() or b"\0")
    content[len(content.rstrip(b"\0")) // 3] ^= 1
    path.write_bytes(content)
    os.utime(path, (1, 1))  # The file system's clock may not have ticked since the last write.


Harm = Callable[[Path, Path], None]
UNLINKING = [delete, rename, replace_with_copy, replace_with_old_copy]
IN_PLACE = [empty, truncate, overwrite, flip_bit]
LOCKS = ["LOCK", "log/LOCK", "log/OWNER", "data/LOCK", "data/OWNER"]
METADATA = ["log/*.log", "log/MANIFEST-*", "log/CURRENT", "data/MANIFEST-*", "data/CURRENT"]
FILES = [*METADATA, "*/*.log", "promise-a", "promise-b", "LOCK", "log/OWNER"]
FILES += ["log/*.ldb", "data/*.ldb", "log/large/*", "data/large/*"]
DIRECTORIES = ["log", "data", "log/large", "data/large"]
CASES = [(file, harm) for file in FILES for harm in UNLINKING + IN_PLACE]
CASES += [(name, harm) for name in DIRECTORIES for harm in UNLINKING]


def is_repairable(pattern: str, harm: Harm) -> bool:
    if "large" in pattern:
        return harm in (replace_with_copy, replace_with_old_copy)
    if pattern in DIRECTORIES:
        return harm is not rename
    return not (pattern.endswith(".ldb") and harm in IN_PLACE)


def damage(node: Node, pattern: str, harm: Harm) -> Path:
    path = node.find(pattern)
    harm(path, node.old_copy / path.relative_to(node.directory))
    return path


def undo(node: Node, path: Path) -> None:
    old = node.old_copy / path.relative_to(node.directory)
    if Path(f"{path}.moved").exists():
        Path(f"{path}.moved").rename(path)
    elif old.is_dir():
        shutil.copytree(old, path)
    else:
        shutil.copyfile(old, path)


@pytest.mark.parametrize(("pattern", "harm"), CASES)
def test_damage_is_repaired_or_reported(directory: Path, pattern: str, harm: Harm) -> None:
    async def scenario() -> None:
        async with running(directory, large="large" in pattern) as node:
            path = damage(node, pattern, harm)
            problems = await node.databases.monitor.restart_problems()
            if not is_repairable(pattern, harm):
                assert str(path) in " ".join(problems)
                assert list(node.databases.monitor.alarms) == problems
                assert not node.databases.monitor.is_durable()
                undo(node, path)
                problems = await node.databases.monitor.restart_problems()
            assert problems == []
            await node.check_restart()
            await node.databases.log_disk.flush()
            await node.log(LARGE_BYTES)
            await node.store(LARGE_BYTES)
            assert await node.databases.monitor.restart_problems() == []
            await node.check_restart()

    asyncio.run(scenario())


@pytest.mark.parametrize("pattern", METADATA)
@pytest.mark.parametrize("harm", [delete, replace_with_copy, truncate])
def test_write_acknowledged_after_damage_survives_a_crash(
    directory: Path, pattern: str, harm: Harm
) -> None:
    async def scenario() -> None:
        async with running(directory) as node:
            damage(node, pattern, harm)
            await node.log()
            await node.check_restart()

    asyncio.run(scenario())


@pytest.mark.parametrize("pattern", [*METADATA, "data/*.ldb", "log", "data"])
def test_shutdown_right_after_a_deletion_saves_the_data(directory: Path, pattern: str) -> None:
    async def scenario() -> None:
        async with running(directory) as node:
            path = damage(node, pattern, delete)
        assert str(path) in " ".join(node.databases.monitor.warnings)
        await node.check_restart()

    asyncio.run(scenario())


def test_write_whose_check_was_skipped_is_saved(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(storage_monitor, "WAL_CHECK_BURST", 0)
    monkeypatch.setattr(storage_monitor, "WAL_CHECK_SECONDS", 3600)

    async def scenario() -> None:
        async with running(directory) as node, asyncio.timeout(30):
            node.databases.log_disk.synced.before_sync = None
            damage(node, "log/*.log", delete)
            await node.log()
            while not node.databases.monitor.warnings:  # noqa: ASYNC110 - there is no event for it
                await asyncio.sleep(0.001)
            await node.check_restart()

    asyncio.run(scenario())


def test_shutdown_replaces_a_wal_that_is_too_long_to_verify(directory: Path) -> None:
    async def scenario() -> None:
        async with running(directory) as node:
            for _ in range(10):
                await node.log(100_000)
            damage(node, "log/*.log", flip_bit)
        await node.check_restart()

    asyncio.run(scenario())


@pytest.mark.parametrize("pattern", ["log/*.log", "data/*.ldb", "promise-a", "LOCK"])
def test_idle_node_repairs_a_deletion(
    directory: Path, pattern: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(storage_monitor, "POLL_SECONDS", 0.001)
    monkeypatch.setattr(storage_monitor, "CPU_SHARE", 1)

    async def scenario() -> None:
        async with running(directory) as node, asyncio.timeout(30):
            wait_for_new_timestamp(directory.with_name("clock"))
            damage(node, pattern, delete)
            while not node.databases.monitor.warnings:  # noqa: ASYNC110 - there is no event for it
                await asyncio.sleep(0.001)
            await node.check_restart()

    asyncio.run(scenario())


def test_record_appended_while_the_manifest_is_copied_is_kept(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        loop, restoring = asyncio.get_running_loop(), file_damage.restoring

        def flush_first(path: Path, content: bytes) -> object:
            monkeypatch.setattr(manifest, "restoring", restoring)
            asyncio.run_coroutine_threadsafe(node.store(), loop).result()
            return restoring(path, content)

        async with running(directory) as node:
            monkeypatch.setattr(manifest, "restoring", flush_first)
            damage(node, "data/MANIFEST-*", delete)
            assert await node.databases.monitor.restart_problems() == []
            await node.check_restart()

    asyncio.run(scenario())


@pytest.mark.parametrize("pattern", [*METADATA, *DIRECTORIES, *LOCKS, "promise-a", "*/*.ldb"])
def test_inaccessible_file_is_reported(
    directory: Path, pattern: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with running(directory, large=True) as node:
            denied = node.find(pattern)
            with monkeypatch.context() as patch:  # Permission bits do not restrict root.
                patch.setattr(os, "access", lambda path, *_, **__: Path(path) != denied)
                (problem,) = await node.databases.monitor.restart_problems()
            assert str(denied) in problem and "permissions" in problem
            assert await node.databases.monitor.restart_problems() == []

    asyncio.run(scenario())


def test_deleting_every_lock_file_admits_no_second_process(directory: Path) -> None:
    async def scenario() -> None:
        async with running(directory) as node:
            for name in LOCKS:
                damage(node, name, delete)
            with pytest.raises(DataInUse):
                await open_databases(directory, [])
            assert await node.databases.monitor.restart_problems() == []
            assert node_directory.running_pid(directory) == os.getpid()

    asyncio.run(scenario())


def test_large_value_is_restored_from_its_link_in_the_other_database(directory: Path) -> None:
    async def scenario() -> None:
        async with running(directory) as node:
            node.stored[b"z"] = await node.log(LARGE_BYTES)
            node.databases.data_disk.write([(b"z", node.stored[b"z"])])
            await node.databases.data_disk.flush()
            damage(node, "data/large", delete)
            assert await node.databases.monitor.restart_problems() == []
            await node.check_restart()

    asyncio.run(scenario())


def test_store_that_takes_over_the_path_is_not_touched(directory: Path) -> None:
    def contents() -> dict[Path, bytes]:
        return {file: file.read_bytes() for file in directory.rglob("*") if file.is_file()}

    async def scenario() -> None:
        failures: list[BaseException] = []
        databases = await open_databases(directory, failures)
        replace_with_copy(directory, directory)
        before = contents()
        assert "replaced" in " ".join(await databases.monitor.restart_problems())
        await databases.close()
        assert failures and contents() == before

    asyncio.run(scenario())


@pytest.mark.parametrize("deleted", ["", "data/MANIFEST-*"])
def test_checks_and_repairs_are_correct_during_compactions(directory: Path, deleted: str) -> None:
    async def churn(node: Node) -> None:
        for number in range(40):
            await node.log()
            node.databases.data_disk.write([(b"y", bytes([number]) * LARGE_BYTES)])
            await asyncio.gather(node.store(), node.databases.log_disk.space.flush())

    async def scenario() -> None:
        async with running(directory) as node:
            load = asyncio.create_task(churn(node))
            while not load.done():
                if deleted:
                    damage(node, deleted, delete)
                assert await node.databases.monitor.restart_problems() == []
            await load
            assert bool(node.databases.monitor.warnings) == bool(deleted)
        await node.check_restart()

    asyncio.run(scenario())


def touch_all(directory: Path) -> None:
    for path in directory.rglob("*"):
        os.utime(path, (1, 1))


def test_wal_that_is_replaced_right_after_a_flush_loses_no_write(directory: Path) -> None:
    async def scenario() -> None:
        async with running(directory) as node:
            await node.databases.log_disk.flush()
            damage(node, "log/*.log", replace_with_copy)
            await node.log()
            await node.check_restart()

    asyncio.run(scenario())


def test_touched_tables_neither_delay_nor_block_writes(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    verify = Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))
    monkeypatch.setattr(tables, "_is_readable", verify)

    async def scenario() -> None:
        async with running(directory) as node:
            touch_all(directory)
            await node.log()
            verify.assert_not_called()
            assert "No space" in " ".join(await node.databases.monitor.restart_problems())
            assert node.databases.monitor.is_durable()

    asyncio.run(scenario())


@pytest.mark.parametrize("is_damaged", [False, True])
def test_changed_obsolete_value_is_dropped_silently(directory: Path, is_damaged: bool) -> None:
    async def scenario() -> None:
        async with running(directory, large=True) as node:
            touch_all(directory)
            if is_damaged:
                damage(node, "data/large/*", flip_bit)
            node.stored = dict.fromkeys(node.stored, b"small")
            node.databases.data_disk.write(list(node.stored.items()))
            await node.databases.data_disk.space.drain_buffer()
            assert await node.databases.monitor.restart_problems() == []
            assert node.databases.monitor.warnings == ()
        await node.check_restart()

    asyncio.run(scenario())


@pytest.mark.parametrize("name", ["log", "data"])
def test_database_replaced_by_its_copy_keeps_files_that_are_not_in_memory(
    directory: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tables, "read_mapped_file", Mock(return_value=None))

    async def scenario() -> None:
        async with running(directory, large=True) as node:
            damage(node, name, replace_with_copy)
            assert await node.databases.monitor.restart_problems() == []
            await node.check_restart()

    asyncio.run(scenario())


def test_lack_of_descriptors_is_named_if_it_blocks_writes(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with running(directory) as node:
            await node.databases.log_disk.flush()
            with monkeypatch.context() as patch:
                patch.setattr(Path, "iterdir", Mock(side_effect=OSError(errno.EMFILE, "")))
                await node.log()
            assert "ulimit -n" in " ".join(node.databases.monitor.alarms)
            assert await node.databases.monitor.restart_problems() == []
            assert node.databases.monitor.is_durable()

    asyncio.run(scenario())


def test_no_file_is_restored_while_the_store_is_being_deleted(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remaining = [".", "data", "log"]

    async def delete_more(_: float) -> None:
        if remaining:
            shutil.rmtree(directory / remaining.pop())

    async def scenario() -> None:
        async with running(directory, large=True) as node:
            damage(node, "log/CURRENT", delete)
            with monkeypatch.context() as patch:
                patch.setattr(asyncio, "sleep", delete_more)
                await node.databases.monitor.restart_problems()
            assert node.databases.monitor.warnings == ()

    asyncio.run(scenario())


def test_zero_free_inodes_count_only_if_no_file_can_be_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: Mock(f_files=100, f_favail=0))
    assert inode_usage(tmp_path) == (0, 0)
    monkeypatch.setattr("tempfile.TemporaryFile", Mock(side_effect=OSError(errno.ENOSPC, "")))
    assert inode_usage(tmp_path) == (0, 100)


def test_shutdown_needs_no_new_thread(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    start = Mock(side_effect=RuntimeError("can't create new thread at interpreter shutdown"))

    async def scenario() -> None:
        async with running(directory) as node:
            await node.log(100_000)
            monkeypatch.setattr("labrpc.system.threads.StorageThread.start", start)

    asyncio.run(scenario())
    start.assert_not_called()


def test_large_value_written_right_after_its_database_is_deleted_survives(directory: Path) -> None:
    async def scenario() -> None:
        async with running(directory) as node:
            damage(node, "log", delete)
            await node.log(LARGE_BYTES)
            await node.check_restart()

    asyncio.run(scenario())
