"""A blocking client of shardkv or etcd that lists and deletes prefixes on request.

    python scan_worker.py shardkv|etcd ADDRESS...

It reads one JSON array per line, a command's name and its arguments, and prints one JSON result
per line. It runs in the virtualenv of the client under test, so it imports nothing from `bench`.
"""

import json
import select
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

VALUE: Final = bytes(100)
LOADED_AT_ONCE: Final = 16_384
PAUSE_SECONDS: Final = 0.002
"""The pause between two requests of `probe`."""
ETCD_TRANSACTION_PUTS: Final = 128
"""etcd's default limit."""
ETCD_TIMEOUTS_MAX: Final = 50


class Shardkv:
    def __init__(self, addresses: Sequence[str]) -> None:
        import shardkv

        self._kv = shardkv.connect(addresses, timeout=60)

    def put(self, key: bytes) -> None:
        self._kv.put(key, VALUE)

    def get(self, key: bytes) -> None:
        self._kv.get(key)

    def load(self, keys: Sequence[bytes]) -> None:
        """Write the keys in single-shard batches, which every version does quickly."""
        from shardkv import Put
        from shardkv.common.limits import BATCH_OPERATIONS_MAX

        by_shard: dict[int, list[Put]] = {}
        for key, shard in zip(keys, self._kv.shards_of(keys), strict=True):
            by_shard.setdefault(shard, []).append(Put(key, VALUE))
        batches = [
            puts[at : at + BATCH_OPERATIONS_MAX]
            for puts in by_shard.values()
            for at in range(0, len(puts), BATCH_OPERATIONS_MAX)
        ]
        with ThreadPoolExecutor(16) as threads:
            list(threads.map(self._kv.batch, batches))

    def value_bytes(self, prefix: bytes) -> int:
        return sum(len(row.value or b"") for row in self._kv.list(prefix, values=True))

    def delete(self, prefix: bytes) -> int:
        return self._kv.delete_prefix(prefix)


class Etcd:
    def __init__(self, addresses: Sequence[str]) -> None:
        import grpc
        from aetcd.rpc import rpc_pb2, rpc_pb2_grpc  # type: ignore[import-not-found]

        options = [("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0)]
        self._kv = rpc_pb2_grpc.KVStub(grpc.insecure_channel(addresses[0], options))
        self._messages, self._error = rpc_pb2, grpc.RpcError
        self._timeouts = 0

    def put(self, key: bytes) -> None:
        self._call(self._kv.Put, self._messages.PutRequest(key=key, value=VALUE))

    def get(self, key: bytes) -> None:
        self._call(self._kv.Range, self._messages.RangeRequest(key=key))

    def load(self, keys: Sequence[bytes]) -> None:
        puts = [{"request_put": {"key": key, "value": VALUE}} for key in keys]
        requests = [
            self._messages.TxnRequest(success=puts[at : at + ETCD_TRANSACTION_PUTS])
            for at in range(0, len(puts), ETCD_TRANSACTION_PUTS)
        ]
        with ThreadPoolExecutor(16) as threads:
            list(threads.map(partial(self._call, self._kv.Txn), requests))

    def value_bytes(self, prefix: bytes) -> int:
        found = self._kv.Range(self._messages.RangeRequest(key=prefix, range_end=_end(prefix)))
        return sum(len(row.value) for row in found.kvs)

    def delete(self, prefix: bytes) -> int | None:
        """Return the number of deleted keys, or None if an attempt that timed out deleted them."""
        request = self._messages.DeleteRangeRequest(key=prefix, range_end=_end(prefix))
        before = self._timeouts
        deleted = int(self._call(self._kv.DeleteRange, request).deleted)
        return deleted if self._timeouts == before else None

    def _call(self, method: Any, request: Any) -> Any:
        """Retry after a timeout: etcd gives up after 7 s, which a large delete can exceed."""
        while True:
            try:
                return method(request)
            except self._error as error:
                self._timeouts += 1
                if "timed out" not in str(error) or self._timeouts > ETCD_TIMEOUTS_MAX:
                    raise


def _end(prefix: bytes) -> bytes:
    return prefix[:-1] + bytes([prefix[-1] + 1])


def load(client: Shardkv | Etcd, prefix: str, count: int) -> None:
    for first in range(0, count, LOADED_AT_ONCE):
        numbers = range(first, min(count, first + LOADED_AT_ONCE))
        client.load([f"{prefix}{number:09}".encode() for number in numbers])


def listings(client: Shardkv | Etcd, prefix: str, keys: int, seconds: float) -> dict[str, Any]:
    """List a prefix with its values again and again, and at least once."""
    took: list[float] = []
    until, cpu = time.perf_counter() + seconds, time.process_time()
    while (begun := time.perf_counter()) < until or not took:
        if (found := client.value_bytes(prefix.encode()) / len(VALUE)) != keys:
            raise RuntimeError(f"listed {found:g} keys instead of {keys}")
        took.append((time.perf_counter() - begun) * 1e3)
    return {"took_ms": took, "cpu_seconds": time.process_time() - cpu}


def delete(client: Shardkv | Etcd, prefix: str, keys: int) -> float:
    """Delete a prefix, and return the time in seconds."""
    begun = time.perf_counter()
    if (deleted := client.delete(prefix.encode())) not in (keys, None):
        raise RuntimeError(f"deleted {deleted} keys instead of {keys}")
    return time.perf_counter() - begun


def probe(client: Shardkv | Etcd) -> list[float]:
    """Alternate puts and gets until an empty line arrives, and return their latencies in ms."""
    took: list[float] = []
    print(json.dumps("started"), flush=True)
    while not took or not select.select([sys.stdin], [], [], PAUSE_SECONDS)[0]:
        key, begun = b"live/%d" % (len(took) // 2 % 500), time.perf_counter()
        (client.get if len(took) % 2 else client.put)(key)
        took.append((time.perf_counter() - begun) * 1e3)
    sys.stdin.readline()
    return took


def main() -> None:
    client = (Etcd if sys.argv[1] == "etcd" else Shardkv)(sys.argv[2:])
    commands: dict[str, Any] = {run.__name__: run for run in (load, listings, delete, probe)}
    while line := sys.stdin.readline():
        name, *arguments = json.loads(line)
        print(json.dumps(commands[name](client, *arguments)), flush=True)


if __name__ == "__main__":
    main()
