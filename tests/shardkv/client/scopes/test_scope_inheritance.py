"""Which tasks, threads and greenlets a transaction or a lock extends to."""

import asyncio
import contextvars
import subprocess
import sys
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.pool import ThreadPool
from queue import SimpleQueue
from typing import Annotated

import pytest

import shardkv
from shardkv import InvalidArgument, LockLost
from shardkv.testing import LocalCluster
from tests.support.both_clients import TTL_UNIT, Rollback, break_lock, finish, locked, opened
from tests.support.one_node import in_virtual_time, one_node

WAIT = 30


@pytest.fixture
def kv():
    with shardkv.open(":memory:", shards=1) as store:
        yield store


@contextmanager
def lost_lock(kv):
    """Hold a lock whose claim is gone. Only its exit may raise `LockLost` silently."""
    lock = kv.lock("lock", ttl=TTL_UNIT)
    lock.__enter__()
    try:
        finish(break_lock(kv))
        yield
    finally:
        with suppress(LockLost):
            lock.__exit__(None, None, None)


def error_of(work):
    """Return the type of the store's error that the work raises, or None."""
    try:
        work()
    except shardkv.ShardKVError as error:
        return type(error)
    return None


# Tasks


@in_virtual_time
async def test_tasks_join_the_transaction():
    async def function(t):
        async with asyncio.TaskGroup() as group:
            group.create_task(kv.put("a", "1"))
        await asyncio.gather(kv.put("b", "1"), asyncio.wait_for(kv.put("c", "1"), 5))
        assert await kv.count() == 3
        raise Rollback

    async with one_node(1) as node:
        kv = node.kv
        with pytest.raises(Rollback):
            await kv.transact(function)
        assert await kv.count() == 0


@in_virtual_time
async def test_a_task_that_wrote_and_outlives_the_function_fails_the_transaction():
    async def transfer():
        await kv.put("debit", "1")
        await asyncio.sleep(5)
        await kv.put("credit", "1")

    async def function(t):
        tasks.append(asyncio.create_task(transfer()))
        await asyncio.sleep(1)

    async with one_node(1) as node:
        kv, tasks = node.kv, []
        with pytest.raises(InvalidArgument):
            await kv.transact(function)
        with pytest.raises(InvalidArgument):
            await tasks[0]
        assert await kv.count() == 0


@pytest.mark.parametrize("fails", [False, True])
@in_virtual_time
async def test_a_task_that_calls_after_the_transaction_is_refused(fails):
    async def late(key):
        await asyncio.sleep(5)
        await kv.put(key, "1")

    async def function(t):
        tasks.append(asyncio.create_task(late("refused")))
        with shardkv.outside():
            tasks.append(asyncio.create_task(late("worker")))
        if fails:
            raise Rollback

    async with one_node(1) as node:
        kv, tasks = node.kv, []
        with suppress(Rollback):
            await kv.transact(function)
        refused, worker = await asyncio.gather(*tasks, return_exceptions=True)
        assert isinstance(refused, InvalidArgument) and worker is None
        assert [entry.key async for entry in kv.list()] == [b"worker"]


@in_virtual_time
async def test_an_unrelated_task_is_outside_the_scope():
    async def unrelated():
        await asyncio.sleep(1)
        await kv.add("n")

    async def function(t):
        await asyncio.sleep(2)
        raise Rollback

    async with one_node(1) as node:
        kv = node.kv
        task = asyncio.create_task(unrelated())
        with pytest.raises(Rollback):
            await kv.transact(function)
        await task
        task = asyncio.create_task(unrelated())
        async with locked(kv):
            await break_lock(kv)
            await task
        assert await kv.get("n") == b"2"


