"""Address reuse: nodes restart with each other's IP addresses while name resolution is stale."""

import asyncio
from typing import Final

from simulator.faults.arena import FaultContext, Injector

NODES_MAX: Final = 3


class AddressFaults:
    """The address reuse fault."""

    def __init__(self, ctx: FaultContext) -> None:
        self._ctx, self._rng, self._network = ctx, ctx.rng, ctx.cluster.network

    def injectors(self) -> dict[str, Injector]:
        """Return the fault injectors by fault type."""
        return {"address-reuse": self._reuse}

    def heal(self) -> None:
        """Fix all stale name records. Connections that they misdirected stay open."""
        self._network.stale_names.clear()

    async def _reuse(self) -> None:
        ctx, stale = self._ctx, self._network.stale_names
        nodes = ctx.nodes()
        if len(nodes) < 2:
            return
        moved = self._rng.sample(nodes, self._rng.randint(2, min(NODES_MAX, len(nodes))))
        hang_ups = self._network.counts.wrong_peers
        for node, successor in zip(moved, [*moved[1:], moved[0]], strict=True):
            ctx.stop_node(node, type(node).kill)
            stale[node.address] = successor.address
        await ctx.start_nodes(moved)
        await asyncio.sleep(ctx.pick_duration())
        for node in moved:  # caches expire one by one
            stale.pop(node.address, None)
            await asyncio.sleep(self._rng.uniform(0.0, 0.3))
        if self._network.counts.wrong_peers > hang_ups:
            ctx.probe("wrong peer at a reused address")
