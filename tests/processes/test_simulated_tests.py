"""Tests that `shardkv_sim` never touches a real cluster, and that lazy clients do afterward."""

import asyncio
import contextlib
import inspect
import os
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import GeneratorType
from typing import NoReturn
from unittest.mock import patch

import pytest

import shardkv
from docs.public_api import MEMBERS, exports
from shardkv import Put, aio
from shardkv.testing import LocalCluster
from simulator.applications.patches import patched
from simulator.applications.processes import NotSimulated
from simulator.applications.simulation import Simulation
from tests.support.ports import free_port
from tests.support.processes import environment

pytestmark = pytest.mark.long

REAL = "31337"
"""The value of the real cluster's keys. No simulated call may return it."""
WITHOUT_CALLS = ("Opening", "Codec", "FileOpening", "ReadSession", "IdempotencyKey", "TlsFiles")
TRANSACTIONS = ("Transaction", "TransactionView")
"""They exist only during `transact`, which is tested."""
CLASSES = [name for name in MEMBERS if not name.endswith(WITHOUT_CALLS + TRANSACTIONS)]
SPECIAL = ("__getitem__", "__setitem__", "__delitem__", "__contains__", "__iter__", "__len__")
SPECIAL += ("__next__", "__anext__", "__enter__", "__aenter__", "__exit__", "__aexit__")
CLOSING = ("close", "aclose", "__exit__", "__aexit__", "release", "discard")
"""An earlier thread may still close what it has opened."""
REDIRECTED = ("shardkv.Store", "shardkv.View", "shardkv.Lock", "shardkv.Cache", "shardkv.Files")
REDIRECTED += ("shardkv.Query",)
HANDLES = {
    "Store": lambda kv, enter: kv,
    "View": lambda kv, enter: kv.view("", "text"),
    "Query": lambda kv, enter: kv.view("record/").where(kind=1),
    "Files": lambda kv, enter: kv.files,
    "Lock": lambda kv, enter: kv.lock("lock"),
    "HeldLock": lambda kv, enter: enter(kv.lock(str(uuid.uuid4()), ttl=3600)),
    "Lease": lambda kv, enter: enter(kv.lease(3600)),
    "Cache": lambda kv, enter: enter(kv.cache("")),
    "Watch": lambda kv, enter: enter(kv.watch("unchanged")),
    "ViewWatch": lambda kv, enter: enter(kv.view("unchanged/").watch()),
    "FileReader": lambda kv, enter: enter(kv.files.open("file")),
    "FileWriter": lambda kv, enter: enter(kv.files.open("new file", "wb")),
}


@pytest.fixture(scope="module")
def real():
    with LocalCluster(nodes=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def real_loop():
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    yield loop
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


def contents(kv):
    async def stored():
        return [row async for row in kv._wrapped._internals.list_stored(values=True)]

    return [(row, kv.remaining(row.key) is None) for row in kv._on_loop(stored)]


def stored_calls(name, handle, directory):
    """Return a call of each public method, bound now, with arguments that suit its signature."""
    (directory / "rows.csv").write_text("key,value\nkey,imported\n")
    is_async = ".aio." in name

    async def write_async(t):
        t["key"] = "written"

    values = {
        "key": "key",
        "keys": ["key"],
        "value": "7",
        "values": {"key": "7"},
        "default": "7",
        "operations": [Put("key", "7")],
        "checks": [],
        "writes": [Put("key", "7")],
        "prefix": "k",
        "start": "a",
        "end": "z",
        "ttl": 99,
        "name": "lock",
        "copies": [],
        "data": b"7" * 2**21,
        "b": b"7",
        "offset": 1,
        "task": None,
        "field": "kind",
        "function": write_async if is_async else lambda t: t.put("key", "written"),
    }
    special = {
        "modify": {"function": str.lower},
        "renew": {"keys": {"key": 1}},
        "import_file": {"path": directory / "rows.csv"},
        "export_file": {"path": directory / "exported.csv"},
    }
    calls = {}
    for member in (*MEMBERS[name], *SPECIAL):
        if member == "within" or not inspect.isfunction(getattr(type(handle), member, None)):
            continue
        method, given = getattr(handle, member), values | special.get(member, {})
        if inspect.signature(method).return_annotation is NoReturn:  # It only explains a mistake.
            continue
        required = [
            one.name
            for one in inspect.signature(method).parameters.values()
            if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)
            and (one.default is one.empty or one.name == "writes")
        ]
        arguments = [None] * 3 if "exit" in member else [given[one] for one in required]
        calls[member] = partial(method, *arguments)
    return calls


