"""Tests that common first requests either work or get an error that shows the correct form."""

from pathlib import Path

import pytest

from tests.support.http import World, with_world

FORM = {"content-type": "application/x-www-form-urlencoded"}
TEXT = {"content-type": "text/plain;charset=UTF-8"}
JSON = {"content-type": "application/json"}
OCTETS = {"content-type": "application/octet-stream"}


@pytest.mark.long
@pytest.mark.parametrize("headers", [FORM, TEXT, {}])
def test_put_stores_a_plain_body_unchanged(tmp_path: Path, headers: dict[str, str]) -> None:
    async def scenario(world: World) -> None:
        for body in (b"hello", b"a=1&b=x+y%20", b'{"name": "Ada"}', b'{"value": 1, "b": 2}'):
            assert (await world.http.ask("PUT", "/kv/a", body, headers)).status == 204
            assert (await world.http.get("/kv/a")).json()["value"] == body.decode()

    with_world(tmp_path, scenario)


def test_rejected_request_suggests_the_correct_form(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        multipart = {"content-type": "multipart/form-data; boundary=x"}
        for method, target, body, headers, status, named in (
            ("PUT", "/kv/a", b'{"value": "x"}', FORM, 415, "Content-Type: application/json"),
            ("PUT", "/kv/a", b"value=x", FORM, 415, "Content-Type: application/octet-stream"),
            ("PUT", "/kv/a", b"--x", multipart, 415, "--data-binary"),
            ("PUT", "/kv/a", b"", {}, 415, "Content-Type: application/octet-stream"),
            ("PUT", "/kv/a", b'{"name": "Ada"}', JSON, 400, "application/octet-stream"),
            ("PUT", "/kv/a", b'{"value": "x", "ttl": 5}', JSON, 400, "Shardkv-Ttl"),
            ("PUT", "/kv/a?ttl=5", b"x", FORM, 400, "Shardkv-Ttl"),
            ("PUT", "/kv/a?if_version=1", b"x", FORM, 400, "If-Match"),
            ("PUT", "/kv/a?once=job", b"x", FORM, 400, "Idempotency-Key"),
            ("POST", "/append/a?ttl=5", b"x", OCTETS, 400, "Shardkv-Ttl"),
            ("POST", "/set?key=a&value=x&ttl=5", b"", {}, 400, "Shardkv-Ttl"),
            ("GET", "/kv/a?ttl=5", b"", {}, 400, "Shardkv-Ttl"),
            ("PUT", "/ttl/a?ttl=5", b"", {}, 400, '{"ttl": 60}'),
            ("PUT", "/ttl/a", b"5", JSON, 400, '"ttl"'),
            ("POST", "/add", b'{"key": "a"}', FORM, 415, "-H 'Content-Type: application/json'"),
        ):
            answer = await world.http.ask(method, target, body, headers)
            assert answer.status == status and named in answer.json()["detail"], (target, answer)
        assert (await world.http.get("/kv/a")).status == 404

    with_world(tmp_path, scenario)


def test_html_form_submission_writes_nothing(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        foreign = {"origin": "http://other.example", "sec-fetch-site": "cross-site"}
        for headers in (FORM, TEXT, {}):
            assert (await world.http.ask("POST", "/append/a", b"x", headers)).status == 415
            assert (await world.http.ask("POST", "/kv/a", b"x", headers)).status == 405
            assert (await world.http.ask("PUT", "/kv/a", b"x", headers | foreign)).status == 403
        assert (await world.http.get("/kv/a")).status == 404

    with_world(tmp_path, scenario)


def test_booleans_and_consistency_ignore_case(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        assert (await http.put("/kv/a?consistency=QUORUM", "x")).status == 200
        assert (await http.get("/kv/a?consistency=Spread")).json()["value"] == "x"
        assert (await http.get("/kv?values=True")).json()["keys"][0]["value"] == "x"
        assert "ttl" in (await http.get("/kv/a?ttl=True")).json()
        assert "ttl" not in (await http.get("/kv/a?ttl=False")).json()

    with_world(tmp_path, scenario)


def test_every_name_of_utf_8_and_ascii_is_accepted_as_a_charset(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        for kind, status in (
            ("application/json; charset=utf8", 200),
            ('application/json;Charset="US-ASCII"', 200),
            ("application/json; charset=ascii; v=1", 200),
            ("application/octet-stream; charset=binary", 204),
            ("application/json; charset=utf-16", 415),
            ("text/plain; charset=iso-8859-1", 415),
        ):
            answer = await world.http.ask("PUT", "/kv/a", b'{"value":"x"}', {"content-type": kind})
            assert answer.status == status, kind

    with_world(tmp_path, scenario)


@pytest.mark.long
@pytest.mark.parametrize("target", ["/kv/a", "/files/a"])
def test_proxies_may_not_weaken_an_etag_and_a_weak_one_is_explained(
    tmp_path: Path, target: str
) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        await http.put(target, b"old")
        read = await http.get(target)
        assert "no-transform" in read.headers["cache-control"]

        weak = await http.put(target, b"new", if_match="W/" + read.headers["etag"])
        stale = await http.put(target, b"new", if_match='"99"')

        assert weak.status == 412 and "remove the W/" in weak.json()["detail"]
        assert stale.status == 412 and "W/" not in stale.json()["detail"]

    with_world(tmp_path, scenario)
