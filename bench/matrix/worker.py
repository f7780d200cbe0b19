"""The process that holds one store's client and runs its jobs.

It reads its settings and then calls of `Runner`'s methods from standard input, as lines of JSON,
and answers each call with a line. A job that fails ends the process with a traceback.
"""

import contextlib
import gc
import json
import os
import sys
import time
from typing import Any

from bench.matrix.clients.base import Client, RedisClient, connect
from bench.matrix.dataset import Dataset, Size
from bench.matrix.job import Steps, Timed, Unsupported
from bench.matrix.jobs import REDIS_JOBS, STORE_JOBS


class Runner:
    """Runs one job at a time: `prepare`, then `run` at least once, then `verify`."""

    def __init__(self, client: Client, data: Dataset) -> None:
        self._client = client
        self._data = data
        jobs = REDIS_JOBS if isinstance(client, RedisClient) else STORE_JOBS
        self._jobs = {job.name: job for job in jobs}
        self._steps: Steps
        self._timed: Timed
        self._result: object = None

    def prepare(self, name: str) -> float | None:
        """Return the job's number of units, or None if the store does not support it."""
        self._steps = self._jobs[name].steps(self._client, self._data)
        try:
            self._timed = next(self._steps)
        except Unsupported:
            return None
        # Collections during the job must not traverse the benchmark's own data.
        gc.collect()
        gc.freeze()
        return self._timed.units

    def run(self, seconds: float) -> tuple[float, int]:
        """Repeat the call for `seconds`, at least once. Return the elapsed time and the count."""
        call, calls, began = self._timed.call, 0, time.perf_counter()
        while True:
            self._result = None
            self._result = call()
            calls += 1
            if (elapsed := time.perf_counter() - began) >= seconds:
                return elapsed, calls

    def verify(self) -> None:
        with contextlib.suppress(StopIteration):
            self._steps.send(self._result)
        self._result = None

    def own_servers(self) -> list[int]:
        return self._client.own_servers()

    def exited_cpu_seconds(self) -> float:
        return self._client.exited_cpu_seconds()

    def close(self) -> None:
        self._client.close()


def main() -> None:
    settings: dict[str, Any] = json.loads(sys.stdin.readline())
    os.chdir(settings["directory"])
    client = connect(settings["client"], settings["arguments"])
    runner = Runner(client, Dataset(Size(*settings["size"])))
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        print(json.dumps(getattr(runner, method)(*arguments)), flush=True)
