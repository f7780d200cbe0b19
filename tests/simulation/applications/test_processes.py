"""Tests for what a process under `shardkv_sim` can do, and for the errors when it cannot."""

import asyncio
import gc
import inspect
import multiprocessing
import queue
import random
import secrets
import signal
import socket
import sqlite3
import subprocess
import threading
import time
import traceback
import uuid
import weakref
from contextlib import closing, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import UTC, date, datetime  # noqa: F401 - `eval` uses `date`
from functools import cache, partial
from time import monotonic, sleep
from unittest.mock import patch

import flask
import freezegun
import pytest
import time_machine

import shardkv
from shardkv import aio, connect
from simulator.applications import watchdog
from simulator.applications.processes import NotSimulated
from simulator.applications.simulation import Simulation
from tests.support.app_examples import failing_seeds, first_failure

pytestmark = pytest.mark.long

TRANSIENT = (shardkv.Unavailable, shardkv.OutcomeUnknown)
few_seeds = pytest.mark.shardkv_sim(seeds=3)


# Time and randomness


@few_seeds
def test_every_clock_follows_a_sleep(shardkv_sim):
    def clocks(default=time.time, *, keyword=time.monotonic):
        return [
            *(time.time(), monotonic(), time.perf_counter(), time.time_ns() / 1e9),
            *(default(), keyword(), datetime.now(UTC).timestamp(), datetime.now().timestamp()),
        ]

    def measure(kv):
        before = clocks()
        sleep(100)
        return [after - one for one, after in zip(before, clocks(), strict=True)]

    [elapsed] = shardkv_sim.run(measure)

    assert elapsed[0] >= 100
    assert elapsed == pytest.approx([elapsed[0]] * 8, abs=1e-3)


NOT_CLOCKS = {"clock_getres", "clock_settime", "clock_settime_ns", "get_clock_info", "mktime"}
NOT_CLOCKS |= {"pthread_getcpuclockid", "sleep", "strptime", "tzset"}
CLOCKS = [
    *(f"time.{name}" for name, one in vars(time).items() if inspect.isbuiltin(one)),
    *("datetime.now", "datetime.today", "date.today"),
]


def test_every_function_that_reads_a_clock_is_simulated():
    clocks = [name for name in CLOCKS if name.partition(".")[2] not in NOT_CLOCKS]
    arguments = {"strftime": "'%c'", "gettime": "time.CLOCK_MONOTONIC"}
    calls = [f"{name}({''.join(v for k, v in arguments.items() if k in name)})" for name in clocks]
    runs = []

    def read(kv):
        before = [*map(eval, calls)]
        time.sleep(2 * 86_400)
        runs.append([*zip(calls, before, map(eval, calls), strict=True)])

    def test(sim):
        sim.run(read)
        assert time.strftime("%F", time.gmtime()) == "2026-01-03"

    with patch.object(Simulation, "_bootstrap", without_servers):
        assert not list(failing_seeds(test, [1, 1], timeout=1e6))
    assert runs[0] == runs[1]
    assert all(before != after for _, before, after in runs[0])


async def without_servers(self, loop, plan, bootstrap=Simulation._bootstrap):
    """Stop the nodes, whose timers would make two simulated days take minutes."""
    world = await bootstrap(self, loop, plan)
    for node in world.cluster.nodes.values():
        node.kill()
    return world


@few_seeds
def test_time_passes_between_two_readings_and_a_sleep_is_never_short(shardkv_sim):
    def measure(kv):
        start = time.perf_counter_ns()
        assert time.perf_counter_ns() > start
        time.sleep(5)
        assert time.perf_counter_ns() - start >= 5e9
        deadline = time.time() + 0.001
        while time.time() < deadline:
            pass

    shardkv_sim.run(measure)


TENANT = ContextVar("tenant")


@few_seeds
def test_a_process_has_the_tests_context_and_sqlite_connection(shardkv_sim):
    def blocking(kv):
        tenant = TENANT.get()
        TENANT.set("its own")
        return database.execute("select ?", [tenant]).fetchone()

    async def asynchronous(kv):
        return blocking(kv)

    TENANT.set("ada")
    with closing(sqlite3.connect(":memory:")) as database:
        assert shardkv_sim.run(blocking, asynchronous) == [("ada",)] * 2
    assert TENANT.get() == "ada"


