"""Request parsing: keys, query parameters, headers and bodies.

A key is the part of the raw path after the route's prefix, percent-decoded once into bytes. Both
`/kv/a%2Fb` and `/kv/a/b` therefore address the key `a/b`, and `%252F` addresses the key `%2F`.
Paths are not normalized.

Parsing is strict: unknown or duplicate query parameters and JSON fields are rejected. A body that
is too long or too slow is rejected while it is still arriving.
"""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, NoReturn
from urllib.parse import parse_qsl

from shardkv.client.engine.arguments import new_ttl_ms
from shardkv.common.limits import INTEGER_MAX
from shardkv.common.types import KEEP, Keep
from shardkv.errors import InvalidArgument
from shardkv.http.limits import (
    BODIES_BYTES_MAX,
    BODY_RATE_MIN,
    BODY_SECONDS,
    FILE_SECONDS,
    TIMEOUT_SECONDS_DEFAULT,
    TIMEOUT_SECONDS_MAX,
    TIMEOUT_SECONDS_MIN,
)
from shardkv.http.message import CLOSE, Headers, Request
from shardkv.http.problems import USE_FILES_HINT, BadRequest, Problem, UnknownOption, retry_after
from shardkv.protocol.commands import IDEMPOTENCY_KEY_BYTES_MAX, IdempotencyKey
from shardkv.protocol.consistency import ONE, reading
from shardkv.util.text import quoted

JSON: Final = "application/json"
OCTETS: Final = "application/octet-stream"

_HEX: Final = re.compile(rb"%([0-9A-Fa-f]{2})?")
_PERCENT: Final = ord("%")
_BOM: Final = b"\xef\xbb\xbf"
_UTF_8: Final = re.compile(r"utf[-_]?8|(us[-_]?)?ascii")
"""The names of UTF-8 and of its subset ASCII."""
_TIMEOUT: Final = re.compile(r"[0-9]{1,5}(\.[0-9]{1,6})?", re.ASCII)
_INTEGER: Final = re.compile(r"0|[1-9][0-9]{0,18}", re.ASCII)

_RAW_BODY_HINT: Final = f"To store the body itself, send it as {OCTETS}"
TTL_HEADER_HINT: Final = (
    "to write a value with a TTL, send a header such as `Shardkv-Ttl: 60` (seconds); to change a "
    'TTL, PUT {"ttl": 60} to /ttl/KEY; /add, /batch and /txn take the JSON field "ttl"'
)


def percent_decoded(raw: bytes, what: str = "the path") -> bytes:
    """Percent-decode once. Raise `BadRequest` if a `%` lacks its two hexadecimal digits."""
    if _PERCENT not in raw:
        return raw

    def byte(match: re.Match[bytes]) -> bytes:
        digits = match[1]
        if digits is None:
            raise BadRequest(
                f"{what} contains a % that is not followed by two hexadecimal digits; encode "
                "it as %25"
            )
        return bytes.fromhex(digits.decode())

    return _HEX.sub(byte, raw)


def parse_query(raw: bytes, known: Sequence[str], lists: Sequence[str] = ()) -> dict[str, bytes]:
    """Parse a query string, in which `+` means a space.

    Raises:
        BadRequest: A parameter is not in `known`, or is duplicated without being in `lists`.
    """
    found: dict[str, bytes] = {}
    for part in raw.split(b"&"):
        if not part:
            continue
        left, _, right = part.replace(b"+", b" ").partition(b"=")
        name = percent_decoded(left, "the query").decode("utf-8", "replace")
        if name not in known:
            allowed = f"allowed parameters: {', '.join(known) or 'none'}"
            raise UnknownOption(name, f"unknown query parameter {quoted(name)}", allowed)
        if name in found and name not in lists:
            raise BadRequest(f"duplicate query parameter {quoted(name)}")
        found[name] = percent_decoded(right, f"query parameter {name}")
    return found


def query_values(raw: bytes, name: str) -> list[bytes]:
    """Return every value of a parameter that may be repeated, in a query that has been parsed."""
    pairs = parse_qsl(raw, keep_blank_values=True)
    return [value for each, value in pairs if each == name.encode()]


