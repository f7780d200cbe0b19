"""Judges what headers make of a request: its conditions, and what a route does not do. Pure.

Conditions are the same for values, files and pages.

RFC 9110, section 13.2.2, has the order: first whether it is still what the client means
(`If-Match`, else `If-Unmodified-Since`), then whether the client has it already (`If-None-Match`;
else, of a read, `If-Modified-Since`). Only then counts `If-Range`. A read of what is not there is a
404, whatever its conditions are (section 13.2.1).

A write that asks for something its route does not do is refused. A server ignores headers that it
does not know (RFC 9110, section 5.1), and that is right where they only add something. But a
condition that nobody looks at, or a part that is taken for the whole, and what somebody has stored
is gone. So what would change the meaning of a write is done, or the write is refused. A route does
what its parameters in the OpenAPI document say.
"""

import re
from collections.abc import Mapping, Sequence
from datetime import UTC
from email.utils import parsedate_to_datetime
from enum import Enum
from typing import Any, Final, NamedTuple

from shardkv.http.message import Headers
from shardkv.http.problems import BadRequest, Problem
from shardkv.http.requests import header, list_header
from shardkv.limits import INTEGER_MAX
from shardkv.util.text import quoted

_TAG: Final = re.compile(rb'(W/)?"([!#-~\x80-\xff]*)"')
"""An entity tag (section 8.8.3)."""
_VERSION: Final = re.compile(rb"[1-9][0-9]{0,18}")


class ResourceState(NamedTuple):
    """What is there, as far as conditions ask."""

    tags: Sequence[bytes] = ()
    """Its entity tags; none: there is nothing of the kind that was asked for."""
    modified: int | None = None
    """In whole seconds since 1970; None: nobody knows."""
    is_free: bool = False
    """Whether there is nothing of any kind."""


NOTHING: Final = ResourceState(is_free=True)


class Verdict(Enum):
    """What a request's conditions make of it."""

    GO_ON = "proceed with the request"
    KNOWN = "not modified: 304"
    UNMET = "412"


class EntityTags(NamedTuple):
    """The entity tags that a condition names, without their quotes."""

    named: frozenset[bytes] = frozenset()
    any: bool = False  # `*`

    def name(self, there: ResourceState) -> bool:
        return self.any or not self.named.isdisjoint(there.tags)

    @property
    def versions(self) -> frozenset[int]:
        """Those that a key's version may have."""
        found = [int(tag) for tag in self.named if _VERSION.fullmatch(tag)]
        return frozenset([version for version in found if version <= INTEGER_MAX])


class Condition(NamedTuple):
    """The conditions of one request."""

    match: EntityTags | None = None
    none_match: EntityTags | None = None
    unmodified_since: int | None = None
    modified_since: int | None = None

    def judge(self, there: ResourceState, *, reads: bool = False) -> Verdict:
        """What becomes of a request.

        Args:
            reads: Whether it is a GET or a HEAD.
        """
        match, none_match, modified = self.match, self.none_match, there.modified
        if match is not None:
            is_meant = match.name(there) and bool(there.tags)
        else:
            since = self.unmodified_since
            is_meant = since is None or modified is None or modified <= since
        if not is_meant:
            return Verdict.UNMET
        if none_match is not None:
            is_known = none_match.name(there) and not there.is_free
        else:
            since = self.modified_since if reads else None
            is_known = since is not None and modified is not None and modified <= since
        if is_known:
            return Verdict.KNOWN if reads else Verdict.UNMET
        return Verdict.GO_ON

    def holds(self, version: int) -> bool:
        """Whether a key may be written at this version; 0: it is absent."""
        return self.judge(at_version(version)) is Verdict.GO_ON

    def awaits(self, version: int) -> bool:
        """Whether this is what a read waits for that knows the versions in `If-None-Match`. There
        `"0"` means that the client knows the key to be absent; no version has this tag."""
        if version or self.none_match is None:
            return self.holds(version)
        return b"0" not in self.none_match.named

    @property
    def if_version(self) -> int | None:
        """The one version at which it holds; None if there are more, or none at all.

        Such a condition goes with the write, and costs nothing.
        """
        match, none_match = self.match, self.none_match
        if match is None:
            return 0 if none_match == _EVERY else None
        if none_match is None and not match.any and len(match.versions) == 1:
            return next(iter(match.versions))
        return None


ALWAYS: Final = Condition()
"""That of a request without one."""
_EVERY: Final = EntityTags(any=True)


def at_version(version: int) -> ResourceState:
    """A key at this version; 0: it is absent."""
    return ResourceState((b"%d" % version,)) if version else NOTHING


_CONDITIONS: Final = frozenset(
    {b"if-match", b"if-none-match", b"if-unmodified-since", b"if-modified-since"}
)


def condition_of(headers: Headers, *, reads: bool = False) -> Condition:
    """The condition of a request.

    Args:
        reads: Whether it is a GET or a HEAD. Then a date that is none is ignored (sections 13.1.3
            and 13.1.4): the answer does no harm. A write must not be done without the condition
            that its client thinks it has.

    Raises:
        BadRequest: a list of tags is none; or of a write a date is none.
    """
    found = ALWAYS
    if _CONDITIONS.isdisjoint(headers.by_name):
        return found
    for name, value in headers:
        if name == b"if-match":
            found = found._replace(match=_tags(headers, name, "If-Match"))
        elif name == b"if-none-match":
            found = found._replace(none_match=_tags(headers, name, "If-None-Match"))
        elif name == b"if-unmodified-since":
            date = date_of(value)
            if date is None and not reads:
                raise BadRequest(f"If-Unmodified-Since must be a date such as {EXAMPLE}")
            found = found._replace(unmodified_since=date)
        elif name == b"if-modified-since" and reads:
            found = found._replace(modified_since=date_of(value))
    return found


