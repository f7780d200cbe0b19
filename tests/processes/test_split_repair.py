"""Upgrades stores in which 0.7.0 and 0.8.0 have left splits. See `shardkv/upgrade/splits.py`.

Each kind of store has a control: on a copy, the same compactions under the old release must revive
a key. Otherwise the store would prove nothing about the repair.
"""

import shutil
import signal
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

import shardkv
from tests.support.split_store_program import OVERWRITTEN
from tests.support.split_stores import (
    BATCH_FILE_VALUE_BYTES,
    CURRENT,
    Release,
    SplitStore,
    assert_contents,
    leave_damage,
    leave_splits,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

PARTLY_UPGRADED = "--level=7"
"""Keeps the feature level, as a cluster does until its last node is upgraded."""


@pytest.fixture(autouse=True)
def delete_stores(tmp_path: Path) -> Iterator[None]:
    """Free the disk space of the stores, which pytest would keep for three runs."""
    yield
    shutil.rmtree(tmp_path)


@pytest.fixture(scope="module")
def release_0_8(tmp_path_factory: pytest.TempPathFactory) -> Release:
    return Release.extract("0.8.0", tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="module")
def crashed_store(
    release_0_8: Release, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[SplitStore]:
    """A store in which merely opening LevelDB revives a key. Tests work on copies."""
    directory = tmp_path_factory.mktemp("crashed")
    store = leave_splits(release_0_8, directory / "store", compaction_due=True)
    assert release_0_8.count_revived_keys(store.copy(directory / "control").path) > 0
    yield store
    shutil.rmtree(directory)


def assert_old_release_revives_keys(release: Release, store: SplitStore) -> None:
    control = store.copy(store.path.with_name("control"))
    release.compact_each_table(control.path)
    ended = release.run("count-deleted", control.path, statuses=[0, 1])
    if ended.returncode:  # A revived row refers to a batch file that was freed.
        assert "ValueDamaged" in ended.stderr
    else:
        assert int(ended.stdout) > 0


def assert_no_key_returns(store: SplitStore) -> None:
    """Run the compactions of the control, then write and compact as a user does."""
    CURRENT.compact_each_table(store.path)
    new = {f"new/{number}": b"%d" % number for number in range(1000)}
    with shardkv.open(store.path, timeout=120) as kv:
        assert_contents(kv, store.contents)
        kv.put_many(new)
        kv.compact()
        assert_contents(kv, store.contents | new)


@pytest.mark.parametrize(
    ("version", "value_bytes", "compression"),
    [
        ("0.7.0", 20, None),
        ("0.7.0", BATCH_FILE_VALUE_BYTES, "snappy"),
        ("0.8.0", 20, None),
        ("0.8.0", 20, "snappy"),
        ("0.8.0", BATCH_FILE_VALUE_BYTES, None),
    ],
)
def test_no_deleted_key_returns_after_an_upgrade(
    tmp_path: Path, version: str, value_bytes: int, compression: str | None
) -> None:
    release = Release.extract(version, tmp_path / "release")
    store = leave_splits(
        release, tmp_path / "store", value_bytes=value_bytes, compression=compression
    )
    assert any(key.startswith(OVERWRITTEN) for key in store.split_keys)  # The repair keeps values.
    assert_old_release_revives_keys(release, store)

    assert_no_key_returns(store)
    assert not store.splits_on_disk()


def test_the_repair_precedes_a_compaction_that_is_due_at_startup(
    crashed_store: SplitStore, tmp_path: Path
) -> None:
    assert CURRENT.count_revived_keys(crashed_store.copy(tmp_path / "store").path) == 0


def test_a_kill_after_any_step_of_the_repair_revives_no_key(
    crashed_store: SplitStore, tmp_path: Path
) -> None:
    """A step is a call that changes a file in the database's directory."""
    old_manifest = (crashed_store.path / "data" / "CURRENT").read_text()
    wal_sizes: list[int] = []
    kills_after_opening = 0
    for changes in count(1):
        store = crashed_store.copy(tmp_path / "store")
        flags = ("--changes", str(changes))
        ended = CURRENT.run("open-and-die", store.path, *flags, statuses=[0, -signal.SIGKILL])
        if ended.returncode == 0:
            break
        if (store.path / "data" / "CURRENT").read_text() != old_manifest:
            kills_after_opening += 1
        else:
            wal_sizes += new_wal_sizes(store, crashed_store)
        assert_no_key_returns(store)
        shutil.rmtree(store.path)

    assert 0 in wal_sizes and any(wal_sizes), "no kill before or after the write of the WAL"
    assert kills_after_opening


def new_wal_sizes(store: SplitStore, original: SplitStore) -> list[int]:
    """Return the size of the WAL that the repair has created, if it has got that far."""
    aside = {file.name for file in (store.path / "data" / "set-aside").glob("*.log")}
    if aside != {file.name for file in (original.path / "data").glob("*.log")}:
        return []
    return [file.stat().st_size for file in (store.path / "data").glob("*.log")]


def test_a_crash_within_a_write_of_the_repair_revives_no_key(
    crashed_store: SplitStore, tmp_path: Path
) -> None:
    """The repair writes a WAL. LevelDB then writes a larger table, and a still larger MANIFEST."""

    def tear(pattern: str, size: int) -> int:
        """Crash when a file reaches `size`, check the store, and return the size of the WAL."""
        store = crashed_store.copy(tmp_path / "store")
        CURRENT.run("open-and-die", store.path, f"--file-size={size}", statuses=[-signal.SIGXFSZ])
        assert size in [file.stat().st_size for file in (store.path / "data").glob(pattern)]
        (wal_bytes,) = filter(None, new_wal_sizes(store, crashed_store))
        assert_no_key_returns(store)
        shutil.rmtree(store.path)
        return wal_bytes

    wal_bytes = tear("MANIFEST-*", 100_000)
    tear("*.ldb", wal_bytes + 1)
    tear("*.log", wal_bytes // 2)


def test_splits_from_a_downgrade_are_repaired_by_the_second_upgrade(
    release_0_8: Release, tmp_path: Path
) -> None:
    first = leave_splits(release_0_8, tmp_path / "store", seed=1)
    assert CURRENT.count_revived_keys(first.path, PARTLY_UPGRADED) == 0

    second = leave_splits(release_0_8, first.path, seed=2)
    assert not set(second.split_keys) & set(first.split_keys)
    assert_old_release_revives_keys(release_0_8, second)

    assert_no_key_returns(SplitStore(first.path, first.contents | second.contents, []))


def test_a_downgrade_right_after_the_repair_revives_no_key(
    release_0_8: Release, crashed_store: SplitStore, tmp_path: Path
) -> None:
    store = crashed_store.copy(tmp_path / "store")
    assert CURRENT.count_revived_keys(store.path, PARTLY_UPGRADED) == 0

    release_0_8.compact_each_table(store.path)
    assert release_0_8.count_revived_keys(store.path) == 0


def test_0_8_cannot_open_a_store_that_it_has_damaged(release_0_8: Release, tmp_path: Path) -> None:
    store = leave_damage(release_0_8, tmp_path / "store")
    ended = release_0_8.run("count-deleted", store.path, statuses=[1])
    assert "DataUnusable" in ended.stderr and ".batch: No such file" in ended.stderr
