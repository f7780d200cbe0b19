"""Defines the public Python API, for the compatibility tests and for documentation generators.

The public names are those that `dir(shardkv)` and `dir(shardkv.aio)` list. Some of these classes,
though neither `Store`, also have methods without a leading underscore that only the gateways and
recipes call. Those keep working, but they are not in `MEMBERS`, and programs should not rely on
them.
"""

from collections.abc import Mapping
from typing import Final

import shardkv
from shardkv import aio

_STORE: Final = (
    *("get", "get_row", "get_many", "put", "put_many", "append", "delete", "batch"),
    *("list", "list_page", "count", "shards_of", "session", "wait_for_replicas"),
    *("delete_many", "delete_prefix", "delete_range"),
    *("txn", "add", "transact", "snapshot"),
    *("get_with_ttl", "remaining", "expire", "persist", "renew"),
    *("usage", "hot"),
    *("import_file", "export_file"),
    *("copies", "with_copies", "merge"),
    *("view", "watch", "cache", "lease", "lock", "holder", "files"),
)
_HELD_LOCK: Final = (
    *("token", "lost", "sure", "check", "release"),
    *("put", "append", "delete", "add", "batch", "txn", "transact", "files"),
)
_VIEW: Final = (
    *("get", "get_row", "put", "delete", "remaining", "expire", "persist"),
    *("put_if_absent", "setdefault", "pop", "modify", "within"),
    *("get_many", "put_many", "delete_many", "clear", "keys", "items", "values", "scan"),
    *("list_page", "watch"),
    *("create_index", "drop_index", "indexes", "where", "migrate", "import_file"),
)
_QUERY: Final = (
    *("where", "filter", "order_by", "first", "count", "items", "keys", "values", "list_page"),
    *("delete", "claim"),
)
_CACHE: Final = ("get", "put", "delete", "hits", "misses")
_FILES: Final = ("open", "stat", "list", "delete")
_FILE_READER: Final = ("info", "size", "read", "seek", "tell", "close")

MEMBERS: Final[Mapping[str, tuple[str, ...]]] = {
    "shardkv.Store": (*_STORE, "compact", "close"),
    "shardkv.aio.Store": (*_STORE, "compact", "aclose", "close"),
    "shardkv.aio.Opening": (),
    "shardkv.Transaction": ("get", "put", "list"),
    "shardkv.aio.Transaction": ("get", "put", "list"),
    "shardkv.View": (*_VIEW, "popitem", "update"),
    "shardkv.aio.View": (*_VIEW, "contains", "count"),
    "shardkv.TransactionView": ("get", "put", "delete", "scan", "where"),
    "shardkv.aio.TransactionView": ("get", "put", "delete", "scan", "where"),
    "shardkv.Query": _QUERY,
    "shardkv.aio.Query": _QUERY,
    "shardkv.ViewWatch": ("next", "close"),
    "shardkv.aio.ViewWatch": ("next", "aclose"),
    "shardkv.Codec": ("dumps", "loads"),
    "shardkv.Lock": (),
    "shardkv.aio.Lock": ("acquire",),
    "shardkv.HeldLock": _HELD_LOCK,
    "shardkv.aio.HeldLock": (*_HELD_LOCK, "interrupts"),
    "shardkv.Lease": ("put", "delete", "lost"),
    "shardkv.aio.Lease": ("put", "delete", "lost", "close"),
    "shardkv.Watch": ("next", "close"),
    "shardkv.aio.Watch": ("next", "aclose"),
    "shardkv.Cache": (*_CACHE, "close"),
    "shardkv.aio.Cache": (*_CACHE, "aclose"),
    "shardkv.Files": _FILES,
    "shardkv.aio.Files": _FILES,
    "shardkv.aio.FileOpening": (),
    "shardkv.FileReader": _FILE_READER,
    "shardkv.aio.FileReader": _FILE_READER,
    "shardkv.FileWriter": ("write", "tell", "flush", "close", "discard", "version"),
    "shardkv.aio.FileWriter": ("write", "close", "discard", "key", "size", "etag"),
    "shardkv.ReadSession": ("token",),
    "shardkv.IdempotencyKey": (),
    "shardkv.TlsFiles": ("ca", "certificate", "key"),
}
"""The public methods and attributes of each class that also has internal ones, or may gain some.

Special methods, such as `__enter__`, are public too. Constructors are not, except for that of
`TlsFiles`: programs get the other objects from a client. In the exported classes that are not
listed here (records, enums and errors), every name without a leading underscore is public.
"""


def exports() -> dict[str, object]:
    """Import every public object, and return them by full name, such as `shardkv.aio.Store`."""
    return {
        f"{module.__name__}.{name}": getattr(module, name)
        for module in (shardkv, aio)
        for name in dir(module)
    }
