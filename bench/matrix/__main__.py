"""Time every feature through the interfaces that users call, beside the store they would pick.

Embedded and shared stores are compared with sqlite3, clusters of one and four groups with etcd, a
cluster's records with PostgreSQL, and the gateway with Redis. A cell shows the elapsed and the CPU
time per unit in microseconds, and the ratio of elapsed time to the peer's, so lower is better. A
failed job or wrong result ends the run.

Without --keys and --value-bytes, every standard size is measured. With --publish, each store and
size replaces its own published results as soon as it is complete.

examples:
  python -m bench.matrix --stores embedded --keys 100000 --rows '^put$|list'
  python -m bench.matrix --stores cluster --keys 20000 --baseline ../other-checkout
  python -m bench.matrix --publish --stores embedded shared --value-bytes 10 10000
"""

import argparse
import os
import re
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from typing import Final

from bench import report
from bench.builds import ETCD_PROGRAM, ROOT, BenchmarkError, Build
from bench.matrix import rounds, sides, summary
from bench.matrix.dataset import BULK_KEYS_MAX, DATA_BYTES_MAX, STANDARD_SIZES, USUAL_SIZE, Size
from bench.matrix.sides import PEERS, STORES
from bench.measuring import about, positive, save
from bench.pages import matrix as page
from bench.pages.tables import Found

KEYS_STEP: Final = 1000
BASELINE_SUFFIX: Final = " (baseline)"


def main(arguments: Sequence[str]) -> int:
    options = parse(arguments)
    began = time.monotonic()
    runs: list[Found] = []
    try:
        for new in measure(options):
            runs += new
            save(str(options.out.absolute()), {}, runs=runs)
            if options.publish:
                publish(new)
    except BenchmarkError as error:
        print(f"bench: {error}", file=sys.stderr)
        return 2
    print("", *map(report.wrap, [*page.conclusions(runs), *page.growing_costs(runs)]), sep="\n")
    print(f"finished in {(time.monotonic() - began) / 60:.1f} minutes")
    return 0


def measure(options: argparse.Namespace) -> Iterator[list[Found]]:
    """Yield the runs of each size and peer."""
    builds = {"": Build.of(Path(sys.prefix), options.etcd)}
    if options.baseline:
        builds[BASELINE_SUFFIX] = Build.at(options.baseline)
    peers = [peer for peer in PEERS if _stores(options, peer) and _jobs(options, peer)]
    if not peers:
        raise BenchmarkError(f"no job of these stores matches --rows {options.rows!r}")
    for peer in peers:
        sides.require_programs(peer, builds[""])
    for size, peer in product(sizes(options), peers):
        yield compare(peer, size, builds, options)


def compare(
    peer: str, size: Size, builds: dict[str, Build], options: argparse.Namespace
) -> list[Found]:
    """Measure the selected stores of one peer, and print each row."""
    machine, versions = about({}), {peer: PEERS[peer].version(builds[""])}
    ours = {
        store + suffix: (STORES[store].start, build)
        for store, (suffix, build) in product(_stores(options, peer), builds.items())
    }
    rows: dict[str, dict[str, Found]] = {name: {} for name in ours}
    with ExitStack() as stack:
        started = [
            stack.enter_context(sides.started(name, start, build, size))
            for name, (start, build) in (ours | {peer: (PEERS[peer].start, builds[""])}).items()
        ]
        print("", page.progress_head(size, [*ours, peer]), sep="\n", flush=True)
        timing = rounds.Timing(options.rounds, options.seconds)
        for job, cells in rounds.measure(PEERS[peer].jobs, _jobs(options, peer), started, timing):
            print(page.progress(job, [cells.get(name) for name in (*ours, peer)]), flush=True)
            for name in cells.keys() & ours:
                rows[name][job] = cells[name]._asdict()
    return [
        {
            "store": name, "keys": size.keys, "value_bytes": size.value_bytes,
            "peers": versions, "about": machine | build.about, "rows": rows[name],
        }
        for name, (_, build) in ours.items()
    ]  # fmt: skip


