"""The backup directory: atomic creation, and reading with full verification.

    DIR/manifest         the list of files, with the SHA-256 of each; written last
    DIR/group-0.rows     the controller's state
    DIR/group-1.rows     the state of group 1, and so on

While a backup is being written, its directory is named `DIR.partial` and is locked. After every
file has been fsynced, the manifest is written and fsynced, and the directory is renamed. Whenever
the process crashes, a new directory named `DIR` is therefore a complete backup, and `DIR.partial`
is not a backup.

A rows file starts with a line that names the format, followed by chunks, each with a 4-byte length
prefix.
"""

import contextlib
import errno
import hashlib
import os
import re
import stat
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from struct import Struct
from typing import IO, Final

from labrpc.system.durability import PeriodicSync, sync_directory, sync_file
from labrpc.system.locks import (
    LockHeld,
    open_locked,
)
from raft import file_checks
from raft.errors import DataInUse
from raft.types import EntryId, GroupId, Index, Term
from shardkv.cluster.backup import manifest as manifests
from shardkv.cluster.backup.create import BackupFailed, ConsistentCut, GroupCut
from shardkv.cluster.backup.manifest import GroupFile, Manifest, file_name
from shardkv.cluster.backup.rows import BackupDamaged, GroupSummary, RowReader, check_cut
from shardkv.common.version import __version__
from shardkv.settings.backup_settings import BackupSettings
from shardkv.settings.table import ConfigError
from shardkv.util.text import quoted

PARTIAL: Final = ".partial"
LOCK: Final = "LOCK"
HEADER: Final = b"shardkv-rows 1\n"
CHUNK_BYTES_MAX: Final = 4 * 1024 * 1024
LENGTH: Final = Struct(">I")
_ROWS_FILE: Final = re.compile(r"group-[0-9]+\.rows", re.ASCII)


def check_target(directory: Path) -> Path:
    """Check that a backup can be created at this path, without creating anything.

    Returns:
        The path with symbolic links resolved.

    Raises:
        ConfigError: The path contains `..`, or its parent is not a directory.
        BackupFailed: The path is a file, a non-empty directory or a mount point.
    """
    if ".." in directory.parts:
        raise ConfigError(f"{quoted(directory)}: the path must not contain '..'; use the full path")
    directory = directory.resolve()
    if not file_checks.is_dir(directory.parent):
        raise ConfigError(f"{quoted(directory.parent)} is not a directory; create it first")
    if file_checks.exists(directory):
        if not file_checks.is_dir(directory):
            raise BackupFailed(f"{quoted(directory)} exists and is not a directory")
        if any(directory.iterdir()):
            raise BackupFailed(
                f"{quoted(directory)} exists and is not empty; nothing was changed. "
                "Choose a new name"
            )
        # DIR.partial would be on another file system and could not be renamed.
        if directory.is_mount():
            raise BackupFailed(
                f"{quoted(directory)} is a mount point; specify a directory inside it"
            )
    return directory


