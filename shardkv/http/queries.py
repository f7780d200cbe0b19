"""Handlers for `GET /query` and `GET /query/count`, which find records by their fields."""

from labrpc.calls import Caller
from shardkv.common.limits import INTEGER_MAX, PAGE_ROWS_MAX
from shardkv.frontend.authorized_store import store_for_lookup
from shardkv.http.context import SESSION, RequestContext
from shardkv.http.problems import BadRequest
from shardkv.http.replies import Reply, encoded_json_reply, json_reply
from shardkv.http.requests import (
    JSON,
    decode_text,
    header,
    negotiate_media_type,
    query_integer,
    query_values,
)
from shardkv.records.lookups import Lookup
from shardkv.records.tables import Table, to_json
from shardkv.store.async_store import AsyncStore


async def page(request: RequestContext) -> Reply:
    """Handle `GET /query`."""
    store, lookup = _authorized_lookup(request)
    table = Table(_text(request, "columns"))
    limit = min(query_integer(request.query, "limit", PAGE_ROWS_MAX, 1, INTEGER_MAX), PAGE_ROWS_MAX)
    async with request.principal.while_authorized():  # An error may name indexes or a key.
        rows, token = await lookup.page(store, limit, _text(request, "token"), request.remaining)

    def encode() -> Reply:
        records = [table.row(key, value).document for key, value in rows]
        names = {"columns": table.columns, "missing_columns": table.missing}
        return encoded_json_reply(to_json({**names, "records": records, "token": token}).encode())

    return await request.state.encoding.run(encode, Caller(request.client))


async def count(request: RequestContext) -> Reply:
    """Handle `GET /query/count`."""
    store, lookup = _authorized_lookup(request)
    async with request.principal.while_authorized():
        return json_reply({"count": await lookup.count(store, request.remaining)})


def _authorized_lookup(request: RequestContext) -> tuple[AsyncStore, Lookup]:
    prefix = request.query.get("prefix", b"")
    store = store_for_lookup(request.store, prefix)
    negotiate_media_type(request.headers, JSON)
    if header(request.headers, SESSION) is not None:
        raise BadRequest("queries over HTTP do not support sessions")
    where = [decode_text(each, "where") for each in query_values(request.raw.query, "where")]
    return store, Lookup(prefix, where, _text(request, "order"))


def _text(request: RequestContext, name: str) -> str | None:
    return None if name not in request.query else decode_text(request.query[name], name)
