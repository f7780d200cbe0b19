"""The HTTP routes and their options, from the OpenAPI specification of each route."""

import json
from base64 import b64encode
from collections.abc import Iterator
from functools import partial
from typing import Any
from urllib.parse import quote, urlencode

from shardkv import KEEP
from shardkv.http.options import _properties
from shardkv.http.route import Route
from shardkv.http.routes import ROUTES
from tests.support.http import JSON, OCTETS, Answer
from tests.support.options.cluster import Cluster
from tests.support.options.endpoint import WATCH_SECONDS, Endpoint, Rejected, Reply, json_reply

OPERATIONS = {
    "GET /kv/{key}": "get", "PUT /kv/{key}": "put", "DELETE /kv/{key}": "delete",
    "POST /append/{key}": "append", "POST /add": "add", "POST /delete": "delete",
    "GET /get": "get", "POST /set": "put", "GET /set": "put", "POST /snapshot": "get list",
    "POST /batch": "put append delete", "POST /txn": "put append delete add check check_range",
    "GET /ttl/{key}": "remaining", "PUT /ttl/{key}": "expire", "DELETE /ttl/{key}": "persist",
    "POST /renew": "renew", "GET /kv": "list", "GET /count": "count", "DELETE /kv": "delete_range",
    "GET /files/{key}": "download", "PUT /files/{key}": "upload", "GET /files": "list_files",
    "DELETE /files/{key}": "delete_file", "GET /copies": "with_copies",
    "GET /copies/{key}": "copies", "PUT /copies/{key}": "merge", "DELETE /copies/{key}": "merge",
    "GET /watch": "watch", "GET /usage": "usage", "GET /hot": "hot",
    "GET /query": "query", "GET /query/count": "query",
}  # fmt: skip
NAMES = {
    "Shardkv-Session": "session", "Shardkv-Ttl": "ttl", "Idempotency-Key": "idempotency_key",
    "if.value": "equals", "if.keys": "rows", "range": "prefix",
    **{f"{name}_base64": "encoded" for name in ("key", "value", "prefix", "start", "end")},
    **dict.fromkeys(("keys", "operations", "op", "if", "then"), "key"),
}  # fmt: skip
ROUTE_NAMES = {
    "GET /kv/{key}": {"ttl": "with_ttl"},
    "PUT /kv/{key}": {"If-Match": "if_version"},
    "DELETE /kv/{key}": {"If-Match": "if_version"},
}
NDJSON = "application/x-ndjson"


def endpoints() -> Iterator[Endpoint]:
    for route in ROUTES:
        name, spec = f"{route.method} {route.path}", route.spec or {}
        body = spec.get("requestBody", {}).get("content", {}).get("application/json", {})
        offered = [each["name"] for each in spec.get("parameters", ())]
        names, options = NAMES | ROUTE_NAMES.get(name, {}), {}
        for option in (*offered, *_fields(body.get("schema", {}))):
            field = option.rpartition(".")[2]
            options[option] = names.get(option, names.get(field, field))
        operations = OPERATIONS.get(name, "unknown").split()
        for operation in operations:
            send = partial(_send, route, operation, options)
            variant = operation if len(operations) > 1 else ""
            if (route.path, operation) == ("/snapshot", "list"):
                options = {option: to for option, to in options.items() if to != "key"}
            yield Endpoint(f"http {name}", operation, options, send, variant)
            if route.path == "/kv":
                unpaged = {option: to for option, to in options.items() if option != "token"}
                stream = partial(send, accept=NDJSON)
                yield Endpoint(f"http {name}", operation, unpaged, stream, "streamed")


def _fields(schema: dict[str, Any], prefix: str = "") -> Iterator[str]:
    for name, field in _properties(schema):
        yield prefix + name
        yield from _fields(field.get("items", field), f"{prefix}{name}.")


def _send(
    route: Route,
    operation: str,
    names: dict[str, str],
    cluster: Cluster,
    given: dict[str, Any],
    accept: str = "",
) -> Reply:
    fields = {name: "keep" if value is KEEP else value for name, value in given.items()}
    places = {"path": {}, "query": {}, "header": {"accept": accept, "user-agent": "curl/8.0.0"}}
    for parameter in route.spec["parameters"]:
        if (name := names[parameter["name"]]) in fields:
            value = fields.pop(name)
            text = f'"{value}"' if name == "if_version" else "true" if value is True else str(value)
            places[parameter["in"]][parameter["name"]] = text
    path = route.path.format(key=quote(places["path"].get("key", "")))
    headers, body = places["header"], b""
    if operation == "upload":
        headers, body = headers | OCTETS, fields["value"].encode()
    elif fields or route.path == "/snapshot":
        headers, body = headers | JSON, json.dumps(_body(route.path, operation, fields)).encode()
    is_endless = operation == "watch" and "timeout" not in given
    answer = cluster.run(
        cluster.front.http.ask,
        *(route.method, f"{path}?{urlencode(places['query'])}", body, headers),
        read_seconds=WATCH_SECONDS if is_endless else None,
    )
    if answer.status >= 400:
        _reject(answer.json())
    reply = _parse(answer)
    reply.status, reply.session = answer.status, answer.headers.get("shardkv-session")
    return reply


def _body(path: str, operation: str, fields: dict[str, Any]) -> dict[str, Any]:
    if "equals" in fields:
        fields["value"] = fields.pop("equals")
    rows = [{"key": key, "version": number} for key, number in fields.pop("rows", {}).items()]
    if fields.pop("encoded", False):
        for name in {"key", "value", "prefix", "start", "end"} & fields.keys():
            fields[f"{name}_base64"] = b64encode(fields.pop(name).encode()).decode()
    match path:
        case "/txn" if operation == "check":
            return {"if": [fields]}
        case "/txn" if operation == "check_range":
            return {"if": [{"range": fields, "keys": rows}]}
        case "/snapshot" if operation == "list":
            return {"range": fields}
        case "/txn" | "/batch":
            return {"then" if path == "/txn" else "operations": [{"op": operation, **fields}]}
        case "/delete" | "/snapshot":
            return {"keys": [fields.get("key", fields)]}
        case "/renew":
            return {"keys": [[fields["key"], fields["version"]]]}
    return fields


def _parse(answer: Answer) -> Reply:
    kind, text = answer.headers.get("content-type", ""), answer.body.decode()
    if kind == "application/json":
        return json_reply(answer.json())
    if kind.startswith((NDJSON, "text/event-stream")):
        lines = [
            json.loads(each.removeprefix("data: ")) for each in text.splitlines() if "{" in each
        ]
        if "problem" in lines[-1]:
            _reject(lines[-1]["problem"])
        return json_reply(lines[-1], lines)
    return Reply(value=text)


def _reject(problem: dict[str, Any]) -> None:
    raise Rejected(f"{problem['type'].removeprefix('/problems/')}: {problem['detail']}")
