"""Handlers and OpenAPI specifications of `GET /usage` and `GET /hot`."""

from typing import Final

from shardkv.client.usage_reports import hot_document, usage_document
from shardkv.http.listing import bytes_field
from shardkv.http.openapi import TIMEOUT, parameter, problems
from shardkv.http.problems import Problem, retry_after
from shardkv.http.replies import Reply, json_reply
from shardkv.http.requests import JSON, RequestContext, parse_query, parse_timeout, query_integer
from shardkv.http.schemas import Spec
from shardkv.node.auth.principal import ClerkOf
from shardkv.protocol.usage import DEPTH_MAX, LIMIT_DEFAULT, LIMIT_MAX

SCANS_MAX: Final = 2
"""Maximum number of concurrent size scans. Each holds up to 10,000 prefixes in memory."""


class UsageHandlers:
    """Handlers for the size and traffic reports."""

    def __init__(self, clerk: ClerkOf) -> None:
        self._clerk = clerk
        self._scans = 0

    async def usage(self, request: RequestContext) -> Reply:
        query = parse_query(request.query, "prefix", "delimiter", "depth", "limit", "timeout")
        store = self._clerk(request.principal)
        if self._scans >= SCANS_MAX:
            detail = f"this node is already running {SCANS_MAX} size scans; retry later"
            raise Problem(429, "overloaded", detail, retry_after())
        self._scans += 1
        try:
            # A scan can be long, so it ends when its client disconnects or loses its permission.
            async with request.body.while_connected(), request.principal.while_authorized():
                report = await store.usage(
                    query.get("prefix", b""),
                    delimiter=query.get("delimiter", b"/"),
                    depth=query_integer(query, "depth", 1, 0, DEPTH_MAX),
                    limit=query_integer(query, "limit", LIMIT_DEFAULT, 0, LIMIT_MAX),
                    timeout=parse_timeout(query),
                )
        finally:
            self._scans -= 1
        return json_reply(usage_document(report, bytes_field))

    async def hot(self, request: RequestContext) -> Reply:
        query = parse_query(request.query, "prefix", "limit", "timeout")
        async with request.principal.while_authorized():
            report = await self._clerk(request.principal).hot(
                query.get("prefix", b""),
                limit=query_integer(query, "limit", LIMIT_DEFAULT, 0, LIMIT_MAX),
                timeout=parse_timeout(query),
            )
        return json_reply(hot_document(report, bytes_field))


_TEXT: Final[Spec] = {"type": "string"}
_INTEGER: Final[Spec] = {"type": "integer"}
_NUMBER: Final[Spec] = {"type": "number"}
_PREFIX: Final = parameter("query", "prefix", "Report only keys with this prefix.", _TEXT)
_LIMIT: Final = parameter(
    "query",
    "limit",
    f"Maximum length of each list of keys or prefixes (default: {LIMIT_DEFAULT}).",
    {**_INTEGER, "minimum": 0, "maximum": LIMIT_MAX},
)


def _rows_schema(name: str = "", **fields: Spec) -> Spec:
    """Return the schema of a list of objects with these fields and an optional binary `name`."""
    binary = {**_TEXT, "description": f"Replaces `{name}` if it is not UTF-8."}
    named = {name: _TEXT, f"{name}_base64": binary} if name else {}
    item = {"type": "object", "required": [*fields], "properties": named | fields}
    return {"type": "array", "items": item}


def _responses(description: str, **fields: Spec) -> Spec:
    body = {"type": "object", "required": [*fields], "properties": fields}
    return {"200": {"description": description, "content": {JSON: {"schema": body}}}, **problems()}


USAGE: Final[Spec] = {
    "parameters": [
        _PREFIX,
        parameter("query", "delimiter", "Separates the levels of a key (default: `/`).", _TEXT),
        parameter(
            "query",
            "depth",
            "Number of levels below the prefix by which keys are grouped (default: 1).",
            {**_INTEGER, "minimum": 0, "maximum": DEPTH_MAX},
        ),
        _LIMIT,
        {**TIMEOUT, "description": "Seconds that the scan may go without progress (default: 10)."},
    ],
    "responses": _responses(
        "Sizes in bytes. `chunk_size` is file content that is spread over all shards. Each size in "
        "`prefixes` may be too low by up to `prefix_error`.",
        keys=_INTEGER,
        size=_INTEGER,
        prefixes=_rows_schema("prefix", keys=_INTEGER, size=_INTEGER),
        largest=_rows_schema("key", size=_INTEGER),
        shards=_rows_schema(shard=_INTEGER, keys=_INTEGER, size=_INTEGER),
        chunk_size=_INTEGER,
        prefix_error=_INTEGER,
    ),
}
HOT: Final[Spec] = {
    "parameters": [_PREFIX, _LIMIT, TIMEOUT],
    "responses": _responses(
        "Estimated operations per second. `missing` names the nodes that are not included. With "
        "`limit=0`, the response has only shards and needs no key permissions.",
        shards=_rows_schema(shard=_INTEGER, reads=_NUMBER, writes=_NUMBER),
        read_keys=_rows_schema("key", rate=_NUMBER),
        written_keys=_rows_schema("key", rate=_NUMBER),
        missing={"type": "object", "additionalProperties": _TEXT},
    ),
}
