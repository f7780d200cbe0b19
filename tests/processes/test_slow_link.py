"""Tests that the largest value passes the slowest supported link, which also delays pings."""

import asyncio
import subprocess
from pathlib import Path
from random import Random

import pytest

import shardkv
import shardkv.aio
from labrpc.limits import MIB
from labrpc.transport import Address
from shardkv.client.engine.attempt_timeout import SLOW_LINK_BYTES
from tests.support.certs import Authority, variables
from tests.support.platforms import needs_linux
from tests.support.ports import free_base_port
from tests.support.processes import PROGRAM, environment, listens, run, wait_for
from tests.support.proxy import Link

pytestmark = [pytest.mark.long, pytest.mark.timeout(120), needs_linux("several loopback addresses")]


@pytest.mark.parametrize("has_tls", [False, True], ids=["built-in", "grpcio"])
def test_largest_value_is_sent_once(has_tls: bool, tmp_path: Path, monkeypatch) -> None:
    port, value = free_base_port(1), Random(0).randbytes(MIB)
    front, back = f"127.0.0.1:{port}", Address(f"127.0.0.2:{port}")
    tls = variables(Authority(tmp_path).sign("n1", ("IP:127.0.0.1",))) if has_tls else {}
    for name, text in (tls | {"SHARDKV_ENDPOINTS": front}).items():
        monkeypatch.setenv(name, text)
    settings = {
        "NODE": "n1", "CLIENT": front, "SEEDS": front, "LISTEN_HOST": "127.0.0.2",
        "DATA": str(tmp_path / "n1"), "BALLAST_BYTES": "65536", "DIRECT_CONNECTIONS": "false",
    }  # fmt: skip

    def put_blocking() -> None:
        with shardkv.connect(timeout=30) as kv:
            for _ in range(50):  # This gives the thread a connection of its own.
                kv.put("blocking", b"small")
            kv.put("blocking", value)

    async def scenario() -> None:
        link = Link("client", "n1", back, Random(0))
        link.bytes_per_second = SLOW_LINK_BYTES  # for each connection
        await link.start(port)
        try:
            async with shardkv.aio.connect(timeout=30) as kv:
                await asyncio.gather(kv.put("asyncio", value), asyncio.to_thread(put_blocking))
                link.bytes_per_second = 0
                assert link.carried < 2.5 * MIB
                assert await kv.get("asyncio") == await kv.get("blocking") == value
        finally:
            await link.close()

    own = environment(**tls, **{f"SHARDKV_{name}": text for name, text in settings.items()})
    with subprocess.Popen([*PROGRAM, "auto"], env=own) as node:
        try:
            wait_for(lambda: listens(back), "the node listening")
            run(scenario())
        finally:
            node.kill()
