"""Reads of rows on an engine, for the components that need no other part of a client."""

import asyncio
from collections.abc import Iterable
from typing import Any, Final

from raft.host.background import consume_exception
from shardkv.client.engine.arguments import encode_key
from shardkv.client.engine.inner_forms import value_row
from shardkv.client.engine.operation import Pending
from shardkv.client.engine.operations import Operations
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.engine.replica_link import ReadPending
from shardkv.common.types import Row
from shardkv.errors import ShardKVError
from shardkv.protocol.consistency import STALE_SECONDS_MAX, Consistency, reading

_ANY_AGE: Final = reading(Consistency.STALE, STALE_SECONDS_MAX)


async def read_row(engine: Operations, key: bytes, timeout: float | None = None) -> Row:
    """Read a key, which may hold a file or a Redis collection.

    This is the read on which the store's own decisions rest, so it never relies on a read lease,
    and thus on clocks: a leader confirms every read in a session with a quorum.
    """
    pending = Pending(asyncio.get_running_loop().create_future(), encode_key(key))
    pending.read_session = ReadSession()
    row: Row = await engine.run(pending, timeout)
    return row


async def read_stale_row(engine: Operations, key: bytes, timeout: float | None = None) -> Row:
    """Read a key as `read_row` does, but from any replica and of any age."""
    future = asyncio.get_running_loop().create_future()
    row: Row = await engine.run(ReadPending(future, encode_key(key), _ANY_AGE, None), timeout)
    return row


async def get_rows(
    engine: Operations,
    keys: Iterable[Any],
    timeout: Any,
    *,
    session: ReadSession | None = None,
    accepts_files: bool = False,
) -> list[Row]:
    """Read keys without a task for each. Return their rows, or raise the first one's error.

    Args:
        session: The session of the reads. With one, they never rely on a read lease.
        accepts_files: Whether to return the inner form of a file or a Redis collection.
    """
    loop, reads = asyncio.get_running_loop(), list[Pending]()
    rows: list[Row] = []
    for key in keys:
        future = loop.create_future()
        try:
            read = Pending(future, encode_key(key))
            read.read_session = session
            engine.submit(read, timeout)
        except ShardKVError as error:  # It must not overtake the errors of earlier keys.
            future.set_exception(error)
            read = Pending(future, None)
        reads.append(read)
    try:
        for read in reads:
            row = await read.future
            rows.append(row if accepts_files else value_row(read.key or b"", row))
    finally:
        for read in reads[len(rows) :]:
            engine.abandon(read)
            consume_exception(read.future)
    return rows
