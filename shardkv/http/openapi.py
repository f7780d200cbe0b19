"""The OpenAPI document of the routes, and the `/docs` page, which loads no external resources."""

import json
import re
from collections.abc import Iterable, Mapping
from functools import cache
from html import escape
from typing import Any, Final

from shardkv.access.rules import AccessRule
from shardkv.common.version import __version__
from shardkv.http.problems import MEDIA_TYPE, TITLES
from shardkv.http.replies import Headers, Reply
from shardkv.http.requests import JSON
from shardkv.http.route import Route
from shardkv.http.schemas import COMPONENTS, Spec, schema

STATUS_DESCRIPTIONS: Final[Mapping[int, str]] = {
    400: "The request is invalid and had no effect.",
    401: "The cluster requires authentication, and the credentials are missing or invalid.",
    403: "The user's permissions, a node setting or the request's origin do not allow the request.",
    404: "The key or the path does not exist.",
    405: "The path does not support this method; `Allow` lists the supported methods.",
    406: "The response cannot be represented in a media type that the client accepts.",
    408: "The request body arrived too slowly.",
    409: "The request conflicts with the current state: an earlier request with the same "
    "`Idempotency-Key`, a value that is not a number, a file where a value is expected, a record "
    "with the same values in a unique index (`unique-violation`), or the configuration.",
    412: "The key has a different version, or a check failed. The request had no effect.",
    413: "The value is, or would become, too long. The request had no effect.",
    414: "The key or the URL is too long. The request had no effect.",
    415: "The media type of the body is not supported.",
    416: "The requested range is outside the file.",
    417: "`Expect` has a value other than `100-continue`.",
    421: "The request was addressed to a host name that does not belong to this node.",
    428: "The action requires the `Shardkv-Confirm` header.",
    429: "The node is overloaded, or too many requests are in flight. This attempt had no effect, "
    "though an earlier one may have been applied; retry after `Retry-After`.",
    431: "The headers are too many or too long. The request had no effect.",
    500: "An internal error occurred; see the node's log. A write **may have been applied**.",
    501: "The request uses an unknown method or an unknown transfer coding, and had no effect.",
    503: "The cluster could not serve the request in time. This attempt had no effect; retry "
    "after `Retry-After`.",
    504: "The request timed out and its outcome is unknown: **it may have been applied**, or may "
    "be applied later.",
    505: "Only HTTP/1.1 and HTTP/1.0 are supported.",
    507: "The leader of the key's group is out of disk space. Nothing was written.",
}
COMMON_PROBLEMS: Final = (400, 401, 403, 421, 429, 503)
"""The statuses that any route can return before its handler is called."""


PROBLEM_CONTENT: Final[Spec] = {MEDIA_TYPE: {"schema": schema("Problem")}}


def _responses(route: Route) -> Spec:
    """Return a route's own responses and its problems, by status."""
    responses = dict(route.responses)
    for status in sorted({*COMMON_PROBLEMS, *route.problems}):
        description = f"{TITLES[status]}. {STATUS_DESCRIPTIONS[status]}"
        responses.setdefault(str(status), {"description": description, "content": PROBLEM_CONTENT})
    return dict(sorted(responses.items()))


_STYLE = """body{font:16px/1.5 system-ui,sans-serif;max-width:60rem;margin:2rem auto;padding:0 1rem}
code,pre{font-family:ui-monospace,monospace}section{border-top:1px solid #8885;padding:1rem 0}
table{border-collapse:collapse}td,th{text-align:left;vertical-align:top;padding:.2rem 1rem .2rem 0}
h3 code{font-size:1.1rem}@media(prefers-color-scheme:dark){body{background:#111;color:#ddd}
a{color:#8bf}}"""