def decode_text(value: bytes, what: str) -> str:
    """Decode UTF-8, or raise `BadRequest`."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        raise BadRequest(f"{what} is not valid UTF-8") from None


def parse_timeout(query: Mapping[str, bytes]) -> float:
    """Return the `timeout` parameter in seconds, or the default."""
    raw = query.get("timeout")
    if raw is None:
        return TIMEOUT_SECONDS_DEFAULT
    seconds = parse_seconds(raw, "timeout")
    if not TIMEOUT_SECONDS_MIN <= seconds <= TIMEOUT_SECONDS_MAX:
        raise BadRequest(
            f"timeout must be between {TIMEOUT_SECONDS_MIN:g} and {TIMEOUT_SECONDS_MAX:g} seconds"
        )
    return seconds


@lru_cache(32)  # Clients send the same few values with every request.
def _valid_timeout(raw: bytes) -> float | None:
    try:
        return parse_timeout({"timeout": percent_decoded(raw)})
    except BadRequest:
        return None


def stated_timeout(query: bytes) -> float | None:
    """Return a raw query's timeout, if it has a valid one. The handler reports an invalid one."""
    _, found, rest = (b"&" + query).partition(b"&timeout=")
    return _valid_timeout(rest.partition(b"&")[0]) if found else None


def parse_seconds(raw: bytes, what: str) -> float:
    """Parse a parameter that holds a number of seconds."""
    text = raw.decode("utf-8", "replace")
    if not _TIMEOUT.fullmatch(text):
        raise BadRequest(f"{what} must be a number of seconds such as 2 or 0.5, not {quoted(text)}")
    return float(text)


def parse_read_options(query: Mapping[str, bytes]) -> dict[str, Any]:
    """Parse the `consistency` and `max_age` parameters into the store's arguments for a read."""
    if "consistency" not in query and "max_age" not in query:
        return {}
    age = query.get("max_age")
    max_age = None if age is None else parse_seconds(age, "max_age")
    name = decode_text(query.get("consistency", b"linearizable").lower(), "consistency")
    chosen = reading(name, max_age)
    return {"consistency": ONE if name == ONE else chosen.consistency, "max_age": max_age}


def header(headers: Headers, name: bytes) -> bytes | None:
    """Return a header's value, or None if it is absent.

    Raises:
        BadRequest: The header is duplicated. A proxy may have acted on the other value.
    """
    if headers.has_repeats and len(headers.values(name)) > 1:
        raise BadRequest(f"duplicate header {name.decode()}")
    return headers.by_name.get(name)


def list_header(headers: Headers, name: bytes) -> bytes | None:
    """Return the value of a list header, or None if it is absent.

    Multiple header lines are equivalent to a single combined line (RFC 9110, section 5.3).
    """
    if headers.has_repeats and name in headers.by_name:
        return b", ".join(headers.values(name))
    return headers.by_name.get(name)


def media_type(headers: Headers) -> str:
    """Return the body's media type in lower case without parameters, or "" if there is none.

    Raises:
        Problem: The declared charset is neither UTF-8 nor ASCII.
    """
    value = header(headers, b"content-type")
    return "" if value is None else _media_type(value)


@lru_cache(32)  # Clients send the same few values with every request.
def _media_type(value: bytes) -> str:
    name, *parameters = [part.strip() for part in value.decode("latin-1").lower().split(";")]
    for parameter in parameters:
        key, _, charset = parameter.replace(" ", "").replace('"', "").partition("=")
        # Raw bytes have no charset, but some clients add one to every media type.
        if key == "charset" and name != OCTETS and not _UTF_8.match(charset):
            detail = f"the charset must be UTF-8, not {quoted(charset)}; or send {OCTETS}"
            raise Problem(415, "unsupported-charset", detail)
    return name


def negotiate_media_type(headers: Headers, *offered: str) -> str:
    """Return the offered media type that the client prefers, or the first if it has no preference.

    Raises:
        Problem: The client accepts none of the offered types.
    """
    value = list_header(headers, b"accept")
    return offered[0] if value is None else _best_offer(value, offered)


