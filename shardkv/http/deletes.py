"""Handlers for deleting many keys: `DELETE /kv` for a prefix or range, `POST /delete` for a list.

A range delete can take minutes. With `Accept: application/x-ndjson`, the response is a stream of
running totals whose last line reports either completion (`"end":true`) or a problem, as for a list.
The delete stops if the client disconnects or loses its permission.
"""

import json
from collections.abc import AsyncIterator

from shardkv.client.range_delete import selected_range
from shardkv.errors import ShardKVError
from shardkv.http.limits import BATCH_BODY_BYTES_MAX
from shardkv.http.listing import bytes_field, query_flag
from shardkv.http.replies import LINES, Reply, StreamingReply, json_reply
from shardkv.http.requests import (
    JSON,
    RequestContext,
    expect_json,
    json_of,
    negotiate_media_type,
    query_of,
    timeout_of,
)
from shardkv.http.transactions import json_keys
from shardkv.node.auth.principal import ClerkOf
from shardkv.node.range_deletes import RunningDelete


class DeleteHandlers:
    """Handlers for `DELETE /kv` and `POST /delete`."""

    def __init__(self, clerk: ClerkOf) -> None:
        self._clerk = clerk

    async def range_(self, request: RequestContext) -> Reply | StreamingReply:
        query = query_of(request.query, "prefix", "start", "end", "all_keys", "dry_run", "timeout")
        keys = selected_range(
            query.get("prefix"),
            query.get("start"),
            query.get("end"),
            all_keys=query_flag(query, "all_keys"),
            flag="all_keys=true",
        )
        form = negotiate_media_type(request.headers, JSON, LINES)
        store, timeout = self._clerk(request.by), timeout_of(query)
        if query_flag(query, "dry_run"):
            count = await keys.count_in(store, timeout)
            await request.by.still()
            return json_reply({"would_delete": count})
        running = RunningDelete(store, keys, timeout)
        try:
            async with request.body.staying(), request.by.waiting():
                # Even a stream waits once, so that an early error gets its own status.
                while not await running.wait() and form == JSON:
                    pass
        except BaseException as error:
            running.stop()
            if isinstance(error, ShardKVError):
                error.deleted = running.deleted
            raise
        if form == JSON:
            return json_reply({"deleted": running.deleted})
        return StreamingReply(LINES, _totals(running), running.stop)

    async def many(self, request: RequestContext) -> Reply:
        timeout = timeout_of(query_of(request.query, "timeout"))
        negotiate_media_type(request.headers, JSON)
        expect_json(request.headers)
        fields = json_of(await request.body.read(BATCH_BODY_BYTES_MAX), {"keys": json_keys}, "keys")
        existed = await self._clerk(request.by).delete_many(fields["keys"], timeout=timeout)
        rows = [{**bytes_field("key", key), "existed": found} for key, found in existed.items()]
        return json_reply({"deleted": sum(existed.values()), "keys": rows})


async def _totals(running: RunningDelete) -> AsyncIterator[bytes]:
    """Yield the lines of a streamed delete. The application turns an error into the last line."""
    while not await running.wait():
        yield _line({"deleted": running.deleted})
    yield _line({"end": True, "deleted": running.deleted})


def _line(document: dict[str, int]) -> bytes:
    return json.dumps(document, separators=(",", ":")).encode() + b"\n"
