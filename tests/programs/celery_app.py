"""A Celery application that uses Redis as its broker and result backend."""

from collections.abc import Sequence

from celery import Celery
from kombu.exceptions import OperationalError

from tests.programs import jobs

app = Celery("squares", broker=jobs.URL, backend=jobs.URL)
square = app.task(name="square")(jobs.square)


def postpone() -> str:
    """Submit a task that is not due during the test, and return its ID."""
    return square.apply_async([-1], countdown=3500).id


def enqueue(numbers: Sequence[int]) -> None:
    for number in numbers:
        square.apply_async([number], countdown=2, task_id=f"square-{number}")


def submit(first: int, end: int) -> None:
    """Submit tasks that are due in two seconds, one at a time."""
    for number in range(first, end):
        jobs.enqueue_until_acknowledged(enqueue, [number], (OperationalError,))


def await_last(count: int) -> list[tuple[int, int]]:
    """Wait for the last tasks, and return their numbers and results. Raises if a task failed."""
    numbers = [number for batch in jobs.acknowledged() for number in batch][-count:]
    return [(at, app.AsyncResult(f"square-{at}").get(timeout=60)) for at in numbers]


def records() -> list[tuple[int, bool, object]]:
    """Return the number, success and result of each acknowledged task that the backend knows."""
    backend, found = app.backend, []
    for batch in jobs.acknowledged():
        values = backend.mget([backend.get_key_for_task(f"square-{at}") for at in batch])
        for number, value in zip(batch, values, strict=True):
            if value is not None:
                task = backend.decode(value)
                found.append((number, task["status"] == "SUCCESS", task["result"]))
    return found


if __name__ == "__main__":
    jobs.main(postpone, submit, await_last, records)
