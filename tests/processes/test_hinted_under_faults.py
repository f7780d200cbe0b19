"""Tests that random faults on real nodes lose no write acknowledged with `consistency="one"`.

`TEST_SEED` reproduces a run's random choices, but not its timing. `TEST_NODES` sets the cluster
size. Each key is written for only a few seconds, so that later writes do not hide a loss.
"""

import asyncio
import json
import os
import signal
from collections import Counter
from contextlib import AsyncExitStack, closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from random import Random
from time import monotonic

import pytest
from ruamel.yaml import YAML

import shardkv.aio
from labrpc.transport import Address
from shardkv.errors import OutcomeUnknown, Unavailable
from shardkv.store.async_store import AsyncStore
from tests.support import proxied_cluster
from tests.support.hinted_ledger import HTTP, Ledger, Outcome, Write
from tests.support.processes import Cluster, listens, run, running, wait_for
from tests.support.proxy import Links

pytestmark = [pytest.mark.long, pytest.mark.timing, pytest.mark.timeout(300)]

SETTINGS = {"SHARDKV_KEEP_WRITES": "cart/", "SHARDKV_HEAL": "false"}
FAULT_SECONDS = 45.0
TIMEOUT_SECONDS = 4.0
KEY_SECONDS = {"shared": 2, "shared-list": 2, "own": 8, "own-list": 8}
"""For each kind of key, how often the clients move on to fresh keys."""


class PythonClient:
    def __init__(self, name: str, kv: AsyncStore) -> None:
        self.name, self._kv = name, kv

    async def read(self, key: str) -> bytes | None:
        return await self._kv.get(key, consistency="one", timeout=TIMEOUT_SECONDS)

    async def write(self, key: str, value: bytes | None) -> tuple[str, int]:
        """Return the node that hinted the write, or the version that the group gave it."""
        taken = await self._kv._internals.write_with_handoff(key, value, timeout=TIMEOUT_SECONDS)
        return taken.kept_by, taken.version


class HttpClient:
    """Uses one node until a request fails, and then the next."""

    name = HTTP

    def __init__(self, cluster: Cluster) -> None:
        nodes = YAML(typ="safe").load((cluster.data / "cluster.yaml").read_text())["nodes"]
        self._nodes = [(name, node["http"]) for name, node in nodes.items()]

    async def read(self, key: str) -> bytes | None:
        status, body = await asyncio.to_thread(self._request, "GET", key, None)
        return None if status == 404 else body

    async def write(self, key: str, value: bytes | None) -> tuple[str, int]:
        method = "DELETE" if value is None else "PUT"
        status, _ = await asyncio.to_thread(self._request, method, key, value)
        return self._nodes[0][0] if status == 202 else "", 0

    def _request(self, method: str, key: str, body: bytes | None) -> tuple[int, bytes]:
        headers = dict.fromkeys(("Accept", "Content-Type"), "application/octet-stream")
        with closing(HTTPConnection(self._nodes[0][1], timeout=TIMEOUT_SECONDS)) as connection:
            try:
                connection.request(method, f"/kv/{key}?consistency=one&timeout=3", body, headers)
                response = connection.getresponse()
                status, content = response.status, response.read()
            except ConnectionRefusedError:
                status, content = 503, b""
            except OSError, HTTPException:
                status, content = 504, b""
        if status in (503, 504):
            self._nodes.append(self._nodes.pop(0))
            raise (Unavailable if status == 503 else OutcomeUnknown)(content.decode())
        assert status < 300 or (method, status) == ("GET", 404), (status, content)
        return status, content


class Workload:
    """Runs clients and records their responses."""

    def __init__(self) -> None:
        self.ledger = Ledger()
        self.problems: list[str] = []
        self.is_over = False

    async def run(self, client: PythonClient | HttpClient, rng: Random) -> None:
        count = 0
        while not self.is_over:
            await asyncio.sleep(rng.uniform(0.01, 0.06))
            count += 1
            kind = rng.choice([*KEY_SECONDS])
            period = int(monotonic() / KEY_SECONDS[kind]) - rng.randrange(2)
            owner = client.name if kind.startswith("own") else "all"
            key = f"cart/{kind}/{owner}/{period}/{rng.randrange(6)}"
            token = f"{client.name}-{count};".encode()
            if not kind.endswith("list"):
                await self._write(client, key, None if rng.random() < 0.35 else token)
                continue
            try:
                value = await client.read(key)
            except Unavailable, OutcomeUnknown:
                self.ledger.figures["failed reads"] += 1
                continue
            if owner != "all":
                self._check_own_read(key, value)
            await self._write(client, key, (value or b"") + token)

    def _check_own_read(self, key: str, value: bytes | None) -> None:
        acknowledged = [w for w in self.ledger.writes.get(key, ()) if w.is_acknowledged]
        if acknowledged and self.ledger.has_one_sure_writer(key):
            self.ledger.figures["own reads"] += 1
            if value != acknowledged[-1].value:
                self.problems.append(f"{key}: read {value!r} after {acknowledged[-3:]}")

    async def _write(
        self, client: PythonClient | HttpClient, key: str, value: bytes | None
    ) -> None:
        write = Write(client.name, value, monotonic())
        self.ledger.writes.setdefault(key, []).append(write)
        try:
            write.node, write.version = await client.write(key, value)
            write.outcome = Outcome.HINTED if write.node else Outcome.APPLIED
        except OutcomeUnknown:
            return
        except Unavailable:
            write.outcome = Outcome.REFUSED
        write.ended = monotonic()

    async def check(self, kv: AsyncStore, key: str) -> None:
        value = await kv.get(key, timeout=60)
        siblings = [None if s.is_deletion else s.value for s in await kv.copies(key, timeout=60)]
        writes, problems = self.ledger.writes[key], self.ledger.check(key, value, siblings)
        if "/own-list/" in key and writes[0].client != HTTP:
            tokens = {t for each in (value, *siblings) for t in (each or b"").split(b";")}
            appended = [w.value.split(b";")[-2] for w in writes if w.value and w.is_acknowledged]
            problems += [f"the append of {t!r} is lost" for t in appended if t not in tokens]
        if problems:
            state = f"{key} = {value!r} with siblings {siblings}"
            self.problems.append("\n  ".join([state, *problems, "history:", *map(str, writes)]))


