"""Regenerate the tables of `docs/http.md` from the HTTP server's sources: `make http-docs`.

Each table is written between `<!-- BEGIN GENERATED name -->` and `<!-- END GENERATED name -->`.
The rest of the page is edited directly.
"""

from pathlib import Path
from typing import Any, Final

from shardkv.frontend.limits import STREAMS_MAX
from shardkv.http import limits
from shardkv.http.openapi import STATUS_DESCRIPTIONS, build_document
from shardkv.http.routes import ROUTES
from shardkv.node.open_files import HTTP_PENDING_MAX

PAGE: Final = Path(__file__).with_name("http.md")

UNUSUAL: Final = (409, 412, 429, 500, 503, 504, 507)
"""Statuses that have a more specific meaning in this API than in HTTP generally."""

KEY_PATH: Final = "/kv/{key}"
"""The path whose parameters the page describes. A node's `/docs` describes all others."""

EXPLAINED: Final = frozenset(("If-Match", "If-None-Match"))
"""Parameters of `KEY_PATH` that the page's text explains."""


def with_current_tables(page: str) -> str:
    """Return the page with each generated table replaced by its current contents.

    Raises:
        ValueError: A table's markers are missing, repeated or in the wrong order.
    """
    document = build_document(ROUTES)
    tables = {
        "routes": _routes(document),
        "parameters": _parameters(document),
        "statuses": _statuses(),
        "limits": _limits(),
    }
    for name, rows in tables.items():
        begin, end = f"<!-- BEGIN GENERATED {name} -->", f"<!-- END GENERATED {name} -->"
        if page.count(begin) != 1 or page.count(end) != 1 or page.index(end) < page.index(begin):
            raise ValueError(f"{PAGE.name} must contain {begin} once, followed by {end} once")
        before, after = page.partition(begin)[0], page.partition(end)[2]
        page = "\n".join([before + begin, "", *rows, "", end + after])
    return page


def _routes(document: dict[str, Any]) -> list[str]:
    """Return a table with one row for each route."""
    lines = ["| Route | Description | Parameters |", "|---|---|---|"]
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            names = ", ".join(f"`{one['name']}`" for one in _query_and_headers(operation))
            summary = operation["summary"].rstrip(".")
            lines.append(f"| `{method.upper()} {path}` | {summary} | {names} |")
    return lines


def _query_and_headers(operation: dict[str, Any]) -> list[dict[str, Any]]:
    """Return an operation's parameters, except `timeout` and those in the path."""
    parameters = operation.get("parameters", ())
    return [one for one in parameters if one["in"] != "path" and one["name"] != "timeout"]


def _parameters(document: dict[str, Any]) -> list[str]:
    """Return a table with one row for each distinct description of a parameter of a key."""
    meanings: dict[str, dict[str, list[str]]] = {}
    for method, operation in document["paths"][KEY_PATH].items():
        for parameter in _query_and_headers(operation):
            if parameter["name"] not in EXPLAINED:
                found = meanings.setdefault(parameter["name"], {})
                found.setdefault(parameter["description"], []).append(method.upper())
    lines = ["| Parameter | Description |", "|---|---|"]
    for name in sorted(meanings, key=str.lower):
        for meaning, methods in meanings[name].items():
            where = f" ({', '.join(methods)})" if len(meanings[name]) > 1 else ""
            lines.append(f"| `{name}`{where} | {meaning} |")
    return lines


def _statuses() -> list[str]:
    rows = (f"| {status} | {STATUS_DESCRIPTIONS[status]} |" for status in UNUSUAL)
    return ["| Status | Meaning |", "|---|---|", *rows]


def _limits() -> list[str]:
    rows = {
        "URL length": f"{limits.URL_BYTES_MAX} bytes",
        "Request headers": f"{limits.HEADERS_MAX} headers, "
        f"{limits.HEADERS_BYTES_MAX} bytes in total",
        "Time to send the headers": f"{limits.HEADERS_SECONDS:g} s",
        "Time to send the body": f"{limits.BODY_SECONDS:g} s, plus 1 s for every "
        f"{limits.BODY_RATE_MIN} bytes",
        "Client that stops reading its response": f"Disconnected after {limits.SEND_SECONDS:g} s; "
        "a client that reads slowly is not disconnected",
        "Client that pauses during a file upload": f"Disconnected after {limits.FILE_SECONDS:g} s",
        "Client that keeps sending a rejected request": "Disconnected after "
        f"{limits.LINGER_SECONDS:g} s",
        "Idle connection": f"Closed after {limits.KEEP_ALIVE_SECONDS} s, or after "
        f"{limits.EVICTABLE_AFTER_SECONDS} s if a new connection needs its slot",
        "Connections per node": f"{limits.CONNECTIONS_MAX}, or fewer with a low open file limit",
        "New connections that wait during overload": f"{HTTP_PENDING_MAX}, or fewer with a low "
        "open file limit",
        "Total size of bodies being read concurrently": f"{limits.BODIES_BYTES_MAX} bytes",
        "Total size of unsent responses": f"{limits.UNSENT_BYTES_MAX} bytes; beyond that, clients "
        "that read nothing are disconnected within a second",
        "Clients of `/events`": f"{STREAMS_MAX}",
        "Key watches and long polls (`wait`)": f"{STREAMS_MAX}",
        "Concurrent streamed listings": f"{limits.LISTINGS_MAX}",
        "`timeout`": f"{limits.TIMEOUT_SECONDS_MIN:g} to {limits.TIMEOUT_SECONDS_MAX:g} s",
    }
    lines = (f"| {name} | {limit} |" for name, limit in rows.items())
    return ["| Item | Limit |", "|---|---|", *lines]


if __name__ == "__main__":
    PAGE.write_text(with_current_tables(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
