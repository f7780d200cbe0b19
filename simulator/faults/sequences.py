"""Scripted fault sequences that reach states which random faults almost never reach.

A sequence does nothing if its preconditions do not hold, and other faults may interfere with it.
"""

import asyncio
from typing import Final

from labrpc.transport import Address
from raft.host.snapshot_stream import SnapshotChunk
from raft.types import GroupId
from simulator.cluster import SimNode
from simulator.faults.arena import FaultContext, Strike
from simulator.faults.elections import ASKED_SECONDS, Elections

LONELY_TERMS: Final = 4
KEPT_FRAMES_MAX: Final = 2_000
REPLAYED_FRAMES: Final = 20
STAGED_SECONDS: Final = 3.0
"""How long to wait for a reconnected follower to be sent a snapshot."""


class FaultSequences:
    """The scripted fault sequences of one run."""

    def __init__(self, arena: FaultContext) -> None:
        self._arena, self._rng = arena, arena.rng
        self._cluster, self._network = arena.cluster, arena.cluster.network
        self._elections = Elections(arena)
        self._was_lonely = False

    def strikes(self) -> dict[str, Strike]:
        """Return the fault injectors by fault type."""
        return {
            "lonely": self._lonely,
            "transfer-cut": self._transfer_cut,
            "second-candidate": self._second_candidate,
            "newer-snapshot": self._newer_snapshot,
        }

    def openings(self) -> dict[str, Strike]:
        """Return the fault injectors that a run may start with, by fault type."""
        every = self.strikes()
        return {kind: every[kind] for kind in ("second-candidate", "newer-snapshot")}

    def heal(self) -> None:
        """Do nothing. Links are restored and nodes restarted as after any other fault."""

    def _addresses(self) -> list[Address]:
        return [node.address for node in self._arena.nodes()]

    # Elections

    async def _lonely(self) -> None:
        """Elect one node repeatedly, and isolate it each time before it replicates an entry.

        Its log ends up with uncommitted entries from several terms.
        """
        if self._was_lonely:
            return
        self._was_lonely = True
        gid = self._rng.choice(self._cluster.gids)
        leader = self._cluster.leader(gid)
        if leader is None:
            return
        rest = [node for node in self._arena.nodes() if node is not leader]
        others = [node.address for node in rest]
        for address in [leader.address, *others]:  # isolate every possible candidate
            self._network.isolate(address, [leader.address, *others])
        for _ in range(LONELY_TERMS):
            if not await self._elections.steps_down(leader, gid):
                break
            self._reconnect(leader, rest)
            if await self._elections.campaigns(leader, gid):
                await asyncio.sleep(ASKED_SECONDS)
                for address in others:  # they get the vote request, but not the first entry
                    self._network.cut(leader.address, address)
                await asyncio.sleep(self._arena.election_seconds / 20)  # let it win
        self._network.heal()
        self._network.isolate(leader.address, others)
        await asyncio.sleep(2 * self._arena.election_seconds)
        await self._arena.flush(rest)  # the entries it lacks may now exist only in a snapshot
        self._network.heal()

    def _reconnect(self, node: SimNode, others: list[SimNode]) -> None:
        for other in others:
            self._network.reconnect(node.address, other.address)
            self._network.reconnect(other.address, node.address)

    async def _transfer_cut(self) -> None:
        """Start a leadership transfer, and isolate the target once it has requested votes.

        The old leader is deposed, and a node other than the target must take over.
        """
        handing = self._elections.hand_over()
        if handing is None:
            return
        if await self._elections.campaigns(handing.to, handing.gid):
            await asyncio.sleep(ASKED_SECONDS)  # the requests arrive, but the replies are lost
            self._network.isolate(handing.to.address, self._addresses())
            await asyncio.sleep(2 * self._arena.election_seconds)
            self._network.heal()

    async def _second_candidate(self) -> None:
        """Crash a voter after it votes, then deliver another vote request for the same term.

        The restarted voter must remember that it voted, and for which candidate.

        1. The leader transfers leadership. The target's vote requests are dropped.
        2. The transfer times out, and the leader transfers leadership to a second node, which
           campaigns in the same term and receives the leader's vote.
        3. The old leader crashes and restarts. The first candidate's request is then delivered to
           it.
        """
        handing = self._elections.hand_over()
        if handing is None:
            return
        gid, leader, first, others = handing
        network = self._network
        network.keep_frames(KEPT_FRAMES_MAX)

        def unheard() -> None:
            for address in self._addresses():
                network.cut(first.address, address)

        if await self._elections.campaigns(first, gid, unheard):
            await asyncio.sleep(ASKED_SECONDS)
            assert network.archive is not None
            asked = [frame for to, frame in network.archive if to == leader.address]
            second = self._rng.choice(others)
            if await self._elections.hand_over_to(second, leader, gid):
                await asyncio.sleep(self._arena.election_seconds / 20)  # let it vote
                self._arena.end(leader)
                await self._arena.up([leader])
                for frame in asked[-REPLAYED_FRAMES:]:
                    network.replay(leader.address, frame)
        network.heal()

    # Snapshots

    async def _newer_snapshot(self) -> None:
        """Crash a lagging follower while it receives a snapshot.

        The partial snapshot is useless, and the follower is sent a newer one after it restarts.
        """
        gid = self._written()
        leader = self._cluster.leader(gid)
        if leader is None or leader.host is None:
            return
        voters = leader.host.replicas[gid].core.membership.voters
        nodes = [self._cluster.nodes[voter.node] for voter in voters if voter.node != leader.name]
        if len(nodes) < 2:
            return  # the group could not commit without the victim
        victim = self._rng.choice(nodes)
        self._network.isolate(victim.address, self._addresses())
        await asyncio.sleep(self._rng.uniform(1.0, 2.5))  # it misses the writes in this period
        await self._arena.flush([node for node in self._arena.nodes() if node is not victim])
        self._network.heal()
        if await self._is_sent_a_snapshot(victim, gid):
            self._arena.end(victim)
            await asyncio.sleep(self._rng.uniform(0.0, 0.2))
            await self._arena.up([victim])

    def _written(self) -> GroupId:
        """Return the group with the highest last log index."""
        leading = [replica for _, replica in self._cluster.replicas() if replica.leads]
        logs = [(replica.core.log.last.index, replica.gid) for replica in leading]
        return max(logs)[1] if logs else self._cluster.gids[0]

    async def _is_sent_a_snapshot(self, node: SimNode, gid: GroupId) -> bool:
        """Wait briefly for a chunk in the middle of a snapshot, and return whether one was sent.

        The first chunk is not enough, because a restarted follower would simply accept it again.
        """
        comes = asyncio.Event()
        probes = self._cluster.watchers[gid].probes

        def chunk(piece: SnapshotChunk) -> None:
            replica = node.host.replicas.get(gid) if node.host is not None else None
            is_sent = replica is not None and replica.id == piece.target
            if is_sent and piece.number > 0 and not piece.done:
                comes.set()

        probes.on_chunk = chunk
        try:
            async with asyncio.timeout(STAGED_SECONDS):
                await comes.wait()
        except TimeoutError:
            return False
        finally:
            if probes.on_chunk is chunk:
                probes.on_chunk = None
        return True
