"""Throughput and latency of puts and gets under each client load, on shardkv and etcd.

A shared machine's speed drifts within minutes. Each round therefore measures all clusters back to
back, in an order that reverses from round to round, and ratios are computed within a round.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, partial
from typing import Any, Final, NamedTuple

from bench.builds import Build
from bench.cpu_quota import QuotaUnavailable, cpu_quota
from bench.generators.base import Generator, with_cpu
from bench.generators.blocking import PACED_WARM_UP_SECONDS, blocking
from bench.generators.grpc_calls import grpc
from bench.generators.pipelined import pipelined
from bench.generators.wrk import http
from bench.measuring import memory_megabytes
from bench.stores import LOOPBACK, NODES, Certificates, Cluster, Etcd, Network, Shardkv

OPERATIONS: Final = ("put", "get")
PEER_DELAY_MS: Final = 1
ARRIVALS_PER_SECOND: Final = 200
PACED_PROCESSES: Final = 8
LOADED_PROCESSES: Final = 16
"""The processes of the rows whose arrival rate is a share of the capacity."""
CAPACITY_SECONDS: Final = 4
OPEN_LOOP_STRETCH: Final = 3
"""An open loop's rounds are this many times as long, so that p99 has enough samples."""
WARM_UP_CALLS: Final = 320
"""After this many puts, a client process has opened its sessions with 99% of the 64 shards."""
WARM_UP_IDLE_SECONDS_MAX: Final = 5
DELAYED: Final = Network(peer_delay_seconds=PEER_DELAY_MS / 1000)


class Row(NamedTuple):
    """A client load."""

    title: str
    generator: Callable[[Cluster], contextlib.AbstractContextManager[Generator]]
    protects: str | None = None
    """The baseline row that this row repeats with TLS and authentication, in the same rounds."""
    warm_up_calls: int = WARM_UP_CALLS
    """The calls that precede the first round. A fixed time would be too short on a slow machine."""
    network: Network = LOOPBACK
    node_cores: float | None = None
    """The CPU quota of each node."""
    is_open_loop: bool = False
    """Whether requests arrive at a fixed rate, so that only their latency is of interest."""
    operations: Sequence[str] = OPERATIONS
    capacity_share: float | None = None
    """The arrival rate, as a share of the puts per second that shardkv reaches in a closed loop."""


def _loaded(share: float) -> Row:
    return Row(
        f"{share:.0%} of capacity, {PEER_DELAY_MS} ms between nodes",
        partial(blocking, processes=LOADED_PROCESSES),
        network=DELAYED,
        is_open_loop=True,
        operations=("put",),
        capacity_share=share,
    )


_PROCESSES_32: Final = partial(blocking, processes=32)
_HTTP_32: Final = partial(http, connections=32)
ROWS: Final[Mapping[str, Row]] = {
    "p8": Row("8 processes", partial(blocking, processes=8), warm_up_calls=8 * WARM_UP_CALLS),
    "p32": Row("32 processes", _PROCESSES_32, warm_up_calls=32 * WARM_UP_CALLS),
    "t16": Row("16 threads", partial(blocking, threads=16)),
    "http32": Row("32 HTTP connections", _HTTP_32),
    "grpc32": Row("32 gRPC connections", partial(grpc, connections=32)),
    "p32-tls": Row(
        "32 processes, TLS and a token",
        _PROCESSES_32,
        protects="p32",
        warm_up_calls=32 * WARM_UP_CALLS,
    ),
    "http32-tls": Row("32 HTTP connections, TLS and a token", _HTTP_32, protects="http32"),
    "pipelined": Row("1 asyncio process, 100 in flight", partial(pipelined, in_flight=100)),
    "p16-quota": Row(
        "16 processes, a quarter of a core per node",
        partial(blocking, processes=16),
        warm_up_calls=16 * WARM_UP_CALLS,
        node_cores=0.25,
    ),
    "p32-indirect": Row(
        "32 processes, `direct_connections: false`",
        _PROCESSES_32,
        warm_up_calls=32 * WARM_UP_CALLS,
        network=Network(direct_connections=False),
    ),
    "delay": Row(
        f"{ARRIVALS_PER_SECOND} requests/s, {PEER_DELAY_MS} ms between nodes",
        partial(blocking, processes=PACED_PROCESSES, per_second=ARRIVALS_PER_SECOND),
        network=DELAYED,
        is_open_loop=True,
    ),
    "delay-40": _loaded(0.4),
    "delay-70": _loaded(0.7),
    "p1-leases": Row(
        "1 process, `read_leases: true`",
        blocking,
        network=Network(read_leases=True),
        operations=("get",),
    ),
    "delay-leases": Row(
        f"{ARRIVALS_PER_SECOND} requests/s, {PEER_DELAY_MS} ms between nodes, `read_leases: true`",
        partial(blocking, processes=PACED_PROCESSES, per_second=ARRIVALS_PER_SECOND),
        network=DELAYED._replace(read_leases=True),
        is_open_loop=True,
        operations=("get",),
    ),
}
HEADLINE_ROWS: Final = ("p32", "http32", "grpc32")
"""The rows that the README shows. They are measured in several separate runs."""


