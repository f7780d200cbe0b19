"""Tests for third-party programs at the sizes that they reach in production (`.ci/programs`).

Each program runs with its default settings on two gateways, while the leader of each group is
killed in turn. The job queues also go through a loss of quorum, and then account for every job
(`accounting.py`). To save time, a test lets the program write one job, copies that job's keys until
the queue has its full backlog, and then runs further jobs for real. A missing library is a
failure, not a reason to skip.

`PROGRAMS_JOBS=10000` sets the number of jobs that run for real, and `PROGRAMS_BACKLOG=1` the size
of the backlog. `PROGRAMS_SERVER=redis` checks the tests themselves against a real redis-server,
with no faults. Each job queue's test prints its counts, which `pytest -rP` shows.
"""

import os
import sys
import time
import uuid
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path

import pytest

from tests.programs.accounting import Account
from tests.programs.deployment import Deployment, numbers_in
from tests.support.processes import ROOT

pytestmark = [pytest.mark.long, pytest.mark.retryable, pytest.mark.timeout(0)]


def live_jobs(default: int) -> int:
    return int(os.environ.get("PROGRAMS_JOBS", default))


def backlog(default: int) -> int:
    return int(os.environ.get("PROGRAMS_BACKLOG", default))


def report(name: str, account: Account, began: float) -> None:
    print(f"{name}: {account}; run and checked in {time.monotonic() - began:.0f} s")


def python(module: str) -> tuple[str, ...]:
    return sys.executable, "-m", module


def batches[T](items: Sequence[T], size: int = 500) -> Iterator[Sequence[T]]:
    return (items[at : at + size] for at in range(0, len(items), size))


def test_celery_loses_no_task_among_20_000_countdown_tasks(deployment: Deployment) -> None:
    """Workers record each task that is not due yet in the hash `unacked` and its index."""
    app, client, live = python("tests.programs.celery_app"), deployment.client, live_jobs(400)
    for number, url in enumerate(deployment.urls):
        worker = "--app", app[-1], "worker", "--hostname", f"worker{number}"
        deployment.serve(*python("celery"), *worker, JOBS_URL=url)
    task_id = deployment.call(*app, "postpone").encode()
    deployment.wait(lambda: client.hlen("unacked"), "a worker to reserve the task")
    held = client.hgetall("unacked")
    ((tag, message),) = held.items()
    reserved_at = client.zscore("unacked_index", tag)
    for batch in batches(range(backlog(20_000) - 1), 250):
        tags = [str(uuid.uuid4()).encode() for _ in batch]
        copies = {
            each: message.replace(tag, each).replace(task_id, str(uuid.uuid4()).encode())
            for each in tags
        }
        client.hset("unacked", mapping=copies)
        client.zadd("unacked_index", dict.fromkeys(copies, reserved_at))
        held |= copies

    began = time.monotonic()
    in_outage = deployment.run_jobs_through_faults(app, live)

    deployment.settle(lambda: client.llen("celery") + client.hlen("unacked") - len(held))
    # A worker acknowledges a task before it runs it, so the last results may be missing yet.
    awaited = deployment.call(*app, "await_last", 100)
    account = deployment.account(*app, "records")
    report("Celery", account, began)
    # Celery delivers at least once: a producer publishes again if the outcome is unknown.
    account.check(live, may_repeat=in_outage)
    assert awaited and all(result == number * number for number, result in awaited)
    assert dict(client.hscan_iter("unacked", count=1000)) == held
    assert set(client.zrange("unacked_index", 0, -1)) == held.keys()
    assert client.llen("celery") == 0


