"""Online comparison of replicas, using the production verifier as a checker (R6).

`simulator/convergence.py` compares states directly, but only after convergence. This checker
queries the replicas over the network, as `shardkv ctl verify` does, while clients write, shards
migrate and nodes fail. It requires nodes that serve the admin API (`SimCluster(heal=...)`).
"""

import asyncio
from typing import Final

from labrpc.transport import Address
from raft.types import GroupId
from shardkv.cluster.verify.comparison import Comparison, Group, Verifier
from simulator.cluster import SimCluster

READ_SECONDS: Final = 60.0


async def run_verifier(cluster: SimCluster, gid: GroupId, by: str = "judge") -> Comparison:
    """Compare a group's replicas. The result has `trouble` set if, for example, no leader exists.

    Args:
        by: The caller's network address. Concurrent callers need different ones.
    """
    leader = cluster.leader(gid)
    if leader is None:
        return Comparison(group=Group(gid, b"", "", ()), failure="it has no leader")
    voters = tuple(str(member.node) for member in cluster.voters(gid))
    group = Group(gid, cluster.uuids[gid], str(leader.name), voters)
    transport = cluster.network.transport(Address(by))
    places = {str(node.name): str(node.address) for node in cluster.nodes.values()}
    try:
        until = asyncio.get_running_loop().time() + READ_SECONDS
        return await Verifier(transport, places).compare(group, deadline=until)
    finally:
        await transport.close()


async def compare_replicas(cluster: SimCluster, gid: GroupId) -> bool:
    """Report R6 if a replica differs, and return whether any replicas were compared."""
    found = await run_verifier(cluster, gid)
    verdict = found.verdict
    if verdict.divergent or verdict.undecided:
        names = [one.node for one in verdict.divergent] or list(found.digests)
        cluster.observer.fail(
            "R6",
            f"group {gid}: among replicas {list(found.digests)}, {names} differ at index "
            f"{found.index}",
        )
    return len(found.digests) > 1