@in_virtual_time
async def test_a_task_is_fenced_during_the_block_and_after_it():
    async def put_after(seconds, key):
        await asyncio.sleep(seconds)
        await kv.put(key, "1")

    async with one_node(1) as node:
        kv = node.kv
        async with locked(kv):
            await asyncio.create_task(put_after(0, "in time"))
            late = asyncio.create_task(put_after(5, "late"))
            with shardkv.outside():
                worker = asyncio.create_task(put_after(5, "worker"))
        with pytest.raises(LockLost):
            await late
        await worker
        async with locked(kv):
            await break_lock(kv)
            with pytest.raises(LockLost):
                await asyncio.create_task(put_after(0, "lost"))
        assert [entry.key async for entry in kv.list()] == [b"in time", b"worker"]


@in_virtual_time
async def test_acquire_fences_until_the_release():
    async with one_node(1) as node:
        kv = node.kv
        held = await kv.lock("lock").acquire()
        await break_lock(kv)
        with pytest.raises(LockLost):
            await kv.put("a", "1")
        await held.release()
        await kv.put("a", "2", if_version=0)


@in_virtual_time
async def test_an_early_release_does_not_free_the_blocks_tasks():
    async with one_node(1) as node, node.kv.lock("lock") as held:
        released = asyncio.Event()

        async def work():
            await released.wait()
            await node.kv.put("late", "1")

        worker = asyncio.create_task(work())
        await held.release()
        released.set()

        await node.kv.put("own", "1")
        with pytest.raises(LockLost):
            await worker


def test_an_executor_job_of_an_asyncio_client_is_fenced():
    """A new process has no hooks from a blocking client."""
    program = """
import asyncio, shardkv

async def main():
    loop = asyncio.get_running_loop()
    async with shardkv.aio.open(":memory:") as kv, kv.lock("job") as held:
        held.interrupts(None)
        await kv.delete(held.claim)
        put = lambda: asyncio.run_coroutine_threadsafe(kv.put("late", "1"), loop).exception()
        print(type(await loop.run_in_executor(None, put)).__name__)
        await held.release()

asyncio.run(main())
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)

    assert done.stdout == "LockLost\n", done.stderr


# Threads


@pytest.fixture(params=["thread", "new pool", "warm pool", "ThreadPool", "copied context"])
def start(request):
    """Return a function that starts work on another thread, and returns its future."""
    with ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor(1))
        if request.param == "warm pool":
            pool.submit(int).result()
        if request.param.endswith("pool"):
            yield pool.submit
            return
        threads = stack.enter_context(ThreadPool(1))
        jobs = SimpleQueue()

        def serve():
            for job in iter(jobs.get, None):
                job()

        def start_work(work):
            future = Future()
            if request.param == "thread":
                thread = threading.Thread(target=lambda: future.set_result(work()))
                thread.start()
                stack.callback(thread.join)
            elif request.param == "ThreadPool":
                threads.apply_async(func=work, callback=future.set_result)
            else:
                context = contextvars.copy_context()
                jobs.put(lambda: future.set_result(context.run(work)))
            return future

        pool.submit(serve)
        stack.callback(jobs.put, None)
        yield start_work


@pytest.mark.parametrize("call", [("put", "b", "1"), ("get", "b")], ids=["put", "get"])
def test_another_thread_is_refused_and_fails_the_transaction(kv, start, call):
    errors = []

    def function(t):
        t["a"] = "1"
        method, *arguments = call
        errors.append(start(lambda: error_of(lambda: getattr(kv, method)(*arguments))).result(WAIT))

    with pytest.raises(InvalidArgument):
        kv.transact(function)
    assert errors == [InvalidArgument]
    assert kv.count() == 0


def test_a_thread_that_does_not_use_the_store_is_harmless(kv, start):
    kv.transact(lambda t: t.put("a", start(lambda: "computed").result(WAIT)))
    assert kv.get("a") == b"computed"


def test_a_thread_that_is_started_outside_is_plain(kv, start):
    def function(t):
        with shardkv.outside():
            future = start(lambda: error_of(lambda: kv.put("a", "1")))
        return future.result(WAIT)

    with lost_lock(kv), shardkv.outside():
        assert start(lambda: error_of(lambda: kv.put("b", "1"))).result(WAIT) is None
    assert kv.transact(function) is None
    assert kv.count() == 2


def test_another_thread_is_fenced(kv, start):
    with kv.lock("lock"):
        assert start(lambda: error_of(lambda: kv.put("a", "1"))).result(WAIT) is None
    with lost_lock(kv):
        assert start(lambda: error_of(lambda: kv.put("a", "2"))).result(WAIT) is LockLost
    assert kv.get("a") == b"1"


@pytest.mark.parametrize("method", ["map", "starmap", "imap", "imap_unordered"])
def test_every_way_to_map_over_an_older_thread_pool_is_fenced(kv, method):
    def put(key):
        return error_of(lambda: kv.put(key, "1"))

    with ThreadPool(1) as pool:
        with lost_lock(kv):
            assert [*getattr(pool, method)(put, "ab")] == [LockLost] * 2
        assert pool.map(put, "c") == [None]


def test_a_thread_cannot_write_after_the_block(kv, start):
    ended = threading.Event()

    def work():
        ended.wait(WAIT)
        return error_of(lambda: kv.get("a")), error_of(lambda: kv.put("a", "1"))

    with kv.lock("lock"):
        future = start(work)
    ended.set()
    assert future.result(WAIT) == (None, LockLost)
    assert "a" not in kv


@pytest.mark.parametrize("scope", ["transaction", "lock"])
def test_a_worker_that_started_in_a_scope_is_free_for_later_work(kv, scope):
    with ThreadPoolExecutor(1) as pool:
        if scope == "transaction":
            kv.transact(lambda t: pool.submit(int).result())
        else:
            with kv.lock("lock"):
                pool.submit(int).result()
        assert pool.submit(kv.put, "a", "1").result() > 0


def test_an_early_release_does_not_free_the_blocks_threads(kv):
    released = threading.Event()

    def work():
        released.wait()
        return error_of(lambda: kv.put("late", "1"))

    with ThreadPoolExecutor(1) as pool, kv.lock("lock") as held:
        job = pool.submit(work)
        held.release()
        released.set()

        kv.put("own", "1")
        assert job.result() is LockLost


@pytest.mark.long
def test_a_thread_can_run_the_first_transaction_after_the_main_thread_has_ended():
    program = """
