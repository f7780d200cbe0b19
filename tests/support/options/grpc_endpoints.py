"""The gRPC methods and their fields, from the descriptors of `kv.proto`.

The caller is a user who is not an operator, so the options also pass through `AuthorizedStore`.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from labrpc.errors import RpcError
from labrpc.grpc import kv_pb2 as kv
from shardkv import KEEP
from shardkv.frontend.authorized_store import AuthorizedStore
from shardkv.grpc_api.service import TypedService
from tests.support.options.cluster import Cluster
from tests.support.options.endpoint import WATCH_SECONDS, Endpoint, Rejected, Reply
from tests.support.users import user

OPERATIONS = {
    "delete_many": "delete", "snapshot": "get list", "list_range": "list", "put_file": "upload",
    "get_file": "download", "batch": "put append delete",
    "transact": "put append delete add check check_range",
}  # fmt: skip
NAMES = {
    "ttl_seconds": "ttl", "keep_ttl": "ttl", "request_id": "idempotency_key", "page_token": "token",
    "max_age_seconds": "max_age", "checks.value": "equals", "there": "exists", "add": "number",
    "range": "prefix", **dict.fromkeys(("deletion", "is_prefix"), "rows"),
    **dict.fromkeys(("data", "last", "put", "append"), "value"),
    **dict.fromkeys(("keys", "operations", "checks", "writes", "delete"), "key"),
}  # fmt: skip
FIELDS = {
    "ttl": "ttl_seconds", "idempotency_key": "request_id", "token": "page_token",
    "max_age": "max_age_seconds", "equals": "value", "exists": "there",
}  # fmt: skip
PERMISSIONS = user("application", writes=[b""]).permissions


def endpoints() -> Iterator[Endpoint]:
    for method in kv.DESCRIPTOR.services_by_name["Kv"].methods:
        handler, options = re.sub(r"(?<=.)(?=[A-Z])", "_", method.name).lower(), {}
        for option in _fields(method.input_type):
            field = option.rpartition(".")[2]
            options[option] = NAMES.get(option, NAMES.get(field, field))
        if options and not (method.client_streaming or method.server_streaming):
            options["deadline"] = "timeout"
        operations = OPERATIONS.get(handler, handler).split()
        for operation in operations:
            send = partial(_send, method, handler, operation)
            variant = operation if len(operations) > 1 else ""
            if (handler, operation) == ("snapshot", "list"):
                options = {option: to for option, to in options.items() if to != "key"}
            yield Endpoint(f"grpc {method.name}", operation, options, send, variant)


def _fields(message: Any, prefix: str = "") -> Iterator[str]:
    for field in message.fields:
        yield prefix + field.name
        if field.message_type is not None:
            yield from _fields(field.message_type, f"{prefix}{field.name}.")


def _request(method: Any, operation: str, given: dict[str, Any]) -> Any:
    fields = {}
    for name, value in given.items():
        if value is KEEP:
            fields["keep_ttl"] = True
        elif name == "consistency":
            fields[name] = value.upper()
        elif name != "timeout":
            is_text = name in ("session", "idempotency_key", "token", "seen")
            is_bytes = isinstance(value, str) and not is_text
            fields[FIELDS.get(name, name)] = value.encode() if is_bytes else value
    match method.name:
        case "Transact" if operation == "check_range":
            versions = fields.pop("rows", {})
            rows = [{"key": key.encode(), "version": number} for key, number in versions.items()]
            fields = {"checks": [{"range": {"range": fields, "rows": rows}}]}
        case "Snapshot" if operation == "list":
            fields = {"range": fields}
        case "Batch" | "Transact":
            outer = {name: fields.pop(name) for name in {"session", "request_id"} & fields.keys()}
            if operation == "check":
                fields = outer | {"checks": [fields]}
            else:
                fields[operation] = fields.pop("value", fields.pop("number", True))
                fields = outer | {"operations" if method.name == "Batch" else "writes": [fields]}
        case "DeleteMany" | "Snapshot":
            fields["keys"] = [fields.pop("key")]
        case "Renew":
            fields = {"keys": [fields]}
        case "PutFile":
            fields |= {"data": fields.pop("value"), "last": True}
    return getattr(kv, method.input_type.name)(**fields)


def _send(method: Any, name: str, operation: str, cluster: Cluster, given: dict[str, Any]) -> Reply:
    request, replies = _request(method, operation, given), []

    async def requests() -> AsyncIterator[Any]:
        yield request

    async def call() -> None:
        store = AuthorizedStore(cluster.front.clerk, PERMISSIONS)
        handler = getattr(TypedService(lambda: store, cluster.front.details), name)
        if method.client_streaming:
            replies.append(await handler(requests()))
        elif not method.server_streaming:
            replies.append(await handler(request, given.get("timeout", 30.0)))
        else:
            with suppress(TimeoutError):  # A watch has no end.
                async with asyncio.timeout(WATCH_SECONDS if operation == "watch" else None):
                    async for reply in handler(request):
                        replies.append(reply)

    try:
        cluster.run(call)
    except RpcError as error:
        raise Rejected(f"{error.error_type}: {error}") from error
    return _parse(replies)


def _parse(replies: list[Any]) -> Reply:
    merged = type(replies[0])()
    for reply in replies:
        merged.MergeFrom(reply)
    fields = {field.name: value for field, value in merged.ListFields()}
    rows = [row for name in ("rows", "changes", "copies") for row in fields.get(name, ())]
    value = fields.get("value", fields.get("data", rows[0].value if rows else b""))
    return Reply(
        value=value.decode() or None,
        ttl=fields.get("ttl_seconds", fields.get("seconds")),
        keys=[row.key.decode() for row in rows],
        values=[row.value.decode() or None for row in rows],
        count=fields.get("count", fields.get("deleted", 0)),
        token=fields.get("next_page_token"),
        session=fields.get("session"),
    )
