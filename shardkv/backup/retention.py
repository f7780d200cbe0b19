"""A directory of timestamped backups, of which only the newest are kept (`backup --keep`).

    DIR/shardkv-20260301T020000Z/            a complete backup
    DIR/shardkv-next.partial/                the backup that is being written
    DIR/shardkv-20260222T020000Z.deleting/   a backup that is being pruned

Every run writes to the same temporary directory. Its lock keeps runs from overlapping, and each run
clears what a killed run left there.

**Pruning deletes only what `--keep` created.** A directory qualifies only if its manifest is
intact, names this cluster, and records the directory's present name (`Manifest.rotated_as`). Manual
backups, renamed backups and those of other clusters therefore never qualify. Symbolic links are not
followed, and a backup that contains any file that its manifest does not list is left alone.

A backup is renamed before its files are deleted, so a crash never leaves an incomplete directory
under a backup's name. The manifest is deleted last, so the next run can identify the remains.
"""

import re
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from shardkv.backup import files
from shardkv.backup import manifest as manifests
from shardkv.backup.manifest import Manifest
from shardkv.backup.rows import BackupDamaged
from shardkv.datadir.cluster_file import sync_directory
from shardkv.settings.table import ConfigError
from shardkv.util.text import quoted

STAGING: Final = "shardkv-next" + files.PARTIAL
DELETING: Final = ".deleting"
_NAME: Final = re.compile(rf"shardkv-\d{{8}}T\d{{6}}Z({re.escape(DELETING)})?", re.ASCII)


class Pruned(NamedTuple):
    """The outcome of `prune`."""

    removed: list[str]
    """The names of the deleted backups."""
    skipped: list[str]
    """A sentence for each directory that is named like a backup but is damaged or was modified."""
    failed: list[str]
    """A sentence for each backup that could not be deleted."""


def backup_name(now: float) -> str:
    """Return the name of a backup that starts at this time. Names sort chronologically."""
    return datetime.fromtimestamp(now, UTC).strftime("shardkv-%Y%m%dT%H%M%SZ")


def start_backup(parent: Path, now: float) -> files.BackupWriter:
    """Return a writer for a new timestamped backup in `parent`, which is created if necessary.

    This also raises the errors of `BackupWriter`.

    Raises:
        ConfigError: `parent` is itself a backup.
    """
    if (parent / manifests.NAME).exists():
        raise ConfigError(
            f"{quoted(str(parent))} is itself a backup; with --keep, specify the directory that "
            "holds the backups"
        )
    if not parent.exists():
        files.check_target(parent).mkdir(mode=0o700, exist_ok=True)
        sync_directory(parent.parent)
    while (parent / backup_name(now)).exists():  # The previous run started in the same second.
        now += 1
    return files.BackupWriter(parent / backup_name(now), staging=STAGING)


def prune(newest: Path, keep: int) -> Pruned:
    """Delete the oldest backups beside `newest` until `keep` remain, including `newest`.

    `newest` is always kept, even if a wrong clock gave it the oldest name.

    Raises:
        BackupDamaged: `newest` is not a complete backup. Nothing was deleted.
    """
    cluster = files.read_manifest(newest).cluster
    outcome, kept = Pruned([], [], []), 1
    for path in sorted(newest.parent.iterdir(), reverse=True):
        if path == newest or not _NAME.fullmatch(path.name) or path.is_symlink():
            continue
        is_deleting = path.name.endswith(DELETING)
        try:
            if is_deleting and not any(path.iterdir()):
                path.rmdir()
                continue
            manifest = files.read_manifest(path)
            if (manifest.cluster, manifest.rotated_as) != (cluster, path.stem):
                continue
            _check_files(path, manifest, may_lack=is_deleting)
            if not is_deleting and kept < keep:
                kept += 1
                continue
            _delete(path, manifest)
            outcome.removed.append(path.stem)
        except BackupDamaged as error:
            outcome.skipped.append(f"{path.name} is neither counted nor pruned: {error}")
        except OSError as error:
            outcome.failed.append(f"failed to prune {path.name}: {error.strerror}")
    return outcome


def _check_files(path: Path, manifest: Manifest, *, may_lack: bool) -> None:
    """Raise `BackupDamaged` unless a backup has exactly the files that its manifest lists."""
    listed = {group.name for group in manifest.groups}
    found = {file.name for file in path.iterdir()} - {manifests.NAME, files.LOCK}
    if extra := sorted(found - listed):
        raise BackupDamaged(f"it contains {quoted(extra[0])}, which is not part of the backup")
    if not may_lack and (missing := sorted(listed - found)):
        raise BackupDamaged(f"{missing[0]} is missing")


def _delete(path: Path, manifest: Manifest) -> None:
    renamed = path.rename(path.with_suffix(DELETING))
    sync_directory(renamed.parent)
    for name in (*(group.name for group in manifest.groups), files.LOCK, manifests.NAME):
        (renamed / name).unlink(missing_ok=True)
    with suppress(FileNotFoundError):  # A concurrent run finished the deletion.
        renamed.rmdir()
