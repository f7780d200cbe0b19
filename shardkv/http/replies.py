"""Makes answers, and shows rows of the store in them. Pure."""

import json
from collections.abc import AsyncIterator, Callable
from json.encoder import encode_basestring as _quoted
from typing import Final, NamedTuple

from shardkv.http.problems import MEDIA_TYPE, Problem
from shardkv.http.requests import JSON, OCTETS
from shardkv.protocol.hinted_handoff import HintedWriteResult
from shardkv.types import Living, Row

Headers = tuple[tuple[bytes, bytes], ...]

_JSON_HEADERS: Final[Headers] = ((b"content-type", JSON.encode()),)
_OCTETS_HEADERS: Final[Headers] = ((b"content-type", OCTETS.encode()),)
_TEXT_HEADERS: Final[Headers] = ((b"content-type", b"text/plain; charset=utf-8"),)
_PROBLEM_HEADERS: Final[Headers] = ((b"content-type", MEDIA_TYPE.encode()),)
_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))

AS_IT_IS: Final[Headers] = ((b"x-content-type-options", b"nosniff"),)
ALWAYS: Final[Headers] = (*AS_IT_IS, (b"cache-control", b"no-store"))
"""Values come from users: so no browser may take one for a page, and no cache may keep one."""

AT_ONCE: Final[Headers] = (
    *AS_IT_IS,
    (b"cache-control", b"no-store, no-transform"),
    (b"x-accel-buffering", b"no"),
)
"""Of streams of events: no proxy on the way may gather them, nor pack them, which gathers, too."""

EVENT_STREAM: Final = "text/event-stream"
LINES: Final = "application/x-ndjson"
RETRY_MS: Final = 1000
"""After so long a browser connects again to a stream of events."""

STORED: Final = "Key-value pair stored successfully"
APPENDED: Final = "Value appended successfully"
DELETED: Final = "Key-value pair deleted successfully"
KEPT: Final = "Stored on one node until a quorum is available"


class StreamingReply(NamedTuple):
    """An answer whose body comes piece by piece."""

    media_type: str
    pieces: AsyncIterator[bytes]
    ended: Callable[[], None]  # called once, when the answer has ended
    status: int = 200
    headers: Headers = ()


class Reply(NamedTuple):
    """A whole answer."""

    status: int
    body: bytes = b""
    headers: Headers = ()
    kept: bool = False  # whether `headers` say how long caches may keep it; else they must not


def problem_reply(problem: Problem) -> Reply:
    return Reply(problem.status, problem.body(), (*_PROBLEM_HEADERS, *problem.headers))


def json_reply(document: object, status: int = 200, headers: Headers = ()) -> Reply:
    return Reply(status, _ENCODER.encode(document).encode(), (*_JSON_HEADERS, *headers))


def event_stream_retry_reply(refusal: Reply) -> Reply:
    """What a browser's `EventSource` is told in the place of a refusal for the moment.

    After any status but 200 it never connects again (HTML standard, section 9.2.3). After a stream
    that ends it does.
    """
    body = b"retry: %d\n\nevent: problem\ndata: %b\n\n" % (RETRY_MS, refusal.body)
    return Reply(200, body, ((b"content-type", EVENT_STREAM.encode()),))


def text_reply(body: bytes, headers: Headers = ()) -> Reply:
    return Reply(200, body, (*_TEXT_HEADERS, *headers))


BY_FORM: Final = (b"vary", b"accept")
"""The same key is shown as JSON and as bytes."""


def etag(version: int) -> Headers:
    """The header `ETag`: the key's version, whatever form the value is shown in, since clients read
    it as a number. None comes twice, so it is a strong validator. No answer has a part of a value,
    so the parts of two forms are never put together."""
    return ((b"etag", b'"%d"' % version),)


def key_text(key: bytes) -> str:
    """The key as text, for JSON.

    Raises:
        Problem: it is not UTF-8.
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
    """The answer to a read.

    Raises:
        Problem: the key is absent, or JSON cannot hold it or its value.
    """
    if row.value is None:
        raise Problem(404, "key-not-found", "the key does not exist")
    if form == OCTETS:
        return Reply(200, row.value, (*_OCTETS_HEADERS, *etag(row.version), BY_FORM))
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
    return Reply(200, body.encode(), (*_JSON_HEADERS, *etag(row.version), BY_FORM))


def row_with_ttl_reply(key: bytes, living: Living, form: str) -> Reply:
    """As `row_reply`, with how many seconds the key still lives: in the header `Shardkv-Ttl`, which
    is absent if it stays, and in JSON as `ttl`."""
    reply = row_reply(key, Row(living.value, living.version), form)
    left = living.remaining
    if form == JSON:
        reply = json_reply({**json.loads(reply.body), "ttl": left}, headers=etag(living.version))
    if left is None:
        return reply
    return reply._replace(headers=(*reply.headers, (b"shardkv-ttl", b"%.3f" % left)))


def written_reply(key: bytes, form: str, version: int, message: str, value: bytes | None) -> Reply:
    """The answer to a write that is done.

    Args:
        version: That the key has now; 0: it is absent.
        value: What was written, to be shown in a JSON answer; None: it is not shown.
    """
    tag = etag(version) if version else ()
    if form == OCTETS:
        return Reply(204, b"", tag)
    body = f'{{"key":{_quoted(key_text(key))}'
    if value is not None:
        body += f',"value":{_quoted(value.decode())}'
    if version:
        body += f',"version":{version}'
    return Reply(200, f'{body},"message":{_quoted(message)}}}'.encode(), (*_JSON_HEADERS, *tag))


def hinted_write_reply(
    key: bytes, form: str, taken: HintedWriteResult, message: str, value: bytes | None
) -> Reply:
    """The answer to a write that needs no majority: as ever if it is done, 202 if it is kept."""
    if not taken.kept_by:
        return written_reply(key, form, taken.version, message, value)
    headers = ((b"shardkv-kept-by", taken.kept_by.encode()),)
    if form == OCTETS:
        return Reply(202, b"", headers)
    document = {"key": key_text(key), "kept_by": taken.kept_by, "message": KEPT}
    return json_reply(document, 202, headers)
