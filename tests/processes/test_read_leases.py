"""A search for stale reads under read leases, with real pauses, transfers and partitions."""

import asyncio
import re
import time
import urllib.request
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from labrpc.errors import RpcError
from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from raft.types import GroupId
from shardkv import aio
from shardkv.common.types import Row
from shardkv.errors import ShardKVError
from shardkv.process.node import lease_options
from shardkv.protocol.kv import KV, Get, decode_reply, encode_frame
from shardkv.settings.table import NodeConfig
from tests.support.processes import Cluster, StatusPoller, run, running
from tests.support.proxied_cluster import through_proxies
from tests.support.proxy import Links

KEY = b"counter"
CYCLES = 3
LEASED = "shardkv_raft_leased_reads_total"


class Search:
    """Writes increasing numbers, and reads them from every node directly, ignoring redirects."""

    def __init__(self, cluster: Cluster) -> None:
        self.acknowledged = 0
        self.served = dict.fromkeys(cluster.nodes, 0)
        self.stale: list[str] = []
        self._cluster = cluster
        self._has_read = asyncio.Event()

    async def write(self) -> None:
        async with aio.connect(self._cluster.endpoints) as kv:
            for number in count(1):
                # One key's writes stay in order because each is conditional on the last version.
                with suppress(ShardKVError):
                    version = (await kv.get_row(KEY, timeout=0.3)).version
                    await kv.put(KEY, str(number), if_version=version, timeout=0.3)
                    self.acknowledged = number

    async def read(self, name: str) -> None:
        """Send a read every 10 ms, even while earlier ones wait for a paused node."""
        transport = GrpcTransport(self._cluster.cluster, f"reader of {name}")
        try:
            async with asyncio.TaskGroup() as reads:
                while True:
                    reads.create_task(self._read_once(transport, name))
                    await asyncio.sleep(0.01)
        finally:
            await transport.close()

    async def _read_once(self, transport: GrpcTransport, name: str) -> None:
        least, address = self.acknowledged, Address(self._cluster.nodes[name].client)
        frame = encode_frame(GroupId(1), 1, [Get(KEY)])
        with suppress(RpcError):
            results = decode_reply(await transport.call(address, KV, frame, timeout=5)).results
            if results and isinstance(results[0], Row):
                self.served[name] += 1
                self._has_read.set()
                if (found := int(results[0].value or 0)) < least:
                    self.stale.append(f"{name} returned {found} after {least} was acknowledged")

    async def progress(self) -> None:
        """Wait for more writes, and for enough reads that the leader holds a lease."""
        writes, reads = self.acknowledged + 20, sum(self.served.values()) + 20
        async with asyncio.timeout(30):
            while self.acknowledged < writes or sum(self.served.values()) < reads:
                self._has_read.clear()
                await self._has_read.wait()


def metric(cluster: Cluster, name: str, family: str, label: str = "") -> float:
    """Return the sum of a node's samples of a metric whose labels match a pattern."""
    host, _, port = cluster.nodes[name].client.rpartition(":")
    with urllib.request.urlopen(f"http://{host}:{int(port) + 2}/metrics", timeout=10) as reply:
        text = reply.read().decode()
    return sum(map(float, re.findall(rf"^{family}{{.*(?:{label}).*}} (\S+)$", text, re.M)))


async def depose(cluster: Cluster, poller: StatusPoller, links: Links, search: Search) -> None:
    """Replace the leader in each of four ways."""
    for way in ("transfer", "pause", "partition", "refusal"):
        await search.progress()
        leader = await poller.leader(1)
        others = sorted(cluster.nodes.keys() - {leader})
        if way == "transfer":
            done = await asyncio.to_thread(cluster.cli, "ctl", "transfer", "1", others[0])
            assert done.status == 0, done
        elif way == "pause":
            cluster.pause(leader)
        elif way == "partition":
            links.keep_only((others[0], others[1]))
        else:  # the followers take the live leader for dead, and elect another one at once
            for other in others:
                links[leader, other].refuse()
                links[other, leader].refuse()
        await poller.leader(1, other_than=leader)
        await search.progress()
        cluster.resume(leader)
        links.reconnect()
        await poller.wait_caught_up(60)


@pytest.mark.skipif(not hasattr(time, "CLOCK_BOOTTIME"), reason="only Linux has this clock")
def test_lease_clock_counts_the_time_suspended(monkeypatch: pytest.MonkeyPatch) -> None:
    after_a_suspend = {time.CLOCK_MONOTONIC: 10.0, time.CLOCK_BOOTTIME: 70.0}
    options = lease_options(NodeConfig(node="n1"))

    with monkeypatch.context() as patch:
        patch.setattr(time, "clock_gettime", after_a_suspend.__getitem__)
        reading = options.clock()

    assert (options.enabled, reading) == (False, 70.0)


@pytest.mark.long
def test_no_stale_read_under_leases_when_the_leader_is_replaced(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        async with through_proxies(cluster) as links, cluster.status_poller() as poller:
            await poller.wait_caught_up(40)
            search = Search(cluster)
            async with asyncio.TaskGroup() as clients:
                tasks = [
                    clients.create_task(work)
                    for work in (search.write(), *map(search.read, cluster.nodes))
                ]
                for _ in range(CYCLES):
                    await depose(cluster, poller, links, search)
                for task in tasks:
                    task.cancel()
            leased = [await asyncio.to_thread(metric, cluster, n, LEASED) for n in cluster.nodes]
        assert search.stale == []
        assert sum(leased) > sum(search.served.values()) / 2
        print(f"{sum(search.served.values())} reads checked; {sum(leased):.0f} gets were leased")

    settings = {"SHARDKV_HEAL": "false", "SHARDKV_READ_LEASES": "true"}
    with running(tmp_path, settings=settings) as cluster:
        run(scenario(cluster), 240)
