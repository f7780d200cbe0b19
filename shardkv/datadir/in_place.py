"""Create an embedded store inside its directory, which may exist already.

A node's directory is built under another name and then renamed. That cannot replace a mount point,
a symbolic link or a directory with a `.gitkeep`, and it needs a writable parent. A store's files
are therefore built in a subdirectory:

1. They are written to `.shardkv-making`. After a crash, the next attempt deletes it.
2. That is renamed to `.shardkv-ready`. After a crash, the next attempt continues from here.
3. Its entries move up, and it is removed. Only then does `node_directory.exists` report a node.

So a store is never opened half-built, and nothing that could have been opened is ever deleted.
"""

import shutil
from collections.abc import Mapping
from pathlib import Path

from labrpc.system.durability import sync_directory
from raft import file_checks
from raft.disk.leveldb_binding import binding
from shardkv.datadir import location_check, node_directory, shared_files
from shardkv.datadir.node_directory import READY_DIRECTORY, TEMP_SUFFIX
from shardkv.datadir.store_path import PLACEHOLDERS, prepare_directory


def ensure_created(directory: Path, *, cluster: bytes, settings: Mapping[str, object]) -> None:
    """Create a store in `directory` unless it contains one. See `node_directory.create`.

    Raises:
        DataUnusable: The directory contains other files and was left unchanged, or is not writable.
        DataInUse: Another process has been creating the store for too long.
        BindingMissing: LevelDB is not installed. Nothing was created.
    """
    binding()
    with location_check.as_data_unusable(directory):
        prepare_directory(directory)
        with node_directory.creation_lock(directory):
            if node_directory.exists(directory):
                return
            if not file_checks.exists(directory / READY_DIRECTORY):
                _build(directory, cluster, settings)
            _move_up(directory / READY_DIRECTORY)


def _build(directory: Path, cluster: bytes, settings: Mapping[str, object]) -> None:
    temp = directory / TEMP_SUFFIX
    ignored = {*PLACEHOLDERS, shared_files.DIRECTORY, temp.name}
    node_directory.check_empty(directory, ignored)
    if file_checks.exists(temp):
        shutil.rmtree(temp)
    node_directory.write_new_node(temp, cluster=cluster, settings=settings)
    # `node_directory.create` takes another lock, and may have replaced the empty directory.
    node_directory.check_empty(directory, ignored)
    temp.rename(directory / READY_DIRECTORY)
    sync_directory(directory)


def _move_up(ready: Path) -> None:
    directory = ready.parent
    for entry in file_checks.entries(ready):
        if file_checks.is_dir(entry):
            entry.chmod(0o700)  # An existing directory may be readable by other users.
        entry.rename(directory / entry.name)
    sync_directory(directory)
    ready.rmdir()
    sync_directory(directory)
