"""Tests for threads, thread pools and event loops under `shardkv_sim`."""

import asyncio
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from functools import partial

import anyio
import pytest
import uvloop

import shardkv
from simulator.applications.patches import patched
from simulator.applications.processes import NotSimulated
from simulator.applications.simulation import Simulation
from tests.support.app_examples import failing_seeds, first_failure

TRANSIENT = (shardkv.Unavailable, shardkv.OutcomeUnknown)
few_seeds = pytest.mark.shardkv_sim(seeds=3)
KV = shardkv.connect("production.invalid:7400", lazy=True)


@pytest.fixture(scope="module")
def global_pool():
    with ThreadPoolExecutor(2) as pool:
        assert pool.submit(abs, -1).result() == 1  # It has a real, idle worker now.
        yield pool
        assert pool.submit(abs, -2).result() == 2


def in_threads(jobs, _):
    threads = [threading.Thread(target=job) for job in jobs]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not any(thread.is_alive() for thread in threads)


def in_unjoined_timers(jobs, _):
    for job in jobs:
        threading.Timer(5, job).start()


def in_pool(jobs, _):
    with ThreadPoolExecutor(2) as pool:
        for future in as_completed([pool.submit(job) for job in jobs]):
            future.result()


def in_global_pool(jobs, pool):
    list(pool.map(lambda job: job(), jobs))


async def to_thread(jobs):
    await asyncio.gather(*map(asyncio.to_thread, jobs))


async def in_anyio_workers(jobs):
    async with anyio.create_task_group() as group:
        for job in jobs:
            group.start_soon(anyio.to_thread.run_sync, job)


WAYS = {
    "Thread": in_threads,
    "Timer": in_unjoined_timers,
    "pool": in_pool,
    "global pool": in_global_pool,
    "to_thread": lambda jobs, _: asyncio.run(to_thread(jobs)),
    "uvloop": lambda jobs, _: uvloop.run(to_thread(jobs)),
    "AnyIO": lambda jobs, _: anyio.run(in_anyio_workers, jobs),
}


def counting(way, pool, increment):
    def test(sim):
        done = []

        def job():
            with suppress(*TRANSIENT):
                done.append(increment())

        def process(kv):
            WAYS[way]([job] * 3, pool)

        sim.run(process, process, restart=True)
        assert len(done) <= int(sim.kv.get("count") or 0)

    return test


def read_and_write():
    KV.put("count", str(int(KV.get("count") or 0) + 1))


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_correct_threads_pass_and_a_seed_repeats(way, global_pool):
    sim, threads = Simulation(), threading.active_count()
    test = partial(counting(way, global_pool, lambda: KV.add("count")), sim)

    with patched():
        runs = [sim.play(test, seed, None) for seed in [*range(8), *range(8)]]

    assert [run.failure for run in runs] == [None] * 16
    traces = [run.trace.lines(1000) for run in runs]
    assert traces[:8] == traces[8:]
    assert sim.has_injected_faults
    assert threading.active_count() == threads


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_a_lost_update_between_threads_is_found(way, global_pool):
    outcome = first_failure(counting(way, global_pool, read_and_write))

    assert isinstance(outcome.failure, AssertionError)
    assert "kv.put('count', " in "".join(outcome.trace.lines(1000))


@pytest.mark.slow
@pytest.mark.parametrize("lock", [threading.Lock(), threading.RLock(), threading.Condition()])
def test_a_lock_may_be_held_across_calls(lock):
    def increment():
        with lock:
            version = KV.get_row("count").version
            KV.put("count", "", if_version=version, idempotency_key=str(time.time()), timeout=500)

    def job():
        with suppress(*TRANSIENT):
            increment()

    assert not list(failing_seeds(lambda s: s.run(lambda _: in_threads([job] * 3, 0)), range(10)))


