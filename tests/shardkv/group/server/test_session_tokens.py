"""Tests for the causal token in a reply when the shard migrates before the reply is sent."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

from labrpc.sim.loop import run
from raft.types import GroupUuid, Index
from shardctrler.types import GroupInfo
from shardkv.common.routing import SlotRouting
from shardkv.common.types import DONE
from shardkv.group.server.group import GroupServer
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import Drop, Freeze
from shardkv.protocol.kv import Frame, Get, Proposal, Reply
from tests.support.recovered_machines import NEW, config_with_new_uuid
from tests.support.stores import S0, A, B, Group, History, configure, put

NSHARDS = 4


def test_session_mark_uses_the_epoch_of_the_log_with_the_write() -> None:
    """The group was recovered, so its epoch is later than its takeover of the shard. A read in the
    same frame is confirmed late, after the shard has migrated away."""
    routing = SlotRouting(NSHARDS)
    key = next(key for key in (b"%d" % n for n in range(99)) if routing(key) == S0)
    history, group = History(), Group(A)
    group.machine.set_uuid(GroupUuid(bytes([A]) * 16))
    group.apply(configure(history.then(A, A, B, B)))
    group.machine.set_uuid(NEW)
    group.apply(configure(config_with_new_uuid(history.configs[-1])))
    history.configs.append(config_with_new_uuid(history.configs[-1]))
    session = group.open(S0)
    lagging = group.machine.epoch(S0), group.index  # a follower that receives nothing more

    async def main() -> Reply:
        loop = asyncio.get_running_loop()
        confirmed: asyncio.Future[None] = loop.create_future()

        async def read() -> None:
            await confirmed

        def submit_frame(*_: object, **__: object) -> "asyncio.Future[list[object]]":
            done: asyncio.Future[list[object]] = loop.create_future()
            done.set_result([group.apply(write)])
            return done

        core, store = SimpleNamespace(uses_leases=False), SimpleNamespace(reader=group.rows)
        replica = SimpleNamespace(core=core, leader=None, store=store, applied=0)
        rsm = SimpleNamespace(
            is_leader=True, notify_listeners=None, read=read, submit_frame=submit_frame,
            listen_to_clocks=lambda _: None, stop_reason=None,
        )  # fmt: skip
        feed = SimpleNamespace(view=None, number=2, refresh=lambda: None)
        server = GroupServer(
            cast(Any, replica), cast(Any, rsm), group.machine, cast(Any, feed), routing
        )
        write = put(session, 1, key, b"v")
        frame = Frame(A, 2, (Get(key), Proposal(encode(write), write)), wants_epochs=True)
        answer = asyncio.ensure_future(server.handle_frame(frame))
        await asyncio.sleep(0.01)

        config = history.then(B, A, B, B)
        config = replace(config, groups={**config.groups, A: GroupInfo(NEW, ())})
        assert group.apply(configure(config)) == DONE
        record = group.machine.record(S0)
        assert group.apply(Freeze(S0, record.number, record.transfer_id)) == DONE
        assert group.apply(Drop(S0, record.number)) == DONE
        replica.applied = Index(group.index)
        confirmed.set_result(None)
        return await answer

    reply = run(main())
    assert cast(Any, reply.results[1]).code == 0
    mark = ShardPosition(reply.epochs[1], reply.applied)
    assert not mark.is_covered_by(*lagging), (
        "the follower lacks the write and would serve stale data"
    )
