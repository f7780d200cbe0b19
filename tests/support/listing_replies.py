"""Builds listing requests, and a group's replies to them."""

from types import SimpleNamespace
from typing import Any

from labrpc.sim.loop import run
from shardkv.group.server.reads import serve_list
from shardkv.protocol.causal_tokens import NO_POSITION
from shardkv.protocol.compact_lists import CompactRequest, PageOptions, encode_compact
from shardkv.protocol.lists import ListFrame, ListReply, ShardCursor
from shardkv.protocol.ranges import RangeFrame
from tests.support.stores import S0, Group


def list_reply(group: Group, **asked: Any) -> ListReply:
    """Return the reply of a replica that is fresh enough for a stale read."""
    replica = SimpleNamespace(
        age=0.0, applied=group.index, store=SimpleNamespace(reader=group.rows)
    )
    server = SimpleNamespace(
        machine=group.machine,
        incoming=None,
        refresh_config=lambda number: None,
        replica=replica,
        rsm=SimpleNamespace(stop_reason=None),
    )
    frame = ListFrame(
        group.gid, 1, True, 1000, b"", True, 10**6, 10**9, (ShardCursor(S0, None, NO_POSITION),)
    )

    async def main() -> ListReply:
        return await serve_list(server, frame._replace(**asked))  # type: ignore[arg-type]

    return run(main())


def compact_request(frame: RangeFrame) -> bytes:
    """Return the `list.compact` form of a request whose shards all have the same cursor."""
    fields = frame.page._asdict()
    prefix, cursors = fields.pop("prefix"), fields.pop("cursors")
    options = PageOptions(**fields, shards=tuple(cursor.shard for cursor in cursors))
    return encode_compact(CompactRequest(options, prefix, cursors[0].after, frame.bounds))
