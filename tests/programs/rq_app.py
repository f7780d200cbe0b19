"""The producer side of an RQ application. The workers are plain `rq worker` processes."""

from redis import Redis
from rq import Queue

from tests.programs import jobs

queue = Queue(connection=Redis.from_url(jobs.URL))


def keep() -> str:
    """Submit a job whose result is kept for a day, and return its ID."""
    return queue.enqueue(abs, -1, result_ttl=24 * 3600).id


def submit(first: int, end: int) -> None:
    """Submit jobs in one transaction."""
    queue.enqueue_many(
        [Queue.prepare_data(jobs.square, [at], job_id=f"square-{at}") for at in range(first, end)]
    )


def results(first: int, end: int) -> list[tuple[str, int]]:
    """Return the status and the result of each job."""
    found = [queue.fetch_job(f"square-{number}") for number in range(first, end)]
    return [(job.get_status(refresh=False), job.return_value()) for job in found]


def counts() -> dict[str, int]:
    """Return the number of jobs in each state, as `rq info` does."""
    return {
        "queued": queue.count,
        "started": queue.started_job_registry.count,
        "failed": queue.failed_job_registry.count,
        "finished": queue.finished_job_registry.count,
    }


if __name__ == "__main__":
    jobs.main(keep, submit, results, counts)