class Faults:
    """Isolates nodes, and stops one node during most of the isolations."""

    def __init__(self, cluster: Cluster, links: list[Links], ledger: Ledger, rng: Random) -> None:
        self.counts = Counter[str]()
        self._cluster, self._links, self._ledger, self._rng = cluster, links, ledger, rng

    async def run(self) -> None:
        rng, names = self._rng, [*self._cluster.nodes]
        until = monotonic() + FAULT_SECONDS
        stops = rng.sample(["kill", "pause", "restart"], 3)
        while (turn := self.counts["stall"] + self.counts["cut"]) < 3 or monotonic() < until:
            isolated = rng.sample(names, rng.choice([1, 1, 2, len(names)]))
            how = ("stall", "cut")[turn % 2]
            self.counts[how] += 1
            for link in (link for links in self._links for link in links):
                if link.source in isolated or link.target in isolated:
                    (link.stall if how == "stall" else link.refuse)()
            since = monotonic()
            await asyncio.sleep(rng.uniform(2.5, 4))
            stopping = asyncio.create_task(self._stop(rng.choice(isolated), stops[turn % 3]))
            await asyncio.sleep(rng.uniform(0.5, 3))
            self._ledger.isolations += [(name, since, monotonic()) for name in isolated]
            for links in self._links:
                links.reconnect()
            await stopping
            await asyncio.sleep(rng.uniform(0.2, 2.5))

    async def _stop(self, name: str, how: str) -> None:
        cluster = self._cluster
        self.counts[how] += 1
        if how == "pause":
            cluster.pause(name)
            await asyncio.sleep(TIMEOUT_SECONDS + 1)
            cluster.resume(name)
            return
        cluster.send(name, signal.SIGKILL if how == "kill" else signal.SIGTERM)
        await asyncio.to_thread(cluster.wait_ended, name, 60)
        proxied_cluster.start(cluster, name, *self._links)
        address = cluster.nodes[name].client
        await asyncio.to_thread(wait_for, lambda: listens(address), f"{name} listens", 60)


def is_delivered(cluster: Cluster) -> bool:
    nodes = json.loads(cluster.cli("status", "--json").out)["nodes"]
    return [node["kept"] and node["kept"]["keys"] for node in nodes] == [0] * len(cluster.nodes)


async def run_seed(cluster: Cluster, stack: AsyncExitStack, seed: int) -> None:
    enter, nodes = stack.enter_async_context, cluster.nodes
    links = [
        await enter(Links({name: Address(getattr(node, port)) for name, node in nodes.items()}))
        for port in ("peer", "client")
    ]
    for name in nodes:
        await asyncio.to_thread(cluster.kill, name)
        proxied_cluster.start(cluster, name, *links)
    stack.push_async_callback(asyncio.to_thread, cluster.crash)  # before the proxies close
    poller = await enter(cluster.status_poller())
    await poller.wait_caught_up(90)

    clients: list[PythonClient | HttpClient] = [HttpClient(cluster)]
    addresses = [node.client for node in nodes.values()]
    for at in range(len(addresses) + 1):
        endpoints = addresses[at:] + addresses[:at]
        kv = await enter(shardkv.aio.connect(endpoints, timeout=60))
        clients.append(PythonClient(f"py{at}", kv))
    workload = Workload()
    ledger = workload.ledger
    faults = Faults(cluster, links, ledger, Random(seed))
    async with asyncio.TaskGroup() as tasks:
        for client in clients:
            tasks.create_task(workload.run(client, Random(f"{seed}/{client.name}")))
        await faults.run()
        workload.is_over = True

    await poller.wait_caught_up(90)
    await asyncio.to_thread(wait_for, lambda: is_delivered(cluster), "the handoff", 90, pause=0.5)
    await asyncio.gather(*[workload.check(kv, key) for key in ledger.writes])
    print(f"{len(ledger.writes)} keys, {dict(ledger.figures)}, faults {dict(faults.counts)}")
    assert not workload.problems, "\n".join([*workload.problems[:8], str(ledger.isolations)])
    assert all(ledger.figures[each] for each in ("applied", "hinted", "siblings", "own reads"))


def test_every_acknowledged_write_is_accounted_for(tmp_path: Path) -> None:
    seed = int(os.environ.get("TEST_SEED", "1"))
    nodes = int(os.environ.get("TEST_NODES", "4"))  # with four, one has no replica of the keys
    print(f"TEST_SEED={seed} TEST_NODES={nodes}")

    async def whole(cluster: Cluster) -> None:
        async with AsyncExitStack() as stack:
            await run_seed(cluster, stack, seed)

    with running(tmp_path, nodes=nodes, settings=SETTINGS) as cluster:
        run(whole(cluster), 280)
