"""Builds a scenario's cluster, runs its processes, and performs faults and operator actions."""

import asyncio
from collections.abc import Coroutine
from math import inf
from random import Random
from typing import Any, Final

from raft.core.membership import begin_change
from raft.types import GroupId, GroupUuid, Member, Membership, NodeId, ReplicaId
from shardctrler.commands import Join, JoiningGroup
from shardctrler.errors import ShardCtrlerError
from shardctrler.setting_types import ReplicationFactors
from shardctrler.settings import (
    set_auto_grow_command,
    set_replication_factors_command,
    set_states_command,
)
from shardkv.cluster.admin.bootstrap import place_groups
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.errors import ShardKVError, Unfinished
from tests.allocation.checks import StepChecker
from tests.allocation.commands import run_ctl
from tests.allocation.model import Cluster, Disk, Group, Node, directory_members, peer_address
from tests.allocation.network import OPERATOR, Network
from tests.allocation.process import Process
from tests.allocation.scenario import LEFTOVERS, MIB, Event, NodeSpec, Scenario

POLICY: Final = HealPolicy(
    grace_seconds=10.0,
    suspect_seconds=2.0,
    dead_seconds=5.0,
    orphan_seconds=3.0,
    uneven_seconds=2.0,
    led_seconds=2.0,
    manual_transfer_seconds=20.0,
    transfer_pause_seconds=1.0,
    colocated_seconds=2.0,
    stable_seconds=4.0,
    sample_seconds=2.0,
)
COMMAND_SECONDS: Final = 3.0
"""The timeout of a command. The groups and the healer continue what it has started."""


