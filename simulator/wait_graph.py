"""Deadlock detection for shard migrations, using a wait-for graph (L12).

For each migrating shard, a group waits for one other group: the destination waits for the source to
release the shard, and the source waits for the destination to install it. If that peer has not yet
reached the same configuration, it must finish its own migrations first. This is an edge in the
graph, and the edges must never form a cycle. They cannot as long as every edge points to a group on
an older configuration. The graph is checked after every configuration and migration step.

In addition, a group must serve any request that its applied state can satisfy, regardless of what
it is waiting for. Otherwise, two groups that swap shards would deadlock (safeguard F21).
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from raft.types import GroupId
from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.types import Code
from shardkv.group.server.group import GroupServer
from shardkv.group.server.transfer_source import TransferSource
from shardkv.group.statemachine.epochs import is_renewed
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import ShardRecord
from shardkv.protocol.migration import PullReply, PullRequest, TakeoverReply, TakeoverRequest
from simulator.observer import Observer

_OUTGOING = (Phase.MOVING, Phase.LEAVING)


class Wait(NamedTuple):
    """The peer and configuration that one shard's migration is waiting for."""

    shard: ShardId
    number: ConfigNumber
    phase: Phase
    peer: GroupId


class WaitGraph:
    """The wait-for graph of all groups in a store, based on their canonical state."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer
        self._numbers: dict[GroupId, ConfigNumber] = {}
        self._waits: dict[GroupId, tuple[Wait, ...]] = {}

    def update(
        self,
        gid: GroupId,
        number: ConfigNumber,
        unsettled: tuple[tuple[ShardId, ShardRecord], ...],
    ) -> None:
        """Update and check the graph after a group applies a configuration or a migration step."""
        waits = tuple([Wait(s, r.number, r.phase, r.peer) for s, r in unsettled])
        if self._numbers.get(gid) == number and self._waits.get(gid) == waits:
            return
        self._numbers[gid], self._waits[gid] = number, waits
        for wait in waits:
            if wait.peer in (GroupId(0), gid):
                self._observer.fail("L12", f"group {gid} is waiting for an invalid peer: {wait}")
        cycle = self.find_cycle(gid)
        if cycle:
            edges = ", ".join(
                f"group {one} (configuration {self._numbers.get(one, 0)}) waits for "
                f"{self._waits[one]}"
                for one in cycle
            )
            self._observer.fail("L12", f"groups are waiting in a cycle: {edges}")

    def waits_for(self, gid: GroupId) -> list[GroupId]:
        """Return the sorted IDs of the peers that must reach a later configuration first."""
        numbers = self._numbers
        behind = {w.peer for w in self._waits.get(gid, ()) if numbers.get(w.peer, 0) < w.number}
        return sorted(behind)

    def find_cycle(self, gid: GroupId) -> list[GroupId]:
        """Return a cycle that includes the group, or an empty list if there is none."""
        path: list[GroupId] = []
        seen: dict[GroupId, None] = {}

        def leads_back(one: GroupId) -> bool:
            path.append(one)
            for other in self.waits_for(one):
                if other == gid:
                    return True
                if other not in seen:
                    seen[other] = None
                    if leads_back(other):
                        return True
            path.pop()
            return False

        return path if leads_back(gid) else []

    # Requests that a group could have served

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Check the groups' responses to each other for the duration of a run."""
        pull, settled = TransferSource.pull, GroupServer.report_takeover
        setattr(TransferSource, "pull", self._wrap_pull(pull))  # noqa: B010 - mypy lets no method be set
        setattr(GroupServer, "report_takeover", self._wrap_settled(settled))  # noqa: B010
        try:
            yield
        finally:
            setattr(TransferSource, "pull", pull)  # noqa: B010
            setattr(GroupServer, "report_takeover", settled)  # noqa: B010

    def _wrap_pull(self, original: Callable[..., Awaitable[PullReply]]) -> object:
        async def pull(source: TransferSource, request: PullRequest) -> PullReply:
            could = _can_serve_pull(source, request)
            reply = await original(source, request)
            record = source.machine.record(request.shard)
            if could and _can_serve_pull(source, request) and not _serves_pull(reply, record):
                self._fail_unserved(source, request, f"replied {reply}")
            return reply

        return pull

    def _wrap_settled(self, original: Callable[..., TakeoverReply]) -> object:
        def settled(server: GroupServer, request: TakeoverRequest) -> TakeoverReply:
            reply = original(server, request)
            record = server.machine.record(request.shard)
            serves = record.phase is Phase.SERVING and record.number >= request.number
            if serves and server.has_current_uuid and not reply.taken_over:
                self._fail_unserved(server, request, "replied that it does not have the shard")
            return reply

        return settled

    def _fail_unserved(
        self,
        source: TransferSource | GroupServer,
        request: PullRequest | TakeoverRequest,
        what: str,
    ) -> None:
        record = source.machine.record(request.shard)
        self._observer.fail(
            "L12",
            f"group {source.machine.gid} received {request} and {what}, although its shard "
            f"record is {record}",
        )


def _can_serve_pull(source: TransferSource, request: PullRequest) -> bool:
    """Return whether the source's applied state has the shard outgoing in that configuration.

    In a recovered group, the transfer must also have been renewed (`transitions.renew`).
    """
    if source.rsm.stop_reason is not None or request.shard >= source.machine.nshards:
        return False
    record = source.machine.record(request.shard)
    return (
        record.phase in _OUTGOING
        and record.number == request.number
        and record.transfer_id >= request.transfer_id
        and (source.machine.is_named or is_renewed(record.transfer_id))
    )


def _serves_pull(reply: PullReply, record: ShardRecord) -> bool:
    """Return whether a reply serves the pull.

    A shard that still accepts writes may have nothing new to send, but a frozen one must report its
    end.
    """
    return reply.code is Code.OK and (reply.end is not None or record.phase is not Phase.LEAVING)