@few_seeds
def test_each_process_has_its_own_copy_of_flasks_g(shardkv_sim):
    def request(name, kv):
        flask.g.user = name
        time.sleep(1)
        return flask.g.tenant, flask.g.user

    with flask.Flask(__name__).app_context():
        flask.g.tenant = "shop"
        users = shardkv_sim.run(partial(request, "ada"), partial(request, "bob"))

    assert users == [("shop", "ada"), ("shop", "bob")]


def test_a_wait_for_an_sqlite_transaction_gets_advice(tmp_path):
    def work(kv):
        with closing(sqlite3.connect(tmp_path / "database", timeout=0)) as database:
            database.execute("begin exclusive")
            time.sleep(100)

    failure = first_failure(lambda sim: sim.run(work, work)).failure

    assert isinstance(failure, NotSimulated)
    assert "inside an SQLite transaction" in str(failure)


def test_an_earlier_sqlite_connection_gets_advice():
    with closing(sqlite3.connect(":memory:")) as database:
        outcome = first_failure(lambda sim: sim.run(lambda kv: database.execute("select 1")))

    assert isinstance(outcome.failure, NotSimulated)
    assert "check_same_thread=False" in str(outcome.failure)


@pytest.mark.shardkv_sim(seeds=1)
def test_a_child_process_runs_in_real_time(shardkv_sim):
    def work(kv):
        before = time.monotonic()
        subprocess.run(["sleep", "0.05"], timeout=60, check=True)
        return time.monotonic() - before

    assert shardkv_sim.run(work)[0] < 0.001


@pytest.mark.parametrize("frozen", [freezegun.freeze_time, time_machine.travel])
def test_other_fake_clocks_are_rejected(frozen):
    failure = first_failure(frozen("2020-01-01")(lambda sim: sim.run(len))).failure

    assert isinstance(failure, NotSimulated)
    assert "shardkv_sim has its own clock" in str(failure)


def read_default_clock(clock=time.time, *, other=time.monotonic):
    return clock(), other()


@dataclass
class Job:
    created: float = field(default_factory=time.time)


@few_seeds
def test_a_clock_that_is_a_default_is_simulated(shardkv_sim):
    assert read_default_clock() == pytest.approx((time.time(), time.monotonic()), abs=1e-3)
    assert Job().created == pytest.approx(time.time(), abs=1e-3)


@few_seeds
def test_a_worker_can_handle_signals_and_cancel_its_tasks(shardkv_sim):
    async def work(kv):
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, print)
        order = []

        async def note(number):
            order.append(number)

        for done in asyncio.as_completed(map(note, range(20))):
            await done
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        return order

    results = shardkv_sim.run(work, lambda kv: signal.signal(signal.SIGTERM, print))

    assert results == [list(range(20)), signal.SIG_DFL]
    assert shardkv_sim.kv.put("the server", "still runs")


@few_seeds
def test_a_key_expires_while_the_test_sleeps(shardkv_sim):
    assert shardkv_sim.kv.count() == 0
    shardkv_sim.kv.put("key", "value", ttl=30)
    time.sleep(29)
    assert "key" in shardkv_sim.kv
    time.sleep(5)
    assert "key" not in shardkv_sim.kv


def test_random_values_depend_only_on_the_seed():
    drawn = []

    def draw(kv):
        return random.random(), random.Random().random(), uuid.uuid4(), secrets.token_hex()

    assert not list(failing_seeds(lambda sim: drawn.extend(sim.run(draw)), [1, 2, 1]))
    assert drawn[0] == drawn[2]
    assert not set(drawn[0]) & set(drawn[1])


@few_seeds
def test_processes_wait_for_events_and_queues_in_simulated_time(shardkv_sim):
    jobs, stop = queue.Queue(), threading.Event()

    def consume(kv):
        with pytest.raises(queue.Empty):
            jobs.get(timeout=1)
        return jobs.get(), stop.wait(1000)

    def produce(kv):
        assert not stop.wait(100)
        jobs.put("job")
        stop.set()

    assert shardkv_sim.run(consume, produce) == [("job", True), None]


# Clients


@cache
def global_client():
    return connect("production.invalid:7400")


@pytest.fixture
def users(shardkv_sim):
    return shardkv.connect().view("user/")


@few_seeds
def test_clients_in_globals_and_fixtures_work_in_every_seed(shardkv_sim, users):
    def register(name, kv):
        while name not in registered:
            with suppress(*TRANSIENT):
                users[name] = 1
                global_client().put(name, "registered")
                registered.add(name)

    registered = set()
    assert not users
    shardkv_sim.run(partial(register, "a"), partial(register, "b"))

    assert dict(users) == {"a": 1, "b": 1}
    assert shardkv_sim.kv.get("b") == b"registered"


