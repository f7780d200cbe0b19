"""Tests for the client in an isolated environment and in applications that fork."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

import shardkv
from tests.support.ports import free_port
from tests.support.processes import ROOT, Cluster, environment, listens, wait_for

pytestmark = pytest.mark.long

BEGIN = """
import asyncio, collections, json, multiprocessing, os, signal, sys, threading, warnings
warnings.simplefilter("ignore", DeprecationWarning)  # of 3.12: this process has threads
import shardkv

def ends_of(children, work):
    ends = collections.Counter()
    for _ in range(children):
        child = os.fork()
        if not child:
            signal.alarm(20)  # one that hangs
            work()
        ends[os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])] += 1
    return dict(ends)

def report_error(work):
    try:
        work()
    except shardkv.ShardKVError as error:
        print(type(error).__name__, error, file=sys.stderr, flush=True)
        os._exit(7 if isinstance(error, shardkv.Closed) else 8)
    os._exit(9)
"""
HAVE_NOTHING_TO_DO_WITH_IT = """
with shardkv.connect(sys.argv[1]) as kv:
    kv.put("a", "1")
    ends = [ends_of(300, lambda: os._exit(0)), ends_of(30, lambda: sys.exit(0))]
    assert kv.get("a") == b"1"
print(json.dumps(ends))
"""
A_POOL = """
def square(number):
    return number * number

with shardkv.connect(sys.argv[1]) as kv:
    kv.put("jobs", "10")
    sums = []
    for _ in range(15):
        with multiprocessing.get_context("fork").Pool(2) as pool:
            sums.append(sum(pool.map(square, range(int(kv.get("jobs"))))))
print(json.dumps(sums))
"""
USE_THE_PARENT_S = """
kv = shardkv.connect(sys.argv[1])
kv.put("a", "1")
nightly, files, done = kv.lock("nightly", wait=10), kv.files, threading.Event()
cache = kv.cache("", max_age=3600)

def ask():
    while not done.is_set():
        kv.get("a")

