"""Move leadership off a node whose disk is much slower than those of its peers.

A leader applies an entry, and responds to its client, only after its own disk has stored it. Each
node measures its disk (`raft/host/disk_monitor.py`). While that is slow or stalled, the node asks
the other voters of its groups about theirs. This needs neither the controller nor the healer.

Invariants:

1. **A slow leader hands over within 10 s** if a quorum without it is doing much better. This holds
   however it became the leader.
2. **It hands over only to a replica that is doing better.** A lower bound on its own latency is
   compared with an upper bound on the peer's. If all disks are slow, leadership stays.
3. **The healer gives it no leadership while it is slow,** and for a minute longer
   (`heartbeats.py`).
4. **Stalls that hit the replicas in turn do not move leadership,** unless one lasts `HUNG_MS`.
   Compaction causes such stalls, and a successor would be next. The first one cannot be told from
   a failing disk, so Raft's own rules apply to it (`Leader._check_disk`, `Host._check_stall`).
5. **Compaction debt that the replicas share does not move leadership,** even at the first stall. A
   leader that alone cannot reduce its debt hands over after `STUCK_DEBT_MS`, because pacing keeps
   it from stalling but slows down its groups.

A peer that does not respond counts neither as better nor as stalling, which leaves only Raft's
own rules. None of this affects safety, because a leader may hand over at any time.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping
from math import inf
from typing import Final, NamedTuple

from labrpc.transport import Transport
from raft.core.quorum import VoterConfig
from raft.host.disk_monitor import STALL_MS
from raft.host.host import Host
from raft.host.replica import Replica
from raft.types import NO_REPLICA
from shardctrler.types import View
from shardkv.cluster.admin.cordons import out_of_service
from shardkv.diagnosis.ask_nodes import try_call
from shardkv.protocol.monitoring import REPORT, DiskSpeed, NodeReport

log = logging.getLogger("shardkv.healing")

POLL_SECONDS: Final = 0.5
CALL_SECONDS: Final = 0.8
ASK_AFTER_MS: Final = 500
"""A wait for the disk after which the peers are asked, early enough to precede Raft's own rules."""
FASTER_FACTOR: Final = 3
HUNG_MS: Final = 8000
STUCK_DEBT_MS: Final = 30_000
"""Severe debt that lasts this long, although writes are paced, is more than a long compaction."""
TOLERANCE_SECONDS: Final = 3.0
"""How long one comparison suspends Raft's own rules. They resume unless it is repeated."""
RETRY_SECONDS: Final = 5.0
"""The pause after a failed transfer, which has blocked writes for an election timeout."""


class Peer(NamedTuple):
    """Another node's report."""

    disk: DiskSpeed
    round_trip_ms: int = 0
    has_disk_space: bool = True


def disk_speed(host: Host) -> DiskSpeed:
    """Return this node's report on its disk."""
    monitor = host.disk_monitor
    return DiskSpeed(
        is_reported=1,
        slow_ms=monitor.slow_ms,
        latency_ms=monitor.latency_ms,
        wait_ms=monitor.measure_wait_ms(),
        has_stalled=int(monitor.has_stalled),
        was_slow=int(monitor.was_slow),
        had_debt=int(host.debt_monitor.was_high),
        severe_debt_ms=host.debt_monitor.severe_ms,
    )


def is_doing_better(peer: Peer, own: DiskSpeed) -> bool:
    """Return whether this node's disk is slow or hung, and writes would be faster with the peer's.

    The leader's sync overlaps with the round trip to its followers, so only the excess counts.
    """
    if peer.disk.severe_debt_ms or (peer.disk.had_debt and own.had_debt):
        return False
    if own.severe_debt_ms >= STUCK_DEBT_MS and not (peer.disk.was_slow or peer.disk.has_stalled):
        return True
    own_ms = own.wait_ms if own.wait_ms >= HUNG_MS and own.has_stalled else own.slow_ms
    peer_ms = max(peer.disk.latency_ms, peer.disk.wait_ms)
    return peer.disk.wait_ms < STALL_MS and FASTER_FACTOR * peer_ms < own_ms - peer.round_trip_ms


