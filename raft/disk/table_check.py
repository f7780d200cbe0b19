"""Lets LevelDB verify one table, through a scratch database that has no other."""

import shutil
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from raft.disk.file_formats.manifest import manifest_for_table, table_name
from raft.disk.leveldb_binding import binding
from raft.disk.process import error_text


def has_readable_rows(scratch: Path, size: int, add_table: Callable[[Path], object]) -> bool:
    """Return whether all rows of a table pass LevelDB's checks. This may raise `OSError`.

    Args:
        scratch: An empty directory that the caller has just created. This function deletes it.
        size: The size of the table in its own database's MANIFEST.
        add_table: Creates a copy of the table, or a link to it, at the given path.
    """
    try:
        add_table(scratch / table_name(2))
        (scratch / "MANIFEST-000001").write_bytes(manifest_for_table(2, size))
        (scratch / "CURRENT").write_bytes(b"MANIFEST-000001\n")
        with (
            closing(binding().open_database(str(scratch), paranoid_checks=True)) as database,
            closing(database.raw_iterator(verify_checksums=True, fill_cache=False)) as rows,
        ):
            # All rows are newer than the database, so this one call steps over all of them.
            rows.seek_to_first()
    except binding().CorruptionError:
        return False
    except binding().Error as error:
        raise OSError(error_text(error)) from error
    finally:
        shutil.rmtree(scratch)
    return True