@lru_cache(32)  # Clients send the same few values with every request.
def _best_offer(value: bytes, offered: tuple[str, ...]) -> str:
    best, best_quality = "", 0.0
    ranges = parse_qualities(value)
    for offer in offered:
        kinds = (offer, offer.split("/")[0] + "/*", "*/*")
        quality = next((q for kind in kinds for name, q in ranges if name == kind), 0.0)
        if quality > best_quality:
            best, best_quality = offer, quality
    if not best:
        raise Problem(406, "not-acceptable", f"the Accept header must allow {' or '.join(offered)}")
    return best


def accepts_gzip(headers: Headers) -> bool:
    """Return whether the client accepts gzip compression (RFC 9110, section 12.5.3)."""
    given = dict(parse_qualities(list_header(headers, b"accept-encoding") or b""))
    return given.get("gzip", given.get("x-gzip", given.get("*", 0.0))) > 0


def parse_qualities(value: bytes) -> list[tuple[str, float]]:
    """Parse an `Accept`-style header into lower-case names and q-values (0 is unacceptable)."""
    parts = value.decode("latin-1").lower().split(",")
    return [_parse_quality(part) for part in parts if part.strip()]


def _parse_quality(part: str) -> tuple[str, float]:
    name, *parameters = (piece.strip() for piece in part.split(";"))
    quality = 1.0
    for parameter in parameters:
        if parameter.startswith("q="):
            try:
                quality = min(1.0, max(0.0, float(parameter[2:])))
            except ValueError:
                quality = 0.0
    return name, quality if quality == quality else 0.0  # Treat NaN as 0.


def expect_json(headers: Headers) -> None:
    """Raise `Problem` unless the body is declared as JSON."""
    if media_type(headers) != JSON:
        detail = f"the body must be JSON and declared as such: curl -H 'Content-Type: {JSON}'"
        raise Problem(415, "unsupported-media-type", detail)


def parse_json(
    body: bytes, fields: Mapping[str, Callable[[object, str], Any]], needed: str = ""
) -> dict[str, Any]:
    """Parse a JSON object, converting each field with its function in `fields`.

    All fields except `needed` are optional. A leading byte order mark, which PowerShell writes, is
    ignored as RFC 8259, section 8.1, allows.

    Raises:
        BadRequest: The body is not a JSON object, lacks `needed`, or has an unknown, invalid or
            duplicate field.
    """
    try:
        document = _DECODER.decode(body.removeprefix(_BOM).decode())
    except UnicodeDecodeError:
        raise BadRequest("the JSON body is not valid UTF-8") from None
    except (ValueError, RecursionError) as error:
        place = f": {error}" if isinstance(error, json.JSONDecodeError) else ""
        raise BadRequest(f"the body is not valid JSON{place}") from None
    if type(document) is not dict:
        raise BadRequest(
            "the JSON body must be an object" + (needed and f' with the field "{needed}"')
        )
    given = json_fields(document, fields)
    if needed and needed not in given:
        raise BadRequest(f'the JSON body must have the field "{needed}"')
    return given


def _reject_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) != len(pairs):
        raise BadRequest("the JSON body has a duplicate field")
    return found


def _reject_constant(name: str) -> NoReturn:
    raise BadRequest(f"{name} is not valid JSON")


_DECODER: Final = json.JSONDecoder(
    object_pairs_hook=_reject_duplicates, parse_constant=_reject_constant
)


def json_fields(
    document: Mapping[str, object], fields: Mapping[str, Callable[[object, str], Any]]
) -> dict[str, Any]:
    """Convert each field with its function. Raise `BadRequest` if one is unknown or invalid."""
    for name in document:
        if name not in fields:
            allowed = f"allowed fields: {', '.join(fields)}"
            raise UnknownOption(name, f"unknown field {quoted(name)} in the JSON body", allowed)
    return {name: fields[name](value, name) for name, value in document.items()}


def json_text(value: object, what: str) -> str:
    """Validate a string field. It must be encodable as UTF-8, so lone surrogates are rejected."""
    if type(value) is not str:
        raise BadRequest(f"field {quoted(what)} must be a string")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise BadRequest(
            f"field {quoted(what)} is not valid Unicode: it has a lone surrogate"
        ) from None
    return value