def render_page(document: dict[str, Any]) -> str:
    """Render the OpenAPI document as an HTML page."""
    info = document["info"]
    parts = [
        "<!doctype html><html lang=en><meta charset=utf-8>",
        "<meta name=viewport content='width=device-width'>",
        f"<title>{escape(info['title'])} HTTP</title><style>{_STYLE}</style>",
        f"<h1>{escape(info['title'])} {escape(info['version'])}</h1>",
        *(f"<p>{_render_markdown(p)}</p>" for p in info["description"].split("\n\n")),
        "<p>OpenAPI document: <a href=/openapi.json>/openapi.json</a>.</p>",
    ]
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            parts.append(_render_operation(path, method, operation))
    return "".join(parts)


def _render_operation(path: str, method: str, operation: dict[str, Any]) -> str:
    rows = [
        f"<tr><td><code>{escape(p['name'])}</code><td>{escape(p['in'])}"
        f"<td>{_render_markdown(p.get('description', ''))}"
        for p in operation.get("parameters", ())
    ]
    bodies = ", ".join(
        f"<code>{escape(kind)}</code>"
        for kind in operation.get("requestBody", {}).get("content", {})
    )
    answers = [
        f"<tr><td><code>{escape(status)}</code><td>{_render_markdown(answer['description'])}"
        for status, answer in operation["responses"].items()
    ]
    return "".join(
        (
            f"<section><h3><code>{method.upper()} {escape(path)}</code></h3>",
            f"<p>{_render_markdown(operation.get('summary', ''))}</p>",
            f"<table>{''.join(rows)}</table>" if rows else "",
            f"<p>Body: {bodies}</p>" if bodies else "",
            f"<table>{''.join(answers)}</table></section>",
        )
    )


_STRONG: Final = re.compile(r"\*\*(.+?)\*\*")
_EMPHASIS: Final = re.compile(r"\*(.+?)\*")


def _render_markdown(text: str) -> str:
    """Convert Markdown code spans, strong emphasis and emphasis to HTML."""
    pieces = escape(text).split("`")
    return "".join(f"<code>{p}</code>" if n % 2 else _emphasize(p) for n, p in enumerate(pieces))


def _emphasize(text: str) -> str:
    return _EMPHASIS.sub(r"<em>\1</em>", _STRONG.sub(r"<strong>\1</strong>", text))


DESCRIPTION: Final = """Any node serves any key. Errors are problem documents (RFC 9457).

After a 503, the request had no effect and can be retried. After a 504 or 500, it
**may have been applied**. If the cluster requires authentication, send
`Authorization: Bearer TOKEN`, or use Basic authentication with your user name and a password or
token."""
_PAGE_HEADERS: Final[Headers] = (
    (b"content-type", b"text/html; charset=utf-8"),
    (b"content-security-policy", b"default-src 'none'; style-src 'unsafe-inline'"),
)


_SECURITY_SCHEMES: Final[Spec] = {
    "token": {"type": "http", "scheme": "bearer"},
    "password": {"type": "http", "scheme": "basic"},
}


def build_document(routes: Iterable[Route]) -> dict[str, Any]:
    """Return the OpenAPI document for these routes."""
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        if not route.summary:
            continue
        below, is_key, _ = route.path.partition("/{")
        name = f"_key{below}" if is_key else route.path
        paths.setdefault(route.path, {})[route.method.lower()] = {
            "tags": [route.tag],
            "summary": route.summary,
            "security": [{}]
            if route.rule is AccessRule.OPEN
            else [{"token": []}, {"password": []}, {}],
            # Links between operations (`with_links`) and client programs depend on this ID.
            "operationId": route.method.lower() + name.replace("/", "_"),
            **route.spec,
            "responses": _responses(route),
        }
    return {
        "openapi": "3.1.0",
        "info": {"title": "shardkv", "description": DESCRIPTION, "version": __version__},
        "paths": paths,
        "components": {"schemas": dict(COMPONENTS), "securitySchemes": _SECURITY_SCHEMES},
    }


@cache
def document_reply(routes: tuple[Route, ...]) -> Reply:
    return Reply(
        200, json.dumps(build_document(routes)).encode(), ((b"content-type", JSON.encode()),)
    )


@cache
def docs_reply(routes: tuple[Route, ...]) -> Reply:
    return Reply(200, render_page(build_document(routes)).encode(), _PAGE_HEADERS)
