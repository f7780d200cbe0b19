"""Handlers for `/copies`, which exposes siblings: the values of conflicting hinted writes.

See `shardkv/client/siblings.py`.
"""

from shardkv.client.siblings import merge_seen, read_siblings
from shardkv.common.limits import PAGE_ROWS_MAX
from shardkv.http.context import RequestContext
from shardkv.http.keys import read_value
from shardkv.http.problems import BadRequest
from shardkv.http.replies import Reply, json_reply
from shardkv.http.requests import JSON, decode_text, negotiate_media_type
from shardkv.util.text import row_fields, text_fields


async def keys(request: RequestContext) -> Reply:
    """Handle `GET /copies?prefix=`: list the keys that have siblings."""
    negotiate_media_type(request.headers, JSON)
    keys = await request.store.with_copies(
        request.query.get("prefix", b""), timeout=request.timeout
    )
    listed = [text_fields("key", key) for key in keys[:PAGE_ROWS_MAX]]
    return json_reply({"keys": listed, "count": len(keys)})


async def get(request: RequestContext) -> Reply:
    """Handle `GET /copies/{key}`: return the key and its siblings."""
    key = request.key()
    negotiate_media_type(request.headers, JSON)
    found = await read_siblings(request.store, key, request.remaining)
    own = row_fields(key, found.row.version, found.row.value)
    siblings = [
        row_fields(each.key, each.version, each.value)
        | ({"deletion": True} if each.is_deletion else {})
        for each in found.copies
    ]
    return json_reply({"own": own, "copies": siblings, "seen": found.seen})


async def merge(request: RequestContext) -> Reply:
    """Handle `DELETE /copies/{key}?seen=`, and `PUT`, which also replaces the key's value."""
    key = request.key()
    negotiate_media_type(request.headers, JSON)
    if "seen" not in request.query:
        raise BadRequest("the query parameter seen is missing; get its value from GET /copies/KEY")
    seen = decode_text(request.query["seen"], "seen")
    value = (await read_value(request))[0] if request.method == "PUT" else None
    version, merged = await merge_seen(request.store, key, value, seen, request.remaining)
    return json_reply({"version": version, "merged": merged})
