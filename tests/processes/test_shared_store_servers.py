"""Real web servers, `multiprocessing` and scripts count exactly in one shared store."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import pytest

import shardkv
from shardkv.datadir.shared_files import NodeInfo
from tests.support.ports import free_port
from tests.support.processes import environment, is_running, listens, processes_naming, wait_for

pytestmark = pytest.mark.long

SECONDS = 60
REQUESTS = 40

FLASK = """
import os, flask, shardkv

kv = shardkv.open("./store", shared=True)
kv.add("imports")
app = flask.Flask(__name__)

@app.get("/edition")
def edition():
    return ["first edition"]

@app.get("/count")
def count():
    return [kv.add("count"), os.getpid()]
"""

ASGI = """
import json, os, shardkv

async def app(scope, receive, send):
    if scope["type"] == "lifespan":
        await receive()
        async with shardkv.aio.open("./store", shared=True) as kv:
            scope["state"]["kv"] = kv
            await send({"type": "lifespan.startup.complete"})
            await receive()
        await send({"type": "lifespan.shutdown.complete"})
    else:
        body = json.dumps([await scope["state"]["kv"].add("count"), os.getpid()])
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": body.encode()})
"""

CRON = """
import sys, shardkv

kv = shardkv.open(sys.argv[1], shared=True)
print([kv.add("count") for _ in range(20)])
"""

POOL = """
import multiprocessing, sys, shardkv

kv = shardkv.open("./store", shared=True)

def count(barrier, results):
    barrier.wait()
    results.put([kv.add("count") for _ in range(25)])

if __name__ == "__main__":
    counts = [kv.add("count")]
    context = multiprocessing.get_context(sys.argv[1])
    barrier, results = context.Barrier(4), context.SimpleQueue()
    children = [context.Process(target=count, args=(barrier, results)) for _ in range(4)]
    for child in children:
        child.start()
    for child in children:
        child.join()
        assert child.exitcode == 0
        counts += results.get()
    print([*counts, kv.add("count")])
"""


class Service:
    """A program in a directory, and the values that its counter has returned."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.store = directory, directory / "store"
        self.source, self.log = directory / "app.py", directory / "log"
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.counts: list[int] = []
        self.workers: set[int] = set()

    @contextmanager
    def running(self, source: str, *arguments: str) -> Iterator["subprocess.Popen[bytes]"]:
        """Run Python in its own process group, which is killed at the end of the block."""
        self.source.write_text(source)
        # HOME keeps gunicorn's control socket here. Other packages' warnings are not our concern.
        variables = environment(HOME=str(self.directory), PYTHONWARNINGS="ignore")
        with (
            self.log.open("wb") as log,
            subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.directory,
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            ) as process,
        ):
            try:
                yield process
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                print(self.log.read_text())

    @contextmanager
    def serving(self, source: str, *command: str) -> Iterator[None]:
        """Run a server, then stop it as a service manager would, and check the outcome."""
        with self.running(source, "-m", *command) as server:
            wait_for(lambda: listens(self.address), "the server", SECONDS)
            yield
            os.killpg(server.pid, signal.SIGTERM)
            self.check_end(server)

    def get(self, path: str) -> Any:
        with closing(HTTPConnection(self.address, timeout=SECONDS)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            assert response.status == 200
            return json.load(response)

    def count(self) -> int:
        """Send concurrent requests, and return how many processes have answered so far."""
        with ThreadPoolExecutor(8) as pool:
            for count, worker in pool.map(self.get, ["/count"] * REQUESTS):
                self.counts.append(count)
                self.workers.add(worker)
        return len(self.workers)

    def count_beside_cron(self, workers: int) -> None:
        """Reach this many processes, and continue while a script runs without an environment."""
        wait_for(lambda: self.count() >= workers, "a response from every worker", SECONDS)
        command = [sys.executable, "-c", CRON, str(self.store)]
        with ThreadPoolExecutor(1) as pool:
            cron = pool.submit(subprocess.check_output, command, cwd="/", env={}, timeout=SECONDS)
            wait_for(lambda: self.count() and cron.done(), "the script", SECONDS, pause=0.1)
        self.counts += json.loads(cron.result())

    def count_after_node_is_killed(self) -> None:
        node = NodeInfo.read(self.store).pid
        os.kill(node, signal.SIGKILL)
        self.count()
        assert NodeInfo.read(self.store).pid != node

    def check_end(self, program: "subprocess.Popen[bytes]") -> None:
        """Check that every process exits by itself, and that each add was applied once."""
        program.wait(SECONDS)
        processes = [*self.workers, NodeInfo.read(self.store).pid]
        wait_for(lambda: not any(map(is_running, processes)), "the exit of all processes", SECONDS)
        assert processes_naming(self.store) == []
        assert "Traceback" not in self.log.read_text()
        assert sorted(self.counts) == list(range(1, len(self.counts) + 1))
        with shardkv.open(self.store) as kv:
            assert kv.get("count") == b"%d" % len(self.counts)


@pytest.fixture
def service(tmp_path: Path) -> Service:
    return Service(tmp_path)


def test_flask_debug_server_counts_across_a_reload(service: Service) -> None:
    def has_reloaded() -> bool:
        try:
            return service.get("/edition") == ["second edition"]
        except ConnectionError, HTTPException:  # The old process has exited during the request.
            return False

    with service.serving(FLASK, "flask", "run", "--debug", f"--port={service.port}"):
        service.count_beside_cron(workers=1)
        edited = service.directory / "edited"
        edited.write_text(FLASK.replace("first edition", "second edition"))
        edited.replace(service.source)
        wait_for(has_reloaded, "the reload", SECONDS)
        assert service.count() == 2


@pytest.mark.parametrize("worker", ["sync", "gevent"])
@pytest.mark.parametrize("preload", [(), ("--preload",)], ids=["plain", "preload"])
def test_gunicorn_workers_count_exactly(
    service: Service, worker: str, preload: tuple[str, ...]
) -> None:
    pytest.importorskip("gunicorn", reason="`make long-tools` installs it")
    options = ("--workers=4", f"--worker-class={worker}", "--timeout=120", *preload)
    with service.serving(FLASK, "gunicorn", *options, f"--bind={service.address}", "app:app"):
        service.count_beside_cron(workers=4)
        service.count_after_node_is_killed()


def test_uvicorn_workers_count_exactly(service: Service) -> None:
    options = ("--workers=2", "--lifespan=on", "--no-access-log", f"--port={service.port}")
    with service.serving(ASGI, "uvicorn", *options, "app:app"):
        service.count_beside_cron(workers=2)
        service.count_after_node_is_killed()


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_multiprocessing_children_count_exactly(service: Service, method: str) -> None:
    with service.running(POOL, "app.py", method) as program:
        assert program.wait(SECONDS) == 0
        service.counts += json.loads(service.log.read_text())
        assert len(service.counts) == 102
        service.check_end(program)
