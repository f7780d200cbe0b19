"""Measure the overhead of 1, 10 and 100 idle Raft groups on three nodes.

There is no client load. CPU time and memory come from the kernel, and the frame and message counts
come from the nodes' metrics. Set `BENCH_PORT` to use other ports.

    python -m bench.groups                       # 10 seconds per group count
    python -m bench.groups --groups 1 100 --seconds 30
"""

import argparse
import time
from collections.abc import Sequence
from typing import Any, Final

from bench.cluster import Running, cluster
from bench.measuring import cpu_seconds, memory_megabytes, save

SETTLE_SECONDS: Final = 5.0
SHARDS: Final = 128
"""Enough shards for every group to own at least one."""
FRAMES, MESSAGES = "shardkv_raft_frames_sent_total", "shardkv_raft_messages_sent_total"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--groups", nargs="+", type=int, default=[1, 10, 100])
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--out", default="groups", help="name of the result file")
    options = parser.parse_args(arguments)
    rows = []
    for groups in options.groups:
        begun = time.monotonic()
        with cluster("--groups", str(groups), "--shards", str(SHARDS)) as running:
            started = time.monotonic() - begun
            time.sleep(SETTLE_SECONDS)
            rows.append(
                {"groups": groups, "started_seconds": started, "nodes": idle(running, options)}
            )
        shown(rows[-1])
    save(options.out, options, rows=rows)


def idle(running: Running, options: argparse.Namespace) -> list[dict[str, float]]:
    """Return each node's CPU usage, frames and messages sent per second, and memory.

    The CPU usage includes the nodes' health checks but not this benchmark's metric scrapes.
    """
    nodes = range(len(running.pids))

    def sent() -> list[tuple[float, float]]:
        return [(running.metric(n, FRAMES), running.metric(n, MESSAGES)) for n in nodes]

    def spent() -> list[float]:
        return [cpu_seconds(running.pid(n)) for n in nodes]

    # Scrape before the first CPU reading and after the last, so that scrapes are not counted.
    sent_before, spent_before = sent(), spent()
    time.sleep(options.seconds)
    spent_after, sent_after = spent(), sent()
    return [
        {
            "cpu_share": (spent_after[n] - spent_before[n]) / options.seconds,
            "frames_per_second": (sent_after[n][0] - sent_before[n][0]) / options.seconds,
            "messages_per_second": (sent_after[n][1] - sent_before[n][1]) / options.seconds,
            "anonymous_mb": memory_megabytes(running.pid(n)),
        }
        for n in nodes
    ]


def shown(row: dict[str, Any]) -> None:
    nodes = row["nodes"]
    print(f"{row['groups']} groups, started in {row['started_seconds']:.1f} s; per node:")
    for title, name, form in (
        ("CPU, share of a core", "cpu_share", "{:.2%}"),
        ("frames sent/s", "frames_per_second", "{:.0f}"),
        ("messages sent/s", "messages_per_second", "{:.0f}"),
        ("anonymous memory, MB", "anonymous_mb", "{:.0f}"),
    ):
        print(f"  {title:22} {', '.join(form.format(node[name]) for node in nodes)}", flush=True)


if __name__ == "__main__":
    main()
