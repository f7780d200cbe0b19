"""A sharded, replicated key/value store: linearizable, each write exactly once.

    with shardkv.open("./store") as kv:              # inside this process
    with shardkv.connect("host:7400") as kv:         # a client of a cluster

    kv.put("greeting", "hello")
    kv.batch([Put("name", "Ada"), Delete("draft")])  # both or neither
    kv.txn([AtLeast("stock", 1)], [Add("stock", -1), Put("order/7", "Ada")])  # if one is there
    kv.transact(function)                            # reads and writes as if it were alone

`shardkv.aio` has the same for asyncio. Each name is imported on first use.
"""

# ruff: noqa: E402 - before anything of ours is imported
import sys as _sys
from typing import TYPE_CHECKING

from shardkv.util.import_check import see_that_none_is_hidden, see_that_the_server_is_named

see_that_none_is_hidden()
see_that_the_server_is_named()

import labrpc.grpc  # noqa: F401 - a setting of gRPC, before anybody imports that
import raft  # noqa: F401 - found now, so that a later change of sys.path cannot hide it
import shardctrler  # noqa: F401
from shardkv.util.lazy_import import load as _load
from shardkv.version import __version__

if TYPE_CHECKING:
    from shardkv import aio
    from shardkv.client.blocking import Transaction
    from shardkv.client.engine.read_session import ReadSession
    from shardkv.client.recipes.files import FileInfo
    from shardkv.coordination import Change, Holder
    from shardkv.errors import (
        CheckFailed,
        Closed,
        DataUnusable,
        DiskFull,
        IncompatibleCluster,
        InvalidArgument,
        LockLost,
        LockTimeout,
        NamesFull,
        NotAllowed,
        NotANumber,
        NotLoggedIn,
        NotOneShard,
        OutcomeUnknown,
        Overloaded,
        RequestNameReused,
        ShardKVError,
        StoreInUse,
        TooStale,
        Unavailable,
        ValueTooLong,
        VersionMismatch,
    )
    from shardkv.file_errors import FileError, IsAFile, NotAFile
    from shardkv.protocol.lists import Listed
    from shardkv.sync import Store, connect, open
    from shardkv.transactions import Add, AtLeast, Done, Value, Version
    from shardkv.types import KEEP, Append, Delete, Living, Put, Row

__all__ = [
    "open",
    "connect",
    "aio",
    "Store",
    "Put",
    "Append",
    "Delete",
    "Add",
    "KEEP",
    "Version",
    "Value",
    "AtLeast",
    "Done",
    "Transaction",
    "Row",
    "Living",
    "Listed",
    "Change",
    "Holder",
    "FileInfo",
    "ReadSession",
    "ShardKVError",
    "IncompatibleCluster",
    "InvalidArgument",
    "NotOneShard",
    "ValueTooLong",
    "VersionMismatch",
    "CheckFailed",
    "LockLost",
    "LockTimeout",
    "NotANumber",
    "TooStale",
    "Unavailable",
    "Overloaded",
    "DiskFull",
    "NamesFull",
    "RequestNameReused",
    "OutcomeUnknown",
    "NotAllowed",
    "NotLoggedIn",
    "Closed",
    "StoreInUse",
    "DataUnusable",
    "FileError",
    "IsAFile",
    "NotAFile",
    "__version__",
]

_EXPORTS = {
    "shardkv.client.blocking": "Transaction",
    "shardkv.client.recipes.files": "FileInfo",
    "shardkv.client.engine.read_session": "ReadSession",
    "shardkv.coordination": "Change Holder",
    "shardkv.errors": "CheckFailed Closed DataUnusable DiskFull IncompatibleCluster "
    "InvalidArgument LockLost LockTimeout NamesFull NotAllowed NotANumber NotLoggedIn NotOneShard "
    "OutcomeUnknown Overloaded RequestNameReused ShardKVError StoreInUse TooStale Unavailable "
    "ValueTooLong VersionMismatch",
    "shardkv.file_errors": "FileError IsAFile NotAFile",
    "shardkv.protocol.lists": "Listed",
    "shardkv.sync": "Store connect open",
    "shardkv.transactions": "Add AtLeast Done Value Version",
    "shardkv.types": "KEEP Append Delete Living Put Row",
}
"""The names that each module provides. This repeats the imports above for use at run time."""
_MODULES = (
    *("aio", "consistency", "coordination", "errors", "file_errors", "limits", "routing", "sync"),
    *("transactions", "types"),
)
_PACKAGES = ("access", "client", "diagnosis", "protocol")
"""Submodules and subpackages that programs may use as attributes after a bare `import shardkv`."""

if not TYPE_CHECKING:  # Type checkers would otherwise accept any attribute.

    def __getattr__(name: str) -> object:
        if name in _PACKAGES:
            _load("shardkv.sync")  # This sets their attributes, such as `client.clerk`.
        if name in _MODULES or name in _PACKAGES:
            return _load_and_bind(f"shardkv.{name}")
        for module, names in _EXPORTS.items():
            if name in names.split():
                return getattr(_load_and_bind(module), name)
        raise AttributeError(f"module 'shardkv' has no attribute {name!r}")


def _load_and_bind(module: str) -> object:
    """Import a module, and bind the exported names of all modules that are loaded by then.

    Nothing can be imported while the interpreter shuts down, but a `__del__` method may still
    evaluate `except shardkv.Closed`.
    """
    loaded = _load(module)
    for provider, names in _EXPORTS.items():
        available = getattr(_sys.modules.get(provider), "__dict__", {})
        for name in available.keys() & names.split():
            globals().setdefault(name, available[name])  # The program may have patched it.
    return loaded


def __dir__() -> list[str]:
    """What users call."""
    return __all__
