"""How a cluster forms itself of nodes that were only told of each other: the next step. Pure.

Each node has a name, an address, and the same list of *seeds*: the addresses of the nodes that the
cluster is founded with, in one order. `shardkv auto` reads what is there, asks here what is next,
does it, and looks again. So it may be cut off anywhere, and whoever is started again goes on.

1. A node without a directory asks the seeds which cluster they are of. If one says so, the node
   makes its directory for that cluster, empty: it is a stranger there, whatever its name held
   before. A node that is no seed waits until a seed knows which nodes there are, since its name may
   be taken (`find_duplicate`).
2. If all seeds say that they are blank, the *first* seed draws the cluster's id. No other node
   does, and the first seed does only when every other one has said so: a silent one may hold a
   cluster. Before that it must also find itself at its own address. So if two processes believe
   that they are the first seed, the one that the others cannot reach founds nothing. And no other
   seed's address may lead to this very process, as one does that was written in another way or is
   out of date: it would say nothing about that seed.
3. The first seed, once it runs, gives birth to the controller's group and the founding groups, lets
   them grow over the seeds, and joins the groups in configuration 1 (`admin/bootstrap.py`,
   `configuration.join_initial_groups`). From configuration 1 on the cluster is founded, for ever,
   and none of this is done again: a cluster whose controller is lost is mended by `shardkv ctl
   recover`, never born anew.

Why no second controller is born beside the first. All replicas may have moved off the seeds since
the founding, and the controller may be silent for a while. Then the seeds look as they did before
the founding. A seed that has heard of a configuration says so, but after a restart none may have
heard. So only the directory for which the id was drawn lets the controller be born. It is born
there, and once it has moved away that disk refuses to let it be born again
(`LogStore.create_replica`).
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypeAlias

from shardctrler.types import CONTROLLER
from shardkv.admin.bootstrap import GroupSpec, Wait, count_disjoint_groups, place_groups
from shardkv.protocol.admin import NodeStatus


class SeedReply(NamedTuple):
    """What a node said at its address for clients."""

    cluster: bytes  # empty: it is blank, and waits like us
    boot: int = 0  # which process it is, of a blank node


Answers: TypeAlias = Mapping[str, SeedReply | None]
"""What the node at each address said; None: it is silent."""


class JoinCluster(NamedTuple):
    """Make the directory for this cluster, to which the node at `address` belongs."""

    cluster: bytes
    address: str


class CreateCluster(NamedTuple):
    """Draw the id of a new cluster, and make the directory."""


class Conflict(NamedTuple):
    """The settings cannot be right, and the text says why. Nothing may be done."""

    reason: str


FormationStep: TypeAlias = JoinCluster | CreateCluster | Wait | Conflict


def next_for_new_node(own: str, boot: int, seeds: Sequence[str], answers: Answers) -> FormationStep:
    """What a node without a directory does next.

    Args:
        own: Where this node takes clients' calls.
        boot: Tells this process from any other.
        seeds: At least one.
        answers: Of every seed, this node included if it is one.
    """
    itself = [address for address, said in answers.items() if said and said.boot == boot]
    misled = [address for address in itself if address != own]
    if misled:
        return Wait(
            f"seed {misled[0]} resolves to this node, whose configured address is {own}; the "
            "address must be identical in SHARDKV_CLIENT and SHARDKV_SEEDS"
        )
    found = {address: said for address, said in answers.items() if said and said.cluster}
    if found:
        address, first = next(iter(found.items()))
        for other, said in found.items():
            if said.cluster != first.cluster:
                return Conflict(
                    f"{address} belongs to cluster {first.cluster.hex()}, but {other} belongs "
                    f"to cluster {said.cluster.hex()}; all seeds must be in the same cluster"
                )
        return JoinCluster(first.cluster, address)
    if own != seeds[0]:
        return Wait(f"no cluster yet: waiting for the first seed, {seeds[0]}, to bootstrap it")
    silent = [address for address in seeds if answers.get(address) is None]
    if silent:
        return Wait(
            f"no cluster yet: {', '.join(silent)} must respond before the bootstrap, because "
            "an unresponsive seed may already belong to a cluster"
        )
    myself = answers[own]
    if myself is not None and myself.boot != boot:
        return Wait(f"another process is responding at {own}, which is this node's address")
    return CreateCluster()


def find_duplicate(
    node: str, own: str, seeds: Sequence[str], statuses: Sequence[NodeStatus]
) -> str | Wait:
    """Where another node of this name takes clients' calls, if one was ever registered; else "".

    A seed that has just started knows of no nodes. A node that is no seed can wait until a seed
    does. A seed cannot wait: before the founding nobody is registered, and the founding needs all
    seeds.

    Args:
        node: The name.
        own: Where the node that asks takes clients' calls.
        statuses: Of the seeds that answer, at least one.
    """
    newest = max(statuses, key=lambda status: status.config_number)
    if not newest.known and own not in seeds:
        return Wait("the seeds have not received the list of nodes yet")
    where = dict(newest.known).get(node, "")
    return "" if where == own else where


def next_for_bootstrap_node(
    seeds: Sequence[str],
    statuses: Mapping[str, NodeStatus | None],
    *,
    answers: bool,
    drew: bool,
    groups: int | None,
    replicas: int,
) -> tuple[GroupSpec, ...] | Wait | Conflict:
    """What the first seed lets be born and grow, while there is no configuration 1.

    Args:
        statuses: By address, of every seed; None: it is silent.
        answers: Whether the controller answers; it has said then that there is no configuration 1.
        drew: Whether the cluster's id was drawn for the first seed's directory.
        groups: How many groups the cluster is founded with; None: as many as have nodes of their
            own.
        replicas: How many voters each group gets, the controller's too.

    Returns:
        The controller's group, then the founding groups; each with its nodes, the founder first.
    """
    silent = [address for address in seeds if statuses.get(address) is None]
    if silent:
        return Wait(f"{', '.join(silent)} must respond before the cluster can be bootstrapped")
    found = [status for address in seeds if (status := statuses[address]) is not None]
    starting = [status.node for status in found if status.state != "running"]
    if starting:
        return Wait(f"{', '.join(starting)} must be running before the cluster can be bootstrapped")
    names = [status.node for status in found]
    if len(dict.fromkeys(names)) < len(names):
        return Conflict(f"two seeds have the same name: {', '.join(names)}")
    heard = max(found, key=lambda status: status.config_number)
    if heard.config_number > 0:
        return Wait(
            f"{heard.node} has configuration {heard.config_number}, so the cluster already "
            "exists, but its controller is not responding"
        )
    held = {replica.gid for status in found for replica in status.replicas}
    if held and CONTROLLER not in held:
        return Conflict(
            "the seeds hold group replicas but no controller replica: the controller was lost "
            "and will not be bootstrapped again; see `shardkv ctl recover`"
        )
    if held and not answers:
        return Wait(
            "the controller is not responding; the cluster may already exist on other nodes"
        )
    if not held and not drew:
        return Conflict(
            "this node joined an existing cluster, and no seed holds a replica, so the "
            "controller is on other nodes and is not responding. If this node's disk was lost "
            "before the bootstrap finished, the cluster holds no data: delete the directories "
            "of all nodes and start them again"
        )
    copies = min(replicas, len(names))
    return place_groups(
        names, count_disjoint_groups(len(names), copies) if groups is None else groups, copies
    )
