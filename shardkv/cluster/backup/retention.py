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

**Only intact backups count.** Every file is compared with its size and hash in the manifest, so a
damaged backup never takes the place of a good one. It is reported, and is not deleted either.

A backup is renamed before its files are deleted, so a crash never leaves an incomplete directory
under a backup's name. The manifest is deleted last, so the next run can identify the remains.
"""

import os
import re
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from labrpc.system.durability import sync_directory
from raft import file_checks
from shardkv.cluster.backup import ancestry, files
from shardkv.cluster.backup import manifest as manifests
from shardkv.cluster.backup.history.segments import SERIES_NAME
from shardkv.cluster.backup.manifest import Manifest
from shardkv.cluster.backup.rows import BackupDamaged
from shardkv.settings.table import ConfigError
from shardkv.util.text import quoted

STAGING: Final = "shardkv-next" + files.PARTIAL
DELETING: Final = ".deleting"
LISTED_MAX: Final = 10
"""The maximum number of backups that an error message names."""
_NAME: Final = re.compile(rf"shardkv-\d{{8}}T\d{{6}}Z({re.escape(DELETING)})?", re.ASCII)


class PruneResult(NamedTuple):
    """The outcome of `prune`."""

    removed: list[str]
    """The names of the deleted backups."""
    skipped: list[str]
    """A sentence for each directory that is named like a backup but is damaged or was modified."""
    failed: list[str]
    """A sentence for each backup that could not be read or deleted."""


class ListedBackup(NamedTuple):
    """A backup as its manifest describes it."""

    name: str
    cluster: str | None = None
    made: str | None = None
    keys: int | None = None
    damage: str | None = None  # why the manifest is unreadable

    def __str__(self) -> str:
        if self.damage:
            return f"{self.name}: unreadable: {self.damage}"
        return f"{self.name}: cluster {self.cluster}, {self.keys} keys"


def backup_name(now: float) -> str:
    """Return the name of a backup that starts at this time. Names sort chronologically."""
    return datetime.fromtimestamp(now, UTC).strftime("shardkv-%Y%m%dT%H%M%SZ")


def start_backup(parent: Path, now: float) -> files.BackupWriter:
    """Return a writer for a new timestamped backup in `parent`, which is created if necessary.

    This also raises the errors of `BackupWriter`.

    Raises:
        ConfigError: `parent` is itself a backup.
    """
    if file_checks.exists(parent / manifests.NAME):
        raise ConfigError(
            f"{quoted(parent)} is itself a backup; with --keep, specify the directory that "
            "holds the backups"
        )
    if not file_checks.exists(parent):
        files.check_target(parent).mkdir(mode=0o700, exist_ok=True)
        sync_directory(parent.parent)
    while file_checks.exists(parent / backup_name(now)):
        now += 1  # The previous run started in the same second.
    return files.BackupWriter(parent / backup_name(now), staging=STAGING)


def is_url(place: str) -> bool:
    return re.match(r"[a-z][a-z0-9+.-]*://", place, re.ASCII | re.IGNORECASE) is not None


def is_history(directory: Path) -> bool:
    """Return whether a directory has a series that `--follow` wrote."""
    names = (path.name for path in directory.iterdir()) if file_checks.is_dir(directory) else ()
    return any(map(SERIES_NAME.fullmatch, names))


def check_single_backup(directory: Path) -> None:
    """Raise `BackupDamaged`, naming the backups, if `--keep` or `--follow` writes to `directory`.

    The caller must choose, because the names may come from a wrong clock or from several clusters.
    """
    if is_url(str(directory).replace(":/", "://", 1)) and not file_checks.exists(directory):
        raise BackupDamaged("a backup at a URL must first be fetched with `shardkv backup extract`")
    if not file_checks.is_dir(directory) or file_checks.exists(directory / manifests.NAME):
        return
    if found := list_backups(directory):
        names = ", ".join(backup.name for backup in found[::-1][:LISTED_MAX])
        more = f" and {len(found) - LISTED_MAX} more" if len(found) > LISTED_MAX else ""
        newest = _newest_of_each_cluster(found).values()
        choices = ""
        if len(newest) > 1:
            choices = ". Several clusters were backed up here. The newest backup of each is "
            choices += "; ".join(map(str, newest))
        raise BackupDamaged(
            f"{quoted(directory)} is a directory of backups; specify one of those inside it "
            f"(newest first): {names}{more}{choices}"
        )
    if is_history(directory):
        raise BackupDamaged(
            f"{quoted(directory)} is the history of a continuous backup; first turn one of "
            "its points into a backup with `shardkv backup extract`"
        )


def list_backups(parent: Path) -> list[ListedBackup]:
    """Return the timestamped backups in a directory, oldest first. Only manifests are read."""
    if not file_checks.is_dir(parent):
        return []
    found = []
    for path in reversed(_newest_first(parent)):
        if path.suffix == DELETING:
            continue
        try:
            manifest = files.read_manifest(path)
        except (BackupDamaged, OSError) as error:
            found.append(ListedBackup(path.name, damage=str(error)))
        else:
            found.append(ListedBackup(path.name, manifest.cluster, manifest.made, manifest.keys))
    return found


def _newest_of_each_cluster(backups: list[ListedBackup]) -> dict[str, ListedBackup]:
    return {backup.cluster: backup for backup in backups if backup.cluster}


def unrelated_warnings(backup: Path, manifest: Manifest) -> list[str]:
    """Return a warning for each other cluster whose backups are beside a timestamped backup."""
    backup = Path(os.path.realpath(backup))
    if not _NAME.fullmatch(backup.name):
        return []
    try:
        newest = _newest_of_each_cluster(list_backups(backup.parent))
        ancestors = files.read_group(backup, manifest.groups[0]).ancestors
    except (BackupDamaged, OSError) as error:
        return [f"warning: cannot check for backups of other clusters: {error}"]
    others = ancestry.other_clusters(manifest.cluster, [one.cluster for one in ancestors], newest)
    return [
        f"{line}. The other cluster's newest backup, {newest[other].name}, has "
        f"{newest[other].keys} keys, and this one has {manifest.keys}. If you need that data, "
        "restore that backup; otherwise move the other cluster's backups elsewhere"
        for other, line in others.items()
    ]


def prune(newest: Path, keep: int) -> PruneResult:
    """Delete the oldest backups beside `newest` until `keep` intact ones remain, including it.

    `newest` is always kept. A backup with a later name was made before it, so a clock was wrong and
    its age is unknown. Such backups get only the places that the others leave free.

    Raises:
        BackupDamaged: `newest` is not an intact backup. Nothing was deleted.
    """
    outcome, kept = PruneResult([], [], []), 1
    try:
        own = files.read_manifest(newest)
        _check_contents(newest, own)
        found = _newest_first(newest.parent)
    except OSError as error:
        outcome.failed.append(f"failed to prune {quoted(newest.parent)}: {error.strerror}")
        return outcome
    for path in sorted(found, key=lambda path: path.name > newest.name):
        if path == newest:
            continue
        is_deleting = path.name.endswith(DELETING)
        try:
            if is_deleting and file_checks.is_dir(path) and not any(path.iterdir()):
                path.rmdir()
                continue
            manifest = files.read_manifest(path)
            if (manifest.cluster, manifest.rotated_as) != (own.cluster, path.stem):
                continue
            _check_no_other_files(path, manifest)
            if not is_deleting:
                _check_contents(path, manifest)
                if kept < keep:
                    kept += 1
                    continue
            _delete(path, manifest)
            outcome.removed.append(path.stem)
        except BackupDamaged as error:
            outcome.skipped.append(f"{path.name} is neither counted nor pruned: {error}")
        except OSError as error:
            outcome.failed.append(f"failed to prune {path.name}: {error.strerror}")
    return outcome


def _newest_first(parent: Path) -> list[Path]:
    """Return the entries that are named like backups, in descending order of their names."""
    named = (path for path in parent.iterdir() if _NAME.fullmatch(path.name))
    return sorted((path for path in named if not file_checks.is_symlink(path)), reverse=True)


def _check_no_other_files(path: Path, manifest: Manifest) -> None:
    """Raise `BackupDamaged` if a backup has a file that its manifest does not list."""
    listed = {manifests.NAME, files.LOCK, *(group.name for group in manifest.groups)}
    if extra := sorted({file.name for file in path.iterdir()} - listed):
        raise BackupDamaged(f"it contains {quoted(extra[0])}, which is not part of the backup")


def _check_contents(path: Path, manifest: Manifest) -> None:
    """Raise `BackupDamaged` unless every file has the size and hash that the manifest records."""
    for group in manifest.groups:
        for _ in files.read_chunks(path, group):
            pass


def _delete(path: Path, manifest: Manifest) -> None:
    renamed = path.rename(path.with_suffix(DELETING))
    sync_directory(renamed.parent)
    for name in (*(group.name for group in manifest.groups), files.LOCK, manifests.NAME):
        (renamed / name).unlink(missing_ok=True)
    with suppress(FileNotFoundError):  # A concurrent run finished the deletion.
        renamed.rmdir()
