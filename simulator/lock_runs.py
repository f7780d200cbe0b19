"""Runs in which programs take turns by a lock, and whether they do (K4, K5).

Some clients count under a lock, while nodes and the network fail, shards move, and clocks differ:
each reads a counter and writes it plus one, in whatever shard it is. Now and then one is stopped
for longer than its lock lives, between reading and writing, and goes on without noticing; or it is
cut off from all nodes for as long, and knows only its own clock. If that happens while it writes,
what it has sent comes again when others have held the lock.

- K4  the counter loses nothing: at rest it is the number of writes that were done.
- K5  at no moment are two of them sure that they hold the lock, and each one's token is higher than
      those before it.
"""

import asyncio
from random import Random
from typing import Final

from labrpc.sim.chance import Chance
from labrpc.sim.loop import VirtualLoop, run
from shardctrler.client import ControllerClient
from shardkv.client.clerk import Clerk
from shardkv.client.recipes.locks import Held
from shardkv.errors import LockLost, LockTimeout, OutcomeUnknown, Unavailable
from simulator.cluster import SimCluster
from simulator.nemesis import Nemesis
from simulator.observer import InvariantBroken
from simulator.operator import Operator

TTL: Final = 5.0
CLIENTS: Final = 4
COUNTERS: Final = ("counter a", "counter b", "counter c")
LOCK: Final = "turn"
WAIT_SECONDS: Final = 20.0
STOPPED: Final = 0.15
"""How often a holder is stopped in the middle."""
CUT_OFF: Final = 0.1
"""How often it is cut off before it writes, and how often while it does."""
WRITING_SECONDS: Final = 0.01
LOOK_SECONDS: Final = 0.02
DRIFT: Final = 0.1
FAULTS: Final = (
    "loss", "delay", "partition", "isolate", "one-way", "flapping", "crash", "kill", "pause",
    "changes", "transfer",
)  # fmt: skip


