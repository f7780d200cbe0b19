"""The workloads of the ledger. Each is one row, and its figures are totals for one run.

Each action first runs once without being counted, which opens the sessions.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from shardkv import Put
from shardkv.store.async_store import AsyncStore

VALUE = bytes(100)
KEYS = [f"many/{number:04}" for number in range(1_000)]
ROWS = dict.fromkeys(KEYS, VALUE)
TIMES = 50
CLIENTS = 32


class Setting(NamedTuple):
    """What a workload runs on."""

    kv: AsyncStore
    key: str
    near: str  # in another shard of the same group
    far: str  # in the other group
    clients: list[AsyncStore]  # connected clients in other processes
    connect: Callable[[], AsyncStore]
    directory: Path


Action = Callable[[Setting], Awaitable[object]]


class Workload(NamedTuple):
    action: Action
    times: int = 1
    prepare: Action | None = None  # runs before the warm-up and again after it; not counted
    clients: int = 0


async def fill(on: Setting) -> None:
    await on.kv.put_many(ROWS)


async def put_with_ttl(on: Setting) -> None:
    await on.kv.put(on.key, VALUE, ttl=600)


async def put_and_delete(on: Setting) -> None:
    await on.kv.put(on.key, VALUE)
    await on.kv.delete(on.key)


async def put_once(on: Setting) -> None:
    await on.kv.put(
        on.key, VALUE, idempotency_key=f"request {asyncio.get_running_loop().time():.6f}"
    )


async def swap(kv: AsyncStore, one: str, other: str) -> None:
    async def body(t):
        t[one], t[other] = await t[other], await t[one]

    await kv.transact(body)


async def lock(kv: AsyncStore) -> None:
    async with kv.lock("job"):
        pass


async def fenced_puts(on: Setting, key: str) -> None:
    async with on.kv.lock(on.key):
        for _ in range(TIMES):
            await on.kv.put(key, VALUE)


async def contended_locks(on: Setting) -> None:
    await asyncio.gather(*map(lock, on.clients))


async def lease(on: Setting) -> None:
    async with on.kv.lease() as held:
        await held.put("leased", VALUE)


async def watched_puts(on: Setting) -> None:
    async with on.kv.watch("watched/") as changes:
        for _ in range(TIMES):
            await on.kv.put("watched/key", VALUE)
            await anext(changes)


async def listing(kv: AsyncStore, prefix: str, expected: int) -> None:
    assert len([entry async for entry in kv.list(prefix, values=True)]) == expected


async def export(on: Setting) -> None:
    await on.kv.export_file(on.directory / "keys.jsonl", "many/", overwrite=True)


async def fill_and_export(on: Setting) -> None:
    await fill(on)
    await export(on)


async def write_csv(on: Setting) -> None:
    lines = ["key,value", *[f"{key},{'v' * len(VALUE)}" for key in KEYS]]
    (on.directory / "keys.csv").write_text("\n".join(lines) + "\n")


async def write_and_read_file(on: Setting) -> None:
    async with on.kv.files.open("file", "wb") as upload:
        await upload.write(bytes(2**21))
    async with on.kv.files.open("file", "rb") as download:
        assert len(await download.read()) == 2**21


async def pipelined(call: Callable[[str], Awaitable[object]]) -> None:
    keys = iter(KEYS)
    await asyncio.gather(*[_each(call, keys) for _ in range(100)])


async def independent(on: Setting, call: Callable[[AsyncStore, str], Awaitable[object]]) -> None:
    """Let each client have one call in flight, as the worker processes of a web server do."""

    async def work(kv: AsyncStore, key: str) -> None:
        await _each(lambda key: call(kv, key), [key] * 20)

    await asyncio.gather(*map(work, on.clients, KEYS, strict=False))


async def _each(call: Callable[[str], Awaitable[object]], keys: Iterable[str]) -> None:
    for key in keys:
        await call(key)


async def every_kind_of_write(kv: AsyncStore, key: str, far: str) -> None:
    await kv.put(key, VALUE)
    await kv.put(key, VALUE, ttl=600)
    await kv.batch([Put(key, VALUE)])
    await kv.batch([Put(key, VALUE), Put(far, VALUE)])


def _repeated(action: Action, prepare: Action | None = None) -> Workload:
    return Workload(action, TIMES, prepare)


CLUSTER: dict[str, Workload] = {
    "get": _repeated(lambda on: on.kv.get(on.key)),
    "put": _repeated(lambda on: on.kv.put(on.key, VALUE)),
    "append": _repeated(lambda on: on.kv.append(on.key, b"x")),
    "add": _repeated(lambda on: on.kv.add("counter", 1)),
    "put and delete": _repeated(put_and_delete),
    "put with an idempotency key": _repeated(put_once),
    "put with a TTL": _repeated(put_with_ttl),
    "get with its TTL": _repeated(lambda on: on.kv.get_with_ttl(on.key), put_with_ttl),
    "expire": _repeated(lambda on: on.kv.expire(on.key, 600)),
    "txn in one group": _repeated(
        lambda on: on.kv.txn([], [Put(on.key, VALUE), Put(on.near, VALUE)])
    ),
    "txn across groups": _repeated(
        lambda on: on.kv.txn([], [Put(on.key, VALUE), Put(on.far, VALUE)])
    ),
    "transact in one group": _repeated(lambda on: swap(on.kv, on.key, on.near)),
    "transact across groups": _repeated(lambda on: swap(on.kv, on.key, on.far)),
    "snapshot across groups": _repeated(lambda on: on.kv.snapshot([on.key, on.far])),
    "lock and release": _repeated(lambda on: lock(on.kv)),
    "lock and release by 5 clients": Workload(contended_locks, 10, clients=5),
    f"{TIMES} puts under a lock of their group": Workload(lambda on: fenced_puts(on, on.near)),
    f"{TIMES} puts under a lock of another group": Workload(lambda on: fenced_puts(on, on.far)),
    "lease with one key": _repeated(lease),
    f"watch {TIMES} puts": Workload(watched_puts),
    "list 10 keys": Workload(lambda on: listing(on.kv, "many/000", 10), 20, fill),
    "list 1,000 keys": Workload(lambda on: listing(on.kv, "many/", 1_000), prepare=fill),
    "count 1,000 keys": Workload(lambda on: on.kv.count("many/"), prepare=fill),
    "get_many of 1,000 keys": Workload(lambda on: on.kv.get_many(KEYS), prepare=fill),
    "put_many of 1,000 keys": Workload(fill),
    "delete_many of 1,000 keys": Workload(lambda on: on.kv.delete_many(KEYS), prepare=fill),
    "delete_prefix of 1,000 keys": Workload(lambda on: on.kv.delete_prefix("many/"), prepare=fill),
    "export 1,000 keys": Workload(export, prepare=fill),
    "import 1,000 exported keys": Workload(
        lambda on: on.kv.import_file(on.directory / "keys.jsonl"), prepare=fill_and_export
    ),
    "import 1,000 CSV rows": Workload(
        lambda on: on.kv.import_file(on.directory / "keys.csv"), prepare=write_csv
    ),
    "write and read a file of 2 MiB": Workload(write_and_read_file),
    "1,000 gets, 100 in flight": Workload(lambda on: pipelined(on.kv.get), prepare=fill),
    "1,000 puts, 100 in flight": Workload(lambda on: pipelined(lambda key: on.kv.put(key, VALUE))),
    f"20 gets by each of {CLIENTS} clients": Workload(
        lambda on: independent(on, AsyncStore.get), clients=CLIENTS
    ),
    f"20 puts by each of {CLIENTS} clients": Workload(
        lambda on: independent(on, lambda kv, key: kv.put(key, VALUE)), clients=CLIENTS
    ),
    "a new client's first write of each kind": Workload(
        lambda on: every_kind_of_write(on.connect(), on.key, on.far), 10
    ),
}
