"""A Celery application that uses Redis as its broker and result backend."""

from celery import Celery

from tests.programs import jobs

app = Celery("squares", broker=jobs.URL, backend=jobs.URL)
square = app.task(name="square")(jobs.square)


def postpone() -> str:
    """Submit a task that is not due during the test, and return its ID."""
    return square.apply_async([-1], countdown=3500).id


def submit(first: int, end: int) -> None:
    """Submit tasks that are due in two seconds."""
    for number in range(first, end):
        square.apply_async([number], countdown=2, task_id=f"square-{number}")


def results(count: int) -> list[int]:
    """Return the result of each task. Raises the exception of a task that has failed."""
    ids = [f"square-{number}" for number in range(count)]
    return [app.AsyncResult(each).get(timeout=60) for each in ids]


if __name__ == "__main__":
    jobs.main(postpone, submit, results)
