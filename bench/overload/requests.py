"""Encode a workload's requests for HTTP, gRPC and Redis, and create the pool that sends them."""

import base64
import json
import ssl
from collections.abc import Callable
from functools import partial
from typing import Final

from bench.generators.grpc_calls import MESSAGE_HEADER
from bench.overload.grpc_connection import GrpcConnection
from bench.overload.load import Attempt
from bench.overload.pool import HOST, Connection, HttpConnection, Pool, RedisConnection
from bench.overload.workload import Workload
from bench.stores import Etcd, HttpRequest, Shardkv

GRPC_METHODS: Final = {
    "grpc": {**Shardkv.grpc_methods, "transaction": "/shardkv.v1.Kv/Transact"},
    "etcd": {**Etcd.grpc_methods, "transaction": "/etcdserverpb.KV/Txn"},
}
REDIS_TRANSACTION_COMMANDS: Final = 4


def pooled(workload: Workload) -> tuple[Attempt, Pool]:
    """Return a function that sends the workload's requests, and the pool that it uses."""
    value_bytes = workload.value_bytes if workload.operation == "get" else 0
    tls = ssl.create_default_context(cafile=workload.ca) if workload.ca else None
    new: Callable[[], Connection]
    if workload.interface in GRPC_METHODS:
        method = GRPC_METHODS[workload.interface][workload.operation]
        headers = grpc_headers(method, workload.port, bool(tls), workload.authorization)
        encode, new = _grpc, partial(GrpcConnection, value_bytes, headers)
        if tls:
            tls.set_alpn_protocols(["h2"])
    elif workload.interface == "redis":
        replies = REDIS_TRANSACTION_COMMANDS if workload.operation == "transaction" else 1
        user, password = workload.user, workload.password
        login = _command("AUTH", user, password) if user and password else b""
        encode, new = _redis, partial(RedisConnection, value_bytes, replies, login)
    else:
        encode, new = _http, partial(HttpConnection, value_bytes)
    value, pool = workload.value(), Pool(new, workload.port, tls, workload.source)
    requests = [encode(workload, workload.keys_of(n), value) for n in range(workload.keys)]
    return lambda number, timeout: pool.call(requests[number % len(requests)], timeout), pool


def _http(workload: Workload, keys: list[str], value: str) -> bytes:
    describe = _shardkv_http if workload.interface == "http" else _etcd_http
    method, path, body = describe(workload, keys, value)
    lines = [f"{method} {path} HTTP/1.1", f"Host: {HOST}:{workload.port}"]
    if body:
        lines += ["Content-Type: application/json", f"Content-Length: {len(body)}"]
    if workload.authorization:
        lines.append(f"Authorization: {workload.authorization}")
    return "\r\n".join([*lines, "", body]).encode()


def _shardkv_http(workload: Workload, keys: list[str], value: str) -> HttpRequest:
    query = f"?timeout={workload.timeout:g}" if workload.http_deadline else ""
    if workload.operation == "get":
        return HttpRequest("GET", f"/kv/{keys[0]}{query}")
    if workload.operation == "put":
        return HttpRequest("PUT", f"/kv/{keys[0]}{query}", json.dumps({"value": value}))
    writes = [{"op": "put", "key": key, "value": value} for key in keys]
    return HttpRequest("POST", f"/txn{query}", json.dumps({"then": writes}))


def _etcd_http(workload: Workload, keys: list[str], value: str) -> HttpRequest:
    value, *keys = (base64.b64encode(text.encode()).decode() for text in (value, *keys))
    if workload.operation == "get":
        return HttpRequest("POST", "/v3/kv/range", json.dumps({"key": keys[0]}))
    if workload.operation == "put":
        return HttpRequest("POST", "/v3/kv/put", json.dumps({"key": keys[0], "value": value}))
    writes = [{"request_put": {"key": key, "value": value}} for key in keys]
    return HttpRequest("POST", "/v3/kv/txn", json.dumps({"success": writes}))


def grpc_headers(
    method: str, port: int, has_tls: bool = False, authorization: str | None = None
) -> dict[str, str]:
    headers = {
        ":method": "POST",
        ":scheme": "https" if has_tls else "http",
        ":path": method,
        ":authority": f"{HOST}:{port}",
        "content-type": "application/grpc",
        "te": "trailers",
    }
    if authorization:
        headers["authorization"] = authorization
    return headers


def _grpc(workload: Workload, keys: list[str], value: str) -> bytes:
    """Both stores have the key in field 1, and the value or a transaction's writes in field 2."""
    puts = [protobuf_field(1, key.encode()) + protobuf_field(2, value.encode()) for key in keys]
    if workload.operation == "get":
        body = protobuf_field(1, keys[0].encode())
    elif workload.operation == "put":
        body = puts[0]
    elif workload.interface == "etcd":
        body = b"".join(
            protobuf_field(2, protobuf_field(2, put)) for put in puts
        )  # RequestOp.request_put
    else:
        body = b"".join(protobuf_field(2, put) for put in puts)
    return MESSAGE_HEADER.pack(0, len(body)) + body


def protobuf_field(number: int, content: bytes) -> bytes:
    """Encode a length-delimited protobuf field."""
    head, length = [number << 3 | 2], len(content)
    while length >= 0x80:
        head.append(length & 0x7F | 0x80)
        length >>= 7
    return bytes([*head, length]) + content


def _redis(workload: Workload, keys: list[str], value: str) -> bytes:
    if workload.operation == "get":
        return _command("GET", keys[0])
    writes = b"".join(_command("SET", key, value) for key in keys)
    return writes if workload.operation == "put" else _command("MULTI") + writes + _command("EXEC")


def _command(*words: str) -> bytes:
    return "".join([f"*{len(words)}\r\n", *(f"${len(w)}\r\n{w}\r\n" for w in words)]).encode()
