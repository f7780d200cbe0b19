"""Measure `put_many`, `get_many`, imports and exports beside etcd, and another client's latency.

    python -m bench.bulk [--keys 500000] [--baseline VENV] [--no-etcd]

Each store runs in turn, with three nodes, one Raft group and fsync enabled. A blocking client
writes and reads 1,000 keys per call, and then imports and exports a JSON Lines file. During the
import and the export, a second process alternates puts and gets of other keys at a fixed rate.
"""

import argparse
import base64
import contextlib
import json
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from random import Random
from typing import Any, Final

from bench.builds import ETCD_PROGRAM, BenchmarkError, Build
from bench.measuring import about, cpu_seconds, median, memory_megabytes, quantile, save
from bench.pages.bulk import comparison
from bench.stores import HOST, Cluster, Etcd, Shardkv

WORKER: Final = Path(__file__).parent / "generators/bulk_worker.py"
PREFIX: Final = "row/"
VALUE_BYTES: Final = 100
KEYS_PER_CALL: Final = 1000
ROUNDS: Final = 5
PROBES_PER_SECOND: Final = 50
MEMORY_SAMPLE_SECONDS: Final = 0.1


class Worker:
    """A running `bulk_worker.py`."""

    def __init__(self, process: "subprocess.Popen[str]") -> None:
        assert process.stdin is not None and process.stdout is not None
        self._input, self._output = process.stdin, process.stdout

    def ask(self, operation: str, **fields: Any) -> dict[str, Any]:
        command = {"operation": operation, "value": "v" * VALUE_BYTES, **fields}
        print(json.dumps(command), file=self._input, flush=True)
        if not (line := self._output.readline()):
            raise BenchmarkError(f"the client failed during {operation}; see its error above")
        result: dict[str, Any] = json.loads(line)
        return result


@contextlib.contextmanager
def worker(store: Cluster) -> Iterator[Worker]:
    python, settings = store.blocking_client(store.leader())
    command = [str(python), "-P", str(WORKER), store.name, f"{HOST}:{settings['port']}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as run:
        try:
            yield Worker(run)
        finally:
            run.kill()


def write_rows(path: Path, count: int) -> None:
    """Write a JSON Lines file whose values are random text."""
    rng = Random(1)
    with path.open("w") as out:
        for number in range(count):
            value = base64.b64encode(rng.randbytes(VALUE_BYTES)).decode()[:VALUE_BYTES]
            print(json.dumps({"key": f"{PREFIX}{number:09}", "value": value}), file=out)


def timed(store: Cluster, client: Worker, operation: str, **fields: Any) -> dict[str, float]:
    """Run a command, and return its duration and the CPU time of the client and the nodes."""
    before = sum(map(cpu_seconds, store.pids().values()))
    figures = client.ask(operation, **fields)
    return figures | {"node_cpu_seconds": sum(map(cpu_seconds, store.pids().values())) - before}


def with_peak_memory(
    store: Cluster, client: Worker, operation: str, **fields: Any
) -> dict[str, float]:
    """Return the figures of `timed`, and the most memory that any node used meanwhile."""
    pids, peak = [*store.pids().values()], 0.0
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(timed, store, client, operation, **fields)
        while not running.done():
            wait([running], MEMORY_SAMPLE_SECONDS)
            peak = max(peak, *map(memory_megabytes, pids))
    return running.result() | {"node_memory_mb": peak}


def stop_probe(bystander: Worker) -> dict[str, float]:
    took = bystander.ask("stop")["took_ms"]
    return {"probes": len(took), "p50_ms": quantile(took, 0.5), "p99_ms": quantile(took, 0.99)}


def measure(store: Cluster, rows: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Return the figures of each operation. Those of `put_many` and `get_many` are per call."""
    found: dict[str, Any] = {}
    with worker(store) as client, worker(store) as bystander:
        for operation in ("put_many", "get_many"):
            client.ask(operation, keys=KEYS_PER_CALL, calls=2)  # Connects and opens sessions.
            calls = {"keys": KEYS_PER_CALL, "calls": options.calls}
            rounds = [timed(store, client, operation, **calls) for _ in range(ROUNDS)]
            found[operation] = {
                name: median(one[name] for one in rounds) / options.calls for name in rounds[0]
            }
        for seconds in (options.idle_seconds / 4, options.idle_seconds):  # The first warms up.
            bystander.ask("probe", interval=1 / PROBES_PER_SECOND)
            time.sleep(seconds)
            found["idle"] = stop_probe(bystander)
        exported = rows.with_name("exported.jsonl")
        for name, arguments in (("import", [str(rows)]), ("export", [str(exported), PREFIX])):
            bystander.ask("probe", interval=1 / PROBES_PER_SECOND)
            figures = with_peak_memory(
                store, client, f"{name}_file", keys=options.keys, arguments=arguments
            )
            found[name] = figures | stop_probe(bystander)
        exported.unlink()
    return found


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--keys", type=int, default=500_000, help="rows to import and export")
    add("--calls", type=int, default=30, help="calls of put_many and get_many per round")
    add("--idle-seconds", type=float, default=4.0, help="how long to probe the idle store")
    add("--baseline", type=Path, metavar="VENV", help="also measure the shardkv in this virtualenv")
    add("--etcd", default=ETCD_PROGRAM, metavar="PATH", help="default: BENCH_ETCD, or the PATH")
    add("--no-etcd", action="store_true", help="measure shardkv alone")
    add("--out", default="bulk", help="name in bench/results, or an absolute path")
    options = parser.parse_args()
    build = Build.of(Path(sys.prefix), options.etcd)
    # The page shows these options, so they omit the paths of this machine.
    fields: dict[str, Any] = {"about": about({"keys": options.keys})}
    stores: dict[str, tuple[type[Shardkv] | type[Etcd], Build]] = {"shardkv": (Shardkv, build)}
    if options.baseline:
        stores["baseline"] = Shardkv, Build.of(options.baseline)
        fields["baseline"] = stores["baseline"][1].about
    if not options.no_etcd:
        if shutil.which(options.etcd) is None:
            raise BenchmarkError(f"{options.etcd} is not an executable; pass --etcd or --no-etcd")
        stores["etcd"] = Etcd, build
        fields |= {"etcd": Etcd.version(build.etcd), "etcd_client": build.etcd_client()}
    fields |= {"keys_per_call": KEYS_PER_CALL, "value_bytes": VALUE_BYTES}
    fields |= {"probes_per_second": PROBES_PER_SECOND, "stores": {}}
    with tempfile.TemporaryDirectory(prefix="shardkv-bench-") as directory:
        rows = Path(directory, "rows.jsonl")
        write_rows(rows, options.keys)
        for name, (kind, its_build) in stores.items():
            print(f"measuring {name}", flush=True)
            with kind.started(its_build) as store:
                fields["stores"][name] = measure(store, rows, options)
    print("", *comparison(fields), sep="\n")
    save(options.out, {}, **fields)


if __name__ == "__main__":
    # Treat SIGTERM like Ctrl-C, so that the nodes are stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except BenchmarkError as error:
        sys.exit(f"bench.bulk: {error}")
