"""A running model node: the production `Healer`, and RPC handlers that act on the model."""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from math import inf
from random import Random
from types import SimpleNamespace
from typing import Any, Final, cast

from labrpc.errors import Refused
from labrpc.transport import Address
from raft.core.membership import begin_change, members
from raft.errors import MembershipBusy, MembershipRefused
from raft.host.background import cancel_and_wait, start_supervised_task
from raft.host.catch_up_guard import REPORT_SECONDS
from raft.host.host import Host
from raft.types import NO_REPLICA, Member, NodeId, ReplicaId
from shardctrler import protocol as ctrl
from shardctrler.client import ControllerClient
from shardctrler.codec import encode_view
from shardctrler.commands import encode_result
from shardctrler.types import View
from shardkv.cluster.admin.cordons import NodeCordoned, check_targets
from shardkv.cluster.admin.replica_moves import quorum_risk
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.cluster.healing.healer import Healer
from shardkv.diagnosis.readiness import reasons_not_ready
from shardkv.protocol import admin, heartbeats, placement, usage
from tests.allocation.checks import StepChecker
from tests.allocation.model import Cluster, Group, Node, Replica, peer_address
from tests.allocation.network import Network

OPERATIONS_PER_CORE: Final = 4000.0
RESTART_BACKOFF_SECONDS: Final = 5.0


