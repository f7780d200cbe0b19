"""A blocking client of shardkv or etcd that repeats one operation and checks every result.

    python single_client_worker.py shardkv|etcd ADDRESS...

It reads one JSON array per line, a command's name and its arguments, and prints one JSON result
per line. It runs in the virtualenv of the client under test, so it imports nothing from `bench`.
"""

import json
import sys
import time
from collections.abc import Mapping, Sequence
from random import Random
from typing import Any, Final

PREFIXES: Final = 200
LISTED_KEYS: Final = 10
LISTED_VALUE_BYTES: Final = 100
DISTINCT_VALUES: Final = 1000
TIMEOUT_SECONDS: Final = 30
ETCD_TRANSACTION_OPERATIONS: Final = 128
"""etcd's default limit."""
ETCD_LEASE_SECONDS: Final = 86_400
"""Longer than any run, so that the lease of the lock needs no renewal."""


class WrongResult(Exception):
    """The store returned something other than what was written."""


class Shardkv:
    def __init__(self, addresses: Sequence[str]) -> None:
        import shardkv

        self._shardkv = shardkv
        self._kv = shardkv.connect(addresses, timeout=TIMEOUT_SECONDS)

    def put(self, key: bytes, value: bytes) -> None:
        self._kv.put(key, value)

    def get(self, key: bytes) -> bytes | None:
        return self._kv.get(key)

    def listing(self, prefix: bytes) -> list[tuple[bytes, bytes | None]]:
        return [(row.key, row.value) for row in self._kv.list(prefix, values=True)]

    def txn(self, keys: Sequence[bytes], value: bytes) -> None:
        exist = [self._shardkv.Version(key) for key in keys]
        self._kv.txn(exist, [self._shardkv.Put(key, value) for key in keys])

    def lock(self) -> int:
        with self._kv.lock("job") as held:
            return held.token

    def put_many(self, values: Mapping[bytes, bytes]) -> None:
        self._kv.put_many(values)


class Etcd:
    """Calls etcd's generated stubs directly, which is the least work a grpcio client can do."""

    def __init__(self, addresses: Sequence[str]) -> None:
        import grpc
        from aetcd.rpc import rpc_pb2, rpc_pb2_grpc  # type: ignore[import-not-found]

        channel = grpc.insecure_channel(addresses[0], [("grpc.enable_http_proxy", 0)])
        self._rpc, self._kv = rpc_pb2, rpc_pb2_grpc.KVStub(channel)
        grant = rpc_pb2.LeaseGrantRequest(TTL=ETCD_LEASE_SECONDS)
        lease = rpc_pb2_grpc.LeaseStub(channel).LeaseGrant(grant, timeout=TIMEOUT_SECONDS).ID
        claim = b"job/%x" % lease
        oldest_claim = self._range(b"job/", limit=1, sort_order="ASCEND", sort_target="CREATE")
        self._acquire = rpc_pb2.TxnRequest(
            compare=[{"key": claim, "target": "CREATE", "create_revision": 0}],
            success=[
                {"request_put": {"key": claim, "lease": lease}},
                {"request_range": oldest_claim},
            ],
        )
        self._release = rpc_pb2.DeleteRangeRequest(key=claim)

    def put(self, key: bytes, value: bytes) -> None:
        self._kv.Put(self._rpc.PutRequest(key=key, value=value), timeout=TIMEOUT_SECONDS)

    def get(self, key: bytes) -> bytes | None:
        found = self._kv.Range(self._rpc.RangeRequest(key=key), timeout=TIMEOUT_SECONDS).kvs
        return found[0].value if found else None

    def listing(self, prefix: bytes) -> list[tuple[bytes, bytes | None]]:
        found = self._kv.Range(self._range(prefix), timeout=TIMEOUT_SECONDS).kvs
        return [(row.key, row.value) for row in found]

    def txn(self, keys: Sequence[bytes], value: bytes) -> None:
        greater = self._rpc.Compare.GREATER
        request = self._rpc.TxnRequest(
            compare=[{"key": key, "result": greater, "version": 0} for key in keys],
            success=[{"request_put": {"key": key, "value": value}} for key in keys],
        )
        if not self._kv.Txn(request, timeout=TIMEOUT_SECONDS).succeeded:
            raise WrongResult(f"a transaction did not find {keys}")

    def lock(self) -> int:
        """Send the two requests of etcd's own mutex, with a reused session."""
        acquired = self._kv.Txn(self._acquire, timeout=TIMEOUT_SECONDS)
        released = self._kv.DeleteRange(self._release, timeout=TIMEOUT_SECONDS)
        if not (acquired.succeeded and released.deleted):
            raise WrongResult("the lock was not free")
        return int(acquired.responses[1].response_range.kvs[0].create_revision)

    def put_many(self, values: Mapping[bytes, bytes]) -> None:
        puts = [{"request_put": {"key": key, "value": value}} for key, value in values.items()]
        for at in range(0, len(puts), ETCD_TRANSACTION_OPERATIONS):
            request = self._rpc.TxnRequest(success=puts[at : at + ETCD_TRANSACTION_OPERATIONS])
            self._kv.Txn(request, timeout=TIMEOUT_SECONDS)

    def _range(self, prefix: bytes, **options: object) -> Any:
        end = prefix[:-1] + bytes([prefix[-1] + 1])
        return self._rpc.RangeRequest(key=prefix, range_end=end, **options)


