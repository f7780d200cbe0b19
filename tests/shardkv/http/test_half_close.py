"""Tests for long-running requests whose client has closed its sending side."""

import asyncio
import json
from pathlib import Path

import pytest

from labrpc.admission.control import Workload
from labrpc.admission.limit import COST_MAX
from labrpc.calls import UNKNOWN_CALLER
from shardkv.client import range_delete
from shardkv.http.message import ClientGone
from tests.support.http import World, with_world


@pytest.fixture
def slow_deletes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(range_delete, "FIRST_STEP_KEYS", 1)
    monkeypatch.setattr(range_delete, "STEP_KEYS", 1)
    monkeypatch.setattr(range_delete, "KEYS_PER_SECOND", 4)


async def put_ten_keys(world: World) -> None:
    for number in range(10):
        await world.http.put(f"/kv/%7Bt%7D{number}", "v")


@pytest.mark.long
@pytest.mark.usefixtures("slow_deletes")
@pytest.mark.parametrize("accept", ["application/json", "application/x-ndjson"])
def test_a_range_delete_finishes_after_a_half_close(tmp_path: Path, accept: str) -> None:
    async def scenario(world: World) -> None:
        await put_ten_keys(world)

        answer = await world.http.ask(
            "DELETE", "/kv?prefix=%7Bt%7D", b"", {"accept": accept}, half_close_seconds=0.01
        )

        assert json.loads(answer.body.splitlines()[-1])["deleted"] == 10

    with_world(tmp_path, scenario)


@pytest.mark.usefixtures("slow_deletes")
def test_a_range_delete_stops_when_its_client_closes_later(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        await put_ten_keys(world)

        with pytest.raises(ClientGone):
            await world.http.ask("DELETE", "/kv?prefix=%7Bt%7D", half_close_seconds=0.3)

        await asyncio.sleep(5)
        assert (await world.http.get("/count")).json()["count"] >= 5

    with_world(tmp_path, scenario)


def test_a_long_poll_and_a_watch_end_at_a_half_close(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        ask = world.http.ask
        tag = (await world.http.put("/kv/k", "v")).headers["etag"]
        async with asyncio.timeout(1):
            for known, status in ((tag, 304), ('"99"', 200)):
                headers = {"if-none-match": known}
                polled = await ask("GET", "/kv/k?wait=60", b"", headers, half_close_seconds=0)
                assert polled.status == status
            assert (await ask("GET", "/watch?key=k", half_close_seconds=0.01)).status == 200

    with_world(tmp_path, scenario)


@pytest.mark.parametrize("target", ["/kv/k", "/kv", "/count"])
def test_a_running_read_ends_when_its_client_leaves(tmp_path: Path, target: str) -> None:
    async def scenario(world: World) -> None:
        for name in ("n2", "n3"):
            world.cluster.nodes[name].crash()

        async with asyncio.timeout(1):
            with pytest.raises(ClientGone):
                await world.http.ask("GET", target, read_seconds=0.3)
            assert (await world.http.ask("GET", target, half_close_seconds=0.3)).status == 429
        patient = await world.http.ask("GET", f"{target}?timeout=2", half_close_seconds=0.01)
        assert patient.status == 503

    with_world(tmp_path, scenario)


def test_a_read_whose_client_may_have_left_waits_only_briefly(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        assert (await world.http.ask("GET", "/count", half_close_seconds=0)).status == 200
        reports = world.fronts[0].front.app.admission.queues[Workload.REPORTS]
        reports.try_admit(COST_MAX, UNKNOWN_CALLER)

        async with asyncio.timeout(1):
            assert (await world.http.ask("GET", "/count", half_close_seconds=0)).status == 429

    with_world(tmp_path, scenario)
