"""Compare transactions with plain puts and with etcd, and measure fairness on hot keys.

The shardkv cluster has three nodes and two groups, with fsync enabled. Each round measures all
loads in sequence from one client process with the given number of concurrent callers, and ratios
are computed within a round. A transaction checks that two keys exist and writes 256 bytes to each.
etcd, which has a single Raft group, receives the same transaction at its leader.

In the hot-key loads, each caller repeatedly transfers money between two of ten accounts. One load
uses `txn` with a check and two additions. The other uses `transact`, which reads first and retries
on a conflict.

    python -m bench.transactions --rounds 5 --seconds 2
"""

import argparse
import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from random import Random
from typing import Any, Final

from bench.cluster import Running, cluster
from bench.growth import on_the_loop
from bench.measuring import cpu_seconds, median, quantile, save
from bench.peers import etcd
from raft.types import GroupId
from shardkv import aio
from shardkv.cli.bench import ValueGenerator, Workload, fill
from shardkv.client.txn.optimistic import Transaction
from shardkv.common.routing import SlotRouting
from shardkv.common.transactions import Add, AtLeast, TxnResult, Version
from shardkv.common.types import Put
from shardkv.errors import CheckFailed
from shardkv.store.async_store import AsyncStore

ACCOUNTS: Final = 10
OPENING: Final = 1_000_000
HOT_CLIENTS: Final = 100

PUT: Final = "put"
ONE_GROUP: Final = "in one group"
TWO_GROUPS: Final = "over two groups"
ETCD: Final = "etcd"

Act = Callable[[Random], Awaitable[object]]


async def measured(
    act: Act, clients: int, seconds: float, pids: Mapping[str, int]
) -> dict[str, Any]:
    """Run `act` in `clients` closed loops, and return throughput, latency and CPU time."""
    took: list[list[float]] = [[] for _ in range(clients)]
    used = {name: cpu_seconds(pid) for name, pid in pids.items()}
    own_used = time.process_time()
    begun = time.perf_counter()

    async def call(own: list[float], rng: Random) -> None:
        while (start := time.perf_counter()) < begun + seconds:
            await act(rng)
            own.append(time.perf_counter() - start)

    await asyncio.gather(*[call(own, Random(number)) for number, own in enumerate(took)])
    spent = time.perf_counter() - begun
    cpu = {name: cpu_seconds(pid) - used[name] for name, pid in pids.items()}
    cpu["client"] = time.process_time() - own_used
    every = [one for own in took for one in own]
    return {
        "per_second": len(every) / spent,
        "p50_ms": quantile(every, 0.5) * 1000,
        "p99_ms": quantile(every, 0.99) * 1000,
        "longest_ms": max(every) * 1000,
        "least_of_one": min(map(len, took)),
        "most_of_one": max(map(len, took)),
        "cpu_us": {name: each / len(every) * 1e6 for name, each in cpu.items()},
    }


async def loads(kv: AsyncStore, load: Workload) -> dict[str, Act]:
    """Write the initial keys, and return the operation of each load by name."""
    await fill(kv, load, Random(0))
    draw = ValueGenerator(Random(1), load.value_bytes).next_value
    assert kv._internals.config is not None
    config, routing = kv._internals.config, SlotRouting(len(kv._internals.config.shards))
    by_group: dict[GroupId, list[bytes]] = {}
    for number in range(load.keys):
        key = b"%s%d" % (load.prefix, number)
        by_group.setdefault(config.owner(routing(key)), []).append(key)
    one, two = list(by_group.values())
    accounts = [f"account {number}" for number in range(ACCOUNTS)]
    for account in accounts:
        await kv.put(account, str(OPENING))

    async def put(rng: Random) -> None:
        await kv.put(rng.choice(one), draw())

    async def both(first: bytes, second: bytes) -> TxnResult:
        return await kv.txn(
            [Version(first), Version(second)], [Put(first, draw()), Put(second, draw())]
        )

    async def in_one_group(rng: Random) -> None:
        await both(rng.choice(one), rng.choice(one))

    async def over_two_groups(rng: Random) -> None:
        await both(rng.choice(one), rng.choice(two))

    async def transfer(rng: Random) -> None:
        source, target = rng.sample(accounts, 2)
        with suppress(CheckFailed):
            await kv.txn([AtLeast(source, 5)], [Add(source, -5), Add(target, 5)], timeout=60)

    async def function(rng: Random) -> None:
        source, target = rng.sample(accounts, 2)

        async def move(t: Transaction) -> None:
            left, right = int(await t[source] or 0), int(await t[target] or 0)
            t[source], t[target] = str(left - 5), str(right + 5)

        await kv.transact(move, timeout=60)

    return {
        PUT: put,
        ONE_GROUP: in_one_group,
        TWO_GROUPS: over_two_groups,
        "hot accounts, txn": transfer,
        "hot accounts, transact": function,
    }


