"""Handlers for `GET /kv`, which lists keys as a page or a stream, and for `GET /count`.

A key or value that is not UTF-8 is returned as `key_base64` or `value_base64`. A stream has one
JSON object per line. Its last line reports either completion (`{"end":true,...}`) or an error
(`{"problem":...}`), so a client cannot mistake a broken connection for the end of the list.
"""

import json
from base64 import b64encode
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final

from labrpc.admission.time_slice import TimeSlice
from labrpc.calls import Caller
from shardctrler.errors import ShardCtrlerError
from shardkv.common.limits import INTEGER_MAX, PAGE_ROWS_MAX
from shardkv.errors import ShardKVError
from shardkv.frontend.principal import StoreOf
from shardkv.http.keys import SESSION
from shardkv.http.limits import LISTINGS_MAX
from shardkv.http.problems import (
    BadRequest,
    Problem,
    internal_error,
    overloaded,
    problem_of,
)
from shardkv.http.replies import NDJSON, Reply, StreamingReply, json_line, json_reply
from shardkv.http.requests import (
    JSON,
    RequestContext,
    decode_text,
    header,
    negotiate_media_type,
    parse_query,
    parse_read_options,
    query_integer,
)
from shardkv.protocol.lists import ListEntry

_PIECE_BYTES: Final = 16 * 1024
"""Lines are buffered until they reach this size, and then sent together."""


class ListHandler:
    """Handlers for `GET /kv` and `GET /count`.

    Args:
        encoding: The time for encoding responses that may be large.
    """

    def __init__(self, clerk: StoreOf, encoding: TimeSlice) -> None:
        self._clerk = clerk
        self._encoding = encoding
        self._streams = 0

    async def list_(self, request: RequestContext) -> Reply | StreamingReply:
        query = parse_query(
            request.query,
            *("prefix", "start", "end", "reverse", "delimiter"),
            *("after", "limit", "token", "values"),
            *("consistency", "max_age", "timeout"),
        )
        consistency, max_age, timeout = parse_read_options(query)
        values = query_flag(query, "values")
        form = negotiate_media_type(request.headers, JSON, NDJSON)
        if header(request.headers, SESSION) is not None:
            raise BadRequest("listing keys over HTTP does not support sessions")
        prefix, after = query.get("prefix", b""), query.get("after")
        start = query.get("start")
        end = query.get("end")
        delimiter = query.get("delimiter")
        reverse = query_flag(query, "reverse")
        clerk = self._clerk(request.principal)
        if form == NDJSON:
            if "token" in query:
                raise BadRequest("a streamed list does not accept a token; use after=KEY")
            limit = query_integer(query, "limit", 0, 1, INTEGER_MAX) or None
            rows = clerk.list(
                prefix,
                start=start,
                end=end,
                reverse=reverse,
                delimiter=delimiter,
                after=after,
                limit=limit,
                values=values,
                consistency=consistency,
                max_age=max_age,
                timeout=timeout,
            )
            return await self._stream(rows)
        token = query.get("token")
        page = await clerk.list_page(
            prefix,
            start=start,
            end=end,
            reverse=reverse,
            delimiter=delimiter,
            after=after,
            token=None if token is None else decode_text(token, "token"),
            limit=min(query_integer(query, "limit", PAGE_ROWS_MAX, 1, INTEGER_MAX), PAGE_ROWS_MAX),
            values=values,
            consistency=consistency,
            max_age=max_age,
            timeout=request.body.remaining(timeout),
        )

        def encode() -> Reply:
            keys = [_entry_json(row) for row in page.rows]
            return json_reply({"keys": keys, "token": page.token})

        return await self._encoding.run(encode, Caller(request.client))

    async def count(self, request: RequestContext) -> Reply:
        query = parse_query(
            request.query, "prefix", "start", "end", "consistency", "max_age", "timeout"
        )
        consistency, max_age, timeout = parse_read_options(query)
        negotiate_media_type(request.headers, JSON)
        if header(request.headers, SESSION) is not None:
            raise BadRequest("counting keys over HTTP does not support sessions")
        keys = await self._clerk(request.principal).count(
            query.get("prefix", b""),
            start=query.get("start"),
            end=query.get("end"),
            consistency=consistency,
            max_age=max_age,
            timeout=request.body.remaining(timeout),
        )
        return json_reply({"count": keys})

    async def _stream(self, rows: AsyncIterator[ListEntry]) -> StreamingReply:
        """Stream a list, fetching the first key up front so that an early error gets its status."""
        if self._streams >= LISTINGS_MAX:
            raise overloaded(LISTINGS_MAX, "streamed lists")
        self._streams += 1
        try:
            first = await anext(rows, None)
        except BaseException:
            self._streams -= 1
            raise
        return StreamingReply(NDJSON, self._iter_lines(first, rows), self._on_stream_closed)

    def _on_stream_closed(self) -> None:
        self._streams -= 1

    async def _iter_lines(
        self, first: ListEntry | None, rows: AsyncIterator[ListEntry]
    ) -> AsyncIterator[bytes]:
        count = 0
        lines: list[bytes] = []
        size = 0
        try:
            row = first
            while row is not None:
                line = json_line(_entry_json(row))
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


def _entry_json(row: ListEntry) -> dict[str, Any]:
    """Like `row_document`, but mark common prefixes. Outside listings, version 0 means absent."""
    document = row_document(row)
    if row.is_prefix:
        document["is_prefix"] = True
    return document


def row_document(row: ListEntry) -> dict[str, Any]:
    """Return one list entry as a JSON object."""
    document: dict[str, Any] = {**bytes_field("key", row.key), "version": row.version}
    if row.value is not None:
        document |= bytes_field("value", row.value)
    return document


def bytes_field(name: str, data: bytes) -> dict[str, str]:
    """Return a JSON field `name` for UTF-8 data, or `name_base64` for other data."""
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": b64encode(data).decode()}


def query_flag(query: Mapping[str, bytes], name: str) -> bool:
    """Parse a Boolean query parameter that defaults to false."""
    raw = query.get(name, b"false").lower()
    if raw not in {b"true", b"false"}:
        raise BadRequest(f"{name} must be true or false")
    return raw == b"true"
