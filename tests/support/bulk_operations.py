"""Listings, counts, range deletes and exports through each interface of a simulated cluster."""

import asyncio
import base64
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest

from labrpc.grpc import kv_pb2 as pb
from labrpc.sim.chance import RngStreams
from shardkv.cli.export_command import NAME
from shardkv.client.range_delete import selected_range
from shardkv.client.scope import Fence, LockScope
from shardkv.grpc_api.service import TypedAuthenticator
from shardkv.protocol.command_codec import NEWEST_FORMAT
from shardkv.transfer.import_export import export_file
from simulator.cluster import SimCluster
from tests.support.exports import export_directory
from tests.support.http import SimFront
from tests.support.internal_rows import (
    ID,
    Selected,
    restore,
)
from tests.support.older_nodes import run_as_older


@pytest.fixture(autouse=True)
def no_threads(monkeypatch):
    async def on_the_loop(function, *args):
        return function(*args)

    monkeypatch.setattr(asyncio, "to_thread", on_the_loop)


@asynccontextmanager
async def filled(level=NEWEST_FORMAT, *, is_empty=False) -> AsyncIterator[SimpleNamespace]:
    """Start a cluster with the examples. Below the newest level, a node acts like 0.5.0."""
    nodes = 1 if level == NEWEST_FORMAT else 2
    cluster = SimCluster(RngStreams("internal keys"), nodes=nodes, replicas=1, groups=2, nshards=2)
    await cluster.start()
    node, upgrade = cluster.nodes["n1"], None
    if level < NEWEST_FORMAT:
        upgrades = [run_as_older(each, level) for each in cluster.nodes.values()]

        def upgrade():
            for each in upgrades:
                each()

    kv, controller = await cluster.join_all()
    if not is_empty:
        await restore(kv)
        assert {s.machine.level for gid in cluster.gids for s in cluster.servers(gid)} == {level}
    try:
        yield SimpleNamespace(kv=kv, cluster=cluster, node=node, upgrade=upgrade)
    finally:
        await kv.close()
        await controller.close()


def key_range(keys: Selected):
    return selected_range(*keys, all_keys=True, flag="")


class Python:
    level = NEWEST_FORMAT

    def __init__(self, world, directory):
        self.kv = world.kv

    async def list(self, keys, **more):
        rows = self.kv.list(keys.prefix or b"", start=keys.start, end=keys.end, **more)
        return [row.key async for row in rows]

    async def count(self, keys):
        return await self.kv.count(keys.prefix or b"", start=keys.start, end=keys.end)

    async def dry_run(self, keys):
        return await key_range(keys).count_in(self.kv, None)

    async def delete(self, keys):
        return await key_range(keys).delete_in(self.kv, lambda total: None, None)

    async def close(self):
        pass


class DuringUpgrade(Python):
    level = 8


class Fenced(Python):
    async def delete(self, keys):
        claim = b"{job}/lock/" + ID * 2
        with LockScope(self.kv._internals, Fence(claim, (await self.kv.get_row(claim)).version)):
            return await super().delete(keys)


class Http(Python):
    """These are also the routes of the web UI's key browser."""

    def __init__(self, world, directory):
        self.front = SimFront(world.node, directory)

    async def ask(self, method, path, keys, **more):
        query = {name: value for name, value in keys._asdict().items() if value is not None}
        response = await self.front.http.ask(method, f"{path}?{urlencode(query | more)}")
        assert response.status == 200, response
        return response.json()

    async def list(self, keys):
        rows = (await self.ask("GET", "/kv", keys))["keys"]
        return [
            row["key"].encode() if "key" in row else base64.b64decode(row["key_base64"])
            for row in rows
        ]

    async def count(self, keys):
        return (await self.ask("GET", "/count", keys))["count"]

    async def dry_run(self, keys):
        reply = await self.ask("DELETE", "/kv", keys, all_keys="true", dry_run="true")
        return reply["would_delete"]

    async def delete(self, keys):
        return (await self.ask("DELETE", "/kv", keys, all_keys="true"))["deleted"]

    async def close(self):
        await self.front.close()


class Grpc(Http):
    async def service(self, method):
        typed = TypedAuthenticator(lambda: self.front.clerk, self.front.details, self.front.logins)
        return await typed.authorize(
            method, SimpleNamespace(authorization=(), address="127.0.0.1", names=())
        )

    async def list(self, keys):
        request = pb.ListRangeRequest(**keys._asdict())
        reply = await (await self.service("ListRange")).list_range(request, 10.0)
        return [row.key for row in reply.rows]

    async def count(self, keys):
        request = pb.CountRequest(**keys._asdict())
        return (await (await self.service("Count")).count(request, 10.0)).count

    async def dry_run(self, keys):
        return await self.delete(keys, dry_run=True)

    async def delete(self, keys, **more):
        request = pb.DeleteRangeRequest(**keys._asdict(), all_keys=True, **more)
        replies = (await self.service("DeleteRange")).delete_range(request)
        return [reply async for reply in replies][-1].deleted


async def export(kv, prefix: bytes, place: Path, kind: str | None) -> Path:
    if kind is not None:
        await export_file(kv, place, prefix, kind, keep_ttl=True, overwrite=False)
        return place
    await export_directory(kv, prefix, place)
    return place / NAME
