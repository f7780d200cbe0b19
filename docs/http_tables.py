"""Regenerate the tables of `docs/http.md` from the HTTP server's sources: `make http-docs`.

Each table is written between `<!-- BEGIN GENERATED name -->` and `<!-- END GENERATED name -->`.
The rest of the page is edited directly.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from shardkv.http import limits
from shardkv.http.openapi import STATUS_DESCRIPTIONS, build_document
from shardkv.http.routes import ROUTES

PAGE: Final = Path(__file__).with_name("http.md")

UNUSUAL: Final = (409, 412, 429, 500, 503, 504, 507)
"""Statuses that have a more specific meaning in this API than in HTTP generally."""

KNOWN: Final = frozenset(
    ("If-Match", "If-None-Match", "If-Modified-Since", "If-Unmodified-Since", "If-Range", "Range")
) | {"key", "value", "values", "prefix", "after", "limit"}
"""Parameters omitted from the table because they are self-explanatory or described in the text."""

ELSEWHERE_MIN: Final = 4
"""A description shared by more routes than this is labeled "Other routes" instead of listed."""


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
    """Return an operation's parameters, except those in the path, which the guide explains."""
    return [one for one in operation.get("parameters", ()) if one["in"] != "path"]


def _parameters(document: dict[str, Any]) -> list[str]:
    """Return a table with one row for each distinct description of a parameter."""
    meanings: dict[str, dict[str, list[tuple[str, str]]]] = {}
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            for parameter in _query_and_headers(operation):
                if parameter["name"] not in KNOWN:
                    found = meanings.setdefault(f"`{parameter['name']}`", {})
                    found.setdefault(parameter["description"], []).append((method.upper(), path))
    lines = ["| Parameter | Description |", "|---|---|"]
    for name, found in sorted(meanings.items(), key=lambda item: item[0].lower()):
        for meaning, routes in sorted(found.items(), key=lambda item: len(item[1])):
            where = f"{_where(routes, found.values())}: " if len(found) > 1 else ""
            lines.append(f"| {name} | {where}{meaning} |")
    return lines


def _where(routes: list[tuple[str, str]], all_routes: Iterable[list[tuple[str, str]]]) -> str:
    """Return a short label for the routes that share one description of a parameter."""
    if len(routes) > ELSEWHERE_MIN:
        return "Other routes"
    others = {path for found in all_routes if found is not routes for _, path in found}
    names = (path if path not in others else f"{method} {path}" for method, path in routes)
    return ", ".join(f"`{name}`" for name in dict.fromkeys(names))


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
        "Connections per node": f"{limits.CONNECTIONS_MAX}",
        "Total size of bodies being read concurrently": f"{limits.BODIES_BYTES_MAX} bytes",
        "Clients of `/events`": f"{limits.STREAMS_MAX}",
        "Key watches and long polls (`wait`)": f"{limits.STREAMS_MAX}",
        "Concurrent streamed listings": f"{limits.LISTINGS_MAX}",
        "`timeout`": f"{limits.TIMEOUT_SECONDS_MIN:g} to {limits.TIMEOUT_SECONDS_MAX:g} s",
    }
    lines = (f"| {name} | {limit} |" for name, limit in rows.items())
    return ["| Item | Limit |", "|---|---|", *lines]


if __name__ == "__main__":
    PAGE.write_text(with_current_tables(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
