"""Brings a data directory of any earlier release to the current format, before it is used.

**Invariant: the process may die between any two actions, and the next start finishes the job.**
Each action finds its work in the data itself, does nothing if there is none, and is atomic:

1. One synced batch raises the format marker and converts the rows of hinted writes. A release that
   cannot read the result therefore refuses the directory.
2. `splits.py` repairs the data database.
3. The second links that a crash has left are removed.

No action changes what a row means, and a row that fails its checksum is left as it is. Raft
logs are never converted, and neither are the settings files that a user may edit.

This module and `splits.py` import nothing from `shardkv` outside this package, so they are below
`datadir/`, which calls them. They spell out the formats that they write, because a later format
adds a conversion instead of changing these.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final
from zlib import crc32

import msgpack

from raft import file_checks
from raft.disk import records
from raft.disk.leveldb_options import LevelDBOptions
from raft.ports import Disk, Write
from shardkv.upgrade.splits import repair_splits

_OLD_FLAGS: Final = 0x30
"""The bits of an old marker that announced features. Its other bits are 4 if there were users."""
_OLD_USERS: Final = 4
_CRC_BYTES: Final = 4
_HINTS_1: Final = b"\x97\x01"
"""The start of a msgpack array of seven elements, of which the first is 1."""


async def upgrade_directory(
    log_disk: Disk, data: Path, options: LevelDBOptions, *, may_have_splits: bool
) -> None:
    """Upgrade the open log database, and the data database in `data`, which must not be open.

    Raises:
        DataUnusable: The directory is too new, or a file that the upgrade needs is damaged.
    """
    await upgrade_log(log_disk)
    if may_have_splits:
        repair_splits(data, options)
    for database in (data, data.with_name("log")):
        remove_second_links(database)


def remove_second_links(database: Path) -> None:
    """Remove the extra hard links that releases up to 0.9.0 kept to the files of a busy database.

    They would retain the space of those files. A link is removed only if the database has the same
    file under its own name, so no data is lost.
    """
    for link in file_checks.entries(database / "second-links", ".link"):
        with suppress(FileNotFoundError):  # LevelDB had already deleted the file.
            if os.path.samestat(link.lstat(), (database / link.name.rsplit(".", 2)[0]).lstat()):
                link.unlink()


async def upgrade_log(disk: Disk) -> None:
    """Upgrade only the log database. Nothing else may write to it until this returns."""
    stored = disk.get(records.IDENTITY_KEY)
    identity = records.decode_identity(stored)
    assert stored is not None
    has_users = records.marker_of(stored) & ~_OLD_FLAGS == _OLD_USERS
    marker = records.MARKER_WITH_USERS if has_users else records.MARKER
    rows: list[Write] = [
        (key, converted)
        for key, row in disk.range(records.APPLICATION, bytes([records.APPLICATION[0] + 1]))
        if (converted := convert_hints(row)) is not None
    ]
    if rows or marker != records.marker_of(stored):
        await disk.sync([(records.IDENTITY_KEY, records.encode_identity(identity, marker)), *rows])


def convert_hints(row: bytes) -> bytes | None:
    """Return an intact row of hinted writes of format 1 in format 2, and None for any other row.

    Release 0.3.0 wrote format 1. `node/hinted_handoff/rows.py` describes format 2.
    """
    body = row[_CRC_BYTES:]
    if not body.startswith(_HINTS_1) or crc32(body) != int.from_bytes(row[:_CRC_BYTES]):
        return None
    _, value, version, sibling, dedup_id, later, since_ms = msgpack.unpackb(body)
    is_plain = not sibling  # It is then the command that 0.3.0 sent, so the group knows its ID.
    if sibling and (version or value is None):
        # This row updates a sibling in place, which format 2 does not do. The key's base was not
        # stored, so the write conflicts again and becomes another sibling.
        value = later[0] if later else value
        version, sibling, dedup_id, later = 0, b"", None, ()
    rest = (version, 0), (0, 0), is_plain  # There was no horizon and no stamp.
    successor = (later[0], *rest) if later else None
    converted: bytes = msgpack.packb((2, (value, *rest), sibling, dedup_id, successor, since_ms))
    return crc32(converted).to_bytes(_CRC_BYTES) + converted
