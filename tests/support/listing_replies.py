"""Builds listing requests, and a group's replies to them."""

from types import SimpleNamespace
from typing import Any

from shardkv.group.server.reads import read_list
from shardkv.protocol.causal_tokens import NO_POSITION
from shardkv.protocol.compact_lists import CompactRequest, PageOptions, encode_compact
from shardkv.protocol.lists import ListFrame, ListReply, ShardCursor
from shardkv.protocol.ranges import RangeFrame
from tests.support.stores import S0, Group


def list_reply(group: Group, **asked: Any) -> ListReply:
    """Return the reply of a replica that has applied the group's state."""
    replica = SimpleNamespace(
        age=0.0, applied=group.index, store=SimpleNamespace(reader=group.rows)
    )
    server = SimpleNamespace(machine=group.machine, replica=replica)
    frame = ListFrame(
        group.gid, 1, True, 1000, b"", True, 10**6, 10**9, (ShardCursor(S0, None, NO_POSITION),)
    )
    return read_list(server, frame._replace(**asked))


def compact_request(frame: RangeFrame) -> bytes:
    """Return the `list.compact` form of a request whose shards all have the same cursor."""
    fields = frame.page._asdict()
    prefix, cursors = fields.pop("prefix"), fields.pop("cursors")
    options = PageOptions(**fields, shards=tuple(cursor.shard for cursor in cursors))
    return encode_compact(CompactRequest(options, prefix, cursors[0].after, frame.bounds))
