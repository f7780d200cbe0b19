"""Handlers for `GET /usage` and `GET /hot`."""

from shardkv.client.usage_reports import hot_document, usage_document
from shardkv.http.context import RequestContext
from shardkv.http.replies import Reply, json_reply
from shardkv.http.requests import query_integer
from shardkv.protocol.usage import DEPTH_MAX, LIMIT_DEFAULT, LIMIT_MAX
from shardkv.util.text import text_fields


async def usage(request: RequestContext) -> Reply:
    query, store = request.query, request.store
    with request.state.scans:
        # A scan can be long, so it ends when its client loses its permission.
        async with request.principal.while_authorized():
            report = await store.usage(
                query.get("prefix", b""),
                delimiter=query.get("delimiter", b"/"),
                depth=query_integer(query, "depth", 1, 0, DEPTH_MAX),
                limit=query_integer(query, "limit", LIMIT_DEFAULT, 0, LIMIT_MAX),
                timeout=request.timeout,
            )
    return json_reply(usage_document(report, text_fields))


async def hot(request: RequestContext) -> Reply:
    query = request.query
    async with request.principal.while_authorized():
        report = await request.store.hot(
            query.get("prefix", b""),
            limit=query_integer(query, "limit", LIMIT_DEFAULT, 0, LIMIT_MAX),
            timeout=request.timeout,
        )
    return json_reply(hot_document(report, text_fields))
