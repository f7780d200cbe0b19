"""Protection against cross-site request forgery (CSRF), cross-site leaks and DNS rebinding.

`authentication.py` identifies the user. This module prevents a third-party *web page* from reaching
the node through the browser of a legitimate user:

- A cross-origin page may not write. Browsers report a request's origin in `Origin` and
  `Sec-Fetch-Site`; other clients send neither. The node never sends CORS headers.
- A cross-origin page may not embed or fetch anything either. It could not read the response, but
  whether an `<object>` loads or fails would reveal whether a key exists. Following a link is
  allowed.
- If an attacker points a domain name at the node's address (DNS rebinding), the browser treats the
  node as the attacker's own origin. On a loopback address, `Host` must therefore be `localhost`, an
  IP literal or the configured host.
- Browsers send `Sec-Fetch-Site` only over HTTPS and to loopback addresses, and a GET has no
  `Origin`. If the browser does not identify the origin, only the node's own pages may read keys or
  write. They identify themselves with `Referer`, or with a custom header that no page can send
  cross-origin.
- An operator action also requires a custom header that no page can send cross-origin. By default,
  it must come from the local machine and not through a proxy.

Over plain HTTP, the node cannot distinguish a key's URL typed into the address bar from a request
made by a third-party page. It rejects both, whether or not the key exists, with a confirmation page
that links to the same URL. When the user follows that link, the browser sends a same-origin
`Referer`. The confirmation page cannot be framed, which prevents clickjacking.
"""

from functools import lru_cache
from ipaddress import ip_address
from typing import Final

from shardkv.http.message import Headers
from shardkv.http.problems import BadRequest, Problem
from shardkv.http.replies import Reply
from shardkv.http.requests import header, list_header, parse_qualities
from shardkv.util.text import quoted

PAGE_HEADER: Final = b"shardkv-page"
"""Header that the web UI sends with every request. No page can send it cross-origin."""
SAFE_METHODS: Final = ("GET", "HEAD", "OPTIONS")
CONFIRM: Final = b"shardkv-confirm"
_TRUSTED_FETCH_SITES: Final = (b"same-origin", b"none")
"""Trusted values of `Sec-Fetch-Site`: the node's own page, and a URL that the user typed."""
_FORWARDED: Final = (b"forwarded", b"x-forwarded-for", b"x-forwarded-host", b"x-real-ip", b"via")


def is_forwarded(headers: Headers) -> bool:
    """Return whether the headers show that a proxy forwarded the request."""
    return any(name in _FORWARDED or name.startswith(b"x-forwarded-") for name, _ in headers)


def host_name(value: bytes) -> str:
    """Return the host in a `Host` header, in lower case and without the port."""
    text = value.decode("latin-1").strip().lower()
    if text.startswith("["):
        return text[1:].partition("]")[0]
    return text.partition(":")[0]


def is_ip_literal(name: str) -> bool:
    """Return whether a host is an IP literal, which DNS cannot redirect."""
    try:
        ip_address(name.partition("%")[0])
    except ValueError:
        return False
    return True


def check_host(headers: Headers, own: str) -> None:
    """Reject a request whose `Host` is not one of this node's names.

    Args:
        own: The configured host.

    Raises:
        Problem: With status 421.
    """
    value = header(headers, b"host")
    # HTTP/1.0 may omit `Host`, but no browser uses HTTP/1.0.
    if value is not None and not _is_own_host(value, own):
        raise Problem(
            421,
            "wrong-host",
            f"host {quoted(host_name(value))} does not match this node; use localhost, the "
            f"node's IP address, or {quoted(own)}",
        )


@lru_cache(64)  # Clients send the same few values with every request.
def _is_own_host(value: bytes, own: str) -> bool:
    name = host_name(value)
    return name == own.lower() or _is_rebinding_safe(name)


_BROWSER_HEADERS: Final = frozenset({b"accept-language", b"origin", b"sec-fetch-site"})


def may_be_from_browser(headers: Headers) -> bool:
    """Return whether a browser may have sent the request. If not, origin checks are unnecessary.

    Every browser sends at least one of `_BROWSER_HEADERS`, and a page cannot suppress them.
    """
    return not _BROWSER_HEADERS.isdisjoint(headers.by_name)


def check_same_origin(headers: Headers) -> None:
    """Reject a request that a browser sends on behalf of a cross-origin page.

    Raises:
        Problem: With status 403.
    """
    site = header(headers, b"sec-fetch-site")
    origin = header(headers, b"origin")
    if site is not None and site not in _TRUSTED_FETCH_SITES:
        raise Problem(403, "cross-origin", "cross-origin writes are not allowed")
    if origin is not None:
        host = header(headers, b"host") or b""
        if origin.partition(b"://")[2].lower() != host.lower():
            raise Problem(403, "cross-origin", "cross-origin writes are not allowed")
    elif _is_unknown_page(headers):
        raise Problem(
            403,
            "unknown-page",
            "the write was rejected because browsers do not identify the requesting page over "
            "plain HTTP; use the node's web UI at /, or HTTPS",
        )


def check_not_embedded(headers: Headers) -> None:
    """Reject a cross-origin request unless it is a top-level navigation.

    Raises:
        Problem: With status 403.
    """
    site = header(headers, b"sec-fetch-site")
    if site is None or site in _TRUSTED_FETCH_SITES:
        return
    if header(headers, b"sec-fetch-dest") != b"document":
        raise Problem(
            403,
            "cross-origin",
            "cross-origin pages are not allowed to fetch or embed this resource",
        )


