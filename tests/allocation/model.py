"""A model of everything below the allocator: disks, peer links, Raft groups and migrations.

The controller's state machine and the membership transitions are the production ones. Raft itself
is reduced to these rules:

- A group has one membership. Its leader is an up-to-date voter that is connected to a quorum.
- A change commits at once on the up-to-date replicas that are connected to the leader, provided
  that they form a quorum. Other connected replicas catch up at a fixed byte rate.
- A group applies configurations in order, each after the previous one's shards have moved.
- Receivers stop where the production rules say: `catch_up_headroom` and `ImportBudget`.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from math import inf
from random import Random
from typing import Final

from raft.core.membership import enter_joint, is_change_in_progress, leave_joint, members
from raft.host import catch_up_guard
from raft.types import GroupId, Index, Member, Membership, NodeId, ReplicaId
from shardctrler.commands import (
    Change,
    Code,
    CommandResult,
    OpenSession,
    RegisterNode,
    Request,
    UpdateMembers,
    encode_command,
)
from shardctrler.machine import ControllerMachine
from shardctrler.types import CONTROLLER, GroupMember, NodeAddresses, ShardConfig, View
from shardkv.group.migration.reserve import ImportBudget
from shardkv.protocol.placement import Volume
from tests.support.memory_rows import MemoryRows

TICK_SECONDS: Final = 0.5
ELECTION_SECONDS: Final = 1.0
REMOVAL_SECONDS: Final = 1.5
"""How long a node keeps a replica that its group has removed."""
COMPACTION_SECONDS: Final = 6.0
"""How long deleted and temporary bytes keep their space."""
TEMPORARY_SHARE: Final = 0.25
"""The temporary space that copying takes, as a fraction of the bytes copied."""
WATERMARK: Final = 0.05
RESUME_WATERMARK: Final = 0.06
ENTRIES_PER_CHANGE: Final = 2000
"""Each change stands for this many log entries, so that a replica that missed it counts as late."""


@dataclass(eq=False)
class Disk:
    """A file system, which several nodes may share. All sizes are in bytes."""

    name: str
    total: int
    other: int  # the files of other programs
    data: int = 0
    garbage: list[tuple[float, int]] = field(default_factory=list)  # (time of release, bytes)
    is_low: bool = False  # Its nodes reject client writes.
    disturbed_at: float = -inf  # when another program or an operator's command last took space
    was_filled: bool = False  # by another program

    @property
    def free(self) -> int:
        return max(0, self.total - self.other - self.data - sum(n for _, n in self.garbage))

    @property
    def reserved(self) -> int:
        return int(self.total * WATERMARK)

    @property
    def resumes_at(self) -> int:
        return int(self.total * RESUME_WATERMARK)


@dataclass(eq=False)
class Node:
    name: str
    disk: Disk
    zone: str
    cpu_quota: float
    is_up: bool = False
    changed_at: float = -inf  # when it last started or stopped
    is_silent: bool = False  # While it is down, calls time out instead of failing at once.
    awaits_space: bool = False  # It exited on a full disk, and restarts once there is space.
    is_new: bool = True
    boot: int = 0
    view: View | None = None
    replicas: dict[int, "Replica"] = field(default_factory=dict)
    dropped: set[int] = field(default_factory=set)


@dataclass(eq=False)
class Replica:
    group: "Group"
    node: Node
    id: int
    membership: Membership = Membership()  # noqa: RUF009  (a value)
    index: int = 0
    stored: int = 0
    leader: str = ""  # the leader with which it is in contact
    current_at: float = -inf  # when it was last up to date and in contact
    removed_at: float = inf
    has_held_shards: bool = False
    received: int = 0  # the bytes of the current catch-up
    stopped_at: float = inf  # when that ran out of space


@dataclass(eq=False)
class Group:
    gid: int
    uuid: bytes
    membership: Membership
    membership_at: int = 0
    index: int = 0
    term: int = 1
    leader: Node | None = None
    led_at: float = 0.0  # when it last had a leader
    contact: dict[int, float] = field(default_factory=dict)  # each member's last response
    config: int = 0
    shards: set[int] = field(default_factory=set)  # including the outgoing ones
    outgoing: set[int] = field(default_factory=set)
    incoming: dict[int, int] = field(default_factory=dict)  # the bytes received of each shard
    budget: ImportBudget = field(default_factory=lambda: ImportBudget(0))

    @property
    def voters(self) -> list[str]:
        return [member.node for member in self.membership.voters]

    @property
    def members(self) -> list[str]:
        return [member.node for member in _members(self.membership)]


class Cluster:
    """The true state of a cluster, which `tick` advances.

    Args:
        sizes: The bytes of each shard.
        loads: The operations per second of each shard.
        copy_rate: The bytes per second at which a replica catches up or a group receives shards.

    Attributes:
        blocked: Since when a node cannot connect to another's peer port. The first name is "*" if
            the second node has registered a wrong peer address.
        estimate: The factor by which reported sizes are wrong.
        moved_at: When data, a membership or a leadership was last moved on purpose.
        on_moment: Called with a moment at which a fault can strike, and the node concerned.
    """

    def __init__(
        self, sizes: Sequence[int], loads: Sequence[float], copy_rate: float, rng: Random
    ) -> None:
        self.sizes, self.loads, self.rng = sizes, loads, rng
        self.now = self.moved_at = 0.0
        self.estimate = 1.0
        self.nodes: dict[str, Node] = {}
        self.groups: dict[bytes, Group] = {}
        self.blocked: dict[tuple[str, str], float] = {}
        self.on_moment: Callable[[str, Node], None] = lambda moment, node: None
        self._bytes_per_tick = int(copy_rate * TICK_SECONDS) + 1
        self.machine, self._rows = ControllerMachine(len(sizes)), MemoryRows()
        self.machine.reload(self._rows)
        self.configs: list[ShardConfig] = [self.view.config]
        self._session, self._seq = self.apply(encode_command(OpenSession())).details[0], 0

    # The controller

    @property
    def view(self) -> View:
        return self.machine.view

    @property
    def controller(self) -> Group:
        return next(iter(self.groups.values()))

    def apply(self, command: bytes) -> CommandResult:
        result = self.machine.apply(Index(1), command, self._rows)
        if self.view.config.number == len(self.configs):
            self.configs.append(self.view.config)
            self.moved_at = self.now
        return result

    def submit(self, change: Change) -> None:
        """Apply a change that cannot be rejected."""
        self._seq += 1
        request = Request(self._session, self._seq, self._seq, change, None)
        result = self.apply(encode_command(request))
        assert result.code is Code.OK, (change, result)

    def register(self, node: Node) -> None:
        addresses = NodeAddresses(node.name, peer_address(node.name))
        self.submit(RegisterNode(NodeId(node.name), addresses))

    def joined(self, gid: int) -> Group:
        return self.groups[self.view.directory.groups[GroupId(gid)].uuid]

    def serving(self) -> list[Group]:
        """Return the controller's group and the groups of the newest configuration."""
        return [self.controller, *map(self.joined, self.view.config.groups)]

    # Queries

    def disks(self) -> list[Disk]:
        return list(dict.fromkeys(node.disk for node in self.nodes.values()))

    def blocked_since(self, source: str, to: str) -> float:
        """Return since when `source` cannot connect to the peer port of `to`, or infinity."""
        if source == to:
            return inf
        return min(self.blocked.get((source, to), inf), self.blocked.get(("*", to), inf))

    def are_linked(self, one: str, other: str) -> bool:
        """Return whether Raft works between two nodes, which takes a connection each way."""
        if not self.blocked:
            return True
        return self.blocked_since(one, other) == self.blocked_since(other, one) == inf

    def size_of(self, group: Group) -> int:
        return sum([self.sizes[shard] for shard in group.shards]) + sum(group.incoming.values())

    def replica_of(self, group: Group, member: Member) -> Replica | None:
        replica = self.nodes[member.node].replicas.get(group.gid)
        return replica if replica and (replica.group, replica.id) == (group, member.id) else None

    def reachable(self, group: Group, source: Node) -> list[Replica]:
        """Return the running replicas of a group's members that are connected to `source`."""
        return [
            replica
            for member in _members(group.membership)
            if (replica := self.replica_of(group, member))
            and replica.node.is_up
            and self.are_linked(source.name, member.node)
        ]

    def can_commit(self, group: Group) -> bool:
        return _is_quorum(group, self._up_to_date(group))

    def _up_to_date(self, group: Group) -> list[Replica]:
        if group.leader is None or not group.leader.is_up:
            return []
        return [one for one in self.reachable(group, group.leader) if one.index == group.index]

    # Changes

    def create_group(self, gid: int, node: Node) -> Group:
        founder = Member(ReplicaId(1), NodeId(node.name), peer_address(node.name))
        membership = Membership(voters=(founder,), next_id=ReplicaId(2))
        group = Group(gid, self.rng.randbytes(16), membership, leader=node, led_at=self.now)
        self.groups[group.uuid] = group
        self.create_replica(group, node, founder.id)
        self.set_membership(group, membership)
        return group

    def create_replica(self, group: Group, node: Node, id: int) -> None:
        node.replicas[group.gid], node.is_new = Replica(group, node, id), False
        self.moved_at = self.now

    def load_initial_shards(self, group: Group) -> None:
        group.config, group.shards = 1, set(self.configs[1].shards_of(GroupId(group.gid)))
        self._commit(group, self._up_to_date(group))
        for disk in self.disks():
            disk.garbage.clear()

    def delete_replica(self, replica: Replica) -> None:
        self._resize(replica, 0)
        del replica.node.replicas[replica.group.gid]
        replica.node.dropped.add(replica.group.gid)

    def set_membership(self, group: Group, membership: Membership) -> None:
        followers = self._up_to_date(group)
        group.membership, group.membership_at = membership, group.index + ENTRIES_PER_CHANGE
        group.contact = {id: group.contact.get(id, self.now) for id in members(membership)}
        self._commit(group, followers)

    def set_leader(self, group: Group, node: Node | None) -> None:
        group.leader, group.term = node, group.term + 1
        group.contact = dict.fromkeys(group.contact, self.now)

    def _commit(self, group: Group, followers: Iterable[Replica]) -> None:
        group.index, self.moved_at = group.index + ENTRIES_PER_CHANGE, self.now
        size = self.size_of(group)
        for replica in followers:
            self._resize(replica, size)
            replica.index, replica.membership = group.index, group.membership

    def _resize(self, replica: Replica, size: int) -> None:
        disk, added = replica.node.disk, size - replica.stored
        if added:
            garbage = int(added * TEMPORARY_SHARE) if added > 0 else -added
            disk.garbage.append((self.now + COMPACTION_SECONDS, garbage))
            disk.data, replica.stored, self.moved_at = disk.data + added, size, self.now
            replica.has_held_shards = True

    # Time

    def tick(self, now: float) -> None:
        self.now = now
        for node in self.nodes.values():
            for replica in node.replicas.values():
                replica.leader = ""
        for group in list(self.groups.values()):
            self._elect(group)
            self._replicate(group)
            if is_change_in_progress(group.membership) and self.can_commit(group):
                self._advance_membership(group)
            is_behind = group.gid != CONTROLLER and group.config + 1 < len(self.configs)
            if (is_behind or group.incoming) and self.can_commit(group):
                self._migrate(group)
        for disk in self.disks():
            disk.garbage = [item for item in disk.garbage if item[0] > now]
            disk.is_low = disk.free < disk.total * (RESUME_WATERMARK if disk.is_low else WATERMARK)
        for node in self.nodes.values():
            if node.is_up:
                if self.controller.leader is not None:
                    self._sync_directory(node)
                self._delete_obsolete_replicas(node)

    def _elect(self, group: Group) -> None:
        def can_lead(node: Node) -> bool:
            replicas = self.reachable(group, node)
            is_current = any(one.node is node and one.index == group.index for one in replicas)
            return is_current and _is_quorum(group, replicas)

        leader, voters = group.leader, (*group.membership.voters, *group.membership.outgoing)
        if leader and not (any(one.node == leader.name for one in voters) and can_lead(leader)):
            self.set_leader(group, None)
        if group.leader is None and self.now - group.led_at >= ELECTION_SECONDS:
            nodes = [self.nodes[member.node] for member in voters]
            if candidates := [node for node in nodes if can_lead(node)]:
                self.set_leader(group, self.rng.choice(candidates))
        if group.leader is not None:
            group.led_at = self.now

    def _replicate(self, group: Group) -> None:
        leader = group.leader
        for replica in self.reachable(group, leader) if leader else ():
            assert leader is not None
            group.contact[replica.id], replica.leader = self.now, leader.name
            if replica.index != group.index:
                size = self.size_of(group)
                self._catch_up(replica, min(size - replica.stored, self._bytes_per_tick))
                if replica.stored < size:
                    self.on_moment("during catch-up", replica.node)
                    continue
                replica.index, replica.membership = group.index, group.membership
            replica.current_at, replica.received, replica.stopped_at = self.now, 0, inf

    def _catch_up(self, replica: Replica, size: int) -> None:
        disk = replica.node.disk
        headroom = catch_up_guard.catch_up_headroom(disk.total, replica.received + max(0, size))
        fits = max(0, int((disk.free - headroom) / (1 + TEMPORARY_SHARE)))
        if size <= fits:
            replica.stopped_at = inf
        else:
            size, replica.stopped_at = fits, min(replica.stopped_at, self.now)
        replica.received += max(0, size)
        self._resize(replica, replica.stored + size)

    def _import_allowance(self, group: Group, wanted: int) -> int:
        """Return how much of `wanted` a group pulls before its budget stops it."""
        if group.budget.number != group.config:
            group.budget = ImportBudget(group.config)
        disks = {r.node.name: r.node.disk for r in self._up_to_date(group)}
        free, budget, pulled = {disk: disk.free for disk in disks.values()}, group.budget, 0
        while pulled < wanted:
            if not budget.bytes_left:
                volumes = {n: Volume("", free[d], d.total, d.resumes_at) for n, d in disks.items()}
                budget.renew(volumes, self.now, may_use_reserve=False)
            if not (step := min(budget.bytes_left, wanted - pulled)):
                break
            budget.charge(step)
            pulled += step
            for disk in disks.values():
                free[disk] -= int(step * (1 + TEMPORARY_SHARE))
        return pulled

    def _advance_membership(self, group: Group) -> None:
        membership = group.membership
        if membership.outgoing:
            self.set_membership(group, leave_joint(membership))
        elif membership.promote:
            caught_up = {replica.id for replica in self._up_to_date(group)}
            if caught_up.issuperset(membership.promote):
                self.set_membership(group, enter_joint(membership))

    def _migrate(self, group: Group) -> None:
        while not (group.incoming or group.outgoing) and group.config + 1 < len(self.configs):
            if self.controller.leader is None:
                return
            group.config += 1
            config = self.configs[group.config]
            info = config.groups.get(GroupId(group.gid))
            owned = config.shards_of(GroupId(group.gid)) if info and info.uuid == group.uuid else ()
            group.outgoing = group.shards.difference(owned)
            group.incoming = {shard: 0 for shard in owned if shard not in group.shards}
        assert group.leader is not None
        if not group.incoming or group.leader.disk.is_low:
            return
        left = sum([self.sizes[shard] - received for shard, received in group.incoming.items()])
        budget = allowed = self._import_allowance(group, min(left, self._bytes_per_tick))
        for shard, received in list(group.incoming.items()):
            source = self.joined(self.configs[group.config].previous[shard])
            if not budget or source.config != group.config or not self.can_commit(source):
                continue
            copied = min(budget, self.sizes[shard] - received)
            budget, group.incoming[shard] = budget - copied, received + copied
            if group.incoming[shard] == self.sizes[shard]:
                del group.incoming[shard]
                group.shards.add(shard)
                source.shards.remove(shard)
                source.outgoing.remove(shard)
                self._commit(source, self._up_to_date(source))
        if budget < allowed:
            self._commit(group, self._up_to_date(group))
            self.on_moment("during migration", self.nodes[self.rng.choice(group.voters)])

    def _sync_directory(self, node: Node) -> None:
        """Register the node, report the voters of the groups that it leads, and update its view."""
        if node.name not in self.view.directory.nodes:
            self.register(node)
        for group in [one.group for one in node.replicas.values() if one.group.leader is node]:
            known = self.view.directory.groups.get(GroupId(group.gid))
            if known and known.uuid == group.uuid and known.version < group.membership_at:
                voters = directory_members(group)
                if set(voters) != set(known.members):
                    self.submit(UpdateMembers(GroupId(group.gid), group.membership_at, voters))
        node.view = self.view

    def _delete_obsolete_replicas(self, node: Node) -> None:
        for replica in list(node.replicas.values()):
            group = replica.group
            if replica.id not in group.contact and group.leader is not None:
                replica.removed_at = min(replica.removed_at, self.now)
            is_unused = node.view is not None and node.view.directory.is_discarded(group.gid)
            is_unused &= not replica.has_held_shards
            if is_unused or self.now - replica.removed_at >= REMOVAL_SECONDS:
                self.delete_replica(replica)
                if group.leader is node:
                    self.set_leader(group, None)


def peer_address(node: str) -> str:
    """Return a node's peer address. Its client address is its name."""
    return f"{node}:peer"


def directory_members(group: Group) -> tuple[GroupMember, ...]:
    return tuple([GroupMember(NodeId(node), node) for node in group.voters])


@lru_cache(maxsize=256)
def _members(membership: Membership) -> tuple[Member, ...]:
    return tuple(members(membership).values())


def _is_quorum(group: Group, replicas: Iterable[Replica]) -> bool:
    ids = {replica.id for replica in replicas}
    return all(
        2 * sum([member.id in ids for member in voters]) > len(voters)
        for voters in (group.membership.voters, group.membership.outgoing)
        if voters
    )
