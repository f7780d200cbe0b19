"""Selects and imports the Python binding of LevelDB. No other module imports one.

plyvel is used if it is installed, and otherwise its fork plyvel-next, which has wheels for more
platforms. They have the same interface and file format.

The binding is imported on first use, so code that opens no database runs without one.
"""

import logging
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Final, NamedTuple

from raft.errors import BindingMissing

if TYPE_CHECKING:
    from plyvel import DB, RawIterator, WriteBatch
    from plyvel import Iterator as RowIterator

    __all__ = ["Binding", "binding", "DB", "RawIterator", "RowIterator", "WriteBatch"]

log = logging.getLogger("raft.disk.leveldb")

MODULES: Final = {"plyvel": "plyvel", "plyvel-next": "plyvel_next"}
"""The module of each distribution, in order of preference."""
LEVELDB_VERSION_MIN: Final = (1, 23)
"""plyvel can be compiled against older versions, whose bugs docs/design/dependencies.md lists."""


class Binding(NamedTuple):
    """An imported binding: its versions, and the classes that are needed at run time."""

    name: str
    version: str
    leveldb_version: str
    open_database: "type[DB]"
    Error: type[Exception]
    CorruptionError: type[Exception]

    def __str__(self) -> str:
        return f"{self.name} {self.version} (LevelDB {self.leveldb_version})"


@cache
def binding() -> Binding:
    """Return the first binding that can be imported and whose LevelDB is recent enough.

    Raises:
        BindingMissing: Neither is usable.
    """
    broken: list[str] = []
    for name, module_name in MODULES.items():
        try:
            module = import_module(module_name)
        except ImportError as error:
            if not (isinstance(error, ModuleNotFoundError) and error.name == module_name):
                broken.append(f"{name} cannot be imported ({error})")
            continue
        leveldb_version = module.__leveldb_version__
        if tuple(map(int, leveldb_version.split("."))) < LEVELDB_VERSION_MIN:
            required = ".".join(map(str, LEVELDB_VERSION_MIN))
            broken.append(
                f"{name} uses LevelDB {leveldb_version}, which is too old (upgrade LevelDB to "
                f"{required} or later)"
            )
            continue
        for problem in broken:
            log.warning("%s; using %s instead", problem, name)
        return Binding(
            name=name,
            version=module.__version__,
            leveldb_version=leveldb_version,
            open_database=module.DB,
            Error=module.Error,
            CorruptionError=module.CorruptionError,
        )
    reason = " and ".join(broken) or "neither plyvel nor plyvel-next is installed"
    raise BindingMissing(
        f"storing data on disk requires a LevelDB binding, but {reason}. Reinstall shardkv with "
        "its dependencies, or see docs/installation.md"
    )
