"""Fault points that make rare but legal behavior common, like FoundationDB's BUGGIFY.

The points are patched in from this module for the duration of a run, so production code contains
none of them. A run with the fault `points` activates each point with probability 1/4. An active
point fires with probability 1/4 each time it is reached, or with the lower probability in
`LOW_FIRE_RATES` if that rate would prevent all progress. A point does only what a correct component
may do at any time, so it must never cause a violation.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from math import ceil
from random import Random
from typing import Any, Final

import raft.core.election
import raft.host.replica
from labrpc.sim.disk import SimDisk
from labrpc.sim.network import _Call
from raft.core.leader import Leader
from raft.core.messages import RequestVote
from raft.core.progress import Progress, ProgressState
from raft.core.replication import Replication
from raft.core.state import State
from raft.errors import Overloaded
from raft.host.envelope import Envelope
from raft.host.host import Host
from raft.host.replica import Replica
from raft.host.sender import FrameSender
from raft.types import Entry, EntryId, Index
from shardctrler.client import ControllerClient
from shardctrler.types import View
from shardkv.common.types import Code
from shardkv.group.migration.driver import MigrationDriver
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.group.server.group import GroupServer
from shardkv.group.server.transfer_source import TransferSource
from shardkv.protocol.kv import Frame, Reply, Status
from shardkv.protocol.migration import PullReply, PullRequest, TakeoverReply, TakeoverRequest
from simulator.cluster import SimCluster, SimNode

ACTIVE: Final = 0.25
FIRE_RATE: Final = 0.25
LOW_FIRE_RATES: Final = {
    "a sync is late": 0.02,
    "a leader steps down": 0.01,
    "the answer is lost": 0.05,
    "crash before a sync": 0.002,
    "crash before an apply": 0.002,
    "crash after an apply": 0.002,
    "overloaded": 0.05,
}
LATE_SECONDS_MAX: Final = 2.0

Patch = tuple[Any, str, Any]


class FaultPoints:
    """The fault points of one run.

    Args:
        rng: Decides which points are active and when they fire.
    """

    def __init__(self, cluster: SimCluster, rng: Random) -> None:
        self.on = True
        """Whether points may fire. Healing turns them off, since the cluster could not converge."""
        self._cluster, self._rng = cluster, rng
        self._starting: list[asyncio.Future[bool]] = []
        self._patches = self._build_patches()
        self.active = [name for name in self._patches if rng.random() < ACTIVE]

    def fires(self, name: str) -> bool:
        """Return whether the point fires this time."""
        if not self.on or self._rng.random() >= LOW_FIRE_RATES.get(name, FIRE_RATE):
            return False
        self._cluster.observer.probe(f"point: {name}")
        return True

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Install the active points for the duration of the context."""
        patches = [self._patches[name] for name in self.active]
        before = [getattr(place, name) for place, name, _ in patches]
        for place, name, value in patches:
            setattr(place, name, value)
        try:
            yield
        finally:
            for (place, name, _), value in reversed(list(zip(patches, before, strict=True))):
                setattr(place, name, value)

    def _build_patches(self) -> dict[str, Patch]:
        return {
            # consensus
            "a short batch": (
                Replication, "_entries_from", self._short_batch(Replication._entries_from)
            ),
            "a message twice": (FrameSender, "post", self._send_twice(FrameSender.post)),
            "a snapshot instead of the log": (
                Replication, "_prev_entry_id", self._force_snapshot(Replication._prev_entry_id)
            ),
            "compact now": (Host, "_should_compact", self._force_compaction(Host._should_compact)),
            "apply one entry only": (
                Replica, "_apply_batch", self._apply_one_entry(Replica._apply_batch)
            ),
            "a leader steps down": (Leader, "tick", self._step_down(Leader.tick)),
            "timers ring together": (
                State, "restart_election_timer", self._align_timers(State.restart_election_timer)
            ),
            "a vote is refused": (
                raft.core.election, "handle_vote_request",
                self._reject_vote(raft.core.election.handle_vote_request),
            ),
            "overloaded": (Replica, "propose", self._reject_proposal(Replica.propose)),
            # disks and processes
            "a sync is late": (SimDisk, "_start_sync", self._delay_sync(SimDisk._start_sync)),
            "crash before a sync": (SimDisk, "sync", self._crash_at_sync(SimDisk.sync)),
            "crash before an apply": (
                Host, "_apply_turn", self._crash_before_apply(Host._apply_turn)
            ),
            "crash after an apply": (Replica, "apply", self._crash_after_apply(Replica.apply)),
            # replies
            "the answer is lost": (_Call, "respond", self._drop_reply(_Call.respond)),
            "ask somebody else": (
                GroupServer, "handle_frame", self._redirect(GroupServer.handle_frame)
            ),
            "no chunk yet": (TransferSource, "pull", self._withhold_chunk(TransferSource.pull)),
            "not settled yet": (
                GroupServer, "report_takeover", self._deny_settled(GroupServer.report_takeover)
            ),
            # shard migration and configurations
            "a step twice": (
                MigrationDriver, "_propose", self._step_twice(MigrationDriver._propose)
            ),
            "news passed over": (
                ConfigFeed, "_update_view", self._skip_config(ConfigFeed._update_view)
            ),
            "anybody asked first": (
                ControllerClient, "_call_with_retries",
                self._forget_leader(ControllerClient._call_with_retries),
            ),
        }  # fmt: skip

    # Consensus

    def _short_batch(self, original: Callable[..., tuple[Entry, ...]]) -> object:
        def entries(replication: Replication, lo: Index) -> tuple[Entry, ...]:
            found = original(replication, lo)
            return found[:1] if self.fires("a short batch") else found

        return entries

    def _send_twice(self, original: Callable[..., None]) -> object:
        def post(sender: FrameSender, address: str, envelope: Envelope) -> None:
            original(sender, address, envelope)
            if self.fires("a message twice"):
                original(sender, address, envelope)

        return post

    def _force_snapshot(self, original: Callable[..., EntryId | None]) -> object:
        def id_before(replication: Replication, progress: Progress) -> EntryId | None:
            probing = progress.state is ProgressState.PROBE
            # A log is compacted only up to the applied index, so a leader that has applied nothing
            # never needs to send a snapshot.
            some = replication._state.applied > 0
            if probing and some and self.fires("a snapshot instead of the log"):
                progress.become_snapshot()
                replication._state.send_snapshot.append(progress.id)
                return None
            return original(replication, progress)

        return id_before

    def _force_compaction(self, original: Callable[..., bool]) -> object:
        def log_is_long(host: Host, replica: Replica) -> bool:
            runs = replica.stop_reason is None
            return original(host, replica) or (runs and self.fires("compact now"))

        return log_is_long

    def _apply_one_entry(self, original: Callable[[Replica], None]) -> object:
        def apply_some(replica: Replica) -> None:
            limit = raft.host.replica.APPLY_ENTRIES_MAX
            if self.fires("apply one entry only"):
                vars(raft.host.replica)["APPLY_ENTRIES_MAX"] = 1
            try:
                original(replica)
            finally:
                vars(raft.host.replica)["APPLY_ENTRIES_MAX"] = limit

        return apply_some

    def _step_down(self, original: Callable[..., None]) -> object:
        def timeout(leader: Leader, now: float) -> None:
            original(leader, now)
            if leader.step_down_reason is None and self.fires("a leader steps down"):
                leader.step_down_reason = "a fault point"

        return timeout

    def _align_timers(self, original: Callable[[State, float], None]) -> object:
        """Round election deadlines up to a grid, so that several nodes campaign at once."""

        def restart(state: State, now: float) -> None:
            original(state, now)
            if self.fires("timers ring together"):
                grid = state.config.election_seconds_max
                state.election_deadline = ceil(state.election_deadline / grid) * grid

        return restart

    def _reject_vote(self, original: Callable[..., None]) -> object:
        def answer(state: State, request: RequestVote, now: float) -> None:
            if self.fires("a vote is refused"):
                raft.core.election.reject_vote_request(state, request)
            else:
                original(state, request, now)

        return answer

    def _reject_proposal(self, original: Callable[..., EntryId | None]) -> object:
        def propose(replica: Replica, data: bytes) -> EntryId | None:
            if replica.is_leader and self.fires("overloaded"):
                raise Overloaded("a fault point")
            return original(replica, data)

        return propose

    # Disks and processes

    def _delay_sync(self, original: Callable[[SimDisk], None]) -> object:
        def begin(disk: SimDisk) -> None:
            if self.fires("a sync is late"):
                late = self._rng.uniform(0, LATE_SECONDS_MAX)
                asyncio.get_running_loop().call_later(late, original, disk)
            else:
                original(disk)

        return begin

    def _crash_at_sync(self, original: Callable[..., object]) -> object:
        def sync(disk: SimDisk, batch: Sequence[tuple[bytes, bytes | None]]) -> object:
            if self.fires("crash before a sync"):
                self._crash(lambda node: node.drive is disk._drive)
            return original(disk, batch)

        return sync

    def _crash_before_apply(self, original: Callable[[Host], None]) -> object:
        def apply_turn(host: Host) -> None:
            if self.fires("crash before an apply"):
                self._crash(lambda node: node.host is host)
            else:
                original(host)

        return apply_turn

    def _crash_after_apply(self, original: Callable[[Replica], None]) -> object:
        def apply(replica: Replica) -> None:
            original(replica)
            if self.fires("crash after an apply"):
                self._crash(
                    lambda node: node.host is not None and replica in node.host.replicas.values()
                )

        return apply

    def _crash(self, matches: Callable[[SimNode], bool]) -> None:
        for node in self._cluster.nodes.values():
            if matches(node):
                asyncio.get_running_loop().call_soon(self._crash_and_restart, node)

    def _crash_and_restart(self, node: SimNode) -> None:
        node.crash()
        asyncio.get_running_loop().call_later(self._rng.uniform(0, 1.0), self._restart, node)

    def _restart(self, node: SimNode) -> None:
        if self.on and not node.alive and not node.condemned:
            self._starting.append(asyncio.ensure_future(node.start()))

    # Replies

    def _drop_reply(self, original: Callable[..., None]) -> object:
        def respond(call: _Call, outcome: Any) -> None:
            if self.fires("the answer is lost"):
                assert call._server is not None
                call._server.remove_incoming(call)
            else:
                original(call, outcome)

        return respond

    def _redirect(self, original: Callable[..., Any]) -> object:
        async def answer(server: GroupServer, frame: Frame, **options: Any) -> Reply:
            if self.fires("ask somebody else"):
                return Reply(Status.NOT_LEADER, server.machine.config_number, server.leader())
            reply: Reply = await original(server, frame, **options)
            return reply

        return answer

    def _withhold_chunk(self, original: Callable[..., Any]) -> object:
        async def pull(source: TransferSource, request: PullRequest) -> PullReply:
            if self.fires("no chunk yet"):
                return PullReply(code=Code.TRANSFER_MISMATCH)
            reply: PullReply = await original(source, request)
            return reply

        return pull

    def _deny_settled(self, original: Callable[..., TakeoverReply]) -> object:
        def settled(server: GroupServer, request: TakeoverRequest) -> TakeoverReply:
            reply = original(server, request)
            return reply._replace(taken_over=False) if self.fires("not settled yet") else reply

        return settled

    # Shard migration and configurations

    def _step_twice(self, original: Callable[..., Any]) -> object:
        async def propose(driver: MigrationDriver, command: bytes) -> bool:
            if self.fires("a step twice"):
                await original(driver, command)
            done: bool = await original(driver, command)
            return done

        return propose

    def _skip_config(self, original: Callable[..., bool]) -> object:
        def adopt(feed: ConfigFeed, view: View) -> bool:
            return not self.fires("news passed over") and original(feed, view)

        return adopt

    def _forget_leader(self, original: Callable[..., Any]) -> object:
        async def ask(client: ControllerClient, *args: Any, **named: Any) -> Any:
            if self.fires("anybody asked first"):
                client._leader = None
            return await original(client, *args, **named)

        return ask
