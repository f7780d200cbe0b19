"""A client process of the large-data benchmark.

It reads its settings and then commands from standard input, and answers each on standard output.
Every message is one line of JSON. A command has a method of `Commands`, a time limit in seconds and
the method's arguments. The answer has the `result`, or an `error`.
"""

import asyncio
import json
import os
import sys
from random import Random
from typing import Any

import uvloop

from bench.builds import BenchmarkError
from bench.large_data import clients
from bench.large_data.dataset import Dataset
from shardkv import aio


class Commands:
    def __init__(self, store: clients.Store, dataset: Dataset, method: str) -> None:
        self._store = store
        self._dataset = dataset
        self._loader = clients.Loader(store, dataset, method, Random(1))
        self._light = clients.LightClient(store)
        self._background: dict[str, tuple[asyncio.Event, asyncio.Task[Any]]] = {}

    async def warm_up(self) -> None:
        await self._light.call(0)
        await self._light.call(1)

    async def start_light(self) -> None:
        stop = asyncio.Event()
        self._background["light"] = stop, asyncio.create_task(self._light.run(stop))

    async def start_writes(self, bytes_per_second: float) -> None:
        stop = asyncio.Event()
        writes = self._loader.write_steadily(bytes_per_second, stop)
        self._background["writes"] = stop, asyncio.create_task(writes)

    async def stop(self, name: str) -> Any:
        stop, task = self._background.pop(name)
        stop.set()
        return await task

    async def take_counters(self) -> dict[str, Any]:
        return self._loader.take_counters()

    async def write_all(self, is_shuffled: bool, batches_in_flight: int) -> None:
        await self._loader.write_all(is_shuffled, batches_in_flight)

    async def delete_prefix(self) -> int:
        assert isinstance(self._store, aio.Store)
        return await clients.delete_prefix(self._store, self._dataset)

    async def expire(self) -> int:
        assert isinstance(self._store, aio.Store)
        return await clients.expire(self._store, self._dataset)

    async def read_copy(self, endpoints: list[str]) -> int:
        async with _connect_to_cluster(endpoints) as copy:
            return await clients.read_all(copy, self._dataset)

    async def read_all(self) -> int:
        assert isinstance(self._store, aio.Store)
        return await clients.read_all(self._store, self._dataset)


def _connect_to_cluster(endpoints: list[str]) -> "aio.Opening":
    """Take the endpoints from the environment, because only then do the TLS variables apply."""
    os.environ["SHARDKV_ENDPOINTS"] = ",".join(endpoints)
    return aio.connect()


async def _connect(settings: dict[str, Any]) -> clients.Store:
    if "endpoints" in settings:
        return await _connect_to_cluster(settings["endpoints"])
    if "directory" in settings:
        return await aio.open(settings["directory"])
    # Imported late, because the Python client may come from a checkout with other internals.
    from bench.large_data.etcd_client import EtcdClient

    return EtcdClient(settings["etcd_port"])


async def _serve() -> None:
    settings = json.loads(sys.stdin.readline())
    dataset = Dataset(settings["keys"], settings["value_bytes"])
    commands = Commands(await _connect(settings), dataset, settings["method"])
    while line := await asyncio.to_thread(sys.stdin.readline):
        method, seconds, *arguments = json.loads(line)
        try:
            async with asyncio.timeout(seconds):
                answer = {"result": await getattr(commands, method)(*arguments)}
        except (BenchmarkError, *clients.CALL_ERRORS) as error:
            answer = {"error": str(error)}
        except TimeoutError:
            answer = {"error": f"timed out after {seconds:.0f} s"}
        print(json.dumps(answer), flush=True)


def main() -> None:
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_serve())
