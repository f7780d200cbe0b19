"""The route table: each route's handler, access rule and OpenAPI specification."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from labrpc.calls import CONTROL
from shardkv.access.rules import AccessRule
from shardkv.http import openapi, usage
from shardkv.http.actions import ActionHandlers
from shardkv.http.deletes import DeleteHandlers
from shardkv.http.files import FileHandlers
from shardkv.http.key_watches import KeyWatches
from shardkv.http.keys import KeyHandlers
from shardkv.http.listing import ListHandler
from shardkv.http.login import UiSessions
from shardkv.http.openapi import OpenApiHandlers
from shardkv.http.page import WebUiHandlers
from shardkv.http.route import Route
from shardkv.http.siblings import SiblingHandlers
from shardkv.http.status import StatusHandlers
from shardkv.http.transactions import TransactionHandlers
from shardkv.http.ttl_keys import TtlHandlers

_OPEN, _USER, _KEYS, _OPERATE = (
    AccessRule.OPEN,
    AccessRule.USER,
    AccessRule.KEYS,
    AccessRule.OPERATE,
)
_TTL_HINT: Final = "use POST /renew to renew a key at a specific version"
_MANY_HINT: Final = "for conditional or idempotent deletes, use POST /batch"
_SEEN_HINT: Final = (
    "the seen parameter already makes the request conditional and prevents it from being "
    "applied twice"
)
_TXN_HINT: Final = (
    'put conditions in "if"; instead of an Idempotency-Key, check that a marker key does '
    "not exist and write it in the same transaction"
)
ROUTES: Final = (
    Route("GET", "/kv/{key}", "get", KeyHandlers.get, _KEYS, "keys", "Read a key.",
        openapi.GET_KEY),
    Route("PUT", "/kv/{key}", "put", KeyHandlers.put, _KEYS, "keys", "Write a key.",
        openapi.PUT_KEY),
    Route(
        "DELETE", "/kv/{key}", "delete", KeyHandlers.delete, _KEYS,
        "keys", "Delete a key.", openapi.DELETE_KEY,
    ),
    Route(
        "POST", "/append/{key}", "append", KeyHandlers.append, _KEYS,
        "keys", "Append to a value.", openapi.APPEND_KEY,
        "for a conditional append, use POST /batch with if_version",
    ),
    Route(
        "GET", "/ttl/{key}", "ttl", TtlHandlers.get, _KEYS,
        "keys", "Get a key's remaining TTL.", openapi.GET_TTL,
    ),
    Route(
        "PUT", "/ttl/{key}", "ttl", TtlHandlers.put, _KEYS,
        "keys", "Set the TTL of an existing key.", openapi.PUT_TTL, _TTL_HINT,
    ),
    Route(
        "DELETE", "/ttl/{key}", "ttl", TtlHandlers.delete, _KEYS,
        "keys", "Remove the TTL of an existing key.", openapi.DELETE_TTL, _TTL_HINT,
    ),
    Route(
        "GET", "/files/{key}", "file", FileHandlers.get, _KEYS,
        "files", "Download a file or a byte range.", openapi.GET_FILE,
    ),
    Route(
        "PUT", "/files/{key}", "file", FileHandlers.put, _KEYS,
        "files", "Upload a file of any size.", openapi.PUT_FILE, "files have no TTL and remain "
        "until they are deleted",
    ),
    Route(
        "DELETE", "/files/{key}", "file", FileHandlers.delete, _KEYS,
        "files", "Delete a file.", openapi.DELETE_FILE, "use If-Match to make retries safe",
    ),
    Route(
        "GET", "/kv", "list", ListHandler.list_, _KEYS, "keys", "List keys by prefix or range.",
        openapi.LIST,
    ),
    Route(
        "GET", "/count", "list", ListHandler.count, _KEYS,
        "keys", "Count keys by prefix or range.", openapi.COUNT,
    ),
    Route(
        "DELETE", "/kv", "delete_range", DeleteHandlers.delete_range, _KEYS,
        "keys", "Delete a prefix or a range of keys, not atomically.", openapi.DELETE_RANGE,
        _MANY_HINT,
    ),
    Route(
        "POST", "/delete", "delete_many", DeleteHandlers.delete_many, _KEYS,
        "keys", "Delete several keys and report which existed.", openapi.DELETE_MANY, _MANY_HINT,
    ),
    Route(
        "GET", "/copies", "list", SiblingHandlers.keys, _KEYS,
        "keys", "List the keys that have siblings.", openapi.LIST_COPIES,
    ),
    Route(
        "GET", "/copies/{key}", "list", SiblingHandlers.get, _KEYS,
        "keys", "Read a key and its siblings (conflicting hinted writes).", openapi.GET_COPIES,
    ),
    Route(
        "PUT", "/copies/{key}", "txn", SiblingHandlers.put, _KEYS,
        "keys", "Write a key and delete its siblings.", openapi.PUT_COPIES, _SEEN_HINT,
    ),
    Route(
        "DELETE", "/copies/{key}", "txn", SiblingHandlers.delete, _KEYS,
        "keys", "Delete the siblings of a key.", openapi.DELETE_COPIES, _SEEN_HINT,
    ),
    Route(
        "GET", "/watch", "watch", KeyWatches.watch, _KEYS,
        "keys", "Watch keys for changes.", openapi.WATCH,
    ),
    Route(
        "POST", "/batch", "batch", TransactionHandlers.batch, _KEYS,
        "keys", "Write several keys atomically.", openapi.BATCH,
        "use the if_version and ttl fields of each operation",
    ),
    Route(
        "POST", "/txn", "txn", TransactionHandlers.txn, _KEYS,
        "keys", "Apply all writes atomically if all checks pass.", openapi.TXN, _TXN_HINT,
    ),
    Route(
        "POST", "/add", "add", TransactionHandlers.add, _KEYS,
        "keys", "Add to a number.", openapi.ADD,
        f"use the ttl field for a TTL, or POST /txn for a conditional add: {_TXN_HINT}",
    ),
    Route(
        "POST", "/snapshot", "snapshot", TransactionHandlers.snapshot, _KEYS,
        "keys", "Read several keys, or a range, at a single point in time.", openapi.SNAPSHOT,
    ),
    Route(
        "POST", "/renew", "renew", TtlHandlers.renew, _KEYS,
        "keys", "Reset the TTL of keys to its full duration.", openapi.RENEW,
        "send each key's version in the body",
    ),
    Route(
        "GET", "/get", "get", KeyHandlers.legacy_get, _KEYS,
        "keys", "Read a key as text.", openapi.LEGACY_GET,
    ),
    Route(
        "POST", "/set", "put", KeyHandlers.legacy_set, _KEYS,
        "keys", "Write a key.", openapi.LEGACY_SET, "use PUT /kv/KEY",
    ),
    Route(
        "GET", "/set", "put", KeyHandlers.legacy_set, _KEYS,
        "keys", "Write a key with GET, from a shell on the node's machine.", openapi.LEGACY_SET,
        "use PUT /kv/KEY",
    ),
    Route("GET", "/files", "list", FileHandlers.list_, _KEYS, "files", "List files.",
        openapi.LIST_FILES),
    Route(
        "GET", "/usage", "usage", usage.UsageHandlers.usage, _KEYS,
        "keys", "Get the sizes of prefixes and shards, and the largest keys.", usage.USAGE,
    ),
    Route(
        "GET", "/hot", "usage", usage.UsageHandlers.hot, _KEYS,
        "keys", "Get the busiest shards and keys.", usage.HOT,
    ),
    Route(
        "GET", "/status", "status", StatusHandlers.status, _USER,
        "node", "Get the status of the node and its replicas.", openapi.STATUS,
    ),
    Route(
        "GET", "/health", "probe", StatusHandlers.health, _USER,
        "node", "Check readiness, with reasons and warnings.", openapi.HEALTH,
    ),
    Route(
        "GET", "/readyz", "probe", StatusHandlers.health, _OPEN,
        "node", "Check readiness.", openapi.HEALTH,
    ),
    Route(
        "GET", "/livez", "probe", StatusHandlers.alive, _OPEN,
        "node", "Check liveness.", openapi.ALIVE,
    ),
    Route(
        "GET", "/metrics", "metrics", StatusHandlers.metrics, _USER,
        "node", "Get Prometheus metrics.", openapi.METRICS,
    ),
    Route(
        "GET", "/cluster", "cluster", StatusHandlers.cluster, _USER,
        "cluster", "Get a snapshot of all nodes, groups and shards.", openapi.CLUSTER,
    ),
    Route(
        "GET", "/events", "events", StatusHandlers.events, _USER,
        "cluster", "Stream cluster snapshots and events.", openapi.EVENTS,
    ),
    Route(
        "GET", "/cluster/past", "cluster", StatusHandlers.history, _USER,
        "cluster", "Get the load history of the last 5 minutes.", openapi.HISTORY,
    ),
    Route(
        "POST", "/cluster/join", "join", ActionHandlers.join, _OPERATE,
        "actions", "Add groups to the cluster, bootstrapping new ones.", openapi.JOIN,
    ),
    Route(
        "POST", "/cluster/leave", "leave", ActionHandlers.leave, _OPERATE,
        "actions", "Remove groups from the cluster.", openapi.LEAVE,
    ),
    Route(
        "POST", "/cluster/move", "move", ActionHandlers.move, _OPERATE,
        "actions", "Move a shard to a group.", openapi.MOVE,
    ),
    Route(
        "POST", "/cluster/transfer", "transfer", ActionHandlers.transfer, _OPERATE,
        "actions", "Transfer a group's leadership to a node.", openapi.TRANSFER,
    ),
    Route(
        "POST", "/cluster/compact", "compact", ActionHandlers.compact, _OPERATE,
        "actions", "Free the disk space of deleted data on one node or all.", openapi.COMPACT,
    ),
    Route(
        "GET", "/whoami", "login", UiSessions.whoami, _USER,
        "users", "Get the current user and permissions.", openapi.WHOAMI,
    ),
    Route(
        "POST", "/login", "login", UiSessions.login, _OPEN,
        "users", "Log in to the web UI.", openapi.LOGIN,
    ),
    Route(
        "POST", "/logout", "login", UiSessions.logout, _OPEN,
        "users", "Log out of the web UI.", openapi.LOGOUT,
    ),
    Route("GET", "/openapi.json", "other", OpenApiHandlers.openapi, _USER),
    Route("GET", "/docs", "other", OpenApiHandlers.docs, _USER),
    Route("GET", "/", "page", WebUiHandlers.index, _OPEN),
    Route("GET", "/index.html", "page", WebUiHandlers.index, _OPEN),
    Route("GET", "/favicon.svg", "page", WebUiHandlers.icon, _OPEN),
    Route("GET", "/assets/{file}", "page", WebUiHandlers.asset, _OPEN),
)  # fmt: skip

URGENT_PATHS: Final = frozenset(
    route.path.encode() for route in ROUTES if route.priority == CONTROL
)
"""A new connection that starts with a request for one of these paths is served first."""


def bind_routes(routes: Iterable[Route], owners: Iterable[object]) -> list[Route]:
    """Return the routes with each handler bound to its instance in `owners`."""
    methods = {
        function: function.__get__(owner)
        for owner in owners
        for function in vars(type(owner)).values()
        if callable(function)
    }
    return [replace(route, handler=methods[route.handler]) for route in routes]
