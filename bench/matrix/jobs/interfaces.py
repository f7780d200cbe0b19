"""The same keys through asyncio, HTTP, gRPC and watches."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from typing import Final

from bench.matrix.clients.base import StoreClient
from bench.matrix.dataset import PREFIX, Dataset
from bench.matrix.job import Jobs, Steps, Timed, expect
from bench.matrix.jobs.keys import LOAD, expect_changes

JOBS: Final = Jobs[StoreClient](LOAD)


@JOBS.add("asyncio, 100 tasks, put")
def concurrent_puts(store: StoreClient, data: Dataset) -> Steps:
    with asyncio.Runner() as runner, store.for_asyncio(runner) as client:

        def call() -> None:
            value = data.new_value()
            keys = [data.pick() for _ in range(1000)]
            data.changed = dict.fromkeys(keys, value)
            data.values.update(data.changed)
            runner.run(_in_tasks(100, keys, lambda key: client.put(key, value)))

        yield Timed(call, 1000)
    expect_changes(store, data)


@JOBS.add("asyncio, 100 tasks, get")
def concurrent_gets(store: StoreClient, data: Dataset) -> Steps:
    return _asyncio_gets(store, data, tasks=100, gets=1000)


@JOBS.add("asyncio, 1 task, get")
def sequential_gets(store: StoreClient, data: Dataset) -> Steps:
    return _asyncio_gets(store, data, tasks=1, gets=100)


def _asyncio_gets(store: StoreClient, data: Dataset, tasks: int, gets: int) -> Steps:
    with asyncio.Runner() as runner, store.for_asyncio(runner) as client:

        def call() -> dict[str, bytes | None]:
            return runner.run(_in_tasks(tasks, [data.pick() for _ in range(gets)], client.get))

        found = yield Timed(call, gets)
    expect(found, {key: data.values[key] for key in found})


async def _in_tasks[T](
    tasks: int, keys: Sequence[str], call: Callable[[str], Awaitable[T]]
) -> dict[str, T]:
    results = {}

    async def work(own: Sequence[str]) -> None:
        for key in own:
            results[key] = await call(key)

    await asyncio.gather(*(work(keys[task::tasks]) for task in range(tasks)))
    return results


@JOBS.add("HTTP listing, per key")
def http_listing(store: StoreClient, data: Dataset) -> Steps:
    api = store.network_api()
    yield Timed(lambda: expect(api.http_list(PREFIX), data.size), data.size)


@JOBS.add("gRPC put")
def grpc_put(store: StoreClient, data: Dataset) -> Steps:
    api = store.network_api()
    yield Timed(lambda: api.grpc_put(*data.change_one()))
    expect_changes(store, data)


@JOBS.add("gRPC get")
def grpc_get(store: StoreClient, data: Dataset) -> Steps:
    api = store.network_api()
    key, value = yield Timed(lambda: (key := data.pick(), api.grpc_get(key)))
    expect(value, data.values[key])


@JOBS.add("gRPC listing, per key")
def grpc_listing(store: StoreClient, data: Dataset) -> Steps:
    api = store.network_api()
    yield Timed(lambda: expect(api.grpc_list(PREFIX), data.size), data.size)


@JOBS.add("watch, put until seen by 1")
def one_watcher(store: StoreClient, data: Dataset) -> Steps:
    return _put_until_seen(store, data, watchers=1)


@JOBS.add("watch, put until seen by 100")
def many_watchers(store: StoreClient, data: Dataset) -> Steps:
    return _put_until_seen(store, data, watchers=100)


def _put_until_seen(store: StoreClient, data: Dataset, watchers: int) -> Steps:
    prefix, numbers, value = f"w/{watchers}/", itertools.count(), data.new_value()
    with ExitStack() as stack:
        watches = [stack.enter_context(store.watch(prefix)) for _ in range(watchers)]

        def call() -> None:
            store.put(key := f"{prefix}{next(numbers)}", value)
            expect([next(watch) for watch in watches], [key.encode()] * watchers)

        yield Timed(call)


@JOBS.add("watch of a put_many, per key", once=True)
def watch_bulk_write(store: StoreClient, data: Dataset) -> Steps:
    values = dict.fromkeys((f"v/{n}" for n in range(data.bulk_size // 10)), data.new_value())
    with store.watch("v/") as watch:

        def call() -> list[bytes]:
            store.put_many(values)
            return [next(watch) for _ in values]

        seen = yield Timed(call, len(values))
    expect(sorted(map(bytes.decode, seen)), sorted(values))


@JOBS.add("watch of existing keys, per key")
def watch_existing(store: StoreClient, data: Dataset) -> Steps:
    def call() -> list[bytes]:
        with store.watch(PREFIX, existing=True) as watch:
            return [next(watch) for _ in range(data.size)]

    with store.watch(PREFIX):  # A store without watches refuses here, before the measurement.
        pass
    seen = yield Timed(call, data.size)
    expect(sorted(map(bytes.decode, seen)), data.keys)
