"""The loader, and the light client whose calls the loader must not disturb."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import batched
from random import Random
from typing import Any, Final, Protocol

from bench.builds import BenchmarkError
from bench.large_data.dataset import DELETED_PREFIX, Dataset
from bench.measuring import quantile
from shardkv import ShardKVError, aio

CALL_ERRORS: Final = (ShardKVError, ConnectionError)
LIGHT_TIMEOUT_SECONDS: Final = 10.0
LIGHT_PAUSE_SECONDS: Final = 0.01
LIGHT_KEYS: Final = 1000
LIGHT_VALUE: Final = b"x" * 100
LOADER_TIMEOUT_SECONDS: Final = 120.0
RETRY_SECONDS: Final = 0.5
PUT_CALLERS: Final = 64
BACKGROUND_BATCH_SECONDS: Final = 0.2
GIGABYTE: Final = 10**9
EXPIRING_PREFIX: Final = b"session/"
TTL_SECONDS: Final = 5


class Store(Protocol):
    """The calls that shardkv's and etcd's clients have in common."""

    async def get(self, key: bytes, *, timeout: float) -> object: ...

    async def put(self, key: bytes, value: bytes, *, timeout: float) -> object: ...

    async def put_many(self, values: Mapping[bytes, bytes], *, timeout: float) -> object: ...


class LightClient:
    """Alternates small puts and gets on keys of its own."""

    def __init__(self, store: Store) -> None:
        self._store = store

    async def run(self, stop: asyncio.Event) -> dict[str, Any]:
        """Make calls until `stop` is set. The call in flight at that time finishes and counts."""
        loop = asyncio.get_running_loop()
        latencies: list[float] = []
        errors = Counter[str]()
        while not stop.is_set():
            # An embedded store can block this loop, so a call counts from when it was due.
            due = loop.time() + LIGHT_PAUSE_SECONDS
            await asyncio.sleep(LIGHT_PAUSE_SECONDS)
            try:
                await self.call(len(latencies))
            except CALL_ERRORS as error:
                errors[type(error).__name__] += 1
            latencies.append(loop.time() - due)
        return {
            "calls": len(latencies),
            "p99_call_seconds": quantile(latencies, 0.99),
            "longest_call_seconds": max(latencies, default=0.0),
            "failed_calls": errors,
        }

    async def call(self, number: int) -> None:
        if number % 2:
            # Read the key that was written longest ago, which may have left the memtable.
            key = b"live/%d" % ((number // 2 + 1) % LIGHT_KEYS)
            await self._store.get(key, timeout=LIGHT_TIMEOUT_SECONDS)
        else:
            key = b"live/%d" % (number // 2 % LIGHT_KEYS)
            await self._store.put(key, LIGHT_VALUE, timeout=LIGHT_TIMEOUT_SECONDS)


class Loader:
    """Writes a dataset in batches. It counts a failed batch, and then retries it."""

    def __init__(self, store: Store, dataset: Dataset, method: str, rng: Random) -> None:
        self._store = store
        self._dataset = dataset
        self._write = self._put_each if method == "put" else self._put_many
        self._rng = rng
        self._stored_bytes = 0
        self._errors = Counter[str]()
        self._gigabyte_times: list[float] = []

    def take_counters(self) -> dict[str, Any]:
        """Return and reset the counters. Times are those of the event loop's monotonic clock."""
        counters = {
            "stored_bytes": self._stored_bytes,
            "failed_batches": self._errors,
            "gigabyte_times": self._gigabyte_times,
        }
        self._stored_bytes, self._errors, self._gigabyte_times = 0, Counter(), []
        return counters

    async def write_all(self, is_shuffled: bool, batches_in_flight: int) -> None:
        batches = self._dataset.batches(self._rng if is_shuffled else None)

        async def write_batches() -> None:
            for numbers in batches:
                await self._write_batch(numbers)

        await asyncio.gather(*(write_batches() for _ in range(batches_in_flight)))

    async def write_steadily(self, bytes_per_second: float, stop: asyncio.Event) -> None:
        """Overwrite random keys outside the deletable prefix, at no more than the given rate."""
        loop, dataset = asyncio.get_running_loop(), self._dataset
        keys_per_second = bytes_per_second / dataset.value_bytes
        count = max(1, round(keys_per_second * BACKGROUND_BATCH_SECONDS))
        count = min(count, dataset.batch_keys, len(dataset.kept))
        while not stop.is_set():
            due = loop.time() + count / keys_per_second
            await self._write_batch(self._rng.sample(dataset.kept, count))
            with contextlib.suppress(TimeoutError):  # The next batch is due.
                async with asyncio.timeout_at(due):
                    await stop.wait()

    async def _write_batch(self, numbers: Sequence[int]) -> None:
        values = self._dataset.begin_write(numbers)
        while True:
            try:
                await self._write(values)
                break
            except CALL_ERRORS as error:
                self._errors[type(error).__name__] += 1
                await asyncio.sleep(RETRY_SECONDS)
        self._dataset.acknowledge_write(numbers)
        self._stored_bytes += len(numbers) * self._dataset.value_bytes
        if self._stored_bytes // GIGABYTE > len(self._gigabyte_times):
            self._gigabyte_times.append(asyncio.get_running_loop().time())

    async def _put_many(self, values: Mapping[bytes, bytes]) -> None:
        await self._store.put_many(values, timeout=LOADER_TIMEOUT_SECONDS)

    async def _put_each(self, values: Mapping[bytes, bytes]) -> None:
        async def put(items: Iterator[tuple[bytes, bytes]]) -> None:
            for key, value in items:
                await self._store.put(key, value, timeout=LOADER_TIMEOUT_SECONDS)

        remaining = iter(values.items())
        callers = [put(remaining) for _ in range(PUT_CALLERS)]
        # Wait for every caller, so that none of them can overwrite a later batch.
        for outcome in await asyncio.gather(*callers, return_exceptions=True):
            if outcome is not None:
                raise outcome


