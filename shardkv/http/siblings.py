"""Handlers for `/copies`, which exposes siblings: the values of conflicting hinted writes.

See `shardkv/client/siblings.py`.
"""

from typing import Final

from shardkv.client.siblings import merge_seen, read_siblings
from shardkv.common.limits import PAGE_ROWS_MAX
from shardkv.frontend.principal import StoreOf
from shardkv.http.keys import read_value
from shardkv.http.listing import bytes_field, row_document
from shardkv.http.problems import BadRequest
from shardkv.http.replies import Reply, json_reply
from shardkv.http.requests import (
    JSON,
    RequestContext,
    decode_text,
    negotiate_media_type,
    parse_key,
    parse_key_request,
    parse_query,
    parse_timeout,
)
from shardkv.protocol.lists import ListEntry

_SEEN_MISSING: Final = "the query parameter seen is missing; get its value from GET /copies/KEY"


class SiblingHandlers:
    """Handlers for `/copies`.

    Args:
        clerk: Returns the node's clerk, or raises `Problem`.
    """

    def __init__(self, clerk: StoreOf) -> None:
        self._clerk = clerk

    async def keys(self, request: RequestContext) -> Reply:
        """Handle `GET /copies?prefix=`: list the keys that have siblings."""
        query = parse_query(request.query, "prefix", "timeout")
        timeout = parse_timeout(query)
        negotiate_media_type(request.headers, JSON)
        clerk = self._clerk(request.principal)
        keys = await clerk.with_copies(query.get("prefix", b""), timeout=timeout)
        listed = [bytes_field("key", key) for key in keys[:PAGE_ROWS_MAX]]
        return json_reply({"keys": listed, "count": len(keys)})

    async def get(self, request: RequestContext) -> Reply:
        """Handle `GET /copies/{key}`: return the key and its siblings."""
        key, timeout = parse_key_request(request)
        timeout = request.body.remaining(timeout)
        found = await read_siblings(self._clerk(request.principal), key, timeout)
        own = row_document(ListEntry(key=key, version=found.row.version, value=found.row.value))
        copies = [
            row_document(sibling) | ({"deletion": True} if sibling.is_deletion else {})
            for sibling in found.copies
        ]
        return json_reply({"own": own, "copies": copies, "seen": found.seen})

    async def put(self, request: RequestContext) -> Reply:
        """Handle `PUT /copies/{key}?seen=`: replace the value and its siblings with one value."""
        key, seen, timeout = _parse_merge(request)
        value, _ = await read_value(request)
        clerk = self._clerk(request.principal)
        timeout = request.body.remaining(timeout)
        return _merge_reply(*await merge_seen(clerk, key, value, seen, timeout))

    async def delete(self, request: RequestContext) -> Reply:
        """Handle `DELETE /copies/{key}?seen=`: delete the siblings and keep the key's value."""
        key, seen, timeout = _parse_merge(request)
        clerk = self._clerk(request.principal)
        timeout = request.body.remaining(timeout)
        return _merge_reply(*await merge_seen(clerk, key, None, seen, timeout))


def _parse_merge(request: RequestContext) -> tuple[bytes, str, float]:
    key = parse_key(request.rest)
    query = parse_query(request.query, "seen", "timeout")
    negotiate_media_type(request.headers, JSON)
    if "seen" not in query:
        raise BadRequest(_SEEN_MISSING)
    return key, decode_text(query["seen"], "seen"), parse_timeout(query)


def _merge_reply(version: int, copies: int) -> Reply:
    return json_reply({"version": version, "merged": copies})
