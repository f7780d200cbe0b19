"""Key watches: streaming with `GET /watch`, and long polling with `GET /kv/{key}?wait=`.

A stream has a `change` event for each changed key, with the key's latest state as JSON. The `ready`
event signals that the watch has started and that the existing keys, if requested, have all been
sent. A stream that the node ends has a `problem` event last, and no `ready` if the listing was cut
short.

A browser that loses its connection reconnects with `Last-Event-ID`, possibly to another node. A
watch is a comparison with the versions that it has reported, and no node has those any more. The
new stream therefore starts with `reset` and sends every key again.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from shardkv.client.engine.inner_forms import value_row
from shardkv.client.watches import Watch, split_changes
from shardkv.common.coordination import Change
from shardkv.common.limits import KIB
from shardkv.common.types import KeyVersion, Row
from shardkv.errors import Closed, Unavailable
from shardkv.frontend.authorized_store import Store, store_internals
from shardkv.http.conditions import Condition
from shardkv.http.context import RequestContext
from shardkv.http.problems import BadRequest
from shardkv.http.replies import EVENT_STREAM, RETRY_MS, StreamingReply, encode_json
from shardkv.http.requests import header, query_flag
from shardkv.util.text import row_fields

KEEPALIVE_SECONDS: Final = 10.0
"""A keepalive is sent after this long without a change."""
CHANGE_BATCH_SIZE: Final = 100
PART_BYTES: Final = 256 * KIB
"""Approximate maximum size of the changes sent in one write, because a client may be slow."""
READY: Final = b"event: ready\nid: 1\ndata: {}\n\n"
RESET: Final = b"event: reset\ndata: {}\n\n"
_START: Final = b"retry: %d\nid: 0\n\n" % RETRY_MS
"""The only purpose of the event IDs is to make a client send `Last-Event-ID`."""


async def stream(request: RequestContext) -> StreamingReply:
    """Handle `GET /watch?prefix=` and `GET /watch?key=`."""
    query = request.query
    is_resumed = header(request.headers, b"last-event-id") is not None
    existing = query_flag(query, "existing") or is_resumed
    prefix, key = query.get("prefix", b""), query.get("key")
    if key is not None and prefix:
        raise BadRequest("specify either prefix or key, not both")
    state, store = request.state, request.store
    request.until_end().enter_context(state.watches)
    watch = await store.watch(prefix, key=key, existing=existing, timeout=request.timeout)
    state.open_watches[watch] = None
    request.until_end().callback(state.open_watches.pop, watch)
    return StreamingReply(EVENT_STREAM, _stream_events(watch, key, is_resumed))


async def _stream_events(watch: Watch, key: bytes | None, is_resumed: bool) -> AsyncIterator[bytes]:
    async with watch:
        yield _START + RESET if is_resumed else _START
        try:
            missing = key if is_resumed else None
            while changes := await watch.initial_batch(CHANGE_BATCH_SIZE):
                missing = None
                for part in split_changes(changes, PART_BYTES):
                    yield b"".join(map(_encode_event, part))
            if missing is not None:
                yield _encode_event(Change(missing, None, KeyVersion(0)))
            yield READY
            while True:
                try:
                    async with asyncio.timeout(KEEPALIVE_SECONDS):
                        changes = await watch.next_batch(CHANGE_BATCH_SIZE)
                except TimeoutError:
                    yield b": still here\n\n"
                    continue
                for part in split_changes(changes, PART_BYTES):
                    yield b"".join(map(_encode_event, part))
        except Closed:
            raise Unavailable("this node is shutting down; reconnect") from None


async def wait_for_change(
    store: Store, key: bytes, condition: Condition, seconds: float, timeout: float
) -> Row:
    """Wait until the key is deleted or has a version that `condition` awaits, and return it.

    After `seconds`, return the key's current state.
    """
    until = asyncio.get_running_loop().time() + seconds
    row = value_row(key, await store_internals(store).read_row(key, timeout))
    if condition.ends_long_poll(row.version):
        return row
    async with store.watch(key=key, timeout=timeout) as watch:
        row = value_row(key, await store_internals(store).read_row(key, timeout))
        while not condition.ends_long_poll(row.version):
            try:
                async with asyncio.timeout_at(until):
                    (change,) = await watch.next_batch(1)
            except TimeoutError:
                return row
            row = Row(change.value, change.version)
        return row


def _encode_event(change: Change) -> bytes:
    document = row_fields(change.key, change.version, change.value)
    return b"event: change\ndata: %b\n\n" % encode_json(document)
