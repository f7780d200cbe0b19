"""Records with indexes, and job queues that are built from them."""

import csv
import itertools
import random
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import fields, replace
from pathlib import Path
from typing import Final

from bench.matrix.clients.base import RecordClient
from bench.matrix.dataset import REGION_SIZE, TEAM_SIZE, Dataset, Ticket, User, email, record_key
from bench.matrix.job import Jobs, Steps, Timed, Unsupported, expect
from bench.worker_process import Worker

LOAD: Final = "records: put_many, per record"
INDEX: Final = "records: index build, per record"
UNIQUE_INDEX: Final = "records: unique index build, per record"
INDEXES: Final = (INDEX, UNIQUE_INDEX)
USERS: Final = "users"
IMPORT: Final = "records: import_file, per row"
CUSTOMERS: Final = "customers"
QUEUE_JOBS: Final = 800
WARM_UP_JOBS: Final = 5
"""For each worker. With `QUEUE_JOBS`, they fit in the smallest queue."""
JOBS: Final = Jobs[RecordClient](LOAD)


@JOBS.add(LOAD, once=True)
def load(store: RecordClient, data: Dataset) -> Steps:
    table, users = store.table(USERS), data.users
    yield Timed(lambda: table.put_many(users), len(users))
    expect(table.get(record_key(0)), data.user(0))


@JOBS.add(INDEX, once=True)
def build_index(store: RecordClient, data: Dataset) -> Steps:
    table = store.table(USERS)
    yield Timed(lambda: table.create_index("team"), data.bulk_size)
    expect(table.count("team", 0), TEAM_SIZE)


@JOBS.add(UNIQUE_INDEX, once=True)
def build_unique_index(store: RecordClient, data: Dataset) -> Steps:
    table = store.table(USERS)
    yield Timed(lambda: table.create_index("email", unique=True), data.bulk_size)
    expect(table.query("email", email(0)), [data.user(0)])
    table.create_index("region")  # Later jobs need it, but its cost is that of the first index.


@JOBS.add("records: get")
def get(store: RecordClient, data: Dataset) -> Steps:
    table = store.table(USERS)
    number, user = yield Timed(
        lambda: (number := random.randrange(data.bulk_size), table.get(record_key(number)))
    )
    expect(user, data.user(number))


@JOBS.add("records: put, same values", needs=INDEXES)
def overwrite(store: RecordClient, data: Dataset) -> Steps:
    """Only a field without an index changes."""
    table, edits = store.table(USERS), itertools.count()

    def call() -> tuple[str, User]:
        number = random.randrange(data.bulk_size)
        table.put(key := record_key(number), user := data.user(number, str(next(edits))))
        return key, user

    key, user = yield Timed(call)
    expect(table.get(key), user)


@JOBS.add("records: get_row and conditional put", needs=INDEXES)
def conditional_put(store: RecordClient, data: Dataset) -> Steps:
    store.require_record_calls()
    table, edits = store.table(USERS), itertools.count()

    def call() -> tuple[str, User]:
        number = random.randrange(data.bulk_size)
        user = data.user(number, f"Edit {next(edits)}")
        table.rename(key := record_key(number), user.name)
        return key, user

    key, user = yield Timed(call)
    expect(table.get(key), user)


@JOBS.add("records: query of 1", needs=INDEXES)
def query_one(store: RecordClient, data: Dataset) -> Steps:
    return _query(store, "email", lambda: email(random.randrange(data.bulk_size)), 1, units=1)


@JOBS.add("records: query of 10 with __in", needs=INDEXES)
def query_any(store: RecordClient, data: Dataset) -> Steps:
    store.require_record_calls()
    table = store.table(USERS)

    def call() -> tuple[list[str], list[User]]:
        addresses = [*map(email, random.sample(range(data.bulk_size), 10))]
        return addresses, table.query_any("email", addresses)

    addresses, users = yield Timed(call)
    expect(sorted(user.email for user in users), sorted(addresses))


@JOBS.add("records: query of 100", needs=INDEXES)
def query_team(store: RecordClient, data: Dataset) -> Steps:
    teams = data.bulk_size // TEAM_SIZE
    return _query(store, "team", lambda: random.randrange(teams), TEAM_SIZE, units=1)


@JOBS.add("records: query of 10,000, per record", needs=INDEXES)
def query_region(store: RecordClient, data: Dataset) -> Steps:
    matches = min(data.bulk_size, REGION_SIZE)
    return _query(store, "region", lambda: 0, matches, units=matches)


