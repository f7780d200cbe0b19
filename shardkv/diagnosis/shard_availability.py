"""Check whether shards are being served by reading a key instead of counting leaders.

A group can have a leader and still be unavailable: the leader may hold none of the group's shards,
or reject every request. A group therefore counts as healthy only if two conditions hold. Every
shard that the newest configuration assigns to it is served by some group's leader (the source
group's, during a migration), and its own leader responds to a read of one of them. That read is an
ordinary linearizable client read, so it also proves that the leader has a quorum.
"""

import asyncio
from collections.abc import Collection, Mapping, Sequence
from itertools import count
from typing import Final

from labrpc.errors import Refused, RpcError
from labrpc.transport import Address, Transport
from raft.types import GroupId
from shardctrler.types import NO_GROUP, ShardConfig
from shardkv.common.routing import SlotRouting
from shardkv.common.types import Answer, Row
from shardkv.diagnosis.quorum_loss import join_names
from shardkv.protocol.admin import NodeStatus, ReplicaStatus, Statuses, leader_of, leaders_of
from shardkv.protocol.kv import (
    KV,
    BadFrame,
    Denied,
    FailureReason,
    Get,
    Status,
    decode_reply,
    encode_frame,
)
from shardkv.util.text import plural

SERVED: Final = ("serving", "moving")
"""The phases in which a shard serves clients."""
READ_SECONDS: Final = 2.0
"""The timeout of a test read: a round trip to the leader, and one from there to a quorum."""


def shards_served(
    config: ShardConfig | None, seen: Statuses, excluded: Collection[int | None] = ()
) -> frozenset[int]:
    """Return the shards that the leader of some group, other than `excluded`, reports as served.

    The source of a migration serves a shard, but clients reach it only through the new owner.
    """
    leaders = [group for _, group in leaders_of(seen) if group.gid not in excluded]
    held = frozenset(s.shard for group in leaders for s in group.shards if s.phase in SERVED)
    owners = enumerate(config.shards if config else ())
    return held.difference(shard for shard, gid in owners if leader_of(gid, seen) is None)


def unserved_shards(config: ShardConfig, seen: Statuses) -> Mapping[int, Sequence[int]]:
    """Return the unserved shards of each group that has a leader.

    A group without a leader serves nothing, and `quorum_loss.py` explains why.
    """
    served = shards_served(config, seen)
    found: dict[int, list[int]] = {}
    for shard, gid in enumerate(config.shards):
        if gid != NO_GROUP and shard not in served and leader_of(gid, seen) is not None:
            found.setdefault(int(gid), []).append(shard)
    return found


def unserved_here(config: ShardConfig | None, status: NodeStatus) -> Mapping[int, Sequence[int]]:
    """Return, for each group led by this node, its shards that are neither served nor arriving.

    This is all that a node can determine locally. Shards appear here briefly after each
    configuration change.
    """
    found: dict[int, Sequence[int]] = {}
    for group in status.replicas:
        if config is None or not group.leads or group.gid not in config.groups:
            continue
        held = {one.shard for one in group.shards if one.phase in (*SERVED, "arriving")}
        owned = [shard for shard, gid in enumerate(config.shards) if gid == group.gid]
        found[group.gid] = [shard for shard in owned if shard not in held]
    return found


async def describe_unserved(
    transport: Transport, config: ShardConfig | None, seen: Statuses
) -> dict[int, str]:
    """Return one sentence for each group that has a leader but is not serving its shards.

    A migrating shard is unavailable for a few milliseconds, so callers should check again before
    reporting a problem.
    """
    if config is None:
        return {}
    leaders = leaders_of(seen)
    answers = await asyncio.gather(
        *(_probe_group(transport, config, seen, group.gid, node, group) for node, group in leaders)
    )
    failed = {group.gid: text for (_, group), text in zip(leaders, answers, strict=True) if text}
    return failed | describe_missing(config, seen)


def describe_missing(config: ShardConfig, seen: Statuses) -> dict[int, str]:
    """Return one sentence for each group in `unserved_shards`."""
    missing = unserved_shards(config, seen)
    return {
        group.gid: f"group {group.gid}, led by {node}, is not serving "
        f"{plural('shard', len(shards))} {join_names([str(shard) for shard in shards], 'and')}"
        for node, group in leaders_of(seen)
        if (shards := missing.get(group.gid))
    }


async def _probe_group(
    transport: Transport,
    config: ShardConfig,
    seen: Statuses,
    gid: int,
    node: str,
    group: ReplicaStatus,
) -> str:
    """Read a key from one of the group's shards, and return the problem, or "" on success."""
    status = seen[node]
    own = {shard.shard for shard in group.shards if shard.phase in SERVED}
    if status is None or not own:
        return ""
    frame = encode_frame(GroupId(gid), config.number, [Get(_key_in(own, len(config.shards)))])
    try:
        body = await transport.call(Address(status.client), KV, frame, timeout=READ_SECONDS)
        reply = decode_reply(body)
    except (RpcError, BadFrame) as error:
        if isinstance(error, Refused) and error.code == "PERMISSION_DENIED":
            return ""  # The caller may not read that key, which says nothing about the group.
        why = str(error)
    else:
        if reply.status is Status.ANSWERED and isinstance(reply.results[0], Row | Denied):
            return ""
        result = reply.results[0] if reply.results else reply.status
        why = "unexpected reply"
        if isinstance(result, Answer):
            why = result.code.name
        elif isinstance(result, Status | FailureReason):
            why = result.name
    return f"group {gid}, led by {node}, failed a test read ({why})"


def _key_in(shards: Collection[int], nshards: int) -> bytes:
    """Return an arbitrary key that maps to one of these shards."""
    routing = SlotRouting(nshards)
    return next(key for number in count() if routing(key := b"%d" % number) in shards)