@few_seeds
def test_waits_time_out_in_simulated_time(shardkv_sim):
    lock, items, sleeper = threading.Lock(), queue.SimpleQueue(), threading.Timer(90, print)
    began = time.monotonic()
    sleeper.start()

    sleeper.join(10)
    assert sleeper.is_alive()
    with lock:
        assert not lock.acquire(blocking=False)
        assert not lock.acquire(timeout=10)
    with pytest.raises(queue.Empty):
        items.get(timeout=10)
    threading.Timer(10, items.put, ["item"]).start()
    assert items.get() == "item"
    assert time.monotonic() - began == pytest.approx(40, abs=0.6)


@pytest.mark.slow
def test_a_global_lock_of_a_crashed_process_gets_advice():
    lock = threading.Lock()

    def work(kv):
        with lock, suppress(*TRANSIENT):
            kv.put("key", "value")

    failure = first_failure(lambda sim: sim.run(work, restart=True)).failure

    assert isinstance(failure, NotSimulated)
    assert "create the lock in the process's function" in str(failure)
    assert not lock.locked()


@pytest.mark.slow
def test_processes_that_share_a_distributed_lock_object_exclude_each_other():
    lock = KV.lock("lock")

    def test(sim):
        def work(kv):
            with suppress(shardkv.LockLost, *TRANSIENT), lock as held:
                held.put("count", str(int(KV.get("count") or 0) + 1))
                return 1

        assert sim.run(work, work, work).count(1) <= int(sim.kv.get("count") or 0)

    assert not list(failing_seeds(test, range(10)))


@few_seeds
def test_closing_a_client_in_the_test_ends_the_watch_of_its_thread(shardkv_sim):
    kv = shardkv.connect()
    watcher = threading.Thread(target=lambda: [*kv.watch("key")])
    watcher.start()
    time.sleep(1)

    kv.close()

    watcher.join(5)
    assert not watcher.is_alive()


def test_an_exception_in_a_thread_fails_the_test():
    failure = first_failure(lambda sim: sim.run(lambda _: in_threads([lambda: 1 / 0], 0))).failure

    assert isinstance(failure, ZeroDivisionError)


@few_seeds
def test_a_daemon_thread_ends_with_its_process(shardkv_sim):
    ticks = []

    def tick():
        while True:
            ticks.append(time.sleep(1))

    def work(kv):
        threading.Thread(target=tick, daemon=True).start()
        time.sleep(3)

    shardkv_sim.run(work)
    count = len(ticks)
    time.sleep(10)
    assert 0 < count == len(ticks)


@pytest.mark.slow
def test_threads_of_the_test_function_get_faults():
    def test(sim):
        requests, responses = queue.Queue(), queue.Queue()

        def serve():
            responses.put(KV.put(requests.get(), "value"))

        threading.Thread(target=serve).start()
        sim.run(lambda _: requests.put("key") or responses.get())

    assert isinstance(first_failure(test).failure, TRANSIENT)


@few_seeds
def test_async_processes_share_clients_and_queues_and_may_block(shardkv_sim):
    shared, jobs = {}, asyncio.Queue(1)

    async def produce(kv):
        shared["view"] = (await shardkv.aio.connect(timeout=500)).view("view/")
        for number in range(3):
            await jobs.put(number)

    async def consume(kv):
        for _ in range(3):
            name = str(await jobs.get())
            await shared["view"].put(name, 1)
        return shardkv_sim.kv.count("view/")

    assert shardkv_sim.run(produce, consume) == [None, 3]


@few_seeds
def test_a_loop_that_never_waits_lets_time_pass(shardkv_sim):
    async def spin(kv):
        sleeper = asyncio.create_task(asyncio.sleep(0.01))
        while not sleeper.done():  # noqa: ASYNC110
            await asyncio.sleep(0)

    shardkv_sim.run(spin)


def test_abandoned_tasks_are_unwound_before_the_test_ends():
    cleaned = []

    async def background():
        try:
            await asyncio.Event().wait()
        finally:
            cleaned.append(True)

    async def work(kv):
        work.task = asyncio.create_task(background())
        await asyncio.sleep(1)

    def test(sim):
        sim.run(work)
        assert not cleaned

    assert not list(failing_seeds(test, [1]))
    assert cleaned
