"""The methods of the asyncio and blocking clients and their parameters, from their signatures."""

import inspect
import os
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any

from shardkv import Add, Append, Delete, Put, ShardKVError, sync
from shardkv.common.limits import MIB
from shardkv.common.transactions import AtLeast, Range, Value, Version
from shardkv.frontend.error_types import error_row
from shardkv.recipes import blocking_files, files
from shardkv.recipes.fenced import Fenced
from shardkv.records import async_view, blocking_view
from shardkv.store.async_store import AsyncStore
from shardkv.store.calling_thread import CallingThread
from tests.support.options.cluster import ABSENT_CLAIM, Cluster, key_in_other_shard
from tests.support.options.endpoint import WATCH_SECONDS, Endpoint, Rejected, Reply

CLASSES = {
    "asyncio": {"": AsyncStore, "files.": files.Files, "view.": async_view.View, "held.": Fenced},
    "blocking": {"": sync.Store, "files.": blocking_files.Files, "view.": blocking_view.View},
}
OPERATIONS = {
    "get_row": "get", "get_many": "get", "snapshot": "get list", "get_with_ttl": "remaining",
    "put_many": "put", "delete_many": "delete", "list_page": "list",
    "delete_prefix": "delete_range", "batch": "put append delete", "transact": "put",
    "txn": "put append delete add check check_range", "files.open": "upload download",
    "view": "create",
    "files.list": "list_files", "files.delete": "delete_file", "view.scan": "list",
    "view.modify": "modify", "view.put_if_absent": "create", "view.setdefault": "create",
    "view.import_file": "import_records",
}  # fmt: skip
WRITES = {"put": Put, "append": Append, "delete": Delete, "add": Add}
CHECKS = {"version": Version, "equals": Value, "at_least": AtLeast}
OPERANDS = ("keys", "operations", "checks", "writes", "function", "name", "mode", "copies")
"""Parameters whose arguments `_arguments` derives from the key."""


def endpoints() -> Iterator[Endpoint]:
    for client, classes in CLASSES.items():
        for owner, kind in classes.items():
            for method, function in inspect.getmembers(kind, inspect.isfunction):
                if not method.startswith("_"):
                    _, *parameters = inspect.signature(function).parameters
                    yield from _variants(client, owner + method, parameters)


def _variants(client: str, path: str, parameters: list[str]) -> Iterator[Endpoint]:
    method = path.rpartition(".")[2]
    operations = OPERATIONS.get(path, OPERATIONS.get(method, method)).split()
    for operation in operations:
        options = {name: "key" if name in OPERANDS else name for name in parameters}
        if method == "put_many":
            options["values"] = "key"
        elif method == "setdefault":
            options["default"] = "value"
        elif method == "view":
            options |= {"prefix": "key", "codec": "value"}
        elif (method, operation) == ("snapshot", "list"):
            del options["keys"]
        elif operation == "check_range":
            options |= {name: name for name in ("prefix", "start", "end")} | {"versions": "rows"}
        elif method in ("batch", "txn"):
            fields = CHECKS if operation == "check" else WRITES[operation]._fields
            options |= {name: name for name in fields}
        send = partial(_send, client, path, operation, parameters)
        variant = operation if len(operations) > 1 else ""
        yield Endpoint(f"{client} {path}", operation, options, send, variant)
        if client == "asyncio" and method in ("batch", "txn") and operation == "put":
            options = {k: v for k, v in options.items() if k != "idempotency_key"}
            send = partial(send, spans_shards=True)
            yield Endpoint(f"{client} {path}", operation, options, send, "across shards")


def blocking_store(cluster: Cluster) -> sync.Store:
    """Return a blocking client whose calls run the simulator's loop themselves.

    Like a connected client, it passes single-key calls through `CallingThread`, which finds no
    idle socket.
    """
    run = cluster.run
    runner = SimpleNamespace(process=os.getpid(), client=cluster.kv, is_closed=False, run=run)
    pool = SimpleNamespace(borrow=lambda _: None, maybe_grow=lambda _: None)
    calls = cluster.run(CallingThread, cluster.kv, pool, run)
    calls._inbox = SimpleNamespace(run=lambda begin, _: run(begin))
    store = sync.Store(None, runner=lambda _: runner)
    store._calls = (runner, calls)
    return store


