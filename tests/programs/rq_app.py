"""The producer side of an RQ application. The workers are plain `rq worker` processes."""

from collections.abc import Sequence

import redis
from rq import Queue
from rq.job import Job
from rq.results import Result

from tests.programs import jobs

DAY = 24 * 3600
BATCH_SIZE = 10

queue = Queue(connection=redis.Redis.from_url(jobs.URL))


def keep() -> str:
    """Submit a job whose result is kept for a day, and return its ID."""
    return queue.enqueue(abs, -1, result_ttl=DAY).id


def enqueue(numbers: Sequence[int]) -> None:
    """Submit jobs in one transaction. Their results outlive a long run, unlike the default."""
    queue.enqueue_many(
        Queue.prepare_data(jobs.square, [at], job_id=f"square-{at}", result_ttl=DAY)
        for at in numbers
    )


def submit(first: int, end: int) -> None:
    """Submit jobs in batches. During an outage, a batch ends with redis-py's timeout of 5 s."""
    for at in range(first, end, BATCH_SIZE):
        batch = range(at, min(at + BATCH_SIZE, end))
        jobs.enqueue_until_acknowledged(enqueue, batch, (redis.TimeoutError,))


def records() -> list[tuple[int, bool, object]]:
    """Return the number, success and result of each acknowledged job that RQ knows."""
    connection, found = queue.connection, []
    for batch in jobs.acknowledged():
        ids = [f"square-{at}" for at in batch]
        with connection.pipeline(transaction=False) as pipe:
            for each in ids:
                pipe.xrevrange(Result.get_key(each), count=1)
            streams = pipe.execute()
        for number, job, stream in zip(
            batch, Job.fetch_many(ids, connection), streams, strict=True
        ):
            if job is None:
                continue
            value = None
            if stream:
                ((result_id, payload),) = stream
                value = Result.restore(job.id, result_id.decode(), payload, connection).return_value
            found.append((number, job.get_status(refresh=False) == "finished", value))
    return found


def counts() -> dict[str, int]:
    """Return the number of jobs in each state, as `rq info` does."""
    return {
        "queued": queue.count,
        "started": queue.started_job_registry.count,
        "failed": queue.failed_job_registry.count,
        "finished": queue.finished_job_registry.count,
    }


if __name__ == "__main__":
    jobs.main(keep, submit, records, counts)
