"""Decides whether a request may come from where it comes from. Pure.

`authentication.py` says who somebody is. But a *web page* of somebody else must not reach the node
through the browser of a person who may:

- A page of another origin may not write. Browsers say where a request comes from (`Origin`,
  `Sec-Fetch-Site`); programs that are no browsers say nothing. No CORS header is ever sent.
- Nor may such a page embed or fetch anything. It could not read the answer, but an `<object>` loads
  or fails, and that would tell whether a key exists. A link that a person follows is served.
- If the name of a page is pointed at our address (DNS rebinding), the browser takes us for the
  page's own origin. So on a loopback address `Host` must be `localhost`, a literal address or the
  configured host.
- Where the browser does not say who asks (`Sec-Fetch-Site` is sent over HTTPS and to loopback
  addresses only, and a GET has no `Origin`), only the node's own pages get keys, or may write.
  Those show that it is them by a header that no page may send to another origin, or by `Referer`.
- An operator's action also needs a header that no page may send to another origin. By default it
  must come from this machine, and not through a proxy.

Somebody may type the address of a key into a browser that does not say so. Over plain HTTP a node
cannot tell such a request from one that a foreign page makes. So it is refused, whether there is
the key or not, and the refusal is a page with a link to the same address. If that is followed, the
browser says that it comes from here. The page may be shown in nobody's frame, so nobody can have it
clicked unseen.
"""

from functools import lru_cache
from ipaddress import ip_address
from typing import Final

from shardkv.http.message import Headers
from shardkv.http.problems import BadRequest, Problem
from shardkv.http.replies import Reply
from shardkv.http.requests import header, list_header, qualities
from shardkv.util.text import quoted

PAGE: Final = b"shardkv-page"
"""The node's own web page sends it with each request. No other page may, to another origin."""
SAFE_METHODS: Final = ("GET", "HEAD", "OPTIONS")
CONFIRM: Final = b"shardkv-confirm"
_OWN: Final = (b"same-origin", b"none")
"""Good values of `Sec-Fetch-Site`: the node's own page, and an address that a person typed."""
_FORWARDED: Final = (b"forwarded", b"x-forwarded-for", b"x-forwarded-host", b"x-real-ip", b"via")


def is_forwarded(headers: Headers) -> bool:
    """Whether a proxy has sent the request on, and says so."""
    return any(name in _FORWARDED or name.startswith(b"x-forwarded-") for name, _ in headers)


def host_name(value: bytes) -> str:
    """The host of a `Host` header, without its port, in small letters."""
    text = value.decode("latin-1").strip().lower()
    if text.startswith("["):
        return text[1:].partition("]")[0]
    return text.partition(":")[0]


def is_address(name: str) -> bool:
    """Whether a host is a literal address, which no name server can point elsewhere."""
    try:
        ip_address(name.partition("%")[0])
    except ValueError:
        return False
    return True


def check_host(headers: Headers, own: str) -> None:
    """Refuse a request whose `Host` is not one of our names.

    Args:
        own: The configured host.

    Raises:
        Problem: 421.
    """
    value = header(headers, b"host")
    if value is not None and not _is_ours(
        value, own
    ):  # HTTP/1.0 may have none; no browser speaks it
        raise Problem(
            421,
            "wrong-host",
            f"host {quoted(host_name(value))} does not match this node; use localhost, the "
            f"node's IP address, or {quoted(own)}",
        )


@lru_cache(64)  # the same few with every request
def _is_ours(value: bytes, own: str) -> bool:
    name = host_name(value)
    return name == own.lower() or _is_literal(name)


_TELLING: Final = frozenset({b"accept-language", b"origin", b"sec-fetch-site"})


def may_be_from_browser(headers: Headers) -> bool:
    """Whether a browser may have sent it. Else no page has asked, and there is no more to check.

    Every browser sends at least one of these headers, and no page can keep it from that.
    """
    return not _TELLING.isdisjoint(headers.by_name)