class LockWorkload:
    """Clients that count under one lock."""

    def __init__(self, cluster: SimCluster, rng: Random) -> None:
        self.done = dict.fromkeys(COUNTERS, 0)
        self.unknown = dict.fromkeys(COUNTERS, 0)
        self.refused = 0
        """Writes of holders whose lock had passed on."""
        self._cluster = cluster
        self._rng = rng
        self._pairs: list[tuple[Clerk, ControllerClient]] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._held: dict[int, Held] = {}
        self._last = 0  # the highest token so far
        self._over = False
        self._first = 0  # the first one's number among all clients of the cluster

    def begin(self) -> None:
        self._first = len(self._cluster.client_addresses)
        for number in range(CLIENTS):
            self._pairs.append(self._cluster.client())
            self._tasks.append(asyncio.ensure_future(self._count(number)))
        self._tasks.append(asyncio.ensure_future(self._look()))

    async def _count(self, number: int) -> None:
        clerk, rng = self._pairs[number][0], Random(self._rng.random())
        while not self._over:
            lock = clerk.lock(LOCK, wait=rng.uniform(1, WAIT_SECONDS), ttl=TTL)
            try:
                held = await lock.acquire()
            except (LockTimeout, Unavailable, OutcomeUnknown):
                await asyncio.sleep(rng.uniform(0, 0.5))
                continue
            if held.token <= self._last:
                raise InvariantBroken(
                    "K5", f"fencing token {held.token} was issued after {self._last}"
                )
            self._last = held.token
            self._held[number] = held
            try:
                await self._add(number, held, rng)
            except LockLost:
                self.refused += 1
            except Unavailable:
                pass
            finally:
                self._held.pop(number, None)
                await lock.end(is_failing=True)

    async def _add(self, number: int, held: Held, rng: Random) -> None:
        clerk = self._pairs[number][0]
        counter = rng.choice(COUNTERS)
        value = int(await clerk.get(counter) or 0)
        clock = clerk.clock
        what = rng.random()
        if what < STOPPED:
            await self._stop(clerk, held)
        elif what < STOPPED + CUT_OFF:
            await self._cut_off(number)
        elif what < STOPPED + 2 * CUT_OFF:
            soon = rng.uniform(0, WRITING_SECONDS)
            self._tasks.append(asyncio.ensure_future(self._cut_off(number, soon)))
        try:
            await held.put(counter, str(value + 1), timeout=3 * TTL)
        except OutcomeUnknown:
            self.unknown[counter] += 1
        else:
            self.done[counter] += 1
        finally:
            clerk.clock = clock

    async def _stop(self, clerk: Clerk, held: Held) -> None:
        """Stand still, as a process that was stopped right after it had looked at its clock: what
        it does next it does as if no time had passed."""
        held._claim._renewing.cancel()
        for number in [number for number, each in self._held.items() if each is held]:
            del self._held[number]  # nobody can ask it whether it is sure
        now = clerk.clock()
        clerk.clock = lambda: now
        await asyncio.sleep(2.5 * TTL)

    async def _cut_off(self, number: int, soon: float = 0.0) -> None:
        """It is still asked whether it is sure."""
        await asyncio.sleep(soon)
        network, clients = self._cluster.network, self._cluster.client_addresses
        for node in self._cluster.nodes.values():
            network.partition([clients[self._first + number]], [node.address])
        await asyncio.sleep(2.5 * TTL)
        for node in self._cluster.nodes.values():
            network.mend(clients[self._first + number], node.address)
            network.mend(node.address, clients[self._first + number])

    async def _look(self) -> None:
        while not self._over:
            sure = [(number, held.token) for number, held in self._held.items() if held.sure]
            if len(sure) > 1:
                raise InvariantBroken(
                    "K5", f"multiple clients are certain that they hold the lock: {sure}"
                )
            await asyncio.sleep(LOOK_SECONDS)

    async def end(self) -> None:
        """Take no more turns. Raises InvariantBroken: K5."""
        self._over = True
        for task in self._tasks:  # they may begin others
            await task

    async def judge(self) -> None:
        """At rest.

        Raises:
            InvariantBroken: K4.
        """
        clerk = self._pairs[0][0]
        for counter in COUNTERS:
            found = int(await clerk.get(counter, timeout=WAIT_SECONDS) or 0)
            least, most = self.done[counter], self.done[counter] + self.unknown[counter]
            if not least <= found <= most:
                raise InvariantBroken("K4", f"{counter} is {found}, expected {least} to {most}")
        for each, controller in self._pairs:
            await each.close()
            await controller.close()


async def _play(seed: int | str, seconds: float) -> LockWorkload:
    loop, chance = asyncio.get_running_loop(), Chance(f"turns/{seed}")
    rng = chance.rng("turns")
    cluster = SimCluster(chance, nodes=5, groups=2, nshards=8)
    assert isinstance(loop, VirtualLoop)
    loop.skew({name: rng.uniform(1 - DRIFT, 1 + DRIFT) for name in cluster.nodes})
    clerk, admin = await cluster.begin()
    await clerk.put("first", "x", ttl=1, timeout=60)  # the groups come to the level of such keys
    turns = LockWorkload(cluster, rng)
    turns.begin()
    faults = [fault for fault in FAULTS if rng.random() < 0.5]
    operator = Operator(cluster, admin, faults, chance.rng("changes"))
    nemesis = Nemesis(
        cluster,
        faults,
        chance.rng("faults"),
        pause_max=3.0,
        election_seconds=cluster.raft.election_seconds_max,
        acknowledged=lambda: sum(turns.done.values()),
    )
    await asyncio.gather(nemesis.strike(seconds), operator.change(seconds, 6.0))
    await nemesis.heal()
    await turns.end()
    await turns.judge()
    await clerk.close()
    await admin.close()
    return turns


def play(seed: int | str, seconds: float = 40.0) -> LockWorkload:
    """Play a run to its end.

    Raises:
        InvariantBroken: K4 or K5, or another one.
    """
    runs: list[LockWorkload] = []

    async def main() -> None:
        runs.append(await _play(seed, seconds))

    run(main(), seed=seed)
    return runs[0]
