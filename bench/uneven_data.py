"""Measure how soon shards move off a group that holds all the data, with default settings.

Five nodes run five groups. The benchmark fills the shards of one group through hash tags, and then
waits for the configuration that moves some of them and for the end of the migration. Both times are
counted from the last write. It fails if nothing has moved after five minutes.

    python -m bench.uneven_data                    # 1.2 GB; needs 10 GB of free disk space
"""

import argparse
import asyncio
import os
import time
from collections.abc import Iterator, Sequence
from itertools import count, cycle, islice
from random import Random
from typing import Any, Final

from bench.cluster import Running, cluster
from bench.growth import MEGABYTE, on_the_loop
from bench.measuring import save
from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.types import ShardConfig
from shardkv import aio
from shardkv.client.discovery import find_cluster
from shardkv.cluster.admin.operator import Operator
from shardkv.common.routing import SlotRouting
from shardkv.protocol.admin import leader_of

FULL_GROUP: Final = GroupId(1)
IN_FLIGHT: Final = 32
MOVE_SECONDS_MAX: Final = 300.0
POLL_SECONDS: Final = 0.5


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--megabytes", type=int, default=1200)
    parser.add_argument("--value-bytes", type=int, default=50_000)
    parser.add_argument("--out", help="name of a result file; by default, none is written")
    options = parser.parse_args(arguments)
    with cluster("--nodes", "5", "--groups", "5") as running:
        row = on_the_loop(measure(running, options.megabytes, options.value_bytes))
    print(", ".join(f"{name}: {value:.0f}" for name, value in row.items()))
    if options.out:
        save(options.out, options, rows=[row])


async def measure(running: Running, megabytes: int, value_bytes: int) -> dict[str, Any]:
    found = await find_cluster(list(running.endpoints), timeout=30)
    transport = GrpcTransport(found.cluster, "bench")
    control = ControllerClient(transport, [Address(one) for one in running.endpoints], Random(1))
    try:
        view = await control.newest()
        before, began = view.config, time.monotonic()
        await fill(
            running, islice(keys_of(before), int(megabytes * MEGABYTE) // value_bytes), value_bytes
        )
        filled = time.monotonic()
        async with asyncio.timeout(MOVE_SECONDS_MAX):
            while (after := (await control.newest()).config).shards == before.shards:  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
            planned = time.monotonic()
            operator = Operator(transport, view.directory.client_addresses())
            while not await has_migrated(operator, after):  # noqa: ASYNC110 - nothing announces it
                await asyncio.sleep(POLL_SECONDS)
    finally:
        await control.close()
        await transport.close()
    return {
        "seconds of writing": filled - began,
        "seconds until the plan": planned - filled,
        "seconds until migrated": time.monotonic() - filled,
        "full shards": len(before.shards_of(FULL_GROUP)),
        "shards moved": sum(a != b for a, b in zip(before.shards, after.shards, strict=True)),
    }


def keys_of(config: ShardConfig) -> Iterator[bytes]:
    """Yield keys that are spread evenly over the shards of `FULL_GROUP`."""
    shard_of = SlotRouting(len(config.shards))
    tags = [
        next(tag for number in count() if shard_of(tag := b"{%d}" % number) == shard)
        for shard in config.shards_of(FULL_GROUP)
    ]
    return (b"%s%08d" % (tag, number) for number, tag in enumerate(cycle(tags)))


async def fill(running: Running, keys: Iterator[bytes], value_bytes: int) -> None:
    async with aio.connect(running.endpoints, timeout=120) as kv:

        async def write() -> None:
            for key in keys:
                await kv.put(key, os.urandom(value_bytes))

        await asyncio.gather(*[write() for _ in range(IN_FLIGHT)])


async def has_migrated(operator: Operator, config: ShardConfig) -> bool:
    """Return whether every group has applied `config` and has no shard arriving or leaving."""
    seen = await operator.observe()
    leaders = [leader_of(gid, seen) for gid in config.groups]
    return all(
        found is not None
        and found[1].config_number >= config.number
        and all(shard.phase == "serving" for shard in found[1].shards)
        for found in leaders
    )


if __name__ == "__main__":
    main()
