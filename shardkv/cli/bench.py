"""`shardkv bench`: a closed-loop load generator that measures throughput and latency.

Each client sends its next request as soon as it receives a response. Every latency is recorded, so
percentiles are exact. `bench/` runs the same workloads against other stores, and
`Measurements.from_json` parses the output of those load generators.
"""

import asyncio
import contextlib
import json
import os
import secrets
import signal
import sys
import time
from collections.abc import Coroutine, Iterator, Sequence
from dataclasses import asdict, dataclass
from random import Random, SystemRandom
from typing import Any, Final, Protocol

import click

from shardkv.cli.examples import cli_command
from shardkv.cli.failures import Interrupted, report_for, usage_error
from shardkv.cli.options import single_option
from shardkv.cli.output import print_json
from shardkv.cli.request import (
    BoundedInt,
    ParsedType,
    Request,
    Seconds,
    cluster_options,
    run_on_store,
)
from shardkv.common.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from shardkv.errors import ShardKVError, Unavailable
from shardkv.settings import sources
from shardkv.util.text import quoted

KEYS: Final = 10_000
VALUE_BYTES: Final = 256
PREFIX: Final = b"bench/"
FILL_IN_FLIGHT: Final = 256
FILL_BYTES_IN_FLIGHT: Final = 16 * 1024 * 1024


class ValueGenerator:
    """A source of distinct, incompressible values, sliced from one random block.

    A constant value would take almost no disk space in a store that compresses its data.
    """

    SPREAD: Final = 64 * 1024

    def __init__(self, rng: Random, size: int) -> None:
        self._block = rng.randbytes(size + self.SPREAD)
        self._size = size
        self._random = rng.random

    def next_value(self) -> bytes:
        begin = int(self._random() * self.SPREAD)
        return self._block[begin : begin + self._size]


class Store(Protocol):
    """The store operations that a workload uses."""

    async def put(self, key: bytes, value: bytes) -> object: ...

    async def get(self, key: bytes) -> object: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """The operation mix, concurrency and duration of a benchmark run."""

    clients: int
    """Number of concurrent operations."""
    seconds: float
    gets: float = 0.0
    """Fraction of operations that are linearizable reads, from 0 to 1."""
    keys: int = KEYS
    value_bytes: int = VALUE_BYTES
    prefix: bytes = PREFIX


