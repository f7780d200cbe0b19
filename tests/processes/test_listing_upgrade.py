"""Listings between the real code of 0.9.0 and this version, in both directions."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

import shardkv
from tests.support.cluster_operations import fetch
from tests.support.processes import environment, running
from tests.support.versions import RELEASES, version_of

pytestmark = pytest.mark.long

LISTER = """
import asyncio, sys, shardkv
endpoints, version = sys.argv[1].split(","), sys.argv[2]
assert (shardkv.__file__.startswith(version)), shardkv.__file__

async def main():
    async with shardkv.aio.connect(endpoints) as kv:
        if sys.argv[3:]:
            from shardkv.upgrade.previous_release.listings import adapt_client
            adapt_client(kv._internals)
        for options in (
            {}, {"values": True, "limit": 7}, {"delimiter": "/"}, {"reverse": True, "end": "a/3"},
            {"session": kv.session(), "values": True}, {"consistency": "stale", "max_age": 9},
        ):
            print([tuple(row) async for row in kv.list(**options)])
        print(await kv.count(), await kv.count("a/", start="a/5"), await kv.count("none"))
        export = kv._internals.list_for_export(b"")
        print([(row.key, type(row).__name__) async for row in export])

asyncio.run(main())
if not sys.argv[3:]:
    with shardkv.connect(endpoints) as kv:  # The later ones run on the calling thread.
        for prefix in ["only"] * 30:
            assert [row.value for row in kv.list(prefix, values=True)] == [b"1"]
            assert [row.value for row in kv.list(prefix, reverse=True)] == [None]
"""
CLAIM = "{job}/lock/" + "0" * 31
"""With one more digit, a key that is internal only if it has a TTL."""


def test_clients_and_nodes_of_both_versions_list_the_same(tmp_path):
    old, new = version_of(RELEASES["0.9.0"], tmp_path / "old")[-1], str(Path(__file__).parents[2])
    with running(tmp_path / "cluster", groups=2, settings={"PYTHONPATH": old}) as cluster:
        del cluster.settings["PYTHONPATH"]

        def listed(source, *adapted):
            words = [sys.executable, "-P", "-c", LISTER, ",".join(cluster.endpoints), source]
            env = environment() | {"PYTHONPATH": source}
            return subprocess.check_output([*words, *adapted], env=env, timeout=60)

        with shardkv.connect(cluster.endpoints) as kv:
            kv.put_many({f"a/{number}": "v" for number in range(10_000)})
            kv.put_many({"only": "1", "{b}/1": "", CLAIM + "1": "mine"})
            kv.put_many({"brief": "v", CLAIM + "2": "holder"}, ttl=3600)
        expected = listed(old)
        assert b"\n10004 " in expected and b"(b'brief', 'ListEntry')" in expected
        assert listed(new, "adapted") == expected

        for name in cluster.nodes:
            cluster.kill(name)
            cluster.restart(name)
            cluster.wait_until_healthy()
            assert json.loads(fetch(cluster, name, "/count"))["count"] == 10_004
            assert b"a/" in fetch(cluster, name, "/kv?delimiter=/").encode()
        assert listed(old) == listed(new) == expected
