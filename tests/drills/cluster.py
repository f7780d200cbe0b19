"""A small simulated cluster with an ID of its own, and the application that writes to it."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any, Final

from labrpc.sim.chance import RngStreams
from labrpc.transport import Address
from raft.core.config import RaftConfig
from shardkv.cluster.backup.completion import serve_completions
from shardkv.group.server.cluster_level import record_first_level
from shardkv.node.hinted_handoff.writes import sibling_id, sibling_key
from shardkv.protocol.admin import Empty, NodeStatus, rpc_handler
from shardkv.protocol.backup import SETTINGS, NodeSettings
from shardkv.protocol.hinted_handoff import ID_BYTES
from simulator.node import SimNode
from tests.drills.model import Change, Data, Model
from tests.drills.scenario import PREFIXES
from tests.support.following import EPOCH
from tests.support.recovery_cluster import UncheckedCluster

ADDRESSES: Final = {"n1": Address("n1:7400"), "n2": Address("n2:7400")}
KEYS: Final = tuple(f"{prefix}{number}" for prefix in PREFIXES for number in range(3))
_RAFT: Final = RaftConfig(heartbeat_seconds=0.4, election_seconds_min=2, election_seconds_max=3)
"""Heartbeats would otherwise take most of the CPU time."""


class Node(SimNode):
    def __init__(self, cluster: "Cluster", name: str) -> None:
        super().__init__(cluster, name)
        self.address = ADDRESSES[name]

    async def _start(self) -> None:
        async def settings(_: Empty) -> NodeSettings:
            return NodeSettings(())

        await super()._start()
        self.serve_admin(self.host.boot, self._cluster.chance.rng(f"admin/{self.name}"))
        serve_completions(self.transport, self.assembly.client, lambda: EPOCH + self._loop.time())
        self.transport.serve(SETTINGS, rpc_handler(Empty, settings))

    def _node_status(self, boot: int) -> NodeStatus:
        return super()._node_status(boot)._replace(cluster=self._cluster.id)


class Cluster(UncheckedCluster):
    """Two data groups on one node, or on two so that the loss of one ends the quorum."""

    def __init__(self, id_: bytes, placement: dict[int, list[str]]) -> None:
        super().__init__(
            RngStreams(id_.hex()), nodes=0, groups=2, placement=placement, nshards=2, raft=_RAFT
        )
        self.id = id_
        self.nodes = {name: Node(self, name) for name in sorted(placement[0])}
        self.controllers = [node.address for node in self.nodes.values()]
        self.kv, self.admin = self.client()

    @property
    def running(self) -> list[Address]:
        return [node.address for node in self.nodes.values() if node.running]

    async def form(self) -> None:
        await self.start()
        addresses = {name: node.address for name, node in self.nodes.items()}
        await record_first_level(self.admin, self.nodes["n1"].transport, addresses)
        await self.admin.join([self.joining(gid) for gid in self.gids])

    async def start_restored(self) -> None:
        """Do the work of `shardkv up` on the disks that `shardkv restore` has written."""
        for node in self.nodes.values():
            await node.start()
            self.uuids |= {record.gid: record.uuid for record in node.host.records()}
        await asyncio.gather(*map(self.add_members, self.placement))

    async def reconnect(self) -> None:
        await self.kv.close()
        await self.admin.close()
        self.kv, self.admin = self.client()

    async def lose(self) -> None:
        for node in self.nodes.values():
            node.kill()
        await self.kv.close()
        await self.admin.close()

    async def read(self) -> Data:
        found = {}
        for key in KEYS:
            values = [await self.kv.get(key), *[one.value for one in await self.kv.copies(key)]]
            if values != [None]:
                found[key] = tuple((value or b"").decode() for value in values)
        return found


class Application:
    """Writes unique values, one request at a time, and records them in the model."""

    def __init__(self, model: Model, cluster: Callable[[], Cluster]) -> None:
        self._model, self._cluster = model, cluster
        self._values = (f"v{number:03}" for number in count())
        self._now = asyncio.get_running_loop().time

    @property
    def data(self) -> Data:
        return self._model.changes[self._cluster().id][-1].data

    def record(self, began: float, data: Data) -> None:
        changes = self._model.changes.setdefault(self._cluster().id, [])
        changes.append(Change(began, self._now(), data))

    async def _change(self, request: Awaitable[Any], data: Data) -> Any:
        began, result = self._now(), await request
        self.record(began, data)
        return result

    async def put(self, key: str) -> None:
        value, siblings = next(self._values), self.data.get(key, ())[1:]
        request = self._cluster().kv.put(key, value)
        version = await self._change(request, self.data | {key: (value, *siblings)})
        self._model.on_version(f"the version of {key}", version)

    async def load(self, prefix: str) -> None:
        for key in KEYS:
            if key.startswith(prefix):
                await self.put(key)

    async def delete(self, prefix: str) -> None:
        await self.merge_siblings(prefix)
        rest = {key: values for key, values in self.data.items() if not key.startswith(prefix)}
        await self._change(self._cluster().kv.delete_prefix(prefix), rest)

    async def add_sibling(self, key: str) -> None:
        """Store the row that the delivery of a conflicting hinted write leaves."""
        await self.put(key)
        value = next(self._values)
        name = sibling_key(
            key.encode(), sibling_id(value.encode().ljust(ID_BYTES), is_deletion=False)
        )
        request = self._cluster().kv.put(name, value)
        await self._change(request, self.data | {key: (*self.data[key], value)})

    async def merge_siblings(self, prefix: str) -> None:
        kv = self._cluster().kv
        for key, values in self.data.items():
            if key.startswith(prefix) and values[1:]:
                value = next(self._values)
                request = kv.merge(key, value, await kv.copies(key))
                await self._change(request, self.data | {key: (value,)})

    async def take_lock(self) -> None:
        async with self._cluster().kv.lock("job", wait=60) as held:
            self._model.on_version("the fencing token", held.token)
