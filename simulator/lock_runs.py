"""Simulated runs that check mutual exclusion and fencing for distributed locks (K4, K5).

Clients increment counters under a lock while nodes and the network fail, shards migrate and clocks
drift. Each increment is a read followed by a write, and the counter may be in any shard. Sometimes
a client is paused between the read and the write for longer than the lock's TTL, and resumes
without noticing. Sometimes it is partitioned from all nodes for as long, with only its own clock to
rely on. If the partition starts during the write, the write is retried after other clients have
held the lock.

- K4: The counter loses no updates. Its final value is the number of successful writes.
- K5: Two clients are never certain at the same time that they hold the lock, and fencing tokens
  strictly increase.
"""

import asyncio
from random import Random
from typing import Final

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import VirtualLoop, run
from shardctrler.client import ControllerClient
from shardkv.client.internals import internals_of
from shardkv.errors import LockLost, LockTimeout, OutcomeUnknown, Unavailable
from shardkv.recipes.locks import HeldLock
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.nemesis import Nemesis
from simulator.observer import InvariantBroken
from simulator.operator import Operator

TTL: Final = 5.0
CLIENTS: Final = 4
COUNTERS: Final = ("counter a", "counter b", "counter c")
LOCK: Final = "turn"
WAIT_SECONDS: Final = 20.0
PAUSE_RATE: Final = 0.15
"""The probability that a holder is paused between its read and its write."""
CUT_RATE: Final = 0.1
"""The probability that a holder is partitioned before its write, and likewise during it."""
WRITING_SECONDS: Final = 0.01
CHECK_SECONDS: Final = 0.02
DRIFT: Final = 0.1
FAULTS: Final = (
    "loss", "delay", "partition", "isolate", "one-way", "flapping", "crash", "kill", "pause",
    "changes", "transfer",
)  # fmt: skip


