"""Handlers for deleting many keys: `DELETE /kv` for a prefix or range, `POST /delete` for a list.

A range delete can take minutes. With `Accept: application/x-ndjson`, the response is a stream of
running totals whose last line reports either completion (`"end":true`) or a problem, as for a list.
The delete stops if the client disconnects or loses its permission.
"""

from collections.abc import AsyncIterator

from shardkv.client.range_delete import selected_range
from shardkv.errors import ShardKVError
from shardkv.frontend.principal import StoreOf
from shardkv.frontend.range_deletes import RunningDelete
from shardkv.http.limits import BATCH_BODY_BYTES_MAX
from shardkv.http.listing import bytes_field, query_flag
from shardkv.http.replies import NDJSON, Reply, StreamingReply, json_line, json_reply
from shardkv.http.requests import (
    JSON,
    RequestContext,
    negotiate_media_type,
    parse_query,
    parse_timeout,
    read_json_request,
)
from shardkv.http.transactions import json_keys


class DeleteHandlers:
    """Handlers for `DELETE /kv` and `POST /delete`."""

    def __init__(self, clerk: StoreOf) -> None:
        self._clerk = clerk

    async def delete_range(self, request: RequestContext) -> Reply | StreamingReply:
        query = parse_query(
            request.query, "prefix", "start", "end", "all_keys", "dry_run", "timeout"
        )
        keys = selected_range(
            query.get("prefix"),
            query.get("start"),
            query.get("end"),
            all_keys=query_flag(query, "all_keys"),
            flag="all_keys=true",
        )
        form = negotiate_media_type(request.headers, JSON, NDJSON)
        store, timeout = self._clerk(request.principal), parse_timeout(query)
        if query_flag(query, "dry_run"):
            count = await keys.count_in(store, timeout)
            await request.principal.ensure_authorized()
            return json_reply({"would_delete": count})
        running = RunningDelete(store, keys, timeout)
        try:
            async with request.body.while_connected(), request.principal.while_authorized():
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
        return StreamingReply(NDJSON, _progress_lines(running), running.stop)

    async def delete_many(self, request: RequestContext) -> Reply:
        known = {"keys": json_keys}
        fields, timeout = await read_json_request(request, BATCH_BODY_BYTES_MAX, known, "keys")
        existed = await self._clerk(request.principal).delete_many(fields["keys"], timeout=timeout)
        rows = [{**bytes_field("key", key), "existed": found} for key, found in existed.items()]
        return json_reply({"deleted": sum(existed.values()), "keys": rows})


async def _progress_lines(running: RunningDelete) -> AsyncIterator[bytes]:
    """Yield the lines of a streamed delete. The application turns an error into the last line."""
    while not await running.wait():
        yield json_line({"deleted": running.deleted})
    yield json_line({"end": True, "deleted": running.deleted})