class _Client:
    """Calls either client from synchronous code."""

    def __init__(self, cluster: Cluster, *, is_blocking: bool) -> None:
        self.is_blocking, self.cluster = is_blocking, cluster
        self.store = blocking_store(cluster) if is_blocking else cluster.kv

    def call(self, method: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        if self.is_blocking:
            return method(*arguments, **options)
        return self.cluster.run(method, *arguments, **options)

    @contextmanager
    def entered(self, create: Callable[[], Any]) -> Iterator[Any]:
        if self.is_blocking:
            with create() as opened:
                yield opened
            return
        (manager,) = self.call(lambda: [create()])
        opened = self.call(manager.__aenter__)
        try:
            yield opened
        finally:
            self.call(manager.__aexit__, None, None, None)


def _arguments(method: str, operation: str, parameters: list[str], given: dict[str, Any]) -> None:
    """Replace the key and value in `given` with the arguments that the method takes."""
    match method:
        case "txn" if operation == "check":
            key = given.pop("key")
            checks = [kind(key, given.pop(name)) for name, kind in CHECKS.items() if name in given]
            given["checks"] = checks
        case "txn" if operation == "check_range":
            fields = [given.pop(name, None) for name in ("prefix", "rows", "start", "end")]
            given["checks"] = [Range(*fields)]
        case "snapshot" if operation == "list":
            given.setdefault("prefix", "")
        case "txn" | "batch":
            kind = WRITES[operation]
            writes = [kind(**{name: given.pop(name) for name in kind._fields if name in given})]
            given |= {"checks": [], "writes": writes} if method == "txn" else {"operations": writes}
        case "put_many":
            given["values"] = {given.pop("key"): given.pop("value")}
        case "renew":
            given["keys"] = {given.pop("key"): given.pop("version")}
        case "setdefault":
            given["default"] = given.pop("value")
        case "modify":
            given["function"] = lambda old: old + "!"
        case "merge":
            given.setdefault("copies", [])
        case "delete_range":
            given |= {"start": given.get("start", ""), "end": given.get("end")}
        case "delete_prefix":
            given.setdefault("prefix", "")
        case _ if "keys" in parameters:
            given["keys"] = [given.pop("key")]
        case _ if "name" in parameters:
            given["name"] = given.pop("key")


def _send(
    kind: str,
    path: str,
    operation: str,
    parameters: list[str],
    cluster: Cluster,
    given: dict[str, Any],
    spans_shards: bool = False,
) -> Reply:
    client = _Client(cluster, is_blocking=kind == "blocking")
    owner, _, name = path.rpartition(".")
    store, key = client.store, given.get("key")
    target = {
        "": lambda: store,
        "files": lambda: store.files,
        "view": lambda: store.view("", "text"),
        "held": lambda: Fenced(store, ABSENT_CLAIM.encode(), 0),
    }[owner]()
    if "session" in given:
        given["session"] = store.session(given["session"])
    _arguments(name, operation, parameters, given)
    if spans_shards:
        given["writes" if name == "txn" else "operations"].append(Put(key_in_other_shard(key), "v"))
    try:
        reply = _parse(_invoke(client, getattr(target, name), operation, given))
    except ShardKVError as error:
        raise Rejected(f"{error_row(error).name}: {error!r}") from error
    reply.session = given["session"].token if "session" in given else None
    return reply


def _invoke(client: _Client, method: Any, operation: str, given: dict[str, Any]) -> Any:
    match method.__name__:
        case "open" if operation == "upload":
            data = given.pop("value").encode()
            with client.entered(lambda: method(mode="wb", **given)) as file:
                return client.call(file.write, data)
        case "open":
            with client.entered(lambda: method(**given)) as file:
                return client.call(file.read)
        case "watch":
            with client.entered(lambda: method(**given)) as watch:
                return _changes(client, watch)
        case "lock" | "lease":
            during = given.pop("during", None)
            row = [given.pop("key"), given.pop("value")] if operation == "lease" else []
            with client.entered(lambda: method(**given)) as held:
                if row:
                    client.call(held.put, *row)
                return during and client.cluster.run(during)
        case "cache":
            with client.entered(lambda: method(**given)) as opened:
                cache = opened._wrapped if client.is_blocking else opened
                limits = {"mib": cache._free_bytes / MIB, "max_age": cache._max_age}
                return SimpleNamespace(value={"prefix": cache._prefix} | limits)
        case "view":
            key, value = given.pop("key"), given.pop("value")
            return client.call(method("", "text", **given).put, key, value)
        case "snapshot" if operation == "list":
            return [(key, row.value) for key, row in client.call(method, **given).items()]
        case "transact":
            key, value = given.pop("key"), given.pop("value")

            async def write(transaction: Any) -> None:
                transaction.put(key, value)

            given["function"] = (lambda t: t.put(key, value)) if client.is_blocking else write
    result = client.call(method, **given)
    if isinstance(result, AsyncIterator):
        return client.call(_collect, result)
    return list(result) if isinstance(result, Iterator) else result


def _changes(client: _Client, watch: Any) -> list[Any]:
    changes = []
    while change := client.call(watch.next, WATCH_SECONDS):
        changes.append(change)
    return changes


async def _collect(rows: AsyncIterator[Any]) -> list[Any]:
    return [row async for row in rows]


def _text(data: Any) -> Any:
    return data.decode() if isinstance(data, bytes) else data


def _parse(result: Any) -> Reply:
    if isinstance(result, dict):
        (result,) = result.values()
    reply = Reply(
        value=_text(getattr(result, "value", result)),
        ttl=getattr(result, "remaining", result),
        count=result,
        token=getattr(result, "token", None),
    )
    for name in ("rows", "items", "prefixes", "written_keys"):
        result = getattr(result, name, result)
    if type(result) in (list, tuple):
        rows = [row if isinstance(row, tuple) else (row, None) for row in result]
        reply.keys = [_text(row[0]) for row in rows]
        reply.values = [_text(getattr(row, "value", row[1])) for row in rows]
    return reply