async def run(
    options: argparse.Namespace, running: Running, peer: etcd.GoClient | None
) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = []
    load = Workload(clients=1, seconds=options.seconds, value_bytes=options.size)
    pids = {f"n{number + 1}": pid for number, pid in enumerate(running.pids)}
    async with aio.connect(",".join(running.endpoints)) as kv:
        acts = await loads(kv, load)
        for act in acts.values():  # Open sessions and wait for the transaction feature level.
            await measured(act, 10, 0.5, pids)
        for clients in options.clients:
            seen: dict[str, list[dict[str, Any]]] = {}
            for _ in range(options.rounds):
                for name, act in acts.items():
                    if clients == HOT_CLIENTS or not name.startswith("hot"):
                        found = await measured(act, clients, options.seconds, pids)
                        seen.setdefault(name, []).append(found)
                if peer is not None:
                    theirs = Workload(
                        clients=clients, seconds=options.seconds, value_bytes=options.size
                    )
                    found = await asyncio.to_thread(peer.with_cpu, theirs)
                    seen.setdefault(ETCD, []).append(found)
            print(f"\n{clients} clients")
            for name, rounds in seen.items():
                rows.append({"load": name, "clients": clients, "rounds": rounds})
                print(summarize(name, rounds, seen[PUT]), flush=True)
        sums = await kv.snapshot([f"account {number}" for number in range(ACCOUNTS)])
        assert sum(int(row.value or 0) for row in sums.values()) == ACCOUNTS * OPENING
    return rows


def summarize(name: str, rounds: list[dict[str, Any]], puts: list[dict[str, Any]]) -> str:
    """Format a result line. The ratios to plain puts are medians over the rounds."""

    def ratio(what: str) -> float:
        return median(mine[what] / put[what] for mine, put in zip(rounds, puts, strict=True))

    def middle(what: str) -> float:
        return median(one[what] for one in rounds)

    cpu = median(sum(one["cpu_us"].values()) for one in rounds)
    line = (
        f"  {name:23} {middle('per_second'):8,.0f}/s ({ratio('per_second'):.2f} of puts)"
        f"  p50 {middle('p50_ms'):6.2f} ms ({ratio('p50_ms'):.2f}x)  p99 {middle('p99_ms'):7.2f} ms"
        f"  {cpu:5.0f} us of CPU"
    )
    if name == ETCD:
        return line
    return (
        f"{line}  max {middle('longest_ms'):6.0f} ms  {middle('least_of_one'):.0f} to "
        f"{middle('most_of_one'):.0f} operations per client"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--clients", nargs="+", type=int, default=[1, 10, 100])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.0, help="length of each measurement")
    parser.add_argument("--size", type=int, default=256, help="value size in bytes")
    parser.add_argument("--out", default="transactions", help="name of the result file")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        running = stack.enter_context(cluster("--groups", "2"))
        peer = None
        if not etcd.missing():
            there = stack.enter_context(etcd.started())
            there.fill(Workload(clients=64, seconds=1, value_bytes=options.size))
            peer = there.asked("transactions")
        rows = on_the_loop(run(options, running, peer))
    save(options.out, options, rows=rows, **etcd.versions())


if __name__ == "__main__":
    main()