import sys, threading, shardkv

def work():
    threading.main_thread().join()
    with kv:
        sys.modules.pop("concurrent.futures.thread", None)  # A cluster's client may not need it.
        print(kv.transact(lambda t: kv.add("runs")))

kv = shardkv.open(":memory:")
threading.Thread(target=work).start()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)

    assert (done.stdout, done.stderr) == ("1\n", "")


def test_a_jobs_callback_is_fenced(kv):
    may_end, errors = threading.Event(), []

    with ThreadPoolExecutor(1) as pool, lost_lock(kv):
        job = pool.submit(may_end.wait)
        job.add_done_callback(lambda _: errors.append(error_of(lambda: kv.put("late", "1"))))
        may_end.set()

    assert errors == [LockLost]


def test_an_older_thread_that_gets_work_from_a_queue_is_outside(kv):
    keys, errors = SimpleQueue(), SimpleQueue()

    def serve():
        for key in iter(keys.get, None):
            errors.put(error_of(lambda key=key: kv.put(key, "1")))

    def ask(key):
        keys.put(key)
        return errors.get(timeout=WAIT)

    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        pool.submit(serve)
        stack.callback(keys.put, None)
        assert kv.transact(lambda t: ask("a")) is None
        with lost_lock(kv):
            assert ask("b") is None
    assert kv.count() == 2


def test_to_thread_is_refused_in_a_blocking_transaction(kv):
    async def put():
        with suppress(InvalidArgument):
            await asyncio.to_thread(kv.put, "a", "1")

    with pytest.raises(InvalidArgument):
        kv.transact(lambda t: asyncio.run(put()))
    assert kv.count() == 0


