"""Conditional requests, and rejection of headers that a route does not support.

Preconditions work the same way for values, files and web UI assets. They are evaluated in the order
of RFC 9110, section 13.2.2:

1. Is the resource still in the state that the client expects? (`If-Match`, or else
   `If-Unmodified-Since`)
2. Does the client already have it? (`If-None-Match`, or else, for reads, `If-Modified-Since`)
3. Does the range apply? (`If-Range`)

Reading a missing resource returns 404 regardless of preconditions (section 13.2.1).

A write is rejected if it has a header that its route does not implement. A server normally ignores
unknown headers (section 5.1), which is harmless if they only add information. But ignoring a
precondition, or storing a partial body as the whole value, would lose data. A header that changes
the meaning of a write must therefore be either honored or rejected. A route's parameters in the
OpenAPI document define the headers that it honors.
"""

import re
from collections.abc import Mapping, Sequence
from datetime import UTC
from email.utils import parsedate_to_datetime
from enum import Enum
from typing import Final, NamedTuple

from shardkv.common.limits import INTEGER_MAX
from shardkv.http.message import Headers
from shardkv.http.problems import BadRequest, Problem, UnknownOption
from shardkv.http.requests import header, list_header
from shardkv.util.text import quoted

_TAG: Final = re.compile(rb'(W/)?"([!#-~\x80-\xff]*)"')
"""An entity tag (section 8.8.3)."""
_VERSION: Final = re.compile(rb"[1-9][0-9]{0,18}")


class ResourceState(NamedTuple):
    """The state of a resource, as far as preconditions depend on it."""

    tags: Sequence[bytes] = ()
    """The resource's entity tags. Empty if no resource of the requested kind exists."""
    modified: int | None = None
    """Modification time in whole seconds since the epoch, or None if unknown."""
    is_free: bool = False
    """Whether the key holds neither a value nor a file."""


NO_RESOURCE: Final = ResourceState(is_free=True)


class PreconditionResult(Enum):
    """The result of evaluating a request's preconditions."""

    PROCEED = "proceed with the request"
    NOT_MODIFIED = "not modified: 304"
    FAILED = "412"


class EntityTags(NamedTuple):
    """The entity tags listed in a precondition, without their quotes."""

    tags: frozenset[bytes] = frozenset()
    any: bool = False  # `*`

    def matches(self, state: ResourceState) -> bool:
        return self.any or not self.tags.isdisjoint(state.tags)

    @property
    def versions(self) -> frozenset[int]:
        """The tags that are valid key versions, as integers."""
        found = [int(tag) for tag in self.tags if _VERSION.fullmatch(tag)]
        return frozenset([version for version in found if version <= INTEGER_MAX])


class Condition(NamedTuple):
    """The preconditions of one request."""

    match: EntityTags | None = None
    none_match: EntityTags | None = None
    unmodified_since: int | None = None
    modified_since: int | None = None

    def evaluate(self, state: ResourceState, *, reads: bool = False) -> PreconditionResult:
        """Evaluate the preconditions against the state of a resource.

        Args:
            reads: Whether the method is GET or HEAD.
        """
        match = self.match
        none_match = self.none_match
        modified = state.modified
        if match is not None:
            matches = match.matches(state) and bool(state.tags)
        else:
            since = self.unmodified_since
            if since is None or modified is None:
                # A value has no date, and may have replaced the file that the writer expects.
                matches = since is None or reads or state.is_free
            else:
                matches = modified <= since
        if not matches:
            return PreconditionResult.FAILED
        if none_match is not None:
            is_known = none_match.matches(state) and not state.is_free
        else:
            since = self.modified_since if reads else None
            is_known = since is not None and modified is not None and modified <= since
        if is_known:
            return PreconditionResult.NOT_MODIFIED if reads else PreconditionResult.FAILED
        return PreconditionResult.PROCEED

    def allows_write(self, version: int) -> bool:
        """Return whether a key at this version (0 if it does not exist) may be written."""
        return self.evaluate(at_version(version)) is PreconditionResult.PROCEED

    def ends_long_poll(self, version: int) -> bool:
        """Return whether this version ends a long poll, given the versions in `If-None-Match`.

        The tag `"0"` means that the client knows that the key does not exist. No real version has
        this tag.
        """
        if version or self.none_match is None:
            return self.allows_write(version)
        return b"0" not in self.none_match.tags

    @property
    def if_version(self) -> int | None:
        """The only version that satisfies the preconditions, or None if there is not exactly one.

        Such a precondition is sent along with the write and needs no extra read.
        """
        match, none_match = self.match, self.none_match
        if match is None:
            return 0 if none_match == _ANY_TAG else None
        if none_match is None and not match.any and len(match.versions) == 1:
            return next(iter(match.versions))
        return None


