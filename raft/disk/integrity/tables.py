"""Guards a database's tables.

A table never changes, so it is read only if its status has changed. LevelDB maps up to 1,000 tables
into memory, from where a deleted one can be written again.
"""

import errno
import os
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

from labrpc.system.mappings import read_mapped_file
from raft.disk.file_formats.manifest import table_name
from raft.disk.file_formats.table import MAGIC
from raft.disk.integrity.damage import (
    MISSING,
    MODIFIED,
    REPLACED,
    Advice,
    Damage,
    check_access,
    is_untouched,
    restore,
    stat_or_none,
)
from raft.disk.leveldb import LevelDB
from raft.disk.process import error_text
from raft.disk.table_check import has_readable_rows
from raft.file_checks import Fingerprint, fingerprint

SCRATCH_DIRECTORY: Final = ".shardkv-verify"


class Tables:
    """The tables of an open database."""

    def __init__(self, disk: LevelDB) -> None:
        self._disk = disk
        self._first_seen: dict[int, os.stat_result] = {}
        self._verdicts: dict[int, tuple[Fingerprint, bool]] = {}
        self._unmapped: set[int] = set()  # lost tables, for which searching again is pointless

    def inspect(self, thorough: bool) -> Iterator[Damage]:
        """Check that all tables exist. Only a thorough check examines those that it knows.

        LevelDB completes a table before it lists it, and deletes it only after it has stopped
        listing it. A table that is listed before and after a check was needed throughout.
        """
        live = self._disk.live_tables()
        for number in self._first_seen.keys() - live.keys():
            del self._first_seen[number]
            self._verdicts.pop(number, None)
        names = set(os.listdir(self._disk.path))  # noqa: PTH208 - only the names are needed
        found: list[tuple[int, Damage]] = []
        for number, size in live.items():
            name = table_name(number)
            seen, is_intact = self._verdicts.get(number, (None, False))
            if seen is not None and is_intact:
                is_intact = (
                    is_untouched(f"{self._disk.path}/{name}", seen) if thorough else name in names
                )
            if not is_intact:
                damages = self._inspect_table(self._disk.path / name, number, size)
                found += [(number, damage) for damage in damages]
        still_live = self._disk.live_tables() if found else live
        return (damage for number, damage in found if number in still_live)

    def _inspect_table(self, path: Path, number: int, size: int) -> list[Damage]:
        repair = partial(self._restore, path, number, size)
        try:
            status = path.stat()
            if denied := check_access(path):
                return denied
            first = self._first_seen.setdefault(number, status)
            seen, is_intact = self._verdicts.get(number, (None, False))
            if seen != fingerprint(status):
                is_intact = _has_footer(path, size) and (seen is None or _is_readable(path, size))
                self._verdicts[number] = fingerprint(status), is_intact
        except FileNotFoundError:
            return [Damage(path, MISSING, repair)]
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            # It may only have been touched, and deletes must keep working on a full disk.
            cause = f"has changed and cannot be verified ({error_text(error)})"
            return [Damage(path, cause, advice=Advice("Free some disk space"), blocks_writes=False)]
        if is_intact:
            self._unmapped.discard(number)
            return []
        return [Damage(path, MODIFIED if os.path.samestat(first, status) else REPLACED, repair)]

    def _restore(self, path: Path, number: int, size: int) -> None:
        original, present = self._first_seen.get(number), stat_or_none(path)
        if original is not None and present is not None and os.path.samestat(original, present):
            original = None  # Its mapping shows the same damage.
        content = None if number in self._unmapped else read_mapped_file(path, original, size)
        if content is None or not content.endswith(MAGIC):
            self._unmapped.add(number)
            raise OSError("there is no intact copy in memory")
        if present is not None and path.read_bytes() == content:
            raise OSError("the copy in memory is damaged too")
        restore(path, content)


def _has_footer(path: Path, size: int) -> bool:
    with path.open("rb", buffering=0) as file:
        return os.pread(file.fileno(), len(MAGIC), size - len(MAGIC)) == MAGIC


def _is_readable(table: Path, size: int) -> bool:
    """Read all rows as startup does, through a scratch database that has only this table."""
    scratch = table.with_name(SCRATCH_DIRECTORY)
    shutil.rmtree(scratch, ignore_errors=True)  # left by a crash; `mkdir` reports a failure
    scratch.mkdir(mode=0o700)
    return has_readable_rows(scratch, size, partial(shutil.copyfile, table))
