"""The steps of the benchmark, and the measurements that surround each of them."""

import argparse
import contextlib
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench.builds import BenchmarkError
from bench.large_data.dataset import PREFIX
from bench.large_data.deployment import Deployment
from bench.large_data.figures import DISK_RATIO_MAX
from bench.large_data.nodes import Nodes, is_balanced, name_of
from bench.large_data.usage import Usage, disk_bytes, sample_process
from bench.measuring import cpu_seconds
from bench.overload.monitors import MEMORY_INTERVAL_SECONDS, repeating

type Result = dict[str, Any]

STEPS_WITH_WRITES: Final = ("restart", "replace", "add", "backup", "export", "expire", "delete")
STEPS: Final = {
    "shardkv": ("load", "overwrite", "idle", *STEPS_WITH_WRITES, "read", "restore"),
    "etcd": ("load", "overwrite"),
    "embedded": ("load", "overwrite", "idle", "delete", "read"),
}
"""The steps of each system, in the order in which they run."""
ETCD_BATCHES: Final = 4
"""On two cores, etcd loads more slowly with 1, 2 or 8 batches in flight."""
WRITE_MB_PER_SECOND: Final = 5.0
DOWN_SECONDS: Final = 60.0
IDLE_SECONDS: Final = 120.0
POLL_SECONDS: Final = 0.5
BACKUP_MIB_PER_SECOND: Final = 1000
"""High enough to measure the cluster instead of the limit."""


