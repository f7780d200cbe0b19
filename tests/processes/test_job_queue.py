"""Tests for the example job queue while its workers are repeatedly killed."""

import random
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

import shardkv
from tests.support.processes import ROOT, Cluster, environment, running, wait_for

EXAMPLE = ROOT / "docs/examples/job_queue.py"
JOBS = 40
SLOWLY = """
import sys, time
sys.path.insert(0, {directory!r})
import job_queue, shardkv
from shardkv import Append, Delete

def take(kv, job, do):  # as in the example, but a job that is done twice shows it
    try:
        with kv.lock(job, wait=0, ttl=5) as held:
            if kv.get(job) is not None:
                time.sleep(0.05)
                held.batch([Delete(job), Append(job.replace("todo", "done"), "x")])
    except (shardkv.LockTimeout, shardkv.LockLost):
        pass

job_queue.take = take
with shardkv.connect({endpoints!r}) as kv:
    job_queue.work(kv, bytes.upper)
"""


def worker(cluster: Cluster) -> "subprocess.Popen[bytes]":
    program = SLOWLY.format(directory=str(EXAMPLE.parent), endpoints=",".join(cluster.endpoints))
    return subprocess.Popen([sys.executable, "-c", program], env=environment(), cwd=ROOT)


@pytest.mark.release
def test_killed_workers_neither_lose_nor_repeat_jobs(tmp_path: Path) -> None:
    rng = random.Random(1)
    with running(tmp_path / "jobs", nodes=1, replicas=1, groups=2) as cluster:
        for number in range(JOBS):
            assert cluster.cli("put", f"jobs/todo/{number}", "job").status == 0
        workers = [worker(cluster) for _ in range(3)]
        try:
            for _ in range(6):
                done = cluster.cli("list", "jobs/done/").out.count(b"\n")
                wait_for(
                    lambda before=done: (
                        cluster.cli("list", "jobs/done/").out.count(b"\n") >= min(before + 3, JOBS)
                    ),
                    "some more jobs",
                    60,
                )
                victim = rng.randrange(len(workers))
                workers[victim].kill()
                workers[victim].wait()
                workers[victim] = worker(cluster)
            wait_for(lambda: not cluster.cli("list", "jobs/todo/").out, "the last job", 60)
        finally:
            for one in workers:
                one.kill()
                one.wait()
        listed = cluster.cli("list", "jobs/done/", "--values").out.decode().splitlines()
        assert sorted(listed) == sorted(f"jobs/done/{number}\tx" for number in range(JOBS))


def test_example_runs_as_a_script(cluster: Cluster) -> None:
    cluster.cli("put", "jobs/todo/1", "write me in capitals")
    command = [sys.executable, str(EXAMPLE), cluster.endpoints[0]]
    with subprocess.Popen(command, env=environment(), cwd=ROOT) as process:
        wait_for(lambda: cluster.cli("get", "jobs/done/1").status == 0, "the result")
        process.kill()
    assert cluster.cli("get", "jobs/done/1").out == b"WRITE ME IN CAPITALS"


class Finished(Exception):
    pass


@pytest.mark.parametrize(
    "error", [shardkv.Unavailable("down"), shardkv.OutcomeUnknown("no response")], ids=repr
)
@pytest.mark.parametrize("step", ["watch", "list", "lock", "get_row"])
def test_worker_survives_an_outage_at_any_step(step, error, monkeypatch):
    example = runpy.run_path(str(EXAMPLE))
    monkeypatch.setitem(example["work"].__globals__, "RETRY_SECONDS", 0)
    failures = [error]

    class FailingOnce:
        def __getattr__(self, name):
            if name == step and failures:
                raise failures.pop()
            return getattr(kv, name)

    def do(job):
        if job == b"last":
            raise Finished
        return job.upper()

    with shardkv.open(":memory:") as kv:
        kv.put_many({"jobs/todo/1": "first", "jobs/todo/2": "last"})
        with pytest.raises(Finished):
            example["work"](FailingOnce(), do)

        assert (kv.get("jobs/done/1"), failures) == (b"FIRST", [])


def test_worker_ends_on_a_permanent_error():
    with shardkv.open(":memory:") as kv:
        pass

    with pytest.raises(shardkv.Closed):
        runpy.run_path(str(EXAMPLE))["work"](kv, bytes.upper)


@pytest.mark.parametrize("steps", ["put", "delete", "delete put"])
def test_a_job_that_changes_while_it_is_processed_is_not_completed(steps):
    take, job = runpy.run_path(str(EXAMPLE))["take"], "jobs/todo/1"

    def do(value):
        with shardkv.outside():  # The producer does not hold the worker's lock.
            if "delete" in steps:
                kv.delete(job)
            if "put" in steps:
                kv.put(job, "second")
        return value.upper()

    with shardkv.open(":memory:") as kv:
        kv.put(job, "first")
        take(kv, job, do)
        take(kv, job, bytes.upper)

        left = {row.key: row.value for row in kv.list("jobs/", values=True)}
        assert left == ({b"jobs/done/1": b"SECOND"} if "put" in steps else {})