class Process:
    """One incarnation of a node, from its start until `stop`."""

    def __init__(
        self, node: Node, network: Network, checker: StepChecker, policy: HealPolicy
    ) -> None:
        self._node, self._network, self._checker = node, network, checker
        self._cluster = cluster = network.cluster
        node.is_up, node.changed_at, node.awaits_space = True, cluster.now, False
        node.boot += 1
        transport = network.open(node.name)
        handlers: list[tuple[str, Any, Callable[[Any], tuple[object, ...]]]] = [
            (admin.STATUS, admin.Empty, lambda _: self.status()),
            (admin.CREATE_GROUP, admin.CreateGroup, self._create_group),
            (admin.CREATE_REPLICA, admin.CreateReplica, self._create_replica),
            (admin.CHANGE_MEMBERS, admin.ChangeMembers, self._change_members),
            (admin.TRANSFER, admin.TransferLeadership, self._transfer),
            (placement.CHECK_PEERS, placement.PeerCheck, self._check_peers),
            (usage.HOT, usage.HotRequest, self._hot_shards),
        ]
        for method, kind, handle in handlers:
            transport.serve(method, admin.rpc_handler(kind, _as_coroutine(handle)))
        transport.serve(ctrl.QUERY, self._query_controller)
        transport.serve(ctrl.CHANGE, self._change_controller)
        seeds = [Address(name) for name in cluster.nodes]
        replicas = _HostedReplicas(cluster, node)
        self.healer = Healer(
            cast(Host, SimpleNamespace(node=node.name, replicas=replicas)),
            transport,
            view=lambda: node.view,
            own=self._local_state,
            moving=self._is_migrating,
            controller=ControllerClient(transport, seeds, Random(cluster.rng.random())),
            policy=policy,
        )
        self._healing = start_supervised_task(self.healer.run, "self-healing has stopped")

    def stop(self) -> "asyncio.Task[None]":
        """Stop at once, as in a crash. The returned task ends when the healer has been canceled."""
        node = self._node
        node.is_up, node.changed_at, node.view = False, self._cluster.now, None
        del self._network.endpoints[node.name]
        return asyncio.create_task(cancel_and_wait(self._healing))

    def reasons_not_ready(self) -> list[str]:
        """Return what `/readyz` would report."""
        node = self._node
        synced = [gid for gid, one in node.replicas.items() if one.current_at >= node.changed_at]
        return reasons_not_ready(self.status(), node.view, synced)

    # What the node reports

    def _local_state(self) -> heartbeats.Heartbeat:
        cluster, node, disk = self._cluster, self._node, self._node.disk
        capacity = OPERATIONS_PER_CORE * node.cpu_quota
        loads = {g.gid: sum([cluster.loads[s] for s in g.shards]) for g in self._led_groups()}
        scale = 1000 / max(capacity, sum(loads.values()))
        shares = [
            heartbeats.GroupUtilization(gid, int(load * scale)) for gid, load in loads.items()
        ]
        busy = sum([share.busy for share in shares])
        waited = int(busy * max(0.0, 1 - node.cpu_quota))
        unused = [
            gid
            for gid, replica in node.replicas.items()
            if node.view and gid not in node.view.directory.groups
            if gid and not replica.has_held_shards
        ]
        stopped_at = min([replica.stopped_at for replica in node.replicas.values()], default=inf)
        return heartbeats.Heartbeat(
            node.name,
            node.boot,
            has_disk_space=int(not disk.is_low and cluster.now - stopped_at < REPORT_SECONDS),
            work=heartbeats.Utilization(busy, waited, f"machine-of-{disk.name}", tuple(shares)),
            running=1
            if node.boot == 1 or cluster.now - node.changed_at > RESTART_BACKOFF_SECONDS
            else 2,
            new=int(node.is_new),
            location=node.zone,
            volume=placement.Volume(disk.name, disk.free, disk.total, disk.resumes_at),
            sizes=tuple([self._group_size(group) for group in self._led_groups() if group.gid]),
            unused=tuple(unused),
        )

    def _group_size(self, group: Group) -> heartbeats.GroupSize:
        sizes = {shard: self._cluster.sizes[shard] for shard in group.shards} | group.incoming
        sizes = {shard: int(size * self._cluster.estimate) for shard, size in sizes.items()}
        return heartbeats.GroupSize(group.gid, tuple(sorted(sizes.items())))

    def _led_groups(self) -> list[Group]:
        return [one.group for one in self._node.replicas.values() if one.group.leader is self._node]

    def _is_migrating(self, gid: int) -> bool:
        group = self._node.replicas[gid].group
        return bool(group.incoming or group.outgoing)

    def status(self) -> admin.NodeStatus:
        cluster, node = self._cluster, self._node
        return admin.NodeStatus(
            node=node.name,
            cluster=bytes(16),
            version="sim",
            pid=1,
            boot=node.boot,
            uptime_ms=int(1000 * (cluster.now - node.changed_at)),
            client=node.name,
            peer=peer_address(node.name),
            http="",
            nshards=len(cluster.sizes),
            state="running",
            config_number=node.view.config.number if node.view else 0,
            known=(),
            replicas=tuple([self._replica_status(one) for _, one in sorted(node.replicas.items())]),
        )

    def _replica_status(self, replica: Replica) -> admin.ReplicaStatus:
        group, membership = replica.group, replica.membership
        leads = group.leader is self._node
        age = 0.0 if leads else self._cluster.now - replica.current_at
        return admin.ReplicaStatus(
            gid=group.gid,
            uuid=group.uuid,
            replica=replica.id,
            role="leader" if leads else "follower",
            stopped="",
            term=group.term if replica.index or replica.leader else 0,
            leader=self._node.name if leads else replica.leader,
            commit=replica.index,
            applied=replica.index,
            last=replica.index,
            log_bytes=0,
            voters=_statuses(membership.voters),
            outgoing=_statuses(membership.outgoing),
            learners=_statuses(membership.learners),
            config_number=group.config if replica.index else 0,
            shards=(),
            promote=membership.promote,
            leaving=membership.leaving,
            membership_at=min(group.membership_at, replica.index),
            next_id=membership.next_id,
            age_ms=int(min(1000 * age, admin.AGE_MS_MAX)),
        )

    def _led_shards(self) -> list[int]:
        return sorted([shard for group in self._led_groups() for shard in group.shards])

    def _hot_shards(self, _: usage.HotRequest) -> usage.HotReply:
        rates = [(s, int(self._cluster.loads[s] * usage.RATE_SCALE), 0) for s in self._led_shards()]
        return usage.HotReply(tuple([rate for rate in rates if rate[1]]), (), ())

    def _check_peers(self, request: placement.PeerCheck) -> placement.PeerCheckResult:
        cluster = self._cluster
        unreachable = [
            name
            for name in request.nodes
            if not cluster.nodes[name].is_up or cluster.blocked_since(self._node.name, name) < inf
        ]
        return placement.PeerCheckResult(tuple(unreachable))

    # Commands, which are rejected as in `shardkv/node/admin_service.py`

    def _create_group(self, command: admin.CreateGroup) -> admin.GroupCreated:
        node = self._node
        self._check_placement([node.name], command.boot)
        if command.gid in node.replicas:
            return admin.GroupCreated(node.replicas[command.gid].group.uuid)
        if command.gid in node.dropped:
            raise Refused("ALREADY_EXISTS", f"group {command.gid} was dropped here")
        self._checker.check_new_group(command.gid, node)
        return admin.GroupCreated(self._cluster.create_group(command.gid, node).uuid)

    def _create_replica(self, command: admin.CreateReplica) -> admin.Ack:
        node, group = self._node, self._cluster.groups[command.uuid]
        self._check_placement([node.name], command.boot)
        if existing := node.replicas.get(command.gid):
            if (existing.group, existing.id) == (group, command.replica):
                return admin.Ack()
            if existing.index or existing.stored:
                raise Refused("ALREADY_EXISTS", f"this node already holds group {command.gid}")
        self._cluster.create_replica(group, node, command.replica)
        return admin.Ack()

    def _change_members(self, command: admin.ChangeMembers) -> admin.MemberChangeStarted:
        cluster, group = self._cluster, self._led_group(command.gid, command.uuid)
        if command.add:
            self._check_placement([name for name, _ in command.add], self._node.boot)
        before = group.membership
        voting = {member.id for member in (*before.voters, *before.outgoing)}
        if command.learners and not voting.isdisjoint(command.remove):
            raise Refused("ABORTED", "a learner to be removed has become a voter")
        staying = {member.id for member in before.voters}.difference(command.remove)
        alive = staying.intersection([one.id for one in cluster.reachable(group, self._node)])
        adding = len(command.add)
        risk = quorum_risk(len(staying) + adding, len(alive) + adding)
        if risk and staying and (adding or len(staying) < len(before.voters)):
            raise Refused("FAILED_PRECONDITION", risk)
        try:
            after = begin_change(
                before,
                add=[(NodeId(name), address) for name, address in command.add],
                remove=[ReplicaId(id) for id in command.remove],
                promote=True,
            )
        except MembershipBusy as error:
            raise Refused("ABORTED", str(error)) from None
        except MembershipRefused as error:
            raise Refused("FAILED_PRECONDITION", str(error)) from None
        if not cluster.can_commit(group):
            raise Refused("ABORTED", "the membership change was not committed in time")
        self._checker.check_membership_change(group, after)
        cluster.set_membership(group, after)
        return admin.MemberChangeStarted(tuple(range(before.next_id, after.next_id)))

    def _transfer(self, command: admin.TransferLeadership) -> admin.Ack:
        cluster, group = self._cluster, self._led_group(command.gid, command.uuid)
        if command.replica not in [member.id for member in group.membership.voters]:
            raise Refused("FAILED_PRECONDITION", "the target is not a voter")
        for replica in cluster.reachable(group, self._node):
            if (replica.id, replica.index) == (command.replica, group.index):
                cluster.set_leader(group, replica.node)
                cluster.moved_at = cluster.now
                return admin.Ack()
        raise Refused("ABORTED", "timed out transferring leadership to the target")

    def _led_group(self, gid: int, uuid: bytes) -> Group:
        group = self._cluster.groups[uuid]
        if group.leader is not self._node:
            raise Refused("ABORTED", f"this node does not lead group {gid}")
        return group

    def _check_placement(self, nodes: list[str], boot: int) -> None:
        if boot != self._node.boot:
            raise Refused("ABORTED", "the node restarted after this request was made")
        if not self._cluster.can_commit(self._cluster.controller):
            raise Refused("ABORTED", "the controller is unavailable")
        try:
            check_targets(self._cluster.view.directory, nodes)
        except NodeCordoned as error:
            raise Refused("FAILED_PRECONDITION", str(error)) from None

    # The controller

    async def _query_controller(self, body: bytes) -> bytes:
        machine = self._cluster.machine
        view = View(machine.config(ctrl.decode_number(body, ctrl.NEWEST)), machine.view.directory)
        return self._redirect() or ctrl.encode_reply(ctrl.Reply(ctrl.Status.OK, encode_view(view)))

    async def _change_controller(self, body: bytes) -> bytes:
        if redirect := self._redirect():
            return redirect
        before = self._cluster.view
        result = self._cluster.apply(body)
        self._checker.check_controller_change(before)
        return ctrl.encode_reply(ctrl.Reply(ctrl.Status.OK, encode_result(result)))

    def _redirect(self) -> bytes:
        """Return the reply of a node that does not lead the controller, or else b""."""
        leader = self._cluster.controller.leader
        if leader is self._node:
            return b""
        hint = leader.name.encode() if leader else b""
        return ctrl.encode_reply(ctrl.Reply(ctrl.Status.NOT_LEADER, hint))


