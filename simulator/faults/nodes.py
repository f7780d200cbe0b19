"""Node faults: crashes, crash loops, pauses and CPU starvation."""

import asyncio
from math import exp, log
from typing import Final

from raft.types import GroupId
from simulator.cluster import SimNode
from simulator.faults.arena import FaultContext, Injector

STEPS: Final = ("moves", "stages", "restarts", "freezes", "installs", "drops")
SIDES: Final = ("here", "there", "controller")
"""What to crash at a migration step: the group that applies it, its peer, or the controller."""
PAUSE_E: Final = (0.1, 50.0)
"""The range of a pause's duration, in multiples of E."""
STUTTER_SECONDS: Final = (0.001, 0.2)


class NodeFaults:
    """The node faults of one run."""

    def __init__(self, ctx: FaultContext) -> None:
        self._ctx, self._rng, self._cluster = ctx, ctx.rng, ctx.cluster
        self._traps: list[tuple[str, str]] = []

    def injectors(self) -> dict[str, Injector]:
        """Return the fault injectors by fault type."""
        ctx = self._ctx
        return {
            "crash": lambda: ctx.stop_and_restart(ctx.pick_victims(), SimNode.crash),
            "kill": lambda: ctx.stop_and_restart(ctx.pick_victims(), SimNode.kill),
            "power-cut": self._power_cut,
            "crash-loop": self._crash_loop,
            "pause": self._pause,
            "pause-all": self._pause_all,
            "stutter": self._stutter,
            "migration-crash": self._migration_crash,
            "unheard": self._drop_replies_and_kill,
        }

    def heal(self) -> None:
        self._traps.clear()
        for node in self._cluster.nodes.values():
            node.resume()

    async def _power_cut(self) -> None:
        if self._ctx.acknowledged():
            self._ctx.probe("power cut of all nodes with acked writes")
        await self._ctx.stop_and_restart(self._ctx.nodes(), SimNode.crash)

    async def _drop_replies_and_kill(self) -> None:
        """Drop all responses to clients, then flush and kill every node.

        The clients then retry writes that were applied before the restart and that no log replays.
        """
        cluster, ctx = self._cluster, self._ctx
        for client in cluster.client_addresses:
            for node in ctx.nodes():
                cluster.network.cut(node.address, client)
        await asyncio.sleep(self._rng.uniform(0.05, 0.5))
        await ctx.flush(ctx.nodes())
        for node in ctx.nodes():
            ctx.stop_node(node, SimNode.kill)
        cluster.network.heal()
        await ctx.start_nodes(ctx.nodes())

    async def _crash_loop(self) -> None:
        victim = self._ctx.pick_victim()
        for _ in range(self._rng.randint(2, 6)):
            self._ctx.stop_node(victim)
            await asyncio.sleep(self._rng.uniform(0.0, 0.2))
            await self._ctx.start_nodes([victim])
            await asyncio.sleep(self._rng.uniform(0.0, 0.5))

    # Pauses

    def _pause_seconds(self) -> float:
        low, high = PAUSE_E
        return self._ctx.election_seconds * exp(self._rng.uniform(log(low), log(high)))

    async def _pause(self) -> None:
        for node in self._ctx.pick_victims():
            if node.alive:
                if self._ctx.leads_any_group(node):
                    self._ctx.probe("leader paused")
                node.pause()
                await asyncio.sleep(self._pause_seconds())
                node.resume()

    async def _pause_all(self) -> None:
        nodes = self._ctx.nodes()
        for node in nodes:
            if node.alive:
                node.pause()
        await asyncio.sleep(min(self._pause_seconds(), 5 * self._ctx.election_seconds))
        self._rng.shuffle(nodes)
        for node in nodes:
            node.resume()

    async def _stutter(self) -> None:
        """Starve a node of CPU, so that its timers and frames are repeatedly delayed."""
        victim = self._ctx.pick_victim()
        loop = asyncio.get_running_loop()
        until = loop.time() + self._ctx.pick_duration()
        while loop.time() < until and victim.alive:
            victim.pause()
            await asyncio.sleep(self._rng.uniform(*STUTTER_SECONDS))
            victim.resume()
            await asyncio.sleep(self._rng.uniform(*STUTTER_SECONDS) / 4)

    # Crashes during shard migration

    async def _migration_crash(self) -> None:
        """Cut the power of one side at the next occurrence of a randomly chosen migration step."""
        self._cluster.oracle.on_step = self._on_migration_step
        self._traps.append((self._rng.choice(STEPS), self._rng.choice(SIDES)))
        await asyncio.sleep(2 * self._ctx.pick_duration())
        await self._ctx.start_nodes(self._ctx.nodes())

    def _on_migration_step(self, step: str, gid: GroupId) -> None:
        at = next((trap for trap in self._traps if trap[0] == step), None)
        if at is None:
            return
        self._traps.remove(at)
        _, side = at
        ctx, rng = self._ctx, self._rng
        ctx.probe(f"crash at a step of a hand-over: {step}, {side}")
        gids = {"here": [gid], "there": self._peers(gid), "controller": []}[side]
        down = ctx.controllers() if side == "controller" else self._hosts(gids)
        later = rng.choice([0.0, 0.0, rng.uniform(0.0, 0.02)])
        for node in down:
            if rng.random() < 0.7:
                ctx.crash_soon(node, later)

    def _peers(self, gid: GroupId) -> list[GroupId]:
        """Return the groups that this group is migrating shards to or from."""
        machines = self._cluster.machines(gid)
        records = [record for machine in machines for _, record in machine.migrating]
        return list(dict.fromkeys(record.peer for record in records))

    def _hosts(self, gids: list[GroupId]) -> list[SimNode]:
        return [
            node
            for node in self._ctx.nodes()
            if node.assembly is not None and any(gid in node.assembly.groups for gid in gids)
        ]