class Plan(NamedTuple):
    """What to measure for each row."""

    build: Build
    stores: Sequence[type[Shardkv] | type[Etcd]]
    operations: Sequence[str]
    rounds: int
    seconds: int
    tls: Certificates | None


class _Subject(NamedTuple):
    row: str
    cluster: Cluster
    leader: int
    generate: Generator


def measure(
    names: Sequence[str], plan: Plan, skip: Callable[[str, str], None]
) -> Iterator[dict[str, Any]]:
    """Yield one result for each row and operation. Every row gets new clusters.

    Args:
        skip: Called with the name of each row that this machine cannot run, and the reason.
    """
    together: dict[str, list[str]] = {}
    for name in names:
        together.setdefault(ROWS[name].protects or name, []).append(name)
    capacity = cache(partial(_capacity, plan))
    for rows in together.values():
        operations = [one for one in plan.operations if one in ROWS[rows[0]].operations]
        if not operations:
            continue
        with contextlib.ExitStack() as stack:
            try:
                subjects = [
                    stack.enter_context(_subject(row, _paced(ROWS[row], capacity), store, plan))
                    for row in rows
                    for store in plan.stores
                ]
            except QuotaUnavailable as error:
                for row in rows:
                    skip(row, str(error))
                continue
            for operation in operations:
                yield from _rounds(subjects, operation, plan._replace(operations=operations))


def _capacity(plan: Plan) -> float:
    """Measure the puts per second that shardkv reaches with a delay between its nodes."""
    with _subject("capacity", _loaded(1), Shardkv, plan) as subject:
        subject.generate("put", PACED_WARM_UP_SECONDS)
        return subject.generate("put", CAPACITY_SECONDS).figures.per_second


def _paced(row: Row, capacity: Callable[[], float]) -> Row:
    """Set the arrival rate of a row that is defined by its share of the capacity."""
    if row.capacity_share is None:
        return row
    rate = round(row.capacity_share * capacity())
    return row._replace(generator=partial(blocking, processes=LOADED_PROCESSES, per_second=rate))


@contextlib.contextmanager
def _subject(
    name: str, row: Row, store: type[Shardkv] | type[Etcd], plan: Plan
) -> Iterator[_Subject]:
    with (
        cpu_quota(row.node_cores, NODES) if row.node_cores else contextlib.nullcontext() as quota,
        store.started(plan.build, plan.tls if row.protects else None, row.network) as cluster,
    ):
        cluster.fill()
        if quota is not None:
            for pid in cluster.pids().values():
                quota.limit(pid)
        leader = cluster.leader()
        with row.generator(cluster) as generate:
            yield _Subject(name, cluster, leader, generate)


def _rounds(subjects: Sequence[_Subject], operation: str, plan: Plan) -> Iterator[dict[str, Any]]:
    if operation == plan.operations[0]:
        for subject in subjects:
            _warm_up(subject, operation)
    rows: dict[str, dict[str, list[dict[str, Any]]]] = {}
    for number in range(plan.rounds):
        for subject in reversed(subjects) if number % 2 else subjects:
            rounds = rows.setdefault(subject.row, {}).setdefault(subject.cluster.name, [])
            rounds.append(_round(subject, operation, plan.seconds))
    for row, stores in rows.items():
        yield {"row": row, "operation": operation, "stores": stores}


def _warm_up(subject: _Subject, operation: str) -> None:
    """Open the clients' connections and sessions."""
    calls_left = ROWS[subject.row].warm_up_calls
    idle_seconds = 0
    # If the cluster completes nothing, the rounds report that.
    while calls_left > 0 and idle_seconds < WARM_UP_IDLE_SECONDS_MAX:
        calls = subject.generate(operation, 1).figures.operations
        calls_left -= calls
        idle_seconds = 0 if calls else idle_seconds + 1


def _round(subject: _Subject, operation: str, seconds: int) -> dict[str, Any]:
    cluster = subject.cluster
    if ROWS[subject.row].is_open_loop:
        seconds *= OPEN_LOOP_STRETCH
    figures = with_cpu(cluster.pids, partial(subject.generate, operation, seconds))
    return {
        **figures,
        "memory_mb": max(memory_megabytes(pid) for pid in cluster.pids().values()),
        "leader_changed": cluster.leader() != subject.leader,
    }