def consume(call):
    result = call()
    return [*result] if isinstance(result, GeneratorType | map) else result


async def consume_async(call):
    result = call()
    if inspect.isasyncgen(result):
        return [row async for row in result]
    return await result if inspect.isawaitable(result) else result


@pytest.mark.parametrize(
    ("name", "caller"),
    [
        (name, caller)
        for name in CLASSES
        for caller in ("process", "earlier thread")
        # An asyncio watch only waits for what its earlier request returns.
        if not (".aio." in name and name.endswith("Watch"))
    ],
)
def test_no_public_method_reaches_the_real_cluster(name, caller, real, real_loop, tmp_path):
    is_async, observer = ".aio." in name, real.connect()
    observer.put("key", REAL)
    observer.view("record/").create_index("kind")
    observer.view("record/")["one"] = {"kind": 1, "text": REAL}
    with observer.files.open("file", "wb") as file:
        file.write(b"x" * 2**21)

    def on_real_loop(function, *arguments):
        async def call():
            result = function(*arguments)
            return await result if inspect.iscoroutine(result) else result

        return asyncio.run_coroutine_threadsafe(call(), real_loop).result()

    with contextlib.ExitStack() as stack:
        if is_async:
            kv = on_real_loop(lambda: aio.connect(real.endpoints).__aenter__())
            stack.callback(on_real_loop, kv.aclose)
            handle = on_real_loop(HANDLES[name.rpartition(".")[2]], kv, lambda m: m.__aenter__())
        else:
            kv = stack.enter_context(shardkv.connect(real.endpoints))
            for _ in range(20):  # The calling thread has its own connection after these.
                assert kv.get("key") == REAL.encode()
            handle = HANDLES[name.rpartition(".")[2]](kv, lambda manager: manager.__enter__())
        assert isinstance(handle, exports()[name])
        if name == "shardkv.FileWriter":
            stack.callback(handle.discard)
        calls, before = stored_calls(name, handle, tmp_path), contents(observer)
        sim, results, failures = Simulation(timeout=30), [], {}

        def run(call):
            if not is_async:
                results.append(consume(call))
            elif caller == "process":
                results.append(asyncio.run(consume_async(call)))
            else:
                results.append(on_real_loop(consume_async, call))

        if caller == "process":
            tests = {
                member: partial(sim.run, lambda _, call=call: run(call))
                for member, call in calls.items()
                if (name, member) != ("shardkv.Lock", "__exit__")  # It needs the same seed's enter.
            }
        else:
            tests = {
                member: earlier_thread(partial(run, call))
                for member, call in calls.items()
                if member not in CLOSING
            }
        with patched():
            for member, test in tests.items():
                failures[member] = sim.play(test, 1, {}).failure

        assert contents(observer) == before
        assert REAL not in repr(results)
        assert not [error for error in failures.values() if isinstance(error, TypeError)]
        refused = [member for member, one in failures.items() if isinstance(one, NotSimulated)]
        assert bool(refused) == (caller != "process" or name not in REDIRECTED), failures
        if name in REDIRECTED:
            assert kv.get("key") == REAL.encode()


def earlier_thread(work):
    """Start a real thread, and return a function that has it do `work` and waits for that."""
    (requested, request), (finished, finish) = os.pipe(), os.pipe()

    def serve():
        os.read(requested, 1)
        try:
            with contextlib.suppress(NotSimulated, shardkv.ShardKVError):  # The run reports it.
                work()
        finally:
            os.close(finish)

    def trigger():
        os.close(request)
        os.read(finished, 1)
        os.close(requested)
        os.close(finished)

    threading.Thread(target=serve, daemon=True).start()
    return trigger


def test_a_listing_that_began_before_the_test_cannot_continue_in_it(real):
    kv, sim = real.connect(), Simulation()
    kv.put_many({f"list/{number}": REAL for number in range(300)})
    rows = kv.list("list/")
    next(rows)

    with patched():
        assert isinstance(sim.play(lambda: [*rows], 1, {}).failure, NotSimulated)
    assert kv.delete_prefix("list/") == 300


def test_a_fixture_cannot_use_an_earlier_asyncio_client(real):
    with asyncio.Runner() as runner:
        kv = runner.run(aio.connect(real.endpoints).__aenter__())
        with patched(), pytest.raises(shardkv.Closed, match="not in fixtures"):
            runner.run(kv.put("fixture", "1"))
        assert runner.run(kv.get("fixture")) is None
        runner.run(kv.aclose())


