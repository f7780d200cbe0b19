"""Construction of HTTP responses, including those that carry keys and values."""

import json
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import ExitStack
from json.encoder import encode_basestring as _quoted
from typing import Final, NamedTuple

from shardkv.common.types import Row, RowWithTtl
from shardkv.http.problems import MEDIA_TYPE, Problem, key_not_found
from shardkv.http.requests import JSON, OCTETS
from shardkv.protocol.hinted_handoff import HintedWriteResult

Headers = tuple[tuple[bytes, bytes], ...]

_JSON_HEADERS: Final[Headers] = ((b"content-type", JSON.encode()),)
_OCTETS_HEADERS: Final[Headers] = ((b"content-type", OCTETS.encode()),)
_TEXT_HEADERS: Final[Headers] = ((b"content-type", b"text/plain; charset=utf-8"),)
_PROBLEM_HEADERS: Final[Headers] = ((b"content-type", MEDIA_TYPE.encode()),)
_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))

NO_SNIFF: Final[Headers] = ((b"x-content-type-options", b"nosniff"),)
DEFAULT_HEADERS: Final[Headers] = (*NO_SNIFF, (b"cache-control", b"no-store, no-transform"))
"""Default headers. Values are user data, so browsers must not sniff them, nor caches store them.

A proxy that compresses a response also weakens its ETag, which `If-Match` then never matches.
"""

EVENT_STREAM_HEADERS: Final[Headers] = (*DEFAULT_HEADERS, (b"x-accel-buffering", b"no"))
"""Headers for event streams. Proxies must not buffer them, or compress them, which also buffers."""

EVENT_STREAM: Final = "text/event-stream"
NDJSON: Final = "application/x-ndjson"
RETRY_MS: Final = 1000
"""Delay before a browser reconnects to an event stream."""

STORED: Final = "Key-value pair stored successfully"
APPENDED: Final = "Value appended successfully"
DELETED: Final = "Key-value pair deleted successfully"
HINTED: Final = "Stored on one node until a quorum is available"


class StreamingReply(NamedTuple):
    """A response whose body is sent in chunks."""

    media_type: str
    pieces: AsyncIterator[bytes]
    status: int = 200
    headers: Headers = ()
    cleanup: ExitStack | None = None  # Set by the application; see `RequestContext.until_end`.


class Reply(NamedTuple):
    """A complete response."""

    status: int
    body: bytes = b""
    headers: Headers = ()
    cacheable: bool = False  # Whether `headers` set a cache policy. If not, caching is disabled.


def encode_json(document: object) -> bytes:
    """Encode a document as compact JSON, which contains no line breaks."""
    return _ENCODER.encode(document).encode()


def json_line(document: object) -> bytes:
    return encode_json(document) + b"\n"


def problem_reply(problem: Problem) -> Reply:
    return Reply(problem.status, problem.body(), (*_PROBLEM_HEADERS, *problem.headers))


def json_reply(document: object, status: int = 200, headers: Headers = ()) -> Reply:
    return encoded_json_reply(encode_json(document), status, headers)


def encoded_json_reply(body: bytes, status: int = 200, headers: Headers = ()) -> Reply:
    return Reply(status, body, (*_JSON_HEADERS, *headers))


def event_stream_retry_reply(refusal: Reply) -> Reply:
    """Wrap a temporary error in an event stream, so that a browser's `EventSource` retries.

    `EventSource` never reconnects after a status other than 200 (HTML standard, section 9.2.3), but
    it does reconnect after a stream ends.
    """
    body = b"retry: %d\n\nevent: problem\ndata: %b\n\n" % (RETRY_MS, refusal.body)
    return Reply(200, body, ((b"content-type", EVENT_STREAM.encode()),))


def text_reply(body: bytes, headers: Headers = ()) -> Reply:
    return Reply(200, body, (*_TEXT_HEADERS, *headers))


VARY_ACCEPT: Final = (b"vary", b"accept")
"""A key has two representations, JSON and raw bytes, selected by `Accept`."""


def etag(version: int) -> Headers:
    """Return the `ETag` header for a key version.

    The tag is the same for every representation, because clients parse it as a number. It is a
    strong validator because versions are never reused. Values do not support range requests, so a
    client can never combine parts of different representations.
    """
    return ((b"etag", b'"%d"' % version),)


def key_text(key: bytes) -> str:
    """Decode a key for use in JSON.

    Raises:
        Problem: The key is not valid UTF-8.
    """
    try:
        return key.decode()
    except UnicodeDecodeError:
        raise Problem(
            406,
            "key-not-text",
            f"the key is not valid UTF-8, so it cannot be returned as JSON; request {OCTETS}",
        ) from None


def row_reply(key: bytes, row: Row, form: str) -> Reply:
    """Return the response to a read.

    Raises:
        Problem: The key does not exist, or the key or value cannot be represented in JSON.
    """
    if row.value is None:
        raise key_not_found()
    if form == OCTETS:
        return Reply(200, row.value, (*_OCTETS_HEADERS, *etag(row.version), VARY_ACCEPT))
    name = key_text(key)
    try:
        value = row.value.decode()
    except UnicodeDecodeError:
        raise Problem(
            406,
            "value-not-text",
            f"the value is not valid UTF-8, so it cannot be returned as JSON; request {OCTETS}",
        ) from None
    # Formatting the fields directly takes a third of the time that `json_reply` needs.
    body = f'{{"key":{_quoted(name)},"value":{_quoted(value)},"version":{row.version}}}'
    return Reply(200, body.encode(), (*_JSON_HEADERS, *etag(row.version), VARY_ACCEPT))


def row_with_ttl_reply(key: bytes, row_with_ttl: RowWithTtl, form: str) -> Reply:
    """Return the response of `row_reply` with the remaining TTL in seconds.

    The TTL is in the JSON field `ttl` and in the `Shardkv-Ttl` header. The header is omitted if the
    key does not expire.
    """
    reply = row_reply(key, Row(row_with_ttl.value, row_with_ttl.version), form)
    remaining = row_with_ttl.remaining
    if form == JSON:
        reply = json_reply(
            {**json.loads(reply.body), "ttl": remaining}, headers=etag(row_with_ttl.version)
        )
    if remaining is None:
        return reply
    return reply._replace(headers=(*reply.headers, (b"shardkv-ttl", b"%.3f" % remaining)))


def written_reply(
    key: bytes, form: str, result: HintedWriteResult, message: str, value: bytes | None = None
) -> Reply:
    """Return the response to a successful write, whose status is 202 if the write was hinted.

    Args:
        value: The written value to echo in a JSON response, or None to omit it.
    """
    version, holder = result
    if holder:
        headers = ((b"shardkv-kept-by", holder.encode()),)
        if form == OCTETS:
            return Reply(202, b"", headers)
        return json_reply(
            {"key": key_text(key), "kept_by": holder, "message": HINTED}, 202, headers
        )
    tag = etag(version) if version else ()
    if form == OCTETS:
        return Reply(204, b"", tag)
    body = f'{{"key":{_quoted(key_text(key))}'
    if value is not None:
        body += f',"value":{_quoted(value.decode())}'
    if version:
        body += f',"version":{version}'
    return Reply(200, f'{body},"message":{_quoted(message)}}}'.encode(), (*_JSON_HEADERS, *tag))


def encoded_field(name: str, data: bytes) -> str:
    """Return `text_fields` as JSON text, without braces."""
    try:
        return f'"{name}":{_quoted(data.decode())}'
    except UnicodeDecodeError:
        return f'"{name}_base64":"{b64encode(data).decode()}"'
