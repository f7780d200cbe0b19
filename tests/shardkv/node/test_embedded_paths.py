"""Tests for the directories in which `shardkv.open` creates and finds a store."""

import itertools
import os
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import shardkv
from shardkv.datadir import in_place, node_directory
from shardkv.embedded.single_node import NODE


def visit(path) -> int:
    """Open a store, and return how often that has been done."""
    with shardkv.open(path, shards=1) as kv:
        return kv.add("visits", 1)


def test_placeholders_are_ignored_and_kept(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    files = [tmp_path / name for name in (".gitkeep", ".DS_Store", "lost+found/#12")]
    for file in files:
        file.write_text("theirs")
    tmp_path.chmod(0o755)

    assert [visit(tmp_path), visit(tmp_path)] == [1, 2]
    assert {file.read_text() for file in files} == {"theirs"}
    assert {stat.S_IMODE((tmp_path / name).stat().st_mode) for name in ("log", "data")} == {0o700}


@pytest.mark.parametrize("name", ["notes.txt", "data", ".env"])
def test_a_directory_with_any_other_entry_is_left_unchanged(name: str, tmp_path: Path) -> None:
    (tmp_path / ".gitkeep").touch()
    (tmp_path / name).touch()

    with pytest.raises(shardkv.DataUnusable, match="is not empty"):
        visit(tmp_path)

    assert set(os.listdir(tmp_path)) == {".gitkeep", name}


@pytest.mark.long
@pytest.mark.parametrize("path", [".", "../link"])
def test_an_empty_directory_is_used_and_not_replaced(path, tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "store").mkdir()
    (tmp_path / "link").symlink_to("store")
    monkeypatch.chdir(tmp_path / "store")

    assert [visit(path), visit(tmp_path / "store")] == [1, 2]
    assert Path("node.yaml").exists()


class Crash(BaseException):
    pass


def create_until_step(directory: Path, last: int) -> bool:
    """Create a store, but stop before the given change to a directory. Return whether it did."""
    steps = itertools.count()

    def interrupted(call):
        def step(*arguments, **options):
            if next(steps) >= last:
                raise Crash
            return call(*arguments, **options)

        return step

    with pytest.MonkeyPatch.context() as patch:
        for name in ("rename", "replace", "rmdir"):
            patch.setattr(Path, name, interrupted(getattr(Path, name)))
        try:
            settings = {"node": str(NODE), "shards": 1}
            in_place.ensure_created(directory, cluster=bytes(16), settings=settings)
        except Crash:
            return True
    return False


@pytest.mark.long
def test_a_store_opens_after_a_crash_at_any_step_of_its_creation(tmp_path: Path) -> None:
    visit(tmp_path / "whole")
    step = 0
    while create_until_step(directory := tmp_path / str(step), step):
        assert not node_directory.exists(directory)
        assert [visit(directory), visit(directory)] == [1, 2]
        assert set(os.listdir(directory)) == set(os.listdir(tmp_path / "whole"))
        step += 1

    assert step > 10


@pytest.mark.long
def test_concurrent_callers_create_one_store(tmp_path: Path) -> None:
    def try_visit(_: int) -> bool:
        try:
            visit(tmp_path / "store")
        except shardkv.StoreInUse:
            return False
        return True

    with ThreadPoolExecutor(8) as pool:
        visits = sum(pool.map(try_visit, range(8)))

    assert visit(tmp_path / "store") == visits + 1 > 1


def test_a_tilde_is_the_home_directory(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)

    assert [visit("~/store"), visit(Path("~/store")), visit("home/store")] == [1, 2, 3]
    assert os.listdir() == ["home"]


def test_a_store_under_a_literal_tilde_opens_by_its_relative_path(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)

    assert [visit("./~/store"), visit("~/store"), visit("./~/store")] == [1, 1, 2]
    assert sorted(os.listdir()) == ["home", "~"]


def test_an_open_store_is_in_use_even_if_its_lock_file_was_deleted(tmp_path: Path) -> None:
    with shardkv.open(tmp_path, shards=1):
        (tmp_path / node_directory.LOCK_FILE).unlink()
        with pytest.raises(shardkv.StoreInUse):
            visit(tmp_path)


def test_a_store_that_another_process_is_creating_is_in_use(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(node_directory, "CREATE_LOCK_SECONDS", 0)

    with node_directory.creation_lock(tmp_path), pytest.raises(shardkv.StoreInUse):
        visit(tmp_path)
