"""Runs generated programs, which use every kind of call, under `shardkv_sim`."""

import io
import re
from contextlib import suppress
from functools import partial
from random import Random

import pytest

import shardkv
from shardkv import Add, Put
from simulator.applications.patches import patched
from simulator.applications.simulation import Simulation

pytestmark = pytest.mark.long

CALLS = [
    "kv.put(key, value) > 0",
    "kv.put(key, value, ttl=3600) > 0",
    "kv.append(key, value, idempotency_key=value) > 0",
    "kv.get(key)",
    "kv.get(key, consistency='spread')",
    "kv.get(key, consistency='stale') is not False",
    "kv.get(key, consistency='quorum')",
    "kv.delete(key)",
    "kv.add('number', 2)",
    "kv.get_many([key, 'k/0'])",
    "len(kv.put_many({key: value, 'k/0': value}))",
    "kv.delete_many([key])",
    "kv.delete_prefix(key)",
    "kv.delete_range('k/1', 'k/3')",
    "kv.count('k/')",
    "kv.get_row(key).value",
    "kv.get_with_ttl(key).value",
    "kv.remaining(key) is None",
    "key in kv",
    "len(kv.batch([Put(key, value), Put(key, 'again')]))",
    "len(kv.list_page('k/').rows)",
    "kv.get(key, session=kv.session())",
    "kv.usage('k/') is not None",
    "kv.expire(key, 3600)",
    "kv.persist(key)",
    "kv.txn([], [Put(key, value), Add('number', 1)]).numbers",
    "[row.value for row in kv.snapshot([key, 'number']).values()]",
    "[row.key for row in kv.list('k/', reverse=True)]",
    "kv.view('view/').modify('n', lambda n: n + 1, default=0)",
    "transfer(kv, key)",
    "locked(kv, key, value)",
    "leased(kv, value)",
    "watched(kv, key, value)",
    "cached(kv, key)",
    "stored_file(kv, value)",
]


def transfer(kv, key):
    def move(t):
        t["copy"] = t[key] or b"nothing"
        return t["copy"]

    return kv.transact(move)


def locked(kv, key, value):
    with kv.lock("lock", wait=30) as held:
        held.put(key, value)
        return kv.holder("lock").token == held.token


def leased(kv, value):
    with kv.lease() as lease:
        lease.put("lease", value)
        return kv.get("lease")


def watched(kv, key, value):
    with kv.watch(key=key) as changes:
        kv.put(key, value)
        return getattr(changes.next(timeout=30), "value", None)


def cached(kv, key):
    with kv.cache("k/") as cache:
        return cache.get(key)


def stored_file(kv, value):
    with kv.files.open("file", "wb") as file:
        file.write(value.encode() * 1000)
    with kv.files.open("file", "rb") as file:
        return io.TextIOWrapper(file).read() == value * 1000


def program(seed, kv, *errors):
    rng, results = Random(seed), []
    for number in range(15):
        names = {"kv": kv, "key": f"k/{rng.randrange(4)}", "value": f"{seed}-{number}"}
        with suppress(*errors):
            results.append(eval(rng.choice(CALLS), {**globals(), "Put": Put, "Add": Add}, names))
    return results


@pytest.mark.parametrize("seed", range(12))
def test_without_faults_a_program_gets_the_results_of_a_real_store(seed):
    with shardkv.open(":memory:") as kv:
        expected = program(seed, kv)
    sim, results = Simulation(cluster=seed % 4 == 3), []

    with patched():
        outcome = sim.play(lambda: results.extend(sim.run(partial(program, seed))), seed, {})

    assert outcome.failure is None
    assert results == [expected]


@pytest.mark.parametrize("seed", range(12))
def test_under_faults_a_run_repeats_and_its_trace_is_readable(seed):
    """Only the client's own errors occur, and the trace names only public methods."""
    sim = Simulation(cluster=seed % 4 == 3)
    programs = [
        lambda kv, at=at: program(f"{seed}/{at}", kv, shardkv.ShardKVError) for at in range(3)
    ]

    with patched():
        first, second = (
            sim.play(lambda: sim.run(*programs, restart=True), seed, None) for _ in range(2)
        )

    assert first.failure is None
    lines = first.trace.lines(10_000)
    assert lines == second.trace.lines(10_000)
    assert not re.search(r"0x[0-9a-f]{6}|\._[a-z_]+\(", "\n".join(lines))
    short = first.trace.lines(28)
    assert len(short) <= 28 < len(lines)
    assert sum("FAULT" in line for line in short) == len(first.faults)