def _query(
    store: RecordClient, field: str, pick: Callable[[], str | int], matches: int, units: int
) -> Steps:
    table = store.table(USERS)
    value, users = yield Timed(lambda: (value := pick(), table.query(field, value)), units)
    expect([getattr(user, field) for user in users], [value] * matches)


@JOBS.add("records: count of 10,000, per record", needs=INDEXES)
def count_region(store: RecordClient, data: Dataset) -> Steps:
    table, matches = store.table(USERS), min(data.bulk_size, REGION_SIZE)
    yield Timed(lambda: expect(table.count("region", 0), matches), matches)


@JOBS.add("records: scan, per record")
def scan(store: RecordClient, data: Dataset) -> Steps:
    table = store.table(USERS)
    yield Timed(lambda: expect(table.scan(), data.bulk_size), data.bulk_size)


@JOBS.add("records: put, new unique value", needs=INDEXES)
def insert(store: RecordClient, data: Dataset) -> Steps:
    table, numbers = store.table(USERS), itertools.count(data.bulk_size)

    def call() -> User:
        number = next(numbers)
        table.put(record_key(number), user := data.user(number))
        return user

    user = yield Timed(call)
    expect(table.query("email", user.email), [user])


@JOBS.add("records: delete", once=True, needs=INDEXES)
def delete(store: RecordClient, data: Dataset) -> Steps:
    table = store.table(USERS)

    def call() -> None:
        for number in range(TEAM_SIZE):
            table.delete(record_key(number))

    yield Timed(call, TEAM_SIZE)
    expect(table.query("team", 0), [])


@JOBS.add("records: query.delete, per record", once=True, needs=INDEXES)
def delete_region(store: RecordClient, data: Dataset) -> Steps:
    store.require_record_calls()
    table = store.table(USERS)
    matches = table.count("region", 0)
    yield Timed(lambda: expect(table.delete_where("region", 0), matches), matches)
    expect(table.query("team", 1), [])


@JOBS.add(IMPORT, once=True)
def import_file(store: RecordClient, data: Dataset) -> Steps:
    store.require_record_calls()
    table, path = store.table(CUSTOMERS), Path("customers.csv")
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["id", *(field.name for field in fields(User))])
        writer.writerows([key, *vars(user).values()] for key, user in data.users.items())
    yield Timed(lambda: table.import_file(path), data.bulk_size)
    expect(table.get(record_key(7)), data.user(7))


@JOBS.add("records: migrate, per record", once=True, needs=[IMPORT])
def migrate(store: RecordClient, data: Dataset) -> Steps:
    """Like those of the first load, these records have no index."""
    store.require_record_calls()
    table = store.table(CUSTOMERS)
    yield Timed(lambda: expect(table.deactivate_all(), data.bulk_size), data.bulk_size)
    expect(table.get(record_key(7)), replace(data.user(7), active=False))


@JOBS.add("records: load with unique index, per record", once=True)
def load_unique(store: RecordClient, data: Dataset) -> Steps:
    table, users = store.table("members"), data.users
    table.create_index("email", unique=True)
    yield Timed(lambda: table.put_many(users), len(users))
    expect(table.query("email", email(0)), [data.user(0)])


@JOBS.add("records: queue, 1 worker, per job", once=True)
def queue_alone(store: RecordClient, data: Dataset) -> Steps:
    return _work_on_queue(store, data, workers=1)


@JOBS.add("records: queue, 8 worker processes, per job", once=True)
def queue_contended(store: RecordClient, data: Dataset) -> Steps:
    return _work_on_queue(store, data, workers=8)


def _work_on_queue(store: RecordClient, data: Dataset, workers: int) -> Steps:
    """Each worker claims a job with a visibility timeout, and then deletes it."""
    store.require_record_calls()
    if workers > 1 and not store.admits_several_processes:
        raise Unsupported
    name = f"queue{workers}"
    store.queue(name).create(
        {record_key(at): Ticket(at, float(at)) for at in range(data.bulk_size)}
    )
    finished: list[int] = []

    def work(jobs_each: int) -> None:
        for process in processes:
            process.start("work", jobs_each)
        for process in processes:
            numbers, cpu_seconds = process.result()
            finished.extend(numbers)
            store.helpers_cpu_seconds += cpu_seconds

    settings = {"client": store.recipe, "queue": name}
    with store.released(), ExitStack() as stack:
        processes = [
            stack.enter_context(closing(Worker("bench.matrix.queue_worker", settings)))
            for _ in range(workers)
        ]
        work(WARM_UP_JOBS)
        yield Timed(lambda: work(QUEUE_JOBS // workers), QUEUE_JOBS)
    expect(len(set(finished)), len(finished))
    expect(store.queue(name).size(), data.bulk_size - len(finished))
