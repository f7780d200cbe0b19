"""A small gRPC service, and client stubs that call it and the health service."""

import asyncio
from typing import Any

import grpc.aio
from grpc_health.v1 import health_pb2

from labrpc.errors import Refused
from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.server import kv as typed
from tests.support.wire import CLUSTER, SOON

Row = tuple[bytes, int]


class Shelf:
    """An in-process store that fails with an error of the test's choice."""

    def __init__(self) -> None:
        self.rows: dict[bytes, Row] = {}
        self.failure: Exception | None = None
        self.timeouts: list[float] = []
        self.hold = asyncio.Event()
        self.hold.set()
        self.begun = self.ended = 0

    async def _enter(self, timeout: float) -> None:
        self.timeouts.append(timeout)
        self.begun += 1
        await self.hold.wait()
        self.ended += 1
        if self.failure:
            raise self.failure

    async def get(self, request: kv.GetRequest, timeout: float) -> kv.GetReply:
        await self._enter(timeout)
        if request.key not in self.rows:
            return kv.GetReply()
        value, version = self.rows[request.key]
        return kv.GetReply(found=True, value=value, version=version)

    async def put(self, request: kv.PutRequest, timeout: float) -> kv.PutReply:
        await self._enter(timeout)
        version = self.rows.get(request.key, (b"", 0))[1]
        if request.HasField("if_version") and request.if_version != version:
            raise Refused("FAILED_PRECONDITION", f"the version is {version}")
        self.rows[request.key] = request.value, version + 1
        return kv.PutReply(version=version + 1)

    async def authorize(self, method: str, caller: typed.CallerInfo) -> "Shelf":
        self.asked = (method, caller.authorization, caller.address)
        return self

    async def append(self, request: kv.AppendRequest, timeout: float) -> kv.AppendReply:
        await self._enter(timeout)
        value, version = self.rows.get(request.key, (b"", 0))
        self.rows[request.key] = value + request.value, version + 1
        return kv.AppendReply(version=version + 1)

    async def delete(self, request: kv.DeleteRequest, timeout: float) -> kv.DeleteReply:
        await self._enter(timeout)
        self.rows.pop(request.key, None)
        return kv.DeleteReply()

    async def batch(self, request: kv.BatchRequest, timeout: float) -> kv.BatchReply:
        await self._enter(timeout)
        for one in request.operations:
            self.rows[one.key] = one.put, self.rows.get(one.key, (b"", 0))[1] + 1
        return kv.BatchReply(versions=[self.rows[one.key][1] for one in request.operations])

    async def transact(self, request: kv.TransactRequest, timeout: float) -> kv.TransactReply:
        raise Refused("UNIMPLEMENTED", "a store of rows alone")

    async def add(self, request: kv.AddRequest, timeout: float) -> kv.AddReply:
        raise Refused("UNIMPLEMENTED", "a store of rows alone")

    async def snapshot(self, request: kv.SnapshotRequest, timeout: float) -> kv.SnapshotReply:
        raise Refused("UNIMPLEMENTED", "a store of rows alone")

    async def list_range(self, request: kv.ListRangeRequest, timeout: float) -> kv.ListReply:
        raise Refused("UNIMPLEMENTED", "a store of rows alone")

    async def count(self, request: kv.CountRequest, timeout: float) -> kv.CountReply:
        raise Refused("UNIMPLEMENTED", "a store of rows alone")

    async def list(self, request: kv.ListRequest, timeout: float) -> kv.ListReply:
        await self._enter(timeout)
        keys = sorted(key for key in self.rows if key.startswith(request.prefix))
        return kv.ListReply(rows=[kv.ListedRow(key=key, version=self.rows[key][1]) for key in keys])

    async def status(self, request: kv.StatusRequest, timeout: float) -> kv.StatusReply:
        await self._enter(timeout)
        return kv.StatusReply(node="n1", cluster=CLUSTER)


class Stub:
    """Makes calls as a generated client does."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel

    async def __call__(self, request: Any, reply: Any, timeout: float | None = SOON) -> Any:
        name = type(request).__name__.removesuffix("Request")
        method: Any = self._channel.unary_unary(
            f"/shardkv.v1.Kv/{name}", lambda message: message.SerializeToString(), reply.FromString
        )
        return await method(request, timeout=timeout)


async def health(channel: grpc.aio.Channel, service: str = "") -> str:
    check: Any = channel.unary_unary(
        "/grpc.health.v1.Health/Check",
        lambda request: request.SerializeToString(),
        health_pb2.HealthCheckResponse.FromString,
    )
    reply = await check(health_pb2.HealthCheckRequest(service=service), timeout=SOON)
    return {1: "SERVING", 2: "NOT_SERVING"}[reply.status]
