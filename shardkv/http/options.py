"""The options of a write route, and the rejection of options that are sent in the wrong place.

An option that guards a write must take effect or fail the request. A route's OpenAPI specification
says whether each of its options is a query parameter, a header or a field of the JSON body. The
parsers in `requests.py` reject unknown parameters and fields. This module covers the two places
that a handler never looks at: headers that are named after an option, and the body of a route that
takes none. It also tells the client where a rejected option belongs.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from shardkv.http.conditions import check_write
from shardkv.http.message import Headers
from shardkv.http.problems import BadRequest, UnknownOption
from shardkv.http.requests import JSON, TTL_HEADER_HINT
from shardkv.http.schemas import COMPONENTS

GUARDS: Final = (
    "dry_run", "if_version", "if_match", "if_none_match", "if_unmodified_since", "cas",
    "idempotency_key", "once", "ttl", "ttl_seconds", "keep_ttl", "shardkv_ttl",
)  # fmt: skip
"""The names of safety options in this API or the store's other APIs, which no write may ignore.

Names that proxies and applications use for other purposes, such as `request_id` and `version`, do
not belong here.
"""

_SYNONYMS: Final = {
    ("ifmatch", "ifversion", "version", "cas", "ifnonematch"): (
        'to make a write to /kv/KEY conditional, send a header such as `If-Match: "3"`'
    ),
    ("shardkvttl", "ttl", "ttlseconds", "keepttl", "ex", "expire", "expires"): TTL_HEADER_HINT,
    ("idempotencykey", "once", "requestid"): (
        "to make a write to /kv/KEY idempotent, send the header `Idempotency-Key: NAME`"
    ),
}
"""The normalized names of one option, with a hint for routes that do not have it."""
_NO_DRY_RUN: Final = (
    "only DELETE /kv?prefix=... and cluster changes take the query parameter dry_run"
)
_EXAMPLES: Final = {
    "If-Match": '`If-Match: "3"`',
    "If-None-Match": "`If-None-Match: *`",
    "Idempotency-Key": "`Idempotency-Key: NAME`",
    "Shardkv-Ttl": "`Shardkv-Ttl: 60`",
    "ttl": '{"ttl": 60}',
}
_EMPTY_BODY: Final = re.compile(rb'(\xef\xbb\xbf)?\s*+(\{\s*+\}|\[\s*+\]|null|"")?\s*+')
"""What clients send if they must send a body but have nothing to say."""
_WORD: Final = re.compile(rb"[A-Za-z][A-Za-z_-]*")
_SEARCHED_BYTES: Final = 4096


class WriteOptions:
    """The options of one write route.

    Args:
        spec: The route's OpenAPI operation.
        instead: A hint on how to get the effect of a safety option that the route does not have.

    Attributes:
        has_body: Whether the route takes a body.
    """

    def __init__(self, spec: Mapping[str, Any], instead: str) -> None:
        parameters = spec.get("parameters", ())
        self._instead = instead
        self._query = [each["name"] for each in parameters if each["in"] == "query"]
        headers = [each["name"] for each in parameters if each["in"] == "header"]
        body = spec.get("requestBody", {}).get("content", {}).get(JSON, {}).get("schema", {})
        fields = dict(_properties(body))
        self.has_body = "requestBody" in spec
        self._headers = frozenset([name.lower().encode() for name in headers])
        # `Expect` is a standard header as well as a field of operator actions.
        names = {*self._query, *fields, *GUARDS, *(f"x_{name}" for name in GUARDS)} - {"expect"}
        # The headers that are named after an option but have no effect.
        self._lookalikes = frozenset(_header_spellings(sorted(names))) - self._headers
        places = {
            name: f'the field "{name}" of an item in "{field}"'
            for field, schema in fields.items()
            for name, _ in _properties(schema.get("items", {}))
        }
        places |= {name: f'the field "{name}" of the JSON body{_example(name)}' for name in fields}
        places |= {name: f"the query parameter {name}" for name in self._query}
        places |= {name: f"the header {name}{_example(name)}" for name in headers}
        self._places = {normalized(name): place for name, place in places.items()}

    def hint(self, option: str) -> str:
        """Return how to send an option to this route, or "" if the name is not an option's."""
        name = normalized(option)
        synonyms = next((names for names in _SYNONYMS if name in names), ())
        for each in (name, *synonyms):
            if each in self._places:
                return f"use {self._places[each]}"
        if name == "dryrun":
            return _NO_DRY_RUN
        return (self._instead or _SYNONYMS[synonyms]) if synonyms else ""

    def check_headers(self, headers: Headers) -> None:
        """Raise `Problem` for a header that the route does not implement, or that has no effect."""
        check_write(headers, self._headers, self._instead)
        if not self._lookalikes.isdisjoint(headers.by_name):
            name = next(name for name in headers.by_name if name in self._lookalikes).decode()
            raise UnknownOption(name, f"this route does not accept the header {name.title()}")

    def check_unused_body(self, body: bytes) -> None:
        """Raise `BadRequest` if a route that takes no body got one that may contain options.

        The body can have any format, so its words serve only to choose the hints.
        """
        if _EMPTY_BODY.fullmatch(body):
            return
        hints = [self.hint(word.decode()) for word in _WORD.findall(body[:_SEARCHED_BYTES])]
        advice = "; ".join(dict.fromkeys(filter(None, hints)))
        if not advice and body.isalpha():
            return  # A placeholder: a single word that is not a flag cannot set anything.
        allowed = f"allowed query parameters: {', '.join(self._query) or 'none'}"
        raise BadRequest(
            f"this route does not accept a body, so the request had no effect; {advice or allowed}"
        )


def normalized(name: str) -> str:
    """Return the form that `dry_run`, `dryRun` and `X-Dry-Run` have in common."""
    return name.lower().replace("_", "-").removeprefix("x-").replace("-", "")


def _header_spellings(names: list[str]) -> Iterator[bytes]:
    for name in names:
        joined = ("x-" if name.startswith("x_") else "") + normalized(name)
        yield from (name.encode(), name.replace("_", "-").encode(), joined.encode())


def _example(name: str) -> str:
    return f", as in {_EXAMPLES[name]}" if name in _EXAMPLES else ""


def _properties(schema: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the names and schemas of the fields that an object may have."""
    if "$ref" in schema:
        schema = COMPONENTS[schema["$ref"].rpartition("/")[2]]
    yield from schema.get("properties", {}).items()
    for alternative in (*schema.get("oneOf", ()), *schema.get("anyOf", ())):
        yield from _properties(alternative)