async def delete_prefix(kv: aio.Store, dataset: Dataset) -> int:
    """Delete the deletable keys, and return the size of their values."""
    dataset.begin_delete()
    deleted = await kv.delete_prefix(DELETED_PREFIX, timeout=LOADER_TIMEOUT_SECONDS)
    dataset.acknowledge_delete()
    return deleted * dataset.value_bytes


async def expire(kv: aio.Store, dataset: Dataset) -> int:
    """Write a tenth of the data again under other keys with a TTL, and wait until they are gone."""
    rng, keys = Random(0), dataset.keys // 10
    for numbers in batched(range(keys), dataset.batch_keys, strict=False):
        values = {
            b"%b%d" % (EXPIRING_PREFIX, n): rng.randbytes(dataset.value_bytes) for n in numbers
        }
        await kv.put_many(values, ttl=TTL_SECONDS, timeout=LOADER_TIMEOUT_SECONDS)
    while await kv.count(EXPIRING_PREFIX, timeout=LOADER_TIMEOUT_SECONDS):  # noqa: ASYNC110
        await asyncio.sleep(RETRY_SECONDS)
    return keys * dataset.value_bytes


async def read_all(kv: aio.Store, dataset: Dataset) -> int:
    """Check every key, including the deleted ones, and return the size of the values."""
    wrong, size = [], 0
    for numbers in dataset.batches():
        keys = [dataset.key(number) for number in numbers]
        values = await kv.get_many(keys, timeout=LOADER_TIMEOUT_SECONDS)
        for number, key in zip(numbers, keys, strict=True):
            size += len(values[key] or b"")
            if not dataset.is_correct(number, values[key]):
                wrong.append(key.decode())
        await asyncio.sleep(0)  # An embedded store answers without yielding to the light client.
    if wrong:
        raise BenchmarkError(f"wrong or missing values: {len(wrong)}, starting at {wrong[0]}")
    return size