@dataclass(frozen=True, slots=True)
class Measurements:
    """The raw results of a benchmark run."""

    seconds: float
    took_us: tuple[int, ...]
    """Latency of each successful operation in microseconds, in no particular order."""
    errors: int = 0
    began: float = 0.0
    """Start time from `time.time()`, which is comparable across processes on one machine."""
    cpu_seconds: float = 0.0
    """CPU time that the load generator used during the measurement."""

    @classmethod
    def from_json(cls, text: str) -> "Measurements":
        """Parse the JSON object printed by a load generator."""
        fields = json.loads(text)
        return cls(
            fields["seconds"],
            tuple(fields["took_us"] or ()),
            fields["errors"],
            fields["began"],
            fields["cpu_seconds"],
        )

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def combine(cls, parts: Sequence["Measurements"]) -> "Measurements":
        """Combine the results of load generators that ran concurrently."""
        began = min(part.began for part in parts)
        ended = max(part.began + part.seconds for part in parts)
        return cls(
            ended - began,
            tuple(took for part in parts for took in part.took_us),
            sum(part.errors for part in parts),
            began,
            sum(part.cpu_seconds for part in parts),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchSummary:
    """Throughput in operations per second, and latencies in milliseconds."""

    operations: int
    errors: int
    per_second: float
    p50_ms: float
    p90_ms: float
    p99_ms: float
    p999_ms: float
    max_ms: float

    @classmethod
    def of(cls, measured: Measurements) -> "BenchSummary":
        """Summarize the successful operations. The figures are 0 if there were none."""
        took = sorted(measured.took_us)

        def at(share: float) -> float:
            return took[min(int(len(took) * share), len(took) - 1)] / 1000 if took else 0.0

        return cls(
            operations=len(took),
            errors=measured.errors,
            per_second=len(took) / measured.seconds if measured.seconds else 0.0,
            p50_ms=at(0.5),
            p90_ms=at(0.9),
            p99_ms=at(0.99),
            p999_ms=at(0.999),
            max_ms=at(1.0),
        )

    def as_dict(self) -> dict[str, float]:
        return {name: round(value, 3) for name, value in asdict(self).items()}

    def format_row(self) -> str:
        """Format the summary as a table row that matches `HEADING`."""
        return (
            f"{self.per_second:9,.0f}/s {self.p50_ms:8.2f} {self.p90_ms:8.2f} "
            f"{self.p99_ms:8.2f} {self.p999_ms:8.2f} {self.max_ms:8.2f} {self.errors:6d}"
        )


HEADING: Final = (
    f"{'':9}   {'p50 ms':>8} {'p90 ms':>8} {'p99 ms':>8} {'p99.9 ms':>8} {'max ms':>8} errors"
)


async def fill(store: Store, load: Workload, rng: Random) -> None:
    """Write every key once, so that gets do not miss."""
    values = ValueGenerator(rng, load.value_bytes)
    capacity = FILL_BYTES_IN_FLIGHT // max(load.value_bytes, 1)
    in_flight = max(1, min(FILL_IN_FLIGHT, capacity))

    async def put_keys(first: int) -> None:
        for number in range(first, load.keys, in_flight):
            await store.put(_key(load, number), values.next_value())

    await asyncio.gather(*(put_keys(first) for first in range(in_flight)))


async def measure(store: Store, load: Workload, rng: Random) -> Measurements:
    """Keep `load.clients` operations in flight for `load.seconds`.

    Args:
        rng: Source of the keys, operation types and values.
    """
    clock = time.perf_counter
    values = ValueGenerator(rng, load.value_bytes)
    took: list[int] = []
    errors = 0
    began, used = time.time(), time.process_time()
    sent_at = clock()
    until = sent_at + load.seconds

    async def client(client_rng: Random) -> None:
        nonlocal errors
        while (started := clock()) < until:
            key = _key(load, client_rng.randrange(load.keys))
            try:
                if client_rng.random() < load.gets:
                    await store.get(key)
                else:
                    await store.put(key, values.next_value())
            except ShardKVError:
                errors += 1
            else:
                took.append(int((clock() - started) * 1e6))

    await asyncio.gather(*(client(Random(rng.random())) for _ in range(load.clients)))
    seconds, used = clock() - sent_at, time.process_time() - used
    return Measurements(seconds, tuple(took), errors, began, used)


def _key(load: Workload, number: int) -> bytes:
    return b"%s%d" % (load.prefix, number)


CLIENTS_MAX: Final = 8192
PROCESSES_MAX: Final = 64
KEYS_MAX: Final = 100_000_000
LATE_SECONDS: Final = 60.0
"""How long the client processes may overrun the requested duration before they are killed."""


class FractionType(ParsedType[float]):
    """A number from 0 to 1."""

    name = "fraction"

    def parse(self, text: str) -> float:
        plain = text.replace(".", "", 1)
        share = float(text) if plain.isascii() and plain.isdigit() else -1.0
        if not 0 <= share <= 1:
            raise ValueError(f"{text!r} must be a number from 0 to 1, such as 0.95")
        return share


@cli_command(
    "shardkv bench                               # puts: 1, 10 and 100 clients",
    "shardkv bench --gets 1 --clients 100        # linearizable gets",
    "shardkv bench --gets 0.95 --clients 500 --processes 2 --seconds 10",
    "shardkv bench --json",
)
@click.option(
    "--clients",
    type=BoundedInt(1, CLIENTS_MAX),
    multiple=True,
    metavar="N",
    help="Number of concurrent operations; can be repeated.  [default: 1, 10, 100]",
)
@click.option(
    "--seconds",
    type=Seconds(),
    default=3.0,
    show_default=True,
    help="Duration of each measurement.",
)
@click.option(
    "--gets",
    type=FractionType(),
    default=0.0,
    show_default=True,
    help="Fraction of operations that are linearizable gets.",
)
@click.option("--keys", type=BoundedInt(1, KEYS_MAX), default=10_000, show_default=True)
@click.option(
    "--size",
    type=BoundedInt(0, VALUE_BYTES_MAX),
    default=256,
    show_default=True,
    help="Value size in bytes.",
)
@click.option(
    "--processes",
    type=BoundedInt(1, PROCESSES_MAX),
    default=1,
    show_default=True,
    help="Number of client processes that generate the load.",
)
@single_option("--prefix", help="Create the benchmark's own prefix under this.  [default: bench/]")
@click.option(
    "--no-fill",
    is_flag=True,
    help="Use the existing keys PREFIX0, PREFIX1, ... instead. Puts overwrite them, and they are "
    "not deleted. Requires --prefix.",
)
@click.option(
    "--raw", is_flag=True, hidden=True, help="Print the latency of every operation as JSON."
)
@cluster_options
def bench(
    request: Request,
    clients: tuple[int, ...],
    seconds: float,
    gets: float,
    keys: int,
    size: int,
    processes: int,
    prefix: str | None,
    no_fill: bool,
    raw: bool,
) -> None:
    """Benchmark a cluster and print its throughput and latency.

    Each client sends its next request as soon as it receives a response. The benchmark writes its
    keys under a new, random prefix and deletes them afterward.
    """
    if no_fill and prefix is None:
        raise usage_error("--no-fill overwrites existing keys; name them with --prefix")
    start = PREFIX if prefix is None else os.fsencode(prefix)
    if not no_fill:
        start += f"{secrets.token_hex(8)}/".encode()
    if len(start) > KEY_BYTES_MAX - len(str(keys)):
        raise usage_error(f"--prefix is too long: keys are limited to {KEY_BYTES_MAX} bytes")
    loads = [
        Workload(
            clients=number,
            seconds=seconds,
            gets=gets,
            keys=keys,
            value_bytes=size,
            prefix=start,
        )
        for number in clients or (1, 10, 100)
    ]
    if raw:
        measured = _run(_run_in_process(request, loads[0], fills=False, waits=True))
        sys.stdout.write(measured.to_json() + "\n")
        return
    with contextlib.nullcontext() if no_fill else _deleted_afterward(request, start):
        figures = _measure_each(request, loads, processes, needs_fill=gets > 0 and not no_fill)
    if request.as_json:
        print_json({"gets": gets, "keys": keys, "bytes": size, "figures": figures})


@contextlib.contextmanager
def _deleted_afterward(request: Request, prefix: bytes) -> Iterator[None]:
    """Delete the keys under a new prefix when the block ends, even by an error or Ctrl-C."""
    # Write nothing unless the user is permitted to delete it.
    run_on_store(request, lambda kv: kv.delete_prefix(prefix))
    try:
        yield
    finally:
        try:
            run_on_store(request, lambda kv: kv.delete_prefix(prefix))
        except (ShardKVError, Interrupted) as error:
            hint = f"delete the benchmark's keys with `shardkv delete --prefix {quoted(prefix)}`"
            raise report_for(error).reworded(hint=hint) from error


def _measure_each(
    request: Request, loads: Sequence[Workload], processes: int, *, needs_fill: bool
) -> list[dict[str, float]]:
    """Run the workloads in turn, print a table unless JSON is wanted, and return the figures."""
    figures = []
    if not request.as_json:
        click.echo(f"{'':>16}{HEADING}")
    for at, load in enumerate(loads):
        fills = at == 0 and needs_fill
        if processes == 1:
            measured = _run(_run_in_process(request, load, fills=fills))
        else:
            measured = _run(_run_in_children(request, load, processes, fills=fills))
        summary = BenchSummary.of(measured)
        figures.append(
            {
                "clients": load.clients,
                **summary.as_dict(),
                "began": measured.began,
                "seconds": measured.seconds,
                "cpu_seconds": measured.cpu_seconds,
            }
        )
        if not request.as_json:
            click.echo(f"{load.clients:6d} in flight{summary.format_row()}")
    return figures


def _run(work: Coroutine[Any, Any, Measurements]) -> Measurements:
    """Run a coroutine on the same event loop implementation that nodes use."""
    from shardkv.process.event_loop import loop_factory

    try:
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            return runner.run(work)
    except KeyboardInterrupt:
        raise Interrupted from None


async def _run_in_process(
    request: Request, load: Workload, *, fills: bool, waits: bool = False
) -> Measurements:
    """Generate load from this process.

    Processes that share a workload must start together. With `waits`, print `ready` and start only
    after reading a line or EOF from standard input.
    """
    rng = Random(SystemRandom().getrandbits(64))
    async with request.store() as store:
        if fills:
            await fill(store, load, rng)
        else:  # Warm up sessions and connections, so that their setup is not measured.
            value = rng.randbytes(load.value_bytes)
            keys = [_key(load, number % load.keys) for number in range(load.clients)]
            await asyncio.gather(
                *(store.get(key) if load.gets == 1 else store.put(key, value) for key in keys)
            )
        if waits:
            sys.stdout.write("ready\n")
            sys.stdout.flush()
            await asyncio.to_thread(sys.stdin.readline)
        return await measure(store, load, rng)


async def _run_in_children(
    request: Request, load: Workload, processes: int, *, fills: bool
) -> Measurements:
    """Generate load from several child processes that run this command."""
    if fills:
        async with request.store() as store:
            await fill(store, load, Random(load.keys))
    per_process, remainder = divmod(load.clients, processes)
    shares = [per_process + 1 if number < remainder else per_process for number in range(processes)]
    command = [
        sys.executable, "-P", "-m", "shardkv", "bench", "--raw", "--no-fill",
        "--timeout", str(request.timeout),
        "--seconds", str(load.seconds), "--gets", f"{load.gets:f}", "--keys", str(load.keys),
        "--size", str(load.value_bytes), "--prefix", os.fsdecode(load.prefix),
    ]  # fmt: skip
    # Use the environment, not arguments: a TLS key may be given as text, and other users on the
    # machine can see arguments.
    environment = {**sources.environment(), **request.child_env()}
    children = [
        await asyncio.create_subprocess_exec(
            *command,
            "--clients",
            str(share),
            env=environment,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        for share in shares
        if share
    ]
    try:
        timeout = load.seconds + request.timeout + LATE_SECONDS
        async with asyncio.timeout(timeout):
            await asyncio.gather(*(_read_line(child) for child in children))
            for child in children:
                assert child.stdin is not None
                child.stdin.write(b"\n")
            printed = await asyncio.gather(*(child.communicate() for child in children))
    except TimeoutError:
        raise Unavailable(f"the client processes did not finish within {timeout:g} s") from None
    finally:
        for child in children:
            if child.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    child.send_signal(signal.SIGKILL)
    if all(child.returncode == 1 for child in children):
        raise ShardKVError("the cluster rejected the client processes; see their errors above")
    if any(child.returncode for child in children):
        raise Unavailable("a client process failed; see its error above")
    return Measurements.combine([Measurements.from_json(out.decode()) for out, _ in printed])


async def _read_line(child: asyncio.subprocess.Process) -> bytes:
    """Read the next line from a client process; the result is empty if it has exited."""
    assert child.stdout is not None
    return await child.stdout.readline()