class UnknownOrigin(Problem):
    """A browser requested a key without identifying the requesting page."""

    def __init__(self) -> None:
        super().__init__(
            403,
            "unknown-page",
            "the read was rejected because browsers do not identify the requesting page over "
            "plain HTTP; use the node's web UI at /, use HTTPS, or send Shardkv-Page: 1 from "
            "a same-origin page",
        )


def check_known_page(headers: Headers) -> None:
    """Reject a browser's request for keys if a cross-origin page may have made it.

    Raises:
        UnknownOrigin: With status 403.
    """
    if _is_unknown_page(headers):
        raise UnknownOrigin


def _is_unknown_page(headers: Headers) -> bool:
    """Return whether a browser sent the request without identifying the requesting page.

    Browsers are recognized by `User-Agent` and `Accept-Language`, which a page cannot remove. Some
    other clients, such as PowerShell, send a browser-like `User-Agent` but no `Accept-Language`.
    """
    given = headers.by_name
    if b"accept-language" not in given or b"sec-fetch-site" in given or PAGE_HEADER in given:
        return False
    if not given.get(b"user-agent", b"").startswith(b"Mozilla/"):
        return False
    referer = given.get(b"referer", b"").partition(b"://")[2].partition(b"/")[0]
    return not referer or referer.lower() != given.get(b"host", b"").lower()


_COMMAND_LINE_AGENTS: Final = (b"curl/", b"wget/", b"httpie/")
"""User agents of command-line clients. No page, document or email can make them load a URL."""


def is_local_command_line(headers: Headers, client: str) -> bool:
    """Return whether a command-line client on this machine sent the request, so a GET may write.

    If any GET could write, so would anything that follows links. A browser never passes this check:
    a page can forge `User-Agent` only in requests to its own origin, and the origin of an IP
    literal or `localhost` can only be this node.
    """
    given = headers.by_name
    return (
        is_loopback(client)
        and given.get(b"user-agent", b"").lower().startswith(_COMMAND_LINE_AGENTS)
        and not any(name in given for name in (*_FORWARDED, *_BROWSER_ONLY_HEADERS))
        and _is_rebinding_safe(host_name(given.get(b"host", b"")))
    )


_BROWSER_ONLY_HEADERS: Final = (b"origin", b"referer", b"sec-fetch-site", b"sec-fetch-mode")


def _is_rebinding_safe(name: str) -> bool:
    """Return whether the name is immune to DNS rebinding."""
    return name == "localhost" or is_ip_literal(name)


def is_loopback(client: str) -> bool:
    """Return whether a client's address is a loopback address."""
    try:
        address = ip_address(client.partition("%")[0])
    except ValueError:
        return False
    mapped = getattr(address, "ipv4_mapped", None)
    return (mapped or address).is_loopback


def source_refusal(headers: Headers, client: str, allowed: str) -> Problem | None:
    """Return why operator actions are not accepted from a request's source, or None if they are.

    Args:
        client: The request's source address.
        allowed: The `http_actions` setting: "loopback", "any" or "off".
    """
    if allowed == "off":
        return Problem(
            403,
            "actions-off",
            "operator actions are disabled on this node because http_actions is off",
        )
    forwarded = [name.decode() for name, _ in headers if name in _FORWARDED]
    if allowed == "loopback" and (forwarded or not is_loopback(client)):
        by = f" (forwarded: {forwarded[0]})" if forwarded else ""
        return Problem(
            403,
            "not-loopback",
            "operator actions are accepted only from the local machine, not from "
            f"{quoted(client)}{by}; see the http_actions setting",
        )
    return None


def check_action(headers: Headers, client: str, action: str, allowed: str) -> None:
    """Reject an operator action from a disallowed source (403), or an unconfirmed one (428)."""
    if refusal := source_refusal(headers, client, allowed):
        raise refusal
    confirmed = header(headers, CONFIRM)
    if confirmed is None:
        raise Problem(
            428,
            "not-confirmed",
            f"this action must be confirmed with the header {CONFIRM.decode()}: {action}",
        )
    if confirmed != action.encode():
        raise BadRequest(f"the header {CONFIRM.decode()} must be {action}, not {quoted(confirmed)}")


_HEADERS: Final = (
    (b"content-type", b"text/html; charset=utf-8"),
    (b"content-security-policy", b"default-src 'none'; frame-ancestors 'none'"),
    (b"referrer-policy", b"same-origin"),
)
_PAGE: Final = b"""<!doctype html><html lang=en><meta charset=utf-8>
<meta name=viewport content='width=device-width'><title>Show this key?</title>
<h1>Show this key?</h1>
<p>Over plain HTTP, the node cannot tell whether this request came from you or from another site.
<p><a href="">Yes, show it</a>
<p><a href="/">Open this node's web UI</a>
"""


def accepts_html(headers: Headers) -> bool:
    """Return whether the client lists HTML in `Accept`."""
    return "text/html" in dict(parse_qualities(list_header(headers, b"accept") or b""))


def unknown_page_reply() -> Reply:
    return Reply(403, _PAGE, _HEADERS)