def json_integer(value: object, what: str) -> int:
    """Validate an integer field in the range 0 to 2^63 - 1."""
    if type(value) is not int or not 0 <= value <= INTEGER_MAX:
        raise BadRequest(f"field {quoted(what)} must be an integer from 0 to 2^63 - 1")
    return value


def json_flag(value: object, what: str) -> bool:
    """Validate a Boolean field."""
    if type(value) is not bool:
        raise BadRequest(f"field {quoted(what)} must be true or false")
    return value


def parse_put_body(body: bytes) -> bytes:
    """Return the value from a body such as `{"value": "hello"}`."""
    try:
        value: str = parse_json(body, {"value": json_text}, "value")["value"]
    except UnknownOption as error:
        hint = f"{error.hint}. {_RAW_BODY_HINT}"
        raise UnknownOption(error.option, error.rejection, hint) from None
    except BadRequest as error:
        raise BadRequest(f"{error.detail}. {_RAW_BODY_HINT}") from None
    return value.encode()


def query_flag(query: Mapping[str, bytes], name: str) -> bool:
    """Parse a Boolean query parameter that defaults to false."""
    raw = query.get(name, b"false").lower()
    if raw not in {b"true", b"false"}:
        raise BadRequest(f"{name} must be true or false")
    return raw == b"true"


def query_integer(
    query: Mapping[str, bytes], name: str, default: int, minimum: int, maximum: int
) -> int:
    """Parse an integer query parameter in the range `minimum` to `maximum`, inclusive."""
    raw = query.get(name)
    if raw is None:
        return default
    text = raw.decode("utf-8", "replace")
    if not _INTEGER.fullmatch(text) or not minimum <= int(text) <= maximum:
        raise BadRequest(
            f"{name} must be an integer from {minimum} to {maximum}, not {quoted(text)}"
        )
    return int(text)


class BodyBudget:
    """Limits the total size of the request bodies that this node is reading."""

    def __init__(self, bytes_max: int = BODIES_BYTES_MAX) -> None:
        self._available = bytes_max

    def reserve(self, size: int) -> None:
        """Reserve `size` bytes, or raise `Problem` if that would exceed the budget."""
        if size > self._available:
            raise Problem(
                503,
                "busy",
                "too many large requests are in flight; retry later",
                (*retry_after(), *CLOSE),
            )
        self._available -= size

    def release(self, size: int) -> None:
        self._available += size


