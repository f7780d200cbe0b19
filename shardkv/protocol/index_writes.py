"""Which rows of indexes a client may write. The leader checks this before it proposes a command.

Any transaction may come to have a ticket, so the client also keeps applications from writing guards
and catalogs (`plan_write`).
"""

from collections.abc import Sequence

from shardctrler.types import ShardId
from shardkv.errors import InvalidArgument
from shardkv.protocol.commands import (
    Addition,
    Batch,
    BatchWrite,
    ClientRequest,
    Commit,
    HintedWrite,
    Op,
    Prepare,
    RenewTtls,
)
from shardkv.protocol.index_losses import LOSS_REPORT
from shardkv.protocol.indexes import (
    CATALOG,
    GUARD,
    GUARD_BYTES_MAX,
    INDEX_ROWS,
    check_fields,
    check_prefix,
    decode_catalog,
    head_of_guard,
    prefix_of,
    row_head,
    shard_tags,
)


def are_allowed(command: ClientRequest, nshards: int) -> bool:
    """Return False if a command other than a `Mutation` would damage an index.

    Only transactions with a ticket may write its rows, because every replica understands those.
    """
    match command:
        case Commit():
            for shard, _, writes in command.parts:
                if writes and not _are_allowed(writes, shard, nshards, command.ticket):
                    return False
            return True
        case Prepare():
            return _are_allowed(command.writes, command.shard, nshards, command.ticket)
        case Batch():
            return _are_allowed(command.writes, command.shard, nshards, 0)
        case HintedWrite():
            return not command.key.startswith(INDEX_ROWS)
        case RenewTtls():
            return not any(key.startswith(INDEX_ROWS) for key, _ in command.keys)
        case _:
            return True


def _are_allowed(
    writes: Sequence[BatchWrite | Addition], shard: ShardId, nshards: int, ticket: int
) -> bool:
    for write in writes:
        if write.key.startswith(INDEX_ROWS) and not (
            ticket and _is_allowed(write, shard_tags(nshards)[shard])
        ):
            return False
    return True


def _is_allowed(write: BatchWrite | Addition, tag: bytes) -> bool:
    if isinstance(write, Addition) or write.op is Op.APPEND or write.ttl_ms is not None:
        return False
    if write.key.startswith(GUARD):
        is_guard = head_of_guard(write.key) is not None
        return is_guard and write.op is Op.PUT and len(write.value) <= GUARD_BYTES_MAX
    if write.key == LOSS_REPORT + tag:
        return write.op is Op.PUT
    prefix = prefix_of(write.key)
    if prefix is None or write.key != row_head(CATALOG, prefix) + tag:
        return False
    try:
        check_prefix(prefix)
        for index in decode_catalog(prefix, write.value if write.op is Op.PUT else None):
            check_fields(index.fields)
    except InvalidArgument:
        return False
    return True
