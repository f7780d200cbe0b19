"""Node faults: crashes, crash loops, pauses and CPU starvation."""

import asyncio
from math import exp, log
from typing import Final

from raft.types import GroupId
from simulator.cluster import SimNode
from simulator.faults.arena import FaultContext, Strike

STEPS: Final = ("moves", "stages", "restarts", "freezes", "installs", "drops")
SIDES: Final = ("here", "there", "controller")
"""What to crash at a migration step: the group that applies it, its peer, or the controller."""
PAUSE_E: Final = (0.1, 50.0)
"""The range of a pause's duration, in multiples of E."""
STUTTER_SECONDS: Final = (0.001, 0.2)


class NodeFaults:
    """The node faults of one run."""

    def __init__(self, arena: FaultContext) -> None:
        self._arena, self._rng, self._cluster = arena, arena.rng, arena.cluster
        self._trapped: list[tuple[str, str]] = []

    def strikes(self) -> dict[str, Strike]:
        """Return the fault injectors by fault type."""
        arena = self._arena
        return {
            "crash": lambda: arena.down(arena.some(), SimNode.crash),
            "kill": lambda: arena.down(arena.some(), SimNode.kill),
            "power-cut": self._power_cut,
            "crash-loop": self._crash_loop,
            "pause": self._pause,
            "pause-all": self._pause_all,
            "stutter": self._stutter,
            "migration-crash": self._migration_crash,
            "unheard": self._unheard,
        }

    def heal(self) -> None:
        self._trapped.clear()
        for node in self._cluster.nodes.values():
            node.resume()

    async def _power_cut(self) -> None:
        if self._arena.acknowledged():
            self._arena.probe("power cut of all nodes with acked writes")
        await self._arena.down(self._arena.nodes(), SimNode.crash)

    async def _unheard(self) -> None:
        """Drop all responses to clients, then flush and kill every node.

        The clients then retry writes that were applied before the restart and that no log replays.
        """
        cluster, arena = self._cluster, self._arena
        for client in cluster.client_addresses:
            for node in arena.nodes():
                cluster.network.cut(node.address, client)
        await asyncio.sleep(self._rng.uniform(0.05, 0.5))
        await arena.flush(arena.nodes())
        for node in arena.nodes():
            arena.end(node, SimNode.kill)
        cluster.network.heal()
        await arena.up(arena.nodes())

    async def _crash_loop(self) -> None:
        victim = self._arena.victim()
        for _ in range(self._rng.randint(2, 6)):
            self._arena.end(victim)
            await asyncio.sleep(self._rng.uniform(0.0, 0.2))
            await self._arena.up([victim])
            await asyncio.sleep(self._rng.uniform(0.0, 0.5))

    # Pauses

    def _still_seconds(self) -> float:
        least, most = PAUSE_E
        return self._arena.election_seconds * exp(self._rng.uniform(log(least), log(most)))

    async def _pause(self) -> None:
        for node in self._arena.some():
            if node.alive:
                if self._arena.leads_somewhere(node):
                    self._arena.probe("leader paused")
                node.pause()
                await asyncio.sleep(self._still_seconds())
                node.resume()

    async def _pause_all(self) -> None:
        nodes = self._arena.nodes()
        for node in nodes:
            if node.alive:
                node.pause()
        await asyncio.sleep(min(self._still_seconds(), 5 * self._arena.election_seconds))
        self._rng.shuffle(nodes)
        for node in nodes:
            node.resume()

    async def _stutter(self) -> None:
        """Starve a node of CPU, so that its timers and frames are repeatedly delayed."""
        victim = self._arena.victim()
        loop = asyncio.get_running_loop()
        until = loop.time() + self._arena.lasts()
        while loop.time() < until and victim.alive:
            victim.pause()
            await asyncio.sleep(self._rng.uniform(*STUTTER_SECONDS))
            victim.resume()
            await asyncio.sleep(self._rng.uniform(*STUTTER_SECONDS) / 4)

    # Crashes during shard migration

    async def _migration_crash(self) -> None:
        """Cut the power of one side at the next occurrence of a randomly chosen migration step."""
        self._cluster.oracle.on_step = self._at_step
        self._trapped.append((self._rng.choice(STEPS), self._rng.choice(SIDES)))
        await asyncio.sleep(2 * self._arena.lasts())
        await self._arena.up(self._arena.nodes())

    def _at_step(self, step: str, gid: GroupId) -> None:
        at = next((trap for trap in self._trapped if trap[0] == step), None)
        if at is None:
            return
        self._trapped.remove(at)
        _, side = at
        arena, rng = self._arena, self._rng
        arena.probe(f"crash at a step of a hand-over: {step}, {side}")
        gids = {"here": [gid], "there": self._peers(gid), "controller": []}[side]
        down = arena.controllers() if side == "controller" else self._hosts(gids)
        later = rng.choice([0.0, 0.0, rng.uniform(0.0, 0.02)])
        for node in down:
            if rng.random() < 0.7:
                arena.crash_soon(node, later)

    def _peers(self, gid: GroupId) -> list[GroupId]:
        """Return the groups that this group is migrating shards to or from."""
        machines = self._cluster.machines(gid)
        records = [record for machine in machines for _, record in machine.unsettled]
        return list(dict.fromkeys(record.peer for record in records))

    def _hosts(self, gids: list[GroupId]) -> list[SimNode]:
        return [
            node
            for node in self._arena.nodes()
            if node.assembly is not None and any(gid in node.assembly.groups for gid in gids)
        ]
