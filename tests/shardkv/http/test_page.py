"""Tests for serving and packaging the web UI's static files."""

import re
from gzip import decompress
from pathlib import Path

import pytest

from shardkv.http.message import Headers
from shardkv.http.page import CONTENT_SECURITY_POLICY, INDEX, STATIC, bundled_assets, file_reply
from shardkv.http.problems import Problem
from shardkv.http.replies import Reply
from tests.support.http import World, with_world

FILES = bundled_assets()
SCRIPT = next(name for name in FILES if name.endswith(".js") and name.startswith("assets/"))


def found(reply: Reply) -> tuple[int, bytes, dict[str, str]]:
    return reply.status, reply.body, {k.decode(): v.decode() for k, v in reply.headers}


def test_index_is_revalidated_and_assets_are_cached_forever() -> None:
    status, body, headers = found(file_reply(INDEX, Headers()))
    _, _, script = found(file_reply(SCRIPT, Headers()))

    assert (status, body) == (200, FILES["index.html"])
    assert headers["content-type"] == "text/html; charset=utf-8"
    assert headers["cache-control"] == "no-cache"
    assert headers["content-security-policy"] == CONTENT_SECURITY_POLICY
    assert script["content-type"] == "text/javascript; charset=utf-8"
    assert script["cache-control"] == "public, max-age=31536000, immutable"
    status, body, again = found(
        file_reply(INDEX, Headers([(b"if-none-match", headers["etag"].encode())]))
    )
    assert (status, body, again["etag"]) == (304, b"", headers["etag"])
    assert found(file_reply(INDEX, Headers([(b"if-none-match", b'"other"')])))[0] == 200


def test_assets_are_gzipped_if_accepted() -> None:
    status, body, headers = found(file_reply(SCRIPT, Headers([(b"accept-encoding", b"gzip, br")])))

    assert (status, headers["content-encoding"]) == (200, "gzip")
    assert decompress(body) == FILES[SCRIPT]
    assert len(body) < len(FILES[SCRIPT]) / 2 and headers["vary"] == "accept-encoding"


def test_unknown_asset_paths_are_not_found() -> None:
    for name in ("assets/", "assets/../page.py", "/index.html", "assets/app-9.js", ""):
        with pytest.raises(Problem, match="this path does not exist"):
            file_reply(name, Headers())


def test_an_asset_is_compressed_only_once() -> None:
    gzip = Headers([(b"accept-encoding", b"gzip")])

    assert file_reply(INDEX, gzip).body is file_reply(INDEX, gzip).body


def test_bundled_page_is_complete_and_self_contained() -> None:
    """Every file that the page references exists, every static file is bundled, and the page has no
    inline scripts."""
    files = bundled_assets()
    index = files[INDEX].decode()
    sources = re.findall(r'(?:src|href)="/?([^"]+)"', index)

    assert {name for name in files if name.endswith((".js", ".css"))} >= {
        name for name in sources if name.startswith("assets/")
    }
    assert all(name in files for name in sources), sources
    assert not re.search(r"<script(?![^>]* src=)|<style|style=|https?://| on\w+=", index)
    assert {path.relative_to(STATIC).as_posix() for path in STATIC.rglob("*.*")} == set(files)


def test_node_serves_the_web_ui(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        shown = await http.get("/", accept_encoding="identity")
        assert (shown.status, shown.body) == (200, bundled_assets()[INDEX])
        assert shown.headers["x-content-type-options"] == "nosniff"
        for name in bundled_assets():
            if name.startswith("assets/"):
                kept = await http.get(f"/{name}")
                assert "immutable" in kept.headers["cache-control"], name
                assert "no-store" not in kept.headers["cache-control"], name
        head = await http.ask("HEAD", "/")
        assert (head.status, head.headers["etag"]) == (200, shown.headers["etag"])
        assert (await http.get("/assets/nothing.js")).problem == "no-such-path"
        assert (await http.ask("POST", "/", b"")).problem == "method-not-allowed"
        assert (await http.get("/", host="evil.example")).problem == "wrong-host"

    with_world(tmp_path, scenario)
