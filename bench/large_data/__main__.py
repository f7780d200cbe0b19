"""Load, overwrite and operate a large data set, while a light client measures what it notices.

    python -m bench.large_data --megabytes 200 --steps load --systems shardkv etcd
    python -m bench.large_data --megabytes 1000 --value-bytes 500 4000 50000 --publish

Each system and value size is one run on new data directories, and always starts with the load. etcd
only loads and overwrites, and an embedded store skips the steps that need a cluster. Results are
only printed, unless you pass `--out` or `--publish`. The exit status is 1 if a step failed.
"""

import argparse
import json
import shutil
import signal
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from bench import report
from bench.builds import ETCD_PROGRAM, BenchmarkError, Build
from bench.large_data.dataset import HEADER
from bench.large_data.deployment import deployed
from bench.large_data.experiment import (
    DOWN_SECONDS,
    ETCD_BATCHES,
    IDLE_SECONDS,
    STEPS,
    WRITE_MB_PER_SECOND,
    Experiment,
)
from bench.large_data.figures import describe
from bench.measuring import RESULTS, about, positive, save
from bench.pages.tables import Found
from bench.stores import Etcd

VALUE_BYTES_MAX: Final = 1_000_000
RUN_IDENTITY: Final = ("system", "method", "tls", "megabytes", "value_bytes")
UNRECORDED_OPTIONS: Final = ("etcd", "out", "publish", "logs")


def _count(text: str) -> int:
    positive(text)
    return int(text)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m bench.large_data",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--systems", nargs="+", choices=list(STEPS), default=["shardkv"], help="default: shardkv")
    add(
        "--steps",
        nargs="+",
        choices=STEPS["shardkv"],
        default=STEPS["shardkv"],
        help="default: all",
    )
    add("--value-bytes", nargs="+", type=int, default=[4000], metavar="N", help="default: 4000")
    add("--method", choices=("put_many", "put"), default="put_many", help="default: put_many")
    for flag, kind, default, text in (
        ("--megabytes", _count, 2000, "the total size of the values"),
        ("--passes", _count, 3, "overwrites of every key; odd passes are in random order"),
        ("--batches", _count, 1, "batches that the loader has in flight"),
        ("--etcd-batches", _count, ETCD_BATCHES, "the same for etcd, except with plain puts"),
        ("--write-rate", positive, WRITE_MB_PER_SECOND, "MB/s of writes from restart to delete"),
        ("--down-seconds", positive, DOWN_SECONDS, "how long the restarted follower is down"),
        ("--idle-seconds", positive, IDLE_SECONDS, "the longest wait for disk space to be freed"),
        ("--step-seconds", positive, 1200.0, "the time after which a step fails"),
    ):
        add(flag, type=kind, default=default, metavar="N", help=f"{text} (default: {default:g})")
    add("--tls", action="store_true", help="encrypt all traffic of the shardkv cluster")
    add("--checkout", type=Path, help="run the nodes and the clients from this checkout")
    add("--etcd", default=ETCD_PROGRAM, help="the etcd binary (default: $BENCH_ETCD or etcd)")
    add("--logs", type=Path, help="copy the logs of shardkv's nodes to this directory")
    destination = parser.add_mutually_exclusive_group()
    destination.add_argument("--out", type=Path, help="merge the results into this JSON file")
    destination.add_argument("--publish", action="store_true", help="merge them into the manual")
    return parser


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = _parser()
    options = parser.parse_args(arguments)
    if not all(HEADER.size <= size <= VALUE_BYTES_MAX for size in options.value_bytes):
        parser.error(f"--value-bytes must be {HEADER.size} to {VALUE_BYTES_MAX}")
    if options.checkout and not (options.checkout / "shardkv/__init__.py").is_file():
        parser.error(f"{options.checkout} is not a checkout of shardkv")
    if options.checkout and options.publish:
        parser.error("the results of another checkout cannot be published; use --out")
    if options.tls and options.systems != ["shardkv"]:
        parser.error("--tls applies only to --systems shardkv")
    if options.out and options.out.suffix != ".json":
        parser.error("--out must end with .json")
    if "etcd" in options.systems and shutil.which(options.etcd) is None:
        parser.error(f"{options.etcd} is not an executable; install etcd-server or pass --etcd")
    return options


def merged(earlier: Sequence[Found], run: Found) -> list[Found]:
    """Add a run, and drop earlier runs with the same load if it repeats all of their steps."""

    def is_repeated(old: Found) -> bool:
        is_same_load = all(old.get(name) == run.get(name) for name in RUN_IDENTITY)
        return is_same_load and set(old["steps"]) <= set(run["steps"])

    return [*(old for old in earlier if not is_repeated(old)), run]


def _store(run: Found, options: argparse.Namespace) -> None:
    path = RESULTS / "large-data.json" if options.publish else options.out
    if path is None or not run["steps"]:
        return
    earlier = json.loads(path.read_text())["runs"] if path.exists() else []
    save(str(path.absolute()), {}, about=run["about"], runs=merged(earlier, run))
    if options.publish:
        report.main()


def _measure(system: str, value_bytes: int, build: Build, options: argparse.Namespace) -> Found:
    defaults = vars(_parser().parse_args([]))
    given = vars(options) | {"systems": [system], "value_bytes": [value_bytes]}
    changed = {
        name: value
        for name, value in given.items()
        if name not in UNRECORDED_OPTIONS and value != defaults[name]
    }
    run: dict[str, Any] = {
        "system": system,
        "method": options.method,
        "tls": options.tls,
        "megabytes": options.megabytes,
        "value_bytes": value_bytes,
        "date": datetime.now(UTC).date().isoformat(),
        "about": about(changed) | build.about,
        "steps": {},
    }
    if system == "etcd":
        run["etcd"] = Etcd.version(options.etcd)
    print(f"{system}: {options.megabytes} MB of {value_bytes}-byte values", flush=True)
    steps = [step for step in STEPS[system] if step == "load" or step in options.steps]
    try:
        with deployed(system, value_bytes, build, options) as deployment:
            for name, result in Experiment(deployment, options).run(steps):
                run["steps"][name] = result
                print(f"  {describe(name, result)}", flush=True)
    finally:
        _store(run, options)  # An interrupted run keeps the steps that it finished.
    return run


def main(arguments: Sequence[str] | None = None) -> int:
    options = parse(arguments)
    try:
        build = Build.of(Path(sys.prefix), options.etcd, options.checkout)
        runs = [
            _measure(system, value_bytes, build, options)
            for value_bytes in options.value_bytes
            for system in options.systems
        ]
    except BenchmarkError as error:
        print(f"bench: {error}", file=sys.stderr)
        return 2
    return int(any("error" in step for run in runs for step in run["steps"].values()))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the servers before exiting.
    sys.exit(main())
