"""A sharded, replicated key/value store: linearizable, each write exactly once.

    with shardkv.open("./store") as kv:              # inside this process
    with shardkv.connect("host:7400") as kv:         # a client of a cluster

    kv.put("greeting", "hello")
    kv.batch([Put("name", "Ada"), Delete("draft")])  # both or neither
    kv.txn([AtLeast("stock", 1)], [Add("stock", -1), Put("order/7", "Ada")])  # if one is there
    kv.transact(function)                            # reads and writes as if it were alone

`shardkv.aio` has the same for asyncio.
"""

# ruff: noqa: E402 - before anything of ours is imported
from shardkv.import_check import see_that_none_is_hidden, see_that_the_server_is_named

see_that_none_is_hidden()
see_that_the_server_is_named()

import labrpc.grpc  # noqa: F401 - a setting of gRPC, before anybody imports that
from shardkv import aio
from shardkv.client.blocking import Transaction
from shardkv.client.files import FileInfo
from shardkv.client.read_session import ReadSession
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
from shardkv.version import __version__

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


def __dir__() -> list[str]:
    """What users call."""
    return __all__
