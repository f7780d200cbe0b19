"""Tests that the gRPC health check agrees with `/readyz`, including on an uninitialized node."""

import asyncio
import socket
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path

import grpc.aio
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from shardkv.process import auto
from shardkv.settings import sources
from tests.support.processes import free_base_port, running, wait_for

pytestmark = pytest.mark.long


async def says(port: int) -> str:
    """Return the result of the gRPC health check on a client port."""
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        check = health_pb2_grpc.HealthStub(channel).Check
        reply = await check(health_pb2.HealthCheckRequest(), timeout=5)
    return str(health_pb2.HealthCheckResponse.ServingStatus.Name(reply.status))


def is_ready(port: int) -> bool:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/readyz", timeout=5) as answer:
            return bool(answer.status == 200)
    except urllib.error.HTTPError as error:
        with error:
            assert error.code == 503
        return False


def test_grpc_and_http_agree_whether_a_node_is_ready(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        port = cluster.base_port

        def agree(serving: str, ready: bool) -> Callable[[], bool]:
            return lambda: (asyncio.run(says(port)), is_ready(port + 2)) == (serving, ready)

        wait_for(agree("SERVING", True), "n1 to be ready")
        for name in ("n2", "n3"):
            cluster.kill(name)
        wait_for(agree("NOT_SERVING", False), "n1 to notice that it can serve nobody")


def test_a_blank_node_is_not_serving(tmp_path: Path) -> None:
    """While a node waits for another seed, the gRPC health check must not report it as serving."""

    async def scenario(other: int) -> tuple[str, bool]:
        port = free_base_port(1)
        flags = {
            "node": "kv-0",
            "client": f"127.0.0.1:{port}",
            "peer": f"127.0.0.1:{port + 1}",
            "http": f"127.0.0.1:{port + 2}",
            "seeds": f"127.0.0.1:{port},127.0.0.1:{other}",
        }
        blank = auto._UninitializedNode(
            tmp_path / "node", sources.load(flags=flags, environment={})
        )
        work = asyncio.create_task(blank._work())
        try:
            for _ in range(100):
                try:
                    return await says(port), await asyncio.to_thread(is_ready, port + 2)
                except grpc.aio.AioRpcError, OSError:
                    await asyncio.sleep(0.1)
            pytest.fail("it does not answer")
        finally:
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)

    with socket.create_server(("127.0.0.1", 0)) as mute:
        assert asyncio.run(scenario(mute.getsockname()[1])) == ("NOT_SERVING", False)
