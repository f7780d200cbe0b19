"""Serves the web UI at `/` from prebuilt files that ship with the package and are cached in memory.

The sources are in `web/`, and `make web` builds them into `shardkv/http/static/`. A file in
`assets/` has a content hash in its name, so browsers may cache it forever. Browsers revalidate the
page itself on every load, and get 304 if it has not changed.

The Content Security Policy lets the page load from and connect to only the node that served it. It
also forbids framing and any scripts other than the page's own files. The page therefore cannot fail
over when its node stops: another node is another origin, and nodes reject cross-origin requests.
"""

from collections.abc import Callable, Mapping
from gzip import compress
from hashlib import blake2b
from pathlib import Path
from typing import Final, NamedTuple

from shardkv.http.conditions import PreconditionResult, ResourceState, parse_condition
from shardkv.http.message import Headers as RequestHeaders
from shardkv.http.problems import Problem, no_such_path
from shardkv.http.replies import Headers, Reply
from shardkv.http.requests import RequestContext, accepts_gzip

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


def bundled_assets() -> dict[str, bytes]:
    """Return the built files by relative path, such as `index.html`. Empty if none were built."""
    return {
        path.relative_to(STATIC).as_posix(): path.read_bytes()
        for path in sorted(STATIC.rglob("*"))
        if path.suffix in TYPES
    }


class WebUiHandlers:
    """Handlers for the web UI's static files.

    Args:
        files: Reads all files. It is called once, on the first request.
    """

    def __init__(self, files: Callable[[], Mapping[str, bytes]] = bundled_assets) -> None:
        self._files = files
        self._contents: Mapping[str, bytes] | None = None
        self._assets: dict[str, Asset] = {}

    async def index(self, request: RequestContext) -> Reply:
        return self.reply(INDEX, request.headers)

    async def icon(self, request: RequestContext) -> Reply:
        return self.reply("favicon.svg", request.headers)

    async def asset(self, request: RequestContext) -> Reply:
        """Serve a file from `assets/`, whose name contains its content hash."""
        return self.reply(ASSETS_PREFIX + request.rest.decode("latin-1"), request.headers)

    def reply(self, name: str, headers: RequestHeaders) -> Reply:
        """Return the response to a request for a file.

        Raises:
            Problem: With status 404 if the file does not exist.
        """
        asset = self._asset(name)
        if asset is None:
            raise no_such_path()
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

    def _asset(self, name: str) -> Asset | None:
        if self._contents is None:
            self._contents = self._files()
        asset = self._assets.get(name)
        body = self._contents.get(name)
        if asset is None and body is not None:
            asset = self._assets[name] = build_asset(name, body)
        return asset


def build_asset(name: str, body: bytes) -> Asset:
    """Compress a file, and compute its headers and ETags."""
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
