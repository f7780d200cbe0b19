"""Records with indexes, and job queues that are built from them."""

import itertools
import random
from collections.abc import Callable
from typing import Final

from bench.matrix.clients.base import StoreClient
from bench.matrix.dataset import REGION_SIZE, TEAM_SIZE, Dataset, Ticket, User, email, record_key
from bench.matrix.job import Jobs, Steps, Timed, expect, in_threads

LOAD: Final = "records: put_many, per record"
INDEX: Final = "records: index build, per record"
UNIQUE_INDEX: Final = "records: unique index build, per record"
INDEXES: Final = (INDEX, UNIQUE_INDEX)
USERS: Final = "users"
QUEUE_WORKERS: Final = 4
QUEUE_JOBS: Final = 100
JOBS: Final = Jobs[StoreClient](LOAD)


@JOBS.add(LOAD, once=True)
def load(store: StoreClient, data: Dataset) -> Steps:
    table, users = store.table(USERS), data.users
    yield Timed(lambda: table.put_many(users), len(users))
    expect(table.get(record_key(0)), data.user(0))


@JOBS.add(INDEX, once=True)
def build_index(store: StoreClient, data: Dataset) -> Steps:
    table = store.table(USERS)
    yield Timed(lambda: table.create_index("team"), data.bulk_size)
    expect(table.count("team", 0), TEAM_SIZE)


@JOBS.add(UNIQUE_INDEX, once=True)
def build_unique_index(store: StoreClient, data: Dataset) -> Steps:
    table = store.table(USERS)
    yield Timed(lambda: table.create_index("email", unique=True), data.bulk_size)
    expect(table.query("email", email(0)), [data.user(0)])
    table.create_index("region")  # Later jobs need it, but its cost is that of the first index.


@JOBS.add("records: get")
def get(store: StoreClient, data: Dataset) -> Steps:
    table = store.table(USERS)
    number, user = yield Timed(
        lambda: (number := random.randrange(data.bulk_size), table.get(record_key(number)))
    )
    expect(user, data.user(number))


@JOBS.add("records: put, same values", needs=INDEXES)
def overwrite(store: StoreClient, data: Dataset) -> Steps:
    """Only a field without an index changes."""
    table, edits = store.table(USERS), itertools.count()

    def call() -> tuple[str, User]:
        number = random.randrange(data.bulk_size)
        table.put(key := record_key(number), user := data.user(number, str(next(edits))))
        return key, user

    key, user = yield Timed(call)
    expect(table.get(key), user)


@JOBS.add("records: query of 1", needs=INDEXES)
def query_one(store: StoreClient, data: Dataset) -> Steps:
    return _query(store, "email", lambda: email(random.randrange(data.bulk_size)), 1, units=1)


@JOBS.add("records: query of 100", needs=INDEXES)
def query_team(store: StoreClient, data: Dataset) -> Steps:
    teams = data.bulk_size // TEAM_SIZE
    return _query(store, "team", lambda: random.randrange(teams), TEAM_SIZE, units=1)


@JOBS.add("records: query of 10,000, per record", needs=INDEXES)
def query_region(store: StoreClient, data: Dataset) -> Steps:
    matches = min(data.bulk_size, REGION_SIZE)
    return _query(store, "region", lambda: 0, matches, units=matches)


def _query(
    store: StoreClient, field: str, pick: Callable[[], str | int], matches: int, units: int
) -> Steps:
    table = store.table(USERS)
    value, users = yield Timed(lambda: (value := pick(), table.query(field, value)), units)
    expect([getattr(user, field) for user in users], [value] * matches)


@JOBS.add("records: count of 10,000, per record", needs=INDEXES)
def count_region(store: StoreClient, data: Dataset) -> Steps:
    table, matches = store.table(USERS), min(data.bulk_size, REGION_SIZE)
    yield Timed(lambda: expect(table.count("region", 0), matches), matches)


@JOBS.add("records: scan, per record")
def scan(store: StoreClient, data: Dataset) -> Steps:
    table = store.table(USERS)
    yield Timed(lambda: expect(table.scan(), data.bulk_size), data.bulk_size)


@JOBS.add("records: put, new unique value", needs=INDEXES)
def insert(store: StoreClient, data: Dataset) -> Steps:
    table, numbers = store.table(USERS), itertools.count(data.bulk_size)

    def call() -> User:
        number = next(numbers)
        table.put(record_key(number), user := data.user(number))
        return user

    user = yield Timed(call)
    expect(table.query("email", user.email), [user])


@JOBS.add("records: delete", once=True, needs=INDEXES)
def delete(store: StoreClient, data: Dataset) -> Steps:
    table = store.table(USERS)

    def call() -> None:
        for number in range(TEAM_SIZE):
            table.delete(record_key(number))

    yield Timed(call, TEAM_SIZE)
    expect(table.query("team", 0), [])


@JOBS.add("records: load with unique index, per record", once=True)
def load_unique(store: StoreClient, data: Dataset) -> Steps:
    table, users = store.table("members"), data.users
    table.create_index("email", unique=True)
    yield Timed(lambda: table.put_many(users), len(users))
    expect(table.query("email", email(0)), [data.user(0)])


@JOBS.add("records: queue q/, 4 workers, per job", once=True)
def queue(store: StoreClient, data: Dataset) -> Steps:
    taken = yield _drain(store.queue("q", _tickets(data)).take_first)
    expect(sorted(taken), list(range(QUEUE_JOBS)))


@JOBS.add("records: queue {q}/, 4 workers, per job", once=True)
def queue_in_one_shard(store: StoreClient, data: Dataset) -> Steps:
    taken = yield _drain(store.queue("{q}", _tickets(data)).take_first)
    expect(sorted(taken), list(range(QUEUE_JOBS)))


@JOBS.add("records: queue, 4 workers claim one of the first 8, per job", once=True)
def unordered_queue(store: StoreClient, data: Dataset) -> Steps:
    taken = yield _drain(store.queue("c", _tickets(data)).take_early)
    expect(len(set(taken)), QUEUE_JOBS)


def _tickets(data: Dataset) -> dict[str, Ticket]:
    return {record_key(due): Ticket(due) for due in range(data.bulk_size)}


def _drain(take: Callable[[str], int]) -> Timed:
    each = QUEUE_JOBS // QUEUE_WORKERS
    return Timed(lambda: in_threads(QUEUE_WORKERS, each, lambda n: take(f"w{n}")), QUEUE_JOBS)
