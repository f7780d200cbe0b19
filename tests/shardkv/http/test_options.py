"""Tests for particular ways to misplace a safety option, and for the advice that they get."""

from pathlib import Path

import pytest

from tests.support.http import JSON, OCTETS, World, with_world

FORM = {"content-type": "application/x-www-form-urlencoded"}
MULTIPART = {"content-type": "multipart/form-data; boundary=b"}
PART = b'--b\r\nContent-Disposition: form-data; name="dry_run"\r\n\r\ntrue\r\n--b--\r\n'
DRY_RUN, IF_MATCH = "use the query parameter dry_run", "use the header If-Match"
MISTAKES = (
    ("DELETE", "/kv?prefix=k", b"dry_run=true", FORM, DRY_RUN),
    ("DELETE", "/kv?prefix=k", b"dryrun", FORM, DRY_RUN),
    ("DELETE", "/kv?prefix=k", b'{"options": {"dryRun": true}}', {}, DRY_RUN),
    ("DELETE", "/kv?prefix=k", PART, MULTIPART, DRY_RUN),
    ("DELETE", "/kv?prefix=k", b"", {"dryrun": "true"}, DRY_RUN),
    ("DELETE", "/kv?prefix=k", b"dry_rnu=true", FORM, "all_keys, dry_run"),
    ("DELETE", "/kv?prefix=k", "dry_run=true".encode("utf-16"), FORM, "all_keys, dry_run"),
    ("DELETE", "/kv/k", b'{"if_version": 99}', JSON, IF_MATCH),
    ("DELETE", "/kv/k?dry_run=true", b"", {}, "only DELETE /kv?prefix=... and"),
    ("PUT", "/kv/k", b'{"value": "new", "if_version": 99}', FORM, IF_MATCH),
    ("PUT", "/kv/k", b"if_version=99&value=new", FORM, IF_MATCH),
    ("PUT", "/kv/k", b"new&ttl=60", FORM, "use the header Shardkv-Ttl"),
    ("PUT", "/kv/k", b"new", OCTETS | {"x-idempotency-key": "a"}, "header Idempotency-Key"),
    ("POST", "/set?key=k&value=new", b"if_version=99", FORM, "use PUT /kv/KEY"),
    ("POST", "/txn?ttl=60", b"{}", JSON, 'field "ttl" of an item in "then"'),
    ("PUT", "/files/k?ttl=60", b"new", OCTETS, "files have no TTL"),
    ("PUT", "/files/k", b"new", {"content-range": "bytes 0-2/9"}, "partial writes"),
)


def test_the_rejection_of_a_misplaced_option_says_what_to_use(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        await world.http.put("/kv/k", "old")
        for method, target, body, headers, advice in MISTAKES:
            answer = await world.http.ask(method, target, body, headers)

            assert answer.status == 400 and advice in answer.json()["detail"], (body, answer)
            assert (await world.http.get("/get?key=k")).body == b"old"

    with_world(tmp_path, scenario)


def test_data_and_headers_that_only_resemble_options_are_accepted(tmp_path: Path) -> None:
    headers = FORM | {"x-request-id": "7", "request-id": "7", "x-version": "2", "x-timeout": "9"}

    async def scenario(world: World) -> None:
        for body in (
            b"ttl=60",
            b"aGk=",
            b"x&timeout=3",
            b"a=1&ttl=5&value=2",
            b'{"dry_run": true}',
            b'{"value": 1, "version": 2}',
            b'{"value": 1, "ttl": 2, "host": "a"}',
        ):
            assert (await world.http.ask("PUT", "/kv/k", body, headers)).status == 204, body
            assert (await world.http.get("/get?key=k")).body == body

    with_world(tmp_path, scenario)


@pytest.mark.parametrize(
    ("body", "headers", "status"),
    [
        pytest.param(PART, MULTIPART, 415, id="a multipart form"),
        pytest.param(b"new", {"if-unmodified-since": "Sun, 06 Nov 1994 08:49:37 GMT"}, 412,
                     id="a date, which a value does not have"),
    ],
)  # fmt: skip
def test_an_upload_whose_option_cannot_take_effect_replaces_nothing(
    tmp_path: Path, body: bytes, headers: dict[str, str], status: int
) -> None:
    async def scenario(world: World) -> None:
        await world.http.put("/kv/k", "old")

        assert (await world.http.ask("PUT", "/files/k", body, headers)).status == status
        assert (await world.http.get("/get?key=k")).body == b"old"

    with_world(tmp_path, scenario)