def test_a_context_copied_from_an_asyncio_transaction_is_refused_after_its_end():
    async def scenario():
        async def function(t):
            return await asyncio.to_thread(contextvars.copy_context)

        async with opened("asyncio") as kv:
            context = await kv.transact(function)
            with pytest.raises(InvalidArgument):
                await context.run(lambda: asyncio.ensure_future(kv.put("a", "1")))
            assert await kv.count() == 0

    asyncio.run(scenario())


# Locks that are entered elsewhere


def test_a_lock_entered_by_to_thread_fences_the_waiting_task(kv):
    def put(key):
        return error_of(lambda: kv.put(key, "1"))

    async def put_in_task(key, after=None):
        if after is not None:
            await after.wait()
        return put(key)

    async def scenario():
        lock, lost = kv.lock("lock", ttl=TTL_UNIT), asyncio.Event()
        unrelated = asyncio.create_task(put_in_task("unrelated", lost))
        await asyncio.to_thread(lock.__enter__)
        try:
            await break_lock(kv)
            lost.set()
            assert await unrelated is None
            assert put("direct") is LockLost
            assert await asyncio.to_thread(put, "thread") is LockLost
            assert await asyncio.create_task(put_in_task("task")) is LockLost
        finally:
            with suppress(LockLost):
                await asyncio.to_thread(lock.__exit__, None, None, None)
        assert put("afterward") is None

    asyncio.run(scenario())
    assert [entry.key for entry in kv.list()] == [b"afterward", b"unrelated"]


def test_a_lock_entered_in_a_copied_context_fences_the_thread(kv):
    lock = lost_lock(kv)
    with ThreadPoolExecutor(1) as pool:
        entered = threading.Event()
        unrelated = pool.submit(lambda: entered.wait(WAIT) and kv.put("unrelated", "1"))
        contextvars.copy_context().run(lock.__enter__)
        entered.set()
        error = error_of(lambda: kv.put("a", "1"))
        assert unrelated.result()
        contextvars.copy_context().run(lock.__exit__, None, None, None)
    assert error is LockLost
    kv.put("a", "2", if_version=0)


def test_a_lock_entered_in_a_copied_context_fences_only_its_task(kv):
    async def holder():
        lock = lost_lock(kv)
        contextvars.copy_context().run(lock.__enter__)
        await asyncio.sleep(0)
        error = error_of(lambda: kv.put("a", "1"))
        contextvars.copy_context().run(lock.__exit__, None, None, None)
        return error

    async def unrelated():
        return error_of(lambda: kv.put("b", "1"))

    async def scenario():
        return await asyncio.gather(holder(), unrelated())

    assert asyncio.run(scenario()) == [LockLost, None]


@pytest.mark.parametrize("ends_in", ["this thread", "another thread"])
def test_a_generator_in_a_locks_block_fences_its_consumer_until_it_ends(kv, ends_in):
    def steps():
        with lost_lock(kv):
            yield

    generator = steps()
    next(generator)
    error = error_of(lambda: kv.put("a", "1"))
    if ends_in == "this thread":
        generator.close()
    else:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(generator.close).result()
    assert error is LockLost
    kv.put("a", "2", if_version=0)


@pytest.mark.long
@pytest.mark.parametrize("dependency", ["def", "async def"])
@pytest.mark.parametrize("handler", ["def", "async def"])
def test_a_fastapi_dependency_fences_its_request_and_no_other(kv, dependency, handler):
    from fastapi import Depends, FastAPI
    from fastapi.testclient import TestClient

    def blocking_dependency():
        with lost_lock(kv):
            yield

    async def async_dependency():
        with lost_lock(kv):
            yield

    def put(key):
        return error_of(lambda: kv.put(key, "1")) is None

    app = FastAPI()
    lock = Depends(blocking_dependency if dependency == "def" else async_dependency)
    started, finished = threading.Event(), threading.Event()

    @app.get("/def")
    def blocking_handler(_: Annotated[None, lock]):
        started.set()
        finished.wait(WAIT)
        return put("fenced")

    @app.get("/async def")
    async def async_handler(_: Annotated[None, lock]):
        started.set()
        await asyncio.to_thread(finished.wait, WAIT)
        return put("fenced")

    @app.get("/unlocked/{key}")
    def unlocked_handler(key: str):
        return put(key)

    with TestClient(app) as client, ThreadPoolExecutor(1) as pool:
        fenced = pool.submit(client.get, f"/{handler}")
        assert started.wait(WAIT)
        during = client.get("/unlocked/during").json()
        finished.set()
        assert (fenced.result().json(), during) == (False, True)
        assert client.get("/unlocked/after").json()
    assert [entry.key for entry in kv.list()] == [b"after", b"during"]


