"""The leader's side of `consistency="all"`: waiting until the voters have stored a write.

The write itself is an ordinary one. After it is acknowledged, the client asks the leader of its
shard to wait (`protocol/replica_waits.py`). Other writes and the Raft core are not involved.

**Invariant.** A voter whose reported match index is at least the reported log index has, on disk,
every write to the served shards that was acknowledged before the request arrived:

1. After a read barrier, the applied state of a served shard includes all of these writes, even if
   another group accepted them (S1, S3). The state results from the log up to the applied index,
   because a shard transfer also passes through the destination's log.
2. A follower acknowledges an index only when it is durable (`raft/host/replica.py`). The index is
   committed, so no later leader replaces it.

**Which voters are awaited.** By default, all are. If `write_quorum` lowers the number, the others
are awaited only while they are in sync, as in Kafka: they have responded within the election
timeout and lag by less than `LAG_SECONDS_MAX`. A node that is down, has a hung disk or is catching
up then delays writes once, not for as long as the problem lasts. Time affects only this choice,
never the invariant.
"""

import asyncio
from collections import deque
from collections.abc import Iterator
from itertools import count
from typing import Final

from labrpc.backoff import exponential_delay
from labrpc.transport import Transport
from raft.errors import RaftError
from raft.types import GroupUuid
from shardkv.group.server.group import GroupServer
from shardkv.group.server.service import StoreService, decode_or_refuse
from shardkv.protocol.kv import Status
from shardkv.protocol.replica_waits import (
    WAIT_FOR_REPLICAS,
    ReplicaReport,
    Voter,
    WaitRequest,
    decode_wait,
    encode_report,
)

LAG_SECONDS_MAX: Final = 5.0
"""A voter that lacks an index this long after it was first awaited is no longer in sync.

This is half of the clients' default timeout, so one hung disk does not make their writes fail.
"""
SAMPLE_SECONDS: Final = 0.1
POLL_SECONDS_MIN: Final = 0.0005
POLL_SECONDS_MAX: Final = 0.02
"""Bounds of the pause between two looks at the followers' progress.

Polling keeps a notification off the path of every acknowledgment. The first look usually suffices,
because the followers store the write while the read barrier runs.
"""


class AwaitedIndexes:
    """A sample of the indexes that clients have recently awaited, under one leader."""

    def __init__(self, term: int) -> None:
        self.term = term
        self._recent: deque[tuple[float, int]] = deque()
        self._overdue = 0

    def add(self, now: float, index: int) -> None:
        if not self._recent or now - self._recent[-1][0] >= SAMPLE_SECONDS:
            self._recent.append((now, index))

    def overdue(self, now: float) -> int:
        """Return the highest index that was awaited at least `LAG_SECONDS_MAX` ago, or 0."""
        while self._recent and now - self._recent[0][0] >= LAG_SECONDS_MAX:
            _, self._overdue = self._recent.popleft()
        return self._overdue


class ReplicaWaitService:
    """Serves the waits for all groups that a node leads.

    Args:
        write_quorum: How many voters must have a write even if fewer are in sync. 0 means all.
    """

    def __init__(self, transport: Transport, service: StoreService, write_quorum: int) -> None:
        self._service = service
        self._write_quorum = write_quorum
        self._loop = asyncio.get_running_loop()
        self._awaited: dict[tuple[int, GroupUuid], AwaitedIndexes] = {}
        transport.serve(WAIT_FOR_REPLICAS, self.handle)

    async def handle(self, body: bytes) -> bytes:
        request = decode_or_refuse(decode_wait, body)
        server = self._service.groups.get(request.gid)
        if server is None:
            return encode_report(ReplicaReport(Status.NO_SUCH_GROUP))
        report = await self._wait(server, request)
        if report is None:
            leader = server.leader()
            report = ReplicaReport(Status.NOT_LEADER, leader.address if leader else "")
        return encode_report(report)

    async def _wait(self, server: GroupServer, request: WaitRequest) -> ReplicaReport | None:
        """Return the report, or None if this replica is not the leader throughout the wait."""
        replica = server.replica
        until = self._loop.time() + request.wait_ms / 1000
        if not replica.is_leader:
            return None
        server.refresh_config(request.config_number)
        term = replica.core.term
        try:
            await server.rsm.read()
        except RaftError:
            return None
        index = replica.applied
        rejections = tuple(map(server.machine.refusal_for, request.shards))
        group = request.gid, replica.record.uuid  # a recovered group has a new log
        awaited = self._awaited.get(group)
        # A new leader relearns the match indexes, so the followers would all seem to lag.
        if awaited is None or awaited.term < term:
            awaited = self._awaited[group] = AwaitedIndexes(term)
        awaited.add(self._loop.time(), index)
        polls = count()
        while replica.is_leader and replica.core.term == term:
            now = self._loop.time()
            voters = tuple(_voters(server, now, awaited.overdue(now)))
            quorum = self._write_quorum or len(voters)
            report = ReplicaReport(Status.ANSWERED, "", index, quorum, voters, rejections)
            if report.confirmed(index) >= report.required(index) or all(rejections) or now >= until:
                return report
            pause = exponential_delay(next(polls), POLL_SECONDS_MIN, POLL_SECONDS_MAX)
            await asyncio.sleep(max(POLL_SECONDS_MIN, min(pause, until - now)))
        return None


def _voters(server: GroupServer, now: float, overdue: int) -> Iterator[Voter]:
    """Yield the voters of the latest membership. Those that are being removed do not count."""
    core = server.replica.core
    for member in core.membership.voters:
        if member.id == core.id:
            yield Voter(member.node, core.log.durable, 0, True)
            continue
        progress = core.progress[member.id]
        match = 0 if progress.lost_data else progress.match
        silent = max(0.0, now - progress.last_contact)
        is_in_sync = silent < core.config.election_seconds_max and match >= overdue
        yield Voter(member.node, match, int(silent * 1000), is_in_sync)
