"""Tests of the large-data benchmark's clients and measurements, without processes."""

import asyncio
import zlib
from random import Random

import pytest

from bench.builds import BenchmarkError
from bench.large_data import clients
from bench.large_data.clients import LightClient, Loader, delete_prefix, read_all
from bench.large_data.dataset import KEPT_PREFIX, Dataset
from bench.large_data.nodes import count_events, is_balanced
from bench.large_data.usage import Sample, Usage
from labrpc.sim.loop import run


class FakeStore:
    def __init__(self, put_seconds=0.0, failures=0):
        self.values = {}
        self.put_seconds = put_seconds
        self.failures = failures

    async def put(self, key, value, *, timeout):
        await self.put_many({key: value}, timeout=timeout)

    async def put_many(self, values, *, timeout):
        await asyncio.sleep(self.put_seconds)
        if self.failures:
            self.failures -= 1
            raise ConnectionError
        self.values.update(values)

    async def get_many(self, keys, *, timeout):
        return {key: self.values.get(key) for key in keys}

    async def delete_prefix(self, prefix, *, timeout):
        keys = [key for key in self.values if key.startswith(prefix)]
        for key in keys:
            del self.values[key]
        return len(keys)


async def run_for(seconds, client):
    stop = asyncio.Event()
    asyncio.get_running_loop().call_later(seconds, stop.set)
    return await client(stop)


def test_a_shuffled_pass_has_every_key_once_and_spreads_each_batch():
    batches = list(Dataset(2500, 100).batches(Random(1)))

    assert sorted(number for batch in batches for number in batch) == list(range(2500))
    assert all(max(batch) - min(batch) > 2000 for batch in batches)


def test_a_batch_is_incompressible():
    data = b"".join(Dataset(50, 4000).begin_write(range(50)).values())

    assert len(data) == 200_000
    assert len(zlib.compress(data)) > 199_000


def test_an_unacknowledged_write_may_or_may_not_have_been_applied():
    dataset = Dataset(4, 100)
    (old,) = dataset.begin_write([0]).values()
    dataset.acknowledge_write([0])
    (new,) = dataset.begin_write([0]).values()

    assert [dataset.is_correct(0, value) for value in (None, old, new)] == [False, True, True]


@pytest.mark.parametrize("fault", ["stale", "missing", "misplaced", "truncated", "resurrected"])
def test_reading_back_notices_one_wrong_value(fault):
    store, dataset = FakeStore(), Dataset(8, 100)
    loader = Loader(store, dataset, "put_many", Random(1))
    run(loader.write_all(False, 1))
    first = dict(store.values)
    run(loader.write_all(True, 1))
    second = dict(store.values)
    assert run(delete_prefix(store, dataset)) == 200
    assert run(read_all(store, dataset)) == 600

    key = dataset.key(0 if fault == "resurrected" else 7)
    store.values[key] = {
        "stale": first[key],
        "missing": None,
        "misplaced": second[dataset.key(6)],
        "truncated": second[key][:-1],
        "resurrected": second[key],
    }[fault]

    with pytest.raises(BenchmarkError, match=f"1, starting at {key.decode()}"):
        run(read_all(store, dataset))


@pytest.mark.parametrize("method", ["put", "put_many"])
def test_a_failed_batch_is_retried_and_its_bytes_count_once(method):
    store = FakeStore(failures=1)
    loader = Loader(store, Dataset(10, 100), method, Random(1))

    run(loader.write_all(False, 1))

    counters = loader.take_counters()
    assert (len(store.values), counters["stored_bytes"]) == (10, 1000)
    assert counters["failed_batches"] == {"ConnectionError": 1}
    assert loader.take_counters()["stored_bytes"] == 0


def test_the_loader_records_the_end_of_each_gigabyte(monkeypatch):
    monkeypatch.setattr(clients, "GIGABYTE", 20_000)
    loader = Loader(FakeStore(put_seconds=1.0), Dataset(5000, 10), "put_many", Random(1))

    run(loader.write_all(False, 1))

    first, second = loader.take_counters()["gigabyte_times"]
    assert second - first == pytest.approx(2.0)


def test_background_writes_keep_their_rate_and_avoid_the_deleted_prefix():
    store = FakeStore(put_seconds=0.1)
    loader = Loader(store, Dataset(40, 100), "put_many", Random(1))

    run(run_for(9.95, lambda stop: loader.write_steadily(2000, stop)))

    assert loader.take_counters()["stored_bytes"] == 20_000
    assert all(key.startswith(KEPT_PREFIX) for key in store.values)


def test_a_light_call_that_outlasts_the_step_is_counted():
    light = LightClient(FakeStore(put_seconds=7.0, failures=1))

    result = run(run_for(1.0, light.run))

    assert result["longest_call_seconds"] == pytest.approx(7.0)
    assert result["failed_calls"] == {"ConnectionError": 1}


def test_usage_adds_up_the_processes_of_a_restarted_node():
    now, pids, samples = 0.0, {"n1": 1}, {1: Sample(10.0, 1000, 50.0)}
    usage = Usage(lambda: pids, lambda: now, lambda pid: samples.get(pid))
    now, samples = 1.0, {1: Sample(12.0, 1500, 90.0)}
    usage.sample()
    now, samples = 2.0, {}
    usage.sample()
    now, pids, samples = 3.0, {"n1": 2}, {2: Sample(1.0, 200, 30.0)}
    usage.sample()

    assert usage.totals() == {
        "node_cpu_seconds": {"n1": 3.0},
        "written_bytes": {"n1": 700},
        "memory_mb": 90.0,
    }
    assert usage.intervals([2.0, 5.0]) == [
        {"seconds": 2.0, "memory_mb": 90.0},
        {"seconds": 3.0, "memory_mb": 30.0},
    ]


def test_first_elections_and_the_controllers_snapshots_do_not_count():
    logs = """
        group 1: replica 1 became leader, term 1
        group 2: replica 1 became leader, term 1
        healing: transfer leadership of group 1 from n1 to n2: balance
        group 1: replica 2 became leader, term 2
        group 0: snapshot 5 to replica 3 sent
        group 1: snapshot 7 to replica 3 aborted
        group 1: snapshot 9 to replica 3 sent
    """

    assert count_events(logs) == {"elections": 1, "planned_transfers": 1, "snapshots": 2}


def test_rebalancing_ends_when_shares_are_equal_and_nothing_moves():
    def node(shards, phase="serving", learners=()):
        group = {"shards": [{"phase": phase}] * shards, "learners": learners, "outgoing": []}
        return {"groups": [group]}

    assert is_balanced([node(48)] * 4)
    assert not is_balanced([node(56)] * 3 + [node(24)])
    assert not is_balanced([node(48)] * 3 + [node(48, phase="pulling")])
    assert not is_balanced([node(48)] * 3 + [node(48, learners=["n4"])])
