"""Tests that the guided tour and the map of the core in `docs/architecture.md` match the code."""

import asyncio
import re
import sys
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from simulator.cluster import SimCluster

ROOT = Path(__file__).parents[1]
PAGE = (ROOT / "docs" / "architecture.md").read_text()
PRODUCT = ("raft", "labrpc", "shardctrler", "shardkv")


def tour_stops(heading):
    """Return the file and qualified name of each function that a section of the tour links to."""
    section = PAGE.partition(f"\n### {heading}\n")[2].partition("\n#")[0]
    return [
        (path, name) for name, path in re.findall(r"\[`([\w.]+)`\]\(\.\./(\S+?\.py)\)", section)
    ]


@contextmanager
def recorded_calls():
    calls = []

    def record(frame, event, _):
        if event == "call" and (module := frame.f_globals.get("__name__")):
            calls.append((module.replace(".", "/") + ".py", frame.f_code.co_qualname))

    sys.setprofile(record)
    try:
        yield calls
    finally:
        sys.setprofile(None)


def missed_stops(stops, calls):
    """Return the stops from the first one that was not called after its predecessors."""
    remaining = iter(calls)
    return [stop for stop in stops if stop not in remaining]


async def wait_until_settled(cluster, number):
    while not cluster.is_stable_at(number):  # noqa: ASYNC110 - the cluster has no event for this
        await asyncio.sleep(0.05)


async def start_cluster():
    cluster = SimCluster(RngStreams("guided tour"), groups=2)
    await cluster.start()
    clerk, admin = cluster.client()
    number = await admin.join([cluster.joining(gid) for gid in cluster.gids])
    await wait_until_settled(cluster, number)
    await clerk.put("key", "old")  # This opens the session, which takes a log entry of its own.
    return cluster, clerk, admin


async def close_clients(clerk, admin):
    await clerk.close()
    await admin.close()


def test_put_calls_the_functions_of_the_tour_in_order():
    async def scenario():
        _, clerk, admin = await start_cluster()
        with recorded_calls() as calls:
            await clerk.put("key", "new")
        await close_clients(clerk, admin)
        return calls

    stops = tour_stops("One put")

    assert len(stops) >= 8
    assert missed_stops(stops, run(scenario(), seed=1)) == []


def test_migration_calls_the_functions_of_the_tour_in_order():
    async def scenario():
        cluster, clerk, admin = await start_cluster()
        (shard,) = await clerk.shards_of(["key"])
        (destination,) = set(cluster.gids) - {clerk._internals.config.owner(shard)}
        with recorded_calls() as calls:
            await wait_until_settled(cluster, await admin.move(shard, destination))
        await close_clients(clerk, admin)
        return calls

    stops = tour_stops("One shard migration")

    assert len(stops) >= 6
    assert missed_stops(stops, run(scenario(), seed=1)) == []


def test_transaction_calls_the_functions_of_the_tour_in_order():
    async def scenario():
        _, clerk, admin = await start_cluster()
        keys = [f"key{number}" for number in range(20)]
        owners = map(clerk._internals.config.owner, await clerk.shards_of(keys))
        a, b = dict(zip(owners, keys, strict=True)).values()

        async def swap(t):
            first, second = await t.get(a), await t.get(b)
            t.put(a, second or "a")
            t.put(b, first or "b")

        with recorded_calls() as calls:
            await clerk.transact(swap)
            await asyncio.sleep(1)
        await close_clients(clerk, admin)
        return calls

    stops = tour_stops("One transaction")

    assert len(stops) >= 8
    assert missed_stops(stops, run(scenario(), seed=1)) == []


def test_query_calls_the_functions_of_the_tour_in_order():
    @dataclass
    class User:
        age: int

    async def scenario():
        _, clerk, admin = await start_cluster()
        users = clerk.view("user/", User)
        await users.create_index("age")
        with recorded_calls() as calls:
            await users.put("ada", User(30))
            assert [item async for item in users.where(age=30)] == [("ada", User(30))]
        await close_clients(clerk, admin)
        return calls

    stops = tour_stops("One query")

    assert len(stops) >= 8
    assert missed_stops(stops, run(scenario(), seed=1)) == []


def test_stop_that_is_out_of_order_is_reported():
    assert missed_stops(["a", "c", "b"], ["a", "b", "c"]) == ["b"]


def count_lines(directories):
    files = [file for directory in directories for file in (ROOT / directory).rglob("*.py")]
    return sum(len(file.read_bytes().splitlines()) for file in files)


def test_line_counts_of_the_parts_are_within_a_tenth():
    *parts, (_, rest) = [
        (re.findall(r"`([\w/]+)`", packages), int(thousands) * 1000)
        for packages, thousands in re.findall(r"(?m)^\| [^|]+ \| ([^|]+) \| (\d+),000 \|", PAGE)
    ]
    counted = [count_lines(packages) for packages, _ in parts]

    assert [lines for _, lines in parts] == pytest.approx(counted, rel=0.1)
    assert rest == pytest.approx(count_lines(PRODUCT) - sum(counted), rel=0.1)
