"""Handlers and OpenAPI specifications of `GET /usage` and `GET /hot`."""

from typing import Final

from shardkv.client.usage_reports import hot_document, usage_document
from shardkv.frontend.principal import StoreOf
from shardkv.http.listing import bytes_field
from shardkv.http.openapi import TIMEOUT, in_query, json_response, problems
from shardkv.http.problems import Problem, retry_after
from shardkv.http.replies import Reply, json_reply
from shardkv.http.requests import RequestContext, parse_query, parse_timeout, query_integer
from shardkv.http.schemas import INTEGER, STRING, Spec, array_of
from shardkv.protocol.usage import DEPTH_MAX, LIMIT_DEFAULT, LIMIT_MAX

SCANS_MAX: Final = 2
"""Maximum number of concurrent size scans. Each holds up to 10,000 prefixes in memory."""


class UsageHandlers:
    """Handlers for the size and traffic reports."""

    def __init__(self, clerk: StoreOf) -> None:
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
            # A scan can be long, so it ends when its client loses its permission.
            async with request.principal.while_authorized():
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


_NUMBER: Final[Spec] = {"type": "number"}
_PREFIX: Final = in_query("prefix", "Report only keys with this prefix.")
_LIMIT: Final = in_query(
    "limit",
    f"Maximum length of each list of keys or prefixes (default: {LIMIT_DEFAULT}).",
    {**INTEGER, "minimum": 0, "maximum": LIMIT_MAX},
)


def _rows_schema(name: str = "", **fields: Spec) -> Spec:
    """Return the schema of a list of objects with these fields and an optional binary `name`."""
    binary = {**STRING, "description": f"Replaces `{name}` if it is not UTF-8."}
    named = {name: STRING, f"{name}_base64": binary} if name else {}
    return array_of({"type": "object", "required": [*fields], "properties": named | fields})


def _responses(description: str, **fields: Spec) -> Spec:
    body = {"type": "object", "required": [*fields], "properties": fields}
    return {**json_response(body, description), **problems()}


USAGE: Final[Spec] = {
    "parameters": [
        _PREFIX,
        in_query("delimiter", "Separates the levels of a key (default: `/`)."),
        in_query(
            "depth",
            "Number of levels below the prefix by which keys are grouped (default: 1).",
            {**INTEGER, "minimum": 0, "maximum": DEPTH_MAX},
        ),
        _LIMIT,
        {**TIMEOUT, "description": "Seconds that the scan may go without progress (default: 10)."},
    ],
    "responses": _responses(
        "Sizes in bytes. `chunk_size` is file content that is spread over all shards. Each size in "
        "`prefixes` may be too low by up to `prefix_error`.",
        keys=INTEGER,
        size=INTEGER,
        prefixes=_rows_schema("prefix", keys=INTEGER, size=INTEGER),
        largest=_rows_schema("key", size=INTEGER),
        shards=_rows_schema(shard=INTEGER, keys=INTEGER, size=INTEGER),
        chunk_size=INTEGER,
        prefix_error=INTEGER,
    ),
}
HOT: Final[Spec] = {
    "parameters": [_PREFIX, _LIMIT, TIMEOUT],
    "responses": _responses(
        "Estimated operations per second. `missing` names the nodes that are not included. With "
        "`limit=0`, the response has only shards and needs no key permissions.",
        shards=_rows_schema(shard=INTEGER, reads=_NUMBER, writes=_NUMBER),
        read_keys=_rows_schema("key", rate=_NUMBER),
        written_keys=_rows_schema("key", rate=_NUMBER),
        missing={"type": "object", "additionalProperties": STRING},
    ),
}
