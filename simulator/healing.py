"""Simulation of self-healing clusters, and the check that they repair themselves (L13).

As in production, nodes run the healer and delete replicas that their groups have removed.
Administrators move replicas with the code of `shardkv ctl`, and their commands sometimes crash
midway. The harness itself does not maintain replicas in these runs, so the cluster must repair
every node loss on its own.

L13: Self-healing terminates with every voter of every group running, provided that a live node
without a replica of the group is available as a replacement.
"""

import asyncio
from collections.abc import Mapping
from random import Random
from typing import Final

from labrpc.transport import Address
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.errors import ShardCtrlerError
from shardkv.cluster.admin.relocation import Relocation
from shardkv.cluster.admin.replica_moves import MemberChange
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.cluster.healing.observations import AVOID_SECONDS
from shardkv.errors import ShardKVError
from simulator.cluster import SimCluster
from simulator.operator import Operator

GRACE_SECONDS: Final = 5.0
POLICY: Final = HealPolicy(
    grace_seconds=GRACE_SECONDS,
    dead_seconds=3.0,
    # disable leader balancing, because an idle cluster must hold no elections (L7)
    uneven_seconds=1e9,
)
SPARE_SECONDS: Final = 3 * GRACE_SECONDS + AVOID_SECONDS
"""Extra time that a self-healing cluster may take to converge.

A node must be unresponsive for the grace period before it is replaced, and the healer backs off
from a node on which it failed to create a replica.
"""
COMMAND_SECONDS: Final = 10.0


class Administrators(Operator):
    """Operators that move replicas with `shardkv ctl`, each command in its own process."""

    def __init__(
        self, cluster: SimCluster, admin: ControllerClient, kinds: list[str], rng: Random
    ) -> None:
        super().__init__(cluster, admin, kinds, rng)
        self._commands: list[asyncio.Task[None]] = []

    async def maintain(self) -> None:
        """Do nothing, because the cluster repairs itself."""
        await asyncio.get_running_loop().create_future()

    async def wait_for_commands(self) -> None:
        """Wait for every command to finish or fail."""
        await asyncio.gather(*self._commands)

    def _replace_voter(self, gids: list[GroupId]) -> None:
        """Start a command that moves one voter of a random group to another node."""
        cluster, rng = self._cluster, self._rng
        gid = rng.choice(gids)
        leader = cluster.leader(gid)
        if leader is None or leader.host is None:
            return
        membership = leader.host.replicas[gid].core.membership
        free = [str(node.name) for node in self._free_nodes(membership)]
        voters = [str(member.node) for member in membership.voters]
        if not free or not voters:
            return
        to, old = rng.choice(free), rng.choice(voters)
        change = MemberChange(int(gid), (to,), (old,))
        timeout = rng.choice((0.0, 0.05, 1.0)) if rng.random() < 0.3 else COMMAND_SECONDS
        cluster.observer.trace(f"admin replaces {old} with {to} in g{gid}")
        number = len(self._commands) + 1
        work = self._run_command(f"operator{number}", change, timeout)
        self._commands.append(asyncio.get_running_loop().create_task(work))

    async def _run_command(self, name: str, change: MemberChange, timeout: float) -> None:
        """Run `shardkv ctl replace`, and kill it after `timeout` seconds."""
        cluster = self._cluster
        transport = cluster.network.transport(Address(name))
        client = ControllerClient(transport, cluster.controllers, cluster.chance.rng(name))
        deadline = asyncio.get_running_loop().time() + COMMAND_SECONDS
        trace = cluster.observer.trace
        try:
            async with asyncio.timeout(timeout):
                relocation = await Relocation.create(
                    client, transport, timeout=2.0, deadline=deadline,
                    progress=lambda line: trace(f"{name}: {line}"),
                )  # fmt: skip
                await relocation.apply_changes([change])
            cluster.observer.probe("replica moved by an operator of a cluster that heals")
        except TimeoutError:
            cluster.observer.probe("operator's command died half-way")
        except (ShardKVError, ShardCtrlerError) as error:
            trace(f"{name}: {type(error).__name__}: {error}")
        finally:
            await client.close()
            await transport.close()


def unrepaired_groups(cluster: SimCluster) -> Mapping[GroupId, list[str]]:
    """Return, by group, the voters that should have been replaced but were not.

    The result is empty if every group is fully replicated. A group without a leader is always
    included.
    """
    found = {}
    for gid in cluster.placement:
        if pending := _pending_repairs(cluster, gid):
            found[gid] = pending
    return found


def _pending_repairs(cluster: SimCluster, gid: GroupId) -> list[str]:
    node = cluster.leader(gid)
    if node is None or node.host is None:
        return ["a leader"]
    membership = node.host.replicas[gid].core.membership
    if membership.outgoing or membership.promote:
        return ["completion of a membership change"]
    taken = [member.node for member in (*membership.voters, *membership.learners)]
    free = [name for name, other in cluster.nodes.items() if other.running and name not in taken]
    pending = []
    for member in membership.voters:
        holder = cluster.nodes[member.node]
        if holder.running:
            host = holder.host
            held = host.replicas.get(gid) if host is not None else None
            if held is None or held.id != member.id:
                pending.append(f"{member.node}, which lost its replica {member.id}")
        elif free:
            pending.append(
                f"{member.node}, which is dead and could be replaced by {', '.join(free)}"
            )
    return pending
