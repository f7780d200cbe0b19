"""A sharded, Raft-replicated key/value store with linearizable reads and exactly-once writes.

Use `open` to embed a store in this process, or `connect` to use a running cluster:

```python
import shardkv
from shardkv import Add, AtLeast, Delete, Put

with shardkv.open("./store") as kv:  # or: shardkv.connect("host:7400")
    kv.put("stock", "3")
    kv.batch([Put("name", "Ada"), Delete("draft")])  # atomic
    kv.txn([AtLeast("stock", 1)], [Add("stock", -1), Put("order/7", "Ada")])  # conditional
    kv.transact(lambda t: t.put("owner", t["name"]))  # serializable read-modify-write
```

`shardkv.aio` provides the same API for asyncio. Each name is imported on first use.

PYTEST_DONT_REWRITE: the pytest plugin's distribution includes this package.
"""

# ruff: noqa: E402 - the import checks must run before any other project import
import sys as _sys
from typing import TYPE_CHECKING

from shardkv.util.import_check import check_packages_not_shadowed, install_missing_server_hint

check_packages_not_shadowed()
install_missing_server_hint()

import labrpc.grpc  # noqa: F401 - configures gRPC before anything imports it
import raft  # noqa: F401 - found now, so that a later change of sys.path cannot hide it
import shardctrler  # noqa: F401
from shardkv.util.lazy_import import load as _load
from shardkv.version import __version__

if TYPE_CHECKING:
    from shardctrler.types import ShardId
    from shardkv import aio
    from shardkv.client.blocking import Transaction
    from shardkv.client.blocking_watches import Watch
    from shardkv.client.discovery import ClusterMismatch
    from shardkv.client.engine.read_session import ReadSession
    from shardkv.client.listing import ListPage
    from shardkv.client.recipes.blocking_cache import Cache
    from shardkv.client.recipes.blocking_files import FileReader, Files, FileWriter
    from shardkv.client.recipes.blocking_leases import Lease
    from shardkv.client.recipes.blocking_locks import HeldLock, Lock
    from shardkv.client.recipes.files import FileInfo
    from shardkv.client.usage_reports import (
        HotKey,
        HotReport,
        HotShard,
        KeyUsage,
        PrefixUsage,
        ShardUsage,
        UsageReport,
    )
    from shardkv.client.views.blocking_view import TransactionView, View, ViewWatch
    from shardkv.client.views.codecs import Codec
    from shardkv.client.views.records import ViewChange, ViewPage
    from shardkv.codec_errors import DecodeError, EncodeError
    from shardkv.consistency import Consistency
    from shardkv.coordination import Change, Holder
    from shardkv.errors import (
        BatchCount,
        BatchTooLong,
        CheckFailed,
        Closed,
        DataUnusable,
        DiskFull,
        Forked,
        IdempotencyKeyReused,
        IncompatibleCluster,
        InvalidArgument,
        InvalidCredentials,
        KeyEmpty,
        KeyTooLong,
        LockLost,
        LockTimeout,
        NamesFull,
        NotAllowed,
        NotANumber,
        NotEnoughReplicas,
        NotLoggedIn,
        NotOneShard,
        OutcomeUnknown,
        Overloaded,
        PermissionDenied,
        RequestNameReused,
        ShardKVError,
        StoreInUse,
        TokenExpired,
        TooManyIdempotencyKeys,
        TooManyLogins,
        TooStale,
        TransactionCount,
        TransactionTooLong,
        TtlOutOfRange,
        Unauthenticated,
        Unavailable,
        ValueTooLong,
        VersionMismatch,
        VersionOutOfRange,
    )
    from shardkv.file_errors import (
        FileDamaged,
        FileError,
        FileExists,
        FileNotWritten,
        FileReplaced,
        IsAFile,
        NoSuchFile,
        NotAFile,
    )
    from shardkv.interchange.rows import ExportResult, ImportResult, MalformedFile
    from shardkv.protocol.commands import IdempotencyKey
    from shardkv.protocol.lists import Listed, ListEntry
    from shardkv.settings.tls import TlsFiles
    from shardkv.settings.values import ConfigError
    from shardkv.sync import Store, connect, open
    from shardkv.transactions import (
        Add,
        AtLeast,
        Done,
        TxnCheck,
        TxnResult,
        TxnWrite,
        Value,
        Version,
    )
    from shardkv.types import (
        KEEP,
        Append,
        BatchOperation,
        Delete,
        Keep,
        Living,
        Put,
        Row,
        RowWithTtl,
    )
    from shardkv.types import Version as KeyVersion
    from shardkv.util.pem import Pem

