"""Ports of the seven official tests for the MapReduce lab, run on real processes.

Each test has a script below, which spends most of its time waiting for the apps to sleep. The
scripts of all selected tests therefore run concurrently, longest first, each with its own job. A
test waits for its script and checks the result.
"""

import os
import re
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from random import Random
from typing import Any, Final, NamedTuple

import pytest

from labs.harness.edition import SEED_VARIABLE, seed_marked
from labs.mapreduce import texts
from labs.mapreduce.apps import APPS
from labs.mapreduce.sequential import run_sequentially
from tests.support.mapreduce import LIMIT_SECONDS, Job, sorted_lines, until

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("processes"), pytest.mark.retryable]

CRASH_LIMIT_SECONDS: Final = 120.0
CRASH_SEED: Final = "285"
"""The default seed of the crashing workers, whose crashes and delays take about 30 s."""
SIDE_BY_SIDE: Final = 3


Script = Callable[[Job, list[str], str], Any]
"""A test's script, which takes the inputs and the seed for its workers."""


class Merged(NamedTuple):
    """A job's output, and that of the sequential implementation."""

    result: list[bytes]
    truth: list[bytes]


def truth(app: str, job: Job, inputs: list[str]) -> list[bytes]:
    aside = job.directory.with_name(f"{job.directory.name}-truth")
    aside.mkdir()
    path = run_sequentially(APPS[app](aside, Random("unused")), inputs, aside)
    return sorted_lines(path.read_bytes())


def wc(job: Job, inputs: list[str], seed: str) -> Merged:
    """Run 3 workers, and compare the results as soon as the coordinator exits."""
    coordinator = job.start_coordinator()
    workers = [job.start_worker("wc") for _ in range(3)]
    job.wait(coordinator)
    merged = job.merged()
    for worker in workers:
        job.wait(worker)
    return Merged(merged, truth("wc", job, inputs))


def indexer(job: Job, inputs: list[str], seed: str) -> Merged:
    """Run 2 workers, and compare the results as soon as the second worker exits."""
    coordinator = job.start_coordinator()
    background, foreground = (job.start_worker("indexer") for _ in range(2))
    job.wait(foreground)
    merged = job.merged()
    job.wait(background)
    job.wait(coordinator)
    return Merged(merged, truth("indexer", job, inputs))


def two_workers(app: str) -> Script:
    def script(job: Job, inputs: list[str], seed: str) -> list[bytes]:
        processes = [job.start_coordinator(), *(job.start_worker(app) for _ in range(2))]
        for process in processes:
            job.wait(process)
        return job.merged()

    return script


def job_count(job: Job, inputs: list[str], seed: str) -> list[bytes]:
    """Run 4 workers. The last two start after the second exits, when the job has finished."""
    coordinator = job.start_coordinator()
    background, foreground = (job.start_worker("jobcount") for _ in range(2))
    job.wait(foreground)
    late = [job.start_worker("jobcount") for _ in range(2)]
    for process in (background, coordinator):
        job.wait(process)
    for process in late:
        process.wait(LIMIT_SECONDS)  # any status is fine, since the coordinator may be gone
    return job.merged()


class Snapshots(NamedTuple):
    """The output when the first process exited, and when all had exited."""

    first: list[bytes]
    last: list[bytes]


def early_exit(job: Job, inputs: list[str], seed: str) -> Snapshots:
    processes = [job.start_coordinator(), *(job.start_worker("early_exit") for _ in range(3))]
    until(lambda: any(process.poll() is not None for process in processes))
    first = job.merged()
    for process in processes:
        job.wait(process)
    return Snapshots(first, job.merged())


class Crashed(NamedTuple):
    merged: Merged
    crashes: int


