"""A deployment of real processes, which is used through real sockets and the command line."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import grpc
import redis

from labrpc.grpc import kv_pb2 as pb
from shardkv import aio
from shardkv.redis import segment_gc
from tests.robustness.frontends import grpc_api, http_api, python_client, redis_api
from tests.robustness.gates import Gate
from tests.robustness.generator import FEATURES
from tests.robustness.model import Error
from tests.robustness.steps import Call
from tests.support.processes import Cluster
from tests.support.redis_gateways import gateway
from tests.support.redis_mirror import connected

REAL_FEATURES: Final = frozenset(FEATURES) - {
    *("users", "siblings", "collect_files", "jump_clock", "pause_gateway", "backup_and_restore"),
    *("restart_cluster", "install_snapshot", "lose_messages", "stalls", "points", "binary_names"),
}
"""The others need virtual time, a simulated network, a long run, or NUL in a command line."""
TINY_SEGMENTS: Final = (
    "import pytest; from tests.support.redis_keys import use_tiny_segments; "
    "use_tiny_segments(pytest.MonkeyPatch()); from shardkv.cli import main; main()"
)
TIMEOUT_SECONDS: Final = 50.0


class RealDeployment:
    """A running cluster, with two gateways of its own."""

    def __init__(self, cluster: Cluster, kv: aio.Store, channel: grpc.aio.Channel) -> None:
        self._cluster, self.admin, self._channel = cluster, kv, channel
        self.clients = python_client.ClientState(cluster.directory, self._export_native)
        self._gateways: dict[str, tuple[ExitStack, str]] = {}
        self._watchers: dict[str, redis.Redis] = {}
        self._one_command = asyncio.Lock()
        self.gates: dict[str, Gate] = {}

    @classmethod
    @asynccontextmanager
    async def started(cls, cluster: Cluster) -> AsyncIterator["RealDeployment"]:
        async with AsyncExitStack() as stack:
            kv = await stack.enter_async_context(
                aio.connect(cluster.endpoints, timeout=TIMEOUT_SECONDS)
            )
            channel = await stack.enter_async_context(
                grpc.aio.insecure_channel(cluster.endpoints[0])
            )
            deployment = cls(cluster, kv, channel)
            stack.callback(lambda: [each.close() for each, _ in deployment._gateways.values()])
            for via in ("redis0", "redis1"):  # One at a time: `free_port` is not thread-safe.
                await deployment.restart_gateway(via)
            yield deployment
            await deployment.clients.close()

    # Calls

    def frontend(self, call: Call) -> Any:
        match call.via:
            case "python":
                return (
                    self if call.op == "import_" else python_client.Python(self.admin, self.clients)
                )
            case "view":
                return python_client.View(self.admin)
            case "http":
                return http_api.Http(partial(asyncio.to_thread, self._http), self.clients.pending)
            case "grpc":
                return grpc_api.Grpc(self._grpc)
        is_watcher = call.op in ("watch", "exec_watched")
        return redis_api.Redis(partial(asyncio.to_thread, self._redis, call.via, is_watcher))

    def _http(self, method: str, target: str, body: bytes, headers: dict[str, str]) -> Any:
        host, port = self._cluster.endpoints[1].split(":")
        with closing(HTTPConnection(host, int(port) + 2, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request(method, target, body, headers)
            response = connection.getresponse()
            return SimpleNamespace(
                status=response.status, headers=response.headers, body=response.read()
            )

    async def _grpc(self, method: str, request: Any) -> Any:
        described = pb.DESCRIPTOR.services_by_name["Kv"].methods_by_name[method]
        sides = described.client_streaming, described.server_streaming
        kind = "_".join("stream" if streams else "unary" for streams in sides)
        call = getattr(self._channel, kind)(
            f"/shardkv.v1.Kv/{method}",
            lambda message: message.SerializeToString(),
            getattr(pb, described.output_type.name).FromString,
        )(request, timeout=TIMEOUT_SECONDS, wait_for_ready=True)
        try:
            return [reply async for reply in call] if described.server_streaming else await call
        except grpc.aio.AioRpcError as error:
            raise Error(
                error.trailing_metadata().get("shardkv-error-type") or str(error)
            ) from error

    def _redis(self, via: str, is_watcher: bool, *commands: list[str]) -> Any:
        with ExitStack() as stack:
            client = (
                self._watchers[via]
                if is_watcher
                else stack.enter_context(connected(self._gateways[via][1]))
            )
            return redis_api.ask_redis_py(client, *commands)

    async def _cli(self, *words: str) -> bytes:
        async with self._one_command:
            done = await asyncio.to_thread(self._cluster.cli, *words)
        assert done.status == 0, done
        return done.out

    async def _export_native(self, _: Any, prefix: str, directory: Path, keep_ttl: bool) -> None:
        await self._cli("export", prefix, str(directory), *["--no-keep-ttl"] * (not keep_ttl))

    async def import_(self, prefix: str) -> None:
        await self._cli("import", str(self.clients.last_export), "--prefix", prefix)

    # Events

    sleep = staticmethod(asyncio.sleep)

    async def sweep(self) -> None:
        await segment_gc.sweep(self.admin, b"{")

    async def compact(self) -> None:
        await self._cli("ctl", "compact")

    async def _place_of(self, key: str) -> tuple[int, int]:
        """Return the key's shard and its group."""
        (shard,) = await self.admin.shards_of([key])
        cluster = json.loads((await asyncio.to_thread(self._http, "GET", "/cluster", b"", {})).body)
        return shard, cluster["shards"][shard]["owner"]

    async def move_shard(self, key: str) -> None:
        shard, gid = await self._place_of(key)
        await self._cli("ctl", "move", str(shard), str(3 - gid))

    async def failover(self, key: str, how: str) -> None:
        _, gid = await self._place_of(key)
        async with self._cluster.status_poller() as poller:
            leader = await poller.leader(gid)
            await asyncio.to_thread(self._cluster.kill, leader)
            await asyncio.to_thread(self._cluster.restart, leader)
            await poller.wait_caught_up(60)

    async def restart_gateway(self, via: str) -> None:
        def restart() -> None:
            if via in self._gateways:
                self._gateways[via][0].close()
            stack = ExitStack()
            url = stack.enter_context(gateway(self._cluster, (sys.executable, "-c", TINY_SEGMENTS)))
            self._gateways[via] = stack, url
            self._watchers[via] = stack.enter_context(connected(url))

        await asyncio.to_thread(restart)
