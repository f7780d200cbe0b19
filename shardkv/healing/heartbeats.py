"""Tells the controller's leader how this node and the groups that it leads are
(`shardkv/protocol/admin.py`)."""

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

from labrpc.transport import Transport
from raft.core.membership import members
from raft.host.host import Host
from raft.host.replica import Replica
from raft.types import NO_REPLICA, Member
from shardkv.protocol.admin import (
    BEAT,
    BEAT_2,
    Beat,
    Follower,
    FullBeat,
    LedGroup,
    MemberStatus,
    Nothing,
    Work,
    rpc_handler,
)

SLOW_DISK_SECONDS: Final = 60.0
"""How long a node is handed no leadership after its disk has held up a group that it led."""


REST_SECONDS: Final = 20.0
"""How long a node that was started again is handed no leadership back: what made it end may come
again ..."""
REST_GROWTH: Final = 4
"""... and so many times longer after each further restart, if it comes soon."""
REST_SECONDS_MAX: Final = 1800.0


def restart_backoff_seconds(restarts: int) -> float:
    """For how long a node rests that was started again so many times lately; 0: it was not."""
    if not restarts:
        return 0.0
    return min(REST_SECONDS * REST_GROWTH ** min(restarts - 1, 10), REST_SECONDS_MAX)


class LocalNodeState(NamedTuple):
    """What a node knows of itself besides its replicas."""

    boot: int
    running: bool = True
    roomy: bool = True
    work: Work = Work(0, 0, "", ())
    rested: bool = True
    new: bool = False  # it never held a replica
    location: str = ""
    filled: float = 0.0  # the share of its disk that is taken


def serve_heartbeats(
    transport: Transport,
    host: Host,
    own: Callable[[], LocalNodeState],
    moving: Callable[[int], bool],
) -> None:
    """Answer the controller's leader.

    Args:
        moving: Whether shards of a group come or go.
    """

    async def answer(_: Nothing) -> Beat:
        return make_heartbeat(host, own(), moving)

    async def answer_in_full(_: Nothing) -> FullBeat:
        return full_heartbeat(host, own(), moving)

    transport.serve(BEAT, rpc_handler(Nothing, answer))
    transport.serve(BEAT_2, rpc_handler(Nothing, answer_in_full))


def full_heartbeat(host: Host, own: LocalNodeState, moving: Callable[[int], bool]) -> FullBeat:
    """The same, how busy the node is, and where."""
    filled = round(1000 * own.filled)
    return FullBeat(make_heartbeat(host, own, moving), own.work, int(own.new), own.location, filled)


def make_heartbeat(host: Host, own: LocalNodeState, moving: Callable[[int], bool]) -> Beat:
    """A node's sign of life, from what it knows by itself."""
    now = asyncio.get_running_loop().time()
    replicas = [replica for _, replica in sorted(host.replicas.items())]
    slow_at = max((replica.core.slow_disk_at for replica in replicas), default=float("-inf"))
    return Beat(
        str(host.node),
        own.boot,
        (1 if own.rested else 2) if own.running else 0,
        int(own.roomy),
        int(now - slow_at > SLOW_DISK_SECONDS),
        tuple((replica.gid, replica.id) for replica in replicas),
        tuple(_led(replica, moving(replica.gid), now) for replica in replicas if replica.leads),
    )


def _led(replica: Replica, moving: bool, now: float) -> LedGroup:
    core = replica.core
    membership = core.membership
    settled = core.log.membership_index <= core.commit and core.transfer_target == NO_REPLICA
    nodes = {member.id: str(member.node) for member in members(membership).values()}
    return LedGroup(
        replica.gid,
        replica.record.uuid,
        core.term,
        _members(membership.voters),
        _members(membership.outgoing),
        _members(membership.learners),
        tuple(membership.promote),
        tuple(membership.leaving),
        membership.next_id,
        int(settled),
        int(moving),
        tuple(
            Follower(
                nodes[follower],
                max(0, core.log.last.index - progress.match),
                max(0, int((now - progress.heard) * 1000)),
            )
            for follower, progress in core.progress.items()
            if follower in nodes
        ),
    )


def _members(found: tuple[Member, ...]) -> tuple[MemberStatus, ...]:
    return tuple(MemberStatus(member.id, str(member.node), member.address) for member in found)
