"""Ranges, delimiters and counts over HTTP."""

import json
from pathlib import Path

from tests.support.http import OCTETS, World, with_world


def test_list_ranges_delimiters_and_counts(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        for key in ("a", "b/1", "b/2", "c", "%ff"):
            written = await http.ask("PUT", f"/kv/r/{key}", b"v", OCTETS)
            assert written.status == 204
        query = "/kv?prefix=r/&end=r/%ff&reverse=true&delimiter=/"
        page = (await http.get(f"{query}&limit=2")).json()
        assert page["keys"][0]["key"] == "r/c" and "is_prefix" not in page["keys"][0]
        assert page["keys"][1] == {"key": "r/b/", "version": 0, "is_prefix": True}
        rest = (await http.get(f"{query}&token={page['token']}")).json()
        assert ([row["key"] for row in rest["keys"]], rest["token"]) == (["r/a"], None)
        stream = await http.get(f"{query}&start=r/b", accept="application/x-ndjson")
        lines = [json.loads(line) for line in stream.body.splitlines()]
        assert lines == [*page["keys"], {"end": True, "keys": 2}]

        for asked, count in (("prefix=r/", 5), ("start=r/b&end=r/c", 2), ("start=z&end=a", 0)):
            assert (await http.get(f"/count?{asked}")).json() == {"count": count}
        for wrong in ("/kv?delimiter=", "/kv?reverse=1", "/count?limit=1"):
            assert (await http.get(wrong)).status == 400, wrong

    with_world(tmp_path, scenario)
