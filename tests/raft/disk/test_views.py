"""Tests for long-lived views of a LevelDB database, and for the disk space that they retain."""

import ast
import asyncio
import shutil
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from math import inf
from types import SimpleNamespace

import pytest

from raft.disk import leveldb_views
from raft.disk.leveldb_options import MIB
from raft.disk.leveldb_reclaim import Reclaimer
from raft.disk.leveldb_views import HEADROOM_BYTES, PAGE_ROWS, must_revoke
from raft.errors import SnapshotRevoked
from tests.support.batch_files import ALL, SMALL, batch_files, database, deletes, rows, store
from tests.support.source_tree import MAY_IMPORT, ROOT, sources

INLINE = replace(SMALL, large_bytes=MIB, batch_value_bytes=MIB)
"""Options under which all values of these tests stay in the tables."""
NUMBERS = range(3 * PAGE_ROWS)


def snapshot_users(source: str) -> list[str]:
    """Return the expressions whose attribute `snapshot` a module uses."""
    return [
        ast.unparse(node.value)
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute) and node.attr == "snapshot"
    ]


def test_no_module_that_can_reach_leveldb_takes_a_snapshot_of_it():
    """The type stubs also omit `DB.snapshot`, so mypy rejects a call from anywhere else."""
    texts = {path: (ROOT / path).read_text() for path in sources(*MAY_IMPORT)}
    near_leveldb = [
        path
        for path, text in texts.items()
        if path.startswith("raft/disk/") or "leveldb_binding" in text or "._db" in text
    ]

    users = {path: found for path in near_leveldb if (found := snapshot_users(texts[path]))}

    assert users == {"raft/disk/data_store.py": ["self._disk"], "raft/disk/memory.py": ["self"]}
    assert "def snapshot" not in (ROOT / "tools/stubs/plyvel/__init__.pyi").read_text()
    assert snapshot_users("view = self._db.snapshot()") == ["self._db"]


@pytest.mark.parametrize("options", [INLINE, SMALL], ids=["tables", "batch files"])
def test_interleaved_reads_of_one_view_do_not_disturb_each_other(tmp_path, options):
    async def main():
        async with database(tmp_path, rows(NUMBERS), options=options) as disk:
            view = disk.snapshot()
            await store(disk, deletes(NUMBERS))
            expected = sorted(rows(NUMBERS).items())

            both = zip(view.range(*ALL), view.range(*ALL, reverse=True), strict=True)
            found = [(up, down, view.get(up[0]), view.get(up[0] + b"!")) for up, down in both]

            pairs = zip(expected, reversed(expected), strict=True)
            assert found == [(up, down, up[1], None) for up, down in pairs]
            view.close()

    asyncio.run(main())


def test_threads_can_share_a_view(tmp_path):
    async def main():
        async with database(tmp_path, rows(NUMBERS), options=INLINE) as disk:
            view = disk.snapshot()
            with ThreadPoolExecutor(4) as pool:
                scans = pool.map(lambda n: dict(view.range(*ALL, reverse=n % 2 == 0)), range(8))
                assert list(scans) == [rows(NUMBERS)] * 8
            view.close()

    asyncio.run(main())


@pytest.mark.parametrize(
    ("free", "watermark", "retained", "expected"),
    [
        (0, 100, 0, False),
        (150, 100, 50, False),
        (150, 100, 51, True),
        (99, 100, 2, True),
        (50, 100, 50, False),
        (40, 100, 41, True),
        (-1, 0, 1, True),
        (100 + HEADROOM_BYTES, 100, 9 * HEADROOM_BYTES, False),
        (99 + HEADROOM_BYTES, 100, 9 * HEADROOM_BYTES, True),
    ],
)
def test_views_may_retain_half_of_the_usable_space(free, watermark, retained, expected):
    assert must_revoke(free, watermark, retained) is expected


async def replace_all_files(disk):
    """Delete all rows, and make the database give up every table and file that had them."""
    await store(disk, deletes(NUMBERS))
    await disk.flush()
    await disk.space._in_background(lambda: disk._reclaimer.compact_range(*ALL))
    await disk.space.flush()


async def check_views(disk):
    """Run the periodic check now, and wait for the deletions that it starts."""
    disk.views.check()
    await disk.space._in_background(lambda: None)
    while disk.large_values.is_removing:  # noqa: ASYNC110 - nothing announces it
        await asyncio.sleep(0)


@pytest.mark.parametrize("options", [INLINE, SMALL], ids=["tables", "batch files"])
def test_view_is_revoked_once_it_retains_space_that_writes_need(tmp_path, monkeypatch, options):
    async def main():
        async with database(tmp_path, rows(NUMBERS, size=900), options=options) as disk:
            monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=100 * MIB))
            disk.views.watermark = lambda: disk.space.spare_bytes() - MIB // 4
            view = disk.snapshot()
            scan = view.range(*ALL)
            await check_views(disk)
            assert next(scan)[0] == b"0000", "a view that retains nothing is kept"

            await replace_all_files(disk)
            await check_views(disk)

            for read in (lambda: list(scan), lambda: view.get(b"0000")):
                with pytest.raises(SnapshotRevoked, match=r"retained 0\.7 MiB .* free space"):
                    read()
            assert not disk.views.old_tables() and not batch_files(disk.path)
            view.close()
            await store(disk, rows([1]))
            assert dict(disk.snapshot().range(*ALL)) == rows([1])

    asyncio.run(main())


def test_old_tables_are_deleted_after_a_view_closes_without_further_writes(tmp_path, monkeypatch):
    monkeypatch.setattr(leveldb_views, "CHECK_SECONDS", 0.001)

    async def main():
        async with database(tmp_path, rows(NUMBERS), options=INLINE) as disk:
            view = disk.snapshot()
            await replace_all_files(disk)
            await check_views(disk)
            assert disk.views.old_tables()
            assert dict(view.range(*ALL)) == rows(NUMBERS)

            view.close()

            async with asyncio.timeout(30):
                while disk.views.old_tables():  # noqa: ASYNC110 - nothing announces it
                    await asyncio.sleep(0.001)

    asyncio.run(main())


def test_a_full_disk_deletes_the_tables_that_a_scan_has_retained(tmp_path, monkeypatch):
    """No compaction fits while they are there, and no write comes that would cause a flush."""
    monkeypatch.setattr(Reclaimer, "working_bytes", lambda _: inf)

    async def main():
        async with database(tmp_path, rows(NUMBERS), options=INLINE) as disk:
            scan = disk.range(*ALL)
            next(scan)
            await replace_all_files(disk)
            scan.close()
            assert disk.views.old_tables()

            disk.reclaim()

            await disk.space._in_background(lambda: None)
            assert not disk.views.old_tables()

    asyncio.run(main())


def test_loss_of_a_table_that_only_a_view_needs_fails_only_the_view(tmp_path):
    """LevelDB keeps as few tables open as it allows, so it has to open them again."""
    options = replace(INLINE, open_files_max=1)

    async def main():
        async with database(tmp_path, options=options) as disk:
            for number in NUMBERS[:120]:
                await store(disk, rows([number]))
                await disk.flush()
            view = disk.snapshot()
            await replace_all_files(disk)
            for table in disk.views.old_tables():
                table.unlink()

            with pytest.raises(SnapshotRevoked, match="only the snapshot still needed"):
                list(view.range(*ALL))

            await store(disk, rows([1]))
            assert dict(disk.range(*ALL)) == rows([1])

    asyncio.run(main())
