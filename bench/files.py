"""Measure the throughput of a large file transfer and its effect on other clients.

    python -m bench.files [--mib 1024]

The cluster has three nodes and two groups, with fsync enabled. One client continuously puts small
values, first alone and then during the transfers. As a baseline, the benchmark measures the disk's
throughput for one process with a single fsync at the end. The nodes write each byte of the file at
least six times: to three Raft logs and three databases.
"""

import argparse
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import shardkv
from bench.cluster import Running, cluster
from bench.measuring import quantile, save

MIB: Final = 1 << 20


def _anonymous(pid: int | str) -> int:
    """Return a process's anonymous resident memory in MiB, which excludes mapped files."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("RssAnon"):
            return int(line.split()[1]) // 1024
    return 0


def _beside(kv: shardkv.Store, work: Callable[[], None]) -> tuple[float, list[float]]:
    """Run `work` while putting small values. Return its duration and each put's latency."""
    took: list[float] = []
    ended = threading.Event()

    def put() -> None:
        while not ended.wait(0.005):
            begun = time.perf_counter()
            kv.put(f"small/{len(took) % 100}", "x")
            took.append(time.perf_counter() - begun)

    thread = threading.Thread(target=put)
    thread.start()
    begun = time.perf_counter()
    try:
        work()
    finally:
        seconds = time.perf_counter() - begun
        ended.set()
        thread.join()
    return seconds, took


def disk(directory: Path, mib: int) -> float:
    """Return the disk's sequential write throughput for one process, in MiB/s."""
    data, path = os.urandom(MIB), directory / "disk"
    begun = time.perf_counter()
    with path.open("wb", buffering=0) as file:
        for _ in range(mib):
            file.write(data)
        os.fsync(file.fileno())
    seconds = time.perf_counter() - begun
    path.unlink()
    return mib / seconds


def _puts(took: list[float]) -> dict[str, float]:
    return {"put_p50_ms": quantile(took, 0.5) * 1e3, "put_p99_ms": quantile(took, 0.99) * 1e3}


def main(running: Running, mib: int) -> dict[str, dict[str, Any]]:
    """Return the measurements without a transfer, during a file write, and during a file read."""
    data = os.urandom(MIB)
    pids: list[int | str] = [*running.pids, "self"]
    with shardkv.connect(running.endpoints) as kv, shardkv.connect(running.endpoints) as other:

        def write() -> None:
            with kv.files.open("big", "wb") as file:
                for number in range(mib):
                    file.write(number.to_bytes(8, "big") + data[8:])

        def read() -> None:
            with kv.files.open("big") as file:
                for number in range(mib):
                    assert file.read(MIB)[:8] == number.to_bytes(8, "big")

        held = [_anonymous(pid) for pid in pids]
        _, alone = _beside(other, lambda: time.sleep(5))
        rows: dict[str, dict[str, Any]] = {"alone": _puts(alone)}
        print(
            "puts alone: p50 {put_p50_ms:.0f} ms, p99 {put_p99_ms:.0f} ms".format(**rows["alone"])
        )
        for name, work in (("write", write), ("read", read)):
            seconds, took = _beside(other, work)
            now = [_anonymous(pid) for pid in pids]
            grown = [new - old for new, old in zip(now, held, strict=True)]
            puts = _puts(took)
            rows[name] = {"mib_per_second": mib / seconds, "grown_mib": grown, **puts}
            print(
                f"{name}: {mib / seconds:.0f} MiB/s; concurrent puts: p50 "
                f"{puts['put_p50_ms']:.0f} ms, p99 {puts['put_p99_ms']:.0f} ms; memory growth "
                f"{', '.join(map(str, grown))} MiB (nodes, client)",
                flush=True,
            )
    return rows


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--out", default="files", help="name of the result file")
    chosen = parser.parse_args()
    with cluster("--groups", "2") as started:
        alone = disk(started.data, min(chosen.mib, 512))
        print(f"disk baseline: {alone:.0f} MiB/s")
        found = main(started, chosen.mib)
    save(chosen.out, chosen, disk_mib_per_second=alone, rows=found)
