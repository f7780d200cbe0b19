"""Guards a database's large-value files.

Such a file never changes, so it is read only if its status has changed. A value's own file can be
restored only while the other database has a hard link to it, and a batch file while it is open.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from labrpc.system.durability import sync_directory
from raft.disk.integrity.damage import (
    LOST_ADVICE,
    LOST_VALUES_ADVICE,
    MISSING,
    MODIFIED,
    Damage,
    check_access,
    is_untouched,
    restore,
    set_aside,
    stat_or_none,
)
from raft.disk.large_values import batch_format
from raft.disk.large_values.batch_index import BatchFile
from raft.disk.large_values.references import ValueDamaged, read_content
from raft.disk.leveldb import LevelDB
from raft.file_checks import Fingerprint, fingerprint


class ValueFiles:
    """The large-value files of `disk`, some of which it shares with `other`."""

    def __init__(self, disk: LevelDB, other: LevelDB) -> None:
        self._disk = disk
        self._large = disk.large_values
        self._other = other.large_values
        self._advice = LOST_VALUES_ADVICE if self._large.allows_damage else LOST_ADVICE
        self._verdicts: dict[int, tuple[Fingerprint, bool]] = {}  # for files that have changed
        self.has_unverified_files = False
        """Whether the last inspection found a changed obsolete file, whose checksum is unknown."""

    def inspect(self, thorough: bool) -> Iterator[Damage]:
        """Check that all needed files exist, and if `thorough`, that they are unchanged.

        A file that is needed before and after a check was needed throughout.
        """
        self.has_unverified_files = False
        needed = self._large.needed.copy()
        self._verdicts = {n: verdict for n, verdict in self._verdicts.items() if n in needed}
        suspects: list[tuple[int, os.stat_result | None]] = []
        batch_files = self._large.batch_files.files.copy()
        unreadable = needed.keys() & {
            file.number for file in batch_files.values() if file.is_damaged
        }
        numbers = needed.keys() if thorough else needed.keys() - self._large.files_on_disk()
        for number in numbers | unreadable:
            if number not in unreadable and is_untouched(
                self._large.file_name(number), needed[number]
            ):
                continue
            path = self._large.file_path(number)
            status = stat_or_none(path)
            if denied := check_access(path):
                yield from denied
            elif status is None or fingerprint(status) != needed[number] or number in unreadable:
                suspects.append((number, status))
        if not suspects:
            return
        keys = {number: key for key, (number, _) in self._large.files_by_key.copy().items()}
        links = {seen: number for number, seen in self._other.needed.copy().items()}
        for number, status in suspects:
            if number in batch_files:
                yield from self._inspect_batch_file(batch_files[number], status)
                continue
            key, path = keys.get(number), self._large.file_path(number)
            if status is not None and key is not None and self._is_intact(number, key, status):
                continue
            _, size, _ = needed[number]
            if key is None and status is not None and status.st_size == size:
                self.has_unverified_files = True  # It may only have been touched.
            elif number in self._large.needed:
                repair = None
                if key is not None and needed[number] in links:
                    source = self._other.file_path(links[needed[number]])
                    repair = partial(_link, source, path, needed[number])
                cause = MISSING if status is None else MODIFIED
                yield Damage(path, cause, repair, needs_flush=key is None, advice=self._advice)

    def _inspect_batch_file(self, file: BatchFile, status: os.stat_result | None) -> list[Damage]:
        number, path = file.number, self._large.file_path(file.number)
        if status is not None:
            seen, is_intact = self._verdicts.get(number, (None, False))
            if seen != fingerprint(status) or file.is_damaged:
                try:
                    is_intact = batch_format.is_intact(path.read_bytes(), file.catalog)
                except FileNotFoundError:
                    return self._inspect_batch_file(file, None)
                self._verdicts[number] = fingerprint(status), is_intact
                if is_intact:
                    self._reopen(number)
            if is_intact:
                file.is_damaged = False
                return []
        if number not in self._large.needed:
            return []
        cause = MISSING if status is None else MODIFIED
        return [Damage(path, cause, partial(self._restore_batch_file, file), advice=self._advice)]

    def _reopen(self, number: int) -> None:
        """Replace a cached descriptor, which may belong to a file that was damaged or deleted."""
        open_files = self._large.open_files
        if open_files.get(number) is not None:
            open_files.forget(number)
            with suppress(FileNotFoundError):  # If it is needed, the next inspection reports that.
                open_files.open(number, self._large.file_name(number))
            if number not in self._large.needed:  # Its deletion may have missed the descriptor.
                open_files.forget(number)

    def _restore_batch_file(self, file: BatchFile) -> None:
        opened = self._large.open_files.get(file.number)
        size = file.catalog.begin + file.catalog.length
        content = b"" if opened is None else os.pread(opened.descriptor, size, 0)
        if not batch_format.is_intact(content, file.catalog):
            raise OSError("no intact copy of it is open")
        path = self._large.file_path(file.number)
        path.parent.mkdir(mode=0o700, exist_ok=True)
        restore(path, content)
        sync_directory(path.parent.parent)

    def _is_intact(self, number: int, key: bytes, status: os.stat_result) -> bool:
        seen, is_intact = self._verdicts.get(number, (None, False))
        if seen == fingerprint(status):
            return is_intact
        reference = self._disk.reference(key)
        if reference is None or reference.file != number:
            return True  # The key is being written, so the next inspection decides.
        try:
            read_content(self._large.file_path(number), reference)
            is_intact = True
        except ValueDamaged as error:
            if isinstance(error.__cause__, OSError) and number in self._large.needed:
                raise error.__cause__ from None
            is_intact = False
        self._verdicts[number] = fingerprint(status), is_intact
        return is_intact


def _link(source: Path, path: Path, expected: Fingerprint) -> None:
    status = stat_or_none(source)
    if status is None or fingerprint(status) != expected:
        raise OSError("the other database has no intact link to it")
    path.parent.mkdir(mode=0o700, exist_ok=True)
    set_aside(path)
    os.link(source, path)
    sync_directory(path.parent)
    sync_directory(path.parent.parent)
