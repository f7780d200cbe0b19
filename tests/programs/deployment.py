"""Runs the processes of a third-party program, watches them, and kills leaders under them."""

import json
import re
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import redis

from tests.support.processes import Cluster, run, wait_for
from tests.support.redis_gateways import program

GROUPS = (1, 2)
STALL_SECONDS = 90
"""How long a program may make no progress."""
ERROR = re.compile(r"Traceback|ERROR|CRITICAL")


class Deployment:
    """The processes of one program, and the servers that they use.

    Args:
        stack: Stops the processes when the test ends.
        directory: Holds the processes' output.
        cluster: The cluster behind the gateways, or None if the server is a real Redis.
        urls: The URLs of the two gateways.

    Attributes:
        client: A client for pre-filling and inspecting keys.
        env: The environment of the processes; see `jobs.py`.
    """

    def __init__(
        self, stack: ExitStack, directory: Path, cluster: Cluster | None, urls: Sequence[str]
    ) -> None:
        self.urls = urls
        self.client = stack.enter_context(redis.Redis.from_url(urls[0], socket_timeout=120))
        self._stack, self._directory, self._cluster = stack, directory, cluster
        self._runs = directory / "runs"
        self._runs.touch()
        self._logs: dict[subprocess.Popen[bytes], Path] = {}
        self._services: list[subprocess.Popen[bytes]] = []
        self.env = {
            "JOBS_URL": urls[0],
            "JOBS_OTHER_URL": urls[1],
            "JOBS_FILE": str(self._runs),
            "PYTHONWARNINGS": "ignore",  # Third-party warnings are not failures of the gateway.
        }

    def serve(self, *words: object, **env: str) -> None:
        """Start a process, such as a worker, that must keep running until the test ends."""
        self._services.append(self._start(words, env))

    def call(self, *words: object) -> Any:
        """Run a command to completion, and return the JSON that it printed last."""
        process = self._start(words, {})
        self.wait(lambda: process.poll() is not None, f"the end of {words}", seconds=300)
        return json.loads(self._logs[process].read_text().splitlines()[-1])

    def runs(self) -> list[int]:
        """Return the number of each job that has run, once for each run, in ascending order."""
        return sorted(map(int, self._runs.read_text().split()))

    def wait(
        self, is_done: Callable[[], object], what: str, seconds: float = STALL_SECONDS
    ) -> None:
        """Wait for a condition, but fail as soon as a process crashes or logs an error."""

        def check() -> object:
            done = is_done()
            for process, log in self._logs.items():
                status, output = process.poll(), log.read_text()
                is_well = status is None or (status == 0 and process not in self._services)
                error = ERROR.search(output)
                excerpt = output[error.start() :][:6000] if error else output[-6000:]
                assert is_well and not error, f"{process.args} has status {status}:\n{excerpt}"
            return done

        wait_for(check, what, seconds, pause=0.1)

    def run_jobs_through_failovers(self, app: Sequence[object], count: int) -> None:
        """Run jobs 0 to `count - 1` in one round per group, killing its leader in mid-round.

        Args:
            app: The program's command line, to which `submit FIRST END` is appended.
            count: The number of jobs.
        """
        for index, gid in enumerate(GROUPS):
            first, end = (count * at // len(GROUPS) for at in (index, index + 1))
            producer = self._start([*app, "submit", first, end], {})
            self._wait_for_runs(first + (end - first) // 4)
            with self._leader_killed(gid):
                assert not self._cluster or len(self.runs()) < end, "the kill came too late"
                self._wait_for_runs(end)
                self.wait(lambda ended=producer.poll: ended() is not None, "the producer's end")

    def _start(self, words: Sequence[object], env: dict[str, str]) -> subprocess.Popen[bytes]:
        log = self._directory / f"process-{len(self._logs)}.log"
        process = self._stack.enter_context(program(*map(str, words), log=log, **self.env | env))
        self._logs[process] = log
        return process

    def _wait_for_runs(self, count: int) -> None:
        while (seen := len(self.runs())) < count:
            self.wait(lambda: len(self.runs()) > seen, f"another job after {seen} of {count}")

    @contextmanager
    def _leader_killed(self, gid: int) -> Iterator[None]:
        cluster = self._cluster
        if cluster is None:
            yield
            return

        async def leader() -> str:
            async with cluster.eyes() as eyes:
                return await eyes.leader(gid)

        victim = run(leader())
        cluster.kill(victim)
        yield
        cluster.restart(victim)
        cluster.wait_until_healthy()