@pytest.mark.parametrize("env", [None, {}])
def test_a_child_process_cannot_connect(real, env):
    sim, outputs = Simulation(), []
    command = [sys.executable, "-m", "shardkv", "put", "child", "1", "--endpoints", real.endpoints]

    def test():
        outputs.append(subprocess.run(command, env=env, capture_output=True, check=False))

    with patched(), patch.dict(os.environ, clear=True):
        test()  # as in a fixture
        assert sim.play(test, 1, {}).failure is None

    assert [b"must not connect to a real cluster" in one.stderr for one in outputs] == [True] * 2
    assert "child" not in real.connect()


APPLICATION_TESTS = """
import atexit, functools, pytest, shardkv

kv = shardkv.connect()
put = kv.put
first_use = functools.cache(shardkv.connect)

@pytest.fixture(autouse=True)
def clean(request):
    if "cleaned" in request.node.name:
        kv.delete_prefix("app/")

def test_before():
    kv.put("app/real", "1")

@pytest.mark.shardkv_sim(seeds=3)
def test_simulated(shardkv_sim):
    assert put("app/simulated", "1") == 1
    assert [row.key for row in first_use().list()] == [b"app/simulated"]
    atexit.register(kv.delete, "app/real")
    kv.close()

def test_cleaned(shardkv_sim):
    pass

def test_failure(shardkv_sim):
    shardkv_sim.run(lambda _: kv.add("app/real", "not a number"))

def test_after():
    for client in (kv, first_use()):
        assert [row.key for row in client.list("app/")] == [b"app/real"]
"""


@pytest.mark.parametrize(
    "version",
    [None, "pytest==7.4.*", "pytest"],
)
def test_global_clients_are_simulated_only_during_the_test(real, tmp_path, version):
    """This runs with the pinned, the oldest and the newest pytest, outside the root directory."""
    packages, tests = tmp_path / "packages", tmp_path / "tests"
    if version:
        install = [sys.executable, "-m", "pip", "install", "-q", "--target", packages, version]
        unpinned = {k: v for k, v in os.environ.items() if not k.endswith("_CONSTRAINT")}
        subprocess.run(install, env=unpinned, check=True)
    tests.mkdir()
    (tmp_path / "pytest.ini").write_text("[pytest]")
    (tests / "test_app.py").write_text(APPLICATION_TESTS)
    env = {"SHARDKV_ENDPOINTS": real.endpoints, "PYTHONPATH": str(packages)}

    output = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "pytest_shardkv"],
        cwd=tests,
        env=environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", **env),
        capture_output=True,
        text=True,
        check=False,
    ).stdout

    assert "1 failed, 3 passed, 1 error" in output, output
    assert "not in fixtures" in output
    assert "Replay: pytest test_app.py::test_failure --shardkv-seed 1" in output
    assert real.connect().delete_prefix("app/") == 1


def test_a_lazy_client_connects_once_the_cluster_is_up(real):
    real.kill("n1")
    try:
        kv = shardkv.connect(real.endpoints, lazy=True, timeout=1)
        users, lock, cache = kv.view("lazy/"), kv.lock("lazy"), kv.cache("lazy/")
        with pytest.raises(shardkv.Unavailable, match=real.endpoints):
            users["ada"] = 1
    finally:
        real.restart("n1")
    real.connect().count()  # Wait for the leaders.

    with kv, lock as held:
        held.put("lazy/ada", "1")
        assert (users["ada"], cache.get("lazy/ada")) == (1, b"1")
        users.clear()
    with pytest.raises(shardkv.Closed):
        kv.get("key")


def test_threads_share_a_failed_attempt_to_connect(monkeypatch):
    attempts, connected, arrived = [], aio.connected, threading.Barrier(8)
    monkeypatch.setattr(aio, "connected", lambda *a, **k: attempts.append(1) or connected(*a, **k))
    kv = shardkv.connect(f"127.0.0.1:{free_port()}", lazy=True, timeout=1)

    def call(_):
        arrived.wait()
        with pytest.raises(shardkv.Unavailable):
            kv.get("key")

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(call, range(8)))

    assert len(attempts) < 8


def test_a_lazy_client_validates_its_arguments_and_closes_without_connecting():
    for arguments in ({"endpoints": "no port"}, {"endpoints": "host:1", "timeout": "soon"}):
        with pytest.raises(shardkv.InvalidArgument):
            shardkv.connect(**arguments, lazy=True)

    with shardkv.connect(f"127.0.0.1:{free_port()}", lazy=True) as kv:
        assert repr(kv).endswith("open>")
        kv.cache("prefix").close()
    with pytest.raises(shardkv.Closed):
        kv.get("key")
