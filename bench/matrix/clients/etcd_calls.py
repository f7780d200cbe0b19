"""Requests to one etcd member, through the generated gRPC stubs of aetcd."""

import itertools
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import grpc
from aetcd.rpc import rpc_pb2, rpc_pb2_grpc

from bench.matrix.clients.base import prefix_end

OPERATIONS_MAX: Final = 128
"""etcd's default for `--max-txn-ops`."""
REQUEST_BYTES_MAX: Final = 1_500_000
"""Just below etcd's default for `--max-request-bytes`."""
IN_FLIGHT: Final = 8

type Fields = Mapping[str, Any]
"""An operation or a comparison of a transaction, as a protobuf constructor accepts it."""


class EtcdCalls:
    def __init__(self, address: str) -> None:
        self.channel = grpc.insecure_channel(address, [("grpc.max_receive_message_length", -1)])
        self.kv = rpc_pb2_grpc.KVStub(self.channel)
        self._leases = rpc_pb2_grpc.LeaseStub(self.channel)

    def row(self, key: str) -> Any:
        """Return the key's `KeyValue`, or None."""
        return next(iter(self.kv.Range(rpc_pb2.RangeRequest(key=key.encode())).kvs), None)

    def range(self, prefix: str, **options: object) -> Any:
        return self.kv.Range(rpc_pb2.RangeRequest(**bounds(prefix), **options))

    def count(self, prefix: str) -> int:
        return int(self.range(prefix, count_only=True).count)

    def grant(self, seconds: int) -> int:
        return int(self._leases.LeaseGrant(rpc_pb2.LeaseGrantRequest(TTL=seconds)).ID)

    def transact(self, checks: Sequence[Fields], operations: Sequence[Fields]) -> bool:
        return bool(self.kv.Txn(rpc_pb2.TxnRequest(compare=checks, success=operations)).succeeded)

    def pipelined(
        self, transactions: Iterable[tuple[Sequence[Fields], Sequence[Fields]]]
    ) -> Iterator[Any]:
        """Send transactions of checks and operations concurrently, and yield their replies."""
        calls = deque[Any]()
        for checks, operations in transactions:
            calls.append(self.kv.Txn.future(rpc_pb2.TxnRequest(compare=checks, success=operations)))
            if len(calls) > IN_FLIGHT:
                yield calls.popleft().result()
        for call in calls:
            yield call.result()

    def batched(self, operations: Iterable[Fields], size: int = OPERATIONS_MAX) -> Iterator[Any]:
        parts = itertools.batched(operations, size, strict=False)
        return self.pipelined(((), part) for part in parts)

    def put_many(self, values: Mapping[str, bytes], lease: int = 0) -> None:
        """Write values of about equal size in the largest transactions that etcd accepts."""
        size = batch_size(next(iter(values.values()), b""))
        deque(self.batched((put(key, value, lease) for key, value in values.items()), size), 0)


def batch_size(value: bytes) -> int:
    """Return how many puts of such a value fit in a transaction, including their keys."""
    return min(OPERATIONS_MAX, REQUEST_BYTES_MAX // (len(value) + 100))


def bounds(prefix: str) -> dict[str, bytes]:
    return {"key": prefix.encode(), "range_end": prefix_end(prefix).encode()}


def put(key: str, value: bytes, lease: int = 0) -> Fields:
    return {"request_put": {"key": key.encode(), "value": value, "lease": lease}}


def delete(key: str) -> Fields:
    return {"request_delete_range": {"key": key.encode()}}


def unchanged(key: str, row: Any) -> Fields:
    """Check that a key is still as `EtcdCalls.row` returned it. None requires an absent key."""
    revision = 0 if row is None else row.mod_revision
    return {"key": key.encode(), "target": "MOD", "mod_revision": revision}
