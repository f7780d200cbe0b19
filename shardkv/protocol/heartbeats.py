"""The heartbeat, encoded as in `shardkv.protocol.admin`.

Heartbeats are polled instead of pushed. The controller's leader calls every registered node once
per second, so no other node needs to know the leader, and a single clock measures how long a node
has been unresponsive. The reply also carries everything that self-healing needs for its decisions,
about 100 bytes for each group that the node leads, so an idle cluster needs no other queries. The
cost is 0.5 ms of CPU time per node per second, half of it on the leader.

The alternatives are inadequate. Configuration watches arrive every 2 seconds anyway, but they carry
no group state and clients send them too. Raft heartbeats reach only nodes that share a group.
`admin.status` lists every shard, which takes 1 ms to decode.
"""

from typing import Final, NamedTuple

from shardkv.protocol.admin import MemberStatus
from shardkv.protocol.placement import Volume

EMPTY_VOLUME: Final = Volume("", 1 << 40, 1 << 40, 0)
HEARTBEAT: Final = "admin.beat3"
"""The request is `HeartbeatRequest`, and the reply is `PackedHeartbeat`."""


class HeartbeatRequest(NamedTuple):
    """What the controller's leader tells a node that may become its successor."""

    silent_ms: tuple[tuple[str, int], ...] = ()  # how long each unresponsive node has been so


class Follower(NamedTuple):
    """A member of a group, as seen by its leader."""

    node: str
    lag: int  # entries that it has not acknowledged
    silent_ms: int  # time since its last response


class LedGroup(NamedTuple):
    """The state of a group, reported by the replica that believes it is the leader."""

    gid: int
    uuid: bytes
    term: int
    voters: tuple[MemberStatus, ...]
    outgoing: tuple[MemberStatus, ...]
    learners: tuple[MemberStatus, ...]
    promote: tuple[int, ...]
    leaving: tuple[int, ...]
    next_id: int
    settled: int  # 1 if the membership is committed and no leadership transfer is in progress
    moving: int  # 1 if shards are migrating to or from the group
    followers: tuple[Follower, ...]


class GroupUtilization(NamedTuple):
    """The load that a group puts on the node that leads it."""

    gid: int
    busy: int  # the group's share of `Utilization.busy`, in proportion to its operations


class Utilization(NamedTuple):
    """A node's utilization over the last few seconds, in thousandths.

    A node's capacity is that of one event loop, however many cores its machine has.
    """

    busy: int  # time in which the event loop had work
    waited: int  # the part of `busy` that was spent waiting for a CPU core
    machine: str  # an ID shared by exactly the nodes on one machine; "" if unknown
    groups: tuple[GroupUtilization, ...]


class GroupSize(NamedTuple):
    """The estimated size on disk of a group's replica."""

    gid: int
    shard_bytes: tuple[tuple[int, int], ...]  # (shard, bytes), including migrating shards


class Heartbeat(NamedTuple):
    """The state of a node and of the groups that it leads."""

    node: str
    boot: int = 0  # random ID that changes whenever the process starts
    running: int = 1  # 0 if it is starting or stopping; 2 if it has restarted and must not lead yet
    has_disk_space: int = 1  # 0 if its free disk space is below the watermark
    is_disk_fast: int = 1  # 0 if its disk was recently much slower than a peer's
    replicas: tuple[tuple[int, int], ...] = ()  # (gid, replica ID) of each running replica
    led: tuple[LedGroup, ...] = ()
    work: Utilization = Utilization(0, 0, "", ())
    new: int = 0  # 1 if the node has never held a replica
    location: str = ""  # failure domains from largest to smallest, separated by "/"; "" if not set
    volume: Volume = EMPTY_VOLUME
    sizes: tuple[GroupSize, ...] = ()  # one for each data group that the node leads
    unused: tuple[int, ...] = ()  # the unjoined groups whose local replica has never held a shard

    def pack(self) -> "PackedHeartbeat":
        return PackedHeartbeat((self[:7], *self[7:10], 0), *self[10:])


_Liveness = tuple[str, int, int, int, int, tuple[tuple[int, int], ...], tuple[LedGroup, ...]]


class PackedHeartbeat(NamedTuple):
    """The fields of a `Heartbeat` in order, nested as on the wire. New ones go at the end."""

    head: tuple[_Liveness, Utilization, int, str, int]  # The last item is unused.
    volume: Volume
    sizes: tuple[GroupSize, ...]
    unused: tuple[int, ...]

    def unpack(self) -> Heartbeat:
        return Heartbeat(*self.head[0], *self.head[1:4], *self[1:])