def publish(runs: Sequence[Found]) -> None:
    earlier = report.published().get("matrix", {"runs": []})["runs"]
    save("matrix", {}, runs=summary.merged(earlier, runs))
    report.main()


def sizes(options: argparse.Namespace) -> list[Size]:
    """Return the sizes to measure, with fewer keys where the values would exceed the limit."""
    wanted: Sequence[tuple[int, int]] = STANDARD_SIZES
    if options.keys or options.value_bytes:
        keys, value_bytes = USUAL_SIZE
        wanted = list(product(options.keys or [keys], options.value_bytes or [value_bytes]))
    limited = (
        (min(keys, DATA_BYTES_MAX // value_bytes // KEYS_STEP * KEYS_STEP), value_bytes)
        for keys, value_bytes in wanted
    )
    return [Size(*size, options.bulk_keys) for size in dict.fromkeys(limited)]


def _stores(options: argparse.Namespace, peer: str) -> list[str]:
    return [name for name, store in STORES.items() if name in options.stores and store.peer == peer]


def _jobs(options: argparse.Namespace, peer: str) -> list[str]:
    return [job.name for job in PEERS[peer].jobs if re.search(options.rows, job.name)]


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench.matrix",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--stores", nargs="+", choices=STORES, default=list(STORES))
    add("--keys", nargs="+", type=int, help=f"multiples of {KEYS_STEP}")
    add(
        "--value-bytes",
        nargs="+",
        type=int,
        help=f"keys are dropped to keep the values within {DATA_BYTES_MAX / 1e6:.0f} MB",
    )
    add("--rows", default="", metavar="REGEX", help="measure only the jobs whose names match")
    add(
        "--bulk-keys",
        type=int,
        choices=[10**digits for digits in range(3, 7)],
        default=BULK_KEYS_MAX,
        help="the limit on records, collections and later bulk writes (default: %(default)s)",
    )
    add("--rounds", type=int, default=3, help="after one to warm up (default: %(default)s)")
    add("--seconds", type=positive, default=0.2, help="length of a round (default: %(default)s)")
    add("--baseline", type=Path, help="also measure the shardkv of this checkout or virtualenv")
    add("--etcd", default=ETCD_PROGRAM, help="the etcd binary (default: BENCH_ETCD, or etcd)")
    add("--out", type=Path, default=ROOT / "build/bench/matrix.json", help="the result file")
    add("--publish", action="store_true", help="update the published results and pages")
    options = parser.parse_args(arguments)
    if any(keys < 1 or keys % KEYS_STEP for keys in options.keys or ()):
        parser.error(f"--keys must be positive multiples of {KEYS_STEP}")
    if not all(0 < size <= DATA_BYTES_MAX // KEYS_STEP for size in options.value_bytes or ()):
        parser.error(f"--value-bytes must be between 1 and {DATA_BYTES_MAX // KEYS_STEP}")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    try:
        re.compile(options.rows)
    except re.PatternError as error:
        parser.error(f"--rows is not a regular expression: {error}")
    fixed = ("rows", "baseline", "bulk_keys", "rounds", "seconds")
    if options.publish and any(getattr(options, n) != parser.get_default(n) for n in fixed):
        parser.error(
            "published results must be comparable, so --publish cannot be combined with --rows, "
            "--baseline, --bulk-keys, --rounds or --seconds"
        )
    return options


if __name__ == "__main__":
    # Settings meant for another cluster must not reach the nodes or the clients.
    for variable in [name for name in os.environ if name.startswith(("SHARDKV_", "ETCD"))]:
        del os.environ[variable]
    # No peer reserves disk space for emergencies, so shardkv does not either.
    os.environ["SHARDKV_BALLAST_BYTES"] = "0"
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))