class World:
    """A running cluster.

    Attributes:
        trace: What has happened, one line each.
        probes: The situations that the run has reached.
        tasks: The temporary faults and the commands that are in progress.
        is_uniform: Whether the shards have equal size and load, and no operator has placed any.
    """

    def __init__(self, scenario: Scenario, trace: list[str], probes: set[str]) -> None:
        self.scenario, self.trace, self.probes = scenario, trace, probes
        self.rng = Random(scenario.seed)
        sizes = _spread(scenario, scenario.data_bytes, scenario.skew)
        self.cluster = Cluster(
            [int(size) for size in sizes],
            _spread(scenario, scenario.load, scenario.load_skew),
            scenario.data_bytes / scenario.copy_seconds,
            Random(self.rng.random()),
        )
        self.cluster.estimate = scenario.estimate
        self.is_uniform = scenario.skew == 1 and (scenario.load_skew == 1 or not scenario.load)
        self._network = Network(self.cluster)
        self._operator = self._network.open(OPERATOR)
        self.checker = StepChecker(self._network, probes.add)
        self.processes: dict[str, Process] = {}
        self.tasks: list[asyncio.Task[Any]] = []
        self._bootstrap()

    def say(self, line: str) -> None:
        """Add a line to the trace, unless it only repeats the previous attempt at a step."""
        if not any(traced.endswith(f"  {line}") for traced in self.trace[-2:]):
            self.trace.append(f"{asyncio.get_running_loop().time():6.1f}  {line}")

    # The initial cluster

    def _bootstrap(self) -> None:
        scenario, cluster = self.scenario, self.cluster
        for spec in scenario.nodes:
            self.add_node(spec)
        names = list(cluster.nodes)
        groups, overrides = [], {}
        for gid, nodes in place_groups(names, scenario.groups, min(scenario.factor, len(names))):
            if 0 < gid <= len(scenario.replicas):
                nodes = tuple(dict.fromkeys([*nodes, *names]))[: scenario.replicas[gid - 1]]
                if len(nodes) < len(names) or len(nodes) > scenario.factor:
                    overrides[gid] = len(nodes)
            groups.append(self._create_complete_group(gid, list(nodes)))
        cluster.tick(0.0)
        # `ctl add-replica` raises a group's number of voters without recording a factor.
        recorded = {gid: n for gid, n in overrides.items() if n < scenario.factor or gid % 2 == 0}
        factors = ReplicationFactors(scenario.factor, recorded)
        cluster.submit(set_replication_factors_command(cluster.view, factors))
        cluster.submit(set_auto_grow_command(cluster.view, True) or Join(()))
        cluster.submit(set_states_command(cluster.view, {}, migrated=True) or Join(()))
        joining = [
            JoiningGroup(GroupId(g.gid), GroupUuid(g.uuid), directory_members(g), g.membership_at)
            for g in groups[1:]
        ]
        cluster.submit(Join(tuple(joining)))
        for group in groups[1:]:
            cluster.load_initial_shards(group)
        for disk in cluster.disks():
            if disk.free < disk.total * 0.08:
                used = disk.other / disk.total
                disk.total = int(disk.data / (0.92 - used))
                disk.other = int(disk.total * used)
        for node in cluster.nodes.values():
            self.say(self.describe(node))
        self.say(self.describe_groups())

    def _create_complete_group(self, gid: int, nodes: list[str]) -> Group:
        cluster = self.cluster
        group = cluster.create_group(gid, cluster.nodes[nodes[0]])
        voters = [
            Member(ReplicaId(id), NodeId(name), peer_address(name))
            for id, name in enumerate(nodes, 1)
        ]
        for member in voters[1:]:
            cluster.create_replica(group, cluster.nodes[member.node], member.id)
        cluster.set_membership(group, Membership(tuple(voters), next_id=ReplicaId(len(nodes) + 1)))
        return group

    def _leave_half_created_group(self, event: Event) -> None:
        """Create what an interrupted or failed scale-out of 0.5.0 leaves behind."""
        cluster, gid = self.cluster, len(self.cluster.groups)
        others = list(cluster.nodes)[: self.scenario.factor - 1] * (event.action != "lone founder")
        fault = "wrong address" if event.action in ("unreachable founder", "lone founder") else ""
        founder = self.join(event.spec._replace(fault=fault))
        if event.action != "forgotten founder":
            cluster.register(founder)
        self.say(f"0.5.0 has left group {gid} on {','.join([founder.name, *others])}")
        if event.action == "unjoined group" or not others:
            self._create_complete_group(gid, [founder.name, *others])
        else:
            group = cluster.create_group(gid, founder)
            add = [(NodeId(name), peer_address(name)) for name in others]
            membership = begin_change(group.membership, add=add, remove=[], promote=True)
            cluster.set_membership(group, membership)
            for member in membership.learners:
                cluster.create_replica(group, cluster.nodes[member.node], member.id)
        if event.action in ("dead founder", "forgotten founder"):
            self.stop(founder, "is dead")

    # Nodes

    def add_node(self, spec: NodeSpec) -> Node:
        cluster, name = self.cluster, f"n{len(self.cluster.nodes) + 1}"
        total = int(spec.capacity * self.scenario.data_bytes)
        disk, zone = Disk(f"disk{name[1:]}", total, int(total * spec.used)), spec.zone
        if spec.shares_disk and cluster.nodes:
            previous = list(cluster.nodes.values())[-1]
            disk, zone = previous.disk, previous.zone
        node = cluster.nodes[name] = Node(name, disk, zone, spec.cpu_quota)
        self.start(node)
        return node

    def join(self, spec: NodeSpec) -> Node:
        peers = list(self.cluster.nodes)
        node, peer = self.add_node(spec), self.rng.choice(peers)
        links = {
            "": [],
            "wrong address": [("*", node.name)],
            "to one peer": [(node.name, peer)],
            "from one peer": [(peer, node.name)],
            "to all peers": [(node.name, other) for other in peers],
        }[spec.fault]
        self.cluster.blocked |= dict.fromkeys(links, -inf)
        blocked = "".join(f"; {source} cannot connect to {to}" for source, to in links)
        self.say(f"{node.name} joins. {self.describe(node)}{blocked}")
        return node

    def start(self, node: Node) -> None:
        self.processes[node.name] = Process(node, self._network, self.checker, POLICY)

    def restart(self, node: Node) -> None:
        if not node.is_up:
            self.say(f"{node.name} starts")
            self.start(node)

    def stop(self, node: Node, how: str) -> None:
        if node.is_up:
            self.say(f"{node.name} {how}")
            node.is_silent = self.rng.random() < 0.3
            self.tasks.append(self.processes.pop(node.name).stop())

    def supervise(self) -> None:
        """Stop the nodes whose disks are full, and restart them when there is space again."""
        for node in self.cluster.nodes.values():
            if node.is_up and not node.disk.free:
                self.checker.check_exit(node)
                self.stop(node, "exits because its disk is full")
                node.awaits_space = True
            elif node.awaits_space and node.disk.free > node.disk.total / 100:
                self.restart(node)

    def enlarge(self, disk: Disk) -> None:
        self.say(f"the operator enlarges {disk.name}")
        sharing = sum(node.disk is disk for node in self.cluster.nodes.values())
        size = int(self.scenario.data_bytes * max(1.0, self.scenario.estimate))
        disk.total = 3 * (disk.total + sharing * size)

    def unblock(self, name: str) -> None:
        for link in [link for link in self.cluster.blocked if name in link]:
            self.say(f"the operator lets {link[0]} connect to {link[1]}")
            del self.cluster.blocked[link]

    # Events

    def perform(self, event: Event, target: Node | None = None) -> None:
        cluster, seconds = self.cluster, event.amount
        cluster.moved_at = cluster.now
        running = [node for node in cluster.nodes.values() if node.is_up] or [
            *cluster.nodes.values()
        ]
        named = {"target": target, "healer": cluster.controller.leader, **cluster.nodes}
        node = named.get(event.node) or self.rng.choice(running)
        match event.action:
            case "crash":
                self._spawn(self._interrupt(node, seconds))
            case "flap":
                self._spawn(self._interrupt(node, seconds / 2, times=3))
            case "return while replaced":
                self._spawn(self._interrupt(node, POLICY.grace_seconds + 1 + seconds / 5))
            case "die":
                self.stop(node, "dies")
            case "failover":
                self.say("the controller loses its leader")
                cluster.set_leader(cluster.controller, None)
            case _:
                self.checker.has_lasting_reason = True
                self._perform_lasting(event, node)

    def _perform_lasting(self, event: Event, node: Node) -> None:
        cluster = self.cluster
        match event.action:
            case "join":
                self.join(event.spec)
            case action if action in LEFTOVERS:
                self.probes.add(f"0.5.0 has left a half-created group: {event.action}")
                self._leave_half_created_group(event)
            case "wipe":
                self._wipe(node)
            case "firewall":
                link = node.name, self.rng.choice(list(cluster.nodes))
                self._spawn(self._block(link[:: self.rng.choice([1, -1])], event.amount))
            case "fill" | "fill all":
                for disk in cluster.disks() if event.action == "fill all" else [node.disk]:
                    self.say(f"another program fills {disk.name} to {event.amount:.0%}")
                    disk.other += max(0, disk.free - int(disk.total * (1 - event.amount)))
                    disk.disturbed_at, disk.was_filled = cluster.now, True
            case _:
                self._spawn(self._operate(event, node))

    def _wipe(self, node: Node) -> None:
        """Restart a node with an empty disk, unless that would cost a group its quorum."""
        cluster = self.cluster
        for group in [replica.group for replica in node.replicas.values()]:
            if len(group.voters) < 3 or len(cluster.reachable(group, node)) < len(group.members):
                return
        self.probes.add("a node returns with an empty disk")
        self.say(f"{node.name} loses its data")
        self._spawn(self._interrupt(node, 2.0))
        for replica in list(node.replicas.values()):
            cluster.delete_replica(replica)
        node.dropped.clear()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self.tasks.append(asyncio.create_task(work))

    def _interrupt(self, node: Node, seconds: float, times: int = 1) -> Coroutine[Any, Any, None]:
        async def recover() -> None:
            for left in reversed(range(times)):
                await asyncio.sleep(seconds)
                self.restart(node)
                if left:
                    await asyncio.sleep(self.rng.uniform(1, 6))
                    self.stop(node, "crashes")

        self.stop(node, "crashes")  # This must not wait for the task, or it would miss the moment.
        return recover()

    async def _block(self, link: tuple[str, ...], seconds: float) -> None:
        source, to = link
        if source != to and (source, to) not in self.cluster.blocked:
            self.say(f"a firewall keeps {source} from connecting to {to} for {seconds:g} s")
            self.cluster.blocked[source, to] = self.cluster.now
            await asyncio.sleep(seconds)
            self.cluster.blocked.pop((source, to), None)

    async def _operate(self, event: Event, node: Node) -> None:
        cluster, rng, name = self.cluster, self.rng, node.name
        group, data_group = rng.choice(cluster.serving()), rng.choice(cluster.serving()[1:])
        outside = [other for other in cluster.nodes if other not in group.members] or [name]
        down = [other.name for other in cluster.nodes.values() if not other.is_up] or [name]
        scope = rng.choice(["", f" --group {group.gid}"])
        commands = {
            "cordon": f"cordon {name}",
            "drain": f"drain {name}",
            "forget": f"forget {rng.choice(down)}",
            "add-replica": f"add-replica {group.gid} {rng.choice(outside)}",
            "remove-replica": f"remove-replica {group.gid} {rng.choice(group.voters)}",
            "replace": f"replace {name} {list(cluster.nodes)[-1]}",
            "transfer": f"transfer {group.gid} {rng.choice(group.voters)}",
            "move": f"move {rng.randrange(len(cluster.sizes))} {data_group.gid}",
            "copies": f"copies {rng.choice([1, 3, 5])}{scope}",
        }
        self.is_uniform &= event.action != "move"
        if not await self.ctl(commands.get(event.action, event.action)):
            self.probes.add(f"ctl {event.action.split()[0]} is accepted")
        if event.action == "growth off":
            await asyncio.sleep(event.amount)
            await self.ctl("growth auto")
        elif event.action == "cordon" and rng.random() < 0.5:
            await asyncio.sleep(event.amount)
            await self.ctl(f"uncordon {name}")

    async def ctl(self, command: str) -> str:
        """Run a command, and return its error, or "" if it has finished or is continuing."""
        self.say(f"$ shardkv ctl {command}")
        nodes, rng = list(self.cluster.nodes), Random(self.rng.random())
        self.checker.commands.append(command)
        try:
            await run_ctl(command, self._operator, nodes, rng, COMMAND_SECONDS)
        except Unfinished:
            self.say(f"`{command}` is still in progress")
        except (ShardKVError, ShardCtrlerError) as error:
            self.say(f"`{command}` fails: {error}")
            return str(error)
        finally:
            self.checker.commands.remove(command)
        return ""

    # Descriptions

    def describe(self, node: Node) -> str:
        disk = node.disk
        facts = [
            f"{disk.name} of {disk.total // MIB} MiB is {1 - disk.free / disk.total:.0%} full",
            *[f"zone {node.zone}"] * bool(node.zone),
            *["down"] * (not node.is_up),
        ]
        return f"{node.name}: {', '.join(facts)}"

    def describe_groups(self) -> str:
        return "; ".join(
            f"group {group.gid} on {','.join(group.voters)}"
            + f" has {len(group.shards)} shards, {self.cluster.size_of(group) // MIB} MiB"
            * bool(group.gid)
            for group in self.cluster.serving()
        )


def _spread(scenario: Scenario, total: float, skew: float) -> list[float]:
    """Divide a total among the shards, giving each of the first quarter `skew` times as much."""
    weights = [skew if 4 * shard < scenario.shards else 1.0 for shard in range(scenario.shards)]
    return [total * weight / sum(weights) for weight in weights]
