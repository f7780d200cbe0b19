"""Tests for watches over HTTP: the `/watch` stream and long-polling reads."""

import asyncio
import contextlib
import json
import re
from pathlib import Path
from typing import Any

import pytest

from shardkv.client.watches import split_changes
from shardkv.common.coordination import Change
from shardkv.common.types import KeyVersion
from shardkv.frontend.limits import STREAMS_MAX
from shardkv.http.message import ClientGone
from tests.support.http import Answer, World, with_world


def events(answer: Answer) -> list[tuple[str, Any]]:
    """Return the type and data of each event."""
    found = []
    for block in answer.body.decode().split("\n\n"):
        lines = dict(line.split(": ", 1) for line in block.splitlines() if line[:1] != ":")
        if "event" in lines:
            found.append((lines["event"], json.loads(lines["data"])))
    return found


@pytest.mark.long
def test_watch_streams_each_changed_key(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        await http.put("/kv/a/old", "x")

        async def change() -> None:
            await asyncio.sleep(1.0)
            await http.put("/kv/a/1", "one")
            await http.put("/kv/b", "not this")
            await asyncio.sleep(0.1)
            await http.put("/kv/a/2", b"\xff")
            await asyncio.sleep(0.1)
            await http.ask("DELETE", "/kv/a/old")

        answer, _ = await asyncio.gather(
            http.ask("GET", "/watch?prefix=a/&existing=true", read_seconds=15.0), change()
        )

        assert answer.headers["content-type"] == "text/event-stream"
        received = events(answer)
        assert [kind for kind, _ in received] == ["change", "ready", "change", "change", "change"]
        assert [
            {name: data[name] for name in data if name != "version"} for _, data in received
        ] == [
            {"key": "a/old", "value": "x"},
            {},
            {"key": "a/1", "value": "one"},
            {"key": "a/2", "value_base64": "/w=="},
            {"key": "a/old"},
        ]
        assert received[-1][1]["version"] == 0
        assert b": still here" in answer.body

    with_world(tmp_path, scenario)


def test_long_poll_waits_for_a_new_version(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http, loop = world.http, asyncio.get_running_loop()
        tag = (await http.put("/kv/a", "1")).headers["etag"]

        async def later(seconds: float, value: str | None) -> None:
            await asyncio.sleep(seconds)
            if value is None:
                await http.ask("DELETE", "/kv/a")
            else:
                await http.put("/kv/a", value)

        begun = loop.time()
        waited, _ = await asyncio.gather(
            http.get("/kv/a?wait=30", if_none_match=tag), later(5.0, "2")
        )
        assert waited.json()["value"] == "2"
        assert 5.0 <= loop.time() - begun < 5.5

        at_once = await http.get("/kv/a?wait=30", if_none_match=tag)
        assert at_once.json()["value"] == "2"

        metrics = (await http.get("/metrics")).body.decode()
        assert 'shardkv_http_requests_total{kind="wait",status="200"} 2.0' in metrics
        assert "\nshardkv_watches " in metrics

        tag = at_once.headers["etag"]
        assert (await http.get("/kv/a?wait=2", if_none_match=tag)).status == 304
        gone, _ = await asyncio.gather(
            http.get("/kv/a?wait=30", if_none_match=tag), later(1.0, None)
        )
        assert gone.problem == "key-not-found"
        assert (await http.get("/kv/a?wait=30", if_none_match=tag)).status == 404, (
            "a deleted key is reported immediately"
        )

    with_world(tmp_path, scenario)


def test_long_poll_waits_until_the_key_is_created(tmp_path: Path) -> None:
    """This lets a client wait for a key without polling."""

    async def scenario(world: World) -> None:
        http, loop = world.http, asyncio.get_running_loop()

        async def later() -> None:
            await asyncio.sleep(5.0)
            await http.put("/kv/a", "1")

        begun = loop.time()
        came, _ = await asyncio.gather(http.get("/kv/a?wait=30", if_none_match='"0"'), later())
        assert came.json()["value"] == "1"
        assert 5.0 <= loop.time() - begun < 5.5
        assert (await http.get("/kv/a?wait=30", if_none_match='"0"')).status == 200, (
            "an existing key is returned immediately"
        )

        begun = loop.time()
        assert (await http.get("/kv/b?wait=3", if_none_match='"0"')).problem == "key-not-found"
        assert loop.time() >= begun + 3.0
        assert (await http.put("/kv/b", "1", if_none_match='"0"')).status == 200, (
            "on a write, the tag has its usual meaning"
        )

    with_world(tmp_path, scenario)


def test_invalid_watch_parameters_get_400(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        for target in (
            "/watch?prefix=a&key=b",
            "/watch?existing=yes",
            "/watch?values=true",
            "/kv/a?wait=30",
        ):
            assert (await http.get(target)).status == 400, target
        for target in ("/kv/a?wait=61", "/kv/a?wait=-1", "/kv/a?wait=1&consistency=stale"):
            assert (await http.get(target, if_none_match='"1"')).status == 400, target
        assert (await http.ask("HEAD", "/watch?prefix=a")).status == 200

    with_world(tmp_path, scenario)


def test_disconnect_releases_the_watch_slot_immediately(tmp_path: Path) -> None:
    """The slot must not stay in use until the next event, which may be seconds later."""

    async def scenario(world: World) -> None:
        http, loop = world.http, asyncio.get_running_loop()
        absent = {"if-none-match": '"0"'}
        for target, known in (("/watch?prefix=a", {}), ("/kv/a?wait=30", absent)):
            begun = loop.time()
            with contextlib.suppress(ClientGone):  # the client disconnected before the response
                await http.ask("GET", target, headers=known, read_seconds=3.0)
            assert loop.time() - begun < 3.1
            assert world.fronts[0].front.watches.count == 0

    with_world(tmp_path, scenario)


def test_event_streams_disable_proxy_buffering(tmp_path: Path) -> None:
    """nginx buffers responses unless a header disables that."""

    async def scenario(world: World) -> None:
        for target in ("/watch?prefix=a", "/events"):
            answer = await world.http.ask("GET", target, read_seconds=2.0)
            assert answer.headers["x-accel-buffering"] == "no"
            assert answer.headers["cache-control"] == "no-store, no-transform"

    with_world(tmp_path, scenario)


def test_event_source_gets_transient_errors_as_events_so_it_reconnects(tmp_path: Path) -> None:
    """An `EventSource` gives up after any status other than 200. Other clients get the real
    status."""

    async def scenario(world: World) -> None:
        http, front = world.http, world.fronts[0]
        clerk, front.clerk = front.clerk, None  # as during node startup
        asks = {"accept": "text/event-stream"}
        assert (await http.ask("GET", "/watch", headers=asks)).problem == "unavailable"

        received = await http.ask("GET", "/watch", headers=asks | {"sec-fetch-site": "same-origin"})
        assert (received.status, received.headers["content-type"]) == (200, "text/event-stream")
        assert received.body.startswith(b"retry: 1000\n\n")
        assert [(kind, data["status"]) for kind, data in events(received)] == [("problem", 503)]
        front.clerk = clerk

    with_world(tmp_path, scenario)


def test_split_changes_bounds_the_size_of_each_part() -> None:
    """gRPC clients reject messages larger than 4 MiB."""
    sizes = [9, 1, 10, 11, 3, 3, 5]
    changes = [Change(b"", bytes(size), KeyVersion(1)) for size in sizes]

    parts = [[len(change.value or b"") for change in part] for part in split_changes(changes, 10)]

    assert parts == [[9, 1], [10], [11], [3, 3], [5]]


@pytest.mark.long
def test_concurrent_watches_are_limited(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        watching = [
            asyncio.ensure_future(http.ask("GET", "/watch?prefix=a", read_seconds=5.0))
            for _ in range(STREAMS_MAX)
        ]
        await asyncio.sleep(3.0)
        assert (await http.get("/watch?prefix=a")).problem == "overloaded"
        assert (await http.get("/kv/a?wait=1", if_none_match='"1"')).problem == "overloaded"
        await asyncio.gather(*watching)
        assert (await http.get("/kv/a?wait=1", if_none_match='"1"')).status == 404

    with_world(tmp_path, scenario)


def test_rejected_watch_releases_its_slot(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        for _ in range(STREAMS_MAX + 1):
            assert (await world.http.get("/watch?key=")).status == 400

    with_world(tmp_path, scenario)


@pytest.mark.parametrize(
    ("target", "resent"),
    [("prefix=a/", {"a/1": "new"}), ("key=a/1", {"a/1": "new"}), ("key=a/2", {"a/2": None})],
)
def test_a_stream_that_reconnects_learns_of_the_changes_in_the_gap(
    tmp_path: Path, target: str, resent: dict[str, str | None]
) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        await http.put("/kv/a/2", "old")
        first = await http.ask("GET", f"/watch?{target}", read_seconds=1.0)
        assert events(first) == [("ready", {})]
        last_id = re.findall(r"^id: (.+)$", first.body.decode(), re.MULTILINE)[-1]
        await http.put("/kv/a/1", "new")
        await http.ask("DELETE", "/kv/a/2")

        headers = {"last-event-id": last_id}
        second = await http.ask("GET", f"/watch?{target}", b"", headers, read_seconds=1.0)

        reset, *changes, ready = events(second)
        assert (reset[0], ready[0]) == ("reset", "ready")
        assert {data["key"]: data.get("value") for _, data in changes} == resent

    with_world(tmp_path, scenario)
