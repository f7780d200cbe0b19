"""Finds out whether shards are served: by asking for a key, not by counting leaders.

A group may have a leader and serve nobody: its leader may hold none of the group's shards, or
refuse whatever clients ask. So a group is well if every shard that the newest configuration gives
it is served by the leader of some group (the one that it comes from, while it moves), and if its
leader answers a read of one of them. That read is a client's own, linearizable: it shows that a
majority answers the leader, too.
"""

import asyncio
from collections.abc import Collection, Mapping, Sequence
from itertools import count
from typing import Final

from labrpc.errors import Refused, RpcError
from labrpc.transport import Address, Transport
from raft.types import GroupId
from shardctrler.types import NO_GROUP, ShardConfig
from shardkv.diagnosis.quorum_loss import join_names
from shardkv.protocol.admin import NodeStatus, ReplicaStatus, Seen, leader_of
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
from shardkv.routing import SlotRouting
from shardkv.types import Answer, Row

SERVED: Final = ("serving", "moving")
"""Phases in which a shard answers clients."""
READ_SECONDS: Final = 1.0


def shards_served(seen: Seen, gids: Collection[int]) -> frozenset[int]:
    """The shards that the leader of some group serves, as it says."""
    leaders = [found[1] for gid in gids if (found := leader_of(gid, seen)) is not None]
    return frozenset(s.shard for group in leaders for s in group.shards if s.phase in SERVED)


def unserved(config: ShardConfig, seen: Seen) -> Mapping[int, Sequence[int]]:
    """Group -> those of its shards that nobody serves, for groups that have a leader. Pure.

    Without a leader a group serves nothing, and `majorities` says why.
    """
    served = shards_served(seen, [int(gid) for gid in config.groups])
    found: dict[int, list[int]] = {}
    for shard, gid in enumerate(config.shards):
        if gid != NO_GROUP and shard not in served and leader_of(gid, seen) is not None:
            found.setdefault(int(gid), []).append(shard)
    return found


def missing_here(config: ShardConfig | None, status: NodeStatus) -> Mapping[int, Sequence[int]]:
    """Group that is led on this node -> those of its shards that it neither serves nor gets. Pure.

    This is all that a node can say without asking others. For a moment it is so after each change
    of the configuration.
    """
    found: dict[int, Sequence[int]] = {}
    for group in status.replicas:
        if config is None or not group.leads or group.gid not in config.groups:
            continue
        held = {one.shard for one in group.shards if one.phase in (*SERVED, "arriving")}
        owned = [shard for shard, gid in enumerate(config.shards) if gid == group.gid]
        found[group.gid] = [shard for shard in owned if shard not in held]
    return found


async def not_served(transport: Transport, config: ShardConfig | None, seen: Seen) -> list[str]:
    """What groups with a leader do not serve, a sentence each.

    A shard that changes hands is served by nobody for some milliseconds, so whoever gets an answer
    should look again before telling people.
    """
    if config is None:
        return []
    missing = unserved(config, seen)
    told = []
    for gid, shards in missing.items():
        which = (
            f"shard{'s'[: len(shards) > 1]} {join_names([str(shard) for shard in shards], 'and')}"
        )
        found = leader_of(gid, seen)
        assert found is not None, "unserved() returns only groups that have a leader"
        told.append(f"group {gid}, led by {found[0]}, is not serving {which}")
    leaders = [
        (int(gid), *found)
        for gid in config.groups
        if gid not in missing and (found := leader_of(gid, seen)) is not None
    ]
    answers = await asyncio.gather(
        *(_read(transport, config, seen, gid, node, group) for gid, node, group in leaders)
    )
    return [*told, *filter(None, answers)]


async def _read(
    transport: Transport,
    config: ShardConfig,
    seen: Seen,
    gid: int,
    node: str,
    group: ReplicaStatus,
) -> str:
    """Read a key of a shard that the group serves; returns what is wrong, "" if nothing is."""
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
            return ""  # whoever asks may not read that key: it says nothing of the group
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
    """Some key that lies in one of these shards."""
    routing = SlotRouting(nshards)
    return next(key for number in count() if routing(key := b"%d" % number) in shards)
