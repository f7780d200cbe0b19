"""An etcd client with the calls that the loader and the light client make.

It encodes requests directly and does not decode responses, so that it leaves the CPU to etcd.
"""

import asyncio
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final

from bench.generators.grpc_calls import MESSAGE_HEADER
from bench.overload.grpc_connection import GrpcConnection
from bench.overload.pool import Pool
from bench.overload.requests import GRPC_METHODS, grpc_headers, protobuf_field

TRANSACTION_PUTS_MAX: Final = 128
"""etcd's default for `--max-txn-ops`."""
TRANSACTION_BYTES_MAX: Final = 1_500_000
"""Just below etcd's default for `--max-request-bytes`."""


class EtcdClient:
    """Calls one node. A failed call raises `ConnectionError`."""

    def __init__(self, port: int) -> None:
        self._pools = {
            name: Pool(partial(GrpcConnection, 0, grpc_headers(method, port)), port, None, None)
            for name, method in GRPC_METHODS["etcd"].items()
        }

    async def get(self, key: bytes, *, timeout: float) -> None:
        await self._call("get", protobuf_field(1, key), timeout)

    async def put(self, key: bytes, value: bytes, *, timeout: float) -> None:
        await self._call("put", _put(key, value), timeout)

    async def put_many(self, values: Mapping[bytes, bytes], *, timeout: float) -> None:
        calls = [self._call("transaction", body, timeout) for body in transactions(values)]
        await asyncio.gather(*calls)

    async def _call(self, name: str, body: bytes, timeout: float) -> None:
        request = MESSAGE_HEADER.pack(0, len(body)) + body
        if error := await self._pools[name].call(request, timeout):
            raise ConnectionError(error)


def transactions(values: Mapping[bytes, bytes]) -> Iterator[bytes]:
    """Encode puts of equal size as the largest transactions that etcd accepts."""
    # TxnRequest.success and RequestOp.request_put are both field 2.
    puts = [protobuf_field(2, protobuf_field(2, _put(*item))) for item in values.items()]
    count = min(TRANSACTION_PUTS_MAX, TRANSACTION_BYTES_MAX // len(puts[0]))
    for first in range(0, len(puts), count):
        yield b"".join(puts[first : first + count])


def _put(key: bytes, value: bytes) -> bytes:
    return protobuf_field(1, key) + protobuf_field(2, value)
