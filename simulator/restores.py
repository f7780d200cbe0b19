"""Back up one simulated cluster and restore the backup into another, in virtual time.

The backup and the restored replicas come from the production code. This module replaces only the
parts of `shardkv restore` that need real directories, and adds the other voters as `SimCluster`
does for a new group.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from labrpc.transport import Address
from raft.disk.log_store import ReplicaRecord
from raft.ports import Rows
from raft.types import GroupId, GroupUuid, Index, Member, Term
from shardctrler.machine import rewrite_restored_rows
from shardctrler.types import CONTROLLER, GroupInfo, GroupMember, NodeAddresses, ShardConfig
from shardkv.cluster.backup.create import BackupCreator, ConsistentCut
from shardkv.cluster.backup.restore import (
    BOOTSTRAP_NODE,
    GroupBootstrap,
    create_first_replica,
    rewrite_group,
)
from shardkv.util.rate_limit import RateLimit
from simulator.cluster import SimCluster, SimNode
from simulator.memory_backups import MemorySink

TIMEOUT_SECONDS: Final = 30.0


async def restore_backup(
    old: SimCluster, new: SimCluster, after_backup: Callable[[], Awaitable[None]] | None = None
) -> None:
    """Back up `old`, stop its nodes, and start `new` from the backup.

    On return, every group of `new` has all its voters, and the controller lists them. The invariant
    checkers of `new` continue from the restored state. The caller closes its own clients of `old`.

    Args:
        old: A running cluster in which every group has joined.
        new: A cluster with the same groups and number of shards that has never been started.
        after_backup: Runs while `old` still serves requests.
    """
    sink = MemorySink()
    cut = await take_backup(old, sink)
    if after_backup is not None:
        await after_backup()
    await restore_cut(old, new, cut, sink.chunks)


async def restore_cut(
    old: SimCluster,
    new: SimCluster,
    cut: ConsistentCut,
    chunks: Mapping[GroupId, list[bytes]],
    exact: bool = True,
) -> None:
    """Like `restore_backup`, for a settled backup of `old` that was taken at any earlier time."""
    assert not any(node.starts for node in new.nodes.values()), (
        "the new cluster was already started"
    )
    assert new.nshards == old.nshards, "the clusters have different numbers of shards"
    assert cut.groups.keys() == new.placement.keys(), "the clusters have different groups"
    for node in old.nodes.values():
        node.kill()
    indexes = {gid: group.last.index for gid, group in cut.groups.items()}
    new.oracle.inherit(old.oracle, indexes)
    config = await _create_first_replicas(new, cut, chunks, exact)
    async with asyncio.timeout(TIMEOUT_SECONDS):
        for node in new.nodes.values():
            await node.start()
        await asyncio.gather(*[new.add_members(gid) for gid in new.placement])
        while not (new.is_stable_at(config.number) and _is_registered(new)):  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.02)


def serve_admin(cluster: SimCluster, node: SimNode) -> bool:
    """Make a node serve its status, which backups need. Return False if it is not running."""
    if not node.running or node.host is None or node.assembly is None:
        return False
    if cluster.heal is None:  # Nodes with self-healing serve it already.
        node.serve_admin(node.host.boot, cluster.chance.rng(f"admin/{node.name}"))
    return True


async def take_backup(cluster: SimCluster, sink: MemorySink) -> ConsistentCut:
    for node in cluster.nodes.values():
        serve_admin(cluster, node)
    transport = cluster.network.transport(Address("backup"))
    clerk, controller = cluster.client()
    try:
        creator = BackupCreator(transport, controller, RateLimit(1e9), lambda _: None)
        return sink.settle(await creator.read_cut(sink, settle_seconds=TIMEOUT_SECONDS))
    finally:
        await clerk.close()
        await controller.close()
        await transport.close()


async def _create_first_replicas(
    cluster: SimCluster, cut: ConsistentCut, chunks: Mapping[GroupId, list[bytes]], exact: bool
) -> ShardConfig:
    """Write each group to the drive of its first node, and return the new configuration."""
    rng = cluster.chance.rng(f"restore/{cut.number}")
    first_nodes = {gid: cluster.nodes[names[0]] for gid, names in cluster.placement.items()}
    cluster.uuids = {gid: GroupUuid(rng.randbytes(16)) for gid in first_nodes}
    groups = {
        gid: GroupInfo(cluster.uuids[gid], (GroupMember(node.name, node.address),))
        for gid, node in first_nodes.items()
        if gid != CONTROLLER
    }
    addresses = {
        node.name: NodeAddresses(node.address, node.address) for node in cluster.nodes.values()
    }
    config: ShardConfig | None = None
    # The controller comes first, because its newest configuration goes into every group's rows.
    for gid in (CONTROLLER, *groups):
        node, last = first_nodes[gid], cut.groups[gid].last
        term = Term(max(cut.groups[gid].newest_term, last.term) + 1)
        bootstrap = GroupBootstrap(
            ReplicaRecord(gid, cluster.uuids[gid], BOOTSTRAP_NODE, rng.getrandbits(63)),
            Member(BOOTSTRAP_NODE, node.name, node.address),
        )

        def rewrite(rows: Rows, gid: GroupId = gid, index: Index = last.index) -> None:
            nonlocal config
            if gid == CONTROLLER:
                config = rewrite_restored_rows(rows, groups, addresses)
            else:
                assert config is not None
                rewrite_group(rows, config, is_one_instant=exact)
                cluster.oracle.on_restored(gid, index, config, rows)

        cluster.watchers[gid].on_restored(last)
        node.hosted_groups[gid] = None
        async with node.open_databases() as (log_store, data_disk):
            await create_first_replica(
                log_store, data_disk, bootstrap, last, term, chunks[gid], rewrite
            )
    assert config is not None
    return config


def _is_registered(cluster: SimCluster) -> bool:
    """Return whether every node has a view of the directory that lists all voters of all groups."""
    views = [node.assembly.feed.view for node in cluster.nodes.values() if node.assembly]
    return all(
        view is not None and len(view.directory.members(gid)) == len(cluster.placement[gid])
        for view in views
        for gid in cluster.gids
    )