class LockWorkload:
    """Clients that increment counters under one lock."""

    def __init__(self, cluster: SimCluster, rng: Random) -> None:
        self.done = dict.fromkeys(COUNTERS, 0)
        self.unknown = dict.fromkeys(COUNTERS, 0)
        self.refused = 0
        """The number of writes that were rejected because the holder had lost the lock."""
        self._cluster = cluster
        self._rng = rng
        self._pairs: list[tuple[AsyncStore, ControllerClient]] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._held: dict[int, HeldLock] = {}
        self._last_token = 0  # the highest fencing token so far
        self._stopping = False
        self._first_client = 0  # index of the first of these clients among the cluster's clients

    def start(self) -> None:
        self._first_client = len(self._cluster.client_addresses)
        for number in range(CLIENTS):
            self._pairs.append(self._cluster.client())
            self._tasks.append(asyncio.ensure_future(self._run_client(number)))
        self._tasks.append(asyncio.ensure_future(self._check_exclusion()))

    async def _run_client(self, number: int) -> None:
        clerk, rng = self._pairs[number][0], Random(self._rng.random())
        while not self._stopping:
            lock = clerk.lock(LOCK, wait=rng.uniform(1, WAIT_SECONDS), ttl=TTL)
            try:
                held = await lock.acquire()
            except LockTimeout, Unavailable, OutcomeUnknown:
                await asyncio.sleep(rng.uniform(0, 0.5))
                continue
            if held.token <= self._last_token:
                raise InvariantBroken(
                    "K5", f"fencing token {held.token} was issued after {self._last_token}"
                )
            self._last_token = held.token
            self._held[number] = held
            try:
                await self._increment(number, held, rng)
            except LockLost:
                self.refused += 1
            except Unavailable:
                pass
            finally:
                self._held.pop(number, None)
                await lock.end(is_failing=True)

    async def _increment(self, number: int, held: HeldLock, rng: Random) -> None:
        clerk = self._pairs[number][0]
        counter = rng.choice(COUNTERS)
        value = int(await clerk.get(counter) or 0)
        clock = internals_of(clerk).clock
        what = rng.random()
        if what < PAUSE_RATE:
            await self._pause_holder(clerk, held)
        elif what < PAUSE_RATE + CUT_RATE:
            await self._isolate_client(number)
        elif what < PAUSE_RATE + 2 * CUT_RATE:
            soon = rng.uniform(0, WRITING_SECONDS)
            self._tasks.append(asyncio.ensure_future(self._isolate_client(number, soon)))
        try:
            await held.put(counter, str(value + 1), timeout=3 * TTL)
        except OutcomeUnknown:
            self.unknown[counter] += 1
        else:
            self.done[counter] += 1
        finally:
            internals_of(clerk).clock = clock

    async def _pause_holder(self, clerk: AsyncStore, held: HeldLock) -> None:
        """Simulate a pause right after the client read its clock, so that it sees no time pass."""
        assert held._claim._renewing is not None
        held._claim._renewing.cancel()
        for number in [number for number, each in self._held.items() if each is held]:
            del self._held[number]  # a paused process cannot be asked whether it holds the lock
        now = internals_of(clerk).clock()
        internals_of(clerk).clock = lambda: now
        await asyncio.sleep(2.5 * TTL)

    async def _isolate_client(self, number: int, soon: float = 0.0) -> None:
        """Partition a client from all nodes. K5 still applies to it in the meantime."""
        await asyncio.sleep(soon)
        network, clients = self._cluster.network, self._cluster.client_addresses
        for node in self._cluster.nodes.values():
            network.partition([clients[self._first_client + number]], [node.address])
        await asyncio.sleep(2.5 * TTL)
        for node in self._cluster.nodes.values():
            network.reconnect(clients[self._first_client + number], node.address)
            network.reconnect(node.address, clients[self._first_client + number])

    async def _check_exclusion(self) -> None:
        while not self._stopping:
            sure = [(number, held.token) for number, held in self._held.items() if held.sure]
            if len(sure) > 1:
                raise InvariantBroken(
                    "K5", f"multiple clients are certain that they hold the lock: {sure}"
                )
            await asyncio.sleep(CHECK_SECONDS)

    async def stop(self) -> None:
        """Stop the clients. Raise `InvariantBroken` if they violated K5."""
        self._stopping = True
        for task in self._tasks:  # a task may add further tasks
            await task

    async def check(self) -> None:
        """Check the final values of the counters.

        Raises:
            InvariantBroken: An update was lost or duplicated (K4).
        """
        clerk = self._pairs[0][0]
        for counter in COUNTERS:
            found = int(await clerk.get(counter, timeout=WAIT_SECONDS) or 0)
            low, high = self.done[counter], self.done[counter] + self.unknown[counter]
            if not low <= found <= high:
                raise InvariantBroken("K4", f"{counter} is {found}, expected {low} to {high}")
        for each, controller in self._pairs:
            await each.close()
            await controller.close()


async def _play(seed: int | str, seconds: float) -> LockWorkload:
    loop, chance = asyncio.get_running_loop(), RngStreams(f"turns/{seed}")
    rng = chance.rng("turns")
    cluster = SimCluster(chance, nodes=5, groups=2, nshards=8)
    assert isinstance(loop, VirtualLoop)
    loop.skew({name: rng.uniform(1 - DRIFT, 1 + DRIFT) for name in cluster.nodes})
    clerk, admin = await cluster.bootstrap()
    # raise the groups to the feature level that TTLs need
    await clerk.put("first", "x", ttl=1, timeout=60)
    workload = LockWorkload(cluster, rng)
    workload.start()
    faults = [fault for fault in FAULTS if rng.random() < 0.5]
    operator = Operator(cluster, admin, faults, chance.rng("changes"))
    nemesis = Nemesis(
        cluster,
        faults,
        chance.rng("faults"),
        pause_max=3.0,
        election_seconds=cluster.raft.election_seconds_max,
        acknowledged=lambda: sum(workload.done.values()),
    )
    await asyncio.gather(nemesis.inject(seconds), operator.make_changes(seconds, 6.0))
    await nemesis.heal()
    await workload.stop()
    await workload.check()
    await clerk.close()
    await admin.close()
    return workload


def play(seed: int | str, seconds: float = 40.0) -> LockWorkload:
    """Execute a run to completion.

    Raises:
        InvariantBroken: K4, K5 or another invariant was violated.
    """
    runs: list[LockWorkload] = []

    async def main() -> None:
        runs.append(await _play(seed, seconds))

    run(main(), seed=seed)
    return runs[0]
