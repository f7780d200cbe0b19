"""Measure what a continuous backup costs the nodes, how fresh it stays, and how fast it replays.

    python -m bench.backup [--seconds 15]

The cluster has three nodes and three groups, under `shardkv bench` with 100 puts in flight. Rates
on a shared machine vary by far more than a backup costs, so its cost is measured separately. The
backup process is stopped during one period of load, and then fetches that period's entries from
the idle nodes. Its steady cost is the nodes' additional CPU time while nothing is written.
"""

import argparse
import contextlib
import json
import os
import resource
import signal
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Final

from bench.cluster import PROGRAM, Running, cluster
from bench.measuring import cpu_seconds, memory_megabytes, save
from bench.stores import KEYS, VALUE_BYTES, run
from shardkv.cluster.backup.history import catalog
from shardkv.cluster.backup.history.targets import LocalTarget

IN_FLIGHT: Final = 100
EVERY_SECONDS: Final = 10


class Measurement:
    def __init__(self, running: Running, directory: Path, seconds: float) -> None:
        self.running, self.history, self.seconds = running, directory / "history", seconds
        self.address = ("--endpoints", ",".join(running.endpoints))

    def node_cpu(self) -> float:
        return sum(map(cpu_seconds, self.running.pids))

    def idle_cpu(self) -> float:
        """Return the nodes' CPU time per second over two intervals between points."""
        before = self.node_cpu()
        time.sleep(2 * EVERY_SECONDS)
        return (self.node_cpu() - before) / (2 * EVERY_SECONDS)

    def load_command(self, seconds: float) -> list[str]:
        return [
            *PROGRAM, "bench", "--no-fill", "--gets", "0", "--clients", str(IN_FLIGHT),
            "--keys", str(KEYS), "--size", str(VALUE_BYTES), "--seconds", str(seconds),
            "--prefix", "bench/", *self.address,
        ]  # fmt: skip

    def points(self) -> list[catalog.Point]:
        listed = catalog.list_series(LocalTarget(self.history)) if self.history.exists() else []
        return [point for series in listed for point in series.points]

    def wait_for_point(self) -> None:
        after, deadline = time.time(), time.monotonic() + 120
        while not any(point.time > after for point in self.points()):
            if time.monotonic() > deadline:
                raise RuntimeError("the backup makes no points")
            time.sleep(0.1)

    def cost(self, follower: int, idle_before: float) -> dict[str, float]:
        idle = self.idle_cpu()
        os.kill(follower, signal.SIGSTOP)
        before = self.node_cpu()
        run(self.load_command(self.seconds))
        loaded = self.node_cpu() - before
        time.sleep(3)  # The nodes finish writing their tables.
        before, began = self.node_cpu(), time.monotonic()
        os.kill(follower, signal.SIGCONT)
        self.wait_for_point()
        fetching = self.node_cpu() - before - idle_before * (time.monotonic() - began)
        steady = max(idle - idle_before, 0) * self.seconds
        return {"cpu_share": (fetching + steady) / loaded}

    def oldest_point_while_rebalancing(self) -> dict[str, float]:
        """Return the greatest age of the newest point while a group leaves under load."""
        ages = []
        with subprocess.Popen(
            self.load_command(2 * self.seconds), stdout=subprocess.DEVNULL
        ) as load:
            leave = [*PROGRAM, "ctl", "leave", "3", *self.address]
            time.sleep(EVERY_SECONDS - 2)  # The migration then overlaps with a point.
            with subprocess.Popen(leave, stdout=subprocess.DEVNULL):
                while load.poll() is None:
                    ages.append(time.time() - self.points()[-1].time + 1)  # Times are rounded up.
                    time.sleep(0.25)
        return {"point_age_max_seconds": max(ages)}

    def replay(self, follower: int) -> dict[str, float]:
        """Verify the history, in a process whose CPU time includes its startup."""
        self.wait_for_point()
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        command = [*PROGRAM, "backup", "verify", str(self.history), "--json"]
        peak = 0.0
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            while process.poll() is None:
                with contextlib.suppress(KeyError):  # The process has just exited.
                    peak = max(peak, memory_megabytes(process.pid))
                time.sleep(0.1)
            commands = sum(
                one["commands"] for one in json.loads(process.communicate()[0])["series"]
            )
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        cpu = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
        return {
            "commands": commands,
            "replay_per_cpu_second": commands / cpu,
            "replay_mb": peak,
            "follow_mb": memory_megabytes(follower, "VmHWM"),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=15.0, help="length of a period of load")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, cluster("--groups", "3") as running:
        measurement = Measurement(running, Path(directory), options.seconds)
        run(measurement.load_command(3))
        time.sleep(5)
        idle = measurement.idle_cpu()
        command = [*PROGRAM, "backup", str(measurement.history), "--follow", *measurement.address]
        with subprocess.Popen(command) as follower:
            try:
                measurement.wait_for_point()
                figures = measurement.cost(follower.pid, idle)
                replays = [measurement.replay(follower.pid)]
                figures |= measurement.oldest_point_while_rebalancing()
                run(measurement.load_command(2 * options.seconds))
                replays.append(measurement.replay(follower.pid))
            finally:
                follower.kill()
    for name, figure in [item for found in (figures, *replays) for item in found.items()]:
        print(f"{name:24}{figure:12.3f}")
    save("backup", options, **figures, replays=replays)


if __name__ == "__main__":
    main()