class Workload:
    """The operations, and a model of the store against which their results are checked.

    Args:
        groups: The keys of each Raft group. A transaction takes both keys from one group.
    """

    def __init__(
        self, client: Shardkv | Etcd, groups: Sequence[Sequence[str]], value_bytes: int
    ) -> None:
        self._client = client
        self._rng = Random(1)
        self._groups = [[key.encode() for key in keys] for keys in groups]
        self._keys = sorted(key for keys in self._groups for key in keys)
        self._values = [self._text(value_bytes) for _ in range(DISTINCT_VALUES)]
        self._prefixes = [b"bench/d%03d/" % number for number in range(PREFIXES)]
        self._listings = {
            prefix: [
                (b"%s%d" % (prefix, number), self._text(LISTED_VALUE_BYTES))
                for number in range(LISTED_KEYS)
            ]
            for prefix in self._prefixes
        }
        self._model = {key: self._text(value_bytes) for key in self._keys}
        for rows in self._listings.values():
            self._model.update(rows)
        self._token = 0
        client.put_many(self._model)

    def repeat(self, operation: str, seconds: float, calls: int) -> dict[str, Any]:
        """Repeat an operation for at least this long and at least this often."""
        call = getattr(self, f"_{operation}")
        took: list[float] = []
        began, cpu = time.perf_counter(), time.process_time()
        while (now := time.perf_counter()) < began + seconds or len(took) < calls:
            call()
            took.append((time.perf_counter() - now) * 1e3)
        return {"took_ms": took, "seconds": now - began, "cpu_seconds": time.process_time() - cpu}

    def verify(self) -> None:
        """Check that every key has the value of its last write."""
        if dict(self._client.listing(b"bench/")) != self._model:
            raise WrongResult("the store's contents differ from the acknowledged writes")

    def _list(self) -> None:
        prefix = self._rng.choice(self._prefixes)
        if self._client.listing(prefix) != self._listings[prefix]:
            raise WrongResult(f"the listing of {prefix!r} differs from what was written")

    def _txn(self) -> None:
        keys = self._rng.sample(self._rng.choice(self._groups), 2)
        value = self._rng.choice(self._values)
        self._client.txn(keys, value)
        self._model.update(dict.fromkeys(keys, value))

    def _lock(self) -> None:
        previous, self._token = self._token, self._client.lock()
        if self._token <= previous:
            raise WrongResult(f"fencing token {self._token} followed {previous}")

    def _put(self) -> None:
        key, value = self._rng.choice(self._keys), self._rng.choice(self._values)
        self._client.put(key, value)
        self._model[key] = value

    def _get(self) -> None:
        key = self._rng.choice(self._keys)
        if self._client.get(key) != self._model[key]:
            raise WrongResult(f"the value of {key!r} differs from what was written")

    def _text(self, size: int) -> bytes:
        return self._rng.randbytes(size // 2).hex().encode()


def main() -> None:
    """Load the keys that the first line gives, and then run the commands."""
    client = (Etcd if sys.argv[1] == "etcd" else Shardkv)(sys.argv[2:])
    workload = Workload(client, *json.loads(sys.stdin.readline()))
    print(json.dumps("loaded"), flush=True)
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        print(json.dumps(getattr(workload, name)(*arguments)), flush=True)


if __name__ == "__main__":
    main()
