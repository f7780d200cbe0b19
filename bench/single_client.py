"""Measure one blocking client's listings, transactions, locks, puts and gets beside etcd.

Each build runs as one cluster per number of groups. In every round, the clusters take turns in a
shuffled order, and rates are compared within the round. A failed call or a wrong result ends the
benchmark.

examples:
  python -m bench.single_client --rows list lock --groups 1 --baseline ../previous-release
  make fast && python -m bench.single_client --publish --compiled .venv/fast
"""

import argparse
import asyncio
import contextlib
import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

from bench.builds import ETCD_PROGRAM, ROOT, BenchmarkError, Build
from bench.cluster import cluster
from bench.measuring import about, median, positive, precise_cpu_seconds, quantile, save
from bench.pages.tables import ratio, spread
from bench.scans import Client
from bench.stores import (
    ETCD,
    HOST,
    VALUE_BYTES,
    Cluster,
    Etcd,
    Shardkv,
    records,
    require_programs,
)
from shardkv import aio

WORKER: Final = Path(__file__).parent / "generators/single_client_worker.py"
RESULT_NAME: Final = "single-client"
DEFAULT: Final = "default"
COMPILED: Final = "compiled"
PUBLISHED_ROUNDS_MIN: Final = 10
LEAD_IN_SECONDS: Final = 0.1
"""Unmeasured calls precede each turn, while the previous cluster finishes its background work."""


class Row(NamedTuple):
    """An operation, and the minimum length of its warm-up."""

    title: str
    warm_up_seconds: float = 0.0
    warm_up_calls: int = 200


# Listings and locks wait for the nodes to build their key index. Writes of random keys open the
# client's session with each of the 64 shards.
ROWS: Final[Mapping[str, Row]] = {
    "list": Row("List 10 keys", warm_up_seconds=3.0),
    "txn": Row("Transaction within one group", warm_up_calls=400),
    "lock": Row("Acquire and release a free lock", warm_up_seconds=3.0),
    "put": Row("Put", warm_up_calls=400),
    "get": Row("Get"),
}


class Subject(NamedTuple):
    """A running cluster and its client."""

    build: str
    groups: int
    cluster: Cluster
    client: Client
    terms: int
    """The cluster's Raft terms when the client connected."""


@contextlib.contextmanager
def started(name: str, build: Build, groups: int) -> Iterator[Subject]:
    """Start a cluster and its client, and load the keys. etcd's client uses the leader."""
    keys = [key for key, _ in records()]
    with contextlib.ExitStack() as stack:
        store: Cluster
        if name == ETCD:
            store = stack.enter_context(Etcd.started(build))
            python: Sequence[str] = (str(build.etcd_python()), "-P")
            grouped = [keys]
        else:
            running = stack.enter_context(cluster("--groups", str(groups), program=build.program))
            store = Shardkv(build, None, running)
            python = build.python_command
            grouped = asyncio.run(_by_group(running.endpoints, keys))
        if len(grouped) != groups:
            raise BenchmarkError(f"only {len(grouped)} of the {groups} groups own shards")
        address = f"{HOST}:{store.grpc_port(store.leader())}"
        terms = store.terms()
        client = stack.enter_context(Client.started([*python, str(WORKER), store.name, address]))
        client.call(grouped, VALUE_BYTES)
        yield Subject(name, groups, store, client, terms)


async def _by_group(endpoints: Sequence[str], keys: Sequence[str]) -> list[list[str]]:
    async with aio.connect(endpoints) as kv:
        shards = await kv.shards_of(keys)
        config = kv._internals.config
    assert config is not None
    groups: dict[int, list[str]] = {}
    for key, shard in zip(keys, shards, strict=True):
        groups.setdefault(config.shards[shard], []).append(key)
    return list(groups.values())


def measure(
    subjects: Sequence[Subject], operation: str, rounds: int, seconds: float
) -> list[dict[str, Any]]:
    """Warm up and measure one operation. Return a result for each subject."""
    row, rng = ROWS[operation], Random(operation)
    for subject in subjects:
        subject.client.call("repeat", operation, row.warm_up_seconds, row.warm_up_calls)
    # shardkv's client follows a new leader, whereas any earlier election misdirects etcd's.
    terms = {one: one.terms if one.build == ETCD else one.cluster.terms() for one in subjects}
    turns: dict[Subject, list[dict[str, float]]] = {subject: [] for subject in subjects}
    for _ in range(rounds):
        for subject in rng.sample(subjects, len(subjects)):
            turns[subject].append(_turn(subject, operation, seconds))
    return [
        {
            "operation": operation,
            "build": subject.build,
            "groups": subject.groups,
            "elections": subject.cluster.terms() - terms[subject],
            "rounds": turns[subject],
        }
        for subject in subjects
    ]


def _turn(subject: Subject, operation: str, seconds: float) -> dict[str, float]:
    pids = subject.cluster.pids().values()
    subject.client.call("repeat", operation, LEAD_IN_SECONDS, 1)
    before = sum(map(precise_cpu_seconds, pids))
    found = subject.client.call("repeat", operation, seconds, 1)
    nodes = sum(map(precise_cpu_seconds, pids)) - before
    took = found["took_ms"]
    return {
        "per_second": len(took) / found["seconds"],
        "p50_ms": quantile(took, 0.5),
        "p99_ms": quantile(took, 0.99),
        "client_us": found["cpu_seconds"] / len(took) * 1e6,
        "nodes_us": nodes / len(took) * 1e6,
    }


