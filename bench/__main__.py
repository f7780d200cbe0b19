"""Measure shardkv beside etcd under the loads that services generate.

With no options, this measures every row in about 35 minutes, stores the results in bench/results,
and regenerates docs/performance.md and the README's table. With any option, the results go to
--out instead, unless you pass --publish. With --publish and --rows, they replace only those rows.

examples:
  python -m bench --rows p32 http32 --operations put --rounds 2
  python -m bench --rows failover
  python -m bench --publish --etcd build/etcd/usr/bin/etcd
"""

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from bench import clients, failover, report, reruns
from bench.builds import ETCD_PROGRAM, ROOT, BenchmarkError, Build
from bench.measuring import RESULTS, about, save
from bench.pages import headline
from bench.stores import Etcd, Shardkv, make_certificates, require_programs

FAILOVER: Final = "failover"
ROWS: Final = (*clients.ROWS, FAILOVER)
PUBLISHED_RUNS: Final = 3


def main(arguments: Sequence[str]) -> int:
    options = parse(arguments)
    began = time.monotonic()
    try:
        results = measure(options)
    except BenchmarkError as error:
        print(f"bench: {error}", file=sys.stderr)
        return 2
    print(f"\nfinished in {(time.monotonic() - began) / 60:.1f} minutes")
    if options.publish:
        if _is_partial(options):
            results["clients"] = reruns.merged(report.published()["clients"], results["clients"])
        for name, result in results.items():
            save(str(RESULTS / name), {}, **result)
        report.main()
    problems = headline.problems(results["clients"]) if "clients" in results else []
    for problem in problems:
        print(f"bench: {problem}", file=sys.stderr)
    return 1 if problems else 0


def measure(options: argparse.Namespace) -> dict[str, dict[str, Any]]:
    """Run the selected rows, print their tables, and write their results to `options.out`."""
    rows = [name for name in clients.ROWS if name in options.rows]
    needs_tls = any(clients.ROWS[name].protects for name in rows)
    if options.etcd != "etcd" and not options.no_etcd and shutil.which(options.etcd) is None:
        raise BenchmarkError(f"{options.etcd} is not an executable; check --etcd and BENCH_ETCD")
    require_programs(
        ({} if options.no_etcd else {options.etcd: "etcd-server"})
        | ({"wrk": "wrk"} if any(name.startswith("http") for name in rows) else {})
        | ({"openssl": "openssl"} if needs_tls else {})
    )
    build = Build.of(options.venv or Path(sys.prefix), options.etcd)
    stores: list[type[Shardkv] | type[Etcd]] = [Shardkv] if options.no_etcd else [Shardkv, Etcd]
    settings = {name: getattr(options, name) for name in ("runs", "rounds", "seconds", "kills")}
    common = {"about": about(settings) | build.about}
    etcd = {}
    if not options.no_etcd:
        etcd = {"etcd": Etcd.version(build.etcd), "etcd_client": build.etcd_client()}
    results: dict[str, dict[str, Any]] = {}
    if rows:
        found = results["clients"] = {**common, **etcd, "rows": [], "skipped": {}}

        def skip(row: str, reason: str) -> None:
            found["skipped"][row] = reason
            print(f"bench: skipping {row}: {reason}", file=sys.stderr, flush=True)

        with tempfile.TemporaryDirectory(prefix="bench-tls-") as directory:
            tls = make_certificates(Path(directory)) if needs_tls else None
            plan = clients.Plan(
                build, stores, options.operations, options.rounds, options.seconds, tls
            )
            try:
                for run in range(options.runs):
                    names = [name for name in rows if not run or name in clients.HEADLINE_ROWS]
                    for row in clients.measure(names, plan, skip):
                        found["rows"].append(row)
                        print(headline.progress(row), flush=True)
            finally:  # An error or Ctrl-C keeps the rows that are complete.
                save(str(options.out.absolute() / "clients"), {}, **found)
        print("", *headline.tables(found), sep="\n")
    if FAILOVER in options.rows:
        outages = failover.measure(build, stores, options.kills)
        results[FAILOVER] = {**common, **etcd, "stores": outages}
        save(str(options.out.absolute() / FAILOVER), {}, **results[FAILOVER])
        print("", headline.outage_table(results[FAILOVER]), sep="\n")
    return results


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--rows", nargs="+", choices=ROWS, default=ROWS, metavar="ROW", help=", ".join(ROWS))
    add("--operations", nargs="+", choices=clients.OPERATIONS, default=clients.OPERATIONS)
    add(
        "--runs",
        type=_positive,
        help=f"separate runs of the README's rows (default: {PUBLISHED_RUNS} to publish, else 1)",
    )
    add("--rounds", type=_positive, default=4, help="measurements per row and store (default: 4)")
    add("--seconds", type=_positive, default=2, help="length of a measurement (default: 2)")
    add("--kills", type=_positive, default=20, help="trials of each leader fault (default: 20)")
    add("--venv", type=Path, help="measure the shardkv installed in this virtualenv")
    add(
        "--etcd",
        default=ETCD_PROGRAM,
        metavar="PATH",
        help="the etcd binary (default: BENCH_ETCD, or etcd on the PATH)",
    )
    add("--no-etcd", action="store_true", help="measure shardkv alone")
    add("--out", type=Path, default=ROOT / "build/bench", help="directory (default: build/bench)")
    add("--publish", action="store_true", help="replace the published results and pages")
    options = parser.parse_args(arguments)
    options.operations = [name for name in clients.OPERATIONS if name in options.operations]
    options.publish |= not arguments
    options.runs = options.runs or (PUBLISHED_RUNS if options.publish else 1)
    if options.publish and (len(options.operations) == 1 or options.venv or options.no_etcd):
        parser.error(
            "--publish needs complete results of this virtualenv beside etcd: omit --venv, "
            "--no-etcd and --operations"
        )
    if options.publish and _is_partial(options):
        problem = reruns.problem(report.published()["clients"], options)
        if problem is not None:
            parser.error(f"--publish cannot replace only these rows: {problem}")
    return options


def _is_partial(options: argparse.Namespace) -> bool:
    """Return whether some of the loads are selected, but not all."""
    loads = set(options.rows) - {FAILOVER}
    return bool(loads) and loads != set(clients.ROWS)


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"must be an integer of at least 1, not {text!r}")
    return int(text)


if __name__ == "__main__":
    # Settings meant for another cluster must not reach the nodes or the clients.
    for variable in [
        variable for variable in os.environ if variable.startswith(("SHARDKV_", "ETCD_"))
    ]:
        del os.environ[variable]
    # Treat SIGTERM like Ctrl-C, so that the nodes are stopped and their cgroups removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))