def crash(job: Job, inputs: list[str], seed: str) -> Crashed:
    """Run one worker, and three loops that each restart a crashed worker until the job ends.

    The original's shell loops sleep for a second between workers.
    """
    coordinator = job.start_coordinator()
    job.start_worker("crash", seed=f"{seed}/0")
    numbers = iter(range(1, 1000))
    ends: list[int] = []

    def shell() -> None:
        while job.socket.exists() and coordinator.poll() is None:
            worker: subprocess.Popen[bytes] = job.start_worker(
                "crash", seed=f"{seed}/{next(numbers)}"
            )
            ends.append(worker.wait(CRASH_LIMIT_SECONDS))

    shells = [threading.Thread(target=shell) for _ in range(3)]
    for thread in shells:
        thread.start()
    try:
        job.wait(coordinator, CRASH_LIMIT_SECONDS)
    finally:
        job.close()
        for thread in shells:
            thread.join()
    return Crashed(Merged(job.merged(), truth("nocrash", job, inputs)), ends.count(1))


SCRIPTS: Final[dict[str, Script]] = {
    "test_crash": crash,
    "test_job_count": job_count,
    "test_reduce_parallelism": two_workers("rtiming"),
    "test_map_parallelism": two_workers("mtiming"),
    "test_early_exit": early_exit,
    "test_wc": wc,
    "test_indexer": indexer,
}
"""Ordered longest first."""


@pytest.fixture(scope="module")
def running(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[dict[str, "Future[Any]"]]:
    """Run the scripts of this module's selected tests."""
    base = tmp_path_factory.mktemp("mr")
    inputs = [f"../{name}" for name in texts.write_texts(base)]
    chosen = [
        item
        for item in request.session.items
        if item.path == request.path and isinstance(item, pytest.Function)
    ]
    chosen.sort(key=lambda item: list(SCRIPTS).index(item.originalname))
    jobs = []
    with ThreadPoolExecutor(SIDE_BY_SIDE) as pool:
        futures = {}
        for number, item in enumerate(chosen):
            directory = base / f"{item.originalname}-{number}"
            directory.mkdir()
            jobs.append(Job(directory, inputs))
            seed = seed_marked(item.name) or os.environ.get(SEED_VARIABLE, CRASH_SEED)
            futures[item.name] = pool.submit(SCRIPTS[item.originalname], jobs[-1], inputs, seed)
        yield futures
        pool.shutdown(wait=False, cancel_futures=True)
        for job in jobs:
            job.close()  # stops any processes that a failed script left


@pytest.fixture
def outcome(request: pytest.FixtureRequest, running: dict[str, "Future[Any]"]) -> Any:
    """The result of this test's script."""
    return running[request.node.name].result()


def test_wc(outcome: Merged) -> None:
    """The word count output matches byte for byte."""
    assert len(outcome.truth) > 1_000
    assert outcome.result == outcome.truth


def test_indexer(outcome: Merged) -> None:
    assert len(outcome.truth) > 1_000
    assert outcome.result == outcome.truth


def test_map_parallelism(outcome: list[bytes]) -> None:
    """Both workers ran map tasks, and did so in parallel at some point."""
    assert len([line for line in outcome if line.startswith(b"times-")]) == 2
    assert [line for line in outcome if re.match(rb"parallel.* 2", line)] != []


def test_reduce_parallelism(outcome: list[bytes]) -> None:
    """At least two keys were reduced in parallel with another."""
    assert len([line for line in outcome if re.match(rb"[a-z] 2", line)]) >= 2


def test_job_count(outcome: list[bytes]) -> None:
    """Eight inputs take exactly eight map runs, although each run takes 2 to 5 s."""
    assert outcome == [b"a 8"]


def test_early_exit(outcome: Snapshots) -> None:
    """When the first process exits, the output is complete and final."""
    assert len(outcome.first) == len(texts.NAMES)
    assert outcome.first == outcome.last


@pytest.mark.timeout(CRASH_LIMIT_SECONDS + 30)
def test_crash(outcome: Crashed) -> None:
    """The result is correct although workers crash and stall in Map and Reduce."""
    assert outcome.crashes > 0, "no worker has crashed: try another seed"
    assert len(outcome.merged.truth) == 4
    assert outcome.merged.result == outcome.merged.truth
