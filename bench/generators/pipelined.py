"""Load from one process with many operations in flight."""

import contextlib
import json
from collections.abc import Iterator

from bench.generators.base import Generator, Taken
from bench.generators.grpc_calls import grpc
from bench.stores import KEYS, PREFIX, VALUE_BYTES, Cluster, Shardkv, run
from shardkv.cli.bench import BenchSummary


@contextlib.contextmanager
def pipelined(store: Cluster, *, in_flight: int) -> Iterator[Generator]:
    """Drive shardkv with its asyncio client, and etcd with concurrent calls on one connection.

    etcd's asyncio clients are slower than the gRPC generator, so they would understate etcd.
    """
    if not isinstance(store, Shardkv):
        with grpc(store, connections=1, in_flight=in_flight) as generator:
            yield generator
        return
    command = [
        *store.build.program, "bench", "--json", "--no-fill", "--clients", str(in_flight),
        "--endpoints", ",".join(store.running.endpoints), "--prefix", PREFIX, "--keys", str(KEYS),
        "--size", str(VALUE_BYTES),
    ]  # fmt: skip

    def generate(operation: str, seconds: int) -> Taken:
        gets = "1" if operation == "get" else "0"
        found = json.loads(run([*command, "--gets", gets, "--seconds", str(seconds)]))["figures"][0]
        figures = BenchSummary(**{name: found[name] for name in BenchSummary.__dataclass_fields__})
        return Taken(figures, found["began"], found["seconds"], found["cpu_seconds"])

    yield generate
