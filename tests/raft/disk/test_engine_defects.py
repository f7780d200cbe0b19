"""Tests for defects of LevelDB and its bindings. docs/design/dependencies.md lists them all."""

import asyncio
import re
from pathlib import Path

import pytest

import shardkv
from raft.disk.leveldb import LevelDB
from shardkv.datadir import node_directory

ROOT = Path(__file__).parents[3]


class PowerFailure(BaseException):
    """Ends the creation of a store."""


def test_a_created_database_no_longer_needs_its_first_manifest(tmp_path: Path) -> None:
    """LevelDB 1.22 does not sync that file before `CURRENT` names it."""

    async def create() -> None:
        await LevelDB.create(tmp_path).close()

    asyncio.run(create())

    assert (tmp_path / "CURRENT").read_text() == "MANIFEST-000002\n"


@pytest.mark.long
@pytest.mark.parametrize("database", [node_directory.DATA_DATABASE, node_directory.LOG_DATABASE])
@pytest.mark.parametrize("directory_exists", [False, True])
def test_a_store_is_created_again_if_its_first_manifest_was_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, database: str, directory_exists: bool
) -> None:
    store = tmp_path / "store"
    if directory_exists:
        store.mkdir()
    create = LevelDB.create

    def lose_power(path: Path, *arguments, **options) -> LevelDB:
        if path.name != database:
            return create(path, *arguments, **options)
        path.mkdir()
        (path / "MANIFEST-000001").touch()
        (path / "CURRENT").write_text("MANIFEST-000001\n")
        raise PowerFailure

    with monkeypatch.context() as patch:
        patch.setattr(LevelDB, "create", lose_power)
        with pytest.raises(PowerFailure):
            shardkv.open(store)
    assert list(tmp_path.rglob("MANIFEST-000001")), "a real power failure removes nothing"

    with shardkv.open(store) as kv:
        assert kv.put("a", "1") == 1


def test_a_reverse_scan_returns_its_only_row_if_that_is_the_lower_bound(tmp_path: Path) -> None:
    """plyvel's regular iterator omits it."""

    async def main() -> None:
        disk = LevelDB.create(tmp_path)
        try:
            await disk.sync([(b"a", b"1"), (b"b", b"2"), (b"d", b"3")])

            assert list(disk.range(b"b", b"c", reverse=True)) == [(b"b", b"2")]
        finally:
            await disk.close()

    asyncio.run(main())


def test_the_list_of_defects_names_tests_that_exist() -> None:
    named = set(re.findall(r"`(test_\w+)`", (ROOT / "docs/design/dependencies.md").read_text()))
    sources = "".join(file.read_text() for file in (ROOT / "tests").rglob("test_*.py"))

    assert named
    assert named <= set(re.findall(r"(?m)^(?:async )?def (test_\w+)", sources))