class BackupWriter:
    """A `ChunkSink` that writes one backup. Call `finish` to commit it or `abandon` to remove it.

    Args:
        staging: The name of the temporary directory for a backup that is subject to retention
            (`retention.py`). Other backups use `DIR.partial`.

    Raises:
        ConfigError, BackupFailed: See `check_target`.
        DataInUse: Another process is writing a backup there.
        OSError: The disk is full, or the location is not writable.
    """

    def __init__(self, directory: Path, *, staging: str = "") -> None:
        self.directory = directory = check_target(directory)
        """The path of the backup once it is committed."""
        self.staging = directory.with_name(staging or directory.name + PARTIAL)
        """The directory that holds the files until then."""
        self._rotated_as = directory.name if staging else ""
        self._is_committed = False
        if file_checks.is_symlink(self.staging):
            raise ConfigError(f"{quoted(self.staging)} is a symbolic link; remove it")
        self.staging.mkdir(mode=0o700, exist_ok=True)
        self._leftovers()  # Check before locking, which creates a file there.
        self._lock = lock_staging(self.staging / LOCK, "writing a backup", os.O_NOFOLLOW)
        self._files: dict[GroupId, IO[bytes]] = {}
        self._syncs: dict[GroupId, PeriodicSync] = {}
        self._hashes: dict[GroupId, hashlib._Hash] = {}
        self._sizes: dict[GroupId, int] = {}
        try:
            self._remove_leftovers()
        except BaseException:
            os.close(self._lock)
            raise

    def begin(self, gid: GroupId) -> None:
        """Start or restart a group's file."""
        old = self._files.pop(gid, None)
        if old is not None:
            with self._naming_the_disk():
                old.close()
            (self.staging / file_name(gid)).unlink()  # `settle_cut` may still be reading it.
        self._files[gid] = (self.staging / file_name(gid)).open("wb")
        self._syncs[gid] = PeriodicSync()
        self._hashes[gid], self._sizes[gid] = hashlib.sha256(), 0
        self._write(gid, HEADER)

    def add(self, gid: GroupId, chunk: bytes) -> None:
        """Append a chunk to a group's file."""
        self._write(gid, LENGTH.pack(len(chunk)))
        self._write(gid, chunk)

    def end(self, gid: GroupId) -> None:
        """Flush and fsync a group's file."""
        file = self._files[gid]
        with self._naming_the_disk():
            file.flush()
            sync_file(file.fileno())

    def _write(self, gid: GroupId, data: bytes) -> None:
        with self._naming_the_disk():
            self._files[gid].write(data)
            self._syncs[gid].record_write(self._files[gid].fileno(), len(data))
        self._hashes[gid].update(data)
        self._sizes[gid] += len(data)

    @contextlib.contextmanager
    def _naming_the_disk(self) -> Iterator[None]:
        """Add the location to the error of a write or an fsync, which carries no path."""
        try:
            yield
        except OSError as error:
            if error.filename is not None:
                raise
            place = quoted(self.staging.parent)
            message = f"the disk holding {place} is full or failing: {error.strerror or error}"
            raise OSError(error.errno, message) from error

    def finish(
        self,
        cut: ConsistentCut,
        *,
        cluster: bytes,
        made: str,
        settings: BackupSettings | None = None,
    ) -> Manifest:
        """Write the manifest and rename the directory, which commits the backup.

        Raises:
            BackupDamaged: The cut is not settled.
        """
        check_cut(cut.contents)
        with self._naming_the_disk():
            for file in self._files.values():
                file.close()
        groups = tuple(self.group_file(gid, group) for gid, group in sorted(cut.groups.items()))
        manifest = Manifest(
            version=__version__,
            made=made,
            cluster=cluster.hex(),
            nshards=cut.nshards,
            config=cut.number,
            groups=groups,
            nodes=cut.nodes,
            settings=settings,
            rotated_as=self._rotated_as,
            exact=True,
        )
        # An earlier cut may have included a group that has since left.
        for path in self.staging.iterdir():
            if _ROWS_FILE.fullmatch(path.name) and all(path.name != one.name for one in groups):
                path.unlink()
        with self._naming_the_disk():
            with (self.staging / manifests.NAME).open("wb") as file:
                file.write(manifests.encode(manifest))
                file.flush()
                sync_file(file.fileno())
            sync_directory(self.staging)
        check_target(self.directory)
        self.staging.rename(self.directory)  # This fails if the target is not empty.
        self._is_committed = True
        with self._naming_the_disk():
            sync_directory(self.directory.parent)
        # Unlock only now. Another process would treat an unlocked DIR.partial as stale and empty
        # it.
        (self.directory / LOCK).unlink()
        os.close(self._lock)
        return manifest

    def group_file(self, gid: GroupId, group: GroupCut) -> GroupFile:
        """Describe the complete file of a group."""
        contents = group.contents
        return GroupFile(
            gid=gid,
            uuid=group.uuid.hex(),
            index=group.last.index,
            term=group.last.term,
            newest_term=group.newest_term,
            nodes=group.nodes,
            rows=contents.rows,
            keys=contents.keys,
            sessions=contents.sessions,
            bytes=self._sizes[gid],
            sha256=self._hashes[gid].hexdigest(),
        )

    def abandon(self) -> None:
        """Remove everything that was written, unless the backup is already committed."""
        if self._is_committed:
            (self.directory / LOCK).unlink(missing_ok=True)
            return
        for file in self._files.values():
            with contextlib.suppress(OSError):  # The disk is full, which was already reported.
                file.close()
        self._remove_leftovers()
        for name in (manifests.NAME, LOCK):
            (self.staging / name).unlink(missing_ok=True)
        self.staging.rmdir()
        os.close(self._lock)

    def _remove_leftovers(self) -> None:
        """Remove the files of an earlier attempt."""
        for name in self._leftovers():
            (self.staging / name).unlink()

    def _leftovers(self) -> list[str]:
        """Return the names of the files that an earlier attempt left, other than the lock.

        Raises:
            BackupFailed: The temporary directory contains anything else.
        """
        names = sorted(path.name for path in self.staging.iterdir())
        # A writer removes the lock file only after it has renamed the directory.
        if manifests.NAME in names and LOCK not in names:
            raise BackupFailed(
                f"{quoted(self.staging)} is a complete backup, but this backup needs that "
                "name for its temporary directory; rename it"
            )
        for name in names:
            if name not in (LOCK, manifests.NAME) and not _ROWS_FILE.fullmatch(name):
                raise BackupFailed(
                    f"{quoted(self.staging / name)} is not part of a backup; remove "
                    f"{quoted(self.staging.name)}"
                )
        return [name for name in names if name != LOCK]