__all__ = [
    # Clients
    "open",
    "connect",
    "aio",
    "Store",
    "TlsFiles",
    "Pem",
    # Objects that a blocking client returns. `shardkv.aio` has their asyncio counterparts.
    "View",
    "ViewWatch",
    "Transaction",
    "TransactionView",
    "Lock",
    "HeldLock",
    "Lease",
    "Watch",
    "Cache",
    "Files",
    "FileReader",
    "FileWriter",
    # Arguments
    "Put",
    "Append",
    "Delete",
    "Add",
    "BatchOperation",
    "TxnWrite",
    "Version",
    "Value",
    "AtLeast",
    "TxnCheck",
    "KEEP",
    "Keep",
    "Codec",
    "Consistency",
    "ReadSession",
    "IdempotencyKey",
    # Results
    "Row",
    "RowWithTtl",
    "KeyVersion",
    "ShardId",
    "TxnResult",
    "ListEntry",
    "ListPage",
    "ViewPage",
    "ViewChange",
    "HotKey",
    "HotReport",
    "HotShard",
    "KeyUsage",
    "PrefixUsage",
    "ShardUsage",
    "UsageReport",
    "Change",
    "Holder",
    "FileInfo",
    "ImportResult",
    "ExportResult",
    # Errors
    "ShardKVError",
    "BatchCount",
    "BatchTooLong",
    "CheckFailed",
    "Closed",
    "ClusterMismatch",
    "ConfigError",
    "DataUnusable",
    "DecodeError",
    "DiskFull",
    "EncodeError",
    "FileDamaged",
    "FileError",
    "FileExists",
    "FileNotWritten",
    "FileReplaced",
    "Forked",
    "IdempotencyKeyReused",
    "IncompatibleCluster",
    "InvalidArgument",
    "InvalidCredentials",
    "IsAFile",
    "KeyEmpty",
    "KeyTooLong",
    "LockLost",
    "LockTimeout",
    "MalformedFile",
    "NoSuchFile",
    "NotAFile",
    "NotANumber",
    "NotEnoughReplicas",
    "NotOneShard",
    "OutcomeUnknown",
    "Overloaded",
    "PermissionDenied",
    "StoreInUse",
    "TooManyIdempotencyKeys",
    "TokenExpired",
    "TooManyLogins",
    "TooStale",
    "TransactionCount",
    "TransactionTooLong",
    "TtlOutOfRange",
    "Unauthenticated",
    "Unavailable",
    "ValueTooLong",
    "VersionMismatch",
    "VersionOutOfRange",
    # Older names of the classes above
    "Living",
    "Done",
    "Listed",
    "NamesFull",
    "RequestNameReused",
    "NotAllowed",
    "NotLoggedIn",
    "__version__",
]

_EXPORTS = {
    "shardctrler.types": "ShardId",
    "shardkv.client.blocking": "Transaction",
    "shardkv.client.discovery": "ClusterMismatch",
    "shardkv.client.engine.read_session": "ReadSession",
    "shardkv.client.listing": "ListPage",
    "shardkv.client.recipes.blocking_files": "Files FileReader FileWriter",
    "shardkv.client.recipes.blocking_cache": "Cache",
    "shardkv.client.recipes.files": "FileInfo",
    "shardkv.client.recipes.blocking_leases": "Lease",
    "shardkv.client.recipes.blocking_locks": "HeldLock Lock",
    "shardkv.client.usage_reports": (
        "HotKey HotReport HotShard KeyUsage PrefixUsage ShardUsage UsageReport"
    ),
    "shardkv.client.views.blocking_view": "TransactionView View ViewWatch",
    "shardkv.client.views.codecs": "Codec",
    "shardkv.client.views.records": "ViewChange ViewPage",
    "shardkv.client.blocking_watches": "Watch",
    "shardkv.codec_errors": "DecodeError EncodeError",
    "shardkv.consistency": "Consistency",
    "shardkv.coordination": "Change Holder",
    "shardkv.errors": "BatchCount BatchTooLong CheckFailed Closed DataUnusable DiskFull Forked "
    "IncompatibleCluster InvalidArgument KeyEmpty KeyTooLong LockLost LockTimeout NamesFull "
    "NotAllowed NotANumber NotEnoughReplicas NotLoggedIn NotOneShard OutcomeUnknown Overloaded "
    "RequestNameReused ShardKVError StoreInUse TooManyLogins TooStale TransactionCount "
    "TransactionTooLong TokenExpired TtlOutOfRange Unavailable ValueTooLong VersionMismatch "
    "VersionOutOfRange IdempotencyKeyReused InvalidCredentials "
    "PermissionDenied TooManyIdempotencyKeys Unauthenticated",
    "shardkv.file_errors": "FileDamaged FileError FileExists FileNotWritten "
    "FileReplaced IsAFile NoSuchFile NotAFile",
    "shardkv.interchange.rows": "ExportResult ImportResult MalformedFile",
    "shardkv.protocol.commands": "IdempotencyKey",
    "shardkv.protocol.lists": "Listed ListEntry",
    "shardkv.settings.tls": "TlsFiles",
    "shardkv.settings.values": "ConfigError",
    "shardkv.sync": "Store connect open",
    "shardkv.transactions": "Add AtLeast Done TxnCheck TxnResult TxnWrite Value Version",
    "shardkv.types": "KEEP Append BatchOperation Delete Keep KeyVersion=Version Living Put Row "
    "RowWithTtl",
    "shardkv.util.pem": "Pem",
}
"""The names that each module provides, as `Name` or `PublicName=NameInTheModule`. This repeats the
imports above for use at run time."""
_ORIGINS = {
    entry.partition("=")[0]: (module, entry.rpartition("=")[2])
    for module, entries in _EXPORTS.items()
    for entry in entries.split()
}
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
        if name in _ORIGINS:
            module, attribute = _ORIGINS[name]
            return getattr(_load_and_bind(module), attribute)
        raise AttributeError(f"module 'shardkv' has no attribute {name!r}")


def _load_and_bind(module: str) -> object:
    """Import a module, and bind the exported names of all modules that are loaded by then.

    Nothing can be imported while the interpreter shuts down, but a `__del__` method may still
    evaluate `except shardkv.Closed`.
    """
    loaded = _load(module)
    for name, (provider, attribute) in _ORIGINS.items():
        available = getattr(_sys.modules.get(provider), "__dict__", {})
        if attribute in available:
            globals().setdefault(name, available[attribute])  # The program may have patched it.
    return loaded


def __dir__() -> list[str]:
    """Return the public names."""
    return __all__