class Experiment:
    """Runs steps on one deployment.

    A step returns its own figures. `bytes` is the data that it processed, unless that is what the
    loader stored. `seconds` replaces its total time if that includes a fixed wait.
    """

    def __init__(self, deployment: Deployment, options: argparse.Namespace) -> None:
        self._deployment = deployment
        self._options = options
        self._live_bytes: int = options.megabytes * 10**6
        self._deadline = 0.0

    def run(self, steps: Sequence[str]) -> Iterator[tuple[str, Result]]:
        """Yield each step's result as it ends. A failed step has an `error`."""
        for name, action in self._actions(steps):
            result: Result = {}
            with _recording_failure(result):
                self._measure(name, action, result)
            yield name, result
            if name == "load" and "error" in result:
                return  # The other steps' figures would refer to data that is not there.

    def _actions(self, steps: Sequence[str]) -> Iterator[tuple[str, Callable[[], Result]]]:
        for step in steps:
            if step == "overwrite":
                for number in range(1, self._options.passes + 1):
                    yield f"overwrite {number}", partial(self._overwrite, number % 2 == 1)
            else:
                yield step, getattr(self, f"_{step}")

    def _measure(self, name: str, action: Callable[[], Result], result: Result) -> None:
        deployment = self._deployment
        loader, light = deployment.loader, deployment.light
        events_before, loader_cpu = deployment.events(), cpu_seconds(loader.pid)
        light.run("start_light")
        usage, began = Usage(deployment.pids, time.monotonic), time.monotonic()
        self._deadline = began + self._options.step_seconds
        with repeating([usage.sample], MEMORY_INTERVAL_SECONDS):
            if name in STEPS_WITH_WRITES:
                loader.run("start_writes", self._options.write_rate * 1e6)
            with _recording_failure(result):
                result.update(action())
            result.setdefault("seconds", time.monotonic() - began)
            # Not in a `finally`: Ctrl-C also ends the loader, whose failure would hide it.
            if name in STEPS_WITH_WRITES:
                with _recording_failure(result):
                    loader.run("stop", "writes")
        usage.sample()
        result["total_seconds"] = time.monotonic() - began
        counters = light.run("stop", "light") | loader.run("take_counters")
        gigabyte_times = counters.pop("gigabyte_times")
        if name == "load":
            result["gigabytes"] = usage.intervals(gigabyte_times)
        events = deployment.events() - events_before
        for event in ("elections", "planned_transfers", "snapshots"):
            result[event] = events[event]
        result["loader_cpu_seconds"] = cpu_seconds(loader.pid) - loader_cpu
        result.update(counters | usage.totals())
        self._check_nodes()

    def _load(self) -> Result:
        return self._write_all(is_shuffled=False)

    def _overwrite(self, is_shuffled: bool) -> Result:
        if self._deployment.etcd is not None:
            self._deployment.etcd.compact()
        return self._write_all(is_shuffled)

    def _write_all(self, is_shuffled: bool) -> Result:
        batches = self._options.batches
        if self._deployment.etcd is not None and self._options.method == "put_many":
            batches = self._options.etcd_batches
        self._deployment.loader.run("write_all", is_shuffled, batches, seconds=self._remaining())
        return {}

    def _idle(self) -> Result:
        def disk_ratio() -> float:
            return max(map(disk_bytes, self._deployment.directories())) / self._live_bytes

        end = time.monotonic() + self._options.idle_seconds
        initial = ratio = disk_ratio()
        while ratio > DISK_RATIO_MAX and time.monotonic() < end:
            time.sleep(POLL_SECONDS)
            ratio = disk_ratio()
        return {"initial_disk_ratio": initial, "disk_ratio": ratio}

    def _restart(self) -> Result:
        node = self._nodes.kill_follower()
        time.sleep(self._options.down_seconds)
        self._deadline += self._options.down_seconds
        began = time.monotonic()
        self._nodes.start(node)
        self._wait_until_caught_up(node)
        return {"bytes": self._live_bytes, "seconds": time.monotonic() - began}

    def _replace(self) -> Result:
        old = self._nodes.kill_follower()
        self._nodes.delete_data(old)
        began = time.monotonic()
        new = self._nodes.add()
        timeout = f"{self._options.step_seconds:g}"
        self._command("ctl", "replace", name_of(old), name_of(new), "--timeout", timeout)
        self._wait_until_caught_up(new)
        seconds = time.monotonic() - began
        self._command("ctl", "forget", name_of(old))
        return {"bytes": self._live_bytes, "seconds": seconds}

    def _add(self) -> Result:
        states, new = self._nodes.states, self._nodes.add()
        self._wait_for("the new node to join", lambda: states()[new]["ready"])
        self._command("ctl", "move-budget", "100")
        self._wait_for("rebalancing to start", lambda: states()[new]["groups"])
        began = time.monotonic()
        self._wait_for("rebalancing to end", lambda: is_balanced(list(states().values())))
        return {"bytes": self._live_bytes, "seconds": time.monotonic() - began}

    def _backup(self) -> Result:
        return self._copy_out("backup", "--rate", str(BACKUP_MIB_PER_SECOND))

    def _export(self) -> Result:
        return self._copy_out("export", PREFIX)

    def _copy_out(self, *words: str) -> Result:
        with tempfile.TemporaryDirectory(prefix="shardkv-bench-") as directory:
            began = time.monotonic()
            self._command(*words, f"{directory}/output")
            return {"bytes": self._live_bytes, "seconds": time.monotonic() - began}

    def _expire(self) -> Result:
        return {"bytes": self._deployment.loader.run("expire", seconds=self._remaining())}

    def _delete(self) -> Result:
        return {"bytes": self._deployment.loader.run("delete_prefix", seconds=self._remaining())}

    def _read(self) -> Result:
        return {"bytes": self._deployment.loader.run("read_all", seconds=self._remaining())}

    def _restore(self) -> Result:
        """Time a restore until the new cluster is ready, and then check every key in it."""
        with tempfile.TemporaryDirectory(prefix="shardkv-bench-") as directory:
            backup = Path(directory, "backup")
            self._command("backup", "--rate", str(BACKUP_MIB_PER_SECOND), str(backup))
            began, loader = time.monotonic(), self._deployment.loader
            with self._nodes.restored(backup) as restored:
                seconds = time.monotonic() - began
                size = loader.run("read_copy", restored.endpoints, seconds=self._remaining())
        return {"bytes": size, "seconds": seconds}

    @property
    def _nodes(self) -> Nodes:
        assert self._deployment.nodes is not None
        return self._deployment.nodes

    def _remaining(self) -> float:
        return max(0.0, self._deadline - time.monotonic())

    def _command(self, *words: str) -> None:
        self._nodes.command(*words, seconds=self._remaining())

    def _wait_until_caught_up(self, node: int) -> None:
        """Wait until a node has applied everything that was committed at the previous poll."""
        commits: dict[int, int] = {}

        def is_caught_up() -> bool:
            states = self._nodes.states()
            applied = {group["gid"]: group["applied"] for group in states[node]["groups"]}
            if commits and all(applied.get(gid, 0) >= commits[gid] for gid in commits):
                return True
            for state in states.values():
                for group in state["groups"]:
                    commits[group["gid"]] = max(commits.get(group["gid"], 0), group["commit"])
            return False

        self._wait_for(f"{name_of(node)} to catch up", is_caught_up)

    def _wait_for(self, what: str, probe: Callable[[], object]) -> None:
        while self._remaining():
            with contextlib.suppress(OSError):  # A node is still starting, or is stalled.
                if probe():
                    return
            time.sleep(POLL_SECONDS)
            self._check_nodes()
        raise BenchmarkError(f"timed out waiting for {what}")

    def _check_nodes(self) -> None:
        for name, pid in self._deployment.pids().items():
            if sample_process(pid) is None:
                raise BenchmarkError(f"{name} has exited")


@contextlib.contextmanager
def _recording_failure(result: Result) -> Iterator[None]:
    try:
        yield
    except (BenchmarkError, OSError) as error:
        result.setdefault("error", " ".join(str(error).split()))
