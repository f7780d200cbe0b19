"""The rules that every automatic step must obey, checked against the model's true state.

This module shares no logic with the planner. A healer is held responsible only for what was already
true `NOTICE_SECONDS` before its last poll, since a fault can strike at any time after that.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import permutations
from math import inf
from typing import Final, NamedTuple

from raft.types import GroupId, Membership
from shardctrler.settings import state_of
from shardctrler.types import RETIRED, ShardConfig, View
from tests.allocation.model import Cluster, Disk, Group, Node
from tests.allocation.network import OPERATOR, Network

NOTICE_SECONDS: Final = 4.0


class Violation(NamedTuple):
    rule: str
    details: str

    def __str__(self) -> str:
        return f"{self.rule}: {self.details}"


TOLERANCE: Final = "an automatic step lowers fault tolerance"
DRAIN: Final = "a drain lowers fault tolerance"
EXIT: Final = "a transfer makes a node exit"
SPACE: Final = "an automatic step fills a disk"
PEERS: Final = "a replica goes to a node that cannot reach its peers"
OUTAGE: Final = "an outage creates a group"
DATA: Final = "a group with shards is discarded"
READY: Final = "a healthy node is not ready"
MOVEMENT: Final = "movement does not stop"
STUCK: Final = "the cluster does not recover by itself"
ADVICE: Final = "the advice does not help"
CRASH: Final = "the run crashes"


class Tolerance(NamedTuple):
    """How many further failures a set of voters survives."""

    nodes: int  # with a quorum
    zones: int  # with a quorum
    disks: int  # with any replica left; counted up to 1


def tolerance(voters: Collection[Node], down: Collection[Node]) -> Tolerance:
    live = [node for node in voters if node not in down]
    spare = len(live) - (len(voters) // 2 + 1)
    sizes = sorted(Counter(node.zone for node in live).values(), reverse=True)
    zones = sum(sum(sizes[:count]) <= spare for count in range(1, len(sizes) + 1))
    return Tolerance(spare, zones, min(1, len(live) - 1))


class StepChecker:
    """Checks each change at the moment at which a node accepts it.

    Attributes:
        violations: The rules broken so far. Raising would only fail one RPC.
        has_lasting_reason: Whether anything but outages has happened since the cluster was at rest.
        commands: The operator's commands that are running.
    """

    def __init__(self, network: Network, probe: Callable[[str], None]) -> None:
        self._network, self._cluster, self._probe = network, network.cluster, probe
        self.violations: list[Violation] = []
        self.has_lasting_reason = True
        self.commands: list[str] = []

    def fail(self, rule: str, details: str) -> None:
        self.violations.append(Violation(rule, details))

    def check_new_group(self, gid: int, node: Node) -> None:
        if self._is_automatic:
            self._probe("a group is created")
            if not self.has_lasting_reason:
                self.fail(OUTAGE, f"group {gid} is created on {node.name}")

    def check_membership_change(self, group: Group, after: Membership) -> None:
        """Check a change before it is applied."""
        cluster, before = self._cluster, group.membership
        added = [str(member.node) for member in after.learners if member.id >= before.next_id]
        staying = [str(member.node) for member in after.voters if member.id not in after.leaving]
        if self._is_automatic or all(command.startswith("drain") for command in self.commands):
            self._check_drain(group, [*staying, *added])
        if not self._is_automatic:
            self._disturb(added)
            return
        if not added and staying == group.voters:
            self._probe("a membership change is canceled")
            return
        future = [*staying, *added]
        what = f"group {group.gid} goes from {_names(group.voters)} to {_names(future)}"
        self._check_links(what, added, future)
        needs = self._bytes_needed(group, cluster.configs)
        self._check_space(what, [cluster.nodes[name].disk for name in added], needs, counted=False)
        if group in cluster.serving():
            leaving = [cluster.nodes[name] for name in group.voters if name not in staying]
            is_drain = any(state_of(cluster.view.directory, n.name).must_be_empty for n in leaving)
            self._probe(_kind_of_change(leaving, is_drain))
            lost = [m.node for m in before.voters if cluster.replica_of(group, m) is None]
            self._check_tolerance(what, group.voters, future, lost)

    def _check_drain(self, group: Group, future: list[str]) -> None:
        """Check that a move off a healthy draining node keeps the group's nominal tolerance."""
        cluster, nodes = self._cluster, self._cluster.nodes
        for node in [nodes[name] for name in group.voters if name not in future]:
            is_intact = node.is_up and group.gid in node.replicas
            is_known = node.changed_at < cluster.now - NOTICE_SECONDS
            if is_intact and is_known and state_of(cluster.view.directory, node.name).must_be_empty:
                old, new = (tolerance([nodes[n] for n in v], ()) for v in (group.voters, future))
                if any(now < then for now, then in zip(new, old, strict=True)):
                    self.fail(DRAIN, f"group {group.gid} goes from {old} to {new}")

    def check_controller_change(self, before: View) -> None:
        """Check a change after it was applied."""
        cluster, config = self._cluster, self._cluster.view.config
        for gid, record in cluster.view.directory.groups.items():
            if record.uuid == RETIRED and record != before.directory.groups.get(gid):
                for group in [one for one in cluster.groups.values() if one.gid == gid]:
                    self._probe("a half-created group is discarded")
                    if group.shards or gid in config.groups:
                        self.fail(DATA, f"group {gid}")
        moves = Counter(zip(before.config.shards, config.shards, strict=True))
        for (old, new), count in moves.items():
            if old == new:
                continue
            source, target = cluster.joined(old), cluster.joined(new)
            if not self._is_automatic:
                self._disturb(target.members)
                continue
            is_join = new not in before.config.groups
            self._probe(f"shards move to {'a new' if is_join else 'an existing'} group")
            what = (
                f"{count} shards go from group {old} on {_names(source.voters)} to group {new} on "
                f"{_names(target.voters)}"
            )
            self._check_tolerance(what, source.voters, target.voters)
            self._check_links(what, target.voters, target.voters)
            disks = [cluster.nodes[name].disk for name in target.members]
            self._check_space(what, disks, 0, counted=True)

    def check_exit(self, node: Node) -> None:
        """Check a node that exits because its disk is full."""
        self._probe("a node exits on a full disk")
        if not node.disk.was_filled:
            self.fail(EXIT, f"{node.name} exits, and no other program has written to its disk")

    @property
    def _is_automatic(self) -> bool:
        return self._network.caller != OPERATOR

    @property
    def _known_until(self) -> float:
        return self._network.polled_at.get(self._network.caller, -inf) - NOTICE_SECONDS

    def _disturb(self, nodes: Iterable[str]) -> None:
        for name in nodes:
            self._cluster.nodes[name].disk.disturbed_at = self._cluster.now

    def _check_tolerance(
        self, what: str, before: list[str], after: list[str], lost: Collection[str] = ()
    ) -> None:
        nodes, known = self._cluster.nodes, self._known_until
        maybe_down = [n for n in nodes.values() if not n.is_up or n.changed_at >= known]
        surely_down = [n for n in maybe_down if n.changed_at < known]
        old = tolerance([nodes[name] for name in before], [*maybe_down, *[nodes[n] for n in lost]])
        new = tolerance([nodes[name] for name in after], surely_down)
        if any(now < then for now, then in zip(new, old, strict=True)):
            self.fail(TOLERANCE, f"{what}, and from {old} to {new}")

    def _check_links(self, what: str, added: list[str], future: list[str]) -> None:
        for source, to in permutations(future, 2):
            since = self._cluster.blocked_since(source, to)
            is_involved = source in added or to in added
            if is_involved and since < self._known_until:
                self.fail(PEERS, f"{what}, but {source} cannot connect to {to}")

    def _bytes_needed(self, group: Group, configs: list[ShardConfig]) -> int:
        """Return the size of the shards that a group holds or has yet to receive."""
        gid, pending = GroupId(group.gid), configs[max(1, group.config) :]
        shards = group.shards.union(*[config.shards_of(gid) for config in pending])
        return sum([self._cluster.sizes[shard] for shard in shards]) if gid else 0

    def _check_space(self, what: str, disks: list[Disk], size: int, *, counted: bool) -> None:
        """Check that disks stay above the watermark when every transfer in flight has arrived."""
        cluster = self._cluster
        if not (size or counted) or cluster.estimate < 1:
            return
        needed = _usage(cluster, {g: self._bytes_needed(g, cluster.configs) for g in self._live()})
        for disk, replicas in Counter(disks).items():
            left = disk.total - disk.other - needed[disk] - replicas * size
            if left < disk.reserved and disk.disturbed_at < self._known_until:
                self.fail(
                    SPACE, f"{what}, which leaves {left / disk.total:.0%} of {disk.name} free"
                )

    def _live(self) -> list[Group]:
        return self._cluster.serving()[1:]


def _usage(cluster: Cluster, sizes: Mapping[Group, int]) -> Counter[Disk]:
    usage: Counter[Disk] = Counter()
    for group, size in sizes.items():
        lost = [m.node for m in group.membership.voters if cluster.replica_of(group, m) is None]
        for name in Counter(group.members) - Counter(lost):
            usage[cluster.nodes[name].disk] += size
    return usage


def _kind_of_change(leaving: list[Node], is_drain: bool) -> str:
    if not leaving:
        return "voters are added"
    if not leaving[0].is_up:
        return "a dead node's replica is replaced"
    if is_drain:
        return "the healer continues a drain"
    return "a replica moves off a full disk" if leaving[0].disk.is_low else "a live replica moves"


def _names(nodes: Iterable[str]) -> str:
    return ",".join(nodes)
