"""Tests for files over HTTP: full, range and conditional requests, and errors."""

import asyncio
import random
from email.utils import formatdate, parsedate_to_datetime
from pathlib import Path
from typing import NoReturn

import pytest

from shardkv.errors import VersionMismatch
from shardkv.http.files import parse_range
from shardkv.http.message import Headers
from shardkv.http.problems import Problem
from shardkv.recipes.files import FileReader
from tests.support.http import World, with_world

DATA = random.Random(7).randbytes(1_200_000)


@pytest.mark.long
def test_a_file_is_written_read_in_parts_and_deleted(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        done = await http.ask("PUT", "/files/video/a%20%ff.mp4", DATA)
        assert done.status == 200, done.body
        tag = done.headers["etag"]
        assert done.json()["size"] == len(DATA) and f'"{done.json()["etag"]}"' == tag

        whole = await http.get("/files/video/a%20%ff.mp4")
        assert (whole.status, whole.body, whole.headers["etag"]) == (200, DATA, tag)
        assert whole.headers["content-length"] == str(len(DATA))
        head = await http.ask("HEAD", "/files/video/a%20%ff.mp4")
        assert (head.status, head.body) == (200, b"")
        for text, begin, end in (
            ("0-99", 0, 100),
            ("524280-524300", 524_280, 524_301),
            ("1199990-", 1_199_990, 1_200_000),
            ("-7", 1_199_993, 1_200_000),
            ("1199999-9999999", 1_199_999, 1_200_000),
        ):
            part = await http.get("/files/video/a%20%ff.mp4", range=f"bytes={text}")
            assert (part.status, part.body) == (206, DATA[begin:end]), text
            assert part.headers["content-range"] == f"bytes {begin}-{end - 1}/{len(DATA)}"
        for text in ("bytes=0-1,5-6", "bytes=9-3", "lines=1-2", "bytes=-"):
            assert (await http.get("/files/video/a%20%ff.mp4", range=text)).body == DATA
        beyond = await http.get("/files/video/a%20%ff.mp4", range="bytes=1200000-")
        assert (beyond.status, beyond.headers["content-range"]) == (416, "bytes */1200000")

        known = await http.get("/files/video/a%20%ff.mp4", if_none_match=tag)
        assert (known.status, known.body) == (304, b"")
        other = await http.get("/files/video/a%20%ff.mp4", range="bytes=0-1", if_range='"x"')
        assert other.status == 200

        (listed,) = (await http.get("/files?prefix=video/")).json()["files"]
        assert listed["key_base64"] and listed["size"] == len(DATA)
        assert (await http.ask("DELETE", "/files/video/a%20%ff.mp4")).status == 204
        assert (await http.get("/files/video/a%20%ff.mp4")).problem == "key-not-found"

    with_world(tmp_path, scenario)


def test_file_preconditions_and_file_value_mismatches_get_errors(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        assert (await http.ask("PUT", "/files/f", b"one", {"if-none-match": "*"})).status == 200
        tag = (await http.get("/files/f")).headers["etag"]
        for headers in ({"if-none-match": "*"}, {"if-match": '"x"'}):
            assert (await http.ask("PUT", "/files/f", b"two", headers)).status == 412
        assert (await http.ask("PUT", "/files/f", b"two", {"if-match": tag})).status == 200
        assert (await http.get("/files/f")).body == b"two"

        assert (await http.get("/kv/f")).problem == "is-a-file"
        await http.put("/kv/v", "value")
        assert (await http.get("/files/v")).problem == "not-a-file"
        assert (
            await http.ask("PUT", "/files/f", b"x", {"content-range": "bytes 0-0/9"})
        ).status == 400

    with_world(tmp_path, scenario)


def test_stale_if_match_cannot_delete_or_replace_a_file(
    tmp_path: Path,
) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        old = (await http.ask("PUT", "/files/f", b"one")).headers["etag"]
        await http.ask("PUT", "/files/f", b"two")
        written = parsedate_to_datetime((await http.get("/files/f")).headers["last-modified"])
        before = formatdate(written.timestamp() - 1, usegmt=True)
        for condition in ({"if-match": old}, {"if-unmodified-since": before}):
            for method in ("PUT", "DELETE"):
                answer = await http.ask(method, "/files/f", b"three", condition)
                assert answer.problem == "version-mismatch", (method, condition)
        assert (await http.get("/files/f")).body == b"two"

        new = (await http.get("/files/f")).headers["etag"]
        assert (await http.ask("DELETE", "/files/f", headers={"if-match": new})).status == 204
        assert (await http.ask("DELETE", "/files/f", headers={"if-match": new})).status == 404

    with_world(tmp_path, scenario)


@pytest.mark.long
def test_precondition_is_rechecked_when_the_upload_completes(tmp_path: Path) -> None:
    """Another client writes during a slow upload. The condition applies to the file that the upload
    would actually replace."""

    async def scenario(world: World) -> None:
        http = world.http
        tag = (await http.ask("PUT", "/files/f", b"old")).headers["etag"]
        slow = [DATA[:600_000], DATA[600_000:]]

        async def sent(headers: dict[str, str]) -> int:
            answer = await http.ask("PUT", "/files/f", slow, headers, pieces_seconds=1.0)
            return answer.status

        async def meanwhile() -> None:
            await asyncio.sleep(1.5)
            await http.ask("PUT", "/files/f", b"new")

        for headers, status in (
            ({"if-match": tag}, 412),
            ({"if-match": "*"}, 200),
            ({"if-none-match": '"of-another"'}, 200),
        ):
            await http.ask("PUT", "/files/f", b"old")
            response, _ = await asyncio.gather(sent(headers), meanwhile())
            assert response == status, headers
            assert (await http.get("/files/f")).body == (b"new" if status == 412 else DATA)

    with_world(tmp_path, scenario)


def test_head_ignores_range(tmp_path: Path) -> None:
    """RFC 9110, section 14.2: ranges apply only to GET."""

    async def scenario(world: World) -> None:
        await world.http.ask("PUT", "/files/f", b"0123456789")
        for text in ("bytes=0-1", "bytes=99-"):
            head = await world.http.ask("HEAD", "/files/f", headers={"range": text})
            assert (head.status, head.headers["content-length"]) == (200, "10")
            assert "content-range" not in head.headers

    with_world(tmp_path, scenario)


def test_last_modified_is_never_in_the_future(tmp_path: Path) -> None:
    """The writer's clock may be ahead (RFC 9110, section 8.8.2.1)."""

    async def scenario(world: World) -> None:
        http, clerk = world.http, world.fronts[0].clerk
        assert clerk is not None
        files = clerk.files
        files._wall_ms = lambda: 4_000_000_000_000
        async with files.open("f", "wb") as file:
            await file.write(b"x")

        shown = parsedate_to_datetime((await http.get("/files/f")).headers["last-modified"])
        assert 1_800_000_000 <= shown.timestamp() < 1_800_001_000, (
            "the date is capped at the node's clock"
        )

    with_world(tmp_path, scenario)


@pytest.mark.parametrize(
    ("text", "part"),
    [
        (b"bytes=2-3,", (2, 4)),
        (b"Bytes=8-99999999999999999999999", (8, 10)),
        (b"bytes=-99999999999999999999999", (0, 10)),
        (b"bytes=0-1,3-4", None),
        (b"bytes=-0", 416),
        (b"bytes=99999999999999999999999-", 416),
    ],
)
def test_unusual_range_headers_are_parsed(text: bytes, part: object) -> None:
    asked = Headers([(b"range", text)])
    try:
        found: object = parse_range(asked, 10)
    except Problem as problem:
        found = problem.status

    assert found == part
    assert parse_range(asked, 0) is None, "any range of an empty file is the whole file"


@pytest.mark.long
@pytest.mark.parametrize("size", [0, 1, 16_385])
def test_small_files_round_trip(tmp_path: Path, size: int) -> None:
    async def scenario(world: World) -> None:
        await world.http.ask("PUT", "/files/f", DATA[:size])
        found = await world.http.get("/files/f")
        assert (found.status, found.body) == (200, DATA[:size])

    with_world(tmp_path, scenario)


def test_concurrent_downloads_cannot_exceed_the_limit(tmp_path, monkeypatch):
    monkeypatch.setattr("shardkv.frontend.limits.STREAMS_MAX", 2)

    async def scenario(world):
        assert (await world.http.ask("PUT", "/files/f", DATA)).status == 200
        replies = await asyncio.gather(*(world.http.get("/files/f") for _ in range(6)))

        assert sorted(reply.status for reply in replies) == [200] * 2 + [429] * 4
        assert (await world.http.get("/files/f")).body == DATA

    with_world(tmp_path, scenario)


@pytest.mark.long_except("PUT-/files/f-600000-txn-0.05")
@pytest.mark.parametrize("pause", [0.001, 0.05])
@pytest.mark.parametrize(
    ("method", "path", "size", "write"),
    [
        ("DELETE", "/files/f", 0, "delete"),
        ("PUT", "/files/f", 1, "txn"),
        ("PUT", "/files/f", 600_000, "txn"),
        ("DELETE", "/kv/f", 0, "delete"),
        ("PUT", "/kv/f", 1, "put"),
    ],
)
def test_conflicts_are_retried_only_until_the_timeout(
    tmp_path: Path, method: str, path: str, size: int, write: str, pause: float
) -> None:
    async def conflict(*_: object, **__: object) -> NoReturn:
        await asyncio.sleep(pause)
        raise VersionMismatch(1)

    async def scenario(world: World) -> None:
        await world.http.ask("PUT", "/files/f", b"old")
        headers = {"if-match": "*", "content-type": "application/octet-stream"}
        loop = asyncio.get_running_loop()
        started = loop.time()

        with pytest.MonkeyPatch.context() as patch:
            clerk = world.fronts[0].clerk
            patch.setattr(clerk if write in dir(clerk) else clerk._internals, write, conflict)
            async with asyncio.timeout(3):
                answer = await world.http.ask(method, f"{path}?timeout=1", DATA[:size], headers)

        assert (answer.status, answer.problem) == (503, "unavailable")
        assert loop.time() - started >= 1
        assert (await world.http.get("/files/f")).body == b"old"

    with_world(tmp_path, scenario)


def test_an_upload_that_outlasts_the_timeout_still_retries_a_conflict(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        await world.http.ask("PUT", "/files/f", b"old")
        clerk = world.fronts[0].clerk

        async def late_conflict(*_: object, **__: object) -> NoReturn:
            del clerk.txn
            await asyncio.sleep(2)
            raise VersionMismatch(1)

        vars(clerk)["txn"] = late_conflict
        answer = await world.http.ask("PUT", "/files/f?timeout=1", DATA, {"if-match": "*"})

        assert answer.status == 200
        assert "txn" not in vars(clerk), "the conflict must have happened"

    with_world(tmp_path, scenario)


def test_a_page_of_files_says_whether_more_follow(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        for name in "abc":
            await world.http.put(f"/files/{name}", b"data")
        for query, keys, more in (("", "ab", True), ("&after=a", "bc", False)):
            page = (await world.http.get(f"/files?limit=2{query}")).json()
            assert ([file["key"] for file in page["files"]], page["more"]) == ([*keys], more)

    with_world(tmp_path, scenario)


def test_every_kind_of_response_closes_the_file(tmp_path: Path, monkeypatch) -> None:
    readers = []
    monkeypatch.setattr(FileReader, "_schedule_renewal", lambda reader: readers.append(reader))

    async def scenario(world: World) -> None:
        tag = (await world.http.ask("PUT", "/files/f", DATA)).headers["etag"]
        for method, headers, status in (
            ("GET", {}, 200),
            ("HEAD", {}, 200),
            ("GET", {"if-none-match": tag}, 304),
            ("GET", {"if-match": '"other"'}, 412),
            ("GET", {"range": "bytes=9999999-"}, 416),
        ):
            assert (await world.http.ask(method, "/files/f", headers=headers)).status == status
            await world.http.ask("GET", "/files/absent")  # The first request has now ended.

            assert readers.pop()._closed, (method, status)

    with_world(tmp_path, scenario)