class _HostedReplicas(Mapping[int, SimpleNamespace]):
    """A node's replicas, with those attributes of the real ones that heartbeats read."""

    def __init__(self, cluster: Cluster, node: Node) -> None:
        self._cluster, self._node = cluster, node

    def __len__(self) -> int:
        return len(self._node.replicas)

    def __iter__(self) -> Iterator[int]:
        return iter(self._node.replicas)

    def __getitem__(self, gid: int) -> SimpleNamespace:
        replica = self._node.replicas[gid]
        group, core = replica.group, SimpleNamespace(slow_disk_at=-inf)
        if is_leader := group.leader is self._node and self._node.is_up:
            core.membership, core.term, core.commit = group.membership, group.term, group.index
            core.transfer_target = NO_REPLICA
            core.log = SimpleNamespace(membership_index=group.membership_at, last=group)
            core.progress = {
                id: SimpleNamespace(
                    match=self._index(group, member),
                    last_contact=group.contact[id],
                    lost_data=False,
                )
                for id, member in members(group.membership).items()
                if id != replica.id
            }
        return SimpleNamespace(gid=gid, id=replica.id, record=group, is_leader=is_leader, core=core)

    def _index(self, group: Group, member: Member) -> int:
        replica = self._cluster.replica_of(group, member)
        return replica.index if replica else 0


def _as_coroutine(handle: Callable[[Any], tuple[object, ...]]) -> Callable[[Any], Any]:
    async def handler(request: Any) -> tuple[object, ...]:
        return handle(request)

    return handler


def _statuses(found: tuple[Member, ...]) -> tuple[admin.MemberStatus, ...]:
    return tuple([admin.MemberStatus(*member) for member in found])
