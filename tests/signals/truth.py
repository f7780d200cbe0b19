"""The cluster's true state, from its memory, its network and real writes.

Nothing here may use the product's diagnosis or the status reports that it is based on.
"""

import asyncio
from collections.abc import Iterator
from itertools import count
from typing import Final, NamedTuple

from raft.host.replica import Replica
from shardctrler.errors import ShardCtrlerError
from shardctrler.settings import state_of
from shardctrler.types import CONTROLLER, View
from shardkv.common.routing import SlotRouting
from shardkv.errors import ShardKVError
from tests.signals import faults
from tests.signals.cluster import SHARDS, Cluster, Node

KEYS: Final = tuple(
    next(key for n in count() if SlotRouting(SHARDS)(key := b"key%d" % n) == shard)
    for shard in range(SHARDS)
)
"""A key of each shard."""

LEADERLESS: Final = "has no leader"
STALLED: Final = "does not commit"
UNWRITABLE: Final = "rejects writes"
DOWN: Final = "has a voter that is down"
MISSING: Final = "has a voter without a replica"
CUT_OFF: Final = "has a voter that is cut off from its leader"
STUCK: Final = "has a voter that does not catch up"
FULL: Final = "has a voter with a full disk"
DEFECTS: Final = (FULL, LEADERLESS, STALLED, UNWRITABLE, DOWN, MISSING, CUT_OFF, STUCK)


class Defect(NamedTuple):
    gid: int
    kind: str
    node: str = ""
    position: int = 0
    """The log index that does not advance. Any progress therefore ends the defect."""

    def __str__(self) -> str:
        return f"group {self.gid} {self.kind}" + f" ({self.node})" * bool(self.node)


class Truth:
    def __init__(self, cluster: Cluster) -> None:
        self.since: dict[Defect, float] = {}
        """The current defects, and when each began."""
        self._cluster, self._now = cluster, cluster.observer.now
        self._clerk, self._controller = cluster.client()
        self._failing: set[int] = set()  # the shards whose last background write failed
        self._has_override = False

    def sample(self) -> None:
        found = [defect for gid in self._cluster.placement for defect in self._defects(gid)]
        self.since = {defect: self.since.get(defect, self._now()) for defect in found}

    def defects_since(self, time: float) -> list[Defect]:
        """Return the defects that have lasted from `time` until now."""
        self.sample()
        return [defect for defect, began in self.since.items() if began <= time]

    def _defects(self, gid: int) -> Iterator[Defect]:
        cluster = self._cluster
        leader = cluster.leader(gid)
        if leader is None or not leader.is_active:
            yield Defect(gid, LEADERLESS)
            return
        core = leader.host.replicas[gid].core
        if core.commit < core.log.last.index:
            yield Defect(gid, STALLED, leader.name, core.commit)
        if any(self._view().config.shards[shard] == gid for shard in self._failing):
            yield Defect(gid, UNWRITABLE, leader.name)
        if len(core.membership.voters) < cluster.replication_factor:
            yield Defect(gid, "has too few voters")
        for member in core.membership.voters:
            node = cluster.nodes[member.node]
            if node.space == faults.FULL:
                yield Defect(gid, FULL, node.name)
            if not node.is_active:
                yield Defect(gid, DOWN, node.name)
            elif (replica := node.host.replicas.get(gid)) is None or replica.id != member.id:
                yield Defect(gid, MISSING, node.name)
            elif not cluster.network.carries_heartbeats(leader.address, node.address):
                yield Defect(gid, CUT_OFF, node.name)
            elif replica.applied < core.commit:
                yield Defect(gid, STUCK, node.name, replica.applied)

    # Membership

    def _most_advanced(self, gid: int) -> tuple[Node, Replica]:
        held = [pair for pair in self._cluster.replicas() if pair[1].gid == gid]
        return max(held, key=lambda pair: (pair[1].applied, pair[1].is_leader))

    def voters(self, gid: int) -> list[str]:
        membership = self._most_advanced(gid)[1].core.membership
        return sorted({member.node for member in (*membership.voters, *membership.outgoing)})

    def groups_on(self, node: Node) -> set[int]:
        return {gid for gid in self._cluster.placement if node.name in self.voters(gid)}

    def ranked(self, gid: int) -> list[Node]:
        """Return the group's leader, then its followers, then the other nodes."""
        leader, voters = self._cluster.leader(gid), self.voters(gid)
        nodes = self._cluster.nodes.values()
        return sorted(nodes, key=lambda node: (node is not leader, node.name not in voters))

    def _view(self) -> View:
        return self._most_advanced(CONTROLLER)[0].assembly.controller._machine.view

    def placement_state(self, node: Node) -> str:
        return state_of(self._view().directory, node.name).label

    # Writes

    async def write(self, shard: int, seconds: float, value: bytes = b"v") -> str:
        """Retry a write for `seconds`. Return its last error, or "" if it succeeded."""
        deadline = self._now() + seconds
        while True:
            try:
                await self._clerk.put(KEYS[shard], value, timeout=deadline - self._now())
            except ShardKVError as error:
                await asyncio.sleep(0.5)
                if self._now() >= deadline:
                    return f"shard {shard} rejects writes ({type(error).__name__}: {error})"
            else:
                return ""

    async def keep_writing(self, shard: int) -> None:
        while True:
            failed = await self.write(shard, 2.0)
            (self._failing.add if failed else self._failing.discard)(shard)
            await asyncio.sleep(0.4)

    async def write_everywhere(self, seconds: float) -> list[str]:
        """Write to every shard and to the controller, and return the errors."""
        writes = [self.write(shard, seconds) for shard in range(SHARDS)]
        return [*filter(None, await asyncio.gather(*writes, self._write_controller(seconds)))]

    async def _write_controller(self, seconds: float) -> str:
        def change(factors):  # An override that equals the default changes no placement.
            return factors._replace(overrides={CONTROLLER: factors.default} if is_set else {})

        is_set = self._has_override = not self._has_override
        try:
            await self._controller.set_replication_factor(change, timeout=seconds)
        except ShardCtrlerError as error:
            return f"the controller rejects writes ({error})"
        return ""