@few_seeds
def test_a_closed_client_rejects_calls(shardkv_sim):
    with shardkv.connect(timeout=3) as kv:
        kv.put("key", "value")

    with pytest.raises(shardkv.Closed):
        kv.get("key")
    assert shardkv_sim.kv.get("key") == b"value"


@pytest.mark.shardkv_sim(seeds=15)
def test_no_fault_reaches_the_tests_client_even_inside_a_process(shardkv_sim):
    def count(kv):
        for number in range(1, 6):
            with suppress(*TRANSIENT):
                kv.get("count")
            assert shardkv_sim.kv.add("count", 1, timeout=100) == number

    shardkv_sim.run(count)


@pytest.fixture
def error_in_fixture(users):
    with pytest.raises(shardkv.Closed) as caught:
        users.get("a")
    return str(caught.value)


@few_seeds
def test_a_call_from_a_fixture_is_rejected(error_in_fixture):
    assert "every seed starts with an empty store" in error_in_fixture


# Faults


@pytest.mark.parametrize("is_applied", [True, False])
def test_the_only_write_of_a_process_can_have_either_unknown_outcome(is_applied):
    def write(kv):
        with suppress(shardkv.Unavailable):
            try:
                kv.put("key", "value")
            except shardkv.OutcomeUnknown:
                return "unknown"

    def test(sim):
        assert (sim.run(write), "key" in sim.kv) != (["unknown"], is_applied)

    assert first_failure(test).faults


def test_a_holder_sees_that_its_lock_is_lost():
    def hold(kv):
        with suppress(shardkv.LockLost, *TRANSIENT), kv.lock("lock", ttl=5) as held:
            assert not held.lost.wait(30), "lost"

    assert "lost" in str(first_failure(lambda sim: sim.run(hold)).failure)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_crash_skips_cleanup_and_restarts_the_function(is_async):
    def test(sim):
        steps = []

        def work(kv):
            steps.append("start")
            try:
                with suppress(*TRANSIENT):
                    kv.put("key", "value")
            finally:
                steps.append("cleanup")

        async def async_work(kv):
            steps.append("start")
            try:
                with suppress(*TRANSIENT):
                    await kv.put("key", "value")
            finally:
                steps.append("cleanup")

        sim.run(async_work if is_async else work, restart=True)
        assert steps != ["start", "start", "cleanup"]

    outcome = first_failure(test)

    assert "crashes, and restarts after" in "".join(outcome.trace.lines(30))
    for thread in threading.enumerate():
        if thread.name == "work-1":
            thread.join()  # The end of the run has unwound the crashed process.


@pytest.mark.parametrize("fixed", [False, True])
def test_an_async_retry_needs_an_idempotency_key(fixed):
    async def charge(order):
        async with aio.connect("cluster:7400") as kv:
            while True:
                with suppress(*TRANSIENT):
                    return await kv.append("total", "x", idempotency_key=order if fixed else None)
                await asyncio.sleep(1)

    async def shop(kv):
        await asyncio.gather(*map(charge, "abc"))
        with suppress(shardkv.LockLost, *TRANSIENT):
            async with kv.lock("report") as held:
                await held.put("report", str([row.key async for row in kv.list("t")]))

    def test(sim):
        sim.run(shop)
        assert sim.kv.get("total") == b"xxx"

    failed = dict(failing_seeds(test, range(1, 21)))

    assert bool(failed) != fixed
    for outcome in failed.values():
        assert "kv.append('total', 'x', idempotency_key=None) raised OutcomeUnknown" in "".join(
            outcome.trace.lines(30)
        )


def test_cluster_mode_injects_every_cluster_fault():
    def count(kv):
        for number in range(10):
            while True:
                with suppress(*TRANSIENT):
                    kv.append(f"count/{number}", "1", idempotency_key="once")
                    break

    def test(sim):
        sim.run(count)
        assert [row.value for row in sim.kv.list("count/", values=True)] == [b"1"] * 10
        raise LookupError  # so that the trace is kept

    outcomes = dict(failing_seeds(test, range(1, 31), cluster=True)).values()

    assert {type(outcome.failure) for outcome in outcomes} == {LookupError}
    text = "".join(line for outcome in outcomes for line in outcome.trace.lines(100))
    for fault in ("is killed", "is cut off", "lose power", "move away"):
        assert fault in text


# Failures


