"""One client process that makes bulk calls to shardkv or etcd, or probes latency beside them.

This script runs in the virtualenv under test or in that of etcd's client, so it imports nothing
from `bench`. Its arguments are the store's name and an address. It reads one JSON command per line,
answers each with one line, and exits at the end of its input.
"""

import itertools
import json
import select
import sys
import time
from collections import deque
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

ETCD_TXN_OPERATIONS = 128
"""etcd's default limit on the operations in a transaction."""
ETCD_TXNS_IN_FLIGHT = 8
ETCD_PAGE_KEYS = 10_000
"""etcd counts the rest of the range for every page, so small pages would take quadratic time."""
TIMEOUT_SECONDS = 60


class Shardkv:
    def __init__(self, address: str) -> None:
        import shardkv

        self._kv = shardkv.connect(address, timeout=TIMEOUT_SECONDS)
        self.put, self.get = self._kv.put, self._kv.get

    def put_many(self, values: dict[bytes, bytes]) -> int:
        return len(self._kv.put_many(values))

    def get_many(self, keys: Iterable[bytes]) -> int:
        return sum(value is not None for value in self._kv.get_many(keys).values())

    def import_file(self, path: str) -> int:
        return self._kv.import_file(path).rows

    def export_file(self, path: str, prefix: str) -> int:
        return self._kv.export_file(path, prefix).rows


class Etcd:
    """The same calls on etcd's generated stubs, with pipelined transactions and no validation."""

    def __init__(self, address: str) -> None:
        import grpc
        from aetcd.rpc import rpc_pb2, rpc_pb2_grpc  # type: ignore[import-not-found]

        channel = grpc.insecure_channel(address, [("grpc.max_receive_message_length", -1)])
        self._rpc, self._stub = rpc_pb2, rpc_pb2_grpc.KVStub(channel)

    def put(self, key: bytes, value: bytes) -> None:
        self._stub.Put(self._rpc.PutRequest(key=key, value=value), timeout=TIMEOUT_SECONDS)

    def get(self, key: bytes) -> None:
        self._stub.Range(self._rpc.RangeRequest(key=key), timeout=TIMEOUT_SECONDS)

    def put_many(self, values: dict[bytes, bytes]) -> int:
        return self._put_all(values.items())

    def get_many(self, keys: Iterable[bytes]) -> int:
        responses = self._run({"request_range": {"key": key}} for key in keys)
        return sum(len(response.response_range.kvs) for response in responses)

    def import_file(self, path: str) -> int:
        with Path(path).open() as lines:
            rows = map(json.loads, lines)
            return self._put_all((row["key"].encode(), row["value"].encode()) for row in rows)

    def export_file(self, path: str, prefix: str) -> int:
        start, end, count = prefix.encode(), prefix.encode() + b"\xff", 0
        with Path(path).open("x") as out:
            while True:
                request = self._rpc.RangeRequest(key=start, range_end=end, limit=ETCD_PAGE_KEYS)
                page = self._stub.Range(request, timeout=TIMEOUT_SECONDS)
                for row in page.kvs:
                    out.write(json.dumps({"key": row.key.decode(), "value": row.value.decode()}))
                    out.write("\n")
                count += len(page.kvs)
                if not page.more:
                    return count
                start = page.kvs[-1].key + b"\0"

    def _put_all(self, rows: Iterable[tuple[bytes, bytes]]) -> int:
        puts = ({"request_put": {"key": key, "value": value}} for key, value in rows)
        return sum(1 for _ in self._run(puts))

    def _run(self, operations: Iterator[dict[str, Any]]) -> Iterator[Any]:
        """Send the operations in transactions, and yield the response to each."""
        calls: deque[Any] = deque()
        while some := [*itertools.islice(operations, ETCD_TXN_OPERATIONS)]:
            if len(calls) == ETCD_TXNS_IN_FLIGHT:
                yield from calls.popleft().result().responses
            request = self._rpc.TxnRequest(success=some)
            calls.append(self._stub.Txn.future(request, timeout=TIMEOUT_SECONDS))
        for call in calls:
            yield from call.result().responses


def probe(client: Shardkv | Etcd, interval: float, value: bytes) -> list[float]:
    """Alternate puts and gets until a line arrives, and return their latencies in ms.

    Latency counts from the scheduled time, so a stall is charged to every call that it delays.
    """
    took: list[float] = []
    first = time.perf_counter()
    while not (took and select.select([sys.stdin], [], [], 0)[0]):
        due, key = first + len(took) * interval, b"probe/%d" % (len(took) // 2 % 10)
        time.sleep(max(0.0, due - time.perf_counter()))
        if len(took) % 2:
            client.get(key)
        else:
            client.put(key, value)
        took.append((time.perf_counter() - due) * 1e3)
    sys.stdin.readline()
    return took


def run(client: Shardkv | Etcd, command: dict[str, Any]) -> dict[str, Any]:
    operation, value = command["operation"], command["value"].encode()
    if operation == "probe":
        print("{}", flush=True)
        return {"took_ms": probe(client, command["interval"], value)}
    if "calls" in command:
        values = {b"many/%06d" % number: value for number in range(command["keys"])}
        calls = [(values,)] * command["calls"]
    else:
        calls = [command["arguments"]]
    began, cpu = time.perf_counter(), time.process_time()
    for arguments in calls:
        if (count := getattr(client, operation)(*arguments)) != command["keys"]:
            raise LookupError(f"{operation} handled {count} keys instead of {command['keys']}")
    return {"seconds": time.perf_counter() - began, "client_cpu_seconds": time.process_time() - cpu}


def main() -> None:
    store, address = sys.argv[1:]
    client = Etcd(address) if store == "etcd" else Shardkv(address)
    for line in sys.stdin:
        print(json.dumps(run(client, json.loads(line))), flush=True)


if __name__ == "__main__":
    main()