# Greenlets

GREEN = """
from gevent import monkey
monkey.patch_all()
import contextlib, contextvars, gevent, gevent.event, shardkv, sys

def put(key, after=None):
    if after is not None:
        after.wait()
    try:
        kv.put(key, "1")
    except shardkv.ShardKVError as error:
        return type(error)

def break_lock():
    with shardkv.outside():
        kv.delete(next(kv.list("{lock}/lock/")).key)

def function(t):
    go.set()
    assert unrelated.get() is None
    assert gevent.spawn(put, "spawned in a transaction").get() in (None, shardkv.InvalidArgument)
    raise ZeroDivisionError

with shardkv.connect(sys.argv[1]) as kv:
    go = gevent.event.Event()
    unrelated = gevent.spawn(put, "unrelated 1", go)
    with contextlib.suppress(ZeroDivisionError, shardkv.InvalidArgument):
        kv.transact(function)

    go = gevent.event.Event()
    with kv.lock("lock"):
        assert gevent.spawn(put, "in time").get() is None
        late = gevent.spawn(put, "late", go)
    go.set()
    assert late.get() is shardkv.LockLost

    for name, run in ("2", lambda call, *a: call(*a)), ("3", contextvars.copy_context().run):
        go, lock = gevent.event.Event(), kv.lock("lock", ttl=10_000)
        unrelated = gevent.spawn(put, "unrelated " + name, go)
        run(lock.__enter__)
        break_lock()
        go.set()
        assert unrelated.get() is None
        assert gevent.spawn(put, "spawned under a lost lock").get() is shardkv.LockLost
        assert put("under a lost lock") is shardkv.LockLost
        with contextlib.suppress(shardkv.LockLost):
            run(lock.__exit__, None, None, None)

    keys = [entry.key.decode() for entry in kv.list()]
    assert keys == ["in time", "unrelated 1", "unrelated 2", "unrelated 3"], keys
"""


@pytest.mark.long
@pytest.mark.retryable
def test_a_spawned_greenlet_inherits_the_scope_and_an_unrelated_one_does_not():
    with LocalCluster(nodes=1) as cluster:  # An embedded store does not run under gevent.
        subprocess.run([sys.executable, "-c", GREEN, cluster.endpoints], timeout=60, check=True)


OTHER_SPAWNS = """
import contextlib, sys, warnings
warnings.simplefilter("ignore")  # eventlet's own
import eventlet, gevent.threadpool, shardkv

def put(key):
    with contextlib.suppress(shardkv.LockLost):
        kv.put(key, "1")

def put_in_every_way(name):
    green.spawn(put, name + " spawn")
    green.spawn_n(put, name + " spawn_n")
    green.waitall()
    native.apply(put, [name + " native"])

with shardkv.open(":memory:") as kv:
    green, native = eventlet.GreenPool(), gevent.threadpool.ThreadPool(1)
    put_in_every_way("before")
    with contextlib.suppress(shardkv.LockLost), kv.lock("lock", ttl=10_000):
        with shardkv.outside():
            kv.delete(next(kv.list("{lock}/lock/")).key)
        put_in_every_way("fenced")
    put_in_every_way("after")
    print(*[kv.count(name) for name in ("before", "fenced", "after")])
"""


@pytest.mark.long
def test_eventlets_spawn_and_gevents_native_pool_are_fenced():
    done = subprocess.run([sys.executable, "-c", OTHER_SPAWNS], capture_output=True, text=True)

    assert done.stdout == "3 0 3\n", done.stderr
