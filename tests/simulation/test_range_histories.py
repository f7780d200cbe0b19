"""Tests for transactions with ranges in simulated clusters, and for the checkers of their runs."""

import asyncio
from collections.abc import Awaitable, Callable
from math import inf

import pytest

import shardkv
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.client.txn.optimistic import Transaction
from shardkv.common.transactions import Range
from shardkv.common.types import Put
from shardkv.errors import Unavailable
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.range_history import Change, Listing, RangeStep, Removal, find_range_anomaly
from simulator.range_model import KeyRange
from simulator.range_workload import KINDS
from simulator.scenario import ScenarioConfig, play
from tests.support.older_nodes import run_as_older
from tests.support.simulated_ranges import run_ranges

ALL = KeyRange(b"", b"", None)


def saw(keys: str, where: KeyRange = ALL, **options) -> Listing:
    return Listing(where, tuple((key.encode(), b"v") for key in keys), **options)


def add(key: str, has_ttl: bool = False) -> Change:
    return Change(key.encode(), b"v", has_ttl)


def remove(key: str) -> Change:
    return Change(key.encode(), None)


HISTORIES = {
    "serial inserts": (True, [(0, 2, saw(""), add("a")), (1, 3, saw("a"), add("b"))]),
    "phantom": (False, [(0, 2, saw(""), add("a")), (1, 3, saw(""), add("b"))]),
    "disjoint ranges": (
        True, [(0, 2, saw("", ALL._replace(end=b"b")), add("a")), (1, 3, saw(""), add("b"))]
    ),
    "concurrent read": (True, [(0, 2, add("a")), (1, 3, saw(""))]),
    "stale read": (False, [(0, 1, add("a")), (2, 3, saw(""))]),
    "read from the future": (False, [(0, 1, saw("a")), (2, 3, add("a"))]),
    "late commit": (True, [(0, inf, add("a")), (2, 3, saw("")), (4, 5, saw("a"))]),
    "rename seen twice": (
        False, [(0, 1, add("a")), (2, 5, remove("a"), add("b")), (3, 4, saw("ab"))]
    ),
    "rename missed": (False, [(0, 1, add("a")), (2, 5, remove("a"), add("b")), (3, 4, saw(""))]),
    "own write": (True, [(0, 1, saw(""), add("a"), saw("a"))]),
    "limit": (True, [(0, 1, add("a"), add("b")), (2, 3, saw("b", reverse=True, limit=1))]),
    "skipped key": (False, [(0, 1, add("a"), add("b")), (2, 3, saw("b", limit=1))]),
    "short page": (False, [(0, 1, add("a"), add("b")), (2, 3, saw("a", limit=2))]),
    "wrong order": (False, [(0, 1, add("a"), add("b")), (2, 3, saw("ba"))]),
    "expiry": (True, [(0, 1, add("a", True)), (2, 3, saw("a")), (4, 5, saw(""))]),
    "undone expiry": (False, [(0, 1, add("a", True)), (2, 3, saw("")), (4, 5, saw("a"))]),
    "prefix delete": (True, [(0, 1, add("p")), (10, 11, saw(""))]),
    "before the prefix delete": (False, [(0, 1, add("p")), (2, 3, saw(""))]),
    "after the prefix delete": (False, [(12, 13, add("p")), (14, 15, saw(""))]),
}  # fmt: skip
"""Whether each history is valid, if another client deletes the prefix `p` from 10 s to 11 s."""


@pytest.mark.parametrize("name", HISTORIES)
def test_history_checker_accepts_only_serializable_listings(name: str) -> None:
    is_valid, rows = HISTORIES[name]
    steps = [RangeStep(str(at), row[0], row[1], row[2:]) for at, row in enumerate(rows)]

    assert (find_range_anomaly(steps, [Removal(b"p", 10, 11)]) == "") is is_valid


def small_cluster(groups: int) -> SimCluster:
    return SimCluster(RngStreams("ranges"), nodes=groups, groups=groups, replicas=1, nshards=4)


@pytest.mark.parametrize("groups", [1, 2])
@pytest.mark.parametrize(
    ("options", "writes", "inserted", "attempts"),
    [
        *[pytest.param({}, True, f"k/{n}", 2, id=f"R1 {n}") for n in range(4)],
        pytest.param({"limit": 2}, True, "k/z", 2, id="R7 below the limit"),
        pytest.param({"limit": 1}, True, "k/a", 2, id="R7 before the last key"),
        pytest.param({"limit": 1}, True, "k/z", 1, id="R7 after the last key"),
        pytest.param({"limit": 1, "reverse": True}, True, "k/z", 2, id="R7 reverse, before"),
        pytest.param({"limit": 1, "reverse": True}, True, "k/a", 1, id="R7 reverse, after"),
        pytest.param({}, False, "k/z", 2, id="R8"),
    ],
)
def test_an_insert_reruns_a_function_if_its_listing_would_differ(
    groups: int, options: dict, writes: bool, inserted: str, attempts: int
) -> None:
    async def main() -> None:
        kv, _ = await small_cluster(groups).bootstrap()
        await kv.put("k/m", "")
        listings = []

        async def function(t: Transaction) -> None:
            listings.append(await t.list("k/", **options))
            if len(listings) == 1:
                with shardkv.outside():
                    await kv.put(inserted, "")
            if writes:
                t["result"] = ""

        await kv.transact(function)

        assert len(listings) == attempts

    run(main())


async def list_and_write(t: Transaction) -> None:
    t["written"] = str(len(await t.list("k/")))


CALLS: dict[str, Callable[[AsyncStore], Awaitable[object]]] = {
    "transact": lambda kv: kv.transact(list_and_write, timeout=3),
    "snapshot": lambda kv: kv.snapshot(prefix="", timeout=3),
    "txn": lambda kv: kv.txn([Range("k/")], [Put("written", "")], timeout=3),
    "tagged txn": lambda kv: kv.txn([Range("{k}/")], [Put("{k} written", "")], timeout=3),
    "large txn": lambda kv: kv.txn(
        [Range("k/")], [Put(f"w{n}", "") for n in range(513)], timeout=3
    ),
}


@pytest.mark.parametrize("groups", [1, 2])
@pytest.mark.parametrize("old", ["n1", "n3"])
@pytest.mark.parametrize("call", CALLS)
def test_calls_fail_without_effect_while_a_node_is_older(groups: int, old: str, call: str) -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams("mixed ranges"), nodes=3, groups=groups, nshards=4)
        await cluster.start()
        upgrade = run_as_older(cluster.nodes[old], 7)
        kv, _ = await cluster.join_all()
        await kv.put("other", "")

        with pytest.raises(Unavailable, match=r"feature level above 7.*shardkv status"):
            await CALLS[call](kv)

        assert [row.key async for row in kv.list()] == [b"other"]
        assert not cluster.oracle.transactions.map.parts
        upgrade()
        await asyncio.sleep(3)
        await CALLS[call](kv)

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 9))
def test_range_transactions_are_strictly_serializable_while_shards_move(seed: int) -> None:
    assert len(run_ranges(seed)) >= len(KINDS) - 2


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 5))
def test_range_transactions_are_strictly_serializable_under_faults(seed: int) -> None:
    outcome, _ = play(seed, ScenarioConfig(seconds=6, also=("ranges", "changes")))

    assert outcome.probes["range transaction committed"]