def check_same_origin(headers: Headers) -> None:
    """Refuse a request that a browser sends for a page of another origin.

    Raises:
        Problem: 403.
    """
    site = header(headers, b"sec-fetch-site")
    origin = header(headers, b"origin")
    if site is not None and site not in _OWN:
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
    """Refuse a request that a page of another origin makes without the person going to our page.

    Raises:
        Problem: 403.
    """
    site = header(headers, b"sec-fetch-site")
    if site is None or site in _OWN:
        return
    if header(headers, b"sec-fetch-dest") != b"document":
        raise Problem(
            403,
            "cross-origin",
            "cross-origin pages are not allowed to fetch or embed this resource",
        )


class UnknownOrigin(Problem):
    """A browser does not say for which page it asks for a key."""

    def __init__(self) -> None:
        super().__init__(
            403,
            "unknown-page",
            "the read was rejected because browsers do not identify the requesting page over "
            "plain HTTP; use the node's web UI at /, use HTTPS, or send Shardkv-Page: 1 from "
            "a same-origin page",
        )


def check_known_page(headers: Headers) -> None:
    """Refuse a browser's request for keys that a page of another origin may have made.

    Raises:
        UnknownOrigin: 403.
    """
    if _is_unknown_page(headers):
        raise UnknownOrigin


def _is_unknown_page(headers: Headers) -> bool:
    """Whether a browser asks, and does not say for which page.

    Browsers are told by two headers that no page can take away. Some programs that are none send
    such a `User-Agent`, too (PowerShell), but no `Accept-Language`.
    """
    given = headers.by_name
    if b"accept-language" not in given or b"sec-fetch-site" in given or PAGE in given:
        return False
    if not given.get(b"user-agent", b"").startswith(b"Mozilla/"):
        return False
    referer = given.get(b"referer", b"").partition(b"://")[2].partition(b"/")[0]
    return not referer or referer.lower() != given.get(b"host", b"").lower()


_TYPED: Final = (b"curl/", b"wget/", b"httpie/")
"""Clients that people type a URL to. No page, document or mail can have them load one."""


def is_local_command_line(headers: Headers, client: str) -> bool:
    """Whether somebody at a prompt of this machine asks: then a GET may write.

    Else whatever follows links would write. A browser is never taken for that. A page can name its
    requests as it likes only to its own origin, and an address or `localhost` is none but ours.
    """
    given = headers.by_name
    return (
        is_loopback(client)
        and given.get(b"user-agent", b"").lower().startswith(_TYPED)
        and not any(name in given for name in (*_FORWARDED, *_OF_BROWSERS))
        and _is_literal(host_name(given.get(b"host", b"")))
    )


_OF_BROWSERS: Final = (b"origin", b"referer", b"sec-fetch-site", b"sec-fetch-mode")


def _is_literal(name: str) -> bool:
    """Whether no name server can point the name elsewhere."""
    return name == "localhost" or is_address(name)


def is_loopback(client: str) -> bool:
    """Whether a client's address is a loopback address."""
    try:
        address = ip_address(client.partition("%")[0])
    except ValueError:
        return False
    mapped = getattr(address, "ipv4_mapped", None)
    return (mapped or address).is_loopback


def check_action(headers: Headers, client: str, action: str, allowed: str) -> None:
    """Refuse an operator's action that is not confirmed, or that comes from elsewhere.

    Args:
        client: The address that the request comes from.
        allowed: The setting `http_actions`: "loopback", "any" or "off".

    Raises:
        Problem: 403, or 428 where the confirmation is missing.
    """
    if allowed == "off":
        raise Problem(
            403,
            "actions-off",
            "operator actions are disabled on this node because http_actions is off",
        )
    forwarded = [name.decode() for name, _ in headers if name in _FORWARDED]
    if allowed == "loopback" and (forwarded or not is_loopback(client)):
        by = f" (forwarded: {forwarded[0]})" if forwarded else ""
        raise Problem(
            403,
            "not-loopback",
            "operator actions are accepted only from the local machine, not from "
            f"{quoted(client)}{by}; see the http_actions setting",
        )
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
    """Whether the client would show a page."""
    return "text/html" in dict(qualities(list_header(headers, b"accept") or b""))


def unknown_page_reply() -> Reply:
    return Reply(403, _PAGE, _HEADERS)
