"""Permanent loss of nodes and their disks, which the cluster must repair by itself.

A node's replicas count as lost until their groups have replaced them, so no record ever loses more
replicas than its group tolerates (`simulator/faults/survey.py`). A node may return under its old
name, quickly or much later, with an empty disk.
"""

import asyncio
from typing import Final

from simulator.cluster import SimNode
from simulator.faults.arena import FaultContext, Strike
from simulator.faults.survey import DamageTracker
from simulator.healing import GRACE_SECONDS

TWO: Final = 0.3
"""The probability of losing two nodes at once, if the groups can tolerate it."""


class NodeLossFaults:
    """The permanent node loss fault."""

    def __init__(self, arena: FaultContext) -> None:
        self._arena, self._rng, self._cluster = arena, arena.rng, arena.cluster
        self._atlas = DamageTracker(arena.cluster)

    def strikes(self) -> dict[str, Strike]:
        """Return the fault injectors by fault type."""
        return {"death": self._death}

    def heal(self) -> None:
        """Do nothing. The nemesis restarts returning nodes like any others."""

    async def _death(self) -> None:
        victims = [self._arena.victim()]
        if self._rng.random() < TWO:
            victims.append(self._arena.victim())
        dead = [victim for victim in dict.fromkeys(victims) if self._kill(victim)]
        if len(dead) > 1:
            self._arena.probe("two nodes died with their disks")
        if not dead:
            return
        match self._rng.choice(("soon", "late", "late", "never", "never")):
            case "soon":  # before self-healing reacts
                await asyncio.sleep(self._rng.uniform(0.0, 0.8) * GRACE_SECONDS)
            case "late":
                await asyncio.sleep(self._rng.uniform(1.0, 2.5) * GRACE_SECONDS)
            case _:
                for victim in dead:
                    victim.condemned = self._can_spare(victim)
                await asyncio.sleep(2.0 * GRACE_SECONDS)
        await self._arena.up(dead)
        if any(node.alive for node in dead):
            self._arena.probe("stranger came under a dead node's name")

    def _kill(self, victim: SimNode) -> bool:
        """Destroy a node if its groups can tolerate the loss, and return whether they can."""
        if victim.condemned or not self._atlas.may_lose(victim) or self._learns(victim):
            return False
        self._arena.end(victim)
        victim.lose_disk()
        self._arena.probe("node died with its disk")
        if self._cluster.oracle.leaving():
            self._arena.probe("node died with its disk while a shard moved")
        return True

    def _can_spare(self, victim: SimNode) -> bool:
        """Return whether enough nodes would remain for the replicas of every group."""
        cluster = self._cluster
        most = max(
            len(names) + len(cluster.learners.get(gid, ()))
            for gid, names in cluster.placement.items()
        )
        return len([node for node in self._arena.nodes() if node is not victim]) >= most

    def _learns(self, victim: SimNode) -> bool:
        """Return whether the node has a permanent learner, which self-healing does not replace."""
        return any(victim.name in names for names in self._cluster.learners.values())