def test_rq_records_no_failure_beyond_50_000_finished_jobs(deployment: Deployment) -> None:
    """A finished job is a hash, a stream of results, and a member of the finished registry."""
    app, client, live = python("tests.programs.rq_app"), deployment.client, live_jobs(200)
    registry, kept = "rq:finished:default", backlog(50_000)
    for url in deployment.urls:
        deployment.serve(*python("rq.cli"), "worker", "--url", url)
    job_id = deployment.call(*app, "keep")
    deployment.wait(lambda: client.zcard(registry), "the first job to finish")
    job = client.hgetall(f"rq:job:{job_id}")
    ((result_id, result),) = client.xrange(f"rq:results:{job_id}")
    expires_at, ttl = client.zscore(registry, job_id), client.ttl(f"rq:job:{job_id}")
    for batch in batches(range(kept - 1)):
        ids = [str(uuid.uuid4()) for _ in batch]
        with client.pipeline() as pipe:
            for each in ids:
                pipe.hset(f"rq:job:{each}", mapping=job).expire(f"rq:job:{each}", ttl)
                pipe.xadd(f"rq:results:{each}", result, result_id).expire(f"rq:results:{each}", ttl)
            pipe.zadd(registry, dict.fromkeys(ids, expires_at)).execute()

    began = time.monotonic()
    deployment.run_jobs_through_faults(app, live)

    deployment.settle(lambda: kept + len(set(deployment.runs())) - client.zcard(registry))
    account = deployment.account(*app, "records")
    report("RQ", account, began)
    account.check(live)  # RQ does not promise at-least-once delivery, so no job may repeat.
    assert len(deployment.runs()) == account.ran, "an unacknowledged job ran twice"
    counts = deployment.call(*app, "counts")
    assert counts == {"queued": 0, "started": 0, "failed": 0, "finished": kept + account.ran}


def test_bullmq_keeps_working_beyond_20_000_completed_jobs(
    deployment: Deployment, tmp_path: Path
) -> None:
    """BullMQ keeps every completed job, and caps its stream at about 10,000 events."""
    app = "node", ROOT / "tests/programs/bullmq/app.cjs"
    client, live, prefix = deployment.client, live_jobs(400), "bull:squares:"
    kept, stream = backlog(20_000), f"{prefix}events"
    for url in deployment.urls:
        deployment.serve(*app, "work", JOBS_URL=url)
    deployment.call(*app, "sample")
    deployment.wait(lambda: client.zcard(f"{prefix}completed"), "the first job to complete")
    job, finished_at = client.hgetall(f"{prefix}1"), client.zscore(f"{prefix}completed", 1)
    events = [fields for _, fields in client.xrange(stream) if b"jobId" in fields]
    for ids in batches(range(2, kept + 1)):
        with client.pipeline() as pipe:
            for each in ids:
                pipe.hset(f"{prefix}{each}", mapping=job)
            pipe.zadd(f"{prefix}completed", dict.fromkeys(ids, finished_at))
            pipe.incrby(f"{prefix}id", len(ids)).execute()
    for ids in batches(range(kept - 10_000 // len(events), kept + 1), 100):
        with client.pipeline() as pipe:
            for each, fields in product(ids, events):
                pipe.xadd(stream, fields | {b"jobId": each})
            last_event = pipe.execute()[-1].decode()
    reported = tmp_path / "reported"
    reported.touch()
    listener = *app, "listen", last_event
    deployment.serve(*listener, JOBS_URL=deployment.urls[1], JOBS_FILE=str(reported))

    began = time.monotonic()
    in_outage = deployment.run_jobs_through_faults(app, live)

    ids = range(kept + 1, int(client.get(f"{prefix}id")) + 1)
    deployment.settle(lambda: len(ids) - len(numbers_in(reported)))
    account = deployment.account(*app, "records", ids.start, ids.stop)
    report("BullMQ", account, began)
    # BullMQ delivers at least once: it runs a job again if the job's lock has expired.
    account.check(live, may_repeat=in_outage)
    counts = deployment.call(*app, "counts")
    assert {state: count for state, count in counts.items() if count} == {"completed": kept + live}
    assert numbers_in(reported) == [*ids]
    assert 10_000 <= client.xlen(stream) < 10_200


@pytest.mark.parametrize("layer", ["core.RedisChannelLayer", "pubsub.RedisPubSubChannelLayer"])
def test_django_channels_delivers_each_message_once_and_in_order(
    deployment: Deployment, layer: str
) -> None:
    """The program itself checks what each member of the room receives."""
    app, live = python("tests.programs.channels_app"), live_jobs(240)
    deployment.env["JOBS_LAYER"] = f"channels_redis.{layer}"

    deployment.run_jobs_through_failovers(app, live)

    assert deployment.runs() == [*range(live)]


def test_django_channels_fills_a_channel_and_reaches_a_large_group(deployment: Deployment) -> None:
    """The core layer holds 100 messages per channel, and stores a group as a sorted set."""
    app = python("tests.programs.channels_app")
    deployment.env["JOBS_LAYER"] = "channels_redis.core.RedisChannelLayer"

    assert deployment.call(*app, "fill") == [*range(100)]
    assert deployment.call(*app, "announce", 20, 1000) == 20_000
