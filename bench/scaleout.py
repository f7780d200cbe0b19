"""Measure how throughput scales with 3, 6 and 9 nodes, with one group per three nodes.

To emulate several machines on one, each node is limited to a share of a core with cgroups, which
requires root. The number of operations in flight grows in proportion to the nodes. This process
generates the load and has no CPU limit. Once a leader reaches its limit, CPU time per operation
determines the throughput. The benchmark prints that figure too, because other activity on the
machine barely affects it.

    python -m bench.scaleout
    python -m bench.scaleout --nodes 3 6 --share 0.2 --in-flight 150 500
"""

import argparse
import asyncio
import contextlib
import os
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random
from typing import Any, Final

from bench.cluster import Running, cluster
from bench.measuring import cpu_seconds, save
from shardkv import aio
from shardkv.process.event_loop import loop_factory

KEYS: Final = 5000
VALUE: Final = os.urandom(256)
WARM_SECONDS: Final = 2.0
PERIOD_MICROSECONDS: Final = 10_000
CPU_1: Final = Path("/sys/fs/cgroup/cpu")
CPU_2: Final = Path("/sys/fs/cgroup")


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", nargs="+", type=int, default=[3, 6, 9])
    parser.add_argument("--share", type=float, default=0.12, help="CPU limit per node, in cores")
    parser.add_argument("--in-flight", nargs="+", type=int, default=[150, 500])
    parser.add_argument("--seconds", type=float, default=8.0)
    parser.add_argument("--out", default="scaleout", help="name of the result file")
    options = parser.parse_args(arguments)
    rows: list[dict[str, Any]] = []
    for nodes in options.nodes:
        groups = max(1, nodes // 3)
        with (
            cluster("--nodes", str(nodes), "--groups", str(groups)) as running,
            held(running.pids, options.share),
            asyncio.Runner(loop_factory=loop_factory()) as runner,
        ):
            for in_flight in options.in_flight:
                for kind in ("puts", "gets"):
                    load = measured(running, in_flight * groups, kind, options.seconds)
                    row = {"nodes": nodes, "in_flight": in_flight, "kind": kind}
                    rows.append(row | runner.run(load))
                    shown(rows)
    save(options.out, options, rows=rows)


@contextlib.contextmanager
def held(pids: Sequence[int], share: float) -> Iterator[None]:
    """Limit each process to `share` of a core for the duration of the block."""
    is_first = (CPU_1 / "cpu.cfs_quota_us").exists()
    cages = [(CPU_1 if is_first else CPU_2) / f"shardkv-{os.getpid()}-{pid}" for pid in pids]
    quota = int(PERIOD_MICROSECONDS * share)
    try:
        for pid, cage in zip(pids, cages, strict=True):
            cage.mkdir()
            if is_first:
                (cage / "cpu.cfs_period_us").write_text(str(PERIOD_MICROSECONDS))
                (cage / "cpu.cfs_quota_us").write_text(str(quota))
            else:
                (cage / "cpu.max").write_text(f"{quota} {PERIOD_MICROSECONDS}")
            (cage / "cgroup.procs").write_text(str(pid))
    except OSError as error:
        sys.exit(f"cannot set cgroup CPU limits for the nodes (root is required): {error}")
    try:
        yield
    finally:
        parent = cages[0].parent / "cgroup.procs"
        for pid, cage in zip(pids, cages, strict=True):
            with contextlib.suppress(ProcessLookupError):
                parent.write_text(str(pid))
            cage.rmdir()


async def measured(running: Running, in_flight: int, kind: str, seconds: float) -> dict[str, Any]:
    """Measure throughput and CPU usage with `in_flight` concurrent operations."""
    done = 0

    async def client(rng: Random, until: float) -> None:
        nonlocal done
        while time.monotonic() < until:
            key = f"k/{rng.randrange(KEYS)}"
            if kind == "puts":
                await kv.put(key, VALUE, timeout=60)
            else:
                await kv.get(key, timeout=60)
            done += 1

    async def load(seconds: float) -> None:
        until = time.monotonic() + seconds
        await asyncio.gather(*(client(Random(number), until) for number in range(in_flight)))

    async with aio.connect(running.endpoints, timeout=60) as kv:
        await asyncio.gather(*(kv.put(f"k/{at}", VALUE, timeout=60) for at in range(KEYS)))
        await load(WARM_SECONDS)
        done, began = 0, time.monotonic()
        before = [cpu_seconds(pid) for pid in running.pids]
        await load(seconds)
        took = time.monotonic() - began
    spent = [cpu_seconds(pid) - then for pid, then in zip(running.pids, before, strict=True)]
    return {
        "rate": done / took,
        "shares": [one / took for one in spent],
        "microseconds": sum(spent) / done * 1e6,
    }


def shown(rows: Sequence[dict[str, Any]]) -> None:
    """Print the last row, and record its speedup over the smallest cluster under the same load."""
    row = rows[-1]
    alike = [r for r in rows if (r["in_flight"], r["kind"]) == (row["in_flight"], row["kind"])]
    row["gain"] = row["rate"] / alike[0]["rate"]
    shares = " ".join(f"{share:.0%}" for share in row["shares"])
    print(
        f"{row['nodes']} nodes, {row['in_flight']} in flight per group, {row['kind']}: "
        f"{row['rate']:,.0f}/s, speedup {row['gain']:.2f}; {row['microseconds']:.0f} µs of CPU "
        f"per operation; CPU usage by node: {shares}",
        flush=True,
    )


if __name__ == "__main__":
    main()
