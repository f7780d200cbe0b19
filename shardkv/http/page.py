"""The web UI at `/`: its logins, and its prebuilt files, which ship with the package.

The sources are in `web/`, and `make web` builds them into `shardkv/http/static/`. A file in
`assets/` has a content hash in its name, so browsers may cache it forever. Browsers revalidate the
page itself on every load, and get 304 if it has not changed.

The Content Security Policy lets the page load from and connect to only the node that served it. It
also forbids framing and any scripts other than the page's own files. The page therefore cannot fail
over when its node stops: another node is another origin, and nodes reject cross-origin requests.
"""

from collections.abc import Iterable, Mapping
from functools import cache
from gzip import compress
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final, NamedTuple

from shardkv.access.table import User
from shardkv.http.browser_origin import source_refusal
from shardkv.http.conditions import PreconditionResult, ResourceState, parse_condition
from shardkv.http.context import RequestContext
from shardkv.http.limits import JSON_BODY_BYTES_MAX
from shardkv.http.message import Headers as RequestHeaders
from shardkv.http.problems import BadRequest, Problem, no_such_path
from shardkv.http.replies import Headers, Reply, json_reply
from shardkv.http.requests import accepts_gzip, expect_json, json_text, parse_json

STATIC: Final = Path(__file__).parent / "static"
INDEX: Final = "index.html"
ASSETS_PREFIX: Final = "assets/"

CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
TYPES: Final[Mapping[str, str]] = {
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".svg": "image/svg+xml",
    ".txt": "text/plain; charset=utf-8",
}
_GZIP_LEVEL: Final = 6
_COMMON_HEADERS: Final[Headers] = (
    (b"content-security-policy", CONTENT_SECURITY_POLICY.encode()),
    (b"referrer-policy", b"no-referrer"),
    (b"cross-origin-opener-policy", b"same-origin"),
    (b"vary", b"accept-encoding"),
)


class Asset(NamedTuple):
    """A static file, prepared for sending."""

    body: bytes
    zipped: bytes
    headers: Headers
    tag: bytes
    zipped_tag: bytes  # The compressed form needs its own ETag (RFC 9110, section 8.8.3.3).


@cache
def bundled_assets() -> dict[str, bytes]:
    """Return the built files by relative path, such as `index.html`. Empty if none were built."""
    return {
        path.relative_to(STATIC).as_posix(): path.read_bytes()
        for path in sorted(STATIC.rglob("*"))
        if path.suffix in TYPES
    }


async def static_file(request: RequestContext) -> Reply:
    name = request.raw.path.decode("latin-1").removeprefix("/")
    return file_reply(name or INDEX, request.headers)


def file_reply(name: str, headers: RequestHeaders) -> Reply:
    """Return the response to a request for a file.

    Raises:
        Problem: With status 404 if the file does not exist.
    """
    if name not in bundled_assets():
        raise no_such_path()
    asset = _build_asset(name)
    is_zipped = accepts_gzip(headers)
    tag = asset.zipped_tag if is_zipped else asset.tag
    sent = (*asset.headers, (b"etag", tag), *_COMMON_HEADERS)
    match parse_condition(headers, reads=True).evaluate(
        ResourceState((tag.strip(b'"'),)), reads=True
    ):
        case PreconditionResult.NOT_MODIFIED:
            return Reply(304, b"", sent, cacheable=True)
        case PreconditionResult.FAILED:
            raise Problem(
                412, "version-mismatch", f"precondition failed: the ETag is {tag.decode()}"
            )
    if is_zipped:
        return Reply(200, asset.zipped, (*sent, (b"content-encoding", b"gzip")), cacheable=True)
    return Reply(200, asset.body, sent, cacheable=True)


@cache
def _build_asset(name: str) -> Asset:
    """Compress a file, and compute its headers and ETags."""
    body = bundled_assets()[name]
    digest = blake2b(body, digest_size=12).hexdigest().encode()
    cache_control = (
        b"public, max-age=31536000, immutable" if name.startswith(ASSETS_PREFIX) else b"no-cache"
    )
    return Asset(
        body,
        compress(body, _GZIP_LEVEL, mtime=0),
        (
            (b"content-type", TYPES[Path(name).suffix].encode()),
            (b"cache-control", cache_control),
        ),
        b'"%b"' % digest,
        b'"%b-gzip"' % digest,
    )


async def login(request: RequestContext) -> Reply:
    """Handle `POST /login`, which takes a user name and a password or token."""
    expect_json(request.headers)
    fields = {"name": json_text, "secret": json_text}
    given = parse_json(await request.body.read(JSON_BODY_BYTES_MAX), fields)
    if len(given) < len(fields):
        raise BadRequest('the JSON body must have the fields "name" and "secret"')
    sessions = request.state.ui_sessions
    session, cookie = await sessions.log_in(**given, client=request.client, headers=request.headers)
    request.principal.audit_login(session.user)
    return json_reply({**_user_document(session.user), "page": session.page}, headers=cookie)


async def logout(request: RequestContext) -> Reply:
    return Reply(204, b"", request.state.ui_sessions.log_out(request.headers))


async def whoami(request: RequestContext) -> Reply:
    refusal = source_refusal(request.headers, request.client, request.state.config.actions)
    return json_reply(_user_document(request.principal.user) | {"actions": refusal is None})


def _user_document(user: User) -> dict[str, Any]:
    return {
        "name": user.name,
        "operate": user.is_operator,
        "read": _texts(user.reads),
        "write": _texts(user.writes),
        "read_keys": _texts(user.read_keys),
        "write_keys": _texts(user.write_keys),
    }


def _texts(prefixes: Iterable[bytes]) -> list[str]:
    return [prefix.decode("utf-8", "replace") for prefix in prefixes]