UNCONDITIONAL: Final = Condition()
"""The condition of a request without preconditions."""
_ANY_TAG: Final = EntityTags(any=True)


def at_version(version: int) -> ResourceState:
    """Return the state of a key at this version, where 0 means that it does not exist."""
    return ResourceState((b"%d" % version,)) if version else NO_RESOURCE


_CONDITIONS: Final = frozenset(
    {b"if-match", b"if-none-match", b"if-unmodified-since", b"if-modified-since"}
)


def parse_condition(headers: Headers, *, reads: bool = False) -> Condition:
    """Parse the preconditions of a request.

    Args:
        reads: Whether the method is GET or HEAD. A read ignores an invalid date (sections 13.1.3
            and 13.1.4), because its response is harmless. A write must never be applied without the
            precondition that the client intended.

    Raises:
        BadRequest: A list of tags is malformed, or a write has an invalid date.
    """
    found = UNCONDITIONAL
    if _CONDITIONS.isdisjoint(headers.by_name):
        return found
    for name, value in headers:
        if name == b"if-match":
            found = found._replace(match=_parse_tags(headers, name, "If-Match"))
        elif name == b"if-none-match":
            found = found._replace(none_match=_parse_tags(headers, name, "If-None-Match"))
        elif name == b"if-unmodified-since":
            date = parse_http_date(value)
            if date is None and not reads:
                raise BadRequest(f"If-Unmodified-Since must be a date such as {EXAMPLE_DATE}")
            found = found._replace(unmodified_since=date)
        elif name == b"if-modified-since" and reads:
            found = found._replace(modified_since=parse_http_date(value))
    return found


def _parse_tags(headers: Headers, name: bytes, display_name: str) -> EntityTags:
    """Parse the entity tags in a header.

    `If-None-Match` uses weak comparison, so `W/"3"` equals `"3"`. In `If-Match`, a weak tag never
    matches (section 13.1).
    """
    value = (list_header(headers, name) or b"").strip()
    if value == b"*":
        return _ANY_TAG
    if b'"' not in value or _TAG.sub(b"", value).strip(b", \t"):
        raise BadRequest(f'{display_name} must be * or a list of quoted ETags, such as "3"')
    weakly = name == b"if-none-match"
    return EntityTags(
        frozenset([tag for prefix, tag in _TAG.findall(value) if weakly or not prefix])
    )


WEAK_MATCH_HINT: Final = (
    'a weak ETag (W/"...") never satisfies If-Match. This server sends only strong ETags, but a '
    "proxy that compresses responses may weaken them: remove the W/, or disable the compression"
)


def has_weak_match(headers: Headers) -> bool:
    """Return whether `If-Match` lists a weak tag."""
    return any(prefix for prefix, _ in _TAG.findall(list_header(headers, b"if-match") or b""))


EXAMPLE_DATE: Final = "Sun, 06 Nov 1994 08:49:37 GMT"


def parse_http_date(value: bytes) -> int | None:
    """Parse an HTTP date into seconds since the epoch, or return None if it is invalid.

    All three formats of section 5.6.7 are accepted.
    """
    try:
        moment = parsedate_to_datetime(value.decode("latin-1"))
        if moment.tzinfo is None:  # The asctime format has no time zone but means UTC.
            moment = moment.replace(tzinfo=UTC)
        return int(moment.timestamp())
    except ValueError, OverflowError:
        return None


def if_range_matches(headers: Headers, state: ResourceState, now: float) -> bool:
    """Return whether to honor `Range`: `If-Range` is absent or matches the resource.

    A date is a weaker validator than a tag, because the content can change again within the same
    second. A date therefore matches only after that second has passed (section 13.1.5).
    """
    value = header(headers, b"if-range")
    if value is None:
        return True
    tag = _TAG.fullmatch(value.strip())
    if tag is not None:
        return not tag[1] and tag[2] in state.tags
    since = parse_http_date(value)
    return since is not None and since == state.modified and since < int(now)


