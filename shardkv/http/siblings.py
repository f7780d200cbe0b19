"""Handlers for `/copies`, which exposes siblings: the values of conflicting hinted writes.

See `shardkv/client/siblings.py`.
"""

from typing import Final

from shardkv.client.siblings import merge_seen, siblings
from shardkv.http.keys import value_of
from shardkv.http.listing import bytes_field, row_document
from shardkv.http.problems import BadRequest
from shardkv.http.replies import Reply, json_reply
from shardkv.http.requests import (
    JSON,
    RequestContext,
    key_of,
    negotiate_media_type,
    query_of,
    text_of,
    timeout_of,
)
from shardkv.limits import PAGE_ROWS_MAX
from shardkv.node.auth.principal import ClerkOf
from shardkv.protocol.lists import Listed

_NOT_SEEN: Final = "the query parameter seen is missing; get its value from GET /copies/KEY"


class SiblingHandlers:
    """Handlers for `/copies`.

    Args:
        clerk: Returns the node's clerk, or raises `Problem`.
    """

    def __init__(self, clerk: ClerkOf) -> None:
        self._clerk = clerk

    async def keys(self, request: RequestContext) -> Reply:
        """Handle `GET /copies?prefix=`: list the keys that have siblings."""
        query = query_of(request.query, "prefix", "timeout")
        timeout = timeout_of(query)
        negotiate_media_type(request.headers, JSON)
        keys = await self._clerk(request.by).with_copies(query.get("prefix", b""), timeout=timeout)
        some = [bytes_field("key", key) for key in keys[:PAGE_ROWS_MAX]]
        return json_reply({"keys": some, "count": len(keys)})

    async def get(self, request: RequestContext) -> Reply:
        """Handle `GET /copies/{key}`: return the key and its siblings."""
        key, timeout = key_of(request.rest), timeout_of(query_of(request.query, "timeout"))
        negotiate_media_type(request.headers, JSON)
        found = await siblings(self._clerk(request.by), key, timeout)
        own = row_document(Listed(key=key, version=found.row.version, value=found.row.value))
        copies = [
            row_document(copy) | ({"deletion": True} if copy.is_deletion else {})
            for copy in found.copies
        ]
        return json_reply({"own": own, "copies": copies, "seen": found.seen})

    async def put(self, request: RequestContext) -> Reply:
        """Handle `PUT /copies/{key}?seen=`: replace the value and its siblings with one value."""
        key, seen, timeout = _merge_of(request)
        value, _ = await value_of(request)
        return _merged(*await merge_seen(self._clerk(request.by), key, value, seen, timeout))

    async def delete(self, request: RequestContext) -> Reply:
        """Handle `DELETE /copies/{key}?seen=`: delete the siblings and keep the key's value."""
        key, seen, timeout = _merge_of(request)
        return _merged(*await merge_seen(self._clerk(request.by), key, None, seen, timeout))


def _merge_of(request: RequestContext) -> tuple[bytes, str, float]:
    key, query = key_of(request.rest), query_of(request.query, "seen", "timeout")
    negotiate_media_type(request.headers, JSON)
    if "seen" not in query:
        raise BadRequest(_NOT_SEEN)
    return key, text_of(query["seen"], "seen"), timeout_of(query)


def _merged(version: int, copies: int) -> Reply:
    return json_reply({"version": version, "merged": copies})
