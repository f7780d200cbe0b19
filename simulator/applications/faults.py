"""Faults that are aimed at an application's calls.

A fault can start at a *point*: before a process's call or sleep, or as it sends one of the call's
requests. Each point has its own RNG, so a replay can leave out one fault and keep the others. Each
fault undoes only its own effect, and no two active faults affect the same link or process.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Final, NamedTuple

from labrpc.sim.network import RETRANSMIT_SECONDS_MAX
from shardctrler.client import ControllerClient
from simulator.applications.processes import Process, World
from simulator.applications.trace import FAULT
from simulator.node import SimNode

PROCESS_FAULTS: Final = ("paused", "crashes")
NETWORK_FAULTS: Final = ("replies are lost", "requests are lost", "requests are delayed")
CLUSTER_FAULTS: Final = ("kill", "partition", "outage", "migration")
DURATIONS: Final = ((0.1, 2.0), (10.5, 20.0), (10.5, 20.0), (20.0, 70.0))
"""Ranges in seconds. The longer ones outlast the default timeout, and the TTLs of locks."""
FAULTS_MAX: Final = 5
"""The number of faults after each `run` or `start`. A limit lets retries succeed in the end."""
REQUESTS_MAX: Final = 5
"""The number of points among a call's requests. Later requests are mostly retries."""
DELAY_PER_STEP: Final = 1e-5
"""Slows a process down step by step, so that a polling loop without a sleep lets time pass."""


class Point(NamedTuple):
    process: str
    step: int  # the number of the call or sleep
    request: int  # the number of the request in that step, or 0 for the start of the step


Plan = dict[Point, Point]
"""Where each fault starts, and the point whose RNG determines it. These differ if it was moved."""


class Faults:
    """The faults of one run.

    Args:
        admin: A client of the controller, or None if the cluster itself has no faults.
        plan: The faults to inject, or None to draw them.
    """

    def __init__(self, world: World, admin: ControllerClient | None, plan: Plan | None) -> None:
        self._world, self._admin, self._plan = world, admin, plan
        self._cluster, self._network = world.cluster, world.cluster.network
        rng = self._cluster.chance.rng("faults")
        self._rate = rng.choice((0.03, 0.1, 0.2, 0.4))
        self._jitter = rng.choice((0.0, 0.003, 0.03))  # varies the order of concurrent calls
        kinds = PROCESS_FAULTS + NETWORK_FAULTS + (CLUSTER_FAULTS if admin else ())
        self._kinds = [kind for kind in kinds if rng.random() < 0.7 or kind == "paused"]
        self._active: dict[Process | None, asyncio.Task[None]] = {}  # None is the cluster
        self.remaining = self.requests = 0
        self.injected: Plan = {}
        self.seconds = 0.0  # their total duration

    def aim_at(self, process: Process) -> None:
        delays = self._cluster.chance.rng(f"delays/{process.name}")
        steps = requests = 0

        async def before_step() -> None:
            nonlocal steps, requests
            steps, requests = steps + 1, 0
            self._consider(process, Point(process.name, steps, 0))
            await asyncio.sleep(delays.uniform(0, self._jitter) + steps * DELAY_PER_STEP)

        def before_request(method: str) -> None:
            nonlocal requests
            if method.startswith("ctrl."):  # A fault here would only delay the first call.
                return
            requests += 1
            self.requests += bool(self.remaining)
            if requests <= REQUESTS_MAX:
                self._consider(process, Point(process.name, steps, requests))

        process.before_step, process.transport.before_call = before_step, before_request

    async def end(self) -> None:
        """Start no more faults, and wait until the active ones are over."""
        self.remaining = 0
        await asyncio.gather(*self._active.values())

    def _consider(self, process: Process, point: Point) -> None:
        origin = point if self._plan is None else self._plan.get(point)
        if not self.remaining or origin is None:
            return
        rng = self._cluster.chance.rng("/".join(map(str, origin)))
        kinds = PROCESS_FAULTS + (2 * NETWORK_FAULTS + CLUSTER_FAULTS if point.request else ())
        kinds = tuple(k for k in kinds if k in self._kinds and (k != "crashes" or process.restart))
        if not kinds or rng.random() * max(point.request, 1) >= self._rate:
            return
        kind, seconds = rng.choice(kinds), rng.uniform(*rng.choice(DURATIONS))
        target = None if kind in CLUSTER_FAULTS else process
        if target in self._active and not self._active[target].done():
            return
        self.remaining -= 1
        self.injected[point] = origin
        self.seconds += seconds
        if target is None:
            rest = self._disturb_cluster(kind, seconds, rng)
        else:
            rest = _after(seconds, self._disturb_process(process, kind, seconds))
        world = self._world
        self._active[target] = world.loop.create_task(rest, context=world.context.copy())

    def _disturb_process(
        self, process: Process, kind: str, seconds: float
    ) -> Callable[[], Awaitable[None]]:
        """Start a fault at once, so that it affects the request being sent. Return its end."""
        loop, network, client = self._world.loop, self._network, process.transport.address
        nodes = [node.address for node in self._cluster.nodes.values()]
        links = [(node, client) if "replies" in kind else (client, node) for node in nodes]
        text = "crashes, and restarts after" if kind == "crashes" else f"{kind} for"
        self._world.trace.add(process.label, FAULT, f"{text} {seconds:.1f} s")

        async def resume() -> None:
            if kind == "crashes" and process.restart:
                process.restart()
            elif not process.has_ended:
                loop.resume(process.name)

        async def reconnect() -> None:
            for link in links:
                network.reconnect(*link)
                if "lost" in kind:  # TCP loses data only together with the connection.
                    network.reset(*link)
            await asyncio.sleep(RETRANSMIT_SECONDS_MAX + 0.1 if "delayed" in kind else 0)

        if kind in NETWORK_FAULTS:
            for link in links:
                network.cut(*link, retransmits="delayed" in kind)
            return reconnect
        process.end(is_crash=True) if kind == "crashes" else loop.pause(process.name)
        return resume

    async def _disturb_cluster(self, kind: str, seconds: float, rng: Random) -> None:
        await asyncio.sleep(rng.uniform(0, 0.005))  # The request is being replicated meanwhile.
        cluster, nodes = self._cluster, list(self._cluster.nodes.values())
        gid = rng.choice(cluster.gids)
        leader = cluster.leader(gid) or rng.choice(nodes)
        note = partial(self._world.trace.add, "cluster", FAULT)
        if kind == "migration":
            assert self._admin is not None
            note(f"the shards of group {gid} move away for {seconds:.1f} s")
            await self._admin.leave([gid], timeout=600)
            await _after(seconds, partial(self._admin.join, [cluster.joining(gid)], timeout=600))
        elif kind == "partition":
            note(f"the leader of group {gid} is cut off from the other nodes for {seconds:.1f} s")
            self._network.isolate(leader.address, [node.address for node in nodes])
            await asyncio.sleep(seconds)
            for node in nodes:
                self._network.reconnect(leader.address, node.address)
                self._network.reconnect(node.address, leader.address)
        else:
            killed = f"the leader of group {gid} is killed"
            note(f"{killed if kind == 'kill' else 'all nodes lose power'} for {seconds:.1f} s")
            victims = [leader] if kind == "kill" else nodes
            for node in victims:
                (SimNode.kill if kind == "kill" else SimNode.crash)(node)
            await asyncio.sleep(seconds)
            await asyncio.gather(*(node.start() for node in victims))


async def _after(seconds: float, action: Callable[[], Awaitable[object]]) -> None:
    await asyncio.sleep(seconds)
    await action()
