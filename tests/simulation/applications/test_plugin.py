"""Tests for the `shardkv_sim` fixture as a pytest plugin, and for the page that teaches it."""

import asyncio
import gc
import os
import queue
import random
import re
import shlex
import signal
import socket
import sqlite3
import ssl
import subprocess
import sys
import textwrap
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import date, datetime

import pytest

import pytest_shardkv
import shardkv
from shardkv import aio, sync
from shardkv.client import simulation_hooks
from simulator.applications import calls
from tests.support.app_examples import blocks, failing_seeds, page_tests, source
from tests.support.ports import free_port
from tests.support.processes import ROOT, environment


def run_pytest(directory, *arguments, text=None, stdin="", **env):
    if text is not None:
        (directory / "test_shop.py").write_text(text)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "no:schemathesis", *arguments],
        cwd=directory,
        env=environment(**env),
        input=stdin,
        capture_output=True,
        text=True,
        check=False,
    )
    return done.stdout + done.stderr


def reports(output):
    found = re.findall(r"(?ms)^E +Seed \d+ failed.*?^E +(?:Replay|The failure)[^\n]*\n", output)
    return [re.sub(rf"(?m)^E {{{one.index('S') - 1}}}", "", one) for one in found]


@pytest.mark.long
def test_the_page_finds_five_bugs_and_another_process_replays_them(tmp_path):
    output = run_pytest(tmp_path, "-n", "2", text=source(fixed=False), PYTHONHASHSEED="1")

    assert "5 failed" in output
    assert blocks("text")[0] in reports(output)
    assert not re.search(r"0x[0-9a-f]{6}|simulator/|pytest_shardkv", output)
    for report in reports(output):
        assert len(report.splitlines()) <= 30
        assert report.count("FAULT") <= 1
        replay = shlex.split(report.partition("Replay: pytest")[2])
        assert reports(run_pytest(tmp_path, *replay, PYTHONHASHSEED="2")) == [report]


@pytest.mark.long
@pytest.mark.parametrize("cluster", [False, True])
@pytest.mark.parametrize("name", page_tests(fixed=False))
def test_each_bug_is_found_and_its_fix_passes(name, cluster):
    failed = failing_seeds(page_tests(fixed=False)[name], range(1, 101), cluster=cluster)
    seed, outcome = next(failed)
    failed.close()

    assert isinstance(outcome.failure, AssertionError)
    assert not list(
        failing_seeds(page_tests(fixed=True)[name], {seed, *range(15)}, cluster=cluster)
    )


@pytest.mark.long
def test_the_readme_example_fails_as_it_says(tmp_path):
    blocks = re.findall(r"(?s)```python\n(.*?)```", (ROOT / "README.md").read_text())
    [example] = [block for block in blocks if "shardkv_sim" in block]

    [report] = reports(run_pytest(tmp_path, text=f"import shardkv\n{example}"))

    assert "replies are lost" in report


@pytest.mark.long
def test_options_parameters_and_other_fixtures(tmp_path):
    text = """
import logging, pytest

seen = []
pytestmark = pytest.mark.shardkv_sim(seeds=2)

@pytest.mark.shardkv_sim(cluster=True)
@pytest.mark.parametrize("name", ["a", "b"])
def test_parameters(shardkv_sim, name, tmp_path):
    seen.append((name, shardkv_sim.seed))

class TestClass:
    def test_method(self, shardkv_sim):
        seen.append(("method", shardkv_sim.seed))

def test_seen():
    print(seen)

def test_skipped(shardkv_sim):
    shardkv_sim.run(lambda kv: pytest.skip("from a process"))

def test_output(shardkv_sim):
    print("printed in seed", shardkv_sim.seed)
    logging.warning("logged in seed %d", shardkv_sim.seed)
    if shardkv_sim.seed == 2:
        pytest.fail("the second seed")

def test_shared_state(shardkv_sim, runs=[]):
    runs.append(1)
    assert len(runs) == 1

@pytest.mark.shardkv_sim(seed=2)
def test_typo(shardkv_sim):
    pass

async def test_async(shardkv_sim):
    pass
"""
    output = run_pytest(tmp_path, "-rA", "--strict-markers", "--tb=short", text=text)

    assert "2 failed, 4 passed, 1 skipped, 2 errors" in output
    assert "[('a', 1), ('a', 2), ('b', 1), ('b', 2), ('method', 1), ('method', 2)]" in output
    assert re.findall(r"(?m)(\w+ in seed \d)$", output) == ["printed in seed 2", "logged in seed 2"]
    assert "Replay: pytest test_shop.py::test_output --shardkv-seed 2" in output
    assert "Does the test keep state in a fixture or a global variable?" in output
    assert "invalid marker; the options are shardkv_sim(seeds=100" in output
    assert "the test must not be async" in output
    selection = "-s", "-k", "method or seen"
    assert "3), ('method', 4)]" in run_pytest(tmp_path, *selection, "--shardkv-seeds", "4")
    assert "[('method', 77)]" in run_pytest(tmp_path, *selection, "--shardkv-seed", "77")
    assert "1 failed, 4 passed, 1 skipped in" in run_pytest(tmp_path, "-x")


