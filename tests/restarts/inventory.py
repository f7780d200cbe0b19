"""What a running node depends on: the files in its directory, file settings, and ports.

Pytest needs the cases before any node runs, so the kinds of files are listed here, as glob
patterns. The tests compare the list with the directories of real nodes, in both directions.
"""

from dataclasses import fields
from pathlib import Path
from typing import Final, get_args

from shardkv.settings.table import NodeConfig


def _in_databases(*patterns: str) -> tuple[str, ...]:
    return tuple(f"{database}/{pattern}" for database in ("log", "data") for pattern in patterns)


FILE_SETTINGS: Final = tuple(
    field.name for field in fields(NodeConfig) if Path in (field.type, *get_args(field.type))
)
BATCH_FILES: Final = _in_databases("large/*.batch")
DATABASE_FILES: Final = (
    *_in_databases("*.log", "*.ldb", "MANIFEST-*", "CURRENT", "large/*"),
    *BATCH_FILES,
)
DIRECTORIES: Final = ("log", "data", *_in_databases("large"))
STATE_FILES: Final = ("node.yaml", "promise-a", "promise-b", "access", "shards", "LOCK")
SECRET_FILE: Final = "node.secret"
AUXILIARY_FILES: Final = (
    *("node.log", "audit.log", "events.jsonl", "ballast", "founder"),
    *("nodes", "restarts", "token-usage", "data/set-aside/*"),
    *("data/SPLITS-CHECKED", "secret-required"),
    *_in_databases("LOG", "LOG.old", "LOCK", "OWNER"),
)
"""Files that hold no data. They share a case and its restart, under the same oracle."""
KINDS: Final = (*DATABASE_FILES, *DIRECTORIES, *STATE_FILES, SECRET_FILE, *AUXILIARY_FILES)


def unknown_files(directory: Path) -> list[str]:
    """Return the entries of a node's directory that no case damages."""
    known = {path for kind in KINDS for path in directory.glob(kind)}
    known |= {(directory / kind).parent for kind in KINDS}
    return sorted(str(path.relative_to(directory)) for path in set(directory.rglob("*")) - known)


def absent_kinds(directory: Path, kinds: tuple[str, ...]) -> list[str]:
    return [kind for kind in kinds if not any(directory.glob(kind))]
