"""Handlers for `GET /kv`, which lists keys as a page or a stream, and for `GET /count`.

A key or value that is not UTF-8 is returned as `key_base64` or `value_base64`. A stream has one
JSON object per line. Its last line reports either completion (`{"end":true,...}`) or an error
(`{"problem":...}`), so a client cannot mistake a broken connection for the end of the list.
"""

import json
from collections.abc import AsyncIterator
from typing import Any, Final

from labrpc.calls import Caller
from shardctrler.errors import ShardCtrlerError
from shardkv.common.limits import INTEGER_MAX, PAGE_ROWS_MAX
from shardkv.errors import ShardKVError
from shardkv.http.context import SESSION, RequestContext
from shardkv.http.problems import BadRequest, Problem, internal_error, problem_of
from shardkv.http.replies import (
    NDJSON,
    Reply,
    StreamingReply,
    encode_json,
    encoded_field,
    encoded_json_reply,
    json_line,
    json_reply,
)
from shardkv.http.requests import (
    JSON,
    decode_text,
    header,
    negotiate_media_type,
    parse_read_options,
    query_flag,
    query_integer,
)
from shardkv.protocol.lists import ListEntry

_PIECE_BYTES: Final = 64 * 1024
"""Lines are buffered until they reach this size, and then sent together."""


async def list_(request: RequestContext) -> Reply | StreamingReply:
    """Handle `GET /kv`."""
    query = request.query
    options: dict[str, Any] = {
        **_range_options(request, "listing"),
        "reverse": query_flag(query, "reverse"),
        "delimiter": query.get("delimiter"),
        "after": query.get("after"),
        "values": query_flag(query, "values"),
    }
    limit, token = query_integer(query, "limit", 0, 1, INTEGER_MAX), query.get("token")
    if negotiate_media_type(request.headers, JSON, NDJSON) == NDJSON:
        if token is not None:
            raise BadRequest("a streamed list does not accept a token; use after=KEY")
        rows = request.store.list(limit=limit or None, timeout=request.timeout, **options)
        request.until_end().enter_context(request.state.listings)
        # Fetch the first key up front, so that an early error gets its status.
        return StreamingReply(NDJSON, _iter_lines(await anext(rows, None), rows))
    page = await request.store.list_page(
        token=None if token is None else decode_text(token, "token"),
        limit=min(limit or PAGE_ROWS_MAX, PAGE_ROWS_MAX),
        timeout=request.remaining,
        **options,
    )

    def encode() -> Reply:
        keys = ",".join(map(_entry_json, page.rows)).encode()
        return encoded_json_reply(b'{"keys":[%b],"token":%b}' % (keys, encode_json(page.token)))

    return await request.state.encoding.run(encode, Caller(request.client))


async def count(request: RequestContext) -> Reply:
    """Handle `GET /count`."""
    options = _range_options(request, "counting")
    negotiate_media_type(request.headers, JSON)
    return json_reply({"count": await request.store.count(timeout=request.remaining, **options)})


def _range_options(request: RequestContext, action: str) -> dict[str, Any]:
    """Return the store's arguments that select the keys and the consistency."""
    if header(request.headers, SESSION) is not None:
        raise BadRequest(f"{action} keys over HTTP does not support sessions")
    query = request.query
    bounds = {name: query[name] for name in ("prefix", "start", "end") if name in query}
    return bounds | parse_read_options(query)


async def _iter_lines(
    first: ListEntry | None, rows: AsyncIterator[ListEntry]
) -> AsyncIterator[bytes]:
    count = 0
    lines: list[bytes] = []
    size = 0
    try:
        row = first
        while row is not None:
            line = f"{_entry_json(row)}\n".encode()
            lines.append(line)
            count, size = count + 1, size + len(line)
            if size >= _PIECE_BYTES:
                yield b"".join(lines)
                lines, size = [], 0
            row = await anext(rows, None)
        lines.append(json_line({"end": True, "keys": count}))
    except (Problem, ShardKVError, ShardCtrlerError) as error:
        lines.append(json_line({"problem": json.loads(problem_of(error).body())}))
    except Exception:
        lines.append(json_line({"problem": json.loads(internal_error().body())}))
        yield b"".join(lines)
        raise
    yield b"".join(lines)


def _entry_json(row: ListEntry) -> str:
    """Encode `row_fields`, and mark common prefixes. Outside listings, version 0 means absent.

    A JSON encoder takes three times as long for each row.
    """
    key, version, value = row
    if value is not None:
        rest = f",{encoded_field('value', value)}"
    else:
        rest = ',"is_prefix":true' if row.is_prefix else ""
    return f'{{{encoded_field("key", key)},"version":{version}{rest}}}'
