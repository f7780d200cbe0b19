"""Makes a copy of a closed database that LevelDB can open even if tables are damaged or missing.

**Invariant: nothing that is done to the copy changes the original.** Intact tables and value files
are symbolic links, so the copy needs little space. Both kinds are immutable, and deleting one only
removes the link. A write through a link would need its name to be used again. Value files are
created exclusively, and only the tables in the MANIFEST are linked, whose numbers LevelDB never
reuses. All other files are copied.

A damaged table is replaced by one whose index omits the damaged blocks. This uncovers older
versions of their keys in other tables, so every read of the copy must consult `TableGaps`.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path

from raft import file_checks
from raft.disk.file_formats.encoding import BadFormat
from raft.disk.file_formats.log_format import are_valid_fragments
from raft.disk.file_formats.manifest import (
    TableEntry,
    Version,
    encode_manifest,
    manifest_path,
    read_version,
    table_name,
)
from raft.disk.file_formats.table import TableReader, encode_ending
from raft.disk.large_values.references import DIRECTORY
from raft.disk.leveldb_opening import check_existing_directory
from raft.disk.process import is_damage
from raft.disk.table_check import has_readable_rows
from raft.disk.table_gaps import Gap, TableGaps
from raft.errors import DataUnusable


def copy_database(source: Path, copy: Path, *, with_wal: bool) -> TableGaps:
    """Create the directory `copy`, and return the key ranges that it lacks.

    Args:
        source: An absolute path.

    Raises:
        DataUnusable: The MANIFEST is damaged or missing.
        OSError: The original may not be read, or the copy cannot be written.
    """
    check_existing_directory(source)
    version = read_version(source)
    manifest = manifest_path(source).name
    (copy / DIRECTORY).mkdir(parents=True)
    for file in filter(file_checks.is_file, file_checks.entries(source / DIRECTORY)):
        (copy / DIRECTORY / file.name).symlink_to(file)
    for wal in file_checks.entries(source, ".log") if with_wal else ():
        shutil.copyfile(wal, copy / wal.name)
    shutil.copyfile(source / "CURRENT", copy / "CURRENT")
    shutil.copyfile(source / manifest, copy / manifest)

    gaps: list[Gap] = []
    salvaged = Version(dict(version.tables), version.log_number, version.last_sequence)
    for place, table in version.tables.items():
        original, target = source / table_name(table.number), copy / table_name(table.number)
        if _is_intact(original, table.size, copy / "check"):
            target.symlink_to(original)
            continue
        gaps += _salvage(original, target, table)
        if file_checks.exists(target):
            salvaged.tables[place] = table._replace(size=target.stat().st_size)
        else:
            del salvaged.tables[place]
    if salvaged != version:
        # LevelDB will not see the original's checksums.
        if not are_valid_fragments((copy / manifest).read_bytes(), 0):
            raise DataUnusable(f"{source / manifest}: file is damaged, and so is a table")
        numbers = [table.number for table in version.tables.values()]
        next_file = 1 + max(version.log_number, int(manifest.partition("-")[2]), *numbers)
        (copy / manifest).write_bytes(encode_manifest(salvaged, next_file))
    return TableGaps(source, list(version.tables.values()), gaps)


def _is_intact(table: Path, size: int, scratch: Path) -> bool:
    """Let LevelDB verify a table, which is a hundred times faster than `TableReader`."""
    try:
        # LevelDB maps the file, so a bad sector would end the process with SIGBUS.
        if len(table.read_bytes()) != size:
            return False
    except OSError as error:
        if not is_damage(error):
            raise
        return False
    scratch.mkdir()
    return has_readable_rows(scratch, size, lambda link: link.symlink_to(table))


def _salvage(original: Path, target: Path, table: TableEntry) -> list[Gap]:
    """Write a table of the intact blocks unless there are none, and return the gaps."""
    try:
        with original.open("rb") as file:
            reader = TableReader(file, table.size)
            damaged = dict(_damaged_blocks(reader, table))
        content = original.read_bytes()
    except (BadFormat, OSError) as error:
        if not is_damage(error):
            raise
        return [Gap(table.first.key, table.last.key + b"\0", table)]
    if intact := [row for number, row in enumerate(reader.index) if number not in damaged]:
        target.write_bytes(content + encode_ending(intact, len(content)))
    gaps: list[Gap] = []
    for gap in damaged.values():
        if gaps and gaps[-1].hi == gap.lo:
            gaps[-1] = gaps[-1]._replace(hi=gap.hi)
        else:
            gaps.append(gap)
    return gaps


def _damaged_blocks(reader: TableReader, table: TableEntry) -> Iterator[tuple[int, Gap]]:
    """Yield the position and the key range of each damaged block.

    A key's newest version comes first, so a key that is also in the previous block is unaffected.
    """
    lo = table.first.key
    for number, (bound, _) in enumerate(reader.index):
        hi = min(bound.key, table.last.key) + b"\0"
        try:
            reader.block(number)
        except BadFormat:
            yield number, Gap(lo, hi, table)
        lo = hi