def test_an_error_in_a_background_process_is_not_retried_by_eventually():
    def fail(kv):
        raise AssertionError("in the background")

    def test(sim):
        sim.start(fail)
        sim.eventually(lambda: "key" in sim.kv)

    assert str(first_failure(test).failure) == "in the background"


def test_eventually_reports_only_its_last_attempt():
    outcome = first_failure(lambda sim: sim.eventually(lambda: sim.kv.get("done"), timeout=20))

    assert str(outcome.failure) == "the check returned None"
    assert outcome.failure.__notes__[0].startswith("eventually gave up after 2")
    [line] = outcome.trace.lines(30)
    assert line.endswith("kv.get('done') -> None")


@few_seeds
def test_run_raises_the_error_of_a_process(shardkv_sim):
    with pytest.raises(ZeroDivisionError):
        shardkv_sim.run(lambda kv: 1 / 0)


def test_a_forgotten_task_that_fails_fails_the_test():
    async def fail():
        raise KeyError("forgotten")

    async def work(kv):
        asyncio.create_task(fail())  # noqa: RUF006
        await asyncio.sleep(1)

    assert repr(first_failure(lambda sim: sim.run(work)).failure) == "KeyError('forgotten')"


def test_a_process_that_never_returns_is_named_and_stopped():
    def stubborn(kv):
        while True:
            with suppress(BaseException):
                time.sleep(1)

    failure = first_failure(lambda sim: sim.run(stubborn), timeout=20).failure

    assert "20 simulated seconds; still running: stubborn-1 after test_processes.py:" in str(
        failure
    )
    assert "sim.run(stubborn)" in "".join(traceback.format_tb(failure.__traceback__))


# Escapes


def retry_socket(kv):
    while True:
        with suppress(Exception), socket.socket() as connection:
            connection.connect(("127.0.0.1", 1))


async def open_connection(kv):
    await asyncio.open_connection("127.0.0.1", 1)


def block_in_callback(kv):
    with suppress(*TRANSIENT):
        kv.put("key", "value")
        kv.delete_prefix("k", progress=lambda _: time.sleep(1))


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (retry_socket, "retry_socket-1: a real socket cannot be simulated; replace that service"),
        (lambda kv: shardkv.open("/dev/null/store"), "a real store cannot"),
        (lambda kv: multiprocessing.Process(target=print).start(), "kind of child process"),
        (open_connection, "a real socket"),
        (block_in_callback, "a blocking call in a client's callback"),
        (lambda kv: open_connection(kv), "use async def or functools.partial instead"),
    ],
)
def test_an_escape_is_a_clear_error(function, message):
    failure = first_failure(lambda sim: sim.run(function)).failure

    assert isinstance(failure, NotSimulated)
    assert message in str(failure)


def test_a_store_that_a_process_left_open_does_not_affect_later_stores(tmp_path):
    """The end of the simulation stops that store's thread."""
    stores = []

    def open_and_get(kv):
        stores.append(shardkv.open(":memory:"))
        stores[-1].get("key")

    assert "a real store cannot" in str(first_failure(lambda sim: sim.run(open_and_get)).failure)

    with shardkv.open(tmp_path), pytest.raises(shardkv.StoreInUse):
        shardkv.open(tmp_path)
    with pytest.raises(shardkv.Closed):
        stores[0].get("key")
    loop = weakref.ref(stores[0]._running._thread.loop)
    stores.pop().close()
    for _ in range(3):  # Its unfinished tasks log errors now, and not during another test.
        gc.collect()
    assert loop() is None


def test_a_real_store_is_rejected(shardkv_store):
    failure = first_failure(lambda sim: sim.run(lambda kv: shardkv_store.put("a", "b"))).failure

    assert "a real store cannot be simulated" in str(failure)
    assert shardkv_store.get("a") is None


@pytest.mark.parametrize("kind", ["lock", "spin", "lock in the test"])
def test_a_stuck_process_is_reported_with_its_line(kind, monkeypatch):
    monkeypatch.setattr(watchdog, "STUCK_SECONDS", 1)
    lock, threads = threading.Lock(), []
    acquire = lock.acquire  # A method that was stored before the test is not simulated.

    def stuck(kv):
        threads.append(threading.current_thread())
        while kind == "spin":
            pass
        acquire(timeout=3)
        time.sleep(100)

    def test(sim):
        sim.start(stuck)
        sim.eventually(lambda: threads)
        if kind == "lock in the test":
            acquire()
        sim.run(stuck)

    failure = first_failure(test).failure

    assert f"the wait at {__file__}:" in str(failure)
    for thread in threads:
        thread.join()