class Body:
    """The body of one request. Call `close` when the request ends.

    Args:
        reauthorize: Raises an error if the client is no longer authorized. The body can arrive long
            after the headers with which the request was authorized.

    Attributes:
        admit: If set, `read` awaits it once the whole body has arrived.
    """

    __slots__ = ("_budget", "_reauthorize", "_request", "_reserved", "admit", "admit_scan")

    def __init__(
        self, request: Request, budget: BodyBudget, reauthorize: Callable[[], Awaitable[None]]
    ) -> None:
        self._reauthorize = reauthorize
        self._request = request
        self._budget = budget
        self.admit: Callable[[], Awaitable[None]] | None = None
        self.admit_scan: Callable[[], Awaitable[None]] | None = None
        self._reserved = 0

    async def read(self, bytes_max: int) -> bytes:
        """Read the whole body.

        Raises:
            Problem: The body is longer than `bytes_max` or arrives too slowly. The rest is not
                read.
            ClientGone: The client disconnected before the end of the body.
        """
        self._check_content_length(bytes_max)
        body, is_last = await self._next_chunk(BODY_SECONDS)
        size = len(body)
        self._check_size(size, bytes_max)
        if is_last and self.admit is None:  # Most bodies arrive in a single chunk.
            return body
        pieces = [body]
        self._reserve(size)
        loop = asyncio.get_running_loop()
        until = loop.time() + BODY_SECONDS
        while not is_last:
            piece, is_last = await self._next_chunk(until + size / BODY_RATE_MIN - loop.time())
            size += len(piece)
            self._check_size(size, bytes_max)
            self._reserve(len(piece))
            pieces.append(piece)
        if self.admit is not None:
            await self.admit()
        return b"".join(pieces)

    async def pieces(self) -> AsyncIterator[bytes]:
        """Yield the body's chunks as they arrive, with no size limit.

        A slow consumer applies backpressure to the client. Each chunk must arrive within
        `FILE_SECONDS`.

        Raises:
            Problem: The body arrives too slowly.
            ClientGone: The client disconnected before the end of the body.
        """
        is_last = False
        while not is_last:
            piece, is_last = await self._next_chunk(FILE_SECONDS)
            if piece:
                yield piece

    def close(self) -> None:
        if self._reserved:
            self._budget.release(self._reserved)
            self._reserved = 0

    async def _next_chunk(self, seconds: float) -> tuple[bytes, bool]:
        """Return the next chunk of the body, and whether it is the last one."""
        try:
            piece = await self._request.receive(seconds)
        except TimeoutError:
            detail = "timed out reading the request body; the request had no effect"
            raise Problem(408, "body-too-slow", detail, CLOSE) from None
        # Read this first: more may arrive during the await below.
        is_last = self._request.is_complete
        await self._reauthorize()
        return piece, is_last

    def _check_content_length(self, bytes_max: int) -> None:
        length = header(self._request.headers, b"content-length")
        if length is not None and length.isdigit():
            self._check_size(int(length[:20]), bytes_max)

    def _check_size(self, size: int, bytes_max: int) -> None:
        if size > bytes_max:
            detail = f"the body is longer than {bytes_max} bytes; {USE_FILES_HINT}"
            raise Problem(413, "body-too-long", detail, CLOSE)

    def _reserve(self, size: int) -> None:
        self._budget.reserve(size)
        self._reserved += size


TTL: Final = b"shardkv-ttl"
_SECONDS: Final = re.compile(r"[0-9]{1,9}(\.[0-9]{1,3})?", re.ASCII)


def parse_ttl(headers: Headers) -> float | Keep | None:
    """Parse `Shardkv-Ttl`, or return None if it is absent. Raise `BadRequest` if it is invalid."""
    raw = header(headers, TTL)
    if raw is None:
        return None
    text = raw.decode("utf-8", "replace")
    if text == KEEP.value:
        return KEEP
    if not _SECONDS.fullmatch(text):
        raise BadRequest(
            f"Shardkv-Ttl must be `keep` or a number of seconds such as 60, not {quoted(text)}"
        )
    return json_new_ttl(float(text), "Shardkv-Ttl")


def json_ttl(value: object, what: str) -> float | Keep:
    """Parse an operation's `ttl` field: seconds or `keep`. Raise `BadRequest` if it is invalid."""
    return KEEP if value == KEEP.value else json_new_ttl(value, what)


def json_new_ttl(value: object, what: str) -> float:
    """Parse a TTL in seconds for an existing key. Raise `BadRequest` if it is invalid."""
    if type(value) is not int and type(value) is not float:
        raise BadRequest(f"field {quoted(what)} must be a number of seconds")
    try:
        new_ttl_ms(value)
    except InvalidArgument as error:
        raise BadRequest(str(error)) from None
    return value


_IDEMPOTENCY_KEY: Final = re.compile(rb"[\x21-\x7e]([\x20-\x7e]{0,253}[\x21-\x7e])?")


def parse_idempotency_key(headers: Headers) -> IdempotencyKey | None:
    """Parse the `Idempotency-Key` header, or return None if it is absent.

    `"order-7"` and `order-7` are the same idempotency key, because the quotes are string syntax
    (RFC 9651, section 3.3.3).

    Raises:
        BadRequest: The key is empty, too long or not printable.
    """
    given = header(headers, b"idempotency-key")
    if given is None:
        return None
    is_quoted = len(given) > 2 and given.startswith(b'"') and given.endswith(b'"')
    name = given[1:-1] if is_quoted else given
    if not _IDEMPOTENCY_KEY.fullmatch(name):
        raise BadRequest(
            f"Idempotency-Key must be 1 to {IDEMPOTENCY_KEY_BYTES_MAX} printable ASCII characters"
        )
    return IdempotencyKey.named(name)