def progress(results: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Summarize one operation, with the ratios to etcd and to each baseline with as many groups."""
    for result in results:
        rounds = result["rounds"]
        figures = {name: median(one[name] for one in rounds) for name in rounds[0]}
        line = (
            "{operation:4} {build:10} groups {groups} {per_second:6,.0f}/s  p50 {p50_ms:5.2f} ms  "
            "CPU µs: client {client_us:5,.0f}, nodes {nodes_us:6,.0f}"
        ).format(**result, **figures)
        for other in results:
            is_baseline = (
                result["build"] in (DEFAULT, COMPILED)
                and other["build"] not in (DEFAULT, COMPILED)
                and other["groups"] == result["groups"]
            )
            if other is not result and (other["build"] == ETCD or is_baseline):
                ratios = ratio(rounds, other["rounds"], "per_second")
                line += f"  {spread(ratios)} of {other['build']}"
        yield line + (f"  elections: {result['elections']}" if result["elections"] else "")


def builds(options: argparse.Namespace) -> dict[str, Build]:
    """Return shardkv's builds by name. A baseline is named after its directory."""
    found = {DEFAULT: Build.of(Path(sys.prefix), options.etcd)}
    if found[DEFAULT].about["compiled"]:
        raise BenchmarkError("run this with the default build, and pass the other as --compiled")
    if options.compiled:
        fast = options.compiled / ".venv/fast"
        found[COMPILED] = Build.at(fast if fast.is_dir() else options.compiled)
        if not found[COMPILED].about["compiled"]:
            raise BenchmarkError(f"{options.compiled} is not compiled; run `make fast`")
    for path in options.baseline:
        name = path.resolve().name
        is_taken = name in (ETCD, COMPILED, *found)
        found[str(path.resolve()) if is_taken else name] = Build.at(path)
    return found


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Measure the selected rows, and return the contents of the result file."""
    ours = builds(options)
    # The page shows these options, so they omit the paths of this machine.
    shown = {name: getattr(options, name) for name in ("groups", "rounds", "seconds")}
    found: dict[str, Any] = {
        "about": about(shown | {"compiled": ".venv/fast" if options.compiled else None}),
        "builds": {name: build.about for name, build in ours.items()},
    }
    columns = [(name, build, groups) for name, build in ours.items() for groups in options.groups]
    if not options.no_etcd:
        require_programs({options.etcd: "etcd-server"})
        found |= {ETCD: Etcd.version(options.etcd), "etcd_client": ours[DEFAULT].etcd_client()}
        columns.append((ETCD, ours[DEFAULT], 1))
    rows = []
    with contextlib.ExitStack() as stack:
        subjects = [stack.enter_context(started(*column)) for column in columns]
        for operation in (name for name in ROWS if name in options.rows):
            results = measure(subjects, operation, options.rounds, options.seconds)
            print(*progress(results), sep="\n", flush=True)
            rows += results
        for subject in subjects:
            subject.client.call("verify")
    return found | {"rows": rows}


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench.single_client",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    add("--groups", nargs="+", type=int, default=[1, 4], help="default: 1 4")
    add("--rounds", type=int, default=15, help="default: 15")
    add("--seconds", type=positive, default=0.4, help="length of a turn (default: 0.4)")
    add("--compiled", type=Path, metavar="PATH", help="a compiled virtualenv or checkout")
    add(
        "--baseline",
        nargs="+",
        action="extend",
        type=Path,
        default=[],
        metavar="PATH",
        help="other virtualenvs or checkouts to measure",
    )
    add("--etcd", default=ETCD_PROGRAM, metavar="PATH", help="default: BENCH_ETCD, or the PATH")
    add("--no-etcd", action="store_true", help="measure shardkv alone")
    add("--out", type=Path, default=ROOT / "build/bench", help="directory (default: build/bench)")
    add("--publish", action="store_true", help="also replace the results in bench/results")
    options = parser.parse_args(arguments)
    options.groups = sorted(set(options.groups))
    if min(options.rounds, *options.groups) < 1:
        parser.error("--rounds and --groups must be at least 1")
    is_partial = set(options.rows) != set(ROWS) or options.rounds < PUBLISHED_ROUNDS_MIN
    if options.publish and (is_partial or options.no_etcd):
        parser.error(f"--publish needs etcd, all rows and at least {PUBLISHED_ROUNDS_MIN} rounds")
    return options


def main(arguments: Sequence[str]) -> int:
    options = parse(arguments)
    try:
        found = run(options)
    except BenchmarkError as error:
        print(f"bench: {error}", file=sys.stderr)
        return 2
    save(str(options.out.absolute() / RESULT_NAME), {}, **found)
    if options.publish:
        save(RESULT_NAME, {}, **found)
    return 0


if __name__ == "__main__":
    # Treat SIGTERM like Ctrl-C, so that the nodes are stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))
