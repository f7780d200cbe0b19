"""Tests for browser requests of unknown origin, and for which clients may write with GET."""

from pathlib import Path

import pytest

from shardkv.access.rules import AccessRule
from shardkv.http.browser_origin import is_local_command_line
from shardkv.http.message import Headers
from shardkv.http.routes import ROUTES
from tests.support.http import HttpClient, World, with_world

BROWSER = {
    "host": "kv-0:7402",
    "user-agent": "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 Chrome/130.0 Safari/537.36",
    "accept-language": "en-US,en;q=0.9",
}
"""A browser's headers. Over plain HTTP to a non-local host, browsers send no `Sec-Fetch-Site`, and
no `Origin` with a GET (W3C, Fetch Metadata, section 2)."""


def test_cross_origin_page_cannot_read_or_write_over_plain_http(
    tmp_path: Path,
) -> None:
    """A page can see whether `<img src="http://kv-0:7402/...">` loads, and with `no-referrer` the
    request does not identify the page."""

    async def scenario(world: World) -> None:
        http = world.http
        await http.put("/kv/there", "v")
        for page in ({}, {"referer": "http://evil.example/x"}, {"referer": "http://kv-0:7402.x/"}):
            for path in ("/kv/there", "/kv/absent", "/get?key=there", "/kv?prefix=t", "/watch"):
                image = BROWSER | page | {"accept": "image/avif,image/webp,*/*;q=0.8"}
                refused = await http.ask("GET", path, headers=image)
                assert (refused.status, refused.problem) == (403, "unknown-page"), path
            written = await http.ask("GET", "/set?key=there&value=w", headers=BROWSER | page)
            assert (written.status, written.problem) == (403, "unknown-page")
        assert (await http.get("/get?key=there")).body == b"v"

    with_world(tmp_path, scenario, any_host=True, get_writes=True)


def test_every_key_route_rejects_an_unknown_page(tmp_path: Path) -> None:
    routes = [one for one in ROUTES if one.rule is AccessRule.KEYS or one.tag in ("keys", "files")]
    assert routes

    async def scenario(world: World) -> None:
        served = []
        for route in routes:
            path = route.path.replace("{key}", "k")
            for method in ("GET", "HEAD") if route.method == "GET" else (route.method,):
                answer = await world.http.ask(method, path, headers=BROWSER)
                if answer.status != 403 or (method != "HEAD" and answer.problem != "unknown-page"):
                    served.append(f"{method} {path}")
        assert served == []

    with_world(tmp_path, scenario, any_host=True)


def test_same_origin_page_and_non_browser_clients_are_served(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        await http.put("/kv/there", "v")
        powershell = {"user-agent": "Mozilla/5.0 (Windows NT; en-US) WindowsPowerShell/5.1"}
        for own in (
            BROWSER | {"shardkv-page": "1"},
            BROWSER | {"referer": "http://KV-0:7402/app/"},
            {"user-agent": "curl/8.1", "host": "kv-0:7402"},
            {"user-agent": "node", "accept-language": "*"},
            powershell,
        ):
            assert (await http.ask("GET", "/kv/there", headers=own)).status == 200, own
        for path in ("/", "/status", "/readyz", "/docs"):
            assert (await http.ask("GET", path, headers=BROWSER)).status == 200, path
        own = {"origin": "http://kv-0:7402", "content-type": "application/octet-stream"}
        assert (await http.ask("PUT", "/kv/there", b"w", BROWSER | own)).status == 204

    with_world(tmp_path, scenario, any_host=True)


def test_browser_navigation_gets_a_link_whether_or_not_the_key_exists(
    tmp_path: Path,
) -> None:
    async def scenario(world: World) -> None:
        await world.http.put("/kv/there", "v")
        typed = BROWSER | {"accept": "text/html,application/xhtml+xml,*/*;q=0.8"}
        there, absent = [
            await world.http.ask("GET", path, headers=typed) for path in ("/kv/there", "/kv/absent")
        ]
        assert there == absent
        assert there.status == 403 and b'<a href="">' in there.body
        assert "frame-ancestors 'none'" in there.headers["content-security-policy"]
        assert there.headers["referrer-policy"] == "same-origin"

    with_world(tmp_path, scenario, any_host=True)


CURL = {"host": "localhost:7402", "user-agent": "curl/8.1.2", "accept": "*/*"}


@pytest.mark.parametrize(
    ("headers", "client", "typed"),
    [
        ({}, "127.0.0.1", True),
        ({"host": "[::1]:7402", "user-agent": "Wget/1.21"}, "::1", True),
        ({}, "10.1.2.3", False),
        ({"x-forwarded-for": "10.1.2.3"}, "127.0.0.1", False),
        ({"user-agent": BROWSER["user-agent"]}, "127.0.0.1", False),
        ({"user-agent": "LibreOffice 7.4"}, "127.0.0.1", False),
        ({"host": "evil.example:7402"}, "127.0.0.1", False),
        ({"sec-fetch-site": "none"}, "127.0.0.1", False),
        ({"origin": "http://localhost:7402"}, "127.0.0.1", False),
        ({"referer": "http://localhost:3000/"}, "127.0.0.1", False),
    ],
)
def test_local_command_line_is_detected_from_headers_and_peer(
    headers: dict[str, str], client: str, typed: bool
) -> None:
    """A page that uses DNS rebinding to 127.0.0.1 may claim to be curl, but `Host` gives it
    away."""
    given = Headers([(name.encode(), value.encode()) for name, value in (CURL | headers).items()])

    assert is_local_command_line(given, client) is typed


def test_local_curl_can_write_with_get_and_others_get_a_hint(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        assert (await http.ask("GET", "/set?key=k&value=v", headers=CURL)).body == b"OK\n"
        assert (await http.get("/get?key=k")).body == b"v"
        away = HttpClient(world.fronts[0].front.app, peer="10.1.2.3")
        refused = await away.ask("GET", "/set?key=k&value=w", headers=CURL)
        assert refused.problem == "get-does-not-write"
        assert b"node.yaml" in refused.body and b"SHARDKV_HTTP_GET_WRITES=true" in refused.body
        assert (await http.ask("HEAD", "/set?key=k&value=w", headers=CURL)).status == 403
        assert (await http.get("/get?key=k")).body == b"v"

    with_world(tmp_path, scenario)
