"""Handlers for deleting many keys: `DELETE /kv` for a prefix or range, `POST /delete` for a list.

A range delete can take minutes. With `Accept: application/x-ndjson`, the response is a stream of
running totals whose last line reports either completion (`"end":true`) or a problem, as for a list.
The delete stops if the client disconnects or loses its permission.
"""

from collections.abc import AsyncIterator

from shardkv.client.range_delete import selected_range
from shardkv.errors import ShardKVError
from shardkv.frontend.writes import RunningDelete
from shardkv.http.context import RequestContext
from shardkv.http.disconnects import CancelOnDisconnect
from shardkv.http.limits import BATCH_BODY_BYTES_MAX
from shardkv.http.replies import NDJSON, Reply, StreamingReply, json_line, json_reply
from shardkv.http.requests import JSON, negotiate_media_type, query_flag
from shardkv.http.transactions import json_keys
from shardkv.util.text import text_fields


async def delete_range(request: RequestContext) -> Reply | StreamingReply:
    query = request.query
    keys = selected_range(
        query.get("prefix"),
        query.get("start"),
        query.get("end"),
        all_keys=query_flag(query, "all_keys"),
        flag="all_keys=true",
    )
    form = negotiate_media_type(request.headers, JSON, NDJSON)
    store, timeout = request.store, request.timeout
    if query_flag(query, "dry_run"):
        count = await keys.count_in(store, timeout)
        await request.principal.ensure_authorized()
        return json_reply({"would_delete": count})
    running = RunningDelete(store, keys, timeout)
    request.until_end().callback(running.stop)
    request.raw.discard_body()
    try:
        with CancelOnDisconnect(request.raw):
            async with request.principal.while_authorized():
                # Even a stream waits once, so that an early error gets its own status.
                while not await running.wait() and form == JSON:
                    pass
    except ShardKVError as error:
        error.deleted = running.deleted
        raise
    if form == JSON:
        return json_reply({"deleted": running.deleted})
    return StreamingReply(NDJSON, _progress_lines(running))


async def delete_many(request: RequestContext) -> Reply:
    fields = await request.read_json(BATCH_BODY_BYTES_MAX, {"keys": json_keys}, "keys")
    existed = await request.store.delete_many(fields["keys"], timeout=request.remaining)
    rows = [{**text_fields("key", key), "existed": found} for key, found in existed.items()]
    return json_reply({"deleted": sum(existed.values()), "keys": rows})


async def _progress_lines(running: RunningDelete) -> AsyncIterator[bytes]:
    """Yield the lines of a streamed delete. The application turns an error into the last line."""
    while not await running.wait():
        yield json_line({"deleted": running.deleted})
    yield json_line({"end": True, "deleted": running.deleted})
