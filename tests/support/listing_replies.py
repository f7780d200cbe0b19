"""Builds a group's reply to a listing request."""

from types import SimpleNamespace
from typing import Any

from labrpc.sim.loop import run
from shardkv.group.server.reads import serve_list
from shardkv.protocol.causal_tokens import NO_POSITION
from shardkv.protocol.lists import ListFrame, ListReply, ShardCursor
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
