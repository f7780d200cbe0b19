"""Cluster formation: decide the next step for nodes that know only each other's addresses.

Each node has a name, an address and the same ordered list of *seeds*, the addresses of the
cluster's initial nodes. This module performs no I/O. `shardkv auto` observes the seeds, gets the
next step from here, executes it and repeats, so formation resumes after an interruption at any
point.

1. A node without a directory asks the seeds for their cluster. If one has a cluster, the node
   creates an empty directory for it and joins as a new node, regardless of what a node with that
   name held before. A node that is not a seed waits until a seed has the node list, because its
   name may be taken (`find_duplicate`).
2. If all seeds report that they are uninitialized, the *first* seed generates the cluster ID. No
   other node does, and the first seed requires a response from every other seed, because an
   unresponsive one may already have a cluster. It must also find itself at its own address, so if
   two processes believe that they are the first seed, the one that the others cannot reach does
   nothing. Finally, no other seed's address may lead to this process, as a differently spelled or
   outdated address can, because that response would say nothing about the real seed.
3. Once running, the first seed bootstraps the controller group and the initial groups, adds their
   members on the seeds, and joins the groups in configuration 1 (`admin/bootstrap.py`,
   `configuration.join_initial_groups`). After that, none of these steps is ever repeated. A lost
   controller must be recovered with `shardkv ctl recover`, and is never bootstrapped again.

Invariant: a second controller is never bootstrapped. All replicas may have moved off the seeds, and
the controller may be temporarily unavailable, in which case the seeds look as they did before the
bootstrap. A seed that has received a configuration reports it, but after a restart none may have
one. Therefore only the directory for which the cluster ID was generated may bootstrap the
controller. The controller is created in that directory, and after it has moved away, the log store
there refuses to create it again (`LogStore.create_replica`).
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from shardctrler.types import CONTROLLER
from shardkv.cluster.admin.bootstrap import GroupSpec, Wait, count_disjoint_groups, place_groups
from shardkv.protocol.admin import NodeStatus


class SeedReply(NamedTuple):
    """The response from a seed's client address."""

    cluster: bytes  # empty if the node is uninitialized
    boot: int = 0  # the boot ID of an uninitialized node's process


type Answers = Mapping[str, SeedReply | None]
"""The response from each address, or None if there was none."""


class JoinCluster(NamedTuple):
    """A step that creates the directory for the cluster of the node at `address`."""

    cluster: bytes
    address: str


class CreateCluster(NamedTuple):
    """A step that generates a new cluster ID and creates the directory."""


class Conflict(NamedTuple):
    """The settings or the observed state are inconsistent, so no step may be taken."""

    reason: str


type FormationStep = JoinCluster | CreateCluster | Wait | Conflict


def next_for_new_node(own: str, boot: int, seeds: Sequence[str], answers: Answers) -> FormationStep:
    """Return the next step for a node without a directory.

    Args:
        own: This node's client address.
        boot: The boot ID that identifies this process.
        seeds: The seed addresses, at least one.
        answers: The response of every seed, including this node if it is one.
    """
    own_addresses = [address for address, reply in answers.items() if reply and reply.boot == boot]
    wrong = [address for address in own_addresses if address != own]
    if wrong:
        return Wait(
            f"seed {wrong[0]} resolves to this node, whose configured address is {own}; the "
            "address must be identical in SHARDKV_CLIENT and SHARDKV_SEEDS"
        )
    found = {address: reply for address, reply in answers.items() if reply and reply.cluster}
    if found:
        address, first = next(iter(found.items()))
        for other, reply in found.items():
            if reply.cluster != first.cluster:
                return Conflict(
                    f"{address} belongs to cluster {first.cluster.hex()}, but {other} belongs "
                    f"to cluster {reply.cluster.hex()}; all seeds must be in the same cluster"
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
    own_reply = answers[own]
    if own_reply is not None and own_reply.boot != boot:
        return Wait(f"another process is responding at {own}, which is this node's address")
    return CreateCluster()


def find_duplicate(
    node: str, own: str, seeds: Sequence[str], statuses: Sequence[NodeStatus]
) -> str | Wait:
    """Return the client address of another registered node with this name, or "" if none.

    A seed that has just started has no node list. A node that is not a seed can wait for one. A
    seed cannot wait, because no node is registered before the bootstrap, which needs all seeds.

    Args:
        node: This node's name.
        own: This node's client address.
        statuses: The statuses of the responding seeds, at least one.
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
    generated_id: bool,
    groups: int | None,
    replicas: int,
) -> tuple[GroupSpec, ...] | Wait | Conflict:
    """Return the groups that the first seed should bootstrap while there is no configuration 1.

    Args:
        statuses: The status of every seed by address, or None if it did not respond.
        answers: Whether the controller responded, confirming that there is no configuration 1.
        generated_id: Whether the cluster ID was generated for the first seed's directory.
        groups: The number of initial groups, or None for as many as fit on disjoint sets of nodes.
        replicas: The number of voters per group, including the controller group.

    Returns:
        The controller group followed by the initial groups, each with its bootstrap node first.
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
    newest = max(found, key=lambda status: status.config_number)
    if newest.config_number > 0:
        return Wait(
            f"{newest.node} has configuration {newest.config_number}, so the cluster already "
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
    if not held and not generated_id:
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
