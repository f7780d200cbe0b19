"""No batch or transaction stalls its group by making the replicas rewrite or parse large values."""

import asyncio
import json

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.host.host import CompactionConfig
from shardkv import Add, Append, Delete, InvalidArgument, NotANumber, Put
from shardkv.common.limits import APPENDED_BYTES_MAX, INDEXED_APPEND_FACTOR, KIB
from shardkv.group.server.admission import index_costs
from shardkv.group.server.group import GroupServer
from shardkv.group.server.range_fairness import RangeFairness
from shardkv.protocol.commands import Commit
from shardkv.protocol.kv import FailureReason
from simulator.cluster import SimCluster
from tests.overload.costs import charging

pytestmark = pytest.mark.long

SIZE = 512 * KIB
FITTING = APPENDED_BYTES_MAX // INDEXED_APPEND_FACTOR // SIZE
"""This many appends that each result in an indexed record of `SIZE` exactly reach the limit."""
RECORD = json.dumps({"field": 1, "padding": ""}).ljust(SIZE - 1)
TAGGED = [f"record/{{tag}}{number}" for number in range(FITTING + 1)]
SPREAD = [f"record/{number}" for number in range(40)]
ITERATION_SECONDS_MAX = 0.3


def play(scenario, keys, *, groups=1, nshards=2):
    """Run a scenario on large records, and return the longest iteration of any node's loop."""

    async def main():
        cpus = {name: asyncio.get_running_loop().limit_cpu(name) for name in ("n1", "n2", "n3")}
        cluster = SimCluster(
            RngStreams("appends"),
            nodes=3,
            groups=groups,
            nshards=nshards,
            compaction=CompactionConfig(),
        )
        kv, _ = await cluster.bootstrap()
        await kv.view("record/", "json").create_index("field")
        for key in keys:
            await kv.put(key, RECORD)
        _, replica = [*cluster.replicas()][-1]
        with charging(cpus, type(replica.store._disk)):
            await scenario(kv)
            await asyncio.sleep(1)
        return max(cpu.longest_iteration for cpu in cpus.values())

    return run(main())


def appends(keys, value=" "):
    return [Append(key, value) for key in keys]


async def sizes(kv, keys):
    return [len(await kv.get(key) or b"") for key in keys]


CALLS = {
    "batch": lambda kv, writes: kv.batch(writes),
    "idempotent batch": lambda kv, writes: kv.batch(writes, idempotency_key="once"),
    "transaction": lambda kv, writes: kv.txn([], writes),
}


@pytest.mark.parametrize("call", CALLS)
def test_appends_are_refused_from_the_first_byte_above_the_limit(call):
    keys = TAGGED[:FITTING]

    async def scenario(kv):
        with pytest.raises(InvalidArgument, match="4 MiB of indexed records"):
            await CALLS[call](kv, appends(keys[1:]) + appends(keys[:1], "  "))
        assert await sizes(kv, keys) == [SIZE - 1] * FITTING

        await CALLS[call](kv, appends(keys))
        assert await sizes(kv, keys) == [SIZE] * FITTING

    assert play(scenario, keys) <= ITERATION_SECONDS_MAX


EXCESSIVE = {
    "many records": (SPREAD, appends(SPREAD)),
    "one record": (TAGGED[:1], appends(TAGGED[:1] * 500)),
    "a record that it puts": ([], [Put(TAGGED[0], RECORD), *appends(TAGGED[:1] * 500)]),
    "a value without an index": (["plain"], appends(["plain"] * 500)),
    "pieces": (TAGGED[:2], appends(TAGGED[:2] * 500)),
}


@pytest.mark.parametrize("groups", [1, 2])
@pytest.mark.parametrize("kind", EXCESSIVE)
def test_a_refusal_is_quick_and_affects_nothing_else(kind, groups):
    keys, writes = EXCESSIVE[kind]
    markers = [f"marker/{number}" for number in range(8)]

    async def scenario(kv):
        loop = asyncio.get_running_loop()
        began = loop.time()
        refused, *others = await asyncio.gather(
            kv.txn([], [*[Put(key, "refused") for key in markers], *writes]),
            *[kv.txn([], [Add(f"counter/{number}", 1)]) for number in range(8)],
            return_exceptions=True,
        )

        assert isinstance(refused, InvalidArgument) and "64 MiB" in str(refused)
        assert [other.numbers for other in others] == [(1,)] * 8
        assert await sizes(kv, [*markers, *keys]) == [0] * 8 + [SIZE - 1] * len(keys)
        assert loop.time() - began < 1

    assert play(scenario, keys, groups=groups) <= ITERATION_SECONDS_MAX


def test_a_leader_with_reserved_ranges_refuses_before_it_parses_the_records(monkeypatch):
    monkeypatch.setattr(RangeFairness, "is_relevant", lambda *_: True)

    async def scenario(kv):
        with pytest.raises(InvalidArgument, match="appends"):
            await kv.txn([], appends(SPREAD))

    assert play(scenario, SPREAD) <= ITERATION_SECONDS_MAX


def test_a_commit_that_is_refused_releases_its_participants():
    others = [f"other/{number}" for number in range(8)]

    async def scenario(kv):
        for writes in (appends(TAGGED) + appends(others), appends(others) + appends(TAGGED)):
            with pytest.raises(InvalidArgument, match="appends"):
                await kv.txn([], writes)
            assert await asyncio.wait_for(sizes(kv, others), 0.5) == [0] * 8

    play(scenario, TAGGED, groups=2)


def test_the_pieces_of_a_large_transaction_are_applied_one_by_one():
    small = [Put(f"small/{number}", "") for number in range(600)]

    async def scenario(kv):
        await kv.txn([], [*appends(SPREAD), *small])
        assert await sizes(kv, SPREAD) == [SIZE] * len(SPREAD)

    assert play(scenario, SPREAD, nshards=16) <= ITERATION_SECONDS_MAX


def test_other_writes_to_large_records_need_no_limit():
    async def scenario(kv):
        with pytest.raises(NotANumber):
            await kv.txn([], [Add(key, 1) for key in SPREAD])
        await kv.txn([], [*[Put(key, "{}") for key in SPREAD[:20]], *map(Delete, SPREAD[20:])])
        assert await sizes(kv, SPREAD) == [2] * 20 + [0] * 20

    assert play(scenario, SPREAD) <= ITERATION_SECONDS_MAX / 3


def test_a_retry_gets_its_result_although_the_records_have_outgrown_the_limit(monkeypatch):
    keys, lost, to_result = SPREAD[:FITTING], [], GroupServer._to_result

    def lose_first_result(server, outcome, proposal):
        if isinstance(proposal.command, Commit) and not lost:
            lost.append(outcome)
            return FailureReason.UNKNOWN
        return to_result(server, outcome, proposal)

    async def scenario(kv):
        first = await kv.batch(appends(TAGGED[:FITTING]), idempotency_key="once")
        assert await kv.batch(appends(TAGGED[:FITTING]), idempotency_key="once") == first

        monkeypatch.setattr(GroupServer, "_to_result", lose_first_result)
        await kv.txn([], appends(keys))
        assert lost and await sizes(kv, keys) == [SIZE] * FITTING

    play(scenario, keys + TAGGED)


def test_replicas_apply_what_a_leader_without_the_limit_has_proposed(monkeypatch):
    monkeypatch.setattr(index_costs, "_is_new", lambda *_: False)

    async def scenario(kv):
        await kv.txn([], appends(TAGGED))
        assert await sizes(kv, TAGGED) == [SIZE] * len(TAGGED)

    play(scenario, TAGGED)