def work():
    assert kv.get("a") == b"1"
    threads = [threading.Thread(target=kv.add, args=("visits", 1)) for _ in range(5)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    with nightly as held, files.open("film", "wb") as film:
        held.put("by", str(os.getpid()))
        film.write(b"...")
        assert cache.get("by") == kv.get("by")
    sys.exit(0)

asking = [threading.Thread(target=ask) for _ in range(3)]
for thread in asking:
    thread.start()
assert cache.get("by") is None
ends = ends_of(5, work)
done.set()
for thread in asking:
    thread.join()

def leave():
    report_error(lambda: held.put("by", "a child"))

with kv.lock("the parent's") as held:
    ends_of_others = ends_of(1, lambda: sys.exit(6)), ends_of(1, leave)
    held.put("by", "the parent")
print(json.dumps([ends, *ends_of_others, int(kv.get("visits")), kv.get("by").decode()]))
kv.close()
"""
OF_ASYNCIO = """
async def reconnect():
    async with shardkv.aio.connect(sys.argv[1]) as kv:
        assert await kv.get("a") == b"1"

async def main():
    async with shardkv.aio.connect(sys.argv[1]) as kv:
        await kv.put("a", "1")
        ends.append(ends_of(5, lambda: report_error(lambda: asyncio.run(kv.get("a")))))
        ends.append(ends_of(5, lambda: report_error(lambda: asyncio.run(reconnect()))))
        assert await kv.get("a") == b"1"

ends = []
asyncio.run(main())
print(json.dumps(ends))
"""


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    cluster = Cluster(tmp_path_factory.mktemp("forks"), nodes=1, replicas=1)
    cluster.start()
    yield cluster.endpoints[0]
    cluster.interrupt()


def said(program: str, *arguments: str, begin: str = BEGIN) -> tuple[Any, str]:
    done = subprocess.run(
        [sys.executable, "-c", begin + program, *arguments],
        capture_output=True, text=True, timeout=100, check=False, cwd=ROOT, env=environment(),
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1]), done.stderr


def test_forked_children_that_ignore_the_client_exit_cleanly(endpoint: str) -> None:
    """A child that never uses the inherited client must not crash.

    Such crashes are intermittent.
    """
    assert said(HAVE_NOTHING_TO_DO_WITH_IT, endpoint) == ([{"0": 300}, {"0": 30}], "")


def test_process_pool_does_not_hang(endpoint: str) -> None:
    """Forking a pool's workers must not deadlock. Such hangs are intermittent, so 15 pools run."""
    assert said(A_POOL, endpoint)[0] == [285] * 15


def test_a_client_made_before_a_fork_works_in_each_child(endpoint: str) -> None:
    """This is how `gunicorn --preload`, Celery and uWSGI run. The parent keeps what it holds."""
    (ends, *rest), _ = said(USE_THE_PARENT_S, endpoint)

    assert ends == {"0": 5}
    assert rest == [{"6": 1}, {"7": 1}, 25, "the parent"]


def test_asyncio_client_is_rejected_after_fork_but_a_new_one_works(endpoint: str) -> None:
    ends, errors = said(OF_ASYNCIO, endpoint)

    assert ends == [{"7": 5}, {"9": 5}]
    assert errors.count("open a separate one") == 5


MEETING = """
import os, shardkv

kv, prefix = shardkv.connect(os.environ["STORE"], timeout=60), os.environ["PREFIX"]
kv.put(prefix + "parent", str(os.getpid()))

def meet(me, other):
    # Each waits for the other, so one worker cannot do both.
    with kv.watch(key=prefix + other, existing=True) as changes:
        kv.put(prefix + me, str(os.getpid()))
        next(changes)
    kv.add(prefix + "met", 1)
"""
IN_GUNICORN = """
def application(request, respond):
    meet(*request["PATH_INFO"].split("/")[1:])
    respond("204 No Content", [])
    return []
"""
IN_CELERY = """
from celery import Celery

celery = Celery(broker="filesystem://")
celery.conf.broker_transport_options = {"data_folder_in": "jobs", "data_folder_out": "jobs"}
job = celery.task(name="meet")(meet)
os.mkdir("jobs")
job.delay("a", "b")
job.delay("b", "a")
"""


@contextmanager
def two_workers_meet(endpoint: str, home: Path, program: str, *words: str) -> Iterator[None]:
    """Run `python -m WORDS` on the module `meeting`. The block submits jobs to its workers."""
    (home / "meeting.py").write_text(MEETING + program)
    log, prefix = home / "log", f"{words[0]}/"
    env = environment(STORE=endpoint, PREFIX=prefix, HOME=str(home), XDG_RUNTIME_DIR=str(home))
    env["PYTHONWARNINGS"] = "ignore"  # ignore warnings from third-party code
    with (
        shardkv.connect(endpoint, timeout=60) as kv,
        log.open("wb") as out,
        subprocess.Popen(
            [sys.executable, "-m", *words],
            stdin=subprocess.DEVNULL, stdout=out, stderr=out, cwd=home, env=env, process_group=0,
        ) as parent,
    ):  # fmt: skip

        def have_met() -> bool:
            assert parent.poll() is None and "Traceback" not in log.read_text(), log.read_text()
            return kv.get(prefix + "met") == b"2"

        try:
            yield
            wait_for(have_met, "both jobs", 60, pause=0.1)
            by = [int(kv.get(prefix + name) or 0) for name in ("parent", "a", "b")]
            assert by[0] == parent.pid and len(set(by)) == 3

            parent.terminate()
            wait_for(lambda: parent.poll() is not None, "the end of the workers", 60)
            assert parent.returncode == 0 and "Traceback" not in log.read_text(), log.read_text()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(parent.pid, signal.SIGKILL)


def test_workers_of_gunicorn_use_a_client_that_was_preloaded(endpoint: str, tmp_path: Path) -> None:
    pytest.importorskip("gunicorn", reason="`make long-tools` installs it")
    address = f"127.0.0.1:{free_port()}"
    words = ("gunicorn", "--preload", "--workers=2", "--timeout=0", f"--bind={address}", "meeting")

    with two_workers_meet(endpoint, tmp_path, IN_GUNICORN, *words), ExitStack() as stack:
        wait_for(lambda: listens(address), "gunicorn")
        asking = [stack.enter_context(closing(HTTPConnection(address, timeout=60))) for _ in "ab"]
        for connection, path in zip(asking, ("/a/b", "/b/a"), strict=True):
            connection.request("GET", path)

        assert [connection.getresponse().status for connection in asking] == [204, 204]


def test_forked_workers_of_celery_use_a_client_that_was_made_at_import(
    endpoint: str, tmp_path: Path
) -> None:
    pytest.importorskip("celery", reason="`make long-tools` installs it")
    words = ("celery", "--app=meeting", "worker", "--pool=prefork", "--concurrency=2")

    with two_workers_meet(endpoint, tmp_path, IN_CELERY, *words):
        pass  # the jobs are in the queue already


COME_AND_GO = """
import gc
from concurrent.futures import ThreadPoolExecutor

def visit(_):
    with shardkv.connect(sys.argv[1], timeout=60) as kv:
        kv.add("guests", 1)
        return sum(thread.name == "shardkv" for thread in threading.enumerate())

with shardkv.connect(sys.argv[1], timeout=60) as stays, ThreadPoolExecutor(4) as pool:
    threads = max(pool.map(visit, range(40)))
    gc.collect()
    loops = sum(isinstance(one, asyncio.AbstractEventLoop) for one in gc.get_objects())
    print(json.dumps({"threads": threads, "loops": loops, "guests": int(stays.get("guests"))}))
"""


def test_short_lived_clients_share_one_loop_and_print_nothing(endpoint: str) -> None:
    """While any client is open, gRPC keeps every loop that it has run on, and may still call it."""
    assert said(COME_AND_GO, endpoint) == ({"threads": 1, "loops": 1, "guests": 40}, "")


GREEN = """
import sys, time, warnings
warnings.simplefilter("ignore")  # eventlet's own
if sys.argv[2] == "gevent":
    from gevent import monkey
    monkey.patch_all()
else:
    import eventlet
    eventlet.monkey_patch()
import json, threading
import shardkv

turns = 0

def others():
    global turns
    while turns >= 0:
        time.sleep(0.001)
        turns += 1

threading.Thread(target=others, daemon=True).start()
with shardkv.connect(sys.argv[1]) as kv, kv.watch("green/") as changes:
    key = sys.argv[2]
    increments = [lambda: kv.add(key, 1)] * 3 + [
        lambda: kv.txn([], [shardkv.Add(key)]),
        lambda: kv.transact(lambda t: t.put(key, str(int(t[key] or 0) + 1))),
    ]
    threads = [threading.Thread(target=increment) for increment in increments * 10]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    threading.Timer(0.2, kv.put, ("green/a", "1")).start()
    before = turns
    assert next(changes).value == b"1"
    waited = turns - before
    with kv.lock("green", wait=5) as held:
        held.put("green/b", "1")
    try:
        shardkv.open("store")
    except shardkv.InvalidArgument as error:
        refusal = str(error)
    print(json.dumps([int(kv.get(sys.argv[2])), waited > 5, refusal]))
"""


@pytest.mark.parametrize("kind", ["gevent", "eventlet"])
def test_green_threads_share_a_client_without_blocking_each_other(endpoint: str, kind: str) -> None:
    """A blocking call must suspend only its own green thread, and not the whole process."""
    (count, others_went_on, refusal), _ = said(GREEN, endpoint, kind, begin="")

    assert (count, others_went_on) == (50, True)
    assert "start a cluster with `shardkv up`" in refusal


NEEDED = ("grpc", "google", "hpack", "msgpack", "typing_extensions")
"""The packages that the client's dependencies install."""
ALONE = """
import sys, shardkv
from shardkv import Add, AtLeast
from shardkv import TlsFiles

with shardkv.connect(sys.argv[1]) as kv:
    kv.put("stock", "3")
    kv.txn([AtLeast("stock", 1)], [Add("stock", -1)])
    with kv.lock("nightly", wait=5) as held, kv.watch("report/") as changes:
        held.put("report/1", "done")
        assert next(changes).value == b"done"
    with kv.files.open("film", "wb") as film:
        film.write(b"." * 2_000_000)
    print(kv.get("stock").decode(), kv.files.stat("film").size)
try:
    shardkv.open("store")
except ModuleNotFoundError as error:
    print(error)
"""


def test_the_client_is_installed_without_the_server(endpoint: str, tmp_path: Path) -> None:
    """The client needs only a few libraries. The wheel is built from the sdist, as `build` does."""
    from hatchling.builders.sdist import SdistBuilder

    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "env"], check=True)
    python = tmp_path / "env/bin/python"
    where = "import sysconfig; print(sysconfig.get_path('purelib'))"
    packages = Path(subprocess.check_output([python, "-c", where], text=True).strip())
    (sdist,) = SdistBuilder(str(ROOT / "client")).build(directory=str(tmp_path))
    subprocess.run(
        [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", "install",
         "--no-deps", "--no-build-isolation", "--target", packages, sdist],
        # pip rejects the Makefile's build constraints together with --no-build-isolation.
        env={name: value for name, value in os.environ.items() if name != "PIP_BUILD_CONSTRAINT"},
        check=True,
    )  # fmt: skip
    for name in NEEDED:
        spec = find_spec(name)
        assert spec is not None
        place = Path(spec.origin or next(iter(spec.submodule_search_locations or ())))
        place = place.parent if place.name == "__init__.py" else place
        (packages / place.name).symlink_to(place)

    done = subprocess.run(
        [python, "-c", ALONE, endpoint],
        capture_output=True, text=True, timeout=60, check=False, cwd=tmp_path, env=environment(),
    )  # fmt: skip

    assert done.returncode == 0, done.stderr
    numbers, refusal = done.stdout.splitlines()
    assert numbers == "2 2000000"
    assert (
        "'shardkv.embedded' is not part of the installed distribution `shardkv-client`" in refusal
    )

    for name in ("pytest", "_pytest", "pluggy", "iniconfig", "packaging", "pygments", "py"):
        place = Path(find_spec(name).origin)
        place = place.parent if place.name == "__init__.py" else place
        (packages / place.name).symlink_to(place)
    (tmp_path / "test_app.py").write_text(
        "".join(f"def test_{name}(shardkv_{name}): ...\n" for name in ("store", "cluster", "sim"))
    )
    done = subprocess.run(
        [python, "-m", "pytest", "-qrN", "test_app.py"],
        capture_output=True, text=True, timeout=60, check=False, cwd=tmp_path, env=environment(),
    )  # fmt: skip
    assert done.stdout.count("install `shardkv` from the same URL") == 3, done.stdout + done.stderr
