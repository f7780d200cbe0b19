"""Network faults: message loss, delay, duplication and truncation, and partitions."""

import asyncio
from collections.abc import Callable
from typing import Final

from labrpc.sim.network import HEALTHY, Faults
from labrpc.transport import Address
from simulator.faults.arena import FaultContext, Injector

KEPT_FRAMES_MAX: Final = 2_000
REPLAYED_FRAMES: Final = 40
NARROW_BYTES_PER_SECOND: Final = (5_000, 50_000, 500_000)


class NetworkFaults:
    """The network faults of one run."""

    def __init__(self, ctx: FaultContext) -> None:
        self._ctx, self._rng = ctx, ctx.rng
        self._cluster, self._network = ctx.cluster, ctx.cluster.network
        self._faults = HEALTHY

    def injectors(self) -> dict[str, Injector]:
        """Return the fault injectors by fault type."""
        rng = self._rng
        return {
            "loss": lambda: self._degrade_links(loss=rng.choice([0.02, 0.1, 0.3])),
            "delay": lambda: self._degrade_links(
                long_delay=rng.choice([0.01, 0.1, 0.3]),
                long_delay_seconds_max=rng.choice([0.1, 0.5, 2.0]),
            ),
            "duplication": lambda: self._degrade_links(
                duplication=rng.choice([0.05, 0.5]), reordering_seconds_max=rng.choice([0.05, 5.0])
            ),
            "reordering": lambda: self._degrade_links(
                reordering=rng.choice([0.05, 0.5]), reordering_seconds_max=rng.choice([0.05, 0.5])
            ),
            "truncation": lambda: self._degrade_links(truncation=rng.choice([0.02, 0.2])),
            "corruption": lambda: self._degrade_links(corruption=rng.choice([0.002, 0.02, 0.2])),
            "narrow": self._limit_bandwidth,
            "replay": self._replay,
            "partition": self._partition,
            "isolate": lambda: self._cut_then_heal(self._isolate),
            "one-way": lambda: self._cut_then_heal(self._one_way),
            "partial": lambda: self._cut_then_heal(self._partial_partition),
            "flapping": self._flapping,
            "reset": self._reset_connections,
            "swizzle": self._swizzle,
            "clients": lambda: self._cut_then_heal(self._cut_clients),
            "controller": self._disrupt_controller,
        }

    def heal(self) -> None:
        self._set_faults(HEALTHY)
        self._network.heal()

    # Faults on all links

    async def _degrade_links(self, **changes: float) -> None:
        before = {name: getattr(HEALTHY, name) for name in changes}
        self._set_faults(self._faults.with_(**changes))
        await asyncio.sleep(self._ctx.pick_duration())
        self._set_faults(self._faults.with_(**before))

    def _set_faults(self, faults: Faults) -> None:
        self._faults = faults
        self._network.set_faults(faults)

    async def _limit_bandwidth(self) -> None:
        """Limit the bandwidth, with a queue that holds only a moment's worth of traffic."""
        rate = self._rng.choice(NARROW_BYTES_PER_SECOND)
        queue = int(rate * self._rng.uniform(0.1, 1.5))
        await self._degrade_links(bytes_per_second=rate, queue_bytes_max=queue)

    async def _replay(self) -> None:
        """Redeliver old frames, possibly in a later term or after a restart."""
        self._network.record_frames(KEPT_FRAMES_MAX)
        await asyncio.sleep(self._ctx.pick_duration())
        kept = self._network.archive
        for _ in range(REPLAYED_FRAMES):
            if kept:
                self._network.replay(*kept[self._rng.randrange(len(kept))])
                await asyncio.sleep(self._rng.uniform(0.0, 0.02))
        if kept:
            self._ctx.probe("old frames replayed")

    # Partitions

    def _addresses(self) -> list[Address]:
        return [node.address for node in self._ctx.nodes()]

    async def _cut_then_heal(self, cut: Callable[[], None]) -> None:
        cut()
        await asyncio.sleep(self._ctx.pick_duration())
        self._network.heal()

    async def _partition(self) -> None:
        addresses = self._addresses()
        clients = self._cluster.client_addresses
        self._rng.shuffle(addresses)
        at = self._rng.randint(1, max(len(addresses) - 1, 1))
        here, there = addresses[:at], addresses[at:]
        if self._rng.random() < 0.3:  # put the clients on one side too
            there += clients
        await self._cut_then_heal(lambda: self._network.partition(here, there))

    def _isolate(self) -> None:
        self._network.isolate(self._ctx.pick_victim().address, self._addresses())

    def _one_way(self) -> None:
        victim, inwards = self._ctx.pick_victim(), self._rng.random() < 0.5
        if self._ctx.leads_any_group(victim):
            self._ctx.probe("one-way-isolated leader")
        for address in self._addresses():
            if address != victim.address and self._rng.random() < 0.8:
                ends = (address, victim.address) if inwards else (victim.address, address)
                self._network.cut(*ends)

    def _partial_partition(self) -> None:
        """Create a partial partition: some pairs of nodes are cut off but still reach others."""
        addresses = self._addresses()
        if len(addresses) < 2:
            return
        for _ in range(self._rng.randint(1, len(addresses))):
            one, other = self._rng.sample(addresses, 2)
            self._network.partition([one], [other])

    async def _flapping(self) -> None:
        victim = self._ctx.pick_victim().address
        for _ in range(self._rng.randint(2, 6)):
            self._network.isolate(victim, self._addresses())
            await asyncio.sleep(self._rng.uniform(0.01, 0.6))
            self._network.heal()
            await asyncio.sleep(self._rng.uniform(0.01, 0.6))

    async def _reset_connections(self) -> None:
        """Reset some or all of one node's connections repeatedly, as a failing proxy does.

        If the proxy also rejects new connections, nodes get false reports that a peer is down.
        """
        victim, rng = self._ctx.pick_victim().address, self._rng
        peers = [address for address in self._addresses() if address != victim]
        peers += self._cluster.client_addresses
        share, rejects = rng.choice([0.5, 1.0]), rng.random() < 0.5
        for _ in range(rng.randint(1, 6)):
            for peer in peers:
                if rng.random() < share:
                    self._network.reset(victim, peer, rejects=rejects)
            await asyncio.sleep(rng.uniform(0.01, 0.6))

    async def _swizzle(self) -> None:
        """Clog half of the nodes one by one, then unclog them in random order (FoundationDB)."""
        addresses = self._addresses()
        half = self._rng.sample(addresses, max(1, len(addresses) // 2))
        clogged = []
        for victim in half:
            self._network.isolate(victim, addresses)
            clogged.append(victim)
            await asyncio.sleep(self._rng.uniform(0.05, 0.6))
        self._rng.shuffle(clogged)
        while clogged:
            clogged.pop()
            self._network.heal()
            for victim in clogged:
                self._network.isolate(victim, addresses)
            await asyncio.sleep(self._rng.uniform(0.05, 0.6))

    def _cut_clients(self) -> None:
        for client in self._cluster.client_addresses:
            for address in self._addresses():
                if self._rng.random() < 0.4:
                    ends = (client, address)
                    self._network.cut(*(ends if self._rng.random() < 0.5 else ends[::-1]))

    async def _disrupt_controller(self) -> None:
        """Disrupt only the controller: partition it, isolate its leader, or crash a majority."""
        ctx = self._ctx
        targets = ctx.controllers()
        others = [node.address for node in ctx.nodes() if node not in targets]
        leader = self._cluster.leader(self._cluster.controller)
        match self._rng.choice(["away", "leader", "down"]):
            case "away":
                addresses = [node.address for node in targets]
                await self._cut_then_heal(lambda: self._network.partition(addresses, others))
            case "leader" if leader is not None:
                address = leader.address
                await self._cut_then_heal(lambda: self._network.isolate(address, self._addresses()))
            case _:
                await ctx.stop_and_restart(
                    targets[: len(targets) // 2 + 1], type(targets[0]).crash
                ) if targets else None
