"""Scripted fault sequences that reach states which random faults almost never reach.

A sequence does nothing if its preconditions do not hold, and other faults may interfere with it.
"""

import asyncio
from typing import Final

from labrpc.transport import Address
from raft.host.snapshot_stream import SnapshotChunk
from raft.types import GroupId
from simulator.cluster import SimNode
from simulator.faults.arena import FaultContext, Injector
from simulator.faults.elections import VOTE_SENT_SECONDS, Elections

ISOLATED_TERMS: Final = 4
KEPT_FRAMES_MAX: Final = 2_000
REPLAYED_FRAMES: Final = 20
STAGED_SECONDS: Final = 3.0
"""How long to wait for a reconnected follower to be sent a snapshot."""


class FaultSequences:
    """The scripted fault sequences of one run."""

    def __init__(self, ctx: FaultContext) -> None:
        self._ctx, self._rng = ctx, ctx.rng
        self._cluster, self._network = ctx.cluster, ctx.cluster.network
        self._elections = Elections(ctx)
        self._did_isolate = False

    def injectors(self) -> dict[str, Injector]:
        """Return the fault injectors by fault type."""
        return {
            "lonely": self._elect_and_isolate,
            "transfer-cut": self._transfer_cut,
            "second-candidate": self._second_candidate,
            "newer-snapshot": self._newer_snapshot,
        }

    def opening_injectors(self) -> dict[str, Injector]:
        """Return the fault injectors that a run may start with, by fault type."""
        every = self.injectors()
        return {kind: every[kind] for kind in ("second-candidate", "newer-snapshot")}

    def heal(self) -> None:
        """Do nothing. Links are restored and nodes restarted as after any other fault."""

    def _addresses(self) -> list[Address]:
        return [node.address for node in self._ctx.nodes()]

    # Elections

    async def _elect_and_isolate(self) -> None:
        """Elect one node repeatedly, and isolate it each time before it replicates an entry.

        Its log ends up with uncommitted entries from several terms.
        """
        if self._did_isolate:
            return
        self._did_isolate = True
        gid = self._rng.choice(self._cluster.gids)
        leader = self._cluster.leader(gid)
        if leader is None:
            return
        rest = [node for node in self._ctx.nodes() if node is not leader]
        others = [node.address for node in rest]
        for address in [leader.address, *others]:  # isolate every possible candidate
            self._network.isolate(address, [leader.address, *others])
        for _ in range(ISOLATED_TERMS):
            if not await self._elections.wait_for_step_down(leader, gid):
                break
            self._reconnect(leader, rest)
            if await self._elections.wait_for_campaign(leader, gid):
                await asyncio.sleep(VOTE_SENT_SECONDS)
                for address in others:  # they get the vote request, but not the first entry
                    self._network.cut(leader.address, address)
                await asyncio.sleep(self._ctx.election_seconds / 20)  # let it win
        self._network.heal()
        self._network.isolate(leader.address, others)
        await asyncio.sleep(2 * self._ctx.election_seconds)
        await self._ctx.flush(rest)  # the entries it lacks may now exist only in a snapshot
        self._network.heal()

    def _reconnect(self, node: SimNode, others: list[SimNode]) -> None:
        for other in others:
            self._network.reconnect(node.address, other.address)
            self._network.reconnect(other.address, node.address)

    async def _transfer_cut(self) -> None:
        """Start a leadership transfer, and isolate the target once it has requested votes.

        The old leader is deposed, and a node other than the target must take over.
        """
        transfer = self._elections.start_transfer()
        if transfer is None:
            return
        if await self._elections.wait_for_campaign(transfer.to, transfer.gid):
            await asyncio.sleep(VOTE_SENT_SECONDS)  # the requests arrive, but the replies are lost
            self._network.isolate(transfer.to.address, self._addresses())
            await asyncio.sleep(2 * self._ctx.election_seconds)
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
        transfer = self._elections.start_transfer()
        if transfer is None:
            return
        gid, leader, first, others = transfer
        network = self._network
        network.record_frames(KEPT_FRAMES_MAX)

        def cut_outgoing() -> None:
            for address in self._addresses():
                network.cut(first.address, address)

        if await self._elections.wait_for_campaign(first, gid, cut_outgoing):
            await asyncio.sleep(VOTE_SENT_SECONDS)
            assert network.archive is not None
            requests = [frame for to, frame in network.archive if to == leader.address]
            second = self._rng.choice(others)
            if await self._elections.transfer_to(second, leader, gid):
                await asyncio.sleep(self._ctx.election_seconds / 20)  # let it vote
                self._ctx.stop_node(leader)
                await self._ctx.start_nodes([leader])
                for frame in requests[-REPLAYED_FRAMES:]:
                    network.replay(leader.address, frame)
        network.heal()

    # Snapshots

    async def _newer_snapshot(self) -> None:
        """Crash a lagging follower while it receives a snapshot.

        The partial snapshot is useless, and the follower is sent a newer one after it restarts.
        """
        gid = self._busiest_group()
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
        await self._ctx.flush([node for node in self._ctx.nodes() if node is not victim])
        self._network.heal()
        if await self._wait_for_snapshot(victim, gid):
            self._ctx.stop_node(victim)
            await asyncio.sleep(self._rng.uniform(0.0, 0.2))
            await self._ctx.start_nodes([victim])

    def _busiest_group(self) -> GroupId:
        """Return the group with the highest last log index."""
        leading = [replica for _, replica in self._cluster.replicas() if replica.is_leader]
        logs = [(replica.core.log.last.index, replica.gid) for replica in leading]
        return max(logs)[1] if logs else self._cluster.gids[0]

    async def _wait_for_snapshot(self, node: SimNode, gid: GroupId) -> bool:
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
