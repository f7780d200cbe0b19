"""Tests for deleting a prefix, a range or a list of keys over HTTP."""

import json
from pathlib import Path

import pytest

from shardkv.client import range_delete
from tests.support.http import JSON, World, with_world

OCTETS = {"content-type": "application/octet-stream"}
LINES = {"accept": "application/x-ndjson"}


def test_a_prefix_a_range_and_a_list_are_deleted_and_counted(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        for key in ("a/1", "a/2", "b", "c", "d", "%FF"):
            assert (await http.ask("PUT", f"/kv/{key}", b"v", OCTETS)).status == 204
        for query in ("", "?prefix=", "?start=", "?prefix=a&end=b", "?all_keys=1", "?prefx=a"):
            assert (await http.ask("DELETE", f"/kv{query}")).status == 400, query

        dry = await http.ask("DELETE", "/kv?prefix=a/&dry_run=true")
        assert dry.json() == {"would_delete": 2}
        assert (await http.ask("DELETE", "/kv?prefix=a/")).json() == {"deleted": 2}
        assert (await http.ask("DELETE", "/kv?start=a&end=")).json() == {"deleted": 0}
        assert (await http.ask("DELETE", "/kv?start=b&end=c")).json() == {"deleted": 1}
        body = json.dumps({"keys": ["b", {"key_base64": "/w=="}]}).encode()
        assert (await http.ask("POST", "/delete", body, JSON)).json() == {
            "deleted": 1,
            "keys": [{"key": "b", "existed": False}, {"key_base64": "/w==", "existed": True}],
        }
        assert (await http.ask("DELETE", "/kv?all_keys=true")).json() == {"deleted": 2}

    with_world(tmp_path, scenario)


def test_a_stream_reports_running_totals(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(range_delete, "FIRST_STEP_KEYS", 1)
    monkeypatch.setattr(range_delete, "STEP_KEYS", 1)
    monkeypatch.setattr(range_delete, "KEYS_PER_SECOND", 4)

    async def scenario(world: World) -> None:
        for number in range(10):
            await world.http.put(f"/kv/%7Bt%7D{number}", "v")
        answer = await world.http.ask("DELETE", "/kv?prefix=%7Bt%7D", b"", LINES)
        *totals, last = map(json.loads, answer.body.splitlines())

        assert last == {"end": True, "deleted": 10}
        assert 0 < totals[0]["deleted"] < totals[-1]["deleted"]

    with_world(tmp_path, scenario)
