"""Bulk deletes and expiry. These jobs remove the keys that earlier ones read."""

import time
from typing import Final

from bench.matrix.clients.base import StoreClient
from bench.matrix.dataset import PREFIX, Dataset
from bench.matrix.job import Jobs, Steps, Timed, WrongResult, expect
from bench.matrix.jobs.keys import LOAD

DELETE_MANY: Final = "delete_many, per key"
TTL_SECONDS: Final = 2
EXPIRY_SECONDS_MAX: Final = 600
POLL_SECONDS: Final = 0.2
JOBS: Final = Jobs[StoreClient](LOAD)


@JOBS.add(DELETE_MANY, once=True)
def delete_many(store: StoreClient, data: Dataset) -> Steps:
    keys = data.bulk_keys[: data.bulk_size // 10]
    yield Timed(lambda: store.delete_many(keys), len(keys))
    expect(any(store.get_many(keys).values()), False)


@JOBS.add("delete_prefix, per key", once=True, needs=[DELETE_MANY])
def delete_prefix(store: StoreClient, data: Dataset) -> Steps:
    left = data.bulk_size - data.bulk_size // 10
    yield Timed(lambda: expect(store.delete_prefix(data.bulk_prefix), left), left)
    expect(store.count(PREFIX), data.size - data.bulk_size)


@JOBS.add("TTL put_many and expiry, per key", once=True)
def expiry(store: StoreClient, data: Dataset) -> Steps:
    """The elapsed time includes the TTL."""
    values = data.bulk_values("e/")

    def call() -> None:
        store.put_many_with_ttl(values, TTL_SECONDS)
        time.sleep(TTL_SECONDS)
        deadline = time.monotonic() + EXPIRY_SECONDS_MAX
        while not store.has_expired("e/", next(reversed(values))):
            if time.monotonic() > deadline:
                raise WrongResult(f"keys remain {EXPIRY_SECONDS_MAX} s after their TTL")
            time.sleep(POLL_SECONDS)

    yield Timed(call, len(values))
    expect(store.count("e/"), 0)
