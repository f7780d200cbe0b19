"""Tests for threads, thread pools and event loops under `shardkv_sim`."""

import asyncio
import inspect
import os
import queue
import sys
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
from tests.support import global_pool_library
from tests.support.app_examples import failing_seeds, first_failure
from tests.support.ports import free_port
from tests.support.processes import wait_for

TRANSIENT = (shardkv.Unavailable, shardkv.OutcomeUnknown)
few_seeds = pytest.mark.shardkv_sim(seeds=3)
KV = shardkv.connect("production.invalid:7400", lazy=True)


@pytest.fixture(scope="module")
def global_pool():
    with ThreadPoolExecutor(2) as pool:
        assert pool.submit(abs, -1).result() == 1  # It has a real, idle worker now.
        use_library_pools()
        yield pool
        use_library_pools()
        assert pool.submit(abs, -2).result() == 2
    global_pool_library.pool.stop()


def use_library_pools():
    assert anyio.run(anyio.to_thread.run_sync, abs, -1) == 1
    assert global_pool_library.pool.submit(int).result() == 0


def in_library_pool(jobs, _):
    for future in [global_pool_library.pool.submit(job) for job in jobs]:
        future.result()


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
    "library pool": in_library_pool,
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


@pytest.mark.long
@pytest.mark.parametrize("way", WAYS)
def test_correct_threads_pass_and_a_seed_repeats(way, global_pool):
    sim, threads = Simulation(), set(threading.enumerate())
    test = partial(counting(way, global_pool, lambda: KV.add("count")), sim)

    with patched():
        runs = [sim.play(test, seed, None) for seed in [*range(8), *range(8)]]

    assert [run.failure for run in runs] == [None] * 16
    traces = [run.trace.lines(1000) for run in runs]
    assert traces[:8] == traces[8:]
    assert sim.has_injected_faults
    assert set(threading.enumerate()) <= threads


@pytest.mark.long
@pytest.mark.parametrize("way", WAYS)
def test_a_lost_update_between_threads_is_found(way, global_pool):
    outcome = first_failure(counting(way, global_pool, read_and_write))

    assert isinstance(outcome.failure, AssertionError)
    assert "kv.put('count', " in "".join(outcome.trace.lines(1000))


@pytest.mark.long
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


@pytest.mark.long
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


@pytest.mark.long
def test_a_global_lock_of_a_crashed_process_gets_advice():
    lock = threading.Lock()

    def work(kv):
        with lock, suppress(*TRANSIENT):
            kv.put("key", "value")

    failure = first_failure(lambda sim: sim.run(work, restart=True)).failure

    assert isinstance(failure, NotSimulated)
    assert "create the lock in the process's function" in str(failure)
    assert not lock.locked()


@pytest.mark.long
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


@pytest.mark.long
def test_an_exception_in_a_thread_fails_the_test():
    failure = first_failure(lambda sim: sim.run(lambda _: in_threads([lambda: 1 / 0], 0))).failure

    assert isinstance(failure, ZeroDivisionError)


@pytest.mark.long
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


@pytest.mark.long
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


@pytest.mark.long
@few_seeds
def test_a_loop_that_never_waits_lets_time_pass(shardkv_sim):
    async def spin(kv):
        sleeper = asyncio.create_task(asyncio.sleep(0.01))
        while not sleeper.done():  # noqa: ASYNC110
            await asyncio.sleep(0)

    shardkv_sim.run(spin)


@pytest.mark.long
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


@pytest.mark.long
@few_seeds
def test_an_exit_waits_for_the_threads_of_the_process(shardkv_sim):
    done = []

    def work(kv):
        threading.Timer(100, done.append, [True]).start()
        sys.exit()

    shardkv_sim.run(work)
    assert done


# Pools and workers that processes share


@pytest.mark.long_except("False")
@few_seeds
@pytest.mark.parametrize("is_global", [False, True])
def test_the_test_shuts_a_pool_down_for_all_processes(shardkv_sim, global_pool, is_global):
    pool, jobs = global_pool if is_global else ThreadPoolExecutor(), []
    shardkv_sim.run(lambda _: pool.shutdown())  # This affects only that process.
    shardkv_sim.start(lambda _: jobs.append(pool.submit(time.sleep, 100)))
    shardkv_sim.eventually(lambda: jobs)

    pool.shutdown()

    assert jobs[0].done()
    with pytest.raises(RuntimeError, match="after shutdown"):
        shardkv_sim.run(lambda _: pool.submit(int))


@pytest.mark.long
def test_a_library_that_a_process_imports_has_a_working_pool_afterward():
    library = {"__name__": "library"}

    def work(kv):
        if "pool" not in library:
            exec(inspect.getsource(global_pool_library), library)
        assert library["pool"].submit(int).result() == 0

    assert not list(failing_seeds(lambda sim: [sim.run(work), sim.run(work)], [1, 2]))
    work(None)
    library["pool"].stop()


@pytest.mark.long
@pytest.mark.parametrize(
    ("imports", "statement", "is_called"),
    [
        ("from threading import Thread", "pass", True),
        ("from threading import Thread", "state.clear()", False),
        ("from threading import Thread", "state[:] = []", False),
        ("", "pass", False),
    ],
)
def test_a_fork_hook_is_used_only_if_it_may_replace_a_pool(imports, statement, is_called):
    library, seen = {"__name__": "library", "state": ["original"]}, []
    exec(f"{imports}\ndef hook(): global state; {statement}; state = []", library)
    os.register_at_fork(after_in_child=library["hook"])

    assert not list(failing_seeds(lambda _: seen.extend(library["state"]), [1]))

    assert seen == ([] if is_called else ["original"])
    assert library["state"] == ["original"]


@pytest.mark.long
def test_a_timeout_names_a_worker_that_ended_with_its_process():
    def test(sim):
        pool = global_pool_library.Pool()
        for _ in range(2):
            sim.run(lambda _: pool.submit(int).result())

    failure = first_failure(test, timeout=10).failure

    assert "The thread 'library worker' ended with process-1" in str(failure)


@pytest.fixture
def real_worker():
    pool = global_pool_library.Pool()
    pool.submit(int).result()
    wait_for(lambda: pool.jobs.not_empty._waiters, "an idle worker")
    yield pool
    pool.stop()


@pytest.mark.long
@few_seeds
def test_the_job_of_an_older_worker_takes_no_simulated_time(shardkv_sim, real_worker):
    assert shardkv_sim.run(lambda _: real_worker.submit(partial(time.sleep, 0.01)).done()) == [True]


@pytest.mark.long
def test_the_call_of_an_older_worker_is_refused_before_the_test_ends(real_worker):
    kv = shardkv.connect(f"127.0.0.1:{free_port()}", lazy=True)

    def job():
        time.sleep(0.1)
        kv.put("key", "value")

    failure = first_failure(lambda _: real_worker.submit(job), [1]).failure

    assert "start the thread inside the test" in str(failure)