def lock_staging(lock: Path, activity: str, flags: int = 0) -> int:
    """Lock a temporary directory through its lock file, and return the file descriptor."""
    try:
        return open_locked(lock, flags)
    except LockHeld as held:
        raise DataInUse(f"{lock.parent}: another process is {activity} there") from held


# Reading


def read_manifest(directory: Path) -> Manifest:
    """Read a backup's manifest.

    Raises:
        BackupDamaged: The manifest is missing or damaged.
        UnknownBackupFormat: The manifest has a newer format.
    """
    if not file_checks.is_dir(directory):
        raise BackupDamaged(f"{quoted(directory)}: not a directory, so not a backup")
    path = directory / manifests.NAME
    try:
        with open_regular_file(path) as file:
            data = file.read(manifests.MANIFEST_BYTES_MAX + 1)
    except FileNotFoundError:
        raise BackupDamaged(
            f"{quoted(directory)}: no manifest found; this is not a backup, or the backup "
            "never finished"
        ) from None
    if len(data) > manifests.MANIFEST_BYTES_MAX:
        raise BackupDamaged(f"{quoted(path)}: too large to be a manifest")
    return manifests.decode(data)


def verify(
    directory: Path, progress: Callable[[str], None] = lambda line: None
) -> tuple[Manifest, Mapping[GroupId, GroupSummary]]:
    """Read a whole backup and verify its hashes, checksums, row order, row counts and cut.

    Raises:
        BackupDamaged: A check failed. The message describes the first failure.
    """
    manifest = read_manifest(directory)
    contents = {}
    for group in manifest.groups:
        found = contents[GroupId(group.gid)] = read_group(directory, group).contents
        if (found.rows, found.keys, found.sessions) != (group.rows, group.keys, group.sessions):
            raise BackupDamaged(f"{group.name}: the row counts do not match the manifest")
        progress(f"{group.name}: {group.bytes} bytes, {found.keys} keys, verified")
    check_cut(contents)
    newest = contents[GroupId(0)].config
    if newest is not None and (newest.number, len(newest.shards)) != (
        manifest.config,
        manifest.nshards,
    ):
        raise BackupDamaged(
            "the configuration in the manifest does not match the one in the backup's files"
        )
    return manifest, contents


def read_group(directory: Path, group: GroupFile) -> RowReader:
    """Verify one file, and return the reader that has consumed it. Raises BackupDamaged."""
    reader = RowReader(GroupId(group.gid), EntryId(Index(group.index), Term(group.term)))
    for chunk in read_chunks(directory, group):
        if reader.complete:
            raise BackupDamaged(f"{group.name}: unexpected data after the last chunk")
        reader.add(chunk)
    if not reader.complete:
        raise BackupDamaged(f"{group.name}: the file ends before its last chunk")
    return reader


def read_chunks(directory: Path, group: GroupFile) -> Iterator[bytes]:
    """Yield the chunks of one file. The file's hash is checked only after the last chunk.

    Raises:
        BackupDamaged: The file is missing, or has the wrong size or hash.
    """
    path = directory / group.name
    try:
        file = open_regular_file(path)
    except FileNotFoundError:
        raise BackupDamaged(f"{group.name}: missing") from None
    with file:
        size = os.fstat(file.fileno()).st_size
        if size != group.bytes:
            raise BackupDamaged(
                f"{group.name}: has {size} bytes, but the manifest says {group.bytes}"
            )
        yield from chunks_in(file, group.name, group.sha256)


def chunks_in(file: IO[bytes], name: str, sha256: str) -> Iterator[bytes]:
    """Like `read_chunks`, for an open file."""
    head = file.read(len(HEADER))
    digest = hashlib.sha256(head)
    if head != HEADER:
        raise BackupDamaged(f"{name}: invalid backup file header")
    while prefix := file.read(LENGTH.size):
        length = LENGTH.unpack(prefix)[0] if len(prefix) == LENGTH.size else -1
        chunk = file.read(length) if 0 <= length <= CHUNK_BYTES_MAX else b""
        if len(chunk) != length:
            raise BackupDamaged(f"{name}: damaged: invalid chunk length")
        digest.update(prefix)
        digest.update(chunk)
        yield chunk
    if digest.hexdigest() != sha256:
        raise BackupDamaged(f"{name}: damaged: the hash does not match the recorded one")


def open_regular_file(path: Path) -> IO[bytes]:
    """Open a regular file, rejecting symbolic links."""
    try:
        handle = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError as error:
        if error.errno == errno.ELOOP:
            raise BackupDamaged(f"{quoted(path)} is a symbolic link") from error
        raise
    if not stat.S_ISREG(os.fstat(handle).st_mode):
        os.close(handle)
        raise BackupDamaged(f"{quoted(path)} is not a regular file")
    return os.fdopen(handle, "rb")
