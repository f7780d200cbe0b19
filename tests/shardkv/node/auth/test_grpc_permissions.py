"""Tests for typed gRPC authorization, which make every call as every user on a local port."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from shardkv import aio
from shardkv.access.rules import AccessRule
from shardkv.access.table import OPEN, UserIndex
from shardkv.grpc_api.service import METHODS, TypedAuthenticator
from shardkv.protocol.admin import NodeStatus
from tests.support.http import credential_verifier
from tests.support.users import NOBODY, OPS, OTHER, READER, SALT, TABLE, WATCHER, WRITER, bearer

CLUSTER = b"c" * 16
STATUS = NodeStatus(
    node="n1", cluster=CLUSTER, version="", pid=1, boot=1, uptime_ms=1, client="", peer="", http="",
    nshards=4, state="running", config_number=3, known=(), replicas=(),
)  # fmt: skip
KEY: dict[str, Any] = {"key": b"web/a"}
READS = {
    "Get": kv.GetRequest(**KEY),
    "Snapshot": kv.SnapshotRequest(keys=[b"web/a", b"web/b"]),
    "List": kv.ListRequest(prefix=b"web/"),
    "ListRange": kv.ListRangeRequest(start=b"web/a", end=b"web0", reverse=True),
    "Count": kv.CountRequest(prefix=b"web/"),
    "Watch": kv.WatchRequest(prefix=b"web/"),
    "Copies": kv.CopiesRequest(**KEY),
    "Remaining": kv.RemainingRequest(**KEY),
    "GetFile": kv.GetFileRequest(key=b"web/f"),
}
PUT = kv.BatchOperation(key=b"web/a", put=b"1")
WRITES = {
    "Put": kv.PutRequest(**KEY, value=b"1"),
    "Append": kv.AppendRequest(**KEY, value=b"1"),
    "Delete": kv.DeleteRequest(key=b"web/b"),
    "DeleteMany": kv.DeleteManyRequest(keys=[b"web/b"]),
    "DeleteRange": kv.DeleteRangeRequest(prefix=b"web/old/"),
    "Batch": kv.BatchRequest(operations=[PUT]),
    "Transact": kv.TransactRequest(writes=[PUT]),
    "Add": kv.AddRequest(key=b"web/n"),
    "Expire": kv.ExpireRequest(**KEY, ttl_seconds=60),
    "Merge": kv.MergeRequest(**KEY, seen="0"),
    "Persist": kv.PersistRequest(**KEY),
    "Renew": kv.RenewRequest(keys=[kv.RenewedKey(**KEY, version=1)]),
    "PutFile": kv.PutFileRequest(key=b"web/f", data=b"1", last=True),
}
REFUSED = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED)


class Port:
    """A typed client of the port."""

    def __init__(self, channel: grpc.aio.Channel, authenticator: Any) -> None:
        self._channel, self.authenticator = channel, authenticator

    def call(self, name: str, request: Any, one: Any) -> Any:
        described = kv.DESCRIPTOR.services_by_name["Kv"].methods_by_name[name]
        kind = f"{'stream' if described.client_streaming else 'unary'}_"
        kind += "stream" if described.server_streaming else "unary"
        method = getattr(self._channel, kind)(
            f"/shardkv.v1.Kv/{name}",
            lambda message: message.SerializeToString(),
            getattr(kv, described.output_type.name).FromString,
        )
        asked = iter([request]) if described.client_streaming else request
        return method(asked, metadata=tuple(bearer(one).items()))

    async def ask(self, name: str, request: Any, one: Any) -> Any:
        """Return the response, the first message of a stream, or the status code of an error."""
        call = self.call(name, request, one)
        try:
            return await (call.read() if hasattr(call, "read") else call)
        except grpc.aio.AioRpcError as error:
            return error.code()


@asynccontextmanager
async def port(directory: Path, table: Any = TABLE) -> AsyncIterator[Port]:
    shown = credential_verifier(table)
    async with aio.open(directory / "store") as clerk:
        transport = GrpcTransport(CLUSTER, "n1", address=Address("127.0.0.1:0"))
        transport.serve_kv(TypedAuthenticator(lambda: clerk, lambda: STATUS, shown))
        async with grpc.aio.insecure_channel(await transport.start()) as channel:
            yield Port(channel, shown.authenticator)
        await transport.close()


@pytest.mark.long
def test_every_grpc_call_enforces_its_permission(tmp_path: Path) -> None:
    """A call without a rule fails this test, so every new call must declare who may make it."""

    async def main() -> None:
        async with port(tmp_path) as asked:
            for name in ("Put", "PutFile"):
                await asked.ask(name, WRITES[name], OPS)
            assert {*METHODS} == {*kv.DESCRIPTOR.services_by_name["Kv"].methods_by_name}
            for name in (name for name, rule in METHODS.items() if rule is AccessRule.KEYS):
                request = READS.get(name) or WRITES[name]
                replies = {
                    one.name: await asked.ask(name, request, one)
                    for one in (NOBODY, WATCHER, OTHER, READER, WRITER, OPS)
                }
                refused = {one for one, answer in replies.items() if answer in REFUSED}
                may_read = {"reader"} if name in READS else set()
                assert refused == {"anybody", "watcher", "other", "reader"} - may_read, name
                assert replies["anybody"] is grpc.StatusCode.UNAUTHENTICATED, name
            assert asked.authenticator.audit.refusals == {"grpc": 3 * len(READS) + 4 * len(WRITES)}

    asyncio.run(main())


def test_status_shows_only_login_info_to_anonymous_callers(tmp_path: Path) -> None:
    async def main() -> None:
        async with port(tmp_path) as asked:
            request = kv.StatusRequest()
            bare = kv.StatusReply(cluster=CLUSTER, salt=SALT, protected=True)
            assert await asked.ask("Status", request, NOBODY) == bare
            known = await asked.ask("Status", request, WATCHER)
            assert (known.node, known.config_number) == ("n1", 3)
            asked.authenticator.replace(UserIndex(2, OPEN))
            assert (await asked.ask("Status", request, NOBODY)).node == "n1"

    asyncio.run(main())


def test_enabling_auth_keeps_only_authorized_streams_open(tmp_path: Path) -> None:
    async def main() -> None:
        async with port(tmp_path, OPEN) as asked:
            own, others = [asked.call("Watch", READS["Watch"], one) for one in (READER, OTHER)]
            assert (await own.read()).ready and (await others.read()).ready
            asked.authenticator.replace(UserIndex(2, TABLE))
            await asked.ask("Put", WRITES["Put"], OPS)
            assert (await own.read()).changes
            assert await others.code() is grpc.StatusCode.PERMISSION_DENIED

    asyncio.run(main())


def test_a_stream_ends_when_its_user_is_removed(tmp_path: Path) -> None:
    async def main() -> None:
        async with port(tmp_path) as asked:
            watches = [asked.call("Watch", READS["Watch"], one) for one in (WRITER, READER)]
            for watch in watches:
                assert (await watch.read()).ready
            asked.authenticator.replace(UserIndex(2, TABLE.without_user("writer")))
            await asked.ask("Put", WRITES["Put"], OPS)
            assert (await watches[1].read()).changes
            try:
                received = await watches[0].read()
            except grpc.aio.AioRpcError as error:
                received = error.code()
            assert received is grpc.StatusCode.UNAUTHENTICATED

    asyncio.run(main())


def test_idle_stream_ends_when_its_user_is_removed(tmp_path: Path) -> None:
    async def main() -> None:
        async with port(tmp_path) as asked:
            watch = asked.call("Watch", READS["Watch"], WRITER)
            assert (await watch.read()).ready
            asked.authenticator.replace(UserIndex(2, TABLE.without_user("writer")))
            async with asyncio.timeout(30):  # a stream that is not terminated would wait forever
                assert await watch.code() is grpc.StatusCode.UNAUTHENTICATED

    asyncio.run(main())