@pytest.mark.long
def test_debuggers_stop_in_the_applications_frames(tmp_path):
    text = """
import simulator.applications.watchdog
simulator.applications.watchdog.STUCK_SECONDS = 1

def worker(kv):
    secret = 6 * 7
    raise KeyError

def test_post_mortem(shardkv_sim):
    shardkv_sim.run(worker)

def test_breakpoint(shardkv_sim):
    def pause(kv):
        breakpoint()
        return 1
    shardkv_sim.run(pause)
"""
    output = run_pytest(tmp_path, "--pdb", "-k", "mortem", text=text, stdin="p secret + 100\nc\n")
    assert "142" in output.partition("entering PDB")[2]

    stay = "!import select; select.select([], [], [], 2.5)\nc\n"  # for longer than the limit
    assert "1 passed" in run_pytest(tmp_path, "-k", "break", "--shardkv-seed", "1", stdin=stay)


@pytest.mark.long
def test_ctrl_c_and_a_timeout_end_the_search(tmp_path):
    text = """
import functools, os, signal, pytest

# A function that is stored in an object is not simulated, so these send real signals.
set_timer, kill = functools.partial(signal.setitimer), functools.partial(os.kill)

def spin(kv):
    while True:
        pass

@pytest.mark.timeout(600, method="signal")
def test_timeout(shardkv_sim):
    # Shorten pytest-timeout's timer only now, so that it cannot expire during a slow setup.
    shardkv_sim.run(lambda kv: spin(set_timer(signal.ITIMER_REAL, 0.1)))

def test_interrupt(shardkv_sim):
    shardkv_sim.run(lambda kv: spin(kill(os.getpid(), signal.SIGINT)))

def test_never_reached():
    pass
"""
    output = run_pytest(tmp_path, text=text)

    assert "Failed: Timeout" in output
    assert "KeyboardInterrupt" in output
    assert "1 failed in" in output
    assert not reports(output)


@pytest.mark.long
def test_a_store_opened_on_import_and_freezegun_are_rejected(tmp_path):
    text = """
import freezegun, pytest, shardkv

EARLY = shardkv.open(":memory:")

def test_early_client(shardkv_sim):
    shardkv_sim.run(lambda kv: EARLY.put("key", "value"))

@pytest.fixture
def frozen():
    with freezegun.freeze_time():
        yield

def test_frozen_clock(frozen, shardkv_sim):
    pass

def test_nothing_was_written():
    with EARLY:
        assert EARLY.get("key") is None
"""
    output = run_pytest(tmp_path, text=text)

    assert "NotSimulated" in output
    assert "freezegun or time-machine cannot be simulated" in output
    assert "2 failed, 1 passed" in output


@pytest.mark.long
def test_a_test_without_faults_says_so(tmp_path):
    text = """
import contextlib, time, pytest, shardkv

pytestmark = pytest.mark.shardkv_sim(seeds=10)

def work(kv):
    for _ in range(5):
        time.sleep(1)
        with contextlib.suppress(shardkv.ShardKVError):
            kv.put("key", "value")

def test_no_process(shardkv_sim):
    work(shardkv.connect())

def test_wrong_client(shardkv_sim):
    shardkv_sim.run(lambda _: work(shardkv_sim.kv))

def test_with_faults(shardkv_sim, request):
    request.node.user_properties.append("not a pair")
    shardkv_sim.run(work)
"""
    output = run_pytest(tmp_path, "-n", "1", text=text)

    assert "3 passed" in output
    named = re.findall(r"::(\w+): shardkv_sim injected no fault", output)
    assert named == ["test_no_process", "test_wrong_client"]


@pytest.mark.long
def test_collection_needs_no_cluster_unless_a_module_probes_for_one(tmp_path):
    address = f"127.0.0.1:{free_port()}"
    (tmp_path / "conftest.py").write_text(f"""
import os, pytest, shardkv, shop

os.environ["SHARDKV_ENDPOINTS"] = "{address}"
shop.resolved = shardkv.connect(timeout=0.2)
del os.environ["SHARDKV_ENDPOINTS"]

def wait_for_cluster():
    shardkv.connect("{address}", timeout=0.2)

def pytest_sessionstart():
    pytest.raises(shardkv.Unavailable, wait_for_cluster)
""")
    (tmp_path / "shop.py").write_text(f"""
import shardkv

kv, from_environment = shardkv.connect("{address}", timeout=0.2), shardkv.connect()
lock, cache, files = kv.lock("lock"), kv.cache("k"), kv.files
""")
    (tmp_path / "test_probe.py").write_text(f"""
import pytest, shardkv

try:
    shardkv.connect("{address}", timeout=0.2)
except shardkv.Unavailable:
    pytest.skip("no cluster", allow_module_level=True)

def test_needs_a_cluster():
    assert False
""")
    text = f"""
import pytest, shardkv, shop

@pytest.mark.shardkv_sim(seeds=3)
def test_simulated(shardkv_sim):
    with shop.lock as held:
        assert held.put("key", "value") == 1
    assert shop.cache.get("key") == shop.from_environment.get("key") == b"value"

def test_ordinary():
    with pytest.raises(shardkv.Unavailable, match="{address}"):
        shop.kv.get("key")
    with pytest.raises(shardkv.Unavailable, match="{address}"):
        shop.resolved.get("key")
    with pytest.raises(shardkv.ConfigError, match="no cluster found"):
        shop.from_environment.get("key")

@pytest.mark.xfail(raises=shardkv.Unavailable, strict=True)
def test_connect_is_eager_again():
    shardkv.connect("{address}", timeout=0.2)
"""
    assert "2 passed, 1 skipped, 1 xfailed" in run_pytest(tmp_path, text=text)


