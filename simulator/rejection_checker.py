"""Checker for requests that a group rejects before they reach its log (S11).

`store_invariants` sees every applied command, but reads and writes rejected before proposal never
appear there. This module therefore checks a group's responses to clients. If the replica's applied
state serves a shard both before and after a response, under the same configuration, then it served
the shard throughout, and must not have redirected the client.
"""

from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any

from shardctrler.types import ShardId
from shardkv.common.types import Answer, Code
from shardkv.group.server.group import GroupServer
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.kv import Frame, Operation, Proposal, Reply
from simulator.observer import Observer

_REDIRECTS = (Code.WRONG_GROUP, Code.NOT_READY)


@contextmanager
def checking_rejections(observer: Observer) -> Iterator[None]:
    """Check the groups' responses to clients for the duration of a run."""
    original = GroupServer.handle_frame
    GroupServer.handle_frame = _with_check(observer, original)  # type: ignore[method-assign]
    try:
        yield
    finally:
        GroupServer.handle_frame = original  # type: ignore[method-assign]


def _with_check(
    observer: Observer, original: Callable[..., Coroutine[Any, Any, Reply]]
) -> Callable[..., Coroutine[Any, Any, Reply]]:
    async def answer(server: GroupServer, frame: Frame, *more: Any, **options: Any) -> Reply:
        machine = server.machine
        number = machine.config_number
        shards = [_shard_of(server, operation) for operation in frame.operations]
        served = {shard for shard in shards if _serves(machine, shard)}
        reply = await original(server, frame, *more, **options)
        if machine.config_number != number:
            return reply
        for shard, operation, result in zip(shards, frame.operations, reply.results, strict=False):
            redirected = isinstance(result, Answer) and result.code in _REDIRECTS
            if redirected and shard in served and _serves(machine, shard):
                observer.fail(
                    "S11",
                    f"group {server.gid}: {operation} was rejected with {result} before being "
                    f"proposed, but the group serves shard {shard}",
                )
        return reply

    return answer


def _shard_of(server: GroupServer, operation: Operation) -> ShardId:
    if isinstance(operation, Proposal):
        return operation.command.shard
    return server.routing(operation.key)


def _serves(machine: StoreMachine, shard: ShardId) -> bool:
    return shard < machine.nshards and machine.serves(shard)
