"""Tests for indexes in simulated clusters, and for the checker of their clients' results."""

import asyncio
import json

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.client.engine.leader_link import LeaderLink
from shardkv.client.indexes.unique import LOOKUPS_AT_ONCE
from shardkv.common.types import LOCKED, Put
from shardkv.errors import Unavailable, UniqueViolation
from shardkv.group.statemachine import index_builds
from shardkv.records.indexes import duplicates
from shardkv.records.indexes.builds import PrefixIndexes
from simulator import index_history
from simulator.cluster import SimCluster
from simulator.index_history import Query, Question
from simulator.index_workload import KINDS
from simulator.scenario import ScenarioConfig, play
from tests.support.simulated_indexes import run_indexes

YOUNG = Question(b"", {}, range(5))


def state(**ages: int) -> dict[bytes, bytes]:
    return {key.encode(): json.dumps({"age": age}).encode() for key, age in ages.items()}


def saw(written: dict | None = None, **ages: int) -> Query:
    return Query(YOUNG, [(key.encode(), {"age": age}) for key, age in ages.items()], written or {})


STATES = [state(a=1, b=2, z=9), state(a=1, c=3, z=9)]


@pytest.mark.parametrize(
    ("query", "is_valid", "is_serializable"),
    [
        pytest.param(saw(a=1, b=2), True, True, id="first state"),
        pytest.param(saw(a=1, c=3), True, True, id="last state"),
        pytest.param(saw(a=1, b=2, c=3), True, False, id="a rename seen twice"),
        pytest.param(saw(a=1), True, False, id="a rename missed"),
        pytest.param(saw(b=2), False, False, id="an unchanged record missed"),
        pytest.param(saw(a=1, b=2, z=9), False, False, id="no match"),
        pytest.param(saw(a=1, b=4), False, False, id="never stored"),
        pytest.param(saw(b=2, a=1), False, False, id="wrong order"),
        pytest.param(saw({b"a": None}, b=2), False, True, id="own delete"),
    ],
)
def test_checker_of_queries(query: Query, is_valid: bool, is_serializable: bool) -> None:
    assert (index_history.find_wrong_result(query, STATES) == "") is is_valid
    assert (index_history.find_phantom([query], STATES) == "") is is_serializable


@pytest.mark.parametrize(
    ("written", "is_justified"),
    [(state(k=2), True), (state(k=3), False), (state(k=2, b=7), False), (state(k=7, b=7), True)],
)
def test_checker_of_violations(written: dict, is_justified: bool) -> None:
    error = UniqueViolation(("age",), b"k", b"b")

    assert (index_history.find_false_violation(error, written, STATES) == "") is is_justified


def small_cluster() -> SimCluster:
    return SimCluster(RngStreams("indexes"), nodes=2, groups=2, replicas=1, nshards=4)


def test_a_duplicate_is_rejected_before_the_build_has_filled_the_guards(monkeypatch) -> None:
    async def main() -> None:
        kv, _ = await small_cluster().bootstrap()
        users, verify = kv.view("user/"), duplicates.verify

        async def write_and_verify(*arguments):
            with pytest.raises(UniqueViolation):
                await users.put("bob", {"email": "same"})
            return await verify(*arguments)

        monkeypatch.setattr(duplicates, "verify", write_and_verify)
        await users.put("ada", {"email": "same"})
        await users.create_index("email", unique=True)

        assert await users.count() == 1

    run(main())


@pytest.mark.parametrize("unchanged", [1, LOOKUPS_AT_ONCE + 1])
def test_a_dropped_index_in_a_cached_catalog_reports_no_violation(unchanged, monkeypatch) -> None:
    async def crash(*arguments):
        raise SystemError

    async def main() -> None:
        cluster = small_cluster()
        kv, _ = await cluster.bootstrap()
        users = cluster.client()[0].view("user/")
        puts = [Put(f"user/{n}", json.dumps({"email": n})) for n in range(unchanged)]
        await users.create_index("email", unique=True)
        await kv.batch(puts)
        await users.create_index("name", unique=True)
        monkeypatch.setattr(PrefixIndexes, "_run_steps", crash)  # The guards remain.
        with pytest.raises(SystemError):
            await users.drop_index("email", unique=True)

        await kv.batch([*puts, Put("user/new", '{"email": 0, "name": "new"}')])

        assert await users.count() == unchanged + 1

    run(main())


def test_a_throttled_step_gets_its_whole_timeout_again(monkeypatch) -> None:
    async def main() -> None:
        kv, _ = await small_cluster().bootstrap()
        loop, links, create_link = asyncio.get_running_loop(), [], LeaderLink.__init__

        def record_link(link, *arguments, **options):
            create_link(link, *arguments, **options)
            links.append(link)

        monkeypatch.setattr(LeaderLink, "__init__", record_link)
        monkeypatch.setattr(index_builds, "step", lambda *_: LOCKED)
        build = asyncio.ensure_future(kv.view("user/").create_index("email", timeout=1))
        await asyncio.sleep(0.8)
        throttled_at = loop.time()
        for link in links:
            link.throttled_at = throttled_at

        with pytest.raises(Unavailable, match="repeat the call"):
            await build

        assert 1 <= loop.time() - throttled_at < 1.2

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 13))
def test_indexes_match_their_records_while_shards_move(seed: int) -> None:
    # In odd seeds, the locks of a crashed client may stall the others for most of the run.
    succeeded = run_indexes(seed).keys()

    assert len(succeeded & KINDS) >= (len(KINDS) // 2 if seed % 2 else len(KINDS) - 2)
    assert seed % 2 or {"violation", "misfit", "replacement"} <= succeeded


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 9))
def test_indexes_match_their_records_under_faults(seed: int) -> None:
    outcome, _ = play(seed, ScenarioConfig(seconds=6, also=("indexes", "changes")))

    assert outcome.probes["unique value checked"]