@pytest.mark.parametrize(
    "statement",
    [
        "connect()",
        "[connect() for _ in 'a']",
        "{a: [connect() for _ in a] for a in 'a'}",
        "list(connect() for _ in 'a')",
        "def clients(): yield connect()\nnext(clients())",
        "def clients(): return [connect() for _ in 'a']\nclients()",
        "try: 1 / 0\nexcept ZeroDivisionError: connect()",
    ],
)
def test_only_try_and_with_make_an_import_connect_at_once(statement, monkeypatch):
    monkeypatch.setattr(pytest_shardkv, "_is_preparing", True)
    body, deferred = textwrap.indent(statement, " "), []
    names = {"connect": lambda: deferred.append(simulation_hooks.defers_connections())}

    exec(statement, names)
    exec(f"try:\n{body}\nexcept OSError: pass", names)
    exec(f"with memoryview(b''):\n{body}", names)

    assert deferred == [True, False, False]


def test_an_unrelated_test_gets_no_fixture_from_the_plugin(request):
    assert request.config.pluginmanager.is_registered(pytest_shardkv)
    assert not set(request.fixturenames) & vars(pytest_shardkv).keys()


class TestFixtureOrder:
    @pytest.fixture(autouse=True)
    def is_function_guarded(self):
        return simulation_hooks.simulator is not None

    @pytest.mark.long
    @pytest.mark.shardkv_sim(seeds=1)
    def test_only_wider_scopes_come_first(
        self, is_function_guarded, shardkv_sim, is_module_guarded
    ):
        assert (is_module_guarded, is_function_guarded) == (False, True)


@pytest.fixture(scope="module")
def is_module_guarded():
    return simulation_hooks.simulator is not None


@pytest.mark.long
def test_an_unrelated_project_needs_neither_posix_nor_shardkv(tmp_path):
    (tmp_path / "no_posix.py").write_text("""
import os, signal, sys

sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "shardkv", "simulator"]))
del os.fork, os.register_at_fork, os.killpg
del signal.SIGALRM, signal.SIGKILL, signal.SIGVTALRM, signal.pthread_kill, signal.setitimer
""")
    plugins = "-p", "no_posix", "-p", "pytest_shardkv"

    output = run_pytest(
        tmp_path, *plugins, text="def test_a(): pass", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"
    )

    assert "1 passed" in output


@pytest.mark.long
def test_a_projects_own_simulator_module_is_named(tmp_path):
    (tmp_path / "simulator.py").touch()

    output = run_pytest(tmp_path, text="def test_a(shardkv_sim): pass")

    assert "simulator.py hides shardkv's `simulator` package" in output


@pytest.mark.long
def test_everything_that_is_patched_is_restored():
    def state():
        owners = [time, os, random, socket, threading, asyncio, asyncio.events, aio, sync, datetime]
        owners += [random.Random, socket.socket, threading.Thread, threading.Condition]
        owners += [ThreadPoolExecutor, Future, date, queue.SimpleQueue, subprocess.Popen, sqlite3]
        owners += [type(threading.Lock()), type(threading.RLock()), simulation_hooks]
        owners += [signal, sys.modules["_signal"], queue.Queue, ssl.SSLSocket]
        owners += calls.CLASSES
        return [dict(vars(one)) for one in owners], state.__defaults__, random.getstate()

    def work(kv, clock=time.time):
        assert clock is not before_clock[0]
        kv.put("key", str(random.random()))
        raise KeyError

    random.Random("On Python 3.15, the first string seed imports a hash function.")
    before_clock, before = [time.time], state()

    [(_, outcome)] = failing_seeds(lambda sim: sim.run(work), [2])

    assert isinstance(outcome.failure, KeyError | shardkv.ShardKVError)
    assert state() == before
    assert work.__defaults__ == (time.time,)
    assert gc.isenabled()
    assert datetime.now().timestamp() == pytest.approx(
        time.clock_gettime(time.CLOCK_REALTIME), 1e-6
    )
