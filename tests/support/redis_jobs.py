"""Runs a small job through each of several third-party Redis libraries.

    python -m tests.support.redis_jobs work NAME      processes jobs until it is stopped
    python -m tests.support.redis_jobs ask NAME 100   submits 100 jobs and checks each result

`JOBS_URL` is the gateway's URL. Each completed job appends its number to the file `JOBS_FILE`.
"""

import os
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import redis

URL = os.environ["JOBS_URL"]
SECONDS = 900
"""Longer than the timeout of the test that starts these programs."""


def client() -> redis.Redis:
    """Return a client whose timeout outlasts an election. A shorter one would cause resends."""
    return redis.Redis.from_url(URL, socket_timeout=60)


def square(number: int) -> int:
    with Path(os.environ["JOBS_FILE"]).open("a") as file:
        file.write(f"{number}\n")
    return number * number


def by_rq(count: int | None) -> list[int]:
    from rq import Queue, SimpleWorker

    queue = Queue("squares", connection=client())
    if count is None:
        SimpleWorker([queue], connection=queue.connection).work(logging_level="WARNING")
        return []
    jobs = [queue.enqueue("tests.support.redis_jobs.square", at) for at in range(count)]
    results = [job.latest_result(timeout=SECONDS) for job in jobs]  # XREAD BLOCK
    return [result and result.return_value for result in results]


def by_huey(count: int | None) -> list[int]:
    from huey import RedisHuey

    huey = RedisHuey("squares", connection_pool=client().connection_pool)
    task = huey.task()(square)
    if count is None:
        huey.create_consumer(workers=4, periodic=False).run()
        return []
    return [each.get(blocking=True, timeout=SECONDS) for each in [task(at) for at in range(count)]]


def by_celery(count: int | None) -> list[int]:
    from celery import Celery

    app = Celery("squares", broker=URL, backend=URL)
    task = app.task(name="square")(square)
    if count is None:
        app.worker_main(["--quiet", "worker", "--pool=threads", "--concurrency=4"])
        return []
    return [each.get(timeout=SECONDS) for each in [task.delay(at) for at in range(count)]]


def by_lock(count: int | None) -> list[int]:
    """Let threads take the next number by a read and a write, which only the lock makes atomic."""
    store = client()

    def take(_: Any) -> int:
        with store.lock("turn", timeout=SECONDS, sleep=0.01):
            number = int(store.get("next") or 0)
            store.set("next", number + 1)
        return square(number)

    with ThreadPoolExecutor(4) as threads:
        return sorted(threads.map(take, range(count or 0)))


PROGRAMS: dict[str, Callable[[int | None], list[int]]] = {
    "rq": by_rq,
    "huey": by_huey,
    "celery": by_celery,
    "lock": by_lock,
}

if __name__ == "__main__":
    asked = int(sys.argv[3]) if sys.argv[1] == "ask" else None
    found = PROGRAMS[sys.argv[2]](asked)
    assert found == [at * at for at in range(asked or 0)], found