def choose_successor(better: Mapping[str, Peer], avoid: Collection[str]) -> str | None:
    """Return the best of these nodes to lead. Ties go by name, which keeps the groups together."""

    def rank(node: str) -> tuple[int, bool, int, str]:
        disk = better[node].disk
        return disk.slow_ms, node in avoid, disk.was_slow or disk.has_stalled, node

    return min([node for node in better if better[node].has_disk_space], key=rank, default=None)


class SlowDiskHandover:
    """Applies the module's rules to the groups of one node.

    Attributes:
        outpaced_at: The last event loop time at which a peer was doing better than this node.
    """

    def __init__(self, host: Host, transport: Transport, view: Callable[[], View | None]) -> None:
        self.outpaced_at = -inf
        self._host = host
        self._transport = transport
        self._view = view
        self._clock = asyncio.get_running_loop().time
        self._attempts: dict[int, tuple[int, float]] = {}  # each group's last term and time

    async def run(self) -> None:
        monitor = self._host.disk_monitor
        while True:
            await asyncio.sleep(POLL_SECONDS)
            is_suspect = monitor.measure_wait_ms() >= ASK_AFTER_MS or monitor.slow_ms
            is_stuck = self._host.debt_monitor.severe_ms >= STUCK_DEBT_MS
            if (is_suspect or is_stuck) and (view := self._view()) is not None:
                await self._compare(view)

    async def _compare(self, view: View) -> None:
        host, clients = self._host, view.directory.client_addresses()
        voters = {m.node for one in host.replicas.values() for m in one.core.membership.voters}
        nodes = [node for node in clients if node in voters and node != host.node]
        replies = await asyncio.gather(*(self._ask(clients[node]) for node in nodes))
        peers = {node: peer for node, peer in zip(nodes, replies, strict=True) if peer is not None}
        own = disk_speed(host)
        better = {node: peer for node, peer in peers.items() if is_doing_better(peer, own)}
        stalling = {
            node for node, peer in peers.items() if peer.disk.has_stalled or peer.disk.had_debt
        }
        if better:
            self.outpaced_at = self._clock()
        for replica in host.replicas.values():
            if not replica.is_leader:
                continue
            group = {member.node for member in replica.core.membership.voters}
            if not group.isdisjoint(better):
                self._hand_over(replica, better, out_of_service(view.directory))
            elif not group.isdisjoint(stalling):
                replica.core.tolerate_disk_stall(self._clock() + TOLERANCE_SECONDS)

    async def _ask(self, address: str) -> Peer | None:
        asked_at = self._clock()
        reply = await try_call(self._transport, address, REPORT, NodeReport, seconds=CALL_SECONDS)
        if reply is None:
            return None
        round_trip_ms = round(1000 * (self._clock() - asked_at))
        return Peer(reply.disk, round_trip_ms, bool(reply.has_disk_space))

    def _hand_over(
        self, replica: Replica, better: Mapping[str, Peer], avoid: Collection[str]
    ) -> None:
        """Start a transfer, unless commits would wait for a slow disk under any leader."""
        core, now = replica.core, self._clock()
        term, attempted_at = self._attempts.get(replica.gid, (0, -inf))
        if core.transfer_target != NO_REPLICA:
            return
        if term == core.term and now - attempted_at < RETRY_SECONDS:
            return
        ready = {str(node): id for node, id in core.successors(now).items() if node in better}
        if not VoterConfig.of(core.membership).has_quorum(lambda voter: voter in ready.values()):
            return
        to = choose_successor({node: better[node] for node in ready}, avoid)
        if to is not None:
            log.warning("group %d: the disk is slow, so leadership moves to %s", replica.gid, to)
            self._attempts[replica.gid] = (core.term, now)
            replica.transfer_leadership(ready[to])
