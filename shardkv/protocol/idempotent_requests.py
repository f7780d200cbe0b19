"""The request within a `Commit` of format 9, which has both a ticket and an idempotency key.

The *request* is what the application asked for: the leading writes of the home shard. The checks
and the writes of guards only serve it, and may differ between its retries. The same request can
also be sent as a *plain command*, which has neither.
"""

from collections.abc import Sequence

from shardkv.errors import BadCommand
from shardkv.protocol.commands import (
    Batch,
    BatchWrite,
    CheckKind,
    Commit,
    Mutation,
    Participant,
)
from shardkv.protocol.index_prefixes import GUARD, INDEX_ROWS


def request_writes(parts: Sequence[Participant]) -> tuple[BatchWrite, ...]:
    """Return the writes of the request."""
    writes: list[BatchWrite] = []
    for write in parts[0].writes:
        if not isinstance(write, BatchWrite) or write.key.startswith(INDEX_ROWS):
            break
        writes.append(write)
    return tuple(writes)


def check_request(command: Commit) -> None:
    """Raise `BadCommand` unless the command consists of a request, checks of keys and guards."""
    count = len(request_writes(command.parts))
    if count == 0 or (count > 1 and not command.is_batch):
        raise BadCommand("an idempotent request must be one put, append or delete, or a batch")
    others = [write for part in command.parts for write in part.writes][count:]
    if not all(isinstance(write, BatchWrite) and write.key.startswith(GUARD) for write in others):
        raise BadCommand("only writes of guards may follow an idempotent request")
    if any(check.kind is CheckKind.RANGE for part in command.parts for check in part.checks):
        raise BadCommand("a transaction with an idempotency key must not check a range")


def plain_command(command: Commit) -> Mutation | Batch | Commit:
    """Return the plain command of the request, without its idempotency key."""
    shard, session, seq, floor = command.shard, command.session, command.seq, command.floor
    writes = request_writes(command.parts)
    if any(write.ttl_ms is not None for write in writes):
        return Commit(shard, session, seq, floor, (Participant(shard, (), writes),))
    if command.is_batch:
        return Batch(shard, session, seq, floor, writes)
    op, key, value, if_version, _ = writes[0]
    return Mutation(op, shard, session, seq, floor, key, value, if_version)
