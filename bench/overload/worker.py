"""A client process of the overload benchmark.

It reads a `Workload` and then commands from standard input, and answers each on standard output.
Every message is one line of JSON. A command names a method of `Client` and gives its arguments.
"""

import asyncio
import gc
import json
import resource
import sys
import time
from dataclasses import asdict, replace
from typing import Any, Final

import uvloop

import shardkv
from bench.overload.load import PATIENT_SECONDS, Attempt, OpenLoop, Phase, closed_loop
from bench.overload.pool import NO_VALUE, Pool
from bench.overload.workload import Workload
from shardkv import aio

TTL_SECONDS: Final = 5.0
"""The shortest TTL that a lock or lease can have, and so the easiest to lose."""
FILL_CALLERS: Final = 32
FILL_TRIES: Final = 10
FILL_RETRY_SECONDS: Final = 0.5
IDLE_CONNECTIONS: Final = 32
"""The most connections that an open-loop load inherits from earlier loads."""


class Holder:
    """Holds a lock and a lease."""

    def __init__(self, kv: aio.Store, prefix: str) -> None:
        self._kv = kv
        self._prefix = prefix
        self._acquired = asyncio.Event()
        self._ended = asyncio.Event()
        self._task = asyncio.create_task(self._hold())

    async def wait_until_held(self) -> None:
        acquired = asyncio.create_task(self._acquired.wait())
        done, _ = await asyncio.wait((acquired, self._task), return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()

    async def release(self) -> list[str]:
        """Return what was lost. The cluster is asked, since the client may not have noticed."""
        self._ended.set()
        return await self._task

    async def _hold(self) -> list[str]:
        lost, key = [], f"{self._prefix}lease"
        async with self._kv.lease(TTL_SECONDS) as lease:
            await lease.put(key, "held")
            try:
                async with self._kv.lock(f"{self._prefix}lock", ttl=TTL_SECONDS) as lock:
                    self._acquired.set()
                    await self._ended.wait()
                    await lock.put(f"{self._prefix}fenced", "held")
            except shardkv.LockLost:
                lost.append("lock")
            await self._ended.wait()
            if lease.lost.is_set() or await self._kv.get(key) is None:
                lost.append("lease")
        return lost


class Client:
    """Generates load, and holds a lock and a lease with `kv`, which is None for etcd."""

    def __init__(self, workload: Workload, kv: aio.Store | None) -> None:
        self._workload = workload
        self._kv = kv
        self._attempt, self._pool = self._sender(workload)
        self._holder: Holder | None = None

    def _sender(self, workload: Workload) -> tuple[Attempt, Pool | None]:
        if workload.interface == "python":
            assert self._kv is not None
            return _python_attempt(self._kv, workload), None
        # Imported late, because the Python client may come from a checkout with other internals.
        from bench.overload.requests import pooled

        return pooled(workload)

    async def fill(self) -> None:
        """Write every key, so that gets find values and the data does not grow later."""
        operation = "put" if self._workload.operation == "get" else self._workload.operation
        write, pool = self._sender(replace(self._workload, operation=operation))
        numbers = iter(range(self._workload.keys))

        async def write_key(number: int) -> None:
            for _ in range(FILL_TRIES):
                if (error := await write(number, PATIENT_SECONDS)) is None:
                    return
                await asyncio.sleep(FILL_RETRY_SECONDS)
            raise RuntimeError(f"could not write the keys before the measurement: {error}")

        async def caller() -> None:
            for number in numbers:
                await write_key(number)

        await write_key(0)  # Log in once before connecting many times.
        await asyncio.gather(*(caller() for _ in range(FILL_CALLERS)))
        if pool is not None:
            pool.shrink(0)

    async def hold(self) -> None:
        if self._kv is not None:
            self._holder = Holder(self._kv, self._workload.prefix)
            await self._holder.wait_until_held()

    async def release(self) -> list[str] | None:
        return None if self._holder is None else await self._holder.release()

    async def saturate(self, callers: int, seconds: float) -> dict[str, Any]:
        rate, errors = await closed_loop(self._attempt, callers, seconds, self._workload.timeout)
        return {"callers": callers, "per_second": rate, "errors": errors}

    async def reset(self, port: int) -> None:
        if self._pool is not None:
            self._pool.redirect(port)
            self._pool.shrink(IDLE_CONNECTIONS)
        gc.collect()

    async def offer(self, begin: float, phases: list[list[float]]) -> list[dict[str, Any]]:
        """Run an open-loop load from the `time.time()` value `begin`."""
        await asyncio.sleep(begin - time.time())
        load = OpenLoop(self._attempt, self._workload.timeout, self._workload.tries)
        return [asdict(tally) for tally in await load.run([Phase(*phase) for phase in phases])]


def _python_attempt(kv: aio.Store, workload: Workload) -> Attempt:
    value, operation = workload.value().encode(), workload.operation
    requests = [[key.encode() for key in workload.keys_of(n)] for n in range(workload.keys)]

    async def attempt(number: int, timeout: float) -> str | None:
        keys = requests[number % len(requests)]
        try:
            if operation == "put":
                await kv.put(keys[0], value, timeout=timeout)
            elif operation == "transaction":
                await kv.batch([shardkv.Put(key, value) for key in keys], timeout=timeout)
            elif await kv.get(keys[0], timeout=timeout) != value:
                return NO_VALUE
        except shardkv.ShardKVError as error:
            error.__traceback__ = None  # It would form a cycle with the request's future.
            return type(error).__name__
        return None

    return attempt


async def _serve() -> None:
    workload, kv = Workload(**json.loads(sys.stdin.readline())), None
    if workload.endpoints:
        kv = await aio.connect(
            workload.endpoints,
            timeout=PATIENT_SECONDS,
            tls=shardkv.TlsFiles(workload.ca) if workload.ca else None,
            user=workload.user,
            password=workload.password,
        )
    client = Client(workload, kv)
    while line := await asyncio.to_thread(sys.stdin.readline):
        method, *arguments = json.loads(line)
        print(json.dumps(await getattr(client, method)(*arguments)), flush=True)
    if kv is not None:
        await kv.aclose()


def main() -> None:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    gc.disable()  # A long collection would look like an outage. `Client.reset` collects instead.
    # Only the public API of `shardkv` is used, because it may come from an older checkout.
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_serve())
