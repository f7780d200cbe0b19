"""Reads, writes and transactions of one blocking client."""

import itertools
import random
from typing import Final

from bench.matrix.clients.base import StoreClient
from bench.matrix.dataset import PREFIX, Dataset
from bench.matrix.job import Jobs, Steps, Timed, expect

LOAD: Final = "put_many, per key"
LONG_TTL_SECONDS: Final = 3600
JOBS: Final = Jobs[StoreClient](LOAD)


def expect_changes(store: StoreClient, data: Dataset) -> None:
    """Verify that the store has the values of the latest `Dataset.change`."""
    expect(store.get_many(list(data.changed)), data.changed)


@JOBS.add(LOAD, once=True)
def load(store: StoreClient, data: Dataset) -> Steps:
    values = data.values
    yield Timed(lambda: store.put_many(values), data.size)
    expect(store.count(PREFIX), data.size)


@JOBS.add("put_many of 100, per key")
def put_hundred(store: StoreClient, data: Dataset) -> Steps:
    yield Timed(lambda: store.put_many(data.change(100)), 100)
    expect_changes(store, data)


@JOBS.add("put")
def put(store: StoreClient, data: Dataset) -> Steps:
    yield Timed(lambda: store.put(*data.change_one()))
    expect_changes(store, data)


@JOBS.add("get")
def get(store: StoreClient, data: Dataset) -> Steps:
    key, value = yield Timed(lambda: (key := data.pick(), store.get(key)))
    expect(value, data.values[key])


@JOBS.add("get_many, per key")
def get_all(store: StoreClient, data: Dataset) -> Steps:
    keys = list(data.values)
    found = yield Timed(lambda: store.get_many(keys), data.size)
    expect(found, data.values)


@JOBS.add("get_many of 10")
def get_ten(store: StoreClient, data: Dataset) -> Steps:
    def call() -> tuple[list[str], object]:
        keys = [data.pick() for _ in range(10)]
        return keys, store.get_many(keys)

    keys, found = yield Timed(call)
    expect(found, {key: data.values[key] for key in keys})


@JOBS.add("scan with values, per key")
def scan_values(store: StoreClient, data: Dataset) -> Steps:
    yield Timed(lambda: expect(store.scan(PREFIX, values=True), data.size), data.size)


@JOBS.add("scan of keys, per key")
def scan_keys(store: StoreClient, data: Dataset) -> Steps:
    yield Timed(lambda: expect(store.scan(PREFIX, values=False), data.size), data.size)


@JOBS.add("count, per key")
def count(store: StoreClient, data: Dataset) -> Steps:
    yield Timed(lambda: expect(store.count(PREFIX), data.size), data.size)


@JOBS.add("list 10")
def list_ten(store: StoreClient, data: Dataset) -> Steps:
    yield Timed(lambda: expect(store.scan(data.pick_prefix(1), values=True), 10))


@JOBS.add("add")
def add(store: StoreClient, data: Dataset) -> Steps:
    totals = itertools.count(1)
    yield Timed(lambda: expect(store.add("counter"), next(totals)))


@JOBS.add("TTL put")
def put_with_ttl(store: StoreClient, data: Dataset) -> Steps:
    value = data.new_value()

    def call() -> str:
        store.put_with_ttl(key := "t/" + data.pick(), value, LONG_TTL_SECONDS)
        return key

    key = yield Timed(call)
    expect(store.get(key), value)


@JOBS.add("transact, 2 keys")
def swap(store: StoreClient, data: Dataset) -> Steps:
    values = data.values

    def call() -> list[str]:
        first, second = keys = random.sample(data.keys, 2)
        values[first], values[second] = values[second], values[first]
        store.swap(first, second)
        return keys

    keys = yield Timed(call)
    expect(store.get_many(keys), {key: values[key] for key in keys})


@JOBS.add("transact, list 10 and put")
def list_and_put(store: StoreClient, data: Dataset) -> Steps:
    numbers = itertools.count()

    def call() -> bytes:
        store.count_into(data.pick_prefix(1), "sum", label := b"%d: " % next(numbers))
        return label

    label = yield Timed(call)
    expect(store.get("sum"), label + b"10")


@JOBS.add("snapshot of 1,000 keys")
def snapshot(store: StoreClient, data: Dataset) -> Steps:
    yield Timed(lambda: expect(store.snapshot(data.pick_prefix(3)), 1000))


@JOBS.add("lock and release")
def lock(store: StoreClient, data: Dataset) -> Steps:
    """If a release failed, the next call would block or raise an error."""
    yield Timed(lambda: store.lock_and_release("mutex"))