HEADER_PREFIX: Final = b"shardkv-"
_KNOWN_HEADERS: Final = frozenset(
    {b"shardkv-session", b"shardkv-ttl", b"shardkv-page", b"shardkv-confirm"}
)
_INFORMATIONAL: Final = frozenset({b"shardkv-page", b"shardkv-confirm"})
"""Headers that only identify the sender or confirm intent, and do not change a write."""

_WHOLE: Final = "partial writes are not supported"
_METHOD_OVERRIDE_HINT: Final = "method overrides are not supported"
_WRITE_MODIFIERS: Final[Mapping[bytes, str]] = {
    b"if-match": "",
    b"if-none-match": "",
    b"if-unmodified-since": "values have no modification date; use If-Match with the ETag",
    b"if-range": "it applies only to reads",
    b"range": _WHOLE,
    b"content-range": _WHOLE,  # `curl -T FILE -C 100` sends only the rest of the file.
    b"idempotency-key": "",
    # Headers that WebDAV and S3 clients send.
    b"if": "use If-Match with an ETag",
    b"overwrite": "use If-None-Match: * to write only if the key does not exist",
    b"x-amz-copy-source": "send the content as the request body",
    b"x-http-method": _METHOD_OVERRIDE_HINT,
    b"x-http-method-override": _METHOD_OVERRIDE_HINT,
    b"x-method-override": _METHOD_OVERRIDE_HINT,
}
"""Headers that change the meaning of a write, with a hint unless it depends on the route."""
_CHECKED: Final = frozenset({*_WRITE_MODIFIERS, b"content-encoding"})


def check_write(headers: Headers, takes: frozenset[bytes], instead: str) -> None:
    """Reject a write that has a header which its route does not implement.

    Args:
        takes: The headers that the route accepts.
        instead: A hint on how to get the same effect with this route.

    Raises:
        Problem: The write has an unsupported header.
    """
    names = headers.by_name
    if _CHECKED.isdisjoint(names) and not _may_have_own_header(headers):
        return
    for name in names:
        if (name in _WRITE_MODIFIERS or name.startswith(HEADER_PREFIX)) and name not in takes:
            if name in _INFORMATIONAL or (name == b"if-unmodified-since" and b"if-match" in names):
                continue  # `If-Match` overrides `If-Unmodified-Since` (section 13.1.4).
            rejection = f"this route does not accept {_shown(name)}"
            raise UnknownOption(_shown(name), rejection, _WRITE_MODIFIERS.get(name) or instead)
        if name == b"content-encoding":
            check_not_compressed(headers)


def check_any(headers: Headers, *, reads: bool) -> None:
    """Run the header checks that apply to every request.

    Any read may carry a session token, because the routes that ignore it are linearizable.

    Raises:
        Problem: `Expect` has an unsupported value, or a `Shardkv-` header is unknown or misused.
    """
    if b"expect" not in headers.by_name and not _may_have_own_header(headers):
        return
    for name, value in headers:
        if name == b"expect" and value.strip().lower() != b"100-continue":
            raise Problem(
                417, "expectation-failed", f"unsupported Expect value {quoted(value[:40])}"
            )
        if not name.startswith(HEADER_PREFIX):
            continue
        if name == b"shardkv-ttl" and reads:
            raise BadRequest("a read cannot change a key's TTL; use PUT /ttl/KEY")
        if name not in _KNOWN_HEADERS:
            known = ", ".join(_shown(one) for one in sorted(_KNOWN_HEADERS))
            raise BadRequest(
                f"unknown header {quoted(_shown(name))}; the supported Shardkv headers are {known}"
            )


def _may_have_own_header(headers: Headers) -> bool:
    """Return False if no header's name starts with `HEADER_PREFIX`. This is cheaper than a loop."""
    return b" ".join(headers.by_name).find(HEADER_PREFIX) >= 0


def check_not_compressed(headers: Headers) -> None:
    """Raise `Problem` if the body is compressed."""
    encoding = header(headers, b"content-encoding")
    if encoding is not None and encoding.strip().lower() not in {b"identity", b""}:
        raise Problem(
            415,
            "unsupported-encoding",
            "the request body must not be compressed",
            ((b"accept-encoding", b"identity"),),
        )


def _shown(name: bytes) -> str:
    return name.decode("latin-1").title()
