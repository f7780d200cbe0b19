"""Tests that a write either honors each header that affects its meaning or is rejected."""

import asyncio
from pathlib import Path

import pytest

from shardkv.http.conditions import check_any, check_write
from shardkv.http.message import Headers
from shardkv.http.problems import BadRequest, Problem
from tests.support.http import JSON, OCTETS, World, with_world

DATE = "Sun, 06 Nov 2044 08:49:37 GMT"
DEMANDS = {
    "if-match": '"1"',
    "if-none-match": '"7"',
    "if-unmodified-since": DATE,
    "if-range": '"1"',
    "range": "bytes=0-1",
    "content-range": "bytes 0-1/9",
    "idempotency-key": "n",
    "shardkv-ttl": "60",
    "shardkv-session": "new",
    "shardkv-tll": "60",
    "content-encoding": "gzip",
    "x-http-method-override": "DELETE",
    "overwrite": "F",
    "expect": "a-miracle",
}
CONDITIONS = {"if-match", "if-none-match"}
WRITES = {
    ("PUT", "/kv/k"): (b'{"value":"2"}', CONDITIONS | {"idempotency-key", "shardkv-ttl"}),
    ("POST", "/append/k"): (b'{"value":"2"}', {"idempotency-key", "shardkv-ttl"}),
    ("DELETE", "/kv/k"): (b"", CONDITIONS | {"idempotency-key"}),
    ("PUT", "/ttl/k"): (b'{"ttl":60}', set()),
    ("DELETE", "/ttl/k"): (b"", set()),
    ("PUT", "/files/k"): (b"2", {"if-none-match", "idempotency-key"}),
    ("DELETE", "/files/f"): (b"", {"if-none-match", "if-unmodified-since"}),
    ("POST", "/batch"): (
        b'{"operations":[{"op":"put","key":"k","value":"2"}]}',
        {"idempotency-key"},
    ),
    ("POST", "/txn"): (b'{"then":[{"op":"put","key":"k","value":"2"}]}', set()),
    ("DELETE", "/kv?prefix=old"): (b"", set()),
    ("POST", "/delete"): (b'{"keys":["old"]}', set()),
    ("POST", "/add"): (b'{"key":"number"}', set()),
    ("POST", "/renew"): (b'{"keys":[["k",1]]}', set()),
    ("POST", "/set?key=k&value=2"): (b"", {"shardkv-ttl"}),
}
IN_SESSIONS = ("/kv/", "/append/", "/batch", "/txn", "/add", "/set")


@pytest.mark.long
@pytest.mark.parametrize(("method", "target"), WRITES)
def test_a_write_does_what_its_headers_ask_for_or_is_refused(
    method: str, target: str, tmp_path: Path
) -> None:
    body, done = WRITES[method, target]
    if target.startswith(IN_SESSIONS):
        done = done | {"shardkv-session"}

    async def scenario(world: World) -> None:
        http = world.http
        for name, value in DEMANDS.items():
            await http.put("/kv/k", "1")
            await http.ask("PUT", "/files/f", b"1")
            tag = (await http.get("/kv/k")).headers["etag"]
            header_value = tag if name == "if-match" else value
            answer = await http.ask(method, target, body, JSON | {name: header_value})
            if name in done:
                assert answer.status in (200, 204), (name, answer)
                continue
            assert answer.status in (400, 412, 415, 417), (name, answer)
            assert answer.headers["content-type"] == "application/problem+json"
            kept = (await http.get("/get?key=k")).body, (await http.get("/files/f")).body
            assert kept == (b"1", b"1"), f"{name} was rejected, but the write was applied"

    with_world(tmp_path, scenario)


def test_harmless_headers_are_accepted_on_writes() -> None:
    harmless = ("accept", "authorization", "cookie", "shardkv-page", "if-modified-since", "x-mine")

    check_write(Headers([(name.encode(), b"x") for name in harmless]), frozenset(), "")


def test_if_unmodified_since_is_ignored_with_if_match_and_rejected_alone() -> None:
    """RFC 9110, section 13.1.4. Alone it cannot be evaluated, because values have no date."""
    dated = (b"if-unmodified-since", DATE.encode())
    takes = frozenset({b"if-match"})

    check_write(Headers([(b"if-match", b'"1"'), dated]), takes, "")
    with pytest.raises(BadRequest, match="no modification date; use If-Match"):
        check_write(Headers([dated]), takes, "")


def test_misspelled_shardkv_header_error_lists_the_supported_ones() -> None:
    with pytest.raises(
        BadRequest, match=r"'Shardkv-Sesion'; the supported Shardkv headers are .*Shardkv-Session"
    ):
        check_any(Headers([(b"shardkv-sesion", b"new")]), reads=True)
    with pytest.raises(Problem, match="a-miracle"):
        check_any(Headers([(b"expect", b"a-miracle")]), reads=False)
    check_any(Headers([(b"expect", b"100-Continue")]), reads=False)


def test_ttl_header_is_rejected_on_reads() -> None:
    """Redis has a read that renews a TTL (GETEX), but here the header would have no effect."""
    ttl = Headers([(b"shardkv-ttl", b"60")])

    check_any(ttl, reads=False)
    with pytest.raises(BadRequest, match="PUT /ttl/KEY"):
        check_any(ttl, reads=True)


@pytest.mark.long
@pytest.mark.parametrize("size", [0, 5, 600_000, 1024 * 1024])
def test_retried_idempotent_upload_does_not_overwrite_a_later_one(
    size: int, tmp_path: Path
) -> None:
    """A PUT that is retried after another client's PUT must not be applied again."""

    async def scenario(world: World) -> None:
        ask, first = world.http.ask, bytes(size)
        named = OCTETS | {"idempotency-key": "upload-1", "if-none-match": "*"}
        done = await ask("PUT", "/files/f", first, named)
        assert (await ask("PUT", "/files/f", first, named)).json() == done.json()
        await ask("PUT", "/files/f", b"second")

        again = await world.fronts[1].http.ask("PUT", "/files/f", first, named)

        assert again.json() == {"size": size, "etag": done.json()["etag"]}
        assert (await ask("PUT", "/files/f", b"x", named)).problem == "idempotency-key-reused"
        assert (await world.http.get("/files/f")).body == b"second"

    with_world(tmp_path, scenario, fronts=2)


@pytest.mark.long
def test_concurrent_idempotent_uploads_write_once(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        ask, named = world.http.ask, {"idempotency-key": "upload-1"}
        sent = [ask("PUT", "/files/f", [b"x" * 9000] * 99, named) for _ in range(3)]

        answers = await asyncio.gather(*sent)

        assert [answer.status for answer in answers] == [200] * 3
        assert len({answer.body for answer in answers}) == 1

    with_world(tmp_path, scenario)
