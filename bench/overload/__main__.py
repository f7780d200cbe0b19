"""Offer shardkv and etcd more load than they can serve, and measure what still succeeds.

    python -m bench.overload                       # everything; about seven minutes
    python -m bench.overload --interfaces http     # replaces one interface's published results
    python -m bench.overload --interfaces http --quick

A run with the default load regenerates docs/performance.md and its plot. Any other run only prints
its results, unless it has `--publish` or `--out`. The CPU quota needs writable cgroups.
"""

import argparse
import json
import shutil
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from bench import report
from bench.builds import ETCD_PROGRAM, BenchmarkError, Build
from bench.cpu_quota import QuotaUnavailable
from bench.measuring import RESULTS, about, positive, save
from bench.overload.deployment import deployed
from bench.overload.experiment import Experiment
from bench.overload.workload import OPERATIONS
from bench.pages import overload
from bench.stores import VALUE_BYTES, Etcd

DEFAULT_INTERFACES: Final = ("python", "http", "grpc", "redis", "etcd")
QUICK: Final = {
    "capacity_seconds": 1.0,
    "before_seconds": 1.0,
    "spike_seconds": 8.0,
    "after_seconds": 5.0,
    "points": [],
}
NOT_LOAD_OPTIONS: Final = ("interfaces", "etcd", "out", "publish", "quick")
QUOTA_MIN: Final = 0.05
"""The kernel requires 1 ms in each period."""
VALUE_BYTES_MAX: Final = 1024**2


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m bench.overload",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--interfaces", nargs="+", choices=list(overload.TITLES), default=DEFAULT_INTERFACES)
    add("--operation", choices=OPERATIONS, default="put", help="a transaction writes two keys")
    for flag, kind, default, text in (
        ("--value-bytes", int, VALUE_BYTES, "the size of each value"),
        ("--quota", positive, 0.15, "the share of a core for each node"),
        ("--python-quota", positive, 0.1, "the same for the Python client's nodes"),
        ("--gateway-quota", positive, 0.05, "the share of a core for the Redis gateway"),
        ("--factor", positive, 4.0, "the spike, as a multiple of the capacity"),
        ("--timeout", positive, 0.5, "seconds for each try"),
        ("--tries", int, 3, "tries for each request of the busy client"),
        ("--capacity-seconds", positive, 2.5, "each step of the closed loop"),
        ("--before-seconds", positive, 3.0, "half of the capacity, before the spike"),
        ("--spike-seconds", positive, 30.0, "the spike"),
        ("--after-seconds", positive, 8.0, "half of the capacity, after the spike"),
        ("--point-seconds", positive, 4.0, "each of --points"),
    ):
        add(flag, type=kind, default=default, metavar="N", help=f"{text} (default: {default:g})")
    add("--points", type=positive, nargs="*", default=[1.0, 2.0, 3.0], help="more factors to plot")
    add("--quick", action="store_true", help="short phases and no --points: 25 s per interface")
    add("--capacity", type=positive, help="use this rate instead of the measured capacity")
    add("--tls", action="store_true", help="use TLS, and a user with a password for each client")
    add("--one-address", action="store_true", help="send all traffic from the same IP address")
    add("--http-deadline", action="store_true", help="send the timeout with each HTTP request")
    add("--checkout", type=Path, help="run the servers and the Python client from this checkout")
    add("--client-checkout", type=Path, help="run the Python client from this checkout instead")
    add("--etcd", default=ETCD_PROGRAM, help="the etcd binary (default: $BENCH_ETCD or etcd)")
    destination = parser.add_mutually_exclusive_group()
    destination.add_argument("--out", type=Path, help="write this file instead of publishing")
    destination.add_argument("--publish", action="store_true", help="publish any load's results")
    return parser


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = _parser()
    if parser.parse_args(arguments).quick:
        parser.set_defaults(**QUICK)
    options = parser.parse_args(arguments)
    if options.tries < 1:
        parser.error("--tries must be at least 1")
    if not 1 <= options.value_bytes <= VALUE_BYTES_MAX:
        parser.error(f"--value-bytes must be 1 to {VALUE_BYTES_MAX}")
    if min(options.quota, options.python_quota, options.gateway_quota) < QUOTA_MIN:
        parser.error(f"every quota must be at least {QUOTA_MIN}")
    for checkout in filter(None, (options.checkout, options.client_checkout)):
        if not (checkout / "shardkv/__init__.py").is_file():
            parser.error(f"{checkout} is not a checkout of shardkv")
        if options.publish:
            parser.error("the results of another checkout cannot be published; use --out")
    options.publish |= not options.out and not _changed_load(options)
    return options


def _load(options: argparse.Namespace) -> dict[str, Any]:
    """Return the options that all rows of a result file have in common."""
    return {
        name: str(value) if isinstance(value, Path) else value
        for name, value in vars(options).items()
        if name not in NOT_LOAD_OPTIONS
    }


def _changed_load(options: argparse.Namespace) -> dict[str, Any]:
    defaults = _load(_parser().parse_args([]))
    return {name: value for name, value in _load(options).items() if value != defaults[name]}


def earlier_results(path: Path | None, options: argparse.Namespace) -> dict[str, Any]:
    """Return the results to which this run adds. A file never mixes different loads."""
    if path is not None and path.exists():
        found: dict[str, Any] = json.loads(path.read_text())
        if found["load"] == _load(options):
            return found
        if not set(found["rows"]) <= set(options.interfaces):
            raise BenchmarkError(
                f"{path} has other interfaces' results for a different load; "
                "measure them too, or delete the file"
            )
    return {"load": _load(options), "rows": {}}


def measure(options: argparse.Namespace) -> None:
    path = RESULTS / "overload.json" if options.publish else None
    if options.out:
        path = Path(f"{str(options.out.absolute()).removesuffix('.json')}.json")
    found = earlier_results(path, options)
    if any(interface.startswith("etcd") for interface in options.interfaces):
        if shutil.which(options.etcd) is None:
            raise BenchmarkError(
                f"{options.etcd} is not an executable; install etcd-server, pass --etcd, "
                "or leave etcd out of --interfaces"
            )
        found["etcd"] = Etcd.version(options.etcd)
    build = Build.of(Path(sys.prefix), options.etcd, options.checkout)
    changed = _changed_load(options)
    found["about"] = about({**changed, "publish": options.publish and bool(changed)}) | build.about
    for interface in options.interfaces:
        print(overload.TITLES[interface], flush=True)
        with deployed(interface, build, options) as deployment:
            row = Experiment(deployment, options).run()
        found["rows"][interface] = {"commit": build.about["commit"], **row}
        if path is not None:  # After each interface, so that a failure loses no earlier one.
            save(str(path), options, **found)
        if options.publish:
            report.main()
    print("", *map(report.wrap, overload.results(found)), sep="\n")


def main(arguments: Sequence[str] | None = None) -> int:
    began = time.monotonic()
    try:
        measure(parse(arguments))
    except (BenchmarkError, QuotaUnavailable) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 2
    print(f"finished in {time.monotonic() - began:.0f} s")
    return 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the servers before exiting.
    sys.exit(main())
