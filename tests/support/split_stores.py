"""Makes a released version leave an embedded store with splits, or with dangling references.

Up to 0.8.0, a view was a LevelDB snapshot. Compactions then kept several versions of a key, and a
table could end between two of them, which is a *split* (`shardkv/upgrade/splits.py`). A later
compaction can revive the older version. If that refers to a value file that was freed, the store is
*damaged*.

All files are written by the old release's own code with its default options, in a subprocess.
"""

import shutil
import signal
import subprocess
import sys
from collections.abc import Collection
from dataclasses import dataclass, replace
from pathlib import Path

import shardkv
from raft.disk.file_formats.manifest import read_version
from shardkv.upgrade.splits import find_splits
from tests.support import split_store_program
from tests.support.processes import ROOT, environment
from tests.support.split_store_program import DELETED, OVERWRITTEN, UNTOUCHED, rows
from tests.support.versions import RELEASES, version_of

BATCH_FILE_VALUE_BYTES = 1100
"""0.8.0 stores values of this size in batch files."""
PROGRAM_SECONDS = 240


@dataclass(frozen=True)
class Release:
    """The code of one version."""

    source: Path

    @classmethod
    def extract(cls, version: str, directory: Path) -> "Release":
        """Extract 0.7.0 or a later release into a new directory."""
        version_of(RELEASES[version], directory)
        return cls(directory)

    def run(
        self, command: str, store: Path, *flags: str, statuses: Collection[int] = (0,)
    ) -> subprocess.CompletedProcess[str]:
        """Run a command of `split_store_program.py`, which must end with one of `statuses`."""
        ended = subprocess.run(
            [sys.executable, "-P", split_store_program.__file__, command, store, *flags],
            env=environment(PYTHONPATH=str(self.source)),
            capture_output=True,
            text=True,
            timeout=PROGRAM_SECONDS,
            check=False,
        )
        assert ended.returncode in statuses, f"{command}: status {ended.returncode}\n{ended.stderr}"
        return ended

    def compact_each_table(self, store: Path) -> None:
        """Open a store's data database, and run the compactions that revive split keys."""
        self.run("compact", store)

    def count_revived_keys(self, store: Path, *flags: str) -> int:
        return int(self.run("count-deleted", store, *flags).stdout)


CURRENT = Release(ROOT)


@dataclass(frozen=True)
class SplitStore:
    """A closed store, and what it should contain."""

    path: Path
    contents: dict[str, bytes]
    split_keys: list[str]
    """The keys that were split when the release had written them, by `leveldb.sstables`."""

    @property
    def deleted_split_keys(self) -> list[str]:
        """The keys that can return. In a damaged store, every dangling reference is among them."""
        return [key for key in self.split_keys if key.startswith(DELETED)]

    def splits_on_disk(self) -> set[bytes]:
        """Return the LevelDB keys that are split now, by the MANIFEST."""
        return find_splits(read_version(self.path / "data"))

    def copy(self, path: Path) -> "SplitStore":
        shutil.copytree(self.path, path)
        return replace(self, path=path)


def leave_splits(
    release: Release,
    path: Path,
    *,
    seed: int = 0,
    value_bytes: int = 20,
    compression: str | None = None,
    compaction_due: bool = False,
) -> SplitStore:
    """Let a release write 10,000 keys, and delete or overwrite most of them while a view is open.

    No key has returned yet. This takes about five seconds and 70 MB.

    Args:
        path: A new or existing store. The result's `contents` has only the keys of this call.
        seed: Determines the keys and values. Different seeds have no key in common.
        compaction_due: Whether the release crashes during a compaction that would revive a key.
            LevelDB starts that compaction again as soon as it opens the database.
    """
    if compression is not None:
        release.count_revived_keys(path)  # creates the store
        with (path / "node.yaml").open("a") as settings:
            settings.write(f"compression: {compression}\n")
    flags = ["--seed", str(seed), "--value-bytes", str(value_bytes)]
    if compaction_due:
        flags.append("--crash-in-compaction")
    ended = release.run("split", path, *flags, statuses=[-signal.SIGXFSZ if compaction_due else 0])
    contents = rows(UNTOUCHED, seed, value_bytes) | rows(OVERWRITTEN, seed, value_bytes, version=2)
    store = SplitStore(path, contents, ended.stdout.split())
    assert store.deleted_split_keys, "the release left no split between a tombstone and its row"
    splits = store.splits_on_disk()
    for key in store.split_keys:
        assert any(row.endswith(key.encode()) for row in splits), f"{key[:24]} is no longer split"
    return store


def leave_damage(release: Release, path: Path, *, seed: int = 0) -> SplitStore:
    """Let 0.8.0 revive deleted keys whose batch files it has freed, so that it cannot open a store.

    The values of all keys in the result's `contents` are intact.
    """
    store = leave_splits(release, path, seed=seed, value_bytes=BATCH_FILE_VALUE_BYTES)
    release.compact_each_table(path)
    return store


def assert_contents(kv: shardkv.Store, contents: dict[str, bytes]) -> None:
    """Compare all keys of an open store with `contents`, without printing megabytes of keys."""
    found = {row.key.decode(): row.value for row in kv.list("", values=True)}
    revived = sorted(key[:24] for key in found.keys() - contents.keys())
    assert not revived, f"deleted keys have returned: {revived}"
    wrong = sorted(key[:24] for key, value in contents.items() if found.get(key) != value)
    assert not wrong, f"{len(wrong)} keys are missing or have a wrong value, such as {wrong[:5]}"