def _tags(headers: Headers, name: bytes, words: str) -> EntityTags:
    """The tags that a header names. `If-None-Match` compares weakly, so `W/"3"` is `"3"` there. In
    `If-Match` it is nothing's (section 13.1)."""
    value = (list_header(headers, name) or b"").strip()
    if value == b"*":
        return _EVERY
    if b'"' not in value or _TAG.sub(b"", value).strip(b", \t"):
        raise BadRequest(f'{words} must be * or a list of quoted ETags, such as "3"')
    weakly = name == b"if-none-match"
    return EntityTags(
        frozenset([tag for prefix, tag in _TAG.findall(value) if weakly or not prefix])
    )


EXAMPLE: Final = "Sun, 06 Nov 1994 08:49:37 GMT"


def date_of(value: bytes) -> int | None:
    """Seconds since 1970 of a date, in any of the three forms (section 5.6.7); None: it is none."""
    try:
        moment = parsedate_to_datetime(value.decode("latin-1"))
        if moment.tzinfo is None:  # the form of C's asctime does not say that it is UTC
            moment = moment.replace(tzinfo=UTC)
        return int(moment.timestamp())
    except (ValueError, OverflowError):
        return None


def if_range_matches(headers: Headers, there: ResourceState, now: float) -> bool:
    """Whether a range of what is there is wanted: `If-Range` names it, or is not given.

    A date says less than a tag: within the second that it names there may be another content yet.
    So until that is over it names nothing (section 13.1.5).
    """
    value = header(headers, b"if-range")
    if value is None:
        return True
    tag = _TAG.fullmatch(value.strip())
    if tag is not None:
        return not tag[1] and tag[2] in there.tags
    since = date_of(value)
    return since is not None and since == there.modified and since < int(now)


OURS: Final = b"shardkv-"
_KNOWN: Final = frozenset({b"shardkv-session", b"shardkv-ttl", b"shardkv-page", b"shardkv-confirm"})
_ADDING: Final = frozenset({b"shardkv-page", b"shardkv-confirm"})
"""These change no write: who asks, and that it is meant."""

_WHOLE: Final = "partial writes are not supported"
_METHOD: Final = "method overrides are not supported"
_DEMANDS: Final[Mapping[bytes, str]] = {
    b"if-match": "",
    b"if-none-match": "",
    b"if-unmodified-since": "values have no modification date; use If-Match with the ETag",
    b"if-range": "it applies only to reads",
    b"range": _WHOLE,
    b"content-range": _WHOLE,  # `curl -T FILE -C 100` sends the rest
    b"idempotency-key": "",
    # What clients of WebDAV and of S3 ask for.
    b"if": "use If-Match with an ETag",
    b"overwrite": "use If-None-Match: * to write only if the key does not exist",
    b"x-amz-copy-source": "send the content as the request body",
    b"x-http-method": _METHOD,
    b"x-http-method-override": _METHOD,
    b"x-method-override": _METHOD,
}
"""Headers that change what a write means, and what to say where a route has no words of its own."""
_CHECKED: Final = frozenset({*_DEMANDS, b"content-encoding"})


def accepted_headers(spec: Mapping[str, Any]) -> frozenset[bytes]:
    """The headers that a route takes, by what the document says of it."""
    parameters = spec.get("parameters", ())
    return frozenset([p["name"].lower().encode() for p in parameters if p["in"] == "header"])


def check_write(headers: Headers, takes: frozenset[bytes], instead: str) -> None:
    """Refuse a write that asks for more than its route does.

    Args:
        takes: The headers that the route takes.
        instead: How to get there by this route.

    Raises:
        Problem: it does.
    """
    names = headers.by_name
    if _CHECKED.isdisjoint(names) and not _may_have_ours(headers):
        return
    for name in names:
        if (name in _DEMANDS or name.startswith(OURS)) and name not in takes:
            if name in _ADDING or (name == b"if-unmodified-since" and b"if-match" in names):
                continue  # the second one counts only without the first (section 13.1.4)
            words = instead or _DEMANDS.get(name, "")
            raise BadRequest(f"this route does not accept {_shown(name)}{words and f': {words}'}")
        if name == b"content-encoding":
            check_not_compressed(headers)


def check_any(headers: Headers, *, reads: bool) -> None:
    """What holds for each request.

    A read may name a session wherever it goes: those that do not look at it are linearizable.

    Raises:
        Problem: it expects something that is not known here, or has a header that is misspelt.
    """
    if b"expect" not in headers.by_name and not _may_have_ours(headers):
        return
    for name, value in headers:
        if name == b"expect" and value.strip().lower() != b"100-continue":
            raise Problem(
                417, "expectation-failed", f"unsupported Expect value {quoted(value[:40])}"
            )
        if not name.startswith(OURS):
            continue
        if name == b"shardkv-ttl" and reads:
            raise BadRequest("a read cannot change a key's TTL; use PUT /ttl/KEY")
        if name not in _KNOWN:
            known = ", ".join(_shown(one) for one in sorted(_KNOWN))
            raise BadRequest(
                f"unknown header {quoted(_shown(name))}; the supported Shardkv headers are {known}"
            )


def _may_have_ours(headers: Headers) -> bool:
    """Return False if no header's name begins with `OURS`. This is cheaper than a loop."""
    return b" ".join(headers.by_name).find(OURS) >= 0


def check_not_compressed(headers: Headers) -> None:
    """Raises Problem if the body is compressed."""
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
