"""Permanent loss of nodes and their disks, which the cluster must repair by itself.

A node's replicas count as lost until their groups have replaced them, so no record ever loses more
replicas than its group tolerates (`simulator/faults/survey.py`). A node may return under its old
name, quickly or much later, with an empty disk.
"""

import asyncio
from typing import Final

from simulator.cluster import SimNode
from simulator.faults.arena import FaultContext, Injector
from simulator.faults.survey import DamageTracker
from simulator.healing import GRACE_SECONDS

DOUBLE_LOSS_RATE: Final = 0.3
"""The probability of losing two nodes at once, if the groups can tolerate it."""


class NodeLossFaults:
    """The permanent node loss fault."""

    def __init__(self, ctx: FaultContext) -> None:
        self._ctx, self._rng, self._cluster = ctx, ctx.rng, ctx.cluster
        self._tracker = DamageTracker(ctx.cluster)

    def injectors(self) -> dict[str, Injector]:
        """Return the fault injectors by fault type."""
        return {"death": self._lose_nodes}

    def heal(self) -> None:
        """Do nothing. The nemesis restarts returning nodes like any others."""

    async def _lose_nodes(self) -> None:
        victims = [self._ctx.pick_victim()]
        if self._rng.random() < DOUBLE_LOSS_RATE:
            victims.append(self._ctx.pick_victim())
        dead = [victim for victim in dict.fromkeys(victims) if self._try_destroy(victim)]
        if len(dead) > 1:
            self._ctx.probe("two nodes died with their disks")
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
        await self._ctx.start_nodes(dead)
        if any(node.alive for node in dead):
            self._ctx.probe("stranger came under a dead node's name")

    def _try_destroy(self, victim: SimNode) -> bool:
        """Destroy a node if its groups can tolerate the loss, and return whether they can."""
        if victim.condemned or not self._tracker.can_lose(victim) or self._has_learner(victim):
            return False
        self._ctx.stop_node(victim)
        victim.lose_disk()
        self._ctx.probe("node died with its disk")
        if self._cluster.oracle.count_unserved():
            self._ctx.probe("node died with its disk while a shard moved")
        return True

    def _can_spare(self, victim: SimNode) -> bool:
        """Return whether enough nodes would remain for the replicas of every group."""
        cluster = self._cluster
        most = max(
            len(names) + len(cluster.learners.get(gid, ()))
            for gid, names in cluster.placement.items()
        )
        return len([node for node in self._ctx.nodes() if node is not victim]) >= most

    def _has_learner(self, victim: SimNode) -> bool:
        """Return whether the node has a permanent learner, which self-healing does not replace."""
        return any(victim.name in names for names in self._cluster.learners.values())
